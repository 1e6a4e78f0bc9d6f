//! What every replica does with a transaction: it compares, checks the branch, and runs it.
//!
//! The store calls `compares_hold`, `check` and then `resume_commit`.
//!
//! If a branch has scripts, the leader has run its steps, and a replica replays only their writes.
//!
//! All rejections come before any store has changed: from [`Durable::check`], or from the rehearsal with which a
//! [`Commit`] begins. After that it cannot fail.

use bytes::Bytes;

use super::Step;
use super::{Compare, Watched, database};
use super::{FailedStep, Rehearsal, StepResult, Txn, TxnError};
use crate::model::command::Flags;
use crate::model::databases::DATABASES;
use crate::model::publication::Publication;
use crate::store::durable::{BatchExecution, Budget, Durable, KEY, Replies, ReplyPolicy, Stamp, removal_cost};

/// A checked branch that [`Durable::resume_commit`] is applying.
#[derive(Debug)]
pub struct Commit {
    txn: Txn,
    succeeded: bool,
    stamp: Stamp,
    replies_wanted: bool,
    /// The steps as a batch. `None` if the branch has no command.
    commands: Option<Commands>,
    /// Set until the rehearsal has run.
    rehearsal: Option<Rehearsal>,
    /// The estimate of the rehearsed commands.
    rehearsed_work: u64,
    /// The results of the steps, if they are known before the commands run, or if the branch has none.
    results: Option<Result<Vec<StepResult>, FailedStep>>,
}

/// The steps of a branch that has Redis commands.
#[derive(Debug)]
struct Commands {
    execution: BatchExecution,
    /// For each step, the position of its reply. A step can take two commands, and a `SELECT` before them. Empty if
    /// the replies come from the entry, because the branch has scripts, or from the rehearsal.
    positions: Vec<usize>,
}

impl Commands {
    fn of(txn: &Txn, succeeded: bool, stamp: Stamp, reply_policy: ReplyPolicy) -> Option<Self> {
        let (batch, positions) = match txn.script_outcome(succeeded) {
            Some(outcome) => (outcome.writes.clone(), Vec::new()),
            None => txn.batch(succeeded)?,
        };
        let start = if txn.needs_rehearsal(succeeded) { BatchExecution::rehearsed } else { BatchExecution::checked };
        Some(Self { execution: start(batch, stamp, reply_policy), positions })
    }
}

impl Commit {
    /// Prepares to run a branch that has passed [`Durable::check`]. Since then, its keys may only have expired.
    ///
    /// With [`ReplyPolicy::Discard`], commands that only read are skipped. Only an atomic transaction has results then.
    pub fn new(txn: Txn, succeeded: bool, stamp: Stamp, reply_policy: ReplyPolicy) -> Self {
        let rehearsal = Rehearsal::of(&txn, succeeded);
        let rehearsed = |rehearsal: &Rehearsal| Commands {
            execution: BatchExecution::rehearsed(rehearsal.batch().clone(), stamp, reply_policy),
            positions: Vec::new(),
        };
        let commands = rehearsal.as_ref().map(rehearsed).or_else(|| Commands::of(&txn, succeeded, stamp, reply_policy));
        // Every replica keeps the results if the transaction has an id.
        let replies_wanted = reply_policy != ReplyPolicy::Discard || txn.aborts_on_error();
        Self { txn, succeeded, stamp, replies_wanted, commands, rehearsal, rehearsed_work: 0, results: None }
    }

    /// Like [`Self::new`], for a branch that its vote has rehearsed with the same stamp. Every replica has the results.
    pub(crate) fn after_vote(txn: Txn, succeeded: bool, stamp: Stamp, reply_policy: ReplyPolicy) -> Self {
        let commands = Commands::of(&txn, succeeded, stamp, reply_policy);
        Self {
            txn,
            succeeded,
            stamp,
            replies_wanted: true,
            commands,
            rehearsal: None,
            rehearsed_work: 0,
            results: None,
        }
    }

    /// The estimate of the commands, in the unit of [`Budget`].
    pub(crate) fn work(&self) -> u64 {
        self.commands.as_ref().map_or(0, |commands| commands.execution.work()).max(self.rehearsed_work)
    }

    /// Returns the messages that the branch publishes, in order.
    pub fn publications(&self) -> Vec<Publication> {
        self.txn.publications(self.succeeded)
    }

    /// Returns a result for each step of the branch, once it has run. It is empty unless replies are wanted.
    pub(crate) fn finish(self) -> Result<Vec<StepResult>, FailedStep> {
        let Self { txn, succeeded, replies_wanted, commands, results, .. } = self;
        if let Some(results) = results {
            return results;
        }
        let Some(Commands { execution, positions }) = commands.filter(|_| replies_wanted) else {
            return Ok(Vec::new());
        };
        let replies = match txn.script_outcome(succeeded) {
            Some(outcome) => outcome.replies.clone(),
            None => replies_at(execution.into_replies(), &positions),
        };
        Ok(txn.results(succeeded, replies))
    }
}

impl Txn {
    /// Turns the replies to [`Self::steps`] into a result for each step of the branch.
    pub(super) fn results(&self, succeeded: bool, replies: Vec<Bytes>) -> Vec<StepResult> {
        self.with_publications(
            succeeded,
            self.steps(succeeded).zip(replies).map(|((_, step), reply)| step.result(reply)),
        )
    }

    /// Adds an empty result for each `PUBLISH` to those of the steps on keys.
    fn with_publications(&self, succeeded: bool, mut on_keys: impl Iterator<Item = StepResult>) -> Vec<StepResult> {
        let result = |step: &Step| if step.is_publish() { None } else { on_keys.next() };
        self.branch(succeeded).iter().map(result).map(Option::unwrap_or_default).collect()
    }

