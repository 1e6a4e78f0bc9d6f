//! How typed clients convert values to bytes and back.
//!
//! The default is [`Json`], so that `etcdctl`, `redis-cli`, `kcat` and SQL can read what a Rust program writes.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::BoxError;

/// An encoding of values of the type `T`. Implement it on a unit struct to add a format.
pub trait Codec<T>: 'static {
    /// Encodes a value.
    ///
    /// # Errors
    /// If the format cannot represent the value.
    fn encode(value: &T) -> Result<Bytes, BoxError>;

    /// Decodes a value. Any client may have written the bytes, so this must not panic.
    ///
    /// # Errors
    /// If the bytes are not a `T`.
    fn decode(bytes: &Bytes) -> Result<T, BoxError>;
}

/// JSON (RFC 8259), through serde. It has no NaN or infinity: they become `null`, which does not decode as a number.
#[derive(Clone, Copy, Debug)]
pub struct Json;

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(value: &T) -> Result<Bytes, BoxError> {
        Ok(serde_json::to_vec(value)?.into())
    }

    fn decode(bytes: &Bytes) -> Result<T, BoxError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

/// Protocol Buffers, through prost.
#[derive(Clone, Copy, Debug)]
pub struct Protobuf;

impl<T: prost::Message + Default> Codec<T> for Protobuf {
    fn encode(value: &T) -> Result<Bytes, BoxError> {
        Ok(value.encode_to_vec().into())
    }

    fn decode(bytes: &Bytes) -> Result<T, BoxError> {
        Ok(T::decode(bytes.clone())?)
    }
}

/// Stores [`Bytes`] and `Vec<u8>` unchanged, and a `String` as UTF-8 without quotes.
#[derive(Clone, Copy, Debug)]
pub struct Raw;

impl Codec<Bytes> for Raw {
    fn encode(value: &Bytes) -> Result<Bytes, BoxError> {
        Ok(value.clone())
    }

    fn decode(bytes: &Bytes) -> Result<Bytes, BoxError> {
        Ok(bytes.clone())
    }
}

impl Codec<Vec<u8>> for Raw {
    fn encode(value: &Vec<u8>) -> Result<Bytes, BoxError> {
        Ok(Bytes::copy_from_slice(value))
    }

    fn decode(bytes: &Bytes) -> Result<Vec<u8>, BoxError> {
        Ok(bytes.to_vec())
    }
}

impl Codec<String> for Raw {
    fn encode(value: &String) -> Result<Bytes, BoxError> {
        Ok(Bytes::copy_from_slice(value.as_bytes()))
    }

    fn decode(bytes: &Bytes) -> Result<String, BoxError> {
        Ok(String::from_utf8(bytes.to_vec())?)
    }
}
