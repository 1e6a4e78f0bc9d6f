//! Lua scripts among the steps of a transaction, and the messages that a transaction publishes.
//!
//! No replica runs Lua. So before the group's leader proposes such a transaction, it runs all its steps
//! speculatively: on its own keyspace, with an undo log (`durable/loan.rs`). The entry then has the [`ScriptOutcome`],
//! and the replicas replay its writes in place of these steps.
//!
//! ```text
//! leader:        Txn::speculative_batch ─ the scripts run ─ Txn::with_outcome ─▶ log
//! every member:  compares ─ Durable::check_scripts ─ the logged writes ─ Txn::publications
//! ```
//! 1. The outcome is used only if every key that the speculation has used is unchanged. Otherwise the transaction is
//!    rejected in all stores, and its coordinator retries.
//! 2. Those keys count as the transaction's own, so a vote of two-phase commit locks them, declared or not.
//! 3. The speculation takes the success branch, whatever the compares say. If they fail, its outcome is dropped.
//!
//! Messages are in the entry too. Each member delivers them to its own subscribers when it applies that.

use bytes::Bytes;
use prost::Message;

use super::{Step, Txn, TxnError};
use crate::model::acl::{PackedRules, Rules};
use crate::model::databases::DATABASES;
use crate::model::publication::Publication;
use crate::store::durable::{Batch, Durable};

/// How the scripts of a [`Txn`] run and, once the leader has run them, what they have done.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Scripts {
    /// The ACL rules for the commands that the scripts call. `None` if the user may do everything.
    #[prost(message, optional, tag = "1")]
    pub(crate) rules: Option<PackedRules>,
    /// The sources of the scripts that are named by their SHA-1, as far as the client's member knows them.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(crate) sources: Vec<Bytes>,
    /// Whether the client uses the port for Redis Cluster. Scripts then follow the rules of that mode.
    #[prost(bool, tag = "3")]
    pub(crate) is_cluster: bool,
    /// See [`Self::unattended`].
    #[prost(bool, tag = "4")]
    pub(crate) is_unattended: bool,
    /// `None` until the speculation. It stays so if the leader could not make one.
    #[prost(message, optional, tag = "5")]
    pub(crate) outcome: Option<ScriptOutcome>,
    /// The ID of the [`Loan`](crate::Loan) for the speculation, or 0. It is meaningful only on the replica that lent.
    #[prost(uint64, tag = "6")]
    pub(crate) loan: u64,
}

/// What the steps of the success branch have done in the leader's speculation.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ScriptOutcome {
    /// The write commands, and the version of each key that was used.
    #[prost(message, required, tag = "1")]
    pub(super) writes: Batch,
    /// The reply to each step.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(super) replies: Vec<Bytes>,
    /// The messages of the scripts and of the other steps, in order.
    #[prost(message, repeated, tag = "3")]
    publications: Vec<Publication>,
    /// Why the branch must not run. Of the other fields, only the versions in `writes` may be set then.
    #[prost(string, optional, tag = "4")]
    failure: Option<String>,
}

/// The result of a [`Txn::speculative_batch`].
#[derive(Debug)]
pub(crate) struct SpeculativeResult<'a> {
    pub(crate) writes: Batch,
    /// The reply to each command of the batch, or the error that has ended it.
    pub(crate) replies: Result<Vec<&'a [u8]>, &'a [u8]>,
    pub(crate) publications: Vec<Publication>,
}

impl Scripts {
    /// For a transaction whose replies are not read. They are dropped, so that they do not count towards its size.
    ///
    /// `rules` limits the commands that the scripts call. `None` allows all.
    pub fn unattended(rules: Option<&Rules>) -> Self {
        Self { rules: rules.map(Rules::pack), is_unattended: true, ..Self::default() }
    }
}

impl Txn {
    /// Lets the scripts of the success branch run. Call it after the last step is added. Without a script, it has no
    /// effect.
    pub fn allow_scripts(&mut self, scripts: Option<Box<Scripts>>) {
        self.scripts = scripts.filter(|_| self.success.iter().any(Step::is_script));
    }