    /// Counts the keys that the branch invalidates.
    fn invalidations(&self, succeeded: bool) -> usize {
        if let Some(outcome) = self.script_outcome(succeeded) {
            let mut count = 0;
            outcome.writes.for_each_call(0, |call| {
                count += if call.command.name == "invalidate" { call.args.len() - 1 } else { 0 };
                true
            });
            return count;
        }
        let commands = self.branch(succeeded).iter().filter_map(|step| step.args.split_first());
        commands.filter(|(name, _)| name.eq_ignore_ascii_case(b"invalidate")).map(|(_, keys)| keys.len()).sum()
    }
}

impl Durable {
    /// Evaluates the compares and the watches.
    pub fn compares_hold(&self, txn: &Txn, now_ms: u64) -> bool {
        let keyspace = self.keyspace();
        let group = self.ownership().layout.home().0;
        // `check` rejects a database that does not exist.
        let holds = |compare: &Compare| {
            database(compare.db).is_none_or(|db| compare.holds(keyspace.peek(db, &compare.key, now_ms)))
        };
        // A version from another group means nothing here.
        let is_unchanged = |watch: &Watched| {
            database(watch.db)
                .is_none_or(|db| watch.group == group && keyspace.version(db, &watch.key, now_ms) == watch.version)
        };
        txn.compares.iter().all(holds) && txn.watches.iter().all(is_unchanged)
    }

    /// Checks whether a branch can run, without running it.
    ///
    /// # Errors
    /// Returns the reason why the branch cannot run.
    pub fn check(&self, txn: &Txn, succeeded: bool, now_ms: u64) -> Result<(), TxnError> {
        if txn.databases().any(|db| db >= DATABASES.into()) {
            return Err(TxnError::NoSuchDatabase);
        }

        let keyspace = self.keyspace();
        let slots = keyspace.share.slots.as_ref();
        txn.check_commands(slots)?;
        if slots.is_some_and(|slots| !txn.keys().all(|(db, key)| slots.contains_key(db, key))) {
            return Err(TxnError::OtherGroup);
        }
        self.check_scripts(txn, succeeded, now_ms)?;
        if !keyspace.has_room_for_marks(|| txn.invalidations(succeeded)) {
            return Err(TxnError::MarksFull);
        }

        // A limit of 0 means none. Writes may exceed any other by the headroom, while the leader evicts.
        let bytes_max = txn.group_bytes_max.unwrap_or(txn.bytes_max);
        let is_full = bytes_max > 0 && keyspace.exceeds(bytes_max.saturating_add(keyspace.headroom()));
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
        } else if is_full && txn.steps(succeeded).any(|(_, step)| step.adds_data()) {
            return Err(TxnError::OutOfMemory);
        } else if txn.steps(succeeded).any(|(_, step)| step.reads) {
            // Besides the memory limit, only a read can make plain steps fail.
            txn.preview(keyspace, succeeded, now_ms)?;
        }
        Ok(())
    }

    /// Checks a branch, writes its keys, and returns a result for each of its steps.
    ///
    /// # Errors
    /// If [`Self::check`] or the rehearsal fails.
    #[cfg(feature = "testing")]
    pub fn commit(&mut self, txn: &Txn, succeeded: bool, stamp: Stamp) -> Result<Vec<StepResult>, FailedStep> {
        self.check(txn, succeeded, stamp.now_ms).map_err(FailedStep::Rejected)?;
        let mut commit = Commit::new(txn.clone(), succeeded, stamp, ReplyPolicy::Collect);
        self.resume_commit(&mut commit, &mut { Budget::UNLIMITED });
        commit.finish()
    }

    /// Writes the keys of a checked branch. Returns false at the first work that the budget does not cover.
    /// Nothing else may use the replica until a later call has returned true.
    pub fn resume_commit(&mut self, commit: &mut Commit, budget: &mut Budget) -> bool {
        let Commit { txn, succeeded, stamp, replies_wanted, commands, rehearsal, rehearsed_work, results } = commit;
        self.advance(*stamp);

        if let Some(pending) = rehearsal {
            *rehearsed_work = pending.work(self, stamp.now_ms);
            // A speculation cannot pause.
            if !budget.spend(|| rehearsed_work.saturating_mul(2)) {
                return false;
            }
            *results = rehearsal.take().map(|pending| pending.run(self, txn, *stamp));
            if let Some(Err(_)) = results {
                return true;
            }
        }
        if let Some(Commands { execution, .. }) = commands {
            return self.resume(execution, budget);
        }
        if !budget.spend(|| self.replacement_cost(txn)) {
            return false;
        }
        if *replies_wanted {
            let on_keys = txn.preview(self.keyspace(), *succeeded, stamp.now_ms).expect("the branch was checked");
            *results = Some(Ok(txn.with_publications(*succeeded, on_keys.into_iter())));
        }
        txn.write(self.advance(*stamp), *succeeded, stamp.now_ms);
        true
    }

    /// Estimates the removal of the values that the steps may replace.
    fn replacement_cost(&self, txn: &Txn) -> u64 {
        let stored = txn.keys().map(|(db, key)| self.keyspace().stored(db, key));
        stored.map(|entry| entry.map_or(KEY, removal_cost)).sum()
    }
}

/// Picks the replies at these positions.
pub(super) fn replies_at(Replies { bytes, ends, .. }: Replies, positions: &[usize]) -> Vec<Bytes> {
    let bytes = Bytes::from(bytes);
    let reply = |at: usize| {
        let start = at.checked_sub(1).map_or(Some(&0), |before| ends.get(before))?;
        Some(bytes.slice(*start..*ends.get(at)?))
    };
    positions.iter().map(|at| reply(*at).unwrap_or_default()).collect()
}
