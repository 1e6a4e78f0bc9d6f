//! Encryption of backups and of the archive, in the [age](https://age-encryption.org/v1) format.
//!
//! A recipient is a public key, and an identity is the private key that belongs to it. `age-keygen` makes both. A file
//! can have several recipients, and the identity of any one decrypts it. Passphrases, SSH keys and plugins are not
//! supported.
//!
//! The crate `age` does the work. Without the feature `age`, no key can be parsed or read, and the error says why.

use std::io::{self, Cursor, Read, Seek, Write};
use std::path::Path;

use anyhow::Context as _;

/// The public keys to encrypt for. There may be none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Recipients(Vec<String>);

/// The private keys of one file. There is at least one.
pub(crate) struct Identities(keys::Secrets);

impl Recipients {
    /// Parses keys such as `age1...,age1...`. An empty text has none. The error follows the word "expected".
    pub(crate) fn parse(comma_separated: &str) -> Result<Self, &'static str> {
        let texts = Vec::from_iter(triune_member::settings::list(comma_separated).map(str::to_owned));
        if texts.is_empty() {
            return Ok(Self::default());
        }
        keys::check(&texts)?;
        Ok(Self(texts))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the keys as a cluster stores them, in a sorted, comma-separated list.
    pub(crate) fn to_stored(&self) -> String {
        let mut keys = self.0.clone();
        keys.sort();
        keys.join(",")
    }

    /// Reverses [`Self::to_stored`]. A key that this binary cannot use fails each encryption.
    pub(crate) fn from_stored(text: &str) -> Self {
        Self(text.split_terminator(',').map(str::to_owned).collect())
    }

    /// Encrypts bytes in memory. It fails if there is no recipient.
    pub(crate) fn encrypt(&self, plain: &[u8]) -> Result<Vec<u8>, String> {
        let mut encrypted = Vec::new();
        self.encrypt_into(&mut encrypted, |out| out.write_all(plain)).map_err(|error| error.to_string())?;
        Ok(encrypted)
    }

    /// Encrypts what `write` writes, and passes it to `out`. It fails if there is no recipient.
    ///
    /// If `write` fails, the file does not get its last chunk, so no reader mistakes it for complete.
    pub(crate) fn encrypt_into<T, E: From<io::Error>>(
        &self,
        out: &mut dyn Write,
        write: impl FnOnce(&mut dyn Write) -> Result<T, E>,
    ) -> Result<T, E> {
        keys::encrypt(&self.0, out, write)
    }
}

impl Identities {
    /// Reads a file as `age-keygen` writes it. Errors do not repeat its contents.
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        keys::read(path).map(Self).with_context(|| format!("cannot use the identity file {}", path.display()))
    }

    /// Decrypts and authenticates bytes in memory.
    pub(crate) fn decrypt(&self, bytes: &[u8]) -> Result<Vec<u8>, String> {
        let mut plain = Vec::new();
        self.open(Cursor::new(bytes))?.read_to_end(&mut plain).or(Err(CORRUPT))?;
        Ok(plain)
    }

    /// Reads the header of an encrypted file, and returns a reader of its contents. A read or a seek fails if it
    /// detects corruption: see [`is_corruption`].
    pub(crate) fn open<R: Read + Seek>(&self, file: R) -> Result<impl Read + Seek + use<R>, String> {
        keys::decrypt(&self.0, file)
    }
}

/// Whether a file that begins with these bytes is encrypted.
pub(crate) fn is_encrypted(start: &[u8]) -> bool {
    start.starts_with(MAGIC)
}

