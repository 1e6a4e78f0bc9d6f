//! The types of read-through caching, in which the cache serves the values of another store.
//!
//! That store is the source. It is replicated and has revisions, like etcd. A bound key is a cache key that
//! `--cache-bind` maps to a key of the source. The owner loads it at the first miss. A write to the source is
//! acknowledged only when no owner serves the old value any more. That includes near caches.
//!
//! ```text
//! miss ─ waits ─ Effect::Load ─▶ a linearizable read ─ Loaded ─▶ the value is stored, and the command runs
//! put ─ applied on every member ─ Changed ─▶ the owners on that member drop the key
//!     └ the writer's member: Input::Sync ─▶ every owner ─ Synced ─▶ Effect::Synced ─▶ the put is acknowledged
//! ```
//! 1. An owner drops a key because its own member has applied the change. A writer that crashes leaves nothing behind.
//! 2. An owner confirms a revision like a read: under its lease, after near-cache entries are recalled. Any later owner
//!    starts without loaded keys, so a confirmation stays true.
//!
//! The writer's side is in `router/`. The owner's side is `owner/read_through.rs`.

use bytes::Bytes;
use triune_transport::GroupId;

/// A linearizable read of the source.
#[derive(Clone, Debug)]
pub struct Load {
    /// The key to read. `None` reads only the source's revision.
    pub source_key: Option<Bytes>,
    /// The cache key that mirrors `source_key`. Both are `None` together.
    pub(crate) key: Option<Bytes>,
    /// The group and the term of the requesting owner. The result may be too old for a later one.
    pub(crate) owner: (GroupId, u64),
}

/// A key of the source at one revision.
#[derive(Clone, Debug, Default)]
pub struct SourceValue {
    /// The revision of the whole source, not of the key's last change.
    pub revision: u64,
    /// `None` if the key is missing.
    pub value: Option<Bytes>,
}

/// An event from this member's replica of the source.
#[derive(Clone, Debug)]
pub enum SourceEvent {
    /// This revision has set or deleted these source keys. Revisions without bound keys may be left out.
    Changed(u64, Vec<(Bytes, Option<Bytes>)>),
    /// Any key may have changed.
    Reset,
    /// The response to a [`Load`], with `None` if the read failed. It must follow the changes up to its revision.
    Loaded(Load, Option<SourceValue>),
}
