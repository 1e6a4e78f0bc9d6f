//! Admission of proposals: a leader turns them into entries while its uncommitted bytes are below a limit. The file
//! also has the replies of a replica that cannot accept requests.

use std::collections::VecDeque;

use triune_storage::{Entry, Index, IoSeq, Position};

#[cfg(feature = "check")]
use super::StateHash;
use super::cost;
use crate::{AdminError, Effect, Effects, EntryKind, Input, Proposal, ProposeError, ProposeOutcome, ReadError};

/// A leader's proposals that are not yet committed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Uncommitted {
    /// For each step that admitted proposals, its last index and the bytes that it added.
    steps: VecDeque<(Index, usize)>,
    /// Invariant: the sum of the steps.
    bytes: usize,
}

impl Uncommitted {
    /// Turns proposals into entries from `next` on, within the limit, and responds to each proposer.
    pub(crate) fn admit<M>(
        &mut self,
        proposals: &mut Vec<Proposal>,
        next: Position,
        bytes_max: usize,
        mut append: impl FnMut(Entry),
        out: &mut Effects<M>,
    ) {
        let mut position = next;
        let mut bytes = 0;
        for Proposal { id, head, sections } in proposals.drain(..) {
            let entry = Entry { position, kind: EntryKind::Command as u8, head, sections };
            let more = cost(&entry);
            let uncommitted = self.bytes + bytes;
            // A single entry may exceed the limit, or it could never be proposed.
            let outcome = if uncommitted > 0 && uncommitted + more > bytes_max {
                ProposeOutcome::Rejected(ProposeError::Busy)
            } else {
                bytes += more;
                append(entry);
                let accepted = ProposeOutcome::Accepted(position);
                position.index = position.index.next();
                accepted
            };
            out.push(Effect::Reply { id, outcome, after: IoSeq::NONE });
        }

        if bytes > 0 {
            self.push(position.index.prev(), bytes);
        }
    }

    /// Records the proposals of one step.
    fn push(&mut self, last: Index, bytes: usize) {
        self.steps.push_back((last, bytes));
        self.bytes += bytes;
    }

    /// Records that everything ≤ `upto` is committed.
    pub(crate) fn commit(&mut self, upto: Index) {
        while let Some((_, bytes)) = self.steps.pop_front_if(|(last, _)| *last <= upto) {
            self.bytes -= bytes;
        }
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { steps, bytes: _ } = self;
        hash.each(steps.iter(), |hash, (last, bytes)| {
            hash.index(*last);
            hash.number(*bytes as u64);
        });
    }
}

/// Rejects a request to a stopped replica.
pub(crate) fn reject_stopped<I, M>(input: Input<I>, out: &mut Effects<M>) {
    match input {
        Input::Propose(mut proposals) => reject(&mut proposals, &ProposeError::Stopped, out),
        Input::Read(ids) => {
            for id in ids {
                out.push(Effect::Read { id, outcome: Err(ReadError::NoLeader) });
            }
        }
        Input::LeaseRead(id) => out.push(Effect::Read { id, outcome: Err(ReadError::NoLeader) }),
        Input::Admin { id, .. } => {
            out.push(Effect::Admin { id, outcome: Err(AdminError::NotLeader { leader: None }) });
        }
        _ => {}
    }
}

/// Rejects all the proposals.
pub(crate) fn reject<M>(proposals: &mut Vec<Proposal>, error: &ProposeError, out: &mut Effects<M>) {
    for Proposal { id, .. } in proposals.drain(..) {
        let outcome = ProposeOutcome::Rejected(error.clone());
        out.push(Effect::Reply { id, outcome, after: IoSeq::NONE });
    }
}
