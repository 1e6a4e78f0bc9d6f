//! The two tasks of tiered storage in one *group*, that is one replicated log. A *visit* does the work that is due, and
//! ends. `shell.rs` starts one after the other. The queue says what is due, and its module `tier` has the rules.
//!
//! | task | runs on | does |
//! |---|---|---|
//! | `lead.rs` | the leader | keeps the prefix, deletes and uploads |
//! | `check.rs` | every member that has the group | reads objects back, releases their local copies, and audits |
//!
//! An *object* in the bucket has batches of one topic. The group's *prefix* says which objects are its own, and the
//! bucket has the prefix's *token*.

mod check;
mod lead;

use triune_member::api::Call;
use triune_transport::GroupId;

pub use self::check::CheckVisit;
pub use self::lead::TierVisit;
use super::task::{Next, Outcome, Output, TaskError};
use crate::store::{Op, QueueReply};
use crate::tier::{self, PrefixOwnership, Registration};

/// The member that visits a group.
#[derive(Clone, Copy, Debug)]
pub struct Visitor {
    /// The cluster's ID. A restored cluster has a new one.
    pub cluster_id: u64,
    /// The group that is visited.
    pub group: GroupId,
    /// The member's ordinal, which stays when its disk is replaced.
    pub ordinal: u32,
    /// The member's disk ID.
    pub disk: u64,
    /// A number for the member's data directory that a copy of its files does not have.
    pub directory: u64,
    /// Whether no other member has a replica of the group.
    pub is_alone: bool,
}

impl Visitor {
    fn registration(self) -> Registration {
        let Self { cluster_id, group, disk, directory, is_alone, .. } = self;
        Registration { prefix: format!("{cluster_id:016x}/{}/", group.0), disk, directory, is_alone }
    }

    /// Returns the member's ordinal if it must leave the check of its own puts to another member.
    fn reader(self) -> Option<u32> {
        (!self.is_alone).then_some(self.ordinal)
    }
}

fn write(op: tier::Op) -> Call {
    Call::write(Op::Tier(op))
}

fn get_token(ownership: &PrefixOwnership) -> Next {
    Next::Get { key: ownership.token_key(), bytes: 0..PrefixOwnership::TOKEN_BYTES }
}

/// Takes the bytes from the outcome of [`Next::Get`]. Returns `None` if the object is missing.
fn bytes_in(outcome: Outcome) -> Result<Option<bytes::Bytes>, TaskError> {
    match outcome? {
        Output::Object(bytes) => Ok(bytes),
        _ => Err(TaskError::UnexpectedReply),
    }
}

/// Takes the token from the outcome of [`get_token`], if the bucket has one.
fn token_in(outcome: Outcome) -> Result<Option<String>, TaskError> {
    Ok(bytes_in(outcome)?.map(|bytes| String::from_utf8_lossy(&bytes).into()))
}

/// Takes the result of a logged operation from its outcome. Each variant of [`tier::Op`] says what that is.
fn result_in(outcome: Outcome) -> Result<Option<String>, TaskError> {
    match outcome? {
        Output::Reply(QueueReply::Tiered(result)) => Ok(result),
        _ => Err(TaskError::UnexpectedReply),
    }
}

/// Logs a failure. Only a refusal is a warning: the other errors are routine, or were logged where they happened.
fn report(error: &TaskError, what: &str) {
    match error {
        TaskError::Refused(reason) => tracing::warn!(%reason, "{what}; it will be retried"),
        reason => tracing::debug!(%reason, "{what}; it will be retried"),
    }
}
