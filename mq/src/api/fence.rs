//! Gives each write of a connection its [`Fence`](crate::Fence).
//!
//! The fence needs the number of marks at a moment when the client had not given up on the request. There are two:
//!
//! - **Before the last response**, if the client had sent nothing else by then. This holds wherever the request was
//!   delayed afterwards, but it also misses what the client has done through its other connections in the meantime.
//! - **Now**, if the client is still connected and the request has arrived in the group's current term. A Kafka broker
//!   relies on the same.

use std::cell::RefCell;
use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::Mutex;
use triune_listener::login::random;
use triune_member::api::{Call, Output, Refusal};
use triune_member::store::Ops;
use triune_member::{Observer, Presence};
use triune_transport::GroupId;
use triune_transport::tcp::Unread;

use super::KafkaApi;
use crate::store::{Event, MqStore, Op};

/// How far this member has come in each group. A copy shares the memory until the next change.
#[derive(Debug, Default)]
pub(super) struct Progress(Mutex<Snapshot>);

type Snapshot = Arc<Vec<Position>>;

/// What this member had applied at some time.
pub(super) struct Moment(Snapshot);

#[derive(Clone, Copy, Debug, Default)]
struct Position {
    epoch: u64,
    marks: u64,
}

/// What a connection's writes have in common.
#[derive(Clone)]
struct Sender {
    connection: u64,
    before: Snapshot,
    /// `before` was taken while the client waited for a response, and not just when the connection was accepted.
    is_answered: bool,
    /// Taken when the next request had not arrived here, but may have been on its way.
    idle: Snapshot,
}

tokio::task_local! {
    static SENDER: RefCell<Sender>;
}

impl Observer for Progress {
    /// Takes the member's outputs in order, so the marks of a new term never appear before that term.
    fn observe(&self, output: Output) -> Option<Output> {
        match &output {
            Output::Role { group, epoch, .. } => self.update(*group, |position| position.epoch = *epoch),
            Output::Store { group, event, .. } => {
                if let Some(Event::Marked(marks)) = event.get::<MqStore>() {
                    self.update(*group, |position| position.marks = *marks);
                }
            }
            _ => {}
        }
        Some(output)
    }
}

impl Progress {
    fn update(&self, group: GroupId, change: impl FnOnce(&mut Position)) {
        let (mut snapshot, at) = (self.0.lock(), group.0 as usize);
        let positions = Arc::make_mut(&mut snapshot);
        positions.resize(positions.len().max(at + 1), Position::default());
        positions.get_mut(at).map(change);
    }

    fn snapshot(&self) -> Snapshot {
        Arc::clone(&self.0.lock())
    }
}

/// Runs the task of one connection.
pub(super) fn scope<F: Future>(kafka: &KafkaApi, serve: F) -> impl Future<Output = F::Output> + use<F> {
    let (connection, before) = (u64::from_le_bytes(random()), kafka.progress.snapshot());
    SENDER.scope(Sender { connection, idle: Arc::clone(&before), before, is_answered: false }.into(), serve)
}

/// Call it before a response is written. `is_quiet` tells whether no further request has arrived.
pub(super) fn before_response(kafka: &KafkaApi, is_quiet: impl FnOnce() -> bool) {
    let now = kafka.progress.snapshot();
    _ = SENDER.try_with(|sender| {
        let sender = &mut *sender.borrow_mut();
        if !(sender.is_answered && Arc::ptr_eq(&now, &sender.before)) && is_quiet() {
            (sender.idle, sender.before, sender.is_answered) = (Arc::clone(&now), now, true);
        }
    });
}

/// Run it while the connection waits for a request, so that one which arrives after an election counts as prompt.
pub(super) async fn follow_terms(kafka: &KafkaApi) -> Infallible {
    let mut topology = kafka.bridge.topology();
    while topology.changed().await.is_ok() {
        let now = kafka.progress.snapshot();
        if Presence::current().unread() == Unread::Nothing {
            _ = SENDER.try_with(|sender| sender.borrow_mut().idle = now);
        }
    }
    std::future::pending().await
}

/// Returns the call with its fence, if it is a write that needs one.
pub(super) fn add(kafka: &KafkaApi, group: GroupId, call: Call) -> Call {
    let Call::Write { ops: Ops::One(op), .. } = call else { return call };
    let op: Op = op.take().expect("the Kafka API writes only to the queue");
    let Some(mut fence) = op.fence() else { return Call::write(op) };
    let position = |snapshot: &Snapshot| snapshot.get(group.0 as usize).copied().unwrap_or_default();
    let Sender { connection, before, is_answered, idle } = SENDER.with(|sender| sender.borrow().clone());
    // The socket is looked at last: the client must still have been there when these marks were known.
    let (before, now) = (position(&before), position(&kafka.progress.snapshot()));
    fence.connection = connection;
    fence.seen = match Presence::current().has_hung_up() {
        // The connection may have waited in the listener's queue for any time.
        true if !is_answered => 0,
        false if now.epoch == position(&idle).epoch && !op.has_one_connection() => now.marks,
        _ => before.marks,
    };
    Call::write(Op::Fenced((fence, op).into()))
}

pub(super) fn now(kafka: &KafkaApi) -> Moment {
    Moment(kafka.progress.snapshot())
}

/// Has the current EndTxn refused if its producer has used another connection since that moment.
pub(super) fn rewind(Moment(then): Moment) {
    _ = SENDER.try_with(|sender| sender.borrow_mut().before = then);
}

/// A write with an unknown outcome may still be on its way, and the client's next one must be able to overtake it.
pub(super) fn after_failure(refusal: &Refusal) {
    if matches!(refusal, Refusal::TimedOut | Refusal::Unknown) {
        _ = SENDER.try_with(|sender| sender.borrow_mut().connection = u64::from_le_bytes(random()));
    }
}
