//! Verifies the trailer that ends a backup: the SHA-256 of all earlier bytes. An etcd snapshot has the same.

use std::fmt;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};

use ring::digest::{Context, Digest, SHA256};

use super::error::FileError;

/// The length of the digest at the end of a file.
pub const TRAILER_BYTES: usize = 32;

/// The digest of a whole file. It is displayed as `sha256sum` prints it.
#[derive(Clone, Copy, Debug)]
pub struct Checksum(Digest);

/// A file that can be read more than once.
pub trait ReadSeek: Read + Seek {}

impl<T: Read + Seek> ReadSeek for T {}

/// Checks the trailer of a file that is written to it in chunks of any size.
pub struct Verifier {
    hash: Context,
    /// The last bytes, which are the trailer unless more follow.
    tail: Vec<u8>,
}

impl Verifier {
    /// Reads a whole file, whose header says that it has `expected` bytes.
    ///
    /// # Errors
    /// If it is shorter, cannot be read, or its trailer does not match.
    pub fn check_file(file: &mut dyn ReadSeek, expected: u64) -> Result<Checksum, FileError> {
        // A truncated download would fail the checksum too, but the lengths tell the operator what happened.
        let found = file.seek(SeekFrom::End(0))?;
        if found < expected {
            return Err(FileError::Incomplete { found, expected });
        }
        file.rewind()?;
        let mut verifier = Self::default();
        io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, file), &mut verifier)?;
        verifier.finish()
    }

    /// Ends the file.
    ///
    /// # Errors
    /// If its trailer does not match.
    pub fn finish(mut self) -> Result<Checksum, FileError> {
        if self.hash.clone().finish().as_ref() != self.tail {
            return Err(FileError::Corrupt("its checksum does not match"));
        }
        self.hash.update(&self.tail);
        Ok(Checksum(self.hash.finish()))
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

pub(super) const BUFFER_BYTES: usize = 64 << 10;
