//! What every replica does with a transaction: it compares, checks the branch, and runs it.
//!
//! The store calls `compares_hold`, `check` and then `resume_commit`. A replica runs only the steps on durable
//! databases. The leader has put the results for the memory class into the entry.
//!
//! If a branch has scripts, the leader has run its durable steps, and a replica replays only their writes.
//!
//! All rejections come from [`Durable::check`], before any store has changed. A [`Commit`] cannot fail.

use bytes::Bytes;

use super::preview::{Memory, Part};
use super::{StepResult, Txn, TxnError};
use crate::model::classes::{Class, Classes, DATABASES};
use crate::model::command::Flags;
use crate::model::publication::Publication;
use crate::store::durable::{BatchExecution, Budget, Durable, KEY, Replies, ReplyPolicy, Stamp, removal_cost};

/// A checked branch that [`Durable::resume_commit`] is applying.
#[derive(Debug)]
pub struct Commit {
    txn: Txn,
    succeeded: bool,
    stamp: Stamp,
    replies_wanted: bool,
    has_begun: bool,
    /// The durable steps as a batch. `None` if the branch has no command.
    commands: Option<Commands>,
    /// The results of the durable steps, if the branch has no commands.
    results: Vec<StepResult>,
}

/// The durable steps of a branch that has Redis commands.
#[derive(Debug)]
struct Commands {
    execution: BatchExecution,
    /// For each step, the position of its reply. A step can take two commands, and a `SELECT` before them. Empty if
    /// the replies are in the entry, because the branch has scripts.
    positions: Vec<usize>,
}

impl Commit {
    /// Prepares to run a branch that has passed [`Durable::check`]. Since then, its keys may only have expired.
    ///
    /// With [`ReplyPolicy::Discard`], durable commands that only read are skipped, and no step has a result.
    pub fn new(txn: Txn, succeeded: bool, stamp: Stamp, reply_policy: ReplyPolicy) -> Self {
        let batch = match txn.script_outcome(succeeded) {
            Some(outcome) => Some((outcome.writes.clone(), Vec::new())),
            None => txn.batch(succeeded),
        };
        let commands = batch.map(|(batch, positions)| Commands {
            execution: BatchExecution::checked(batch, stamp, reply_policy),
            positions,
        });
        Self {
            txn,
            succeeded,
            stamp,
            replies_wanted: reply_policy == ReplyPolicy::Collect,
            has_begun: false,
            commands,
            results: Vec::new(),
        }
    }

    /// The estimate of the commands, in the unit of [`Budget`].
    pub(crate) fn work(&self) -> u64 {
        self.commands.as_ref().map_or(0, |commands| commands.execution.work())
    }

    /// Returns the messages that the branch publishes, in order.
    pub fn publications(&self) -> Vec<Publication> {
        self.txn.publications(self.succeeded)
    }

    /// Returns a result for each step of the branch, once it has run. It is empty unless replies are wanted.
    pub(crate) fn finish(self) -> Vec<StepResult> {
        let Self { txn, succeeded, replies_wanted, commands, results, .. } = self;
        if !replies_wanted {
            return Vec::new();
        }
        let durable = match commands {
            Some(Commands { execution, positions }) => {
                let replies = match txn.script_outcome(succeeded) {
                    Some(outcome) => outcome.replies.clone(),
                    None => replies_at(execution.into_replies(), &positions),
                };
                let steps = txn.steps(succeeded, Class::Durable).zip(replies);
                steps.map(|((_, step), reply)| step.result(reply)).collect()
            }
            None => results,
        };

        // Merge the results of the two classes into the order of the steps.
        let mut durable = durable.into_iter();
        let mut memory = txn.memory_results(succeeded).unwrap_or_default().iter().cloned();
        let mut merged = Vec::with_capacity(txn.branch(succeeded).len());
        for step in txn.branch(succeeded) {
            let result = match txn.in_class(step.db, Class::Memory) {
                _ if step.is_publish() => None,
                Some(_) => memory.next(),
                None => durable.next(),
            };
            merged.push(result.unwrap_or_default());
        }
        merged
    }
}

impl Durable {
    /// Evaluates the compares and the watches of both classes.
    pub fn compares_hold(&self, txn: &Txn, now_ms: u64) -> bool {
        // A watch counts only if this group gave its version. `None` says that no leader's term is involved.
        let group = self.ownership().layout.home().0;
        txn.memory.as_ref().is_none_or(|memory| memory.succeeded)
            && Part { txn, class: Class::Durable, now_ms }.compares_hold(self.keyspace(), group, None)
    }

