//! The interface between the queue's background tasks and whatever runs them.
//!
//! A [`Task`] is a pure state machine for the work in one *group*, that is one replicated log. It does one thing at a
//! time: each step takes the outcome of the previous action and returns the next one. In the server, `shell.rs`
//! performs the actions. In the simulator, the test does, so both run the same decisions.
//!
//! ```text
//! step(now, outcome) ──▶ Next ──▶ call the member, read records, use the bucket, or pause ──▶ outcome ──▶ step …
//! ```
//!
//! A task keeps nothing that must survive. It may be dropped between any two steps, and a new one starts over.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use triune_member::api::{Call, Refusal, Time};
use triune_transport::GroupId;

use crate::store::QueueReply;

/// Background work in one group, as a state machine without I/O.
pub trait Task: Send + 'static {
    /// Takes the outcome of the last action, and returns the next one. The first step takes [`Output::None`].
    ///
    /// # Panics
    /// If it is called again after [`Next::Done`].
    fn step(&mut self, now: Now, outcome: Outcome) -> Next;

    /// Does the reading that [`Next::Read`] asked for. It may block on segment files, or compute for a while.
    fn read(&mut self);
}

/// What the member knows at the moment of a step.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The cluster's time, or `None` until the member has learned it.
    pub time: Option<Time>,
    /// Whether the member leads the task's group. It only saves duplicate work, so it may be out of date.
    pub is_leader: bool,
}

/// The action that a task asks for.
#[derive(Debug)]
pub enum Next {
    /// Send this call to the member.
    Call(Call),
    /// Call [`Task::read`] on a thread that may block.
    Read,
    /// Store an object in the bucket.
    Put {
        /// The object's name.
        key: String,
        /// The object's bytes.
        object: Bytes,
    },
    /// Read a part of an object from the bucket itself, and not from a cache.
    Get {
        /// The object's name.
        key: String,
        /// Which of its bytes to read.
        bytes: Range<u64>,
    },
    /// Tell the operator what a check of the bucket has found.
    Report(Finding),
    /// Delete the object with this key from the bucket. It need not exist.
    Delete(String),
    /// Wait for this long.
    Pause(Duration),
    /// The task has ended.
    Done {
        /// Whether work is left, so that the next task should start without a pause.
        has_backlog: bool,
    },
}

/// Something about the bucket that an operator must know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// An object that is in use is missing or damaged.
    Lost {
        /// The object's name.
        key: String,
    },
    /// The group's token is missing, so this member sees another bucket than the one that has the group's objects.
    WrongBucket {
        /// The name of the token's object.
        key: String,
    },
    /// The cluster is a copy or has one, so the group has abandoned its prefix.
    Copied {
        /// The start of the keys of the objects that will never be deleted.
        prefix: String,
    },
}

/// The result of an action.
pub type Outcome = Result<Output, TaskError>;

/// What an action that has succeeded returns.
#[derive(Debug)]
pub enum Output {
    /// The action returns nothing.
    None,
    /// The queue's reply to [`Next::Call`].
    Reply(QueueReply),
    /// The bytes for [`Next::Get`], or `None` if the object is missing or too short.
    Object(Option<Bytes>),
}

/// Why a task cannot go on with a piece of work. A later attempt starts that piece again.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum TaskError {
    /// The member refused a call. A write may still take effect.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A request to the bucket failed, and may still have taken effect. The bucket's client has logged the cause.
    #[error("a request to the bucket failed")]
    Bucket,
    /// [`Task::read`] panicked.
    #[error("reading the records failed")]
    Read,
    /// The member does not lead the group, or does not know the cluster's time yet.
    #[error("the member is not ready to lead the group")]
    NotLeading,
    /// The state has changed since the task read it, so a write had no effect.
    #[error("the state has changed meanwhile")]
    Outdated,
    /// The member's reply does not fit the call.
    #[error("unexpected reply")]
    UnexpectedReply,
}

impl Now {
    /// Returns the cluster's time, if the member knows it.
    pub(super) fn known_time(self) -> Result<Time, TaskError> {
        self.time.ok_or(TaskError::NotLeading)
    }

    /// Returns the action that sends `call` to `group`, if the member leads that group.
    pub(super) fn call_as_leader(self, group: GroupId, call: Call) -> Result<Next, TaskError> {
        if self.is_leader { Ok(Next::Call(call.in_group(group))) } else { Err(TaskError::NotLeading) }
    }
}
