//! `LCS`: the longest common subsequence of two strings, by dynamic programming in O(n × m).

#![expect(clippy::indexing_slicing, reason = "indexes are bounded by the lengths of the two strings")]

use super::args::{int, leading};
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::keyspace::Entry;
use crate::model::resp::Writer;

/// `LCS key1 key2 [LEN] [IDX] [MINMATCHLEN len] [WITHMATCHLEN]`
pub(crate) fn lcs(cx: &mut Context, args: Args) -> Result {
    let (keys, mut options) = leading::<2>(args)?;
    let entries = cx.db.entries(&keys);
    let [Ok(a), Ok(b)] = [0, 1].map(|at| entries[at].map_or(Ok(b"".as_slice()), Entry::string)) else {
        return Err(Error::new("ERR The specified keys must contain string values"));
    };
    let mut only_len = false;
    let mut indexes = false;
    let mut with_len = false;
    let mut len_min = 0;
    while let Some(option) = options.keyword() {
        match &*option {
            b"len" => only_len = true,
            b"idx" => indexes = true,
            b"withmatchlen" => with_len = true,
            b"minmatchlen" => len_min = int(options.value()?)?.max(0) as usize,
            _ => return Err(Error::SYNTAX),
        }
    }
    let bytes_max = cx.out.bytes_max;
    match (only_len, indexes) {
        (true, true) => return Err(Error::new("ERR If you want both the length and indexes, please just use IDX.")),
        (true, false) => cx.out.count(align(a, b, bytes_max)?.len()),
        (false, true) => write_matches(&mut cx.out, &align(a, b, bytes_max)?, len_min, with_len),
        (false, false) => cx.out.bulk(&align(a, b, bytes_max)?.iter().rev().map(|&[i, _]| a[i]).collect::<Vec<_>>()),
    }
    Ok(())
}

/// Returns the positions of the common bytes in both strings, last first.
fn align(a: &[u8], b: &[u8], bytes_max: usize) -> Result<Vec<[usize; 2]>> {
    let width = b.len() + 1;
    if width.saturating_mul(a.len() + 1) > bytes_max / 4 {
        return Err(Error::new("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len"));
    }
    // `lengths[i * width + j]` is the length of the result for the first `i` bytes of `a` and `j` bytes of `b`.
    let mut lengths = vec![0u16; width * (a.len() + 1)];
    for (i, x) in a.iter().enumerate() {
        for (y, at) in b.iter().zip(i * width..) {
            lengths[at + width + 1] = if x == y { lengths[at] + 1 } else { lengths[at + 1].max(lengths[at + width]) };
        }
    }
    // Walk back from the end of both strings.
    let mut i = a.len();
    let mut j = b.len();
    let mut common = Vec::new();
    while i > 0 && j > 0 {
        if a[i - 1] == b[j - 1] {
            i -= 1;
            j -= 1;
            common.push([i, j]);
        } else if lengths[(i - 1) * width + j] > lengths[i * width + j - 1] {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    Ok(common)
}

/// Writes the reply to `IDX`: each run of adjacent common bytes as its range in both strings.
fn write_matches(out: &mut Writer, common: &[[usize; 2]], len_min: usize, with_len: bool) {
    let runs = common.chunk_by(|later, [i, j]| *later == [i + 1, j + 1]);
    let runs: Vec<_> = runs.filter(|run| run.len() >= len_min).collect();
    out.map(2);
    out.bulk(b"matches");
    out.array(runs.len());
    for run in runs {
        out.array(2 + usize::from(with_len));
        for last in run[0] {
            out.array(2);
            out.count(last + 1 - run.len());
            out.count(last);
        }
        if with_len {
            out.count(run.len());
        }
    }
    out.bulk(b"len");
    out.count(common.len());
}
