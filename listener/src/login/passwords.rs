//! Creates and checks the verifiers of passwords: the salted hashes that the user table stores. A password has up to
//! three kinds:
//!
//! - SCRAM, for Kafka's SCRAM logins.
//! - The digest verifier, for logins that send the password. It is a SCRAM verifier of the password's SHA-256 digest,
//!   so it can also be made from the digest alone, as Redis's `ACL SETUSER #<digest>` requires.
//! - bcrypt, which is what etcd stores. It lets users pass to and from etcd's snapshots with their passwords.
//!
//! A check takes milliseconds and a new password about 70, so call these functions on a blocking thread.

use std::num::NonZeroU32;

use ring::rand::{SecureRandom as _, SystemRandom};
use ring::{digest, hmac, pbkdf2};
use triune_member::users::{Password, Scram};

/// A SCRAM mechanism (RFC 5802 and RFC 7677).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the hash function")]
pub enum Mechanism {
    Sha256,
    Sha512,
}

impl Mechanism {
    /// The RFC's `HMAC`. Its digest algorithm is the RFC's `H`.
    pub fn hmac(self) -> hmac::Algorithm {
        match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        }
    }

    /// Computes the RFC's `SaltedPassword`. Like Kafka, it does not normalise the password.
    pub fn salted_password(self, password: &[u8], salt: &[u8], iterations: u32) -> Vec<u8> {
        let algorithm = match self {
            Self::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Self::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let mut salted = vec![0; self.hmac().digest_algorithm().output_len()];
        pbkdf2::derive(algorithm, NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN), salt, password, &mut salted);
        salted
    }

    /// Derives what the server stores from a `SaltedPassword`.
    pub fn verifier(self, salted: &[u8], salt: &[u8], iterations: u32) -> Scram {
        let key = hmac::Key::new(self.hmac(), salted);
        let stored_key = digest::digest(self.hmac().digest_algorithm(), hmac::sign(&key, b"Client Key").as_ref());
        let server_key = hmac::sign(&key, b"Server Key").as_ref().into();
        Scram {
            salt: salt.into(),
            iterations,
            stored_key: stored_key.as_ref().into(),
            server_key,
            former_keys: Vec::new(),
        }
    }

    /// Returns the verifier of the newest password that has one for this mechanism. An exchange has one salt, so it
    /// cannot try several.
    pub fn newest(self, passwords: &[Password]) -> Option<&Scram> {
        passwords.iter().rev().find_map(|password| match self {
            Self::Sha256 => password.scram_sha256.as_ref(),
            Self::Sha512 => password.scram_sha512.as_ref(),
        })
    }

    /// Creates the verifier that follows those of the `earlier` passwords.
    ///
    /// It keeps their salt. A client computes its proof with the salt that the server sends, and the server can
    /// recognize the proof of an old password only with a stored key for that salt.
    fn hash(self, password: &[u8], earlier: &[Password]) -> Scram {
        // Kafka's tools choose these two themselves, perhaps badly.
        let last = self.newest(earlier).filter(|last| last.iterations == ITERATIONS && last.salt.len() >= SALT_BYTES);
        let salt = last.map_or_else(|| random::<SALT_BYTES>().to_vec(), |last| last.salt.clone());
        let former_keys = last.into_iter().flat_map(|last| [&last.stored_key].into_iter().chain(&last.former_keys));
        Scram {
            former_keys: former_keys.take(FORMER_KEYS_MAX).cloned().collect(),
            ..self.verifier(&self.salted_password(password, &salt, ITERATIONS), &salt, ITERATIONS)
        }
    }

    fn matches(self, Scram { salt, iterations, server_key, .. }: &Scram, password: &[u8]) -> bool {
        let key = hmac::Key::new(self.hmac(), &self.salted_password(password, salt, *iterations));
        hmac::verify(&key, b"Server Key", server_key).is_ok()
    }
}

/// Creates and checks a [`Password`]. This is an extension trait, because the type's own crate only stores it.
pub trait Verifiers: Sized {
    /// Creates the verifiers for all protocols, with fresh salts.
    fn hash(password: &[u8]) -> Self {
        Self::hash_after(password, &[])
    }
    /// Like [`Self::hash`], for a user who had the `earlier` passwords. SCRAM can then recognize those as old ones.
    fn hash_after(password: &[u8], earlier: &[Password]) -> Self;
    /// Salts the SHA-256 digest of a password. The result works with every login except SCRAM.
    fn from_sha256(digest: &[u8]) -> Self;
    /// Accepts a bcrypt hash whose cost is at most 16. The result works with every login except SCRAM.
    fn from_bcrypt(hash: &[u8]) -> Option<Self>;
    /// Checks a password. Without any verifier it fails in the usual time, which hides whether a user exists.
    fn matches(&self, password: &[u8]) -> bool;
    /// Whether this is the password with this SHA-256 digest. Never use it for a login: the digest is not a secret.
    fn matches_sha256(&self, digest: &[u8]) -> bool;
}

