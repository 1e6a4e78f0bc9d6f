//! Checks a token against an issuer's keys, and reads its subject and its roles. It has no I/O and no clock.
//!
//! Before the signature is checked, the token's content can only cause a rejection, or select one of the keys.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::jwk::{Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use serde_json::Value;
use triune_member::api::TokenError;
use triune_member::users::BUILT_IN_ROLES;
use triune_member::users::SUBJECT_PREFIX;

use super::OidcSettings;

/// The public keys with which an issuer signs.
#[derive(Default, PartialEq)]
pub(super) struct KeySet(Vec<Arc<Key>>);

pub(super) struct Key {
    jwk: Jwk,
    decoding: DecodingKey,
}

/// The claims of a valid token.
pub(in crate::login) struct Verified {
    /// The subject, with [`SUBJECT_PREFIX`].
    pub(super) name: Bytes,
    /// The roles that it names, whether they exist or not.
    pub(super) roles: Vec<String>,
    /// The beginning of the claim that `roles` come from, for an error message.
    pub(super) roles_excerpt: String,
    pub(super) expires_ms: u64,
    /// The key that has signed it.
    pub(super) key: Arc<Key>,
}

/// A token in its parts (RFC 7515, section 7.1). `jsonwebtoken::decode` cannot read a header that names `Ed25519`.
struct Token<'a> {
    header: Value,
    claims: Value,
    algorithm: Algorithm,
    /// The encoded header and claims.
    signed: &'a str,
    signature: &'a str,
}

impl Verified {
    /// Explains how a subject without permissions could be granted some.
    pub(super) fn no_permissions(&self, settings: &OidcSettings) -> TokenError {
        let name = String::from_utf8_lossy(&self.name);
        let by_claim = match &settings.roles_claim {
            Some(claim) => {
                let prefix = &settings.role_prefix;
                format!("\"{prefix}ROLE\" with an existing role in {claim}, which is {}", self.roles_excerpt)
            }
            None => "the setting oidc.roles_claim".to_owned(),
        };
        TokenError::NoPermission(format!("expected an enabled user {name} with permissions, or {by_claim}").into())
    }
}

