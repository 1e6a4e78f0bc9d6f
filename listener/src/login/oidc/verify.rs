//! Checks a token against an issuer's keys, and reads its subject and its roles. It has no I/O and no clock.
//!
//! Before the signature is checked, the token's content can only cause a refusal, or select one of the keys.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, Header, Validation};
use serde_json::Value;
use triune_member::api::TokenError;
use triune_member::users::SUBJECT_PREFIX;

use super::OidcSettings;

/// The public keys with which an issuer signs.
#[derive(Default, PartialEq)]
pub(super) struct KeySet(Vec<Arc<Key>>);

pub(super) struct Key {
    jwk: Jwk,
    decoding: DecodingKey,
}

/// What a valid token says.
pub(in crate::login) struct Verified {
    /// The subject, with [`SUBJECT_PREFIX`].
    pub(super) name: Bytes,
    /// The roles that it names, whether they exist or not.
    pub(super) roles: Vec<String>,
    pub(super) expires_ms: u64,
    /// The key that has signed it.
    pub(super) key: Arc<Key>,
}

impl KeySet {
    /// Reads a JWK Set. As RFC 7517 asks in section 5, it skips the keys that it cannot use.
    pub(super) fn parse(document: &Value) -> anyhow::Result<Self> {
        let listed = document.get("keys").and_then(Value::as_array).context("the answer is not a JWK Set")?;
        let keys: Vec<_> = listed.iter().filter_map(Key::parse).map(Arc::new).collect();
        // An empty list withdraws all keys. A list of unusable ones is a mistake that the operator must hear of.
        ensure!(
            listed.is_empty() || !keys.is_empty(),
            "the JWK Set has no RSA, P-256, P-384 or Ed25519 key for signatures"
        );
        Ok(Self(keys))
    }

    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn contains(&self, key: &Arc<Key>) -> bool {
        self.0.contains(key)
    }

    /// Checks a token at the time `now_ms`, in ms since 1970.
    pub(super) fn verify(&self, token: &[u8], settings: &OidcSettings, now_ms: u64) -> Result<Verified, TokenError> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::TooLarge);
        }
        let header = header_of(token)?;
        // This early look only improves the reason. Otherwise another issuer's token would have an unknown key.
        let unverified: Value = insecure_decode_claims(token).or(Err(TokenError::Malformed))?;
        if unverified.get("iss").and_then(Value::as_str) != Some(&settings.issuer) {
            return Err(TokenError::Issuer);
        }

        let key = self.select(&header)?;
        // The library would compare the times with the system clock, and rounds them.
        let mut validation = Validation { validate_exp: false, ..Validation::new(header.alg) };
        validation.set_required_spec_claims(&["iss", "aud"]);
        validation.set_issuer(&[&settings.issuer]);
        validation.set_audience(&[&settings.audience]);
        let decoded = jsonwebtoken::decode::<Value>(token, &key.decoding, &validation);
        let claims = decoded.map_err(|error| reason(error.kind(), &header))?.claims;

        let expires_ms = check_times(&claims, now_ms)?;
        let name = subject(&claims, &settings.subject_claim).ok_or(TokenError::Subject)?;
        Ok(Verified { name, roles: roles(&claims, settings), expires_ms, key: Arc::clone(key) })
    }

    /// Finds the one key that the header means, so that a token costs at most one check of a signature.
    fn select(&self, header: &Header) -> Result<&Arc<Key>, TokenError> {
        let mut named =
            self.0.iter().filter(|key| header.kid.is_none() || key.jwk.common.key_id == header.kid).peekable();
        if named.peek().is_none() {
            return Err(TokenError::UnknownKey);
        }
        let mut suitable = named.filter(|key| key.suits(header.alg));
        let key = suitable.next().ok_or(TokenError::Algorithm)?;
        // An issuer with several keys must name one (OpenID Connect Core, section 10.1).
        if header.kid.is_none() && suitable.next().is_some() { Err(TokenError::UnknownKey) } else { Ok(key) }
    }
}

impl Key {
    fn parse(listed: &Value) -> Option<Self> {
        let jwk: Jwk = serde_json::from_value(listed.clone()).ok()?;
        let decoding = DecodingKey::from_jwk(&jwk).ok()?;
        let is_for_signatures = jwk.common.public_key_use.as_ref().is_none_or(|it| *it == PublicKeyUse::Signature)
            && jwk.common.key_operations.as_ref().is_none_or(|it| it.contains(&KeyOperations::Verify));
        // Anyone who can read the set could sign with a secret in it.
        let is_public = decoding.family() != AlgorithmFamily::Hmac;
        (is_for_signatures && is_public).then_some(Self { jwk, decoding })
    }

    fn suits(&self, algorithm: Algorithm) -> bool {
        self.decoding.family() == algorithm.family()
            && self.jwk.common.key_algorithm.is_none_or(|own| Algorithm::try_from(own) == Ok(algorithm))
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.jwk == other.jwk
    }
}

