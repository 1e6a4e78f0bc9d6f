//! A lock's guard, and the task behind it. The keys are the wait queue of `api::concurrency`.
//!
//! ```text
//! grant a lease ─▶ join the queue ─▶ wait for older keys ─▶ hold ─▶ (lost) ─▶ guard dropped ─▶ revoke the lease
//!                        └───────────────────┴── failed or cancelled ──────────────────────────────▲
//! ```
//! 1. Only the task makes calls, so the lease is revoked wherever the caller's future is dropped. A join that is still
//!    in flight then either fails or is undone.
//! 2. Each guard has its own lease. The key is `NAME/LEASE`, so two guards with one lease would both hold the lock.
//! 3. The lease is not revoked while its guard exists, because the holder may still be working.
//! 4. A deadline that has passed is not extended, so a lost lock stays lost.
//!
//! etcd's `Lock` call is not used. It returns no token, hides the codes of errors, and leaves the queue at a timeout.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use triune_listener::RequestKind;
use triune_member::clock::boot_time;
use triune_member::{Error, ErrorKind};
use triune_transport::Nanos;

use super::admission::{Admission, Place, Turn};
use super::connection::{Connection, TXN, branch, revision_of};
use super::feed::{Update, Watcher};
use super::lease::{Lease, is_not_found, time_until};
use super::range::Keys;
use crate::api::concurrency::{candidate_key, created_at, get, oldest, predecessor};
use crate::mvcc::{KeyValue, LeaseId};
use crate::pb::etcdserverpb as pb;
use crate::pb::etcdserverpb::request_op::Request as Step;
use crate::pb::etcdserverpb::response_op::Response as StepResult;

/// A held lock, or the leadership of an election. It renews itself, and dropping it releases it in the background.
///
/// A holder that is paused or cut off for its [TTL](crate::Client::lock_ttl) loses the lock while it is still running.
/// So stop at [`Self::lost`], and fence writes with [`while_holding`](crate::Write::while_holding) or [`Self::token`].
#[must_use = "dropping it releases the lock"]
pub struct Lock {
    key: Bytes,
    token: i64,
    /// The boot time until which the lock is held. The task releases the lock when this receiver is dropped.
    deadline: watch::Receiver<Nanos>,
    /// Returns the result of the release.
    task: JoinHandle<Result<(), Error>>,
    unlock_timeout: Duration,
}

impl Lock {
    /// Returns the fencing token, which is higher than that of every earlier holder. Another system can reject the
    /// requests whose token is below the highest that it has seen. It is the create revision of [`Self::key`].
    pub const fn token(&self) -> i64 {
        self.token
    }

    /// Returns the key `NAME/LEASE`, which exists while the lock is held.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Whether [`Self::lost`] would return at once.
    pub fn is_lost(&self) -> bool {
        self.time_left().is_zero()
    }

    /// Waits until the lock can no longer be relied on. Stop the work then, and drop the guard. This happens:
    ///
    /// - shortly before the lease can expire, if no renewal was confirmed. That needs no contact with the cluster;
    /// - shortly after another client has deleted the key or revoked the lease;
    /// - when this member begins to stop. A graceful shutdown waits up to a second for the guard to be dropped, so that
    ///   the next holder need not wait for the TTL.
    ///
    /// # Cancel safety
    /// Dropping the future has no effect on the lock.
    pub async fn lost(&self) {
        let mut deadline = self.deadline.clone();
        while !self.is_lost() {
            // tokio's timers stop during a suspend, so one long sleep could end too late.
            let _either = timeout(self.time_left().min(CHECK_INTERVAL), deadline.changed()).await;
        }
    }

    /// Releases the lock, and waits until others can acquire it. It also succeeds if the lease has expired.
    ///
    /// # Errors
    /// If the release is not confirmed in time. The lock is no longer renewed, so it ends with its TTL at the latest.
    ///
    /// # Cancel safety
    /// The release continues if the future is dropped.
    pub async fn unlock(self) -> Result<(), Error> {
        drop(self.deadline);
        match timeout(self.unlock_timeout, self.task).await {
            Ok(Ok(result)) => result,
            _ => Err(Error::new(ErrorKind::OutcomeUnknown, "the release of the lock was not confirmed in time")),
        }
    }

    fn time_left(&self) -> Duration {
        // The clock is read during the borrow, so that the task cannot extend the deadline in between (invariant 4).
        let deadline = self.deadline.borrow();
        if self.deadline.has_changed().is_ok() { time_until(*deadline) } else { Duration::ZERO }
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock")
            .field("key", &String::from_utf8_lossy(&self.key))
            .field("token", &self.token)
            .field("is_lost", &self.is_lost())
            .finish()
    }
}

/// One attempt to acquire a lock.
pub(super) struct Candidate {
    pub(super) connection: Arc<Connection>,
    pub(super) admission: Arc<Admission>,
    pub(super) name: String,
    pub(super) value: Bytes,
    pub(super) ttl: Duration,
    pub(super) if_held: IfHeld,
    /// Becomes true when a graceful shutdown begins. The shutdown waits until this is dropped.
    pub(super) stopping: watch::Receiver<bool>,
}

