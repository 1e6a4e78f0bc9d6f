//! Stamps each write with what its connection knew, so that the queue can refuse one that comes too late.
//!
//! A client that has given up on a member goes on at another. A request that it left behind must not take effect after
//! its newer ones. [`crate::store::stamping`] has the rules. This file keeps their state in each connection's task, and
//! looks at the socket for them.
//!
//! An applied request leaves numbered *marks*. The member's *progress* is the term and the number of marks in each of
//! its replicated logs. A *stamp* has the number of marks from a moment when the client still waited, and a higher mark
//! on the same subject, such as the producer's transaction, refuses the write. `Presence` looks at the client's socket.

use std::cell::RefCell;
use std::convert::Infallible;

use parking_lot::Mutex;
use triune_listener::login::random;
use triune_member::api::{Call, Output, Refusal};
use triune_member::store::Ops;
use triune_member::{Observer, Presence};
use triune_transport::GroupId;
use triune_transport::tcp::Unread;

use super::KafkaApi;
use crate::store::Op;
use crate::store::stamping::{Connection, Progress};

/// The member's progress, for all connections.
#[derive(Debug, Default)]
pub(super) struct SharedProgress(Mutex<Progress>);

impl Observer for SharedProgress {
    fn observe(&self, output: Output) -> Option<Output> {
        // Most outputs are replies, which need not take the lock.
        if !matches!(output, Output::Reply { .. }) {
            self.0.lock().observe(&output);
        }
        Some(output)
    }
}

tokio::task_local! {
    /// The stamping state of the connection that this task serves.
    static CONNECTION: RefCell<Connection>;
}

/// Returns the member's current progress.
pub(super) fn now(kafka: &KafkaApi) -> Progress {
    kafka.progress.0.lock().clone()
}

/// Runs the task of one connection.
pub(super) fn scope<F: Future>(kafka: &KafkaApi, serve: F) -> impl Future<Output = F::Output> + use<F> {
    CONNECTION.scope(Connection::new(u64::from_le_bytes(random()), now(kafka)).into(), serve)
}

/// Changes the state of the current connection. It does nothing outside the task of a connection.
pub(super) fn update(change: impl FnOnce(&mut Connection)) {
    _ = CONNECTION.try_with(|connection| change(&mut connection.borrow_mut()));
}

/// Keeps an idle connection's state current. Run it while the connection waits for a request. It notes that nothing had
/// arrived when the term changed, so that the next request is not suspected of having waited through the election.
pub(super) async fn follow_terms(kafka: &KafkaApi) -> Infallible {
    let mut topology = kafka.bridge.topology();
    while topology.changed().await.is_ok() {
        let now = now(kafka);
        if Presence::current().unread() == Unread::Nothing {
            update(|connection| connection.still_idle(now));
        }
    }
    std::future::pending().await
}

/// Returns the call with its stamp, if it is a write that needs one.
pub(super) fn add(kafka: &KafkaApi, group: GroupId, call: Call) -> Call {
    let Call::Write { ops: Ops::One(op), .. } = call else { return call };
    let op: Op = op.take().expect("the Kafka API writes only to the queue");
    let Some(stamp) = op.stamp() else { return Call::write(op) };
    // The socket is looked at last: the client must still have been there when these marks were known.
    let now = now(kafka);
    let has_hung_up = Presence::current().has_hung_up();
    Call::write(CONNECTION.with(|connection| connection.borrow().stamped((stamp, op), group, &now, has_hung_up)))
}

/// Tells the current connection's state that a call has failed. After an unknown outcome, the connection takes a new
/// random id, so that the client's next write can overtake the one that may still be on its way.
pub(super) fn after_failure(refusal: &Refusal) {
    update(|connection| connection.after_failure(refusal, || u64::from_le_bytes(random())));
}
