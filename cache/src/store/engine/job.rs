//! Keeps long operations out of the member's turn.
//!
//! Each turn has a budget of estimated work. `CacheStore` turns each log entry into `Work` and calls `advance`. What no
//! budget covers becomes a job on another thread.
//!
//! ```text
//! execute ─ over this turn's budget ─▶ paused ─ over a whole budget ─▶ offload ─ other thread ─▶ Input::Finished
//! ```
//! A Redis command cannot stop halfway, so the keyspace moves into the job and comes back with the result. The entry is
//! paused meanwhile: no store is read or changed, but heartbeats and votes continue. The replicated work limit keeps
//! that short, except for scripts. The jobs of `background.rs` pause nothing.

use triune_member::store::{Context, Ticket};

use super::ballot::Ballot;
use super::long_read::Reading;
use super::taken_rows::TakenRows;
use super::{CacheReply, CacheStore, Input};
use crate::model::keyspace::{DeadRows, Garbage};
use crate::model::partition::Step;
use crate::store::durable::{BatchExecution, Durable, ReplyPolicy, Stamp};
use crate::store::txn::Commit;
use crate::{Budget, Eviction, Loan, Replies};

/// An operation that has passed its check and has not finished.
///
/// `Expire` has the maximum number of keys to remove, and a `Step` changes slots or their leaders.
#[derive(Debug)]
pub(super) enum Work {
    Batch(Box<BatchExecution>),
    Txn(Box<Commit>),
    Vote(Box<Ballot>),
    Expire(usize, Stamp),
    Evict(Eviction, Stamp),
    Step { step: Step, stamp: Stamp, reply_policy: ReplyPolicy },
}

/// Work for another thread.
#[derive(Debug)]
pub(super) enum Job {
    Apply(Box<OffloadedKeyspace>, Work),
    Read(Reading),
    Free(Garbage),
    /// Undoes the writes of scripts whose keyspace was recalled (`gate.rs`).
    Undo(Loan),
}

/// The result of work on another thread.
#[derive(Debug)]
pub struct Finished(pub(super) JobResult);

#[derive(Debug)]
pub(super) enum JobResult {
    Applied(Box<OffloadedKeyspace>, Box<Applied>),
    /// The replies are missing if the read has failed.
    Read(Ticket, Option<Replies>),
    Freed(DeadRows),
    /// Contains the borrow's ID.
    Undone(u64),
}

/// What the store gives to a job that applies an operation, and gets back with the result.
#[derive(Debug)]
pub(super) struct OffloadedKeyspace {
    pub(super) durable: Durable,
    pub(super) rows: TakenRows,
}

/// An operation that has finished.
#[derive(Debug)]
pub(super) enum Applied {
    Batch(Box<BatchExecution>),
    Txn(Box<Commit>),
    Vote(Box<Ballot>),
    Other(CacheReply),
}

impl Job {
    pub(super) fn offload(self, cx: &mut Context<CacheStore>) {
        cx.offload(|| self.run());
    }

    /// Does the work, which may take seconds.
    fn run(self) -> Input {
        let result = match self {
            Self::Apply(mut offloaded, work) => {
                let OffloadedKeyspace { durable, rows } = &mut *offloaded;
                let applied = advance(&mut Some(work), durable, &mut { Budget::UNLIMITED });
                // Encoding many rows takes long too, so the job does it. While earlier rows wait for a flush, it
                // does so only for a full journal, in which the changes of many jobs have replaced each other.
                if rows.bytes() == 0 || durable.keyspace().is_journal_full() && rows.has_room() {
                    rows.take_from(durable);
                }
                JobResult::Applied(offloaded, Box::new(applied.expect("the budget has no limit")))
            }
            Self::Read(reading) => JobResult::Read(reading.read.ticket, reading.run()),
            Self::Free(garbage) => JobResult::Freed(garbage.free()),
            Self::Undo(loan) => {
                loan.end_speculation();
                JobResult::Undone(loan.number())
            }
        };
        Input::Finished(Box::new(Finished(result)))
    }
}

/// Does as much of the work as the budget covers. If that is all of it, takes the work and returns its result.
pub(super) fn advance(work: &mut Option<Work>, durable: &mut Durable, budget: &mut Budget) -> Option<Applied> {
    // Batches and transactions run here, incrementally. The others cannot pause, so they pay first and run below.
    let is_covered = match work.as_mut()? {
        Work::Batch(execution) => durable.resume(execution, budget),
        Work::Txn(commit) => durable.resume_commit(commit, budget),
        Work::Vote(ballot) => budget.spend(|| ballot.cost(durable)),
        Work::Step { step, stamp, .. } => budget.spend(|| durable.step_cost(step, *stamp)),
        Work::Expire(keys_max, stamp) => budget.spend(|| durable.expiry_cost(stamp.now_ms, *keys_max)),
        // An eviction names only a few milliseconds' worth of keys.
        Work::Evict(..) => true,
    };
    if !is_covered {
        return None;
    }

    Some(match work.take()? {
        Work::Batch(execution) => Applied::Batch(execution),
        Work::Txn(commit) => Applied::Txn(commit),
        Work::Vote(mut ballot) => {
            ballot.fill_in(durable);
            Applied::Vote(ballot)
        }
        Work::Step { step, stamp, reply_policy } => {
            Applied::Other(CacheReply::Step(durable.step(step, stamp, reply_policy)))
        }
        Work::Expire(keys_max, stamp) => {
            durable.expire(stamp, keys_max);
            Applied::Other(CacheReply::Done)
        }
        Work::Evict(eviction, stamp) => {
            durable.evict(&eviction, stamp);
            Applied::Other(CacheReply::Done)
        }
    })
}
