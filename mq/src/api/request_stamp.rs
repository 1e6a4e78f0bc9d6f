//! Stamps each write with the progress that its connection had seen, so that the queue can reject a stale one.
//!
//! After a timeout, a client fails over to another member. A request that it abandoned must not take effect after its
//! newer ones. [`crate::store::stamping`] has the rules. This file keeps their state in each connection's task, and
//! checks the socket for disconnects.

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use triune_listener::login::random;
use triune_member::api::{Call, Output, RequestError};
use triune_member::store::Ops;
use triune_member::{DisconnectSignal, MemberClient, Observer};
use triune_transport::GroupId;
use triune_transport::tcp::Unread;

use crate::store::Op;
use crate::store::stamping::{Connection, Progress};

/// The member's progress, for all connections.
#[derive(Debug, Default)]
pub(super) struct SharedProgress(Mutex<Progress>);

impl SharedProgress {
    pub(super) fn now(&self) -> Progress {
        self.0.lock().clone()
    }
}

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

/// Runs the task of one connection.
pub(super) fn scope<F: Future>(progress: &SharedProgress, serve: F) -> impl Future<Output = F::Output> + use<F> {
    CONNECTION.scope(Connection::new(u64::from_le_bytes(random()), progress.now()).into(), serve)
}

/// Changes the state of the current connection. It does nothing outside the task of a connection.
pub(super) fn update(change: impl FnOnce(&mut Connection)) {
    _ = CONNECTION.try_with(|connection| change(&mut connection.borrow_mut()));
}

/// Keeps an idle connection's state current. Run it while the connection waits for a request. It records that nothing
/// had arrived when the term changed, so that the next request is not suspected of having waited through the election.
pub(super) async fn follow_terms(member_client: &MemberClient, progress: &SharedProgress) -> Infallible {
    let mut topology = member_client.topology();
    while topology.changed().await.is_ok() {
        let now = progress.now();
        if DisconnectSignal::current().unread() == Unread::Nothing {
            update(|connection| connection.still_idle(now));
        }
    }
    std::future::pending().await
}

/// Returns the call with its stamp, if it is a write that needs one. Fails if the client has disconnected during a long
/// wait.
pub(super) async fn add(
    member_client: &MemberClient,
    progress: &SharedProgress,
    group: GroupId,
    call: Call,
) -> Result<Call, RequestError> {
    let Call::Write { ops: Ops::One(op), .. } = call else { return Ok(call) };
    let op: Op = op.take().expect("the Kafka API writes only to the queue");
    let Some(stamp) = op.stamp() else { return Ok(Call::write(op)) };
    let client = DisconnectSignal::current();
    let now = if op.goes_to_any_broker() {
        progress_after(member_client.execute(Call::CatchUp(group)), || progress.now(), || client.has_hung_up()).await?
    } else {
        progress.now()
    };
    // The socket is checked last: the client must still have been connected when these sequence numbers were known.
    let has_hung_up = client.has_hung_up();
    let stamped = CONNECTION.with(|connection| connection.borrow().stamped(stamp, op, group, &now, has_hung_up));
    Ok(Call::write(stamped))
}

/// Returns the progress after `catch_up`, for the stamp of a request that a client may send to any member.
///
/// Another member may just have answered the client's previous request. A stamp that has not seen the sequence number
/// of that request would mistake it for a later one.
///
/// After [`CATCH_UP_MAX`], newer sequence numbers may really be from later requests. So this returns the progress from
/// before the wait, or fails if the client has disconnected.
async fn progress_after<P>(
    catch_up: impl Future,
    progress: impl Fn() -> P,
    has_hung_up: impl FnOnce() -> bool,
) -> Result<P, RequestError> {
    let deadline = Instant::now() + CATCH_UP_MAX;
    let before = progress();
    // After a failure the stamp has seen a lower number, which is safe.
    _ = timeout_at(deadline, catch_up).await;
    let after = progress();
    // The clock decides, because a process that was paused can find the response before it finds the timeout.
    if Instant::now() < deadline {
        Ok(after)
    } else if has_hung_up() {
        Err(RequestError::NeverProposed)
    } else {
        Ok(before)
    }
}

/// Records a failed call in the current connection's state. After an unknown outcome, the connection gets a new random
/// id, so that the client's next write can overtake the one that may still be in flight.
pub(super) fn after_failure(error: &RequestError) {
    update(|connection| connection.after_failure(error, || u64::from_le_bytes(random())));
}

/// The longest wait of a stamp for the log. It is far shorter than the timeouts of clients, because an isolated member
/// cannot see a client time out.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[derive(PartialEq)]
    enum Client {
        Waiting,
        Disconnected,
    }

    /// Returns the latest sequence number for a stamp, if one is applied during a catch-up that ends with `wait`.
    async fn request_seq_seen(wait: impl Future, client: Client) -> Result<u64, RequestError> {
        let request_seq = Cell::new(0);
        let catch_up = async {
            request_seq.set(1);
            wait.await;
        };
        progress_after(catch_up, || request_seq.get(), || client == Client::Disconnected).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_stamp_sees_only_the_request_seq_of_a_catch_up_that_ends_in_time() {
        assert_eq!(request_seq_seen(tokio::time::sleep(CATCH_UP_MAX / 2), Client::Waiting).await, Ok(1));
        assert_eq!(request_seq_seen(std::future::pending::<()>(), Client::Waiting).await, Ok(0));
        let pause_of_the_process = tokio::time::advance(2 * CATCH_UP_MAX);
        assert_eq!(request_seq_seen(pause_of_the_process, Client::Waiting).await, Ok(0));
    }

    #[tokio::test(start_paused = true)]
    async fn the_write_of_a_client_that_has_left_is_dropped_after_a_long_catch_up() {
        assert_eq!(request_seq_seen(async {}, Client::Disconnected).await, Ok(1));
        assert_eq!(
            request_seq_seen(std::future::pending::<()>(), Client::Disconnected).await,
            Err(RequestError::NeverProposed)
        );
    }
}
