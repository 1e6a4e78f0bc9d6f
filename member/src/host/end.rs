//! The reasons for which a member stops, and their error messages.

use std::fmt;

use triune_consensus::RecoverError;
use triune_storage::StoreError;
use triune_transport::GroupId;

use crate::error::{BoxError, StateError, with_causes};
use crate::machine::MemberError;
use crate::recovery::StartError;

/// Why a run of a member ended.
#[derive(Debug)]
pub enum End {
    /// A signal requested it.
    Stopped,
    /// A write or sync failed. The member must restart from what is on disk.
    Poisoned(String),
    /// A bug in Triune. Treated like a crash.
    Panicked(String),
    /// The state file of this group was corrupt, and has been moved aside. Start again: the member keeps its log and its
    /// vote, and repairs the state.
    CorruptState(GroupId, String),
    /// The log or the identity is corrupt. [Move the data aside](super::retire) and start again, and the member rejoins.
    Corrupt(String),
    /// The member was removed from its cluster, and its directory records that.
    Removed,
    /// The member did not start, because its cluster has removed it or does not know it. The text has the details.
    NotAMember(String),
    /// The member was removed, and its cluster has added it again. [Move the old data aside](super::retire) and start
    /// again, and it joins.
    AddedAgain,
    /// The member cannot run until the operator changes something.
    Rejected(BoxError),
}

/// How the parts of a member stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shutdown {
    /// They finish their queued work, and make accepted writes durable.
    Graceful,
    /// They write nothing more.
    Abort,
}

impl End {
    /// Creates [`Self::Rejected`] from an error, or from a message for the operator.
    pub fn rejected(error: impl Into<BoxError>) -> Self {
        Self::Rejected(error.into())
    }

    /// Turns [`Self::Corrupt`] into a fatal error if the member is `alone`: without its data, it would know no peer to
    /// rejoin.
    pub(super) fn fatal_if_alone(self, alone: bool) -> Self {
        match self {
            Self::Corrupt(reason) if alone => Self::rejected(format!(
                "the data is corrupt: {reason}. This member created its cluster alone, so the data was left in place. \
                 Restore the data directory from a backup, or start with an empty one. If members were added later, \
                 pass their peer addresses with --join to restore the data from them"
            )),
            end => end,
        }
    }
}

impl From<StartError> for End {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Disk(error) => Self::Poisoned(error.to_string()),
            error => Self::rejected(error),
        }
    }
}

impl std::error::Error for End {}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stopped => f.write_str("stopped"),
            Self::Poisoned(reason) => write!(f, "storage failed, and the member stopped writing: {reason}"),
            Self::Panicked(reason) => write!(f, "internal error (please report it): {reason}"),
            Self::Corrupt(reason) => write!(f, "the data is corrupt: {reason}"),
            Self::CorruptState(_, reason) => write!(f, "a state file is corrupt: {reason}"),
            Self::Removed => f.write_str("removed from its cluster"),
            Self::NotAMember(advice) => f.write_str(advice),
            Self::AddedAgain => f.write_str("added again after its removal"),
            Self::Rejected(error) => f.write_str(&with_causes(&**error)),
        }
    }
}

/// Classifies a failure to recover the member from its log and store.
pub(super) fn member_failed(error: &MemberError, alone: bool) -> End {
    let reason = with_causes(error);
    match error {
        MemberError::Settings(_) => End::rejected(reason),
        MemberError::State { group, source } => state_failed(*group, source),
        // The log of another protocol is intact and must not be moved aside.
        MemberError::Replica { source: RecoverError::OtherProtocol { .. }, .. } => End::rejected(reason),
        MemberError::Replica { source: RecoverError::Faulty { .. }, .. } => unrepairable(&reason),
        MemberError::Replica { .. } => End::Corrupt(reason).fatal_if_alone(alone),
    }
}

/// Classifies a failure to read the state of a group.
pub(super) fn state_failed(group: GroupId, error: &StateError) -> End {
    let reason = format!("group {group}: {}", with_causes(error));
    match error {
        // The data is intact, but has another format. This can first show in any group: group 0 may be flushed later
        // than the others, so its own rows need not have the new cluster version yet.
        StateError::Newer { .. } | StateError::Older(_) => End::rejected(reason),
        StateError::Store(StoreError::Disk(_) | StoreError::Poisoned) => End::Poisoned(reason),
        _ => End::CorruptState(group, reason),
    }
}

/// The exit reason of a member whose log is corrupt, while the others have no quorum that would repair or replace it.
pub(super) fn unrepairable(reason: &str) -> End {
    End::rejected(format!(
        "{reason}. The other members cannot elect a leader to repair it, so the data was left in place. Stop a member \
         with intact data, run `triune recover --force-new-cluster` there, and add this member again with an empty \
         directory. If no member has intact data, restore the data directory from a backup"
    ))
}
