//! The server's side of the SASL mechanisms PLAIN (RFC 4616), OAUTHBEARER (RFC 7628) and SCRAM (RFC 5802). Like Kafka,
//! it has no channel binding.
//!
//! ```text
//! client  n,,n=NAME,r=CLIENT_NONCE
//! server  r=BOTH_NONCES,s=SALT,i=ITERATIONS
//! client  c=biws,r=BOTH_NONCES,p=PROOF
//! server  v=SIGNATURE
//! ```

use base64::prelude::{BASE64_STANDARD, Engine as _};
use ring::{digest, hmac};
use triune_listener::login::{ITERATIONS, Mechanism, SALT_BYTES, WrongPassword};
use triune_member::users::Scram;

/// Returns the name and the password in a PLAIN token. A client cannot ask to act as another user.
pub fn plain(token: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut parts = token.splitn(3, |byte| *byte == 0);
    let acts_as = parts.next()?;
    let name = parts.next()?;
    let password = parts.next()?;
    (acts_as.is_empty() || acts_as == name).then_some((name, password))
}

/// Returns the user that an OAUTHBEARER message asks to act as, if any, and its token. Extensions are ignored.
///
/// The message is `n,[a=NAME],^Aauth=Bearer TOKEN^A[KEY=VALUE^A…]^A`, where `^A` is the byte 1.
pub(super) fn bearer(message: &[u8]) -> Option<(Option<String>, &str)> {
    let mut fields = str::from_utf8(message).ok()?.strip_suffix("\x01\x01")?.split('\x01');
    let acts_as = match fields.next()?.strip_prefix("n,")?.strip_suffix(',')? {
        "" => None,
        name => Some(name.strip_prefix("a=")?.replace("=2C", ",").replace("=3D", "=")),
    };
    let (scheme, token) = fields.find_map(|field| field.strip_prefix("auth="))?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some((acts_as, token.trim_start()))
}

/// The message that opens a SCRAM exchange.
#[derive(Debug)]
pub struct ClientFirst<'a> {
    pub(super) name: String,
    /// The GS2 header, up to the second comma.
    header: &'a str,
    /// The rest of the message.
    bare: &'a str,
    nonce: &'a str,
}

/// A SCRAM exchange that waits for the client's proof.
pub struct Exchange {
    pub(super) mechanism: Mechanism,
    verifier: Scram,
    /// The first header in base64, which the client must repeat.
    binding: String,
    nonce: String,
    /// The first two messages, as they are signed.
    transcript: String,
}

impl<'a> ClientFirst<'a> {
    /// Returns `None` if the token is malformed or requires a feature that the server lacks.
    pub fn parse(token: &'a [u8]) -> Option<Self> {
        let text = str::from_utf8(token).ok()?;
        let (acts_as, bare) = text.strip_prefix(['n', 'y'])?.strip_prefix(',')?.split_once(',')?;
        let mut fields = bare.split(',');
        let name = fields.next()?.strip_prefix("n=")?;
        let nonce = fields.next()?.strip_prefix("r=")?;
        let acts_as_itself = acts_as.is_empty() || acts_as.strip_prefix("a=") == Some(name);
        let has_valid_escapes =
            name.split('=').skip(1).all(|escape| escape.starts_with("2C") || escape.starts_with("3D"));
        if !acts_as_itself || !has_valid_escapes || nonce.is_empty() {
            return None;
        }
        let header = text.strip_suffix(bare)?;
        Some(Self { name: name.replace("=2C", ",").replace("=3D", "="), header, bare, nonce })
    }

    /// Returns the server's first message. `server_nonce` must be unpredictable and free of commas.
    pub fn respond(&self, mechanism: Mechanism, verifier: &Scram, server_nonce: &str) -> (Exchange, String) {
        let nonce = [self.nonce, server_nonce].concat();
        let answer = format!("r={nonce},s={},i={}", BASE64_STANDARD.encode(&verifier.salt), verifier.iterations);
        let binding = BASE64_STANDARD.encode(self.header);
        let transcript = [self.bare, &answer].join(",");
        (Exchange { mechanism, verifier: verifier.clone(), binding, nonce, transcript }, answer)
    }
}

impl Exchange {
    /// Returns the server's last message if the proof is valid.
    pub fn finish(&self, token: &[u8]) -> Option<String> {
        let last = self.parse_last(token)?;
        let signature = || self.sign(&self.verifier.server_key, &last);
        self.proves(&last, &self.verifier.stored_key).then(|| format!("v={}", BASE64_STANDARD.encode(signature())))
    }

