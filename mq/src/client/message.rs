//! The content and the position of a record that a consumer or a worker has received.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use triune_member::{BoxError, Error};

use super::context::Subscription;
use crate::RawRecord;

/// What a [`Record`](crate::Record) and a [`Job`](crate::Job) have in common. Both dereference to it.
pub struct Message<T> {
    subscription: Arc<Subscription>,
    partition: i32,
    raw: RawRecord,
    value: Result<T, Error>,
}

/// A codec's `decode`. With it, streams need no parameter for their codec.
pub(super) type Decode<T> = fn(&Bytes) -> Result<T, BoxError>;

impl<T> Message<T> {
    pub(super) fn new(subscription: Arc<Subscription>, partition: i32, raw: RawRecord, decode: Decode<T>) -> Self {
        let value = match &raw.value {
            Some(bytes) => decode(bytes),
            None => Err("the record is a tombstone".into()),
        };
        let value = value.map_err(|reason| {
            let location = format!("{}/{partition}@{}", subscription.topic, raw.offset);
            Error::decode(location, raw.value.clone().unwrap_or_default(), reason)
        });
        Self { subscription, partition, raw, value }
    }

    /// Returns the decoded value.
    ///
    /// # Errors
    /// [`Decode`](triune_member::ErrorKind::Decode) if it is not a `T`, or is a tombstone. The record can still be
    /// committed or rejected.
    pub fn value(&self) -> Result<&T, Error> {
        self.value.as_ref().map_err(Error::clone)
    }

    /// Returns the value as it is stored, or `None` for a tombstone.
    pub fn bytes(&self) -> Option<&[u8]> {
        self.raw.value.as_deref()
    }

    /// Returns the key, if the record has one. Other producers may use keys that are not text.
    pub fn key(&self) -> Option<&[u8]> {
        self.raw.key.as_deref()
    }

    /// Returns the value of the last header with this name, unless that is null.
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        self.raw.headers.iter().rfind(|(found, _)| found == name.as_bytes())?.1.as_deref()
    }

    /// Returns the record's timestamp, as Unix time in ms.
    pub const fn timestamp_ms(&self) -> i64 {
        self.raw.timestamp_ms
    }

    /// Returns the name of the topic.
    pub fn topic(&self) -> &str {
        &self.subscription.topic
    }

    /// Returns the index of the partition, from 0.
    pub const fn partition(&self) -> i32 {
        self.partition
    }

    /// Returns the position in the partition. Offsets ascend, and can have gaps.
    pub const fn offset(&self) -> i64 {
        self.raw.offset
    }

    /// Returns the name of the consumer group or the share group that has received the record. It is empty for the
    /// result of [`Topic::peek`](crate::Topic::peek).
    pub fn group(&self) -> &str {
        &self.subscription.group
    }
}

impl<T: fmt::Debug> fmt::Debug for Message<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}@{}: {:?}", self.topic(), self.partition, self.offset(), self.value)
    }
}
