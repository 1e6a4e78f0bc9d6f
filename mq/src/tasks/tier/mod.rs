//! The two tasks of tiered storage. Each visit of a group does the work that is due, and ends. The rules are in
//! [`crate::tier`].
//!
//! | task | runs on | does |
//! |---|---|---|
//! | [`update_bucket`] | the leader | proves the group's [`PrefixOwnership`], deletes and uploads |
//! | [`check_bucket`] | every replica | reads objects back, releases their local copies, and audits |

mod check;
mod lead;

use triune_transport::GroupId;

pub use self::check::check_bucket;
pub use self::lead::update_bucket;
use super::io::{TaskError, TaskIo};
use crate::tier::{PrefixOwnership, Registration};

/// Whether a visit has left work for the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backlog {
    /// The next visit can wait for its interval.
    Empty,
    /// The visit has made progress, and the next one should start immediately.
    Pending,
}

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
    /// A fingerprint of the member's data directory, which differs in a copy of its files.
    pub directory: u64,
    /// Whether no other member has a replica of the group.
    pub is_alone: bool,
}

impl Visitor {
    fn registration(self) -> Registration {
        let Self { cluster_id, group, disk, directory, is_alone, .. } = self;
        Registration { prefix: format!("{cluster_id:016x}/{}/", group.0), disk, directory, is_alone }
    }

    /// Returns the member's ordinal if it must leave the check of its own uploads to another member.
    fn reader(self) -> Option<u32> {
        (!self.is_alone).then_some(self.ordinal)
    }
}

/// Reads the group's token, if the bucket has one.
///
/// An unknown token makes the group abandon its objects permanently, so it counts only if a second read agrees. A
/// checksum would not do: a token that is corrupt in the bucket would then stop all uploads until an operator acts.
async fn get_token(io: &impl TaskIo, ownership: &PrefixOwnership) -> Result<Option<String>, TaskError> {
    let token = read_token(io, ownership).await?;
    let is_unknown = token.as_ref().is_some_and(|token| !ownership.has_issued(token));
    if is_unknown && read_token(io, ownership).await? != token {
        return Err(TaskError::Outdated);
    }
    Ok(token)
}

async fn read_token(io: &impl TaskIo, ownership: &PrefixOwnership) -> Result<Option<String>, TaskError> {
    let bytes = io.get_object(ownership.token_key(), 0..PrefixOwnership::TOKEN_BYTES).await?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into()))
}
