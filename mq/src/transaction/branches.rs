//! The branches of a data group: its parts of the transactions, which group 0 coordinates.
//!
//! The coordinator sends a join for the partitions that the transaction adds here, and a marker
//! with the outcome. A branch exists from the first join to the marker, and only then does this group accept batches
//! for it. Joins and markers arrive in one ordered stream, so a marker follows everything that was
//! accepted. The coordinator's limits also bound the branches.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::participants::LocalState;
use crate::Marker;
use crate::branch::{Branch, Participant, Producer};
use crate::wire::{DecodeError, ErrorCode, from_stored, to_stored};

/// The branches of this group, by transactional id. They need no digest: the messages that change them have one.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Branches {
    by_id: BTreeMap<String, Branch>,
    /// The ids whose rows the next flush writes or deletes.
    dirty: BTreeSet<String>,
}

impl Branches {
    /// Adds the participants of `new` to the branch of `id`, and creates that branch if necessary.
    pub(crate) fn join(&mut self, id: String, new: Branch) {
        let branch = self.by_id.entry(id.clone()).or_default();
        branch.producer = new.producer;
        branch.participants.extend(new.participants);
        self.dirty.insert(id);
    }

    /// Removes the branch of `id`, and writes the marker to its participants.
    pub(crate) fn end(&mut self, local: &mut LocalState<'_>, id: String, marker: Marker) {
        let branch = self.by_id.remove(&id).unwrap_or_default();
        local.write_markers(&id, marker, branch.participants);
        self.dirty.insert(id);
    }

    /// Aborts all branches.
    pub(crate) fn abort_all(&mut self, local: &mut LocalState<'_>) {
        for (id, producer) in self.by_id.iter().map(|(id, branch)| (id.clone(), branch.producer)).collect::<Vec<_>>() {
            self.end(local, id, Marker { producer_id: producer.id, epoch: producer.epoch, commit: false });
        }
    }

    /// Checks that `sender` has a branch here with all of `wanted`.
    ///
    /// Only the coordinator can tell whether a rejected producer is fenced, so the API then asks it with
    /// [`Query::Check`](super::Query::Check).
    pub(super) fn check(&self, id: &str, sender: Producer, wanted: &[Participant]) -> Result<(), ErrorCode> {
        let branch = self.by_id.get(id).filter(|branch| branch.producer == sender);
        let has_all = branch.is_some_and(|branch| wanted.iter().all(|one| branch.participants.contains(one)));
        if has_all { Ok(()) } else { Err(ErrorCode::INVALID_TXN_STATE) }
    }

    pub(super) fn take_rows(&mut self) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
        let dirty = std::mem::take(&mut self.dirty).into_iter();
        dirty.map(|id| ([KEY_PREFIX, id.as_bytes()].concat().into(), self.by_id.get(&id).map(to_stored)))
    }

    pub(super) fn load_row(&mut self, id: &str, value: Bytes) -> Result<(), DecodeError> {
        self.by_id.insert(id.to_owned(), from_stored(value)?);
        Ok(())
    }
}

/// Starts the key of a branch's row. No transactional id starts with it, because it is not UTF-8.
pub(super) const KEY_PREFIX: &[u8] = b"\xff";