/// Whether this error of the reader from [`Identities::open`] means that the file is [`CORRUPT`].
#[cfg(any(feature = "cli", feature = "age"))]
pub(crate) fn is_corruption(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// The first bytes of an encrypted file. The format's version follows.
pub(crate) const MAGIC: &[u8] = b"age-encryption.org/";
pub(crate) const CORRUPT: &str = "the encrypted data is incomplete or corrupt";

#[cfg(feature = "age")]
mod keys {
    use std::io::{self, BufReader, Read, Seek, Write};
    use std::path::Path;

    use age::stream::StreamReader;
    use age::{DecryptError, Decryptor, EncryptError, Encryptor, Identity, IdentityFile, Recipient};

    use super::{CORRUPT, is_corruption};

    pub(super) type Secrets = Vec<Box<dyn Identity + Send + Sync>>;

    pub(super) fn check(recipients: &[String]) -> Result<(), &'static str> {
        encryptor(recipients).map(drop)
    }

    pub(super) fn encrypt<T, E: From<io::Error>>(
        recipients: &[String],
        out: &mut dyn Write,
        write: impl FnOnce(&mut dyn Write) -> Result<T, E>,
    ) -> Result<T, E> {
        let encryptor = encryptor(recipients).map_err(|expected| io::Error::other(format!("expected {expected}")))?;
        let mut writer = encryptor.wrap_output(out)?;
        let result = write(&mut writer)?;
        writer.finish()?;
        Ok(result)
    }

    pub(super) fn read(path: &Path) -> anyhow::Result<Secrets> {
        let text = triune_storage::text::read_to_string(path)?;
        let lines = Vec::from_iter(text.lines().map(str::trim)).join("\n");
        let secrets = IdentityFile::from_buffer(lines.as_bytes())?.into_identities()?;
        anyhow::ensure!(!secrets.is_empty(), "it has no line that begins with AGE-SECRET-KEY-");
        Ok(secrets)
    }

    pub(super) fn decrypt<R: Read + Seek>(secrets: &Secrets, file: R) -> Result<StreamReader<BufReader<R>>, String> {
        let identities = secrets.iter().map(|secret| &**secret as &dyn Identity);
        let reader = Decryptor::new_buffered(BufReader::new(file)).and_then(|header| header.decrypt(identities));
        reader.map_err(|error| match error {
            DecryptError::NoMatchingKeys => "it was encrypted for other keys than those in the identity file".into(),
            DecryptError::UnknownFormat => "it has an unknown version of the age format; use a newer release".into(),
            DecryptError::Io(error) if !is_corruption(&error) => error.to_string(),
            _ => CORRUPT.into(),
        })
    }

    /// Makes a new file key, and encrypts it for each recipient.
    fn encryptor(recipients: &[String]) -> Result<Encryptor, &'static str> {
        let keys: Vec<_> = recipients.iter().map(|text| parse(text).ok_or(EXPECTED)).collect::<Result<_, _>>()?;
        Encryptor::with_recipients(keys.iter().map(|key| &**key)).map_err(|error| match error {
            // The classic key would undo the protection of the others.
            EncryptError::IncompatibleRecipients { .. } => "only post-quantum keys (age1pq1...), or none of them",
            _ => EXPECTED,
        })
    }

    #[expect(deprecated, reason = "most existing keys are classic ones")]
    fn parse(text: &str) -> Option<Box<dyn Recipient>> {
        if let Ok(classic) = text.parse::<age::x25519::Recipient>() {
            return Some(Box::new(classic));
        }
        Some(Box::new(text.parse::<age::pq::Recipient>().ok()?))
    }

    const EXPECTED: &str = "public keys as age-keygen prints them, which begin with age1";
}

#[cfg(not(feature = "age"))]
mod keys {
    use std::io::{self, Write};
    use std::path::Path;

    pub(super) enum Secrets {}

    pub(super) fn check(_: &[String]) -> Result<(), &'static str> {
        Err("no key, because this binary was built without the feature age")
    }

    pub(super) fn encrypt<T, E: From<io::Error>>(
        _: &[String],
        _: &mut dyn Write,
        _: impl FnOnce(&mut dyn Write) -> Result<T, E>,
    ) -> Result<T, E> {
        Err(io::Error::other(NOT_BUILT).into())
    }

    pub(super) fn read(_: &Path) -> anyhow::Result<Secrets> {
        anyhow::bail!(NOT_BUILT)
    }

    pub(super) fn decrypt<R>(secrets: &Secrets, _: R) -> Result<R, String> {
        match *secrets {}
    }

    const NOT_BUILT: &str = "this binary was built without the feature age";
}

#[cfg(all(test, feature = "age"))]
mod tests {
    use age::pq;

    use super::*;

    fn pair() -> (String, Identities) {
        let identity = pq::Identity::generate();
        (identity.to_public().to_string(), Identities(vec![Box::new(identity)]))
    }

    #[test]
    fn each_recipient_can_decrypt_and_nobody_else() {
        let [(first, of_first), (second, of_second), (_, of_stranger)] = [pair(), pair(), pair()];
        let encrypted = Recipients::parse(&format!("{first}, {second}")).unwrap().encrypt(b"secret").unwrap();
        assert!(is_encrypted(&encrypted));
        assert_eq!([of_first, of_second].map(|keys| keys.decrypt(&encrypted).unwrap()), [b"secret"; 2]);
        assert!(of_stranger.decrypt(&encrypted).unwrap_err().contains("other keys"));
    }

    #[test]
    fn a_cut_or_changed_file_is_corrupt() {
        const CHUNK_BYTES: usize = 64 << 10;
        const TAG_BYTES: usize = 16;
        let (recipient, identities) = pair();
        let mut encrypted = Recipients::parse(&recipient).unwrap().encrypt(&vec![7; CHUNK_BYTES + 1]).unwrap();
        let len = encrypted.len();
        // The third cut is between two chunks.
        for cut in [30, len - 1, len - 1 - TAG_BYTES] {
            assert_eq!(identities.decrypt(&encrypted[..cut]).unwrap_err(), CORRUPT, "at {cut}");
        }
        encrypted[len - 100] ^= 1;
        assert_eq!(identities.decrypt(&encrypted).unwrap_err(), CORRUPT);
    }

    #[test]
    fn keys_that_cannot_be_used_are_rejected_at_once() {
        const CLASSIC: &str = "age1t7rxyev2z3rw82stdlrrepyc39nvn86l5078zqkf5uasdy86jp6svpy7pa";
        assert!(Recipients::parse(CLASSIC).is_ok());
        for text in ["age1", ",", &format!("{CLASSIC},"), &format!("{CLASSIC},{}", pair().0)] {
            assert!(Recipients::parse(text).is_err(), "{text}");
        }
        assert!(Recipients::parse("").unwrap().encrypt(b"secret").is_err());
    }
}
