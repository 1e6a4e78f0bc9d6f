//! Splits the input of `triune produce` into lines, which end with LF or CRLF. Empty lines at its end do not count.

use std::io::{BufRead as _, BufReader, Read};

use anyhow::{bail, ensure};
use bytes::Bytes;
use triune_mq::BATCH_BYTES_MAX;
use triune_mq::internal::calls::PRODUCE_BYTES_MAX;

pub(super) struct Lines<R> {
    input: BufReader<R>,
    /// The number of the line that was returned last, or that has failed.
    pub(super) number: u64,
    /// The empty lines that were read but not returned.
    withheld: u64,
    /// The line that has shown that they are not the last. It is returned after them.
    ahead: Option<Vec<u8>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Line {
    Text(Bytes),
    /// An empty line. A later call returns it if text follows.
    Withheld,
}

impl<R: Read> Lines<R> {
    pub(super) fn new(input: R) -> Self {
        Self { input: BufReader::with_capacity(PRODUCE_BYTES_MAX, input), number: 0, withheld: 0, ahead: None }
    }

    /// Whether [`Self::next`] may have to wait for input.
    pub(super) fn may_block(&self) -> bool {
        self.ahead.is_none() && !self.input.buffer().contains(&b'\n')
    }

    /// Reads at most one line. Returns `None` at the end.
    pub(super) fn next(&mut self) -> anyhow::Result<Option<Line>> {
        let line = match self.ahead.take() {
            Some(line) => line,
            None => {
                let mut line = Vec::new();
                if self.input.by_ref().take(BATCH_BYTES_MAX as u64 + 2).read_until(b'\n', &mut line)? == 0 {
                    return Ok(None);
                }
                let is_whole_input = line.pop_if(|last| *last == b'\n').is_none() && self.number == 0;
                line.pop_if(|last| *last == b'\r');
                if is_whole_input && line.contains(&b'\r') {
                    self.number += 1;
                    bail!("the lines end with CR alone; convert them to LF, or use --json for a value with a CR");
                }
                line
            }
        };
        if line.is_empty() {
            self.withheld += 1;
            return Ok(Some(Line::Withheld));
        }

        self.number += 1;
        if self.withheld > 0 {
            self.withheld -= 1;
            self.ahead = Some(line);
            return Ok(Some(Line::Text(Bytes::new())));
        }
        ensure!(line.len() <= BATCH_BYTES_MAX, "it is longer than {BATCH_BYTES_MAX} bytes");
        Ok(Some(Line::Text(line.into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_empty_lines_at_the_end_are_dropped() {
        let mut lines = Lines::new(&b"a\r\n\r\n\nb \xff\rc\n\r\n\n"[..]);
        let mut found = Vec::new();
        while let Some(line) = lines.next().unwrap() {
            if let Line::Text(text) = line {
                found.push((lines.number, text));
            }
        }
        let expected: [(_, &[u8]); _] = [(1, b"a"), (2, b""), (3, b""), (4, b"b \xff\rc")];
        assert_eq!(found, expected.map(|(number, text)| (number, Bytes::from(text))));
    }
}