/// What a candidate does if the queue is not empty.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfHeld {
    Wait,
    /// Fails with [`ErrorKind::Conflict`].
    Fail,
}

/// What a candidate has received from the [`Admission`].
struct Ticket<'a> {
    /// A candidate that will not wait needs none.
    place: Option<Place<'a>>,
    turn: Turn<'a>,
}

/// Gives the caller the key that holds the lock.
type Reply = oneshot::Sender<Result<KeyValue, Error>>;

impl Candidate {
    pub(super) async fn acquire(self) -> Result<Lock, Error> {
        if self.name.is_empty() {
            return Err(Error::new(ErrorKind::Invalid, "the name of a lock or an election must not be empty"));
        }
        let unlock_timeout = self.connection.session.timeout();
        let (reply, acquired) = oneshot::channel();
        let (guard, deadline) = watch::channel(Nanos::ZERO);
        let task = tokio::spawn(self.run(reply, guard));
        match acquired.await.map_err(|_| Error::stopped())? {
            Ok(own) => Ok(Lock { key: own.key, token: own.create_revision, deadline, task, unlock_timeout }),
            Err(error) if is_not_found(&error) => Err(evicted()),
            // The caller does not hold the lock, and the task undoes whatever was written.
            Err(error) if error.kind() == ErrorKind::OutcomeUnknown => Err(error.with_kind(ErrorKind::Unavailable)),
            Err(error) => Err(error),
        }
    }

    async fn run(self, reply: Reply, guard: watch::Sender<Nanos>) -> Result<(), Error> {
        let (ticket, mut lease) = match self.begin(&guard).await {
            Ok(begun) => begun,
            Err(error) => {
                let _cancelled = reply.send(Err(error));
                return Ok(());
            }
        };
        let acquired = tokio::select! {
            biased;
            () = self.interrupted(&guard) => Err(Error::stopped()),
            acquired = self.wait(&mut lease, ticket) => acquired,
        };
        guard.send_replace(lease.deadline());
        let _cancelled = reply.send(acquired.clone());
        if let Ok(own) = acquired {
            self.hold(&own, &mut lease, &guard).await;
            self.interrupted(&guard).await;
            // A holder that outlasts the shutdown may still be working, so its lease must expire by itself.
            timeout(SHUTDOWN_GRACE, guard.closed()).await.map_err(|_| Error::stopped())?;
        }
        lease.revoke().await
    }

    /// Waits for admission, and grants the lease.
    async fn begin(&self, guard: &watch::Sender<Nanos>) -> Result<(Ticket<'_>, Lease), Error> {
        let ticket = tokio::select! {
            biased;
            () = self.interrupted(guard) => return Err(Error::stopped()),
            ticket = self.admit() => ticket?,
            error = self.admission.outage(&self.connection, &self.name) => return Err(error),
        };
        // The grant is not cancelled with the caller, because the revocation needs its ID.
        let lease = Lease::grant(&self.connection, self.ttl).await?;
        Ok((ticket, lease))
    }

