//! The rules for tokens and keys, without a server. `node/tests/operate/single_sign_on.rs` tests the ports.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use triune_member::users::Role;

use super::*;

const NOW_MS: u64 = 1_000_000;

fn settings() -> OidcSettings {
    provider::install();
    OidcSettings {
        issuer: "https://issuer.example".into(),
        audience: "triune".into(),
        jwks_url: Some("http://127.0.0.1:1/keys".into()),
        ca: None,
        bearer_file: None,
        subject_claim: "sub".into(),
        roles_claim: Some("groups".into()),
        role_prefix: String::new(),
        allows_root: false,
        grace: Duration::ZERO,
    }
}

fn pair(number: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[number; 32]).unwrap()
}

fn jwk(number: u8) -> Value {
    json!({ "kty": "OKP", "crv": "Ed25519", "kid": number.to_string(), "x": BASE64.encode(pair(number).public_key()) })
}

fn keys(listed: &[Value]) -> KeySet {
    KeySet::parse(&json!({ "keys": listed })).unwrap()
}

/// Returns `base` with the fields of `changes`. A null removes a field.
fn with(mut base: Value, changes: Value) -> Value {
    let fields = base.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    base
}

/// A token that is signed with key 1, and is valid unless the changes spoil it.
fn token(header: Value, claims: Value) -> Vec<u8> {
    let header = with(json!({ "alg": "EdDSA", "kid": "1" }), header);
    let claims = with(json!({ "iss": "https://issuer.example", "aud": "triune", "sub": "anna", "exp": 2_000 }), claims);
    let signed = [header, claims].map(|part| BASE64.encode(part.to_string())).join(".");
    format!("{signed}.{}", BASE64.encode(pair(1).sign(signed.as_bytes()))).into()
}

fn verify(settings: &OidcSettings, claims: Value) -> Result<Verified, TokenError> {
    keys(&[jwk(1)]).verify(&token(json!({}), claims), settings, NOW_MS)
}

