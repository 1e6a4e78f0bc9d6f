//! Writes the trailer that ends an etcd snapshot: the SHA-256 of all earlier bytes.

use std::io::{self, Write};

use ring::digest::{Context, SHA256};

/// Passes bytes on, and computes their trailer.
pub(crate) struct ChecksumWriter<'a> {
    out: &'a mut dyn Write,
    hash: Context,
}

impl<'a> ChecksumWriter<'a> {
    /// Begins a file.
    pub(crate) fn new(out: &'a mut dyn Write) -> Self {
        Self { out, hash: Context::new(&SHA256) }
    }

    /// Writes the trailer between two flushes, because etcd sends it as a message of its own.
    pub(crate) fn finish(self) -> io::Result<()> {
        self.out.flush()?;
        self.out.write_all(self.hash.finish().as_ref())?;
        self.out.flush()
    }
}

impl Write for ChecksumWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.hash.update(bytes);
        self.out.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