    /// Returns the commands for the leader's speculation, as the body of a `MULTI`.
    pub(crate) fn speculative_batch(&self) -> Batch {
        let (batch, _) = self.batch_of(self.speculative_steps());
        // The memory limit applies to the outcome. If a script hit it, a transient memory shortage would count as a
        // script failure.
        Batch { bytes_max: 0, group_bytes_max: None, tracker: self.tracker, ..batch }
    }

    /// Records the leader's speculation, and drops what only the speculation needed.
    pub(crate) fn with_outcome(mut self, speculation: SpeculativeResult<'_>) -> Self {
        let loan = speculation.writes.read_set.as_ref().map_or(0, |read_set| read_set.loan);
        let outcome = Some(self.outcome_of(speculation));
        self.scripts = Some(Box::new(Scripts { outcome, loan, ..Scripts::default() }));
        for step in &mut self.success {
            step.strip_script();
        }
        self
    }

    /// Makes every replica reject the transaction, as one whose speculation has failed. Its coordinator then retries.
    pub(crate) fn mark_stale(&mut self) {
        self.scripts = Some(Box::default());
    }

    /// The borrow of the keyspace that the speculation has left open, if there was a speculation.
    pub(crate) fn loan(&self) -> Option<u64> {
        self.scripts.as_ref().filter(|scripts| scripts.outcome.is_some()).map(|scripts| scripts.loan)
    }

    /// The outcome that replaces a branch's steps, if it has scripts.
    pub(super) fn script_outcome(&self, succeeded: bool) -> Option<&ScriptOutcome> {
        self.scripts.as_ref().filter(|_| succeeded)?.outcome.as_ref()
    }

    /// The cause of [`TxnError::ScriptFailed`].
    pub(crate) fn script_failure(&self) -> Option<&str> {
        self.script_outcome(true)?.failure.as_deref()
    }

    /// Whether the scripts add data. Before their speculation, they are assumed to.
    pub(super) fn scripts_add_data(&self) -> bool {
        self.scripts.is_some() && self.script_outcome(true).is_none_or(|outcome| outcome.writes.adds_data())
    }

    /// Iterates over the keys that the speculation has used, each with its database. Function libraries are left out.
    pub(super) fn keys_of_scripts(&self) -> impl Iterator<Item = (u32, &Bytes)> {
        let read_set = self.script_outcome(true).and_then(|outcome| outcome.writes.read_set.as_deref());
        let reads = read_set.into_iter().flat_map(|read_set| &read_set.reads);
        reads.filter(|read| read.db < DATABASES.into()).map(|read| (read.db, &read.key))
    }

    /// Whether the speculation depends on keys that it does not name, as with `KEYS`.
    pub(crate) fn scripts_reach_any_key(&self) -> bool {
        self.script_outcome(true).is_some_and(|outcome| outcome.writes.reaches_any_key())
    }

    /// Returns the messages that a branch publishes, in order.
    pub(crate) fn publications(&self, succeeded: bool) -> Vec<Publication> {
        match self.script_outcome(succeeded) {
            Some(outcome) => outcome.publications.clone(),
            None => self.branch(succeeded).iter().filter_map(Step::publication).collect(),
        }
    }

    /// The steps of the success branch. Its `PUBLISH` steps join the others, so that all messages keep their order.
    fn speculative_steps(&self) -> impl Iterator<Item = &Step> + Clone {
        self.success.iter().filter(|step| step.is_publish() || step.db < DATABASES.into())
    }

    fn outcome_of(&self, SpeculativeResult { writes, replies, publications }: SpeculativeResult<'_>) -> ScriptOutcome {
        let outcome = match replies.map_err(error_text).and_then(|all| self.replies_of_steps(&all)) {
            Ok(replies) => ScriptOutcome { writes, replies, publications, failure: None },
            // The versions stay. A script may have failed only because a key was locked, and still had its old value.
            Err(reason) => {
                let writes = Batch { commands: Bytes::new(), flags: None, ..writes };
                ScriptOutcome { writes, failure: Some(reason), ..ScriptOutcome::default() }
            }
        };
        if outcome.encoded_len() > OUTCOME_BYTES_MAX {
            return ScriptOutcome { failure: Some(TOO_LARGE.into()), ..ScriptOutcome::default() };
        }
        outcome
    }