#[test]
fn each_wrong_claim_has_its_reason() {
    for (claims, expected) in [
        (json!({}), Ok(2_000_000)),
        (json!({ "aud": ["other", "triune"], "exp": 1_000.5, "nbf": 1_060 }), Ok(1_000_500)),
        (json!({ "exp": 1_000 }), Err(TokenError::Expired)),
        (json!({ "exp": -1 }), Err(TokenError::Expired)),
        (json!({ "exp": null }), Err(TokenError::NoExpiry)),
        (json!({ "exp": "2000" }), Err(TokenError::Malformed)),
        (json!({ "nbf": 1_061 }), Err(TokenError::NotYetValid)),
        (json!({ "aud": "other" }), Err(TokenError::Audience(r#"aud is "other", expected "triune""#.into()))),
        (json!({ "aud": ["other"] }), Err(TokenError::Audience(r#"aud is ["other"], expected "triune""#.into()))),
        (json!({ "aud": [] }), Err(TokenError::Audience(r#"aud is [], expected "triune""#.into()))),
        (json!({ "aud": null }), Err(TokenError::Audience(r#"aud is missing, expected "triune""#.into()))),
        (
            json!({ "iss": "https://issuer.example/" }),
            Err(TokenError::Issuer(r#"iss is "https://issuer.example/", expected "https://issuer.example""#.into())),
        ),
        (
            json!({ "iss": null }),
            Err(TokenError::Issuer(r#"iss is missing, expected "https://issuer.example""#.into())),
        ),
        (json!({ "sub": null }), Err(TokenError::Subject("sub is missing, expected one word".into()))),
        (json!({ "sub": "" }), Err(TokenError::Subject(r#"sub is "", expected one word"#.into()))),
        (json!({ "sub": "two words" }), Err(TokenError::Subject(r#"sub is "two words", expected one word"#.into()))),
        (json!({ "sub": "two\nlines" }), Err(TokenError::Subject(r#"sub is "two\nlines", expected one word"#.into()))),
        (json!({ "filler": "x".repeat(48 << 10) }), Err(TokenError::TooLarge)),
    ] {
        assert_eq!(verify(&settings(), claims.clone()).map(|it| it.expires_ms), expected, "{claims}");
    }
}

#[test]
fn a_header_only_selects_a_public_key_of_the_set() {
    let secret = json!({ "kty": "oct", "kid": "secret", "k": "c2VjcmV0" });
    let for_encryption = with(jwk(1), json!({ "kid": "enc", "use": "enc" }));
    let for_rsa = with(jwk(1), json!({ "kid": "rsa", "alg": "RS256" }));
    let keys = keys(&[jwk(1), jwk(2), secret, for_encryption, for_rsa, json!("no key")]);
    assert_eq!(keys.len(), 3);
    for (header, expected) in [
        (json!({}), None),
        (json!({ "kid": "2" }), Some(TokenError::Signature)),
        (json!({ "kid": "3" }), Some(TokenError::UnknownKey)),
        (json!({ "kid": "enc" }), Some(TokenError::UnknownKey)),
        (json!({ "kid": null }), Some(TokenError::UnknownKey)),
        (json!({ "kid": "rsa" }), Some(TokenError::Algorithm)),
        (json!({ "alg": "ES256" }), Some(TokenError::Algorithm)),
        (json!({ "alg": "HS256", "kid": "secret" }), Some(TokenError::Algorithm)),
        (json!({ "alg": "none" }), Some(TokenError::Algorithm)),
        (json!({ "alg": null }), Some(TokenError::Algorithm)),
        (json!({ "crit": ["unknown"] }), Some(TokenError::Malformed)),
    ] {
        assert_eq!(keys.verify(&token(header.clone(), json!({})), &settings(), NOW_MS).err(), expected, "{header}");
    }
    assert_eq!(keys.verify(b"no token", &settings(), NOW_MS).err(), Some(TokenError::Malformed));
}

#[test]
fn only_a_bearer_token_logs_in() {
    let rejection = |header, claims| keys(&[jwk(1)]).verify(&token(header, claims), &settings(), NOW_MS).err();
    for kind in ["JWT", "JOSE", "at+jwt", "application/at+JWT"] {
        assert_eq!(rejection(json!({ "typ": kind }), json!({ "typ": "Bearer" })), None, "{kind}");
    }
    for kind in ["logout+jwt", "secevent+jwt", "dpop+jwt", "token-introspection+jwt"] {
        assert!(matches!(rejection(json!({ "typ": kind }), json!({})), Some(TokenError::NotBearer(_))), "{kind}");
    }
    for claims in [json!({ "events": {} }), json!({ "cnf": { "jkt": "a" } }), json!({ "typ": "Refresh" })] {
        assert!(
            matches!(rejection(json!({ "typ": "JWT" }), claims.clone()), Some(TokenError::NotBearer(_))),
            "{claims}"
        );
    }
}

#[test]
fn a_forged_token_learns_no_setting() {
    let forged = keys(&[with(jwk(2), json!({ "kid": "1" }))]);
    let rejection = |claims| forged.verify(&token(json!({}), claims), &settings(), NOW_MS).err();
    assert_eq!(rejection(json!({ "aud": "other" })), Some(TokenError::Signature));
    assert_eq!(rejection(json!({ "iss": "other" })), Some(TokenError::Issuer("check oidc.issuer".into())));
}

#[test]
fn ed25519_is_another_name_for_eddsa() {
    for [of_key, of_token] in [["Ed25519", "Ed25519"], ["EdDSA", "Ed25519"], ["Ed25519", "EdDSA"]] {
        let keys = keys(&[with(jwk(1), json!({ "alg": of_key }))]);
        let verdict = keys.verify(&token(json!({ "alg": of_token }), json!({})), &settings(), NOW_MS);
        assert_eq!(verdict.err(), None, "key {of_key}, token {of_token}");
    }
}

#[test]
fn rsa_signatures_of_openssl_are_accepted() {
    let document: Value = serde_json::from_str(include_str!("signed_by_openssl.json")).unwrap();
    let keys = KeySet::parse(&document).unwrap();
    for token in document["tokens"].as_array().unwrap() {
        let verified = keys.verify(token.as_str().unwrap().as_bytes(), &settings(), NOW_MS);
        assert_eq!(verified.map(|it| it.name), Ok("oidc:anna".into()));
    }
}

#[test]
fn a_claim_names_roles_but_never_those_of_one_user() {
    let roles = |claim: &str, prefix: &str, claims| {
        let settings = OidcSettings { roles_claim: Some(claim.into()), role_prefix: prefix.into(), ..settings() };
        verify(&settings, claims).unwrap().roles
    };
    assert_eq!(roles("groups", "", json!({ "groups": ["a", 1, "rights:anna", "User:anna"] })), ["a"]);
    assert_eq!(roles("groups", "", json!({ "groups": "square root" })), ["square root"]);
    assert_eq!(roles("scope", "db:", json!({ "scope": "root db:a db:b" })), ["a", "b"]);
    assert_eq!(roles("/realm/roles", "", json!({ "realm": { "roles": ["a"] } })), ["a"]);
    assert_eq!(roles("https://a.example/roles", "", json!({ "https://a.example/roles": ["a"] })), ["a"]);
}

#[test]
fn an_unconfirmed_address_is_no_subject() {
    let settings = OidcSettings { subject_claim: "email".into(), ..settings() };
    let name = |is_verified| {
        verify(&settings, json!({ "email": "anna@a.example", "email_verified": is_verified })).map(|it| it.name)
    };
    assert_eq!(name(true), Ok("oidc:anna@a.example".into()));
    assert_eq!(name(false), Err(TokenError::Subject("its email address is not verified".into())));
}

#[test]
fn a_remembered_token_follows_the_roles_and_ends_with_its_key() {
    let table = |revision, roles: &[&str]| {
        let roles = roles.iter().map(|name| Role { name: (*name).into(), permissions: Vec::new() });
        Accounts::new(true, revision, Vec::new(), roles.collect())
    };
    let issuer = Issuer::new(settings()).unwrap();
    issuer.set_keys(keys(&[jwk(1)]));
    let token = token(json!({}), json!({ "exp": wall_ms() / 1_000 + 3_600, "groups": ["a", "b", "root"] }));
    let log_in = |accounts| issuer.remember(&token, issuer.verify(&token)?, &accounts);
    let roles = |accounts| issuer.find(&token, &accounts).map(|principal| principal.claims.unwrap().roles.join(","));

    assert!(matches!(log_in(table(1, &[])), Err(TokenError::NoPermission(_))));
    assert_eq!(roles(table(1, &[])), None);
    log_in(table(2, &["a"])).unwrap();
    assert_eq!(roles(table(2, &["a"])).as_deref(), Some("a"));
    issuer.set_keys(keys(&[jwk(1), jwk(2)]));
    assert_eq!(roles(table(3, &["a", "b"])).as_deref(), Some("a,b"));

    let in_flight = issuer.verify(&token).unwrap();
    issuer.set_keys(keys(&[jwk(2)]));
    assert_eq!(issuer.remember(&token, in_flight, &table(3, &["a"])), Err(TokenError::UnknownKey));
    assert_eq!(roles(table(3, &["a", "b"])), None);
}

#[test]
fn only_the_same_token_finds_a_remembered_login_and_an_expired_one_gets_none() {
    let accounts = Accounts::new(true, 1, Vec::new(), vec![Role { name: "a".into(), permissions: Vec::new() }]);
    let issuer = Issuer::new(settings()).unwrap();
    issuer.set_keys(keys(&[jwk(1)]));
    let token = token(json!({}), json!({ "exp": wall_ms() / 1_000 + 3_600, "groups": ["a"] }));
    let expired = Verified { expires_ms: 1, ..issuer.verify(&token).unwrap() };
    assert_eq!(issuer.remember(&token, expired, &accounts), Err(TokenError::Expired));

    let principal = issuer.remember(&token, issuer.verify(&token).unwrap(), &accounts).unwrap();
    assert_eq!(issuer.find(&token, &accounts), Some(principal));
    assert_eq!(issuer.find(&token[..token.len() - 1], &accounts), None);
}

#[test]
fn a_token_of_an_issuer_differs_from_a_password_and_from_a_token_of_the_etcd_port() {
    let of_issuer = token(json!({}), json!({}));
    assert!(is_jwt(&of_issuer) && names_issuer(&of_issuer));
    assert!(!is_jwt(b"a.b.c") && !is_jwt(b"eyJ.b"));
    assert!(!names_issuer(&token(json!({}), json!({ "iss": null }))));
}

#[tokio::test(start_paused = true)]
async fn a_login_waits_for_its_key_as_long_as_necessary_and_no_longer() {
    // One load is running when the login arrives, and the next one follows. Both are slow.
    let slowest = 2 * LOAD_TIME_MAX + LOAD_GAP;
    for (published, expected) in [
        ([Some(1), Some(1)], (None, LOAD_TIME_MAX)),
        ([Some(2), Some(1)], (None, slowest)),
        ([Some(2), Some(2)], (Some(TokenError::UnknownKey), slowest)),
        ([Some(2), None], (Some(TokenError::KeysUnavailable), slowest)),
    ] {
        let issuer = Issuer::new(settings()).unwrap();
        let token = token(json!({}), json!({ "exp": wall_ms() / 1_000 + 3_600 }));
        let start = Instant::now();
        let loads = async {
            for key in published {
                let began = Instant::now();
                sleep(LOAD_TIME_MAX).await;
                if let Some(key) = key {
                    issuer.set_keys(keys(&[jwk(key)]));
                }
                issuer.last_load.send_replace(Some(Load { began, has_failed: key.is_none() }));
                sleep(LOAD_GAP).await;
            }
        };
        let login = async {
            sleep(Duration::from_millis(1)).await;
            let verdict = issuer.with_current_keys(|| async { issuer.verify(&token) }).await;
            (verdict.err(), start.elapsed())
        };
        assert_eq!(tokio::join!(loads, login).1, expected, "{published:?}");
    }
}

#[test]
fn keys_never_come_over_plain_http_from_another_machine() {
    let accepts = |url: &str| Issuer::new(OidcSettings { jwks_url: Some(url.into()), ..settings() }).is_ok();
    assert!(["http://localhost/keys", "http://[::1]:8080/keys"].into_iter().all(accepts));
    let rejected = ["http://192.0.2.1/keys", "http://localhost.example/keys", "http://a:b@localhost/keys", "/keys"];
    assert!(!rejected.into_iter().any(accepts));
}