    /// Checks whether a branch can run, without running it.
    ///
    /// # Errors
    /// Returns the reason why the branch cannot run.
    pub fn check(&self, txn: &Txn, succeeded: bool, now_ms: u64) -> Result<(), TxnError> {
        if txn.databases().any(|db| db >= DATABASES.into()) {
            return Err(TxnError::NoSuchDatabase);
        }
        // A database may have changed its class since the leader evaluated the transaction.
        let is_outdated = |now: Classes| txn.databases().any(|db| txn.in_class(db, now.of(db as u8)).is_none());
        if self.classes().is_some_and(is_outdated) {
            return Err(TxnError::NotEvaluated);
        }

        let keyspace = self.keyspace();
        txn.check_commands(keyspace.has_all_slots())?;
        if !keyspace.has_all_slots() && !txn.all_keys().all(|(_, key)| keyspace.serves_key(key)) {
            return Err(TxnError::OtherGroup);
        }
        self.check_scripts(txn, succeeded, now_ms)?;

        // A limit of 0 means none. Writes may exceed any other by the headroom, while the leader evicts.
        let is_full = txn.bytes_max > 0 && keyspace.exceeds(txn.bytes_max.saturating_add(keyspace.headroom()));
        if let Some(outcome) = txn.script_outcome(succeeded) {
            // The leader's speculation has checked the work of the scripts.
            if is_full && outcome.writes.adds_data() {
                return Err(TxnError::OutOfMemory);
            }
        } else if let Some((batch, _)) = txn.batch(succeeded) {
            if is_full && batch.has(Flags::DENYOOM) {
                return Err(TxnError::OutOfMemory);
            }
            // Reads count towards the limit too. A batch that only reads can run later on another thread, but the reads
            // of a transaction must run with its entry.
            if batch.estimate(keyspace, now_ms, keyspace.work_max) > keyspace.work_max {
                return Err(TxnError::TooMuchWork);
            }
        } else if is_full || txn.steps(succeeded, Class::Durable).any(|(_, step)| step.reads) {
            // Only the memory limit and a read can make such steps fail.
            let memory = if is_full { Memory::Full } else { Memory::Available };
            Part { txn, class: Class::Durable, now_ms }.preview(keyspace, succeeded, memory)?;
        }

        // The leader must have logged one result for each step of the memory class.
        let is_evaluated = txn.memory_results(succeeded)?.len() == txn.steps(succeeded, Class::Memory).count();
        if is_evaluated { Ok(()) } else { Err(TxnError::NotEvaluated) }
    }

    /// Checks a branch, writes its durable keys, and returns a result for each of its steps.
    ///
    /// # Errors
    /// Exactly when [`Self::check`] fails.
    #[cfg(feature = "testing")]
    pub fn commit(&mut self, txn: &Txn, succeeded: bool, stamp: Stamp) -> Result<Vec<StepResult>, TxnError> {
        self.check(txn, succeeded, stamp.now_ms)?;
        let mut commit = Commit::new(txn.clone(), succeeded, stamp, ReplyPolicy::Collect);
        self.resume_commit(&mut commit, &mut { Budget::UNLIMITED });
        Ok(commit.finish())
    }

    /// Writes the durable keys of a checked branch. Returns false at the first work that the budget does not cover.
    /// Nothing else may use the replica until a later call has returned true.
    pub fn resume_commit(&mut self, commit: &mut Commit, budget: &mut Budget) -> bool {
        let Commit { txn, succeeded, stamp, replies_wanted, has_begun, commands, results } = commit;
        self.advance(*stamp);
        // In a new cluster, the first transaction records which databases are durable. Later this has no effect.
        self.choose_classes(txn.memory_databases);
        if !*has_begun {
            if !budget.spend(|| marking_cost(txn, *succeeded)) {
                return false;
            }
            *has_begun = true;
            self.mark_memory_keys(txn, *succeeded, *stamp);
        }

        if let Some(Commands { execution, .. }) = commands {
            return self.resume(execution, budget);
        }
        if !budget.spend(|| self.replacement_cost(txn)) {
            return false;
        }
        let part = Part { txn, class: Class::Durable, now_ms: stamp.now_ms };
        if *replies_wanted {
            // `check` has applied the memory limit, and the branch can no longer be rejected.
            *results =
                part.preview(self.keyspace(), *succeeded, Memory::Available).expect("the branch was checked").results;
        }
        part.write(self.advance(*stamp), *succeeded, &[]);
        true
    }

    /// Records the invalidations of the memory class, so that they outlive its owner.
    fn mark_memory_keys(&mut self, txn: &Txn, succeeded: bool, stamp: Stamp) {
        let keyspace = self.advance(stamp);
        for (db, step) in txn.steps(succeeded, Class::Memory) {
            for key in step.invalidated_keys() {
                keyspace.mark_invalidated(db, key, stamp.now_ms);
            }
        }
    }

    /// Estimates the removal of the values that the steps may replace.
    fn replacement_cost(&self, txn: &Txn) -> u64 {
        let stored = txn.keys(Class::Durable).map(|(db, key)| self.keyspace().stored(db, key));
        stored.map(|entry| entry.map_or(KEY, removal_cost)).sum()
    }
}

/// Estimates [`Durable::mark_memory_keys`].
fn marking_cost(txn: &Txn, succeeded: bool) -> u64 {
    txn.steps(succeeded, Class::Memory).map(|(_, step)| KEY * step.invalidated_keys().len() as u64).sum()
}

/// Picks the replies at these positions.
fn replies_at(Replies { bytes, ends, .. }: Replies, positions: &[usize]) -> Vec<Bytes> {
    let bytes = Bytes::from(bytes);
    let reply = |at: usize| {
        let start = at.checked_sub(1).map_or(Some(&0), |before| ends.get(before))?;
        Some(bytes.slice(*start..*ends.get(at)?))
    };
    positions.iter().map(|at| reply(*at).unwrap_or_default()).collect()
}
