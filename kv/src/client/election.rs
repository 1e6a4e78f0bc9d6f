//! Observes the leader of an election: the oldest key of its wait queue.
//!
//! etcd's `Observe` is not used, because it does not report that the last leader has gone.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _};
use triune_member::Error;
use triune_member::codec::Codec;

use super::connection::Connection;
use super::entry::decode_value;
use super::feed::{Feed, Update};
use super::range::Keys;
use super::stream::Source;
use crate::mvcc::KeyValue;

/// The winner of an election, as [`Client::observe`](crate::Client::observe) reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader<T> {
    /// The value of its campaign.
    pub value: T,
    /// Its [fencing token](crate::Lock::token).
    pub token: i64,
}

/// The leader's key, or `None` while there is no candidate.
type Head = Option<KeyValue>;

/// A copy of a wait queue.
#[derive(Default)]
struct Election {
    candidates: BTreeMap<Bytes, KeyValue>,
    is_synced: bool,
    reported: Option<Head>,
}

pub(super) fn observe(connection: Arc<Connection>, name: &str) -> BoxFuture<'static, Result<Source<Head>, Error>> {
    let keys = Keys::with_prefix(&format!("{name}/"));
    Box::pin(async move { Feed::open(connection, keys).await.map(heads) })
}

impl<T> Leader<T> {
    pub(super) fn decode<C: Codec<T>>(head: Head) -> Result<Option<Self>, Error> {
        let Some(pair) = head else { return Ok(None) };
        Ok(Some(Self { value: decode_value::<T, C>(&pair)?, token: pair.create_revision }))
    }
}

impl Election {
    /// Applies whole revisions, and returns the head of the queue if it has changed.
    fn apply(&mut self, updates: Vec<Update>) -> Option<Head> {
        for update in updates {
            match update {
                Update::Put(pair) => {
                    self.candidates.insert(pair.key.clone(), pair);
                }
                Update::Delete(pair) => {
                    self.candidates.remove(&pair.key);
                }
                Update::Synced => self.is_synced = true,
                Update::Reset => {
                    self.candidates.clear();
                    self.is_synced = false;
                }
            }
        }
        let head = self.candidates.values().min_by_key(|pair| pair.create_revision).cloned();
        if !self.is_synced || self.reported.as_ref() == Some(&head) {
            return None;
        }
        self.reported = Some(head.clone());
        Some(head)
    }
}

fn heads(feed: Feed) -> Source<Head> {
    let mut election = Election::default();
    feed.into_batches().try_filter_map(move |updates| ready(Ok(election.apply(updates)))).boxed()
}
