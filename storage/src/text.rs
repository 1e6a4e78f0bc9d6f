//! Reads the text files that people write: settings, passwords, tokens, certificates and lines of input.
//!
//! Editors and shells on Windows begin a file with a byte order mark, and may save it as UTF-16. Every reader of such a
//! file goes through [`decode`], and so sees UTF-8 without the mark.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Removes a byte order mark, and converts UTF-16 that has one. Any other bytes pass unchanged.
pub fn decode(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().strip_bom(true).utf8_passthru(true).build(input)
}

/// Reads a file in which white space at the end of a line means nothing, such as PEM, and removes that. Its comments
/// may have any encoding. It may have been joined from several files, each with a byte order mark.
///
/// # Errors
/// If the file cannot be read.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let bytes = decoded(path)?;
    let lines = bytes.split(|byte| *byte == b'\n');
    let lines = lines.map(|line| line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line).trim_ascii_end());
    Ok(Vec::from_iter(lines).join(&b'\n'))
}

/// Reads a file in which every character counts.
///
/// # Errors
/// If the file cannot be read, or has another encoding.
pub fn read_to_string(path: &Path) -> io::Result<String> {
    // UTF-16 without the mark is often valid UTF-8, with a zero byte beside each character.
    let text = String::from_utf8(decoded(path)?).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| invalid("the file is not text in UTF-8; save it in that encoding"))
}

/// Reads a password or a token. White space at its end is not part of it.
///
/// # Errors
/// As [`read_to_string`], and unless the file has exactly one line.
pub fn read_secret(path: &Path) -> io::Result<String> {
    let text = read_to_string(path)?;
    match Vec::from_iter(text.trim_ascii_end().lines()).as_slice() {
        [line] => Ok((*line).to_owned()),
        [] => Err(invalid("the file is empty")),
        _ => Err(invalid("the file must have one line, and has several")),
    }
}

fn decoded(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    decode(File::open(path)?).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret_in(name: &str, bytes: &[u8]) -> Result<String, String> {
        let path = std::env::temp_dir().join(format!("triune-text-{name}-{}", std::process::id()));
        std::fs::write(&path, bytes).unwrap();
        let secret = read_secret(&path);
        std::fs::remove_file(path).unwrap();
        secret.map_err(|error| error.to_string())
    }

    #[test]
    fn a_secret_is_the_same_however_it_is_saved() {
        for text in ["pä ss", "pä ss\n", "pä ss\r\n", "pä ss \t\r\n\r\n", "\u{feff}pä ss\r\n"] {
            assert_eq!(secret_in("same", text.as_bytes()).unwrap(), "pä ss", "{text:?}");
        }
        for encode in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes = Vec::from_iter("\u{feff}pä ss\r\n".encode_utf16().flat_map(encode));
            assert_eq!(secret_in("same", &bytes).unwrap(), "pä ss");
        }
    }

    #[test]
    fn an_ambiguous_secret_is_rejected_with_the_cause() {
        let cases: [(&[u8], _); _] =
            [(b"p\xe4ss", "UTF-8"), (b"p\0w\0", "UTF-8"), (b"a\nb\n", "one line"), (b"\xef\xbb\xbf\r\n", "empty")];
        for (bytes, cause) in cases {
            assert!(secret_in("bad", bytes).unwrap_err().contains(cause), "{bytes:?}");
        }
    }
}
