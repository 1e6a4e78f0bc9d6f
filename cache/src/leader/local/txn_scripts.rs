//! Runs the scripts of a transaction across stores or groups, before the leader proposes it.
//!
//! The transaction's steps become the only job of a round, which runs on another thread speculatively on the
//! replica's keyspace (`scripting/`). Unlike other rounds, it has no log entry of its own and no receipt: its outcome
//! goes into the transaction (`store/txn/scripts.rs`), which the log applies at most once.
//!
//! ```text
//! Task::Scripts ─ no round is in the way ─▶ running ─ Effect::Prepared ─▶ returned ─ Input::Proposed ─▶ done
//! ```
//! No other round begins until the store has the transaction back. Otherwise that round could get the keyspace
//! first, and its writes would invalidate the outcome.

use triune_transport::Nanos;

use super::effect::Effect;
use super::{Leader, Stage};
use crate::messages::{Context, DurableRequest, Job, Reading, Status, TICK, TxnId};
use crate::model::error::Error;
use crate::scripting::runtime::Control;
use crate::scripting::{Task, Workspace};
use crate::store::txn::{SpeculativeResult, Txn};

/// The transaction that has the leader's next round, or has had the last.
#[derive(Debug)]
pub(super) enum ScriptedTxn {
    Running { id: TxnId, txn: Box<Txn>, stopwatch: Stopwatch },
    Returned(TxnId),
}

/// Measures how long the scripts of a round have run, in all its attempts.
#[derive(Debug)]
pub(super) struct Stopwatch {
    read_at: Nanos,
    total: Nanos,
}

impl Stopwatch {
    /// Counts the time since the last call if a script is running, and stops one that is over the limit.
    pub(super) fn enforce_limit(&mut self, now: Nanos, control: &Control) {
        // The leader checks at least once per tick. A longer gap is a pause of the process, for which a SQL source must
        // not reject a transaction.
        let elapsed = now.since(self.read_at).min(TICK);
        self.read_at = now;
        if control.current().is_some() {
            self.total = self.total.after(elapsed);
        }
        if self.total >= TIME_MAX {
            control.stop(TOO_SLOW);
        }
    }
}

impl Leader {
    /// Queues a transaction whose scripts are to run.
    pub(crate) fn prepare(&mut self, time: &Reading, id: TxnId, txn: Txn) {
        // A request that arrives before this member has applied the earlier terms is left over from one of them.
        if self.begun {
            self.queue.push_back((time.now, super::Task::Scripts(id, txn)));
        }
    }

    /// Drops a transaction that has ended before it got its round.
    pub(crate) fn abandon(&mut self, id: TxnId) {
        self.retry_deferred();
        self.queue.retain(|(_, task)| !matches!(task, super::Task::Scripts(queued, _) if *queued == id));
    }

    /// Starts a round for a transaction with scripts. Returns the transaction if it has to be deferred.
    pub(super) fn start_txn_scripts(
        &mut self,
        time: &Reading,
        id: TxnId,
        txn: Txn,
        effects: &mut Vec<Effect>,
    ) -> Option<Txn> {
        if self.stage != Stage::Serving || !self.scripts.is_idle() {
            return Some(txn);
        }
        let serves_all = txn.keys().all(|(db, key)| self.serves_key(db, key));
        let Some(scripts) = txn.scripts.as_deref().filter(|_| serves_all) else {
            // A key's slot is in another group, and a script would fail for that. Without an outcome, the log rejects
            // the transaction, and its coordinator looks the slot up again.
            effects.push(Effect::Prepared(id, txn));
            return None;
        };

        // The round needs no lease: if the entry commits, it precedes everything that a later leader does.
        let context = Context {
            rules: scripts.rules.clone(),
            is_cluster: scripts.is_cluster,
            has_sources: true,
            sources: scripts.sources.clone(),
            runs_alone: true,
            is_transaction: true,
            ..Context::default()
        };
        let job = Job { batch: txn.speculative_batch(), context: Some(Box::new(context)), ..Job::default() };
        self.scripts.gathered.push(Task { arrived: time.now, node: self.node, job, ..Task::default() });
        let stopwatch = Stopwatch { read_at: time.now, total: Nanos::ZERO };
        self.scripts.txn = Some(ScriptedTxn::Running { id, txn: Box::new(txn), stopwatch });
        None
    }

    /// Handles the finished round of a transaction, and returns the effect that passes the transaction on.
    pub(super) fn end_txn_scripts(&mut self, workspace: Workspace, mut tasks: Vec<Task>) -> Effect {
        let Some(ScriptedTxn::Running { id, txn, .. }) = self.scripts.txn.take() else {
            unreachable!("no other round runs while there is a transaction");
        };
        self.scripts.txn = Some(ScriptedTxn::Returned(id));

        let (Some(DurableRequest::Write(writes)), Some(Task { reply: Some(reply), publications, .. })) =
            (workspace.commit, tasks.pop())
        else {
            // The round could not get the keyspace, or not keep it. The log rejects the transaction with a retryable
            // error.
            return Effect::Prepared(id, *txn);
        };
        let replies = match reply.status() {
            Status::Rejected => Err(&*reply.bytes),
            _ => Ok((0..reply.ends.len()).map_while(|index| reply.part(index)).collect()),
        };
        Effect::Prepared(id, txn.with_outcome(SpeculativeResult { writes, replies, publications }))
    }

    /// Records that the store has a transaction with scripts back, so that the next round may begin.
    pub(crate) fn on_proposed(&mut self, id: TxnId) {
        if matches!(self.scripts.txn, Some(ScriptedTxn::Returned(returned)) if returned == id) {
            self.scripts.txn = None;
            self.retry_deferred();
        }
    }
}

/// The coordinator must get the rejection before its attempt times out, or it would retry an endless script.
const TIME_MAX: Nanos = Nanos::from_secs(1);
const TOO_SLOW: Error = Error::new("LIMIT the scripts of a transaction across stores or groups may run for 1 s");
