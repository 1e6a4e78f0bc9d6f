//! JSON Web Tokens (RFC 7519) with etcd's claims: `username`, `revision` and `exp`.
//!
//! The settings decide the algorithm. A token's header is never read, and its claims only after the signature's check.

use std::fmt;

use anyhow::{Context as _, anyhow, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{self as sig, KeyPair as _, UnparsedPublicKey};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::server::ParsedCertificate;
use serde_json::{Value, json};
use triune_member::users::Principal;

/// Signs and verifies tokens. All members of a cluster need the same key, and no other cluster may have it.
pub struct JwtKey {
    method: String,
    key: Key,
}

enum Key {
    Hmac(hmac::Key),
    Rsa(sig::RsaKeyPair, &'static dyn sig::RsaEncoding, &'static sig::RsaParameters),
    Ecdsa(sig::EcdsaKeyPair, &'static sig::EcdsaVerificationAlgorithm),
    Ed25519(sig::Ed25519KeyPair),
    /// Another service issues the tokens.
    Public(UnparsedPublicKey<Vec<u8>>),
}

impl JwtKey {
    /// Takes the name of an algorithm (RFC 7518, section 3.1) and a PEM private key, or for HS… the secret itself.
    /// With only a public key or a certificate, tokens are verified but not issued.
    ///
    /// # Errors
    /// The method is unknown, or the key does not suit it.
    pub fn new(method: &str, key: &[u8]) -> anyhow::Result<Self> {
        if let Some(public) = public_key_only(key) {
            return Ok(Self { method: method.into(), key: verifier(method, public)? });
        }
        let der = || PrivateKeyDer::from_pem_slice(key).ok().context("the file holds no PEM key or certificate");
        let unfit =
            |error| anyhow!("the key does not suit {method} ({error}); elliptic keys must be in PKCS #8 format");
        let hmac = |algorithm| {
            ensure!(key.len() >= 32, "the secret must have at least 32 bytes");
            Ok(Key::Hmac(hmac::Key::new(algorithm, key)))
        };
        let rsa = |padding: &'static dyn sig::RsaEncoding, parameters| {
            let pair = match der()? {
                PrivateKeyDer::Pkcs1(der) => sig::RsaKeyPair::from_der(der.secret_pkcs1_der()),
                der => sig::RsaKeyPair::from_pkcs8(der.secret_der()),
            };
            Ok(Key::Rsa(pair.map_err(unfit)?, padding, parameters))
        };
        let ecdsa = |signing, verifying| {
            let pair = sig::EcdsaKeyPair::from_pkcs8(signing, der()?.secret_der(), &SystemRandom::new());
            Ok(Key::Ecdsa(pair.map_err(unfit)?, verifying))
        };
        let key = match method {
            "HS256" => hmac(hmac::HMAC_SHA256),
            "HS384" => hmac(hmac::HMAC_SHA384),
            "HS512" => hmac(hmac::HMAC_SHA512),
            "RS256" => rsa(&sig::RSA_PKCS1_SHA256, &sig::RSA_PKCS1_2048_8192_SHA256),
            "RS384" => rsa(&sig::RSA_PKCS1_SHA384, &sig::RSA_PKCS1_2048_8192_SHA384),
            "RS512" => rsa(&sig::RSA_PKCS1_SHA512, &sig::RSA_PKCS1_2048_8192_SHA512),
            "ES256" => ecdsa(&sig::ECDSA_P256_SHA256_FIXED_SIGNING, &sig::ECDSA_P256_SHA256_FIXED),
            "ES384" => ecdsa(&sig::ECDSA_P384_SHA384_FIXED_SIGNING, &sig::ECDSA_P384_SHA384_FIXED),
            "EdDSA" => {
                sig::Ed25519KeyPair::from_pkcs8_maybe_unchecked(der()?.secret_der()).map(Key::Ed25519).map_err(unfit)
            }
            _ => bail!("unknown method {method}; use HS256, HS384, HS512, RS256, RS384, RS512, ES256, ES384 or EdDSA"),
        }?;
        Ok(Self { method: method.into(), key })
    }

    pub(super) const fn can_sign(&self) -> bool {
        !matches!(self.key, Key::Public(_))
    }

    /// Returns `None` without a private key, or if the operating system supplies no random bytes.
    pub(super) fn sign(&self, principal: &Principal, expires_ms: u64) -> Option<String> {
        let header = json!({ "alg": self.method, "typ": "JWT" });
        let name = String::from_utf8_lossy(&principal.name);
        let claims =
            json!({ "username": name, "revision": principal.login_revision, "exp": expires_ms.div_ceil(1_000) });
        let signed = [header, claims].map(|part| BASE64.encode(part.to_string())).join(".");
        let (message, rng) = (signed.as_bytes(), SystemRandom::new());
        let signature = match &self.key {
            Key::Public(_) => return None,
            Key::Hmac(key) => BASE64.encode(hmac::sign(key, message)),
            Key::Ecdsa(pair, _) => BASE64.encode(pair.sign(&rng, message).ok()?),
            Key::Ed25519(pair) => BASE64.encode(pair.sign(message)),
            Key::Rsa(pair, padding, _) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(*padding, &rng, message, &mut signature).ok()?;
                BASE64.encode(signature)
            }
        };
        Some(format!("{signed}.{signature}"))
    }

    /// Returns the login, and its end in ms since 1970.
    pub(super) fn verify(&self, token: &[u8]) -> Option<(Principal, u64)> {
        let (signed, signature) = str::from_utf8(token).ok()?.rsplit_once('.')?;
        let (message, signature) = (signed.as_bytes(), BASE64.decode(signature).ok()?);
        match &self.key {
            Key::Public(key) => key.verify(message, &signature),
            Key::Hmac(key) => hmac::verify(key, message, &signature),
            Key::Rsa(pair, _, with) => UnparsedPublicKey::new(*with, pair.public_key()).verify(message, &signature),
            Key::Ecdsa(pair, with) => UnparsedPublicKey::new(*with, pair.public_key()).verify(message, &signature),
            Key::Ed25519(pair) => UnparsedPublicKey::new(&sig::ED25519, pair.public_key()).verify(message, &signature),
        }
        .ok()?;
        let claims: Value = serde_json::from_slice(&BASE64.decode(signed.split_once('.')?.1).ok()?).ok()?;
        let name = claims.get("username")?.as_str()?.to_owned().into();
        let login_revision = claims.get("revision")?.as_u64().filter(|revision| *revision > 0)?;
        Some((Principal { name, login_revision }, claims.get("exp")?.as_u64()?.saturating_mul(1_000)))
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

/// The length of a public key tells its type.
fn verifier(method: &str, public: Vec<u8>) -> anyhow::Result<Key> {
    let algorithm: &'static dyn sig::VerificationAlgorithm = match (method, public.len()) {
        ("RS256", 256..) => &sig::RSA_PKCS1_2048_8192_SHA256,
        ("RS384", 256..) => &sig::RSA_PKCS1_2048_8192_SHA384,
        ("RS512", 256..) => &sig::RSA_PKCS1_2048_8192_SHA512,
        ("ES256", 65) => &sig::ECDSA_P256_SHA256_FIXED,
        ("ES384", 97) => &sig::ECDSA_P384_SHA384_FIXED,
        ("EdDSA", 32) => &sig::ED25519,
        _ => bail!("the public key does not suit {method}"),
    };
    Ok(Key::Public(UnparsedPublicKey::new(algorithm, public)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_key_verifies_but_is_never_a_secret() {
        let principal = Principal { name: "a".into(), login_revision: 7 };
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
        let principal = Principal { name: "a \"b\"".into(), login_revision: 7 };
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
}
