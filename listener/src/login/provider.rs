//! Runs the crate `jsonwebtoken` on ring. Its own providers would add aws-lc or a second set of ciphers to the build.
//!
//! This only maps each algorithm of RFC 7518, section 3.1, to ring's. A key of another family is always an error.

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{ErrorKind, Result};
use jsonwebtoken::signature::{Error, Signer, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, EncodingKey};
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{self as sig, KeyPair as _, RsaPublicKeyComponents, UnparsedPublicKey};

/// Makes ring the provider of this process, unless the application has chosen one. Call it before any use of a key.
pub(super) fn install() {
    static RING: CryptoProvider = CryptoProvider {
        signer_factory: |algorithm, key| Ok(Box::new(SigningKey::new(*algorithm, key)?)),
        verifier_factory: |algorithm, key| Ok(Box::new(VerifyingKey::new(*algorithm, key)?)),
        key_utils: KeyUtils::new_unimplemented(),
    };
    if CryptoProvider::try_get_default().is_none() {
        let _installed_meanwhile = RING.install_default();
    }
}

/// A private key or a secret, checked against its algorithm.
pub(super) struct SigningKey {
    algorithm: Algorithm,
    pair: Pair,
}

enum Pair {
    Hmac(hmac::Key),
    Rsa(sig::RsaKeyPair, &'static dyn sig::RsaEncoding),
    Ecdsa(sig::EcdsaKeyPair),
    Ed25519(sig::Ed25519KeyPair),
}

impl SigningKey {
    /// Takes a key in PKCS #8 format, or for RSA also in PKCS #1.
    pub(super) fn new(algorithm: Algorithm, key: &EncodingKey) -> Result<Self> {
        if key.family() != algorithm.family() {
            return Err(ErrorKind::InvalidAlgorithm.into());
        }
        let bytes = key.as_bytes();
        let pair = match Scheme::of(algorithm)? {
            Scheme::Hmac(hash) => Ok(Pair::Hmac(hmac::Key::new(hash, bytes))),
            Scheme::Rsa(padding, _) => sig::RsaKeyPair::from_der(bytes)
                .or_else(|_| sig::RsaKeyPair::from_pkcs8(bytes))
                .map(|pair| Pair::Rsa(pair, padding)),
            Scheme::Ecdsa(curve, _) => {
                sig::EcdsaKeyPair::from_pkcs8(curve, bytes, &SystemRandom::new()).map(Pair::Ecdsa)
            }
            Scheme::Ed25519 => sig::Ed25519KeyPair::from_pkcs8_maybe_unchecked(bytes).map(Pair::Ed25519),
        };
        Ok(Self { algorithm, pair: pair.map_err(|error| ErrorKind::Provider(error.to_string()))? })
    }

    /// Returns the key that verifies this one's signatures, or `None` for a secret.
    pub(super) fn public_key(&self) -> Option<&[u8]> {
        match &self.pair {
            Pair::Hmac(_) => None,
            Pair::Rsa(pair, _) => Some(pair.public_key().as_ref()),
            Pair::Ecdsa(pair) => Some(pair.public_key().as_ref()),
            Pair::Ed25519(pair) => Some(pair.public_key().as_ref()),
        }
    }
}

impl Signer<Vec<u8>> for SigningKey {
    fn try_sign(&self, message: &[u8]) -> std::result::Result<Vec<u8>, Error> {
        let random = SystemRandom::new();
        let signature = match &self.pair {
            Pair::Hmac(key) => Ok(hmac::sign(key, message).as_ref().to_vec()),
            Pair::Ecdsa(pair) => pair.sign(&random, message).map(|signature| signature.as_ref().to_vec()),
            Pair::Ed25519(pair) => Ok(pair.sign(message).as_ref().to_vec()),
            Pair::Rsa(pair, padding) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(*padding, &random, message, &mut signature).map(|()| signature)
            }
        };
        signature.map_err(|_| Error::new())
    }
}

impl JwtSigner for SigningKey {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

struct VerifyingKey {
    algorithm: Algorithm,
    scheme: Scheme,
    key: DecodingKey,
}

impl VerifyingKey {
    fn new(algorithm: Algorithm, key: &DecodingKey) -> Result<Self> {
        // `jsonwebtoken` leaves this check to the provider. Without it, a public key could serve as a secret.
        if key.family() != algorithm.family() {
            return Err(ErrorKind::InvalidAlgorithm.into());
        }
        Ok(Self { algorithm, scheme: Scheme::of(algorithm)?, key: key.clone() })
    }
}

impl Verifier<Vec<u8>> for VerifyingKey {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> std::result::Result<(), Error> {
        use DecodingKeyKind::{RsaModulusExponent, SecretOrDer};
        let verdict = match (self.scheme, self.key.kind()) {
            (Scheme::Hmac(hash), SecretOrDer(key)) => hmac::verify(&hmac::Key::new(hash, key), message, signature),
            (Scheme::Rsa(_, with), SecretOrDer(key)) => UnparsedPublicKey::new(with, key).verify(message, signature),
            (Scheme::Ecdsa(_, with), SecretOrDer(key)) => UnparsedPublicKey::new(with, key).verify(message, signature),
            (Scheme::Ed25519, SecretOrDer(key)) => {
                UnparsedPublicKey::new(&sig::ED25519, key).verify(message, signature)
            }
            (Scheme::Rsa(_, with), RsaModulusExponent { n, e }) => {
                // Some issuers write the modulus with a sign byte, which ring rejects.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                RsaPublicKeyComponents { n, e: e.as_slice() }.verify(with, message, signature)
            }
            (_, RsaModulusExponent { .. }) => return Err(Error::new()),
        };
        verdict.map_err(|_| Error::new())
    }
}

impl JwtVerifier for VerifyingKey {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

/// Ring's parameters for signing and for verifying.
#[derive(Clone, Copy)]
enum Scheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn sig::RsaEncoding, &'static sig::RsaParameters),
    Ecdsa(&'static sig::EcdsaSigningAlgorithm, &'static sig::EcdsaVerificationAlgorithm),
    Ed25519,
}

impl Scheme {
    fn of(algorithm: Algorithm) -> Result<Self> {
        Ok(match algorithm {
            Algorithm::HS256 => Self::Hmac(hmac::HMAC_SHA256),
            Algorithm::HS384 => Self::Hmac(hmac::HMAC_SHA384),
            Algorithm::HS512 => Self::Hmac(hmac::HMAC_SHA512),
            Algorithm::RS256 => Self::Rsa(&sig::RSA_PKCS1_SHA256, &sig::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => Self::Rsa(&sig::RSA_PKCS1_SHA384, &sig::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => Self::Rsa(&sig::RSA_PKCS1_SHA512, &sig::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => Self::Rsa(&sig::RSA_PSS_SHA256, &sig::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => Self::Rsa(&sig::RSA_PSS_SHA384, &sig::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => Self::Rsa(&sig::RSA_PSS_SHA512, &sig::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => Self::Ecdsa(&sig::ECDSA_P256_SHA256_FIXED_SIGNING, &sig::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => Self::Ecdsa(&sig::ECDSA_P384_SHA384_FIXED_SIGNING, &sig::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => Self::Ed25519,
            _ => return Err(ErrorKind::UnsupportedAlgorithm.into()),
        })
    }
}