    async fn admit(&self) -> Result<Ticket<'_>, Error> {
        if self.if_held == IfHeld::Wait {
            let place = self.admission.place(&self.name).await;
            return Ok(Ticket { place: Some(place), turn: self.admission.turn().await });
        }
        match timeout(self.connection.session.timeout(), self.admission.turn()).await {
            Ok(turn) => Ok(Ticket { place: None, turn }),
            Err(_) => Err(Error::new(ErrorKind::Unavailable, "timed out waiting for earlier requests for locks")),
        }
    }

    /// Waits until the candidate holds the lock, with most of its TTL left.
    async fn wait(&self, lease: &mut Lease, ticket: Ticket<'_>) -> Result<KeyValue, Error> {
        let Ticket { place: _place, turn } = ticket;
        let id = lease.id;
        let own = tokio::select! {
            own = self.reach_head(id, turn) => own?,
            error = lease.keep_alive() => return Err(error),
        };
        // After a failover, the lease can be alive although its last confirmed renewal is old.
        match timeout(self.connection.session.timeout(), lease.refresh()).await {
            Ok(refreshed) => refreshed.map(|()| own),
            Err(_) => Err(Error::new(ErrorKind::Unavailable, "timed out renewing the lease of the lock")),
        }
    }

    /// Writes the candidate's key, and returns it when it is the oldest.
    async fn reach_head(&self, lease: LeaseId, turn: Turn<'_>) -> Result<KeyValue, Error> {
        let mut joined = self.connection.call(TXN, RequestKind::IdempotentWrite, self.join_request(lease)).await?;
        drop(turn);
        let head = pop_pair(&mut joined).ok_or_else(evicted)?;
        self.check_is_candidate(&head)?;
        let own = pop_pair(&mut joined).ok_or_else(|| Error::new(ErrorKind::Conflict, "the lock is held"))?;
        if own.key == head.key {
            return Ok(own);
        }
        loop {
            let read = Step::RequestRange(predecessor(self.name.as_bytes(), &own));
            let mut queue = self.read_if_exists(&own, read).await?;
            if !queue.succeeded {
                return Err(evicted());
            }
            let Some(previous) = pop_pair(&mut queue) else { return Ok(own) };
            self.check_is_candidate(&previous)?;
            self.deletion_of(&previous).await?;
        }
    }

    /// Both branches end with reads of the candidate's key and of the oldest. A repeat keeps the key's create revision.
    fn join_request(&self, lease: LeaseId) -> pb::TxnRequest {
        let key = candidate_key(self.name.as_bytes(), lease);
        let queue = oldest(self.name.as_bytes());
        // A candidate that will not wait must not join. Its key would make a free lock look held to the next one.
        let is_empty = pb::Compare { range_end: queue.range_end.clone(), ..created_at(&queue.key, 0) };
        let compare = if self.if_held == IfHeld::Fail { vec![is_empty] } else { Vec::new() };
        let reads = [get(&key), Step::RequestRange(queue)];
        let put = Step::RequestPut(pb::PutRequest { key, value: self.value.clone(), lease, ..Default::default() });
        pb::TxnRequest { compare, success: branch([put].into_iter().chain(reads.clone())), failure: branch(reads) }
    }

    /// A key without a lease is ordinary data, and would block the lock forever.
    fn check_is_candidate(&self, pair: &KeyValue) -> Result<(), Error> {
        if pair.lease != 0 {
            return Ok(());
        }
        let key = String::from_utf8_lossy(&pair.key);
        let reason = format!("the lock {:?} shares its prefix with the key {key:?}; choose another name", self.name);
        Err(Error::new(ErrorKind::Invalid, reason))
    }

    /// Keeps the lock for as long as possible, and then marks it as lost.
    async fn hold(&self, own: &KeyValue, lease: &mut Lease, guard: &watch::Sender<Nanos>) {
        let deleted = async {
            // During an outage, the deadline decides.
            while self.deletion_of(own).await.is_err_and(|error| error.kind() == ErrorKind::Unavailable) {
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = self.interrupted(guard) => {}
            () = extend_deadline(lease, guard) => {
                tracing::warn!(name = %self.name, "lost a lock: its lease was not renewed");
            }
            () = deleted => tracing::warn!(name = %self.name, "lost a lock: its key was deleted, or cannot be read"),
        }
        guard.send_replace(Nanos::ZERO);
    }

    /// Waits until the caller has dropped its future or its guard, or the member begins to stop.
    async fn interrupted(&self, guard: &watch::Sender<Nanos>) {
        let mut stopping = self.stopping.clone();
        tokio::select! {
            () = guard.closed() => {}
            _ = stopping.wait_for(|stopping| *stopping) => {}
            () = self.connection.session.closed() => {}
        }
    }

    /// Waits until the key of `pair` is deleted.
    async fn deletion_of(&self, pair: &KeyValue) -> Result<(), Error> {
        let mut revision = pair.mod_revision;
        loop {
            let mut watcher = Watcher::after(Arc::clone(&self.connection), Keys::one(pair.key.clone()), revision);
            while let Some(updates) = watcher.next().await? {
                if updates.iter().any(|update| matches!(update, Update::Delete(_))) {
                    return Ok(());
                }
            }
            // The deletion may be among the compacted changes.
            let exists = self.read_if_exists(pair, get(&pair.key)).await?;
            if !exists.succeeded {
                return Ok(());
            }
            revision = revision_of(exists.header);
        }
    }

    /// Runs a linearizable transaction that succeeds unless the key of `pair` has been deleted.
    async fn read_if_exists(&self, pair: &KeyValue, read: Step) -> Result<pb::TxnResponse, Error> {
        let compare = vec![created_at(&pair.key, pair.create_revision)];
        let request = pb::TxnRequest { compare, success: branch([read]), failure: Vec::new() };
        self.connection.call(TXN, RequestKind::Read, request).await
    }
}

/// Moves the guard's deadline after each renewal. Returns when one fails or is too late.
async fn extend_deadline(lease: &mut Lease, guard: &watch::Sender<Nanos>) {
    loop {
        let left = time_until(lease.deadline());
        let Ok(Ok(())) = timeout(left, lease.renew()).await else { return };
        let is_extended = guard.send_if_modified(|deadline| {
            let is_in_time = boot_time() < *deadline;
            if is_in_time {
                *deadline = lease.deadline();
            }
            is_in_time
        });
        if !is_extended {
            return;
        }
    }
}

/// Removes the last result of a transaction, and returns the pair that it has read.
fn pop_pair(response: &mut pb::TxnResponse) -> Option<KeyValue> {
    let StepResult::ResponseRange(mut range) = response.responses.pop()?.response? else { return None };
    range.kvs.pop()
}

fn evicted() -> Error {
    Error::new(ErrorKind::Unavailable, "the lease expired or the key was deleted during the wait for the lock; retry")
}

/// How long a graceful shutdown waits for a guard to be dropped.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// How often a holder reads the boot clock, and reopens a watch that has failed.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
