//! The state of a connection's first unanswered command: what it waits for, and what it keeps between attempts.
//!
//! A handler that has to wait starts a call and returns [`Stop::Wait`]. `calls` has the transitions.
//!
//! ```text
//!           ┌─ a handler starts a call ─▶ any other state ─┐
//! Ready ◀───┴─────── the call ends, and the command is dispatched again or has its reply
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use triune_member::Stages;
use triune_transport::{GroupId, Nanos};

use super::route::Route;
use crate::messages::{Reply, Report, UserResult};
use crate::{Command, Splices};

/// What the command waits for. Every state but the first has the number of its call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Progress {
    /// Nothing: it is running or about to, or there is no command.
    #[default]
    Ready,
    /// A reachable leader, or an update about slots. Nothing has been sent.
    AwaitsLeader(u64),
    /// Capacity in the link to the leader. Nothing has been sent, but the wait is normal backpressure.
    AwaitsLink(u64),
    /// The reply of the group's leader.
    AtLeader(Sent),
    /// A group's log, or the application for a commit across stores.
    InLog(Sent),
    /// An element at a key.
    AwaitsElement(u64),
    /// The user table, or the check of a password.
    AwaitsUsers(u64),
    /// The end of `CLIENT PAUSE`.
    Paused(u64),
}

/// A request in flight to the leader or the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sent {
    pub(super) call: u64,
    pub(super) writes: bool,
    /// The bytes of commands and watched keys that were copied into the request.
    pub(super) bytes: usize,
}

/// What a connection's current command keeps from one attempt to the next.
#[derive(Debug, Default)]
pub(crate) struct PendingCommand {
    pub(super) kind: CommandKind,
    /// The group that the call goes to.
    pub(super) group: GroupId,
    /// The value of `Router::routing_updates` when the last call began. It counts changes of slots and released locks.
    pub(super) routed_at: u64,
    /// The value of `routed_at` for a call that the group rejected, because a slot has moved or a key is locked. The
    /// command waits until the router's count differs from it.
    pub(super) rejected_at: Option<u64>,
    pub(super) gathered: GatheredReplies,
    /// When the first call began.
    pub(super) started_at: Option<Nanos>,
    /// The time that its calls have spent in the log.
    pub(super) stages: Stages,
    /// Like `started_at`, but restarted when a blocked command loses its leader.
    pub(super) waiting_since: Option<Nanos>,
    /// Whether the command has waited for too long, so that its next attempt is rejected.
    pub(super) overdue: bool,
    /// Whether this write, or a part of it, may have run. It can then not be rejected, because an error means no
    /// effect.
    pub(super) in_doubt: bool,
    /// Whether the leader of an earlier attempt may have delivered the command's messages.
    pub(super) may_have_published: bool,
    /// Set if the command waits when it finds nothing.
    pub(super) blocking: Option<Blocking>,
    pub(super) stage: Stage,
    /// Set by the code that denies the command, for the audit log.
    pub(super) denied: Option<AccessDenied>,
    /// The size of the input, for `CLIENT LIST`. The buffer is taken out of a connection while it runs a command.
    pub(super) input_bytes: usize,
    /// Whether the command can do without the result, and so waits only briefly.
    pub(super) optional: bool,
    /// Whether the command must not share a batch with the following ones.
    pub(super) needs_own_batch: bool,
    /// Whether the next request to the log may be joined with those of other connections.
    pub(super) may_share: bool,
    /// Whether the reply is written, but must not be sent until the leaders have confirmed the command's messages. For
    /// example, `SUBSCRIBE` is confirmed to the client only when they know the subscription.
    pub(super) withholds_output: bool,
    /// Published messages that follow the reply, because the command may have caused them.
    pub(super) messages: Vec<u8>,
    /// Set if the command's batch has scripts.
    pub(super) script: Option<Box<Attempts>>,
    /// What those scripts have done. It is recorded after the command itself.
    pub(super) reports: Vec<Report>,
}

/// How a [`PendingCommand`] is being executed, with the state that only this kind needs.
#[derive(Debug, Default)]
pub(crate) enum CommandKind {
    /// The handler runs again after each call, and builds its reply from [`GatheredReplies`].
    #[default]
    Single,
    /// One or more commands whose replies go straight to the client.
    Pipeline(SentPipeline),
    /// Pipelined transactions that share one request to the log.
    Transactions(Vec<Unit>),
    /// A transaction across stores or groups. It keeps that plan even if slots move.
    Commit {
        /// The argument of its first `TXN.TRACE`.
        traceparent: Option<Bytes>,
    },
    /// `AUTH`, `HELLO` or `ACL`, with the user table's result for its handler.
    Users(UserResult),
}