impl KeySet {
    /// Reads a JWK Set. As RFC 7517 requires in section 5, it skips the keys that it cannot use.
    pub(super) fn parse(document: &Value) -> anyhow::Result<Self> {
        let listed = document.get("keys").and_then(Value::as_array).context("the response is not a JWK Set")?;
        let keys: Vec<_> = listed.iter().filter_map(Key::parse).map(Arc::new).collect();
        // An empty list withdraws all keys. A list of unusable ones is a mistake that the operator must see.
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

    /// Checks a token at the time `now_ms`, as Unix time in ms.
    pub(super) fn verify(&self, token: &[u8], settings: &OidcSettings, now_ms: u64) -> Result<Verified, TokenError> {
        let token = Token::parse(token)?;
        let claims = &token.claims;
        let is_from_issuer = claims.get("iss").is_some_and(|issuer| *issuer == settings.issuer);
        let key = match self.check_signature(&token) {
            Ok(key) if is_from_issuer => Arc::clone(key),
            Ok(_) => return Err(TokenError::Issuer(mismatch(claims, "iss", &settings.issuer))),
            Err(error) if is_from_issuer => return Err(error),
            // "Unknown key" would mislead, and would make the member load the keys again.
            Err(_) => return Err(TokenError::Issuer("check oidc.issuer".into())),
        };

        token.check_bearer()?;
        check_audience(claims, &settings.audience)?;
        let expires_ms = check_times(claims, now_ms)?;
        let name = subject(claims, &settings.subject_claim)?;
        let roles_excerpt = settings.roles_claim.as_ref().map(|name| excerpt(claims, name)).unwrap_or_default();
        Ok(Verified { name, roles: roles(claims, settings), roles_excerpt, expires_ms, key })
    }

    /// Returns the key that has signed the token.
    fn check_signature(&self, token: &Token<'_>) -> Result<&Arc<Key>, TokenError> {
        let key_id = token.header.get("kid").and_then(Value::as_str);
        let key = self.select(key_id, token.algorithm)?;
        match jsonwebtoken::crypto::verify(token.signature, token.signed.as_bytes(), &key.decoding, token.algorithm) {
            Ok(true) => Ok(key),
            // Without a name, a new key looks like a wrong signature.
            Ok(false) if key_id.is_none() => Err(TokenError::UnknownKey),
            Ok(false) => Err(TokenError::Signature),
            Err(_) => Err(TokenError::Malformed),
        }
    }

    /// Finds the one key that the header means, so that a token costs at most one check of a signature.
    fn select(&self, key_id: Option<&str>, algorithm: Algorithm) -> Result<&Arc<Key>, TokenError> {
        let mut named =
            self.0.iter().filter(|key| key_id.is_none() || key.jwk.common.key_id.as_deref() == key_id).peekable();
        if named.peek().is_none() {
            return Err(TokenError::UnknownKey);
        }
        let mut suitable = named.filter(|key| key.suits(algorithm));
        let key = suitable.next().ok_or(TokenError::Algorithm)?;
        // An issuer with several keys must name one (OpenID Connect Core, section 10.1).
        if key_id.is_none() && suitable.next().is_some() { Err(TokenError::UnknownKey) } else { Ok(key) }
    }
}

impl Key {
    fn parse(listed: &Value) -> Option<Self> {
        let mut listed = listed.clone();
        if let Some(Value::String(algorithm)) = listed.get_mut("alg") {
            *algorithm = library_name(algorithm).to_owned();
        }
        let jwk: Jwk = serde_json::from_value(listed).ok()?;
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

impl<'a> Token<'a> {
    /// Splits a token, which must name an algorithm with a public key. It verifies nothing.
    fn parse(token: &'a [u8]) -> Result<Self, TokenError> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::TooLarge);
        }
        let token = str::from_utf8(token).or(Err(TokenError::Malformed))?;
        let (signed, signature) = token.rsplit_once('.').ok_or(TokenError::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(TokenError::Malformed)?;
        let header = decode_object(header)?;
        // No extension is supported, so none may be critical (RFC 7515, section 4.1.11).
        if header.get("crit").is_some() {
            return Err(TokenError::Malformed);
        }
        let name = header.get("alg").and_then(Value::as_str).unwrap_or_default();
        let algorithm: Algorithm = library_name(name).parse().or(Err(TokenError::Algorithm))?;
        if algorithm.family() == AlgorithmFamily::Hmac {
            return Err(TokenError::Algorithm);
        }
        Ok(Self { header, claims: decode_object(claims)?, algorithm, signed, signature })
    }

    /// Rejects the other tokens that an issuer signs with the same key (RFC 8725, sections 3.11 and 3.12).
    fn check_bearer(&self) -> Result<(), TokenError> {
        let reason = if !self.header.get("typ").is_none_or(is_bearer_type) {
            format!("typ is {}, expected \"JWT\" or \"at+jwt\"", excerpt(&self.header, "typ"))
        } else if self.claims.get("events").is_some() {
            "it has the claim events, so it reports a logout or another event".to_owned()
        } else if self.claims.get("cnf").is_some() {
            "it has the claim cnf, so it is valid only with a proof of possession".to_owned()
        } else if let Some(kind @ ("Refresh" | "Offline")) = self.claims.get("typ").and_then(Value::as_str) {
            // Keycloak marks its refresh tokens only in this way.
            format!("its claim typ is \"{kind}\"")
        } else {
            return Ok(());
        };
        Err(TokenError::NotBearer(reason.into()))
    }
}

/// Whether a token claims to have an issuer, which those of the etcd port do not. It verifies nothing. A token that is
/// too large to parse counts, so that its client learns that reason.
pub(in crate::login) fn names_issuer(token: &[u8]) -> bool {
    token.len() > TOKEN_BYTES_MAX || insecure_decode_claims::<Value>(token).is_ok_and(|it| it.get("iss").is_some())
}

fn decode_object(encoded: &str) -> Result<Value, TokenError> {
    let json = BASE64_URL_SAFE_NO_PAD.decode(encoded).or(Err(TokenError::Malformed))?;
    serde_json::from_slice(&json).map(Value::Object).or(Err(TokenError::Malformed))
}

/// RFC 9864 calls EdDSA on this curve `Ed25519`. The library has only the older name, and only this curve.
fn library_name(algorithm: &str) -> &str {
    if algorithm == "Ed25519" { "EdDSA" } else { algorithm }
}

/// Whether a header's `typ` is generic, or that of an access token (RFC 9068).
fn is_bearer_type(media_type: &Value) -> bool {
    let media_type = media_type.as_str().unwrap_or_default().to_ascii_lowercase();
    matches!(media_type.trim_start_matches("application/"), "jwt" | "jose" | "at+jwt")
}

fn check_audience(claims: &Value, expected: &str) -> Result<(), TokenError> {
    match claims.get("aud") {
        Some(Value::String(audience)) if audience == expected => Ok(()),
        Some(Value::Array(audiences)) if audiences.iter().any(|audience| audience == expected) => Ok(()),
        _ => Err(TokenError::Audience(mismatch(claims, "aud", expected))),
    }
}

fn mismatch(claims: &Value, name: &str, expected: &str) -> Box<str> {
    format!("{name} is {}, expected {expected:?}", excerpt(claims, name)).into()
}

/// Quotes a claim for an error message. As JSON, it has no line break.
fn excerpt(claims: &Value, name: &str) -> String {
    let mut text = claim(claims, name).map_or_else(|| "missing".to_owned(), Value::to_string);
    if let Some((end, _)) = text.char_indices().nth(EXCERPT_CHARS_MAX) {
        text.replace_range(end.., "...");
        text.shrink_to_fit();
    }
    text
}

/// Returns the expiry of a currently valid token. It gets no allowance for clock skew, because clients schedule their
/// renewal by it.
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
fn subject(claims: &Value, name: &str) -> Result<Bytes, TokenError> {
    let subject = claim(claims, name).and_then(Value::as_str).unwrap_or_default();
    let is_word = !subject.contains(|it: char| it.is_control() || it.is_whitespace());
    // Some issuers let their users enter any address.
    let is_confirmed = name.trim_start_matches('/') != "email"
        || claims.get("email_verified").is_none_or(|verified| verified == true || verified == "true");
    let fits = (1..=SUBJECT_BYTES_MAX).contains(&subject.len());
    if !is_word || !fits {
        return Err(TokenError::Subject(format!("{name} is {}, expected one word", excerpt(claims, name)).into()));
    }
    if !is_confirmed {
        return Err(TokenError::Subject("its email address is not verified".into()));
    }
    Ok(format!("{SUBJECT_PREFIX}{subject}").into())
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
    // A role such as `rights:anna` or `User:anna` holds the permissions of one user.
    let roles = roles.filter(|role| !role.contains(':'));
    // The issuer may have groups with these names for other purposes. `root` has a setting of its own.
    let may_be_accident = |role: &&str| settings.role_prefix.is_empty() && BUILT_IN_ROLES.contains(role);
    roles.filter(|role| !may_be_accident(role)).map(str::to_owned).collect()
}

fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) }
}

/// Enough for about 900 groups. The text of [`TokenError::TooLarge`] has this number.
const TOKEN_BYTES_MAX: usize = 48 << 10;
/// With its prefix, the name must fit into an entry among the users.
const SUBJECT_BYTES_MAX: usize = 1_000;
const EXCERPT_CHARS_MAX: usize = 200;
/// How far the issuer's clock may be ahead.
const SKEW_MS: u64 = 60_000;
/// A year. Clients and timers convert a lifetime to nanoseconds, which a larger one could overflow.
const LIFETIME_MS_MAX: u64 = 365 * 24 * 3_600_000;
