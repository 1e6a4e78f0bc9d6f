//! The tokens of a login on the Kafka port, against the user and the nonce of the example in RFC 7677.

use std::sync::LazyLock;

use triune_listener::login::Mechanism::Sha256;
use triune_member::users::Scram;
use triune_mq::testing::sasl::{ClientFirst, plain};

use super::cap::Cap;
use super::{join, split};

/// The input is one token for PLAIN, or two for SCRAM.
pub(super) fn tokens(input: &[u8]) -> bool {
    let tokens = split(input);
    let verifier = &*VERIFIER;
    let [first, last] = &tokens[..] else { return tokens.iter().any(|token| plain(token).is_some()) };
    let run = || ClientFirst::parse(first)?.respond(Sha256, verifier, SERVER_NONCE).0.finish(last);
    let Some(signature) = Cap::BINARY.check(input.len(), run) else { return false };
    assert_eq!(tokens, example(), "a changed exchange was accepted");
    assert_eq!(signature, "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
    true
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    vec![join(&["user\0user\0pencil"]), join(&example())]
}

fn example() -> [String; 2] {
    let nonce = "rOprNGfwEbeRWgbNEkqO";
    let proof = "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
    [format!("n,,n=user,r={nonce}"), format!("c=biws,r={nonce}{SERVER_NONCE},p={proof}")]
}

const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
static VERIFIER: LazyLock<Scram> = LazyLock::new(|| {
    // The salt, the password and the 4096 iterations are the RFC's.
    let salt = 0x5b6d_9968_9d12_358e_eca0_4b14_1236_fa81_u128.to_be_bytes();
    Sha256.verifier(&Sha256.salted_password(b"pencil", &salt, 4096), &salt, 4096)
});