    /// Identifies the password of an invalid proof, if it is one that the user had earlier.
    pub(super) fn wrong_password(&self, token: &[u8]) -> WrongPassword<'_> {
        let Some(last) = self.parse_last(token) else { return WrongPassword::Unknown };
        let former = self.verifier.former_keys.iter().find(|key| self.proves(&last, key));
        former.map_or(WrongPassword::Unknown, |key| WrongPassword::Known(key))
    }

    /// Returns `None` if the token is malformed, or belongs to another exchange.
    fn parse_last(&self, token: &[u8]) -> Option<ClientLast> {
        let (unproven, proof) = str::from_utf8(token).ok()?.rsplit_once(",p=")?;
        let mut fields = unproven.split(',');
        let binding = fields.next()?.strip_prefix("c=")?;
        let nonce = fields.next()?.strip_prefix("r=")?;
        // librdkafka before 2.6.1 sends its own part of the nonce twice.
        if binding != self.binding || !nonce.ends_with(&self.nonce) {
            return None;
        }
        Some(ClientLast { signed: [&self.transcript, unproven].join(","), proof: BASE64_STANDARD.decode(proof).ok()? })
    }

    /// Whether the client knows the password that `stored_key` was derived from.
    fn proves(&self, last: &ClientLast, stored_key: &[u8]) -> bool {
        let algorithm = self.mechanism.hmac();
        // The proof is the client's key, masked with its signature.
        let mut client_key = last.proof.clone();
        let signature = self.sign(stored_key, last);
        for (byte, mask) in client_key.iter_mut().zip(signature.as_ref()) {
            *byte ^= mask;
        }
        // Equal keys give equal signatures, and `verify` compares those in constant time.
        let claimed = hmac::Key::new(algorithm, digest::digest(algorithm.digest_algorithm(), &client_key).as_ref());
        hmac::verify(&claimed, last.signed.as_bytes(), signature.as_ref()).is_ok()
    }

    fn sign(&self, key: &[u8], last: &ClientLast) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(self.mechanism.hmac(), key), last.signed.as_bytes())
    }
}

/// The message that ends the client's part of a SCRAM exchange.
struct ClientLast {
    /// The RFC's `AuthMessage`: all messages up to the proof.
    signed: String,
    proof: Vec<u8>,
}

/// Creates a verifier for an unknown user. It accepts no proof, and its salt is the same at every attempt and member.
pub(super) fn decoy(mechanism: Mechanism, secret: u64, name: &str) -> Scram {
    let draw = |algorithm| hmac::sign(&hmac::Key::new(algorithm, &secret.to_be_bytes()), name.as_bytes());
    let random = draw(mechanism.hmac());
    let random = random.as_ref().iter().copied();
    // Real salts have one of two forms. Half of the decoys take each, so that the form does not reveal a user.
    let salt = if draw(hmac::HMAC_SHA384).as_ref().first() < Some(&128) {
        random.take(SALT_BYTES).collect()
    } else {
        // Kafka's tools choose the salt themselves: 130 bits in base 36.
        let digits = random.zip([2].into_iter().chain([36; 25])).map(|(byte, base)| byte % base);
        digits
            .skip_while(|digit| *digit == 0)
            .map(|digit| if digit < 10 { b'0' + digit } else { b'a' + digit - 10 })
            .collect()
    };
    Scram { salt, iterations: ITERATIONS, ..Scram::default() }
}

#[cfg(test)]
mod tests {
    use triune_listener::login::Verifiers as _;
    use triune_member::users::Password;

    use super::*;

    /// Runs an exchange with SCRAM-SHA-256 up to the client's last message.
    fn prove(verifier: &Scram, password: &[u8], nonce: &str) -> (Exchange, Vec<u8>) {
        let (exchange, _) = ClientFirst::parse(b"n,,n=anna,r=c").unwrap().respond(Mechanism::Sha256, verifier, nonce);
        let sign = |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes());
        let client_key = sign(&Mechanism::Sha256.salted_password(password, &verifier.salt, ITERATIONS), "Client Key");
        let stored_key = digest::digest(&digest::SHA256, client_key.as_ref());
        let unproven = format!("c=biws,r=c{nonce}");
        let signature = sign(stored_key.as_ref(), &format!("{},{unproven}", exchange.transcript));
        let proof = Vec::from_iter(client_key.as_ref().iter().zip(signature.as_ref()).map(|(key, mask)| key ^ mask));
        (exchange, format!("{unproven},p={}", BASE64_STANDARD.encode(proof)).into_bytes())
    }

    #[test]
    fn the_proof_of_an_old_password_is_rejected_and_recognized() {
        let old = Password::hash(b"old");
        let old_key = old.scram_sha256.clone().unwrap().stored_key;
        let verifier = Password::hash_after(b"new", &[old]).scram_sha256.unwrap();
        for (password, nonce, expected) in [
            ("old", "1", WrongPassword::Known(&old_key)),
            ("old", "2", WrongPassword::Known(&old_key)),
            ("guess", "3", WrongPassword::Unknown),
        ] {
            let (exchange, token) = prove(&verifier, password.as_bytes(), nonce);
            assert_eq!(exchange.finish(&token), None);
            assert_eq!(exchange.wrong_password(&token), expected, "{password}");
        }
        let (exchange, token) = prove(&verifier, b"new", "4");
        assert!(exchange.finish(&token).is_some());
    }
}
