//! The state of a connection's first unanswered command.
//!
//! ```text
//!           ┌─ a handler starts a call ─▶ any other state ─┐
//! Ready ◀───┴─────── the call ends, and the command is dispatched again or has its reply
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_transport::{GroupId, Nanos};

use crate::memory::messages::{Reply, Report, UserResult};
use crate::{Batch, Class, Command};

/// What the command waits for. Every state but the first has the number of its call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Progress {
    /// Nothing: it is running or about to, or there is no command.
    #[default]
    Ready,
    /// A reachable leader, or news about slots. Nothing has been sent.
    AwaitsLeader(u64),
    /// Room in the link to the owner. Nothing has been sent, but the wait is part of normal service.
    AwaitsLink(u64),
    AtOwner(Sent),
    /// A group's log, or the embedder for a commit across stores.
    InLog(Sent),
    /// An element at a durable key.
    AwaitsElement(u64),
    /// The user table, or the check of a password.
    AwaitsUsers(u64),
    /// The end of `CLIENT PAUSE`.
    Paused(u64),
}

/// A request that the owner or the log has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sent {
    pub(super) call: u64,
    pub(super) writes: bool,
    /// The size of their copy.
    pub(super) bytes: usize,
}

/// What that command keeps from one attempt to the next.
#[derive(Debug, Default)]
pub(crate) struct PendingCommand {
    /// Where the call goes.
    pub(super) group: GroupId,
    /// For each group that has given one of `replies`, its term at that time.
    pub(super) epochs: BTreeMap<GroupId, u64>,
    /// The server's count of slot updates when the last call began, and when one began that went to the wrong group.
    pub(super) routed_at: u64,
    pub(super) misrouted_at: Option<u64>,
    /// The generation of the map for which `replies` were gathered, if they depend on it.
    pub(super) generation: Option<u64>,
    /// The input sizes of the commands in the call, if their replies go straight to the client.
    pub(super) pipeline: Vec<usize>,
    /// The results of earlier calls. The group is set if the command asks several.
    pub(super) replies: Vec<(Class, Option<GroupId>, Reply)>,
    /// Set while the command asks one of several groups.
    one_of_several: Option<(Class, GroupId)>,
    pub(super) from_users: Option<UserResult>,
    pub(super) started_at: Option<Nanos>,
    /// Like `started_at`, but restarted when a blocked command loses its owner.
    pub(super) held_since: Option<Nanos>,
    /// The hold limit has passed.
    pub(super) overdue: bool,
    /// This write, or a part of it, may have run.
    pub(super) in_doubt: bool,
    /// Set if the command waits when it finds nothing.
    pub(super) blocking: Option<Blocking>,
    pub(super) stage: Stage,
    /// For `CLIENT LIST`: a connection does not hold its input while it runs a command.
    pub(super) input_bytes: usize,
    /// The commands in `pipeline` that can take long.
    pub(super) slow_commands: usize,
    /// The command can do without the result and waits only briefly.
    pub(super) optional: bool,
    /// The command must not share a batch with the following ones.
    pub(super) travels_alone: bool,
    /// The next request to the log may be joined with those of other connections.
    pub(super) may_share: bool,
    pub(super) withholds_output: bool,
    /// Published messages that follow the reply, because the command may have caused them.
    pub(super) messages: Vec<u8>,
    /// It has gone to the embedder. It keeps that plan even if slots move.
    pub(super) is_commit: bool,
    pub(super) script: Option<Box<Attempts>>,
    pub(super) reports: Vec<Report>,
}

#[derive(Debug, Default)]
pub(crate) struct Blocking {
    /// An attempt has found nothing.
    pub(super) has_blocked: bool,
    /// The request that the command has chosen for its later attempts, or empty.
    pub(super) rewritten: Vec<u8>,
    /// Something has changed during the attempt in flight. If that finds nothing, the next one follows at once.
    pub(super) signalled: bool,
    /// The reply that `CLIENT UNBLOCK` has chosen.
    pub(super) unblocked: Option<Bytes>,
}

