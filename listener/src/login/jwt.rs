//! The JSON Web Tokens (RFC 7519) of the etcd port, with etcd's claims: `username`, `revision` and `exp`.
//!
//! The settings decide the algorithm, and a token that names another one is rejected.

use std::fmt;

use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header, Validation};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::server::ParsedCertificate;
use serde_json::{Value, json};
use triune_member::users::Principal;

use super::provider::{self, SigningKey};

/// Signs and verifies tokens. All members of a cluster need the same key, and no other cluster may have it.
pub struct JwtKey {
    method: Algorithm,
    /// `None` if another service issues the tokens.
    signing: Option<EncodingKey>,
    verifying: DecodingKey,
}

/// Why a [`JwtKey`] cannot be created. Correct the method or the key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum JwtKeyError {
    #[error("unknown method {0}; use {METHODS}")]
    UnknownMethod(String),
    #[error("the file holds no PEM key or certificate")]
    NoPem,
    #[error("the secret must have at least 32 bytes")]
    ShortSecret,
    #[error(transparent)]
    InvalidSecret(#[from] jsonwebtoken::errors::Error),
    #[error("the key does not match {0:?} ({1}); elliptic keys must be in PKCS #8 format")]
    WrongPrivateKey(Algorithm, jsonwebtoken::errors::Error),
    #[error("the public key does not match {0:?}")]
    WrongPublicKey(Algorithm),
}

impl JwtKey {
    /// Takes the name of an algorithm (RFC 7518, section 3.1) and a PEM private key, or for HS… the secret itself.
    /// With only a public key or a certificate, tokens are verified but not issued.
    ///
    /// # Errors
    /// The method is unknown, or the key does not suit it.
    pub fn new(method: &str, key: &[u8]) -> Result<Self, JwtKeyError> {
        provider::install();
        let method: Algorithm = method.parse().map_err(|_| JwtKeyError::UnknownMethod(method.to_owned()))?;
        if let Some(public) = public_key_only(key) {
            return Ok(Self { method, signing: None, verifying: verifying_key(method, &public)? });
        }

        let der = || PrivateKeyDer::from_pem_slice(key).map_err(|_| JwtKeyError::NoPem);
        let signing = match method.family() {
            AlgorithmFamily::Hmac => {
                if key.len() < 32 {
                    return Err(JwtKeyError::ShortSecret);
                }
                EncodingKey::from_secret(key)?
            }
            AlgorithmFamily::Rsa => EncodingKey::from_rsa_der(der()?.secret_der()),
            AlgorithmFamily::Ec => EncodingKey::from_ec_der(der()?.secret_der()),
            AlgorithmFamily::Ed => EncodingKey::from_ed_der(der()?.secret_der()),
        };
        let pair = SigningKey::new(method, &signing).map_err(|error| JwtKeyError::WrongPrivateKey(method, error))?;
        let verifying = match pair.public_key() {
            Some(public) => verifying_key(method, public)?,
            None => DecodingKey::from_secret(key)?,
        };
        Ok(Self { method, signing: Some(signing), verifying })
    }

    pub(super) const fn can_sign(&self) -> bool {
        self.signing.is_some()
    }

    /// Returns `None` without a private key, or if the operating system supplies no random bytes.
    pub(super) fn sign(&self, principal: &Principal, expires_ms: u64) -> Option<String> {
        let name = String::from_utf8_lossy(&principal.name);
        let claims =
            json!({ "username": name, "revision": principal.login_revision, "exp": expires_ms.div_ceil(1_000) });
        jsonwebtoken::encode(&Header::new(self.method), &claims, self.signing.as_ref()?).ok()
    }

    /// Returns the login, and its expiry as Unix time in ms. The caller compares that with the cluster's time.
    pub(super) fn verify(&self, token: &[u8]) -> Option<(Principal, u64)> {
        let validation = Validation { validate_exp: false, validate_aud: false, ..Validation::new(self.method) };
        let claims: Value = jsonwebtoken::decode(token, &self.verifying, &validation).ok()?.claims;
        let name = claims.get("username")?.as_str()?.to_owned().into();
        let login_revision = claims.get("revision")?.as_u64().filter(|revision| *revision > 0)?;
        Some((Principal::local(name, login_revision), claims.get("exp")?.as_u64()?.saturating_mul(1_000)))
    }
}