/// The commands of a pipeline in flight.
#[derive(Debug, Default)]
pub(crate) struct SentPipeline {
    /// Where each command is in the connection's input. The first is at the start, and `reordering` can leave gaps.
    pub(super) ranges: Vec<Range<usize>>,
    /// The number of commands that can take long.
    pub(super) slow_commands: usize,
    /// Whether the commands are `FILL.GET`.
    pub(super) has_fills: bool,
    /// The large strings of the replies, on their way from the log's result to the output.
    pub(super) splices: Splices,
}

/// The results of a command's earlier calls.
#[derive(Debug, Default)]
pub(crate) struct GatheredReplies {
    /// The group is set if the command queries several.
    pub(super) replies: Vec<(Route, Option<GroupId>, Reply)>,
    /// The generation of the slot map, if the replies depend on it.
    pub(super) generation: Option<u64>,
    /// Set while the command queries one of several groups.
    one_of_several: Option<(Route, GroupId)>,
}

/// A transaction, or a single command, that `transactions` has sent as one section of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unit {
    /// Its size in the connection's input, with `MULTI` and `EXEC`.
    pub(super) input_bytes: usize,
    /// The number of its commands, without those two.
    pub(super) commands: usize,
    pub(super) is_transaction: bool,
}

/// The state of a command that waits when it finds nothing, such as `BLPOP`.
#[derive(Debug, Default)]
pub(crate) struct Blocking {
    /// Whether an attempt has found nothing.
    pub(super) has_blocked: bool,
    /// The request that the command has chosen for its later attempts, or empty.
    pub(super) rewritten: Vec<u8>,
    /// Whether something has changed since the last attempt began. If that finds nothing, the next one follows
    /// immediately.
    pub(super) signalled: bool,
    /// Whether it is awake only because an older waiter has left without a reply. Its attempt will probably find nothing.
    pub(super) is_checking: bool,
    /// Whether an attempt has run and brought the reply.
    pub(super) is_answered: bool,
    /// The reply that `CLIENT UNBLOCK` has chosen.
    pub(super) unblocked: Option<Bytes>,
}

/// Why a command was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessDenied {
    /// The client is not logged in, or its credentials are invalid.
    Unauthenticated,
    /// The user lacks a permission.
    Unauthorized,
}

/// A command's progress on its client's member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Stage {
    /// The command is not checked yet. An error now counts as a rejection.
    #[default]
    Received,
    /// The command has passed its checks. It is recorded in the statistics when it has its reply.
    Admitted(&'static Command),
    /// The command is in the statistics already, or `EXEC` will put it there.
    Recorded,
}

/// What a member keeps between the attempts at one batch with scripts.
#[derive(Debug)]
pub(crate) struct Attempts {
    pub(super) group: GroupId,
    /// The number of the first call, which identifies the command in all attempts.
    pub(super) serial: u64,
    pub(super) began_ms: u64,
    /// Whether the leader has requested the sources of the scripts.
    pub(super) sends_sources: bool,
    /// Whether a leader has reported one of the scripts as busy.
    pub(super) was_busy: bool,
    /// Whether the leader has said, during `CLIENT PAUSE WRITE`, that a script may write.
    pub(super) may_write: bool,
}

/// The replies to the commands that `reordering` has run before their turn. There is at most one batch of each group.
#[derive(Debug, Default)]
pub(crate) struct EarlyReplies {
    /// By the offset of the command in all that the client has sent.
    pub(super) by_position: BTreeMap<u64, EarlyReply>,
    /// The size of all replies, with their splices.
    pub(super) bytes: usize,
}

/// The reply to one command in [`EarlyReplies`].
#[derive(Debug)]
pub(super) struct EarlyReply {
    /// The size of the command in the input.
    pub(super) input_bytes: usize,
    pub(super) bytes: Vec<u8>,
    pub(super) splices: Splices,
}

/// Why a handler has not written a reply.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The handler has started a call, or closed the connection.
    Wait,
    /// The text for the client, without the leading `-`.
    Error(Vec<u8>),
}