/// How far a command has come at its client's member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Stage {
    /// An error now is a rejection.
    #[default]
    Received,
    Admitted(&'static Command),
    /// It was recorded already, or `EXEC` will do that.
    Recorded,
}

/// What a member keeps between the attempts at one batch with scripts.
#[derive(Debug)]
pub(crate) struct Attempts {
    pub(super) class: Class,
    pub(super) group: GroupId,
    pub(super) serial: u64,
    pub(super) began_ms: u64,
    pub(super) sends_sources: bool,
    pub(super) was_busy: bool,
    /// The owner has said so during a pause.
    pub(super) may_write: bool,
}

/// Writes whose owner's term ended before they were answered. They run again unless their effects have survived.
#[derive(Debug, Default)]
pub(crate) struct Doubts {
    pub(super) calls: Vec<u64>,
    /// At most this many of the next commands were in those calls.
    pub(super) commands: usize,
}

/// Why a handler has not written a reply.
#[derive(Debug)]
pub(crate) enum Stop {
    Wait,
    /// The text for the client, without the leading `-`.
    Error(Vec<u8>),
}

impl Progress {
    pub(super) fn call(self) -> Option<u64> {
        match self {
            Self::Ready => None,
            Self::AtOwner(sent) | Self::InLog(sent) => Some(sent.call),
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

impl Sent {
    pub(super) fn new(call: u64, writes: bool, batch: Option<&Batch>) -> Self {
        let size =
            |batch: &Batch| batch.commands.len() + batch.watches.iter().map(|watch| watch.key.len()).sum::<usize>();
        Self { call, writes, bytes: batch.map_or(0, size) }
    }
}

impl PendingCommand {
    /// Whether the command, or a part of it, has taken effect and can no longer be refused.
    pub(super) fn has_run(&self) -> bool {
        !self.replies.is_empty() || self.from_users.is_some() || self.withholds_output
    }

    /// Makes the next request of this class use the reply of this group only.
    pub(super) fn select_reply(&mut self, class: Class, group: GroupId) {
        self.one_of_several = Some((class, group));
    }

    /// Drops the replies of several groups if slots have moved between them.
    pub(super) fn check_generation(&mut self, current: u64) {
        if self.generation.take_if(|generation| *generation != current).is_some() {
            (self.replies, self.one_of_several) = (Vec::new(), None);
        }
    }

    pub(super) fn selected(&self, class: Class) -> Option<GroupId> {
        self.one_of_several.filter(|(of, _)| *of == class).map(|(_, group)| group)
    }

    pub(super) fn reply(&self, class: Class) -> Option<&Reply> {
        self.replies
            .iter()
            .find(|(of, group, _)| (*of, *group) == (class, self.selected(class)))
            .map(|(.., reply)| reply)
    }

    /// A pause counts against no time limit.
    pub(super) fn forget_wait(&mut self) {
        (self.started_at, self.held_since) = (self.started_at.filter(|_| self.is_blocking()), None);
    }

    pub(super) fn is_blocking(&self) -> bool {
        self.blocking.is_some()
    }

    pub(super) fn has_blocked(&self) -> bool {
        self.blocking.as_ref().is_some_and(|blocking| blocking.has_blocked)
    }

    pub(super) fn signal(&mut self) {
        if let Some(blocking) = &mut self.blocking {
            blocking.signalled = true;
        }
    }

    pub(super) fn rewrite(&mut self, request: &[u8]) {
        if let Some(blocking) = self.blocking.as_mut().filter(|_| !request.is_empty()) {
            (blocking.rewritten, blocking.has_blocked) = (request.to_vec(), true);
        }
    }
}

impl<T: AsRef<[u8]>> From<T> for Stop {
    fn from(error: T) -> Self {
        Self::Error(error.as_ref().to_vec())
    }
}