impl fmt::Debug for JwtKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JwtKey").field("method", &self.method).finish_non_exhaustive()
    }
}

fn public_key_only(pem: &[u8]) -> Option<Vec<u8>> {
    PrivateKeyDer::from_pem_slice(pem).err()?;
    let info = SubjectPublicKeyInfoDer::from_pem_slice(pem).ok().or_else(|| {
        let certificate = CertificateDer::from_pem_slice(pem).ok()?;
        Some(ParsedCertificate::try_from(&certificate).ok()?.subject_public_key_info())
    })?;
    crate::tls::public_key(&info).map(<[u8]>::to_vec)
}

/// The length of a public key determines its type.
fn verifying_key(method: Algorithm, public: &[u8]) -> Result<DecodingKey, JwtKeyError> {
    match (method, public.len()) {
        (_, 256..) if method.family() == AlgorithmFamily::Rsa => Ok(DecodingKey::from_rsa_der(public)),
        (Algorithm::ES256, 65) | (Algorithm::ES384, 97) => Ok(DecodingKey::from_ec_der(public)),
        (Algorithm::EdDSA, 32) => Ok(DecodingKey::from_ed_der(public)),
        _ => Err(JwtKeyError::WrongPublicKey(method)),
    }
}

const METHODS: &str = "HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384 or EdDSA";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_key_verifies_but_is_never_a_secret() {
        let principal = Principal::local("a".into(), 7);
        for (method, algorithm) in [
            ("ES256", &rcgen::PKCS_ECDSA_P256_SHA256),
            ("ES384", &rcgen::PKCS_ECDSA_P384_SHA384),
            ("EdDSA", &rcgen::PKCS_ED25519),
        ] {
            let [pair, other] = [(); 2].map(|()| rcgen::KeyPair::generate_for(algorithm).unwrap());
            let tokens = [&pair, &other]
                .map(|pair| JwtKey::new(method, pair.serialize_pem().as_bytes()).unwrap().sign(&principal, 0).unwrap());
            for pem in [pair.public_key_pem(), rcgen::CertificateParams::default().self_signed(&pair).unwrap().pem()] {
                let key = JwtKey::new(method, pem.as_bytes()).unwrap();
                assert_eq!(tokens.each_ref().map(|token| key.verify(token.as_bytes()).is_some()), [true, false]);
                assert!(JwtKey::new("HS256", pem.as_bytes()).is_err() && JwtKey::new("RS256", pem.as_bytes()).is_err());
            }
        }
    }

    #[test]
    fn a_token_is_accepted_only_unchanged_and_with_its_key() {
        let principal = Principal::local("a \"b\"".into(), 7);
        for (method, algorithm) in [
            ("HS512", &rcgen::PKCS_ED25519),
            ("ES256", &rcgen::PKCS_ECDSA_P256_SHA256),
            ("ES384", &rcgen::PKCS_ECDSA_P384_SHA384),
            ("EdDSA", &rcgen::PKCS_ED25519),
        ] {
            let pem = || rcgen::KeyPair::generate_for(algorithm).unwrap().serialize_pem();
            let [key, other] = [pem(), pem()].map(|pem| JwtKey::new(method, pem.as_bytes()).unwrap());
            let mut token = key.sign(&principal, 5_000).unwrap().into_bytes();
            assert_eq!(key.verify(&token), Some((principal.clone(), 5_000)), "{method}");
            assert_eq!(other.verify(&token), None, "{method}");
            token[0] ^= 1;
            assert_eq!(key.verify(&token), None, "{method}");
            assert!(JwtKey::new("RS256", pem().as_bytes()).is_err());
        }
    }

    #[test]
    fn a_token_with_revision_0_is_rejected() {
        // A login without a revision would outlive a change of the password.
        let key = JwtKey::new("HS256", &[7; 32]).unwrap();
        let token = key.sign(&Principal::local("a".into(), 0), 5_000).unwrap();
        assert_eq!(key.verify(token.as_bytes()), None);
    }

    #[test]
    fn a_public_rsa_key_suits_only_rsa_methods() {
        let suits = |method| verifying_key(method, &[7; 270]).is_ok();
        assert_eq!([Algorithm::RS256, Algorithm::HS256, Algorithm::ES256].map(suits), [true, false, false]);
    }
}
