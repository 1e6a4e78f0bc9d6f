//! The system's random numbers, for IDs, seeds and salts.

use anyhow::Context as _;
use ring::rand::SystemRandom;

/// A random number that is not 0.
pub(crate) fn random_id() -> anyhow::Result<u64> {
    let bytes =
        ring::rand::generate(&SystemRandom::new()).ok().context("the system has no source of random numbers")?;
    Ok(u64::from_le_bytes(bytes.expose()).max(1))
}
