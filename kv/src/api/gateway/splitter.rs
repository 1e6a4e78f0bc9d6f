//! Finds the ends of consecutive JSON objects in a stream, in one pass. It does not validate them.

/// The position in the stream: how many objects are open, and whether a string or an escape is.
#[derive(Default)]
pub(super) struct Splitter {
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Splitter {
    /// Reads the next bytes of the stream. If an object ends in them, stops there and returns the number read.
    pub(super) fn find_end(&mut self, bytes: &[u8]) -> Option<usize> {
        bytes.iter().position(|byte| self.ends_object(*byte)).map(|at| at + 1)
    }

    fn ends_object(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.escaped => self.escaped = false,
            b'"' => self.in_string = !self.in_string,
            _ if self.in_string => self.escaped = byte == b'\\',
            b'{' => self.depth += 1,
            b'}' => {
                self.depth = self.depth.saturating_sub(1);
                return self.depth == 0;
            }
            _ => {}
        }
        false
    }
}
