//! A transaction: its branches, their votes and its outcome.

use bytes::Bytes;
use triune_transport::NodeId;

use super::TxnId;

/// How a transaction ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Outcome {
    /// No participant applies its branch.
    Abort,
    /// Every participant applies its branch.
    Commit,
}

impl Outcome {
    pub(crate) const fn commit_if(is_commit: bool) -> Self {
        if is_commit { Self::Commit } else { Self::Abort }
    }
}

/// What a participant promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Vote {
    /// The participant will not commit.
    No,
    /// The participant is prepared: it can commit or abort, even after a crash.
    Yes,
    /// The participant changed nothing and does not need the outcome.
    ReadOnly,
}

/// The data that a resource needs to restore a prepared branch after a crash. It shares the participant's forced write.
/// Empty if the resource has its own log.
pub type Redo = Bytes;

/// The work of one participant in a transaction, as in XA.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Branch {
    /// The participant that executes the branch.
    pub node: NodeId,
    /// The work, in the resource's own encoding.
    pub body: Bytes,
}

/// A transaction to execute. Retrying a request with the same id does not execute it again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The application assigns [`TxnId::incarnation`] and [`TxnId::seq`].
    pub txn: TxnId,
    /// One branch per participant.
    pub branches: Vec<Branch>,
}
