//! The system's random numbers, for IDs, seeds and salts.

use std::io;

use ring::rand::SystemRandom;

/// A random number that is not 0.
pub(crate) fn random_id() -> io::Result<u64> {
    let bytes = ring::rand::generate(&SystemRandom::new())
        .map_err(|_| io::Error::other("the system has no source of random numbers"))?;
    Ok(u64::from_le_bytes(bytes.expose()).max(1))
}