    /// Picks the reply of each step from those of the speculation, or returns the first error if that aborts the
    /// transaction.
    fn replies_of_steps(&self, all_replies: &[&[u8]]) -> Result<Vec<Bytes>, String> {
        let is_unattended = self.scripts.as_ref().is_some_and(|scripts| scripts.is_unattended);
        let (_, positions) = self.batch_of(self.speculative_steps());
        let mut replies = Vec::new();
        for (step, position) in self.speculative_steps().zip(positions).filter(|(step, _)| !step.is_publish()) {
            let reply = all_replies.get(position).copied().unwrap_or_default();
            match reply.strip_prefix(b"-") {
                Some(error) if self.aborts_on_error() => return Err(step.describe_failure(error)),
                _ if is_unattended => replies.push(Bytes::new()),
                _ => replies.push(Bytes::copy_from_slice(reply)),
            }
        }
        Ok(replies)
    }
}

impl Step {
    /// Strips a script down to what the permission check needs: the command, its name or SHA-1, and its keys.
    fn strip_script(&mut self) {
        let Some((command, args)) = self.request().filter(|(command, _)| command.runs_script()) else { return };
        let key_count = command.keys(&args).count();
        // The command, the script and the number of keys come before the keys.
        self.args.truncate(3 + key_count);
        if let ("eval" | "eval_ro", Some(source)) = (command.name, self.args.get_mut(1)) {
            source.clear();
        }
    }

    fn publication(&self) -> Option<Publication> {
        let [_, channel, payload] = &self.args[..] else { return None };
        self.is_publish().then(|| Publication::new(false, channel.clone(), payload.clone()))
    }
}

impl Durable {
    /// Checks whether the outcome of a transaction's scripts may be used by the entry with the time `now_ms`.
    pub(super) fn check_scripts(&self, txn: &Txn, succeeded: bool, now_ms: u64) -> Result<(), TxnError> {
        let Some(scripts) = &txn.scripts else { return Ok(()) };
        let is_vote = txn.prepare.is_some();
        // Either error makes the coordinator retry. After the first, its next vote may wait for locks.
        let missing = if is_vote { TxnError::NotEvaluated } else { TxnError::Stale };
        let ScriptOutcome { writes, failure, .. } = scripts.outcome.as_ref().ok_or(missing)?;
        // Only an outcome that was too large lacks the versions.
        if let Some(read_set) = &writes.read_set {
            if !writes.belongs_to(self.keyspace().share.slots.as_ref()) {
                return Err(TxnError::OtherGroup);
            }
            // A vote removes the keys that have expired by its own time, so the scripts must not have seen one of them.
            let before_ms = if is_vote { now_ms } else { self.clock_ms() };
            if !read_set.is_valid(self.keyspace(), before_ms, now_ms) {
                return Err(TxnError::Stale);
            }
        }
        if succeeded && failure.is_some() {
            return Err(TxnError::ScriptFailed);
        }
        // A vote can lock only keys that have a name.
        if is_vote && succeeded && writes.reaches_any_key() { Err(TxnError::SpansGroups) } else { Ok(()) }
    }
}

/// Turns a Redis error into a reason for the log. A script chooses its own error, so that can have any length.
pub(super) fn error_text(error: &[u8]) -> String {
    String::from_utf8_lossy(error.get(..FAILURE_BYTES_MAX).unwrap_or(error).trim_ascii_end()).into_owned()
}

const FAILURE_BYTES_MAX: usize = 1 << 10;
/// Every replica checks the keys of an outcome without a pause, and a vote stores it in a row.
const OUTCOME_BYTES_MAX: usize = 4 << 20;
const TOO_LARGE: &str =
    "LIMIT the writes, the names of keys, the replies and the messages of a transaction with scripts may have 4 MiB";
