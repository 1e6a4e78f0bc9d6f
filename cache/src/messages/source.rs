//! Read-through: bound keys show the values of a source, which is a replicated store with revisions.
//!
//! ```text
//! miss ─ held ─ Effect::Load ─▶ a linearizable read ─ Loaded ─▶ the value is stored, and the command runs
//! put ─ applied on every member ─ Changed ─▶ the owners on that member drop the key
//!     └ the writer's member: Input::Sync ─▶ every owner ─ Synced ─▶ Effect::Synced ─▶ the put is acknowledged
//! ```
//! 1. An owner drops a key because its own member has applied the change. A writer that crashes leaves nothing behind.
//! 2. An owner confirms a revision like a read: under its lease, after near copies are recalled. Any later owner starts
//!    without loaded keys, so a confirmation stays true.
//!
//! This file is the writer's side. The owner's side is `owner/read_through.rs`.

use bytes::Bytes;
use triune_transport::GroupId;

use super::message::ToOwner;
use super::{Effect, Server};

/// A linearizable read of the source.
#[derive(Clone, Debug)]
pub struct Load {
    /// `None` asks only for the source's revision.
    pub source_key: Option<Bytes>,
    pub(super) key: Option<Bytes>,
    /// The group and the term of the owner that asks. The result may be too old for a later one.
    pub(super) owner: (GroupId, u64),
}

/// A key of the source at one revision.
#[derive(Clone, Debug, Default)]
pub struct SourceValue {
    /// The revision of the whole source, not of the key's last change.
    pub revision: u64,
    /// `None` if the key is missing.
    pub value: Option<Bytes>,
}

/// News from this member's replica of the source.
#[derive(Clone, Debug)]
pub enum SourceEvent {
    /// This revision has set or deleted these source keys. Revisions without bound keys may be left out.
    Changed(u64, Vec<(Bytes, Option<Bytes>)>),
    /// Any key may have changed.
    Reset,
    /// Answers [`Effect::Load`], with `None` if the read failed. It must follow the changes up to its revision.
    Loaded(Load, Option<SourceValue>),
}

impl Server {
    pub(super) fn sync(&mut self, revision: u64) {
        if revision > self.sync_revision {
            self.sync_revision = revision;
            self.groups().for_each(|group| self.request_sync(group));
        }
    }

    pub(super) fn request_sync(&mut self, group: GroupId) {
        if self.shards[group].synced_revision < self.sync_revision {
            self.send_to_owner(group, ToOwner::Sync(self.sync_revision));
        }
    }

    pub(super) fn on_synced(&mut self, group: GroupId, revision: u64) {
        self.shards[group].synced_revision = revision.max(self.shards[group].synced_revision);
        let by_all = self.groups().map(|group| self.shards[group].synced_revision).min();
        self.effects.extend(by_all.map(Effect::Synced));
    }
}
