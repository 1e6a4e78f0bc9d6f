//! Keeps long operations out of the member's turn.
//!
//! ```text
//! execute ─ over this turn's budget ─▶ paused ─ over a whole budget ─▶ Event::Job ─ other thread ─▶ Input::Finished
//! ```
//! A Redis command cannot stop halfway, so the keyspace moves into the job and comes back with the result. The entry is
//! paused meanwhile: no store is read or changed, but heartbeats and votes go on.

use bytes::Bytes;
use triune_cache::partition::Step;
use triune_cache::txn::Txn;
use triune_cache::{Budget, Durable, Run, Stamp};
use triune_storage::StoreBatch;

use super::{Answer, Input, TABLE};

/// An operation that has passed its check and has not finished.
#[derive(Debug)]
pub(super) enum Work {
    Batch(Run),
    Txn(Txn, bool, Stamp),
    Expire(usize, Stamp),
    /// The flag says whether this member waits for the result.
    Step(Step, Stamp, bool),
}

/// Long work, together with the keyspace.
#[derive(Debug)]
pub struct Job {
    pub(super) durable: Durable,
    pub(super) work: Option<Work>,
    /// Rows that are encoded and wait for the next flush.
    pub(super) rows: StoreBatch,
}

/// The result of a [`Job`].
#[derive(Debug)]
pub struct Finished {
    pub(super) durable: Durable,
    pub(super) answer: Answer,
    pub(super) rows: StoreBatch,
}

impl Job {
    /// Does the work, which may take seconds. The member waits for the result in a `Request::Resume`.
    pub fn run(self) -> Input {
        let Self { mut durable, mut work, mut rows } = self;
        let answer = advance(&mut work, &mut durable, &mut { Budget::UNLIMITED }).expect("the budget has no limit");
        // Encoding millions of rows takes long too. Only one job does it for each flush, or they could pile up.
        if rows.ops.is_empty() {
            take_rows(&mut durable, &mut rows);
        }
        Input::Finished(Box::new(Finished { durable, answer, rows }))
    }
}

/// Takes the work and returns its answer, or leaves what the budget does not cover.
pub(super) fn advance(work: &mut Option<Work>, durable: &mut Durable, budget: &mut Budget) -> Option<Answer> {
    let affordable = work.take_if(|work| match work {
        Work::Batch(run) => durable.resume(run, budget),
        Work::Step(step, stamp, _) => budget.spend(|| durable.step_cost(step, *stamp)),
        Work::Txn(txn, ..) => budget.spend(|| durable.commit_cost(txn)),
        Work::Expire(keys_max, stamp) => budget.spend(|| durable.expiry_cost(stamp.now_ms, *keys_max)),
    });
    Some(match affordable? {
        Work::Batch(run) => Answer::Replies(run.into_replies()),
        Work::Step(step, stamp, is_own) => Answer::Step(durable.step(step, stamp, is_own)),
        Work::Txn(txn, held, stamp) => Answer::Txn(durable.commit(&txn, held, stamp).expect("the branch was checked")),
        Work::Expire(keys_max, stamp) => {
            durable.expire(stamp, keys_max);
            Answer::Done
        }
    })
}

pub(super) fn take_rows(durable: &mut Durable, batch: &mut StoreBatch) {
    durable.take_rows(|key, value| batch.ops.push((TABLE, key.into(), value.map(Bytes::from))));
}
