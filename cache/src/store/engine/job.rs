//! Keeps long operations out of the member's turn.
//!
//! ```text
//! execute ─ over this turn's budget ─▶ paused ─ over a whole budget ─▶ offload ─ other thread ─▶ Input::Finished
//! ```
//! A Redis command cannot stop halfway, so the keyspace moves into the job and comes back with the result. The entry is
//! paused meanwhile: no store is read or changed, but heartbeats and votes go on. The replicated limit on work keeps
//! that short. The jobs of `background.rs` pause nothing.

use triune_member::store::{Context, Ticket};
use triune_storage::StoreBatch;

use super::long_read::Reading;
use super::{CacheReply, CacheStore, Input, TABLE};
use crate::model::keyspace::{DeadRows, Garbage};
use crate::model::partition::Step;
use crate::store::durable::{Durable, Run, Stamp};
use crate::store::txn::Commit;
use crate::{Budget, Eviction, Replies};

/// An operation that has passed its check and has not finished.
#[derive(Debug)]
pub(super) enum Work {
    Batch(Run),
    Txn(Box<Commit>),
    Expire(usize, Stamp),
    Evict(Eviction, Stamp),
    /// The flag says whether this member waits for the result.
    Step(Step, Stamp, bool),
}

/// Work for another thread.
#[derive(Debug)]
pub(super) struct Job(pub(super) Task);

#[derive(Debug)]
pub(super) enum Task {
    Apply(Box<OffloadedKeyspace>, Work),
    Read(Reading),
    Free(Garbage),
}

/// The result of work on another thread.
#[derive(Debug)]
pub struct Finished(pub(super) TaskResult);

#[derive(Debug)]
pub(super) enum TaskResult {
    Applied(Box<OffloadedKeyspace>, Applied),
    Read((Ticket, Option<Replies>)),
    Freed(DeadRows),
}

/// What a job holds while it applies an operation.
#[derive(Debug)]
pub(super) struct OffloadedKeyspace {
    pub(super) durable: Durable,
    /// Rows that are encoded and wait for the next flush.
    pub(super) rows: StoreBatch,
}

/// An operation that has finished.
#[derive(Debug)]
pub(super) enum Applied {
    Batch(Run),
    Txn(Box<Commit>),
    Other(CacheReply),
}

impl Job {
    pub(super) fn offload(self, cx: &mut Context<CacheStore>) {
        cx.offload(|| self.run());
    }

    /// Does the work, which may take seconds.
    fn run(self) -> Input {
        Input::Finished(Box::new(Finished(match self.0 {
            Task::Apply(mut offloaded, work) => {
                let OffloadedKeyspace { durable, rows } = &mut *offloaded;
                let applied = advance(&mut Some(work), durable, &mut { Budget::UNLIMITED });
                // Encoding many rows takes long too. Only one job does it for each flush, or they could pile up.
                if rows.ops.is_empty() {
                    take_rows(durable, rows);
                }
                TaskResult::Applied(offloaded, applied.expect("the budget has no limit"))
            }
            Task::Read(reading) => TaskResult::Read(reading.run()),
            Task::Free(garbage) => TaskResult::Freed(garbage.free()),
        })))
    }
}

/// Takes the work and returns its answer, or leaves what the budget does not cover.
pub(super) fn advance(work: &mut Option<Work>, durable: &mut Durable, budget: &mut Budget) -> Option<Applied> {
    let affordable = work.take_if(|work| match work {
        Work::Batch(run) => durable.resume(run, budget),
        Work::Step(step, stamp, _) => budget.spend(|| durable.step_cost(step, *stamp)),
        Work::Txn(commit) => durable.resume_commit(commit, budget),
        Work::Expire(keys_max, stamp) => budget.spend(|| durable.expiry_cost(stamp.now_ms, *keys_max)),
        // It names only a few milliseconds' worth of keys.
        Work::Evict(..) => true,
    });
    Some(Applied::Other(match affordable? {
        Work::Batch(run) => return Some(Applied::Batch(run)),
        Work::Txn(commit) => return Some(Applied::Txn(commit)),
        Work::Evict(eviction, stamp) => {
            durable.evict(&eviction, stamp);
            CacheReply::Done
        }
        Work::Step(step, stamp, is_own) => CacheReply::Step(durable.step(step, stamp, is_own)),
        Work::Expire(keys_max, stamp) => {
            durable.expire(stamp, keys_max);
            CacheReply::Done
        }
    }))
}

pub(super) fn take_rows(durable: &mut Durable, batch: &mut StoreBatch) {
    durable.take_rows(|key, value| batch.ops.push((TABLE, key, value)));
}
