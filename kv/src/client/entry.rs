//! Decoded keys and values.

use triune_member::codec::Codec;
use triune_member::{BoxError, Error};

use super::feed::Update;
use crate::mvcc::KeyValue;

/// A key and its value, as one write has left them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<T> {
    /// The key without the prefix of its [`Kv`](crate::Kv).
    pub key: String,
    /// The decoded value.
    pub value: T,
    /// The revision of that write, which etcd calls `mod_revision`. Revisions order all writes to the store.
    pub revision: i64,
    full_key: String,
}

/// An item of a [watch](crate::Kv::watch). Applying each one to a map keeps a copy of the watched keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<T> {
    /// The key has this value. Before [`Self::Synced`] it is an existing entry, and after that a new write.
    Put(Entry<T>),
    /// The key was deleted, or its lease has ended.
    Delete {
        /// The key without the prefix.
        key: String,
        /// The revision of the deletion.
        revision: i64,
    },
    /// All existing entries have been sent, so the copy is complete. Changes follow.
    Synced,
    /// The watch cannot resume, usually because its next changes were compacted. Clear the copy: the existing entries
    /// and [`Self::Synced`] follow again.
    Reset,
}

impl<T> Entry<T> {
    /// Returns the key with its prefix, as `etcdctl` shows it.
    pub fn full_key(&self) -> &str {
        &self.full_key
    }

    pub(super) fn decode<C: Codec<T>>(prefix: &str, pair: &KeyValue) -> Result<Self, Error> {
        let key = decode_key(prefix, pair)?;
        let full_key = [prefix, key.as_str()].concat();
        Ok(Self { key, value: decode_value::<T, C>(pair)?, revision: pair.mod_revision, full_key })
    }
}

impl<T> Change<T> {
    pub(super) fn decode<C: Codec<T>>(prefix: &str, update: Update) -> Result<Self, Error> {
        Ok(match update {
            Update::Put(pair) => Self::Put(Entry::<T>::decode::<C>(prefix, &pair)?),
            Update::Delete(pair) => Self::Delete { key: decode_key(prefix, &pair)?, revision: pair.mod_revision },
            Update::Synced => Self::Synced,
            Update::Reset => Self::Reset,
        })
    }
}

pub(super) fn decode_value<T, C: Codec<T>>(pair: &KeyValue) -> Result<T, Error> {
    C::decode(&pair.value).map_err(|reason| decode_error(pair, reason))
}

/// Another client can write any bytes. A lossy conversion would give two keys the same name.
fn decode_key(prefix: &str, pair: &KeyValue) -> Result<String, Error> {
    let key = pair.key.get(prefix.len()..).unwrap_or_default();
    String::from_utf8(key.to_vec()).map_err(|_| decode_error(pair, "the key is not UTF-8".into()))
}

fn decode_error(pair: &KeyValue, reason: BoxError) -> Error {
    Error::decode(String::from_utf8_lossy(&pair.key), pair.value.clone(), reason)
}
