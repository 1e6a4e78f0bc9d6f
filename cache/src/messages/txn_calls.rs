//! The calls of a transaction's coordinator to a data group, in a form that can travel to the group's leader.
//!
//! The coordinator of `triune_txn::global` makes ordinary calls to the member, but its member may have no replica of the
//! group. So each becomes a [`TxnCall`], and a call again at the leader. The response takes the way back as a
//! [`TxnResult`].

use bytes::Bytes;
use prost::{Message, Oneof};
use triune_member::api::{AuthError, Call, Reply, RequestError};
use triune_member::store::Ops;
use triune_member::users::Principal;
use triune_transport::GroupId;
use triune_txn::global::{Branch, RetryReason, Vote};

use crate::store::txn::{StepResult, Txn};
use crate::store::{CacheReply, Finish, Op};

/// A call of a transaction's coordinator.
#[derive(Clone, PartialEq, Message)]
pub struct TxnCall {
    /// The user whose permissions the call needs. `None` has all permissions.
    #[prost(message, optional, tag = "1")]
    principal: Option<Principal>,
    #[prost(oneof = "CallBody", tags = "2, 3, 4")]
    body: Option<CallBody>,
}

#[derive(Clone, PartialEq, Oneof)]
enum CallBody {
    #[prost(message, tag = "2")]
    Prepare(Txn),
    #[prost(message, tag = "3")]
    Finish(Finish),
    /// A whole transaction that needs no other group.
    #[prost(message, tag = "4")]
    Commit(Txn),
}

impl TxnCall {
    /// Returns the call's group and the call.
    ///
    /// # Panics
    /// If `call` is not one that a coordinator makes for the cache's share in a data group.
    pub fn new(call: Call) -> (GroupId, Self) {
        let (principal, call) = match call {
            Call::By { principal, call } => (Some(principal), *call),
            call => (None, call),
        };
        let (group, body) = match call {
            Call::Write { group, ops: Ops::One(op) } => match op.take() {
                Some(Op::Txn(txn)) => (group, CallBody::Prepare(txn)),
                Some(Op::Finish(finish)) => (group, CallBody::Finish(finish)),
                other => unreachable!("{other:?} is not a phase of a transaction"),
            },
            Call::Write { group, ops: Ops::All(mut ops) } => match ops.pop().and_then(|op| op.take()) {
                Some(Op::Txn(txn)) if ops.is_empty() => (group, CallBody::Commit(txn)),
                _ => unreachable!("only group 0 decides for several stores"),
            },
            other => unreachable!("{other:?} is not for a group"),
        };
        (group, Self { principal, body: Some(body) })
    }

    /// Reverses [`Self::new`].
    pub(crate) fn into_call(self, group: GroupId) -> Call {
        let call = match self.body.expect("a call is checked on arrival") {
            CallBody::Prepare(txn) => Call::write(Op::Txn(txn)),
            CallBody::Finish(finish) => Call::write(Op::Finish(finish)),
            CallBody::Commit(txn) => Call::Write { group, ops: Ops::All(vec![Op::Txn(txn).into()]) },
        };
        match self.principal {
            Some(principal) => call.in_group(group).by(principal),
            None => call.in_group(group),
        }
    }

    pub(super) fn is_valid(&self) -> bool {
        self.body.is_some()
    }

    /// Whether the call releases the keys of a transaction.
    pub(crate) fn is_finish(&self) -> bool {
        matches!(self.body, Some(CallBody::Finish(_)))
    }
}

/// The response to a [`TxnCall`].
#[derive(Clone, PartialEq, Message)]
pub struct TxnResult {
    /// After a whole transaction, whether its compares held.
    #[prost(bool, optional, tag = "1")]
    succeeded: Option<bool>,
    /// `None` if the operation has no result.
    #[prost(oneof = "ResultBody", tags = "2, 3, 5")]
    body: Option<ResultBody>,
}