/// Lists what a client may mean by a password, beginning with its exact bytes.
///
/// Only root has more than one, because nobody else can reset its password. That comes from a file, whose byte order mark
/// and final white space a client sends if it passes `$(cat FILE)`. And 0.5.0 has stored the mark with the password.
pub(super) fn spellings(name: &[u8], password: &[u8]) -> Vec<Vec<u8>> {
    const MARK: &[u8] = "\u{feff}".as_bytes();
    let mut spellings = vec![password.to_vec()];
    if name == triune_member::users::ROOT.as_bytes() {
        let unmarked = password.strip_prefix(MARK).unwrap_or(password);
        let plain = unmarked.trim_ascii_end();
        for other in [plain.to_vec(), [MARK, plain].concat(), [MARK, unmarked].concat()] {
            if !spellings.contains(&other) {
                spellings.push(other);
            }
        }
    }
    spellings
}

impl Verifiers for Password {
    fn hash_after(password: &[u8], earlier: &[Self]) -> Self {
        // bcrypt ignores the rest of a longer password, so such a password gets no bcrypt verifier.
        let bcrypt =
            if password.len() <= 72 { bcrypt::hash_with_salt(password, BCRYPT_COST, random()).ok() } else { None };
        Self {
            bcrypt: bcrypt.map(|parts| parts.format_for_version(bcrypt::Version::TwoA)).unwrap_or_default(),
            scram_sha256: Some(Mechanism::Sha256.hash(password, earlier)),
            scram_sha512: Some(Mechanism::Sha512.hash(password, earlier)),
            ..Self::from_sha256(sha256(password).as_ref())
        }
    }

    fn from_sha256(digest: &[u8]) -> Self {
        Self { digest: Some(Mechanism::Sha256.hash(digest, &[])), ..Self::default() }
    }

    fn from_bcrypt(hash: &[u8]) -> Option<Self> {
        let hash = str::from_utf8(hash).ok().filter(|hash| hash.is_ascii())?;
        let cost = hash.parse::<bcrypt::HashParts>().ok()?.get_cost();
        // Each step of the cost doubles the time of a check. Without a bound, one login could hold a thread for hours.
        (cost <= 16).then(|| Self { bcrypt: hash.into(), ..Self::default() })
    }

    fn matches(&self, password: &[u8]) -> bool {
        match self {
            // The digest comes first, because only it is exact. SCRAM uses the password as an HMAC key, which is padded
            // with zeros or hashed. So a SCRAM verifier of `right` also accepts `right\0`.
            Self { digest: Some(_), .. } => self.matches_sha256(sha256(password).as_ref()),
            Self { scram_sha256: Some(scram), .. } => Mechanism::Sha256.matches(scram, password),
            Self { scram_sha512: Some(scram), .. } => Mechanism::Sha512.matches(scram, password),
            Self { bcrypt, .. } if !bcrypt.is_empty() => bcrypt::verify(password, bcrypt).unwrap_or(false),
            // Without a verifier, a dummy check fails in the usual time.
            _ => Mechanism::Sha256.matches(&Scram { iterations: ITERATIONS, ..Scram::default() }, password),
        }
    }

    fn matches_sha256(&self, digest: &[u8]) -> bool {
        self.digest.as_ref().is_some_and(|scram| Mechanism::Sha256.matches(scram, digest))
    }
}

/// Draws bytes from the operating system.
///
/// # Panics
/// If the operating system has no source of randomness.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system supplies random bytes");
    bytes
}

pub(super) fn sha256(bytes: &[u8]) -> digest::Digest {
    digest::digest(&digest::SHA256, bytes)
}

/// The length of a new SCRAM salt.
pub const SALT_BYTES: usize = 24;
/// The iterations of a new SCRAM verifier: the default of Kafka and PostgreSQL.
pub const ITERATIONS: u32 = 4_096;
/// How many of a user's old passwords SCRAM recognizes.
const FORMER_KEYS_MAX: usize = 2;
/// etcd's default.
const BCRYPT_COST: u32 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_verifier_alone_accepts_only_its_password() {
        let Password { bcrypt, scram_sha256, scram_sha512, digest } = Password::hash(b"right");
        assert_ne!(digest, Password::from_sha256(sha256(b"right").as_ref()).digest, "the salt is random");
        for password in [
            Password::from_bcrypt(bcrypt.as_bytes()).unwrap(),
            Password { scram_sha256, ..Password::default() },
            Password { scram_sha512, ..Password::default() },
            Password { digest, ..Password::default() },
        ] {
            assert!(password.matches(b"right"));
            assert!(!password.matches(sha256(b"right").as_ref()));
        }
        assert!(!Password::hash(b"right").matches(b"right\0"));
        assert!(!Password::default().matches(b""));
    }

    #[test]
    fn a_new_scram_verifier_keeps_the_salt_and_the_old_key_unless_the_salt_is_short() {
        let hash_after = |old: &Scram| {
            Mechanism::Sha256.hash(b"new", &[Password { scram_sha256: Some(old.clone()), ..Password::default() }])
        };
        let old = Mechanism::Sha256.hash(b"old", &[]);
        assert_eq!(hash_after(&Scram { salt: vec![7], ..old.clone() }).salt.len(), SALT_BYTES);
        let new = hash_after(&old);
        assert_eq!(new.salt, old.salt);
        assert_eq!(new.former_keys, [old.stored_key]);
    }
}
