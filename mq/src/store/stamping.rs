//! Gives each write of a client connection its [`RequestStamp`], so that the write is rejected if it comes too late.
//! The Kafka API and the simulator keep a [`Connection`] for each connection, and one [`Progress`] for the member.
//!
//! The danger is a request that is stuck at one member while its client fails over to another. So a request that is
//! applied records sequence numbers on the affected state, such as a producer's transaction. Each group has its own
//! sequence. A stamp has the latest number that its request has seen. The request is rejected if it finds a higher
//! sequence number from another connection.
//!
//! The stamp needs the latest sequence number at a moment when the client had not abandoned the request. Two such
//! moments exist:
//!
//! - **Before the last response**, if the client had sent nothing else by then. This holds wherever the request was
//!   delayed afterwards, but it also misses what the client has done through its other connections in the meantime.
//! - **Now**, if the client is still connected and the request has arrived in the group's current term. A Kafka broker
//!   relies on the same.

use std::collections::BTreeMap;
use std::sync::Arc;

use triune_member::api::{Output, RequestError};
use triune_transport::GroupId;

use super::{Event, MqStore, Op};
use crate::RequestStamp;

/// A member's progress in each group. A copy shares the memory until the next change.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<BTreeMap<GroupId, Position>>);

/// The term of one group, and its latest sequence number.
#[derive(Clone, Copy, Debug, Default)]
struct Position {
    /// The term.
    epoch: u64,
    request_seq: u64,
}

impl Progress {
    /// Processes the member's outputs in order, so the sequence numbers of a new term never appear before that term.
    pub fn observe(&mut self, output: &Output) {
        match output {
            Output::Role { group, epoch, .. } => self.update(*group, |position| position.epoch = *epoch),
            Output::Store { group, event, .. } => {
                if let Some(Event::RequestSeq(request_seq)) = event.get::<MqStore>() {
                    self.update(*group, |position| position.request_seq = *request_seq);
                }
            }
            _ => {}
        }
    }

    fn update(&mut self, group: GroupId, change: impl FnOnce(&mut Position)) {
        change(Arc::make_mut(&mut self.0).entry(group).or_default());
    }

    fn of(&self, group: GroupId) -> Position {
        self.0.get(&group).copied().unwrap_or_default()
    }
}

/// What the writes of one client connection have in common.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The stamp's `connection`. Writes with the same id do not reject each other.
    id: u64,
    /// The progress before the last response, or when the connection was accepted.
    before: Progress,
    /// Whether `before` was taken while the client waited for a response.
    has_responded: bool,
    /// The progress at a moment when the next request had not arrived here, but may have been in flight.
    idle: Progress,
}

impl Connection {
    /// Creates the state of a connection that has just been accepted. `id` is a random number.
    pub fn new(id: u64, now: Progress) -> Self {
        Self { id, idle: now.clone(), before: now, has_responded: false }
    }

    /// Records the progress just before a response is written. `is_quiet` says whether no further request has arrived.
    pub fn before_response(&mut self, now: Progress, is_quiet: impl FnOnce() -> bool) {
        // Checking the socket costs a system call, which is needless if nothing has changed.
        let is_unchanged = self.has_responded && Arc::ptr_eq(&now.0, &self.before.0);
        if !is_unchanged && is_quiet() {
            self.idle = now.clone();
            self.before = now;
            self.has_responded = true;
        }
    }

    /// Records that no request had arrived when `now` was taken.
    pub(crate) fn still_idle(&mut self, now: Progress) {
        self.idle = now;
    }

    /// Goes back to an earlier moment, so that the current EndTxn request is rejected if its producer has used another
    /// connection since.
    pub(crate) fn rewind(&mut self, then: Progress) {
        self.before = then;
    }

    /// Switches to a new id after a write with an unknown outcome. That write may still be in flight, and the client's
    /// next one must be able to overtake it.
    pub fn after_failure(&mut self, error: &RequestError, random: impl FnOnce() -> u64) {
        if matches!(error, RequestError::TimedOut | RequestError::Unknown) {
            self.id = random();
        }
    }

    /// Completes the [stamp of an operation](Op::stamp) for `group`. Determine `has_hung_up` after taking `now`.
    pub fn stamped(&self, mut stamp: RequestStamp, op: Op, group: GroupId, now: &Progress, has_hung_up: bool) -> Op {
        let now = now.of(group);
        stamp.connection = self.id;
        stamp.seen = match has_hung_up {
            // The client has disconnected without any response. Its connection may have waited in the listener's queue
            // for any time, so not even the sequence numbers at its acceptance are safe. With 0, the request has seen
            // none.
            true if !self.has_responded => 0,
            // The client still waits, and no election has passed since the request can have been sent.
            false if now.epoch == self.idle.of(group).epoch && !op.has_one_connection() => now.request_seq,
            // Only the moment before the last response is safe. The same holds for the operations of a Kafka
            // transaction, for which that moment is enough: their client uses one connection at a time.
            _ => self.before.of(group).request_seq,
        };
        Op::Stamped((stamp, op).into())
    }
}