#[derive(Clone, PartialEq, Oneof)]
enum ResultBody {
    #[prost(message, tag = "2")]
    Vote(WireVote),
    #[prost(message, tag = "3")]
    Steps(Steps),
    #[prost(message, tag = "5")]
    Error(WireError),
}

#[derive(Clone, PartialEq, Message)]
struct Steps(#[prost(message, repeated, tag = "1")] Vec<StepResult>);

impl From<Result<Reply, RequestError>> for TxnResult {
    fn from(result: Result<Reply, RequestError>) -> Self {
        let (succeeded, reply) = match result {
            Ok(Reply::Commit { succeeded, mut replies }) => (Some(succeeded), replies.pop()),
            Ok(reply) => (None, Some(reply)),
            Err(error) => return Self { succeeded: None, body: Some(ResultBody::Error(error.into())) },
        };
        let body = match reply.and_then(Reply::downcast) {
            Some(CacheReply::Vote(vote)) => Some(ResultBody::Vote(vote.into())),
            Some(CacheReply::Txn(steps)) => Some(ResultBody::Steps(Steps(steps))),
            _ => None,
        };
        Self { succeeded, body }
    }
}

impl TxnResult {
    pub(crate) fn into_result(self) -> Result<Reply, RequestError> {
        let Self { succeeded, body } = self;
        let reply = Reply::of(match body {
            Some(ResultBody::Vote(vote)) => CacheReply::Vote(vote.into()),
            Some(ResultBody::Steps(Steps(steps))) => CacheReply::Txn(steps),
            Some(ResultBody::Error(error)) => return Err(error.into()),
            None => CacheReply::Done,
        });
        Ok(match succeeded {
            Some(succeeded) => Reply::Commit { succeeded, replies: vec![reply] },
            None => reply,
        })
    }
}

/// A [`Vote`].
#[derive(Clone, PartialEq, Message)]
struct WireVote {
    #[prost(uint64, tag = "1")]
    serial: u64,
    #[prost(bool, tag = "2")]
    compares_hold: bool,
    #[prost(message, optional, tag = "3")]
    success_veto: Option<WireError>,
    #[prost(message, optional, tag = "4")]
    failure_veto: Option<WireError>,
    #[prost(bytes = "bytes", optional, tag = "5")]
    results: Option<Bytes>,
}

impl From<Vote> for WireVote {
    fn from(Vote { serial, compares_hold, vetoes, results }: Vote) -> Self {
        let veto = |branch| vetoes.iter().find(|(vetoed, _)| *vetoed == branch).map(|(_, error)| error.clone().into());
        Self {
            serial,
            compares_hold,
            success_veto: veto(Branch::Success),
            failure_veto: veto(Branch::Failure),
            results,
        }
    }
}

impl From<WireVote> for Vote {
    fn from(WireVote { serial, compares_hold, success_veto, failure_veto, results }: WireVote) -> Self {
        let vetoes = [(Branch::Success, success_veto), (Branch::Failure, failure_veto)];
        let vetoes = vetoes.into_iter().filter_map(|(branch, error)| Some((branch, error?.into()))).collect();
        Self { serial, compares_hold, vetoes, results }
    }
}

/// A [`RequestError`]. One that a coordinator and its clients do not distinguish arrives as `Invalid`, with its text.
#[derive(Clone, PartialEq, Message)]
struct WireError {
    #[prost(oneof = "ErrorBody", tags = "1, 2, 3, 4, 5")]
    body: Option<ErrorBody>,
}

#[derive(Clone, PartialEq, Oneof)]
enum ErrorBody {
    /// A position in [`plain_errors`].
    #[prost(uint32, tag = "1")]
    Plain(u32),
    #[prost(string, tag = "2")]
    Invalid(String),
    #[prost(string, tag = "3")]
    Exhausted(String),
    #[prost(string, tag = "4")]
    Denied(String),
    #[prost(message, tag = "5")]
    TooLarge(Size),
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Size {
    #[prost(uint64, tag = "1")]
    bytes: u64,
    #[prost(uint64, tag = "2")]
    bytes_max: u64,
}

impl From<RequestError> for WireError {
    fn from(error: RequestError) -> Self {
        use RequestError::{Ended, NeverProposed, NoLeader, NotHosted, NotLeader, Stopped};

        // These describe the leader's member, and not the coordinator's, which can retry at the next leader.
        let error = match error {
            NoLeader | NotLeader | NotHosted(_) | NeverProposed | Stopped => RetryReason::NoLeader.into(),
            Ended => RequestError::Unknown,
            error => error,
        };
        let body = match (plain_errors().iter().position(|plain| *plain == error), error) {
            (Some(position), _) => ErrorBody::Plain(position as u32),
            (_, RequestError::Exhausted(text)) => ErrorBody::Exhausted(text.into()),
            (_, RequestError::Denied(text)) => ErrorBody::Denied(text.into()),
            (_, RequestError::TooLarge { bytes, bytes_max }) => {
                ErrorBody::TooLarge(Size { bytes: bytes as u64, bytes_max: bytes_max as u64 })
            }
            (_, other) => ErrorBody::Invalid(other.to_string()),
        };
        Self { body: Some(body) }
    }
}

impl From<WireError> for RequestError {
    fn from(error: WireError) -> Self {
        match error.body {
            Some(ErrorBody::Plain(position)) => {
                plain_errors().into_iter().nth(position as usize).unwrap_or(Self::Unknown)
            }
            Some(ErrorBody::Invalid(text)) => Self::Invalid(text.into()),
            Some(ErrorBody::Exhausted(text)) => Self::Exhausted(text.into()),
            Some(ErrorBody::Denied(text)) => Self::Denied(text.into()),
            Some(ErrorBody::TooLarge(Size { bytes, bytes_max })) => {
                Self::TooLarge { bytes: bytes as usize, bytes_max: bytes_max as usize }
            }
            None => Self::Unknown,
        }
    }
}

/// The errors without fields. Their positions are part of the wire format, so add new ones at the end.
fn plain_errors() -> [RequestError; 15] {
    [
        RequestError::Unknown,
        RequestError::TimedOut,
        RequestError::Busy,
        RequestError::NoSpace,
        RequestError::NoMemory,
        RequestError::Corrupt,
        RetryReason::Locked.into(),
        RetryReason::Moved.into(),
        RetryReason::Stale.into(),
        RetryReason::Late.into(),
        RetryReason::NoLeader.into(),
        AuthError::PermissionDenied.into(),
        AuthError::InvalidToken.into(),
        AuthError::UserEmpty.into(),
        AuthError::Conflict.into(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forwarded(result: Result<Reply, RequestError>) -> Result<Reply, RequestError> {
        TxnResult::decode(&*TxnResult::from(result).encode_to_vec()).unwrap().into_result()
    }

    #[test]
    fn a_response_arrives_as_it_was_sent() {
        let too_large = RequestError::TooLarge { bytes: 2, bytes_max: 1 };
        let vetoes = vec![(Branch::Failure, RequestError::Exhausted("full".into()))];
        let steps = Reply::of(CacheReply::Txn(Vec::new()));
        let replies = [
            Reply::of(CacheReply::Vote(Vote { serial: 3, compares_hold: true, vetoes, results: Some(Bytes::new()) })),
            Reply::of(CacheReply::Done),
            steps.clone(),
            Reply::Commit { succeeded: false, replies: vec![steps] },
        ];
        let errors = plain_errors().into_iter().chain([too_large, RequestError::denied("read", b"key")]);
        for result in replies.into_iter().map(Ok).chain(errors.map(Err)) {
            assert_eq!(forwarded(result.clone()), result);
        }
    }

    #[test]
    fn the_end_of_the_leader_does_not_look_like_that_of_the_coordinator() {
        assert_eq!(forwarded(Err(RequestError::Stopped)), Err(RetryReason::NoLeader.into()));
        assert_eq!(forwarded(Err(RequestError::Ended)), Err(RequestError::Unknown));
    }
}
