//! The trailer that ends both kinds of backup: the SHA-256 of all earlier bytes.
//!
//! [`ChecksumWriter`] appends it while a member sends a file. [`Verifier`] checks it, on a download or before a restore.

use std::fmt;
use std::io::{self, Write};

use ring::digest::{Context, Digest, SHA256};

use super::Error;

/// The length of the digest at the end of a file.
pub(crate) const TRAILER_BYTES: usize = 32;

/// The digest of a whole file. It is displayed as `sha256sum` prints it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Checksum(Digest);

/// Passes bytes on, and computes their trailer.
pub(crate) struct ChecksumWriter<'a> {
    out: &'a mut dyn Write,
    hash: Context,
}

/// Checks the trailer of a file that is written to it in chunks of any size.
pub(crate) struct Verifier {
    hash: Context,
    /// The last bytes, which are the trailer unless more follow.
    tail: Vec<u8>,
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

impl Verifier {
    /// Ends the file, and fails if its trailer does not match.
    pub(crate) fn finish(mut self) -> Result<Checksum, Error> {
        if self.hash.clone().finish().as_ref() != self.tail {
            return Err(Error::Corrupt("its checksum does not match"));
        }
        self.hash.update(&self.tail);
        Ok(Checksum(self.hash.finish()))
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

impl Default for Verifier {
    fn default() -> Self {
        Self { hash: Context::new(&SHA256), tail: Vec::new() }
    }
}

impl Write for Verifier {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.tail.extend_from_slice(bytes);
        let before_trailer = self.tail.drain(..self.tail.len().saturating_sub(TRAILER_BYTES));
        self.hash.update(before_trailer.as_slice());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0.as_ref() {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}
