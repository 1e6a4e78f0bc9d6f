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
    /// Whether [`Durable::rehearse`] must precede the branch. The leader has already run one with scripts.
    pub(crate) fn needs_rehearsal(&self, succeeded: bool) -> bool {
        self.aborts_on_error()
            && self.script_outcome(succeeded).is_none()
            && self.steps(succeeded).any(|(_, step)| step.is_command())
    }

    /// Whether [`Durable::rehearse`] applies to the branch of a vote. Steps that are not commands need none.
    pub(crate) fn has_foreseeable_results(&self, succeeded: bool) -> bool {
        let has_no_steps = self.steps(succeeded).next().is_none();
        self.needs_rehearsal(succeeded) || self.script_outcome(succeeded).is_some() || has_no_steps
    }
}

impl Durable {
    /// Returns the results that a checked branch will have with this stamp, and changes no key.
    ///
    /// # Errors
    /// For the first step that fails.
    pub(crate) fn rehearse(&mut self, txn: &Txn, succeeded: bool, stamp: Stamp) -> Result<Vec<StepResult>, FailedStep> {
        let steps = || txn.steps(succeeded).map(|(_, step)| step);
        let replies = match txn.script_outcome(succeeded) {
            Some(outcome) => outcome.replies.clone(),
            None if steps().next().is_none() => Vec::new(),
            None => {
                let (batch, positions) = txn.batch_of(steps());
                let replies = replies_at(self.speculate(Batch { no_touch: true, ..batch }, stamp), &positions);
                #[cfg(feature = "mutants")]
                if triune_member::Mutant::HalfCommit.is_injected() {
                    return Ok(txn.results(succeeded, replies));
                }
                steps().zip(&replies).try_for_each(|(step, reply)| step.check_reply(reply))?;
                replies
            }
        };
        Ok(txn.results(succeeded, replies))
    }

    /// Estimates [`Self::rehearse`] in the unit of [`Budget`](crate::Budget). Undoing takes as long as the writes.
    pub(crate) fn rehearsal_cost(&self, txn: &Txn, succeeded: bool, now_ms: u64) -> u64 {
        let cost = |(batch, _): (Batch, _)| batch.estimate(self.keyspace(), now_ms, u64::MAX).saturating_mul(2);
        txn.batch(succeeded).map_or(0, cost)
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