impl Progress {
    pub(super) fn call(self) -> Option<u64> {
        match self {
            Self::Ready => None,
            Self::AtLeader(sent) | Self::InLog(sent) => Some(sent.call),
            Self::AwaitsLeader(call)
            | Self::AwaitsLink(call)
            | Self::AwaitsElement(call)
            | Self::AwaitsUsers(call)
            | Self::Paused(call) => Some(call),
        }
    }

    #[inline]
    pub(super) fn is_ready(self) -> bool {
        matches!(self, Self::Ready)
    }

    pub(super) fn waits_to_send(self) -> bool {
        matches!(self, Self::AwaitsLeader(_) | Self::AwaitsLink(_))
    }
}

impl EarlyReplies {
    /// An estimate of their memory.
    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.by_position.len() * size_of::<(u64, EarlyReply)>()
    }
}

impl PendingCommand {
    /// Whether the command, or a part of it, has taken effect and can no longer be rejected.
    pub(super) fn has_run(&self) -> bool {
        !self.gathered.replies.is_empty() || matches!(self.kind, CommandKind::Users(_)) || self.withholds_output
    }

    /// The size of the input up to the last command that the reply to the call will answer. O(transactions).
    pub(super) fn sent_input_bytes(&self) -> usize {
        match &self.kind {
            CommandKind::Pipeline(pipeline) => pipeline.ranges.last().map_or(0, |last| last.end),
            CommandKind::Transactions(units) => units.iter().map(|unit| unit.input_bytes).sum(),
            CommandKind::Single | CommandKind::Commit { .. } | CommandKind::Users(_) => 0,
        }
    }

    /// The number of commands in a [`CommandKind::Pipeline`], and 0 for other kinds.
    pub(super) fn pipeline_len(&self) -> usize {
        if let CommandKind::Pipeline(pipeline) = &self.kind { pipeline.ranges.len() } else { 0 }
    }

    pub(super) fn is_commit(&self) -> bool {
        matches!(self.kind, CommandKind::Commit { .. })
    }

    pub(super) fn traceparent(&self) -> Option<&[u8]> {
        if let CommandKind::Commit { traceparent } = &self.kind { traceparent.as_deref() } else { None }
    }

    /// Makes the next request on this route use the reply of this group only.
    pub(super) fn select_reply(&mut self, route: Route, group: GroupId) {
        self.gathered.one_of_several = Some((route, group));
    }

    /// Drops the replies of several groups if slots have moved between them.
    pub(super) fn check_generation(&mut self, current: u64) {
        if self.gathered.generation.is_some_and(|generation| generation != current) {
            self.gathered.generation = None;
            self.gathered.replies = Vec::new();
            self.gathered.one_of_several = None;
        }
    }

    /// The group that the command is querying, if it queries several on this route.
    pub(super) fn selected(&self, route: Route) -> Option<GroupId> {
        self.gathered.one_of_several.filter(|(of, _)| *of == route).map(|(_, group)| group)
    }

    /// The result of the request that the command is making on this route, if it has arrived.
    pub(super) fn reply(&self, route: Route) -> Option<&Reply> {
        self.gathered
            .replies
            .iter()
            .find(|(of, group, _)| (*of, *group) == (route, self.selected(route)))
            .map(|(.., reply)| reply)
    }

    /// Restarts the time limits after `CLIENT PAUSE`. Only the timeout of a blocking command continues during a pause,
    /// so such a command keeps its `started_at`.
    pub(super) fn forget_wait(&mut self) {
        if !self.is_blocking() {
            self.started_at = None;
        }
        self.waiting_since = None;
    }

    pub(super) fn is_blocking(&self) -> bool {
        self.blocking.is_some()
    }

    pub(super) fn has_blocked(&self) -> bool {
        self.blocking.as_ref().is_some_and(|blocking| blocking.has_blocked)
    }

    pub(super) fn is_signalled(&self) -> bool {
        self.blocking.as_ref().is_some_and(|blocking| blocking.signalled)
    }

    pub(super) fn signal(&mut self) {
        if let Some(blocking) = &mut self.blocking {
            blocking.signalled = true;
        }
    }

    /// Replaces a blocking command with `request` for its later attempts. An empty one changes nothing.
    pub(super) fn rewrite(&mut self, request: &[u8]) {
        if let Some(blocking) = self.blocking.as_mut().filter(|_| !request.is_empty()) {
            blocking.rewritten = request.to_vec();
            blocking.has_blocked = true;
        }
    }
}

impl<T: AsRef<[u8]>> From<T> for Stop {
    fn from(error: T) -> Self {
        Self::Error(error.as_ref().to_vec())
    }
}
