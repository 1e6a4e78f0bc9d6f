//! Makes a retry invisible: a repeat of a committed request gets the first reply.
//!
//! ```text
//! first attempt ─▶ the entry runs ─▶ the id, the fingerprint and the replies go into the cursors
//! a repeat ──────▶ the entry is rejected with `UsedId`, which has those replies ─▶ Recall ─▶ Committed
//! ```
//! 1. The id is checked after the permissions, and before any guard can fail or any step can be rejected.
//! 2. Only a request with the same fingerprint gets the replies.
//! 3. The replies decide no result of an entry. They take the memory that the cursors leave free, and the oldest are
//!    dropped first.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use triune_member::api::{Header, RequestError};
use triune_member::store::KeptReplies;

use super::{Branch, Committed, Hooks, Transaction};

/// Identifies the request of a transaction. It belongs to a [`CursorTxn`](super::CursorTxn) whose steps set the ids.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Once {
    /// The cursors that are the request's ids: those that its steps set with a TTL. The first one gets the replies.
    #[prost(string, repeated, tag = "1")]
    pub ids: Vec<String>,
    /// A hash of the user and of all that the request does.
    #[prost(fixed64, tag = "2")]
    pub fingerprint: u64,
    /// The form in which the client wants replies. Those of another form are not repeated.
    #[prost(uint32, tag = "3")]
    pub reply_format: u32,
    /// The results in the groups that have voted, or `None` if they are too large. Empty without such groups.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub(super) elsewhere: Option<Bytes>,
    /// The member sets it while it applies the entry. It is never logged.
    #[prost(message, optional, tag = "5")]
    pub(super) replies: Option<KeptReplies>,
}

impl Once {
    /// Begins to describe a request. Add at least one id, and set the fingerprint.
    pub fn without_ids() -> Self {
        Self { elsewhere: Some(Bytes::new()), ..Self::default() }
    }
}

/// Why a transaction with an id does not run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UsedId {
    /// The same request has committed. [`Transaction::commit`] returns its results instead of this error.
    #[error("the transaction has already committed")]
    Repeat(KeptReply),
    /// The request has committed, or one whose fingerprint is not known.
    #[error("a transaction with this id has already committed, and its reply was not kept")]
    ReplyDropped,
    /// Use a new id for each request.
    #[error("the id was used by another user, or for other commands")]
    OtherRequest,
}

/// What a committed request has left for its repeats. The fields are a part of the row of its first id.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeptReply {
    #[prost(message, optional, tag = "5")]
    pub(super) replies: Option<KeptReplies>,
    #[prost(bytes = "bytes", tag = "6")]
    pub(super) elsewhere: Bytes,
    #[prost(uint32, tag = "7")]
    pub(super) format: u32,
}

/// Turns the rejection of a repeat into the outcome of the first attempt.
#[derive(Debug)]
pub struct Recall(pub(super) Vec<Hooks>);

impl Recall {
    /// Call it before the commit consumes the transaction.
    pub fn of(transaction: &Transaction) -> Self {
        Self(transaction.parts.iter().map(|part| part.hooks()).collect())
    }

    /// Returns `None` unless `rejection` is a [`UsedId::Repeat`].
    pub fn outcome(&self, rejection: &RequestError) -> Option<Committed> {
        let UsedId::Repeat(KeptReply { replies: Some(kept), elsewhere, .. }) = rejection.as_own()? else { return None };
        // A part that only has compares may have been missing from the first attempt.
        let replies = self.0.iter().filter_map(|part| Some((part.kind, (part.recall)(kept, elsewhere)?))).collect();
        Some(Committed { header: Header::default(), branch: Branch::Success, is_repeat: true, replies })
    }
}

/// The kept replies of one replica, by the time of their commit and their id. They stay encoded, which takes the least
/// memory.
#[derive(Debug, Default)]
pub(super) struct ReplyTable {
    by_age: BTreeMap<ReplyKey, Box<[u8]>>,
    bytes: u64,
}

pub(super) type ReplyKey = (u64, Arc<str>);

impl ReplyTable {
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns an encoded [`KeptReply`].
    pub(super) fn get(&self, key: &ReplyKey) -> Option<&[u8]> {
        self.by_age.get(key).map(AsRef::as_ref)
    }

    /// The id must have no reply yet.
    pub(super) fn insert(&mut self, key: ReplyKey, reply: &KeptReply) {
        let encoded = reply.encode_to_vec().into_boxed_slice();
        self.bytes += cost(&encoded);
        self.by_age.insert(key, encoded);
    }

    pub(super) fn remove(&mut self, key: &ReplyKey) {
        self.bytes -= self.by_age.remove(key).map_or(0, |encoded| cost(&encoded));
    }

    /// Returns the id whose reply was dropped.
    pub(super) fn drop_oldest(&mut self) -> Option<Arc<str>> {
        let ((_, id), encoded) = self.by_age.pop_first()?;
        self.bytes -= cost(&encoded);
        Some(id)
    }
}

/// The memory of one reply, with its share of the tree.
const fn cost(encoded: &[u8]) -> u64 {
    encoded.len() as u64 + 128
}
