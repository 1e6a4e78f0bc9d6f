//! The slots that a leader serves. They decide where a script runs, and which group relays a shard channel.

use super::Leader;
use crate::messages::{Job, Reply, Status};
use crate::model::partition::{Layout, Phase};

/// Where the slots of a job are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    Here,
    /// The job's member knows that the source has released them to this group, which does not have all keys yet.
    Arriving,
    Elsewhere,
}

impl Leader {
    /// Serves the slots of `layout`, which comes from this group's log, unless it is known already.
    pub(crate) fn adopt_layout(&mut self, layout: &Layout) {
        if self.begun {
            self.first_layout_version.get_or_insert(layout.version);
        }
        if layout.version > self.layout.version {
            self.layout = layout.clone();
            self.slots = layout.map.slots_of(self.group).unless_all();
            self.scripts.record_new_layout();
            self.retry_deferred();
        }
    }

    pub(super) fn placement_of(&self, job: &Job) -> Placement {
        if job.batch.belongs_to(self.slots.as_ref()) {
            Placement::Here
        } else if self.layout.phase() == Phase::Importing && job.layout_version > self.layout.version {
            Placement::Arriving
        } else {
            Placement::Elsewhere
        }
    }

    /// The reply to a job whose slots are elsewhere.
    pub(super) fn redirection(&self) -> Reply {
        Reply { layout_version: self.layout.version, ..Reply::with_status(Status::TryAgain) }
    }

    pub(super) fn serves_key(&self, db: u8, key: &[u8]) -> bool {
        self.slots.as_ref().is_none_or(|slots| slots.contains_key(db, key))
    }
}
