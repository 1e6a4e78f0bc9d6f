//! Finds the error of any command of a branch, before a store has changed.
//!
//! Whether a Redis command fails depends on what the earlier ones have left, so no check can predict it. Each replica
//! therefore runs the commands speculatively, and undoes them. They are deterministic, so the real run with the same
//! stamp repeats the rehearsal. That run has no limit on memory or work, because it must not fail.

use bytes::Bytes;

use super::commit::replies_at;
use super::{Step, StepResult, Txn, TxnError};
use crate::model::error::Error;
use crate::store::durable::{Batch, Durable, Stamp};

/// Why a rehearsal has rejected its branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailedStep {
    /// The branch cannot run, for example because its commands have reached a limit.
    Rejected(TxnError),
    /// A command has replied with an error. The text names both.
    Command(String),
}

impl Txn {
    /// Whether a [`Rehearsal`] must precede the branch. The leader has already run one with scripts.
    pub(super) fn needs_rehearsal(&self, succeeded: bool) -> bool {
        self.aborts_on_error()
            && self.script_outcome(succeeded).is_none()
            && self.steps(succeeded).any(|(_, step)| step.is_command())
    }

    /// Returns the results of a branch that needs no rehearsal, if they are known before it runs.
    pub(crate) fn known_results(&self, succeeded: bool) -> Option<Vec<StepResult>> {
        let replies = match self.script_outcome(succeeded) {
            Some(outcome) => outcome.replies.clone(),
            None => self.steps(succeeded).next().is_none().then(Vec::new)?,
        };
        Some(self.results(succeeded, replies))
    }
}

/// The commands of a checked branch, ready to be run speculatively.
#[derive(Debug)]
pub(crate) struct Rehearsal {
    succeeded: bool,
    batch: Batch,
    /// The position of each step's reply.
    positions: Vec<usize>,
}

impl Rehearsal {
    /// Returns `None` if the branch needs none.
    pub(crate) fn of(txn: &Txn, succeeded: bool) -> Option<Self> {
        let (batch, positions) = txn.needs_rehearsal(succeeded).then(|| txn.batch(succeeded))??;
        Some(Self { succeeded, batch, positions })
    }

    pub(super) const fn batch(&self) -> &Batch {
        &self.batch
    }

    /// Estimates the commands in the unit of [`Budget`](crate::Budget). Undoing them takes as long again.
    pub(crate) fn work(&self, durable: &Durable, now_ms: u64) -> u64 {
        self.batch.estimate(durable.keyspace(), now_ms, u64::MAX)
    }

    /// Returns the results that the branch will have with this stamp, and changes no key.
    ///
    /// # Errors
    /// For the first step that fails.
    pub(crate) fn run(self, durable: &mut Durable, txn: &Txn, stamp: Stamp) -> Result<Vec<StepResult>, FailedStep> {
        let Self { succeeded, batch, positions } = self;
        let replies = replies_at(durable.speculate(Batch { no_touch: true, ..batch }, stamp), &positions);
        #[cfg(feature = "mutants")]
        if triune_member::Mutant::HalfCommit.is_injected() {
            return Ok(txn.results(succeeded, replies));
        }
        txn.steps(succeeded).zip(&replies).try_for_each(|((_, step), reply)| step.check_reply(reply))?;
        Ok(txn.results(succeeded, replies))
    }
}

impl Step {
    fn check_reply(&self, reply: &Bytes) -> Result<(), FailedStep> {
        let Some(error) = reply.strip_prefix(b"-").map(<[u8]>::trim_ascii_end) else { return Ok(()) };
        let limits = [(Error::OOM, TxnError::OutOfMemory), (Error::TOO_MUCH_WORK, TxnError::TooMuchWork)];
        Err(match limits.into_iter().find(|(limit, _)| limit.as_ref() == error) {
            Some((_, limit)) => FailedStep::Rejected(limit),
            None => FailedStep::Command(self.describe_failure(error)),
        })
    }

    /// Names the step's command and its first key, followed by the error.
    pub(super) fn describe_failure(&self, error: &[u8]) -> String {
        let name = self.args.first().map_or(&b"GET"[..], |name| name).to_ascii_uppercase();
        let key =
            self.keys().next().map(|key| format!(" \"{}\"", key.get(..SHOWN_BYTES_MAX).unwrap_or(key).escape_ascii()));
        format!("{}{} failed: {}", name.escape_ascii(), key.unwrap_or_default(), super::scripts::error_text(error))
    }
}

/// The part of a key that an error repeats.
const SHOWN_BYTES_MAX: usize = 100;