/// Whether a token claims to have an issuer, which those of the etcd port do not. It verifies nothing. A token that is
/// too large to look at counts, so that its client learns that reason.
pub(in crate::login) fn names_issuer(token: &[u8]) -> bool {
    token.len() > TOKEN_BYTES_MAX || insecure_decode_claims::<Value>(token).is_ok_and(|it| it.get("iss").is_some())
}

/// Reads the header, which must name an algorithm with a public key.
fn header_of(token: &[u8]) -> Result<Header, TokenError> {
    match jsonwebtoken::decode_header(token) {
        Ok(header) if header.alg.family() == AlgorithmFamily::Hmac => Err(TokenError::Algorithm),
        Ok(header) => Ok(header),
        // The library takes `none`, like any algorithm that it lacks, for bad JSON.
        Err(_) if lacks_algorithm(token) => Err(TokenError::Algorithm),
        Err(_) => Err(TokenError::Malformed),
    }
}

/// Whether the token begins with a JSON object that names no known algorithm.
fn lacks_algorithm(token: &[u8]) -> bool {
    let encoded = token.split(|byte| *byte == b'.').next().unwrap_or_default();
    let json = BASE64_URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default();
    let Ok(Value::Object(header)) = serde_json::from_slice(&json) else { return false };
    header.get("alg").and_then(Value::as_str).is_none_or(|name| name.parse::<Algorithm>().is_err())
}

/// Translates an error of the library, whose own text may quote the token.
fn reason(error: &ErrorKind, header: &Header) -> TokenError {
    match error {
        // Without a name, a new key looks like a wrong signature.
        ErrorKind::InvalidSignature if header.kid.is_none() => TokenError::UnknownKey,
        ErrorKind::InvalidSignature => TokenError::Signature,
        ErrorKind::InvalidAlgorithm => TokenError::Algorithm,
        ErrorKind::InvalidIssuer => TokenError::Issuer,
        ErrorKind::InvalidAudience => TokenError::Audience,
        ErrorKind::MissingRequiredClaim(claim) if claim == "aud" => TokenError::Audience,
        _ => TokenError::Malformed,
    }
}

/// Returns the end of a token that holds now. The end gets no allowance for skew, because clients plan by it.
fn check_times(claims: &Value, now_ms: u64) -> Result<u64, TokenError> {
    // The cast saturates, so a negative time is long past.
    let ms = |seconds: &Value| seconds.as_f64().map(|it| (it * 1_000.0) as u64).ok_or(TokenError::Malformed);
    let expires_ms = ms(claims.get("exp").ok_or(TokenError::NoExpiry)?)?;
    let begins_ms = claims.get("nbf").map_or(Ok(0), ms)?;
    if expires_ms <= now_ms {
        Err(TokenError::Expired)
    } else if begins_ms > now_ms + SKEW_MS {
        Err(TokenError::NotYetValid)
    } else {
        Ok(expires_ms.min(now_ms + LIFETIME_MS_MAX))
    }
}

/// Returns the user's name. It appears in logs and in `CLIENT LIST`, so it must be one word.
fn subject(claims: &Value, name: &str) -> Option<Bytes> {
    let subject = claim(claims, name)?.as_str()?;
    let is_word = !subject.contains(|it: char| it.is_control() || it.is_whitespace());
    // Some issuers let their users enter any address.
    let is_confirmed = name.trim_start_matches('/') != "email"
        || claims.get("email_verified").is_none_or(|verified| verified == true || verified == "true");
    let fits = (1..=SUBJECT_BYTES_MAX).contains(&subject.len());
    (is_word && is_confirmed && fits).then(|| format!("{SUBJECT_PREFIX}{subject}").into())
}

fn roles(claims: &Value, settings: &OidcSettings) -> Vec<String> {
    let Some(name) = settings.roles_claim.as_deref() else { return Vec::new() };
    let values = match claim(claims, name) {
        Some(Value::Array(values)) => values.iter().filter_map(Value::as_str).collect(),
        // Only a scope is a list of words (RFC 8693, section 4.2). The group "square root" does not name the role `root`.
        Some(Value::String(words)) if matches!(name, "scope" | "scp") => words.split(' ').collect(),
        Some(Value::String(value)) => vec![value.as_str()],
        _ => Vec::new(),
    };
    let roles = values.into_iter().filter_map(|value| value.strip_prefix(&settings.role_prefix));
    // A role such as `rights:anna` or `User:anna` holds the rights of one user.
    roles.filter(|role| !role.contains(':')).map(str::to_owned).collect()
}

fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) }
}

/// Enough for about 900 groups. The text of [`TokenError::TooLarge`] has this number.
const TOKEN_BYTES_MAX: usize = 48 << 10;
/// With its prefix, the name must fit into an entry among the users.
const SUBJECT_BYTES_MAX: usize = 1_000;
/// How far the issuer's clock may be ahead.
const SKEW_MS: u64 = 60_000;
/// A year. Clients and timers convert a lifetime to nanoseconds, which a larger one could overflow.
const LIFETIME_MS_MAX: u64 = 365 * 24 * 3_600_000;
