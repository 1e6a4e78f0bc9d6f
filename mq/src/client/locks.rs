//! The task that acquires, renews and acknowledges a worker's jobs in one [`Shard`]. It ends after the last of them.
//!
//! 1. Each delivery has a number. So a late release cannot hit the next delivery of the same record.
//! 2. A job whose `next` was dropped during the acquisition is kept for the next call. If none comes, its delivery
//!    is undone. A release would count towards the limit, and finally discard a job that the program never saw.
//! 3. A job that the program drops is released after a backoff. Otherwise a loop that restarts after each error would
//!    use up all deliveries of its jobs during a short outage.
//! 4. A shutdown undoes the deliveries of all jobs. That includes those in their backoff, because a program that stops
//!    usually drops its handlers first.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use triune_listener::RequestKind;
use triune_member::{Error, ErrorKind};

use super::context::{ShutdownGuard, Subscription};
use super::errors::only;
use super::fetcher::decode;
use super::membership::millis;
use super::share_session::{Shard, ShareSession};
use crate::share::AcknowledgeType;
use crate::wire::ShareFetchedPartition;
use crate::{Batch, RawRecord};

/// A handle to the task, which runs as long as one exists.
#[derive(Clone)]
pub(super) struct Locks(mpsc::UnboundedSender<Command>);

/// Says that a shard probably has a job. Nothing is acquired until it is accepted.
pub(super) struct Offer {
    pub(super) locks: Locks,
    pub(super) report: oneshot::Sender<Result<Outcome, Error>>,
}

/// What has become of an accepted [`Offer`].
pub(super) enum Outcome {
    /// The worker has a job. Its quota allows the next one after `throttle`.
    Acquired {
        throttle: Duration,
    },
    Empty,
}

/// A job that is not decoded yet.
pub(super) struct Acquired {
    pub(super) partition: i32,
    pub(super) raw: RawRecord,
    pub(super) deliveries: u16,
    pub(super) lock: Lock,
}

/// The lock of one delivery. Dropping it releases the job, unless that is acknowledged.
pub(super) struct Lock {
    pub(super) subscription: Arc<Subscription>,
    locks: Locks,
    number: u64,
    owner: Arc<OnceLock<Owner>>,
    /// Delays the release after a drop. It is set while the program has the job and has not decided its outcome.
    backoff: Option<Duration>,
}

/// The first to take an acquired job.
#[derive(PartialEq)]
enum Owner {
    /// The stream has yielded the job.
    Program,
    /// The task undoes the delivery.
    Task,
}

enum Command {
    Acquire { offer: Offer, reply: oneshot::Sender<Acquired> },
    Acknowledge { number: u64, kind: AcknowledgeType, reply: oneshot::Sender<Result<(), Error>> },
    Abandon { number: u64 },
}

struct Holder {
    session: ShareSession,
    held: BTreeMap<u64, Held>,
    last_number: u64,
    /// No lock in `held` was acquired or last renewed before this.
    renewed: Instant,
}

struct Held {
    partition: i32,
    offset: i64,
    since: Instant,
    owner: Arc<OnceLock<Owner>>,
    /// False once a renewal was rejected. If the share group only forbids renewals, the lock may still be valid.
    is_renewable: bool,
}

impl Locks {
    pub(super) fn spawn(shard: &Arc<Shard>) -> Self {
        let context = &shard.subscription.context;
        let (commands, inbox) = mpsc::unbounded_channel();
        let session = ShareSession::new(Arc::clone(shard));
        let holder = Holder { session, held: BTreeMap::new(), last_number: 0, renewed: Instant::now() };
        context.endpoint.spawn(holder.run(inbox, context.shutdown_guard()));
        Self(commands)
    }
}

impl Offer {
    /// Tries to acquire a job. The receiver is closed if there is none.
    pub(super) fn accept(self) -> oneshot::Receiver<Acquired> {
        let (reply, acquired) = oneshot::channel();
        let locks = self.locks.clone();
        _ = locks.0.send(Command::Acquire { offer: self, reply });
        acquired
    }
}

impl Lock {
    /// Takes the job for the program. Returns false if it has been released meanwhile.
    pub(super) fn take(&mut self, deliveries: u16) -> bool {
        if self.subscription.context.is_stopping() || self.owner.set(Owner::Program).is_err() {
            return false;
        }
        self.backoff = Some(Duration::from_secs(u64::from(deliveries).pow(2)).min(BACKOFF_MAX));
        true
    }

    pub(super) async fn acknowledge(mut self, kind: AcknowledgeType) -> Result<(), Error> {
        self.backoff = None;
        self.subscription.context.session.retry(RequestKind::IdempotentWrite, |_| self.try_acknowledge(kind)).await
    }

    async fn try_acknowledge(&self, kind: AcknowledgeType) -> Result<(), Error> {
        let (reply, result) = oneshot::channel();
        _ = self.locks.0.send(Command::Acknowledge { number: self.number, kind, reply });
        // The task answers each command that it has begun.
        result.await.unwrap_or_else(|_| Err(Error::stopped()))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let abandon = Command::Abandon { number: self.number };
        let Some(backoff) = self.backoff else {
            _ = self.locks.0.send(abandon);
            return;
        };
        let commands = self.locks.0.clone();
        self.subscription.context.endpoint.spawn(async move {
            _ = timeout(backoff, commands.closed()).await;
            _ = commands.send(abandon);
        });
    }
}

impl Held {
    /// Takes the job away from the stream. Returns false if the program already has it.
    fn withdraw(&self) -> bool {
        *self.owner.get_or_init(|| Owner::Task) == Owner::Task
    }
}

impl Holder {
    async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Command>, mut shutdown: ShutdownGuard) {
        loop {
            // Two renewals may fail before a lock expires.
            let renewal = self.renewed + (self.session.lock_duration / 4).min(RENEWAL_INTERVAL_MAX);
            tokio::select! {
                command = inbox.recv() => match command {
                    Some(command) => self.execute(command).await,
                    None => break,
                },
                () = sleep_until(renewal), if !self.held.is_empty() => self.renew().await,
                () = shutdown.stopping() => break,
            }
        }
        // Jobs that are done must not be returned with the others.
        inbox.close();
        while let Some(command) = inbox.recv().await {
            if matches!(command, Command::Acknowledge { .. }) {
                self.execute(command).await;
            }
        }
        self.undo_untaken(Duration::ZERO).await;
        self.acknowledge_all(AcknowledgeType::Undo).await;
    }

    async fn execute(&mut self, command: Command) {
        match command {
            Command::Acquire { offer, reply } => _ = offer.report.send(self.acquire(offer.locks, reply).await),
            Command::Acknowledge { number, kind, reply } => _ = reply.send(self.acknowledge(number, kind).await),
            Command::Abandon { number } => self.abandon(number).await,
        }
    }

    async fn acquire(&mut self, locks: Locks, reply: oneshot::Sender<Acquired>) -> Result<Outcome, Error> {
        let subscription = Arc::clone(&self.session.shard.subscription);
        // Waiting for a leader here would keep the worker from its other shards.
        if reply.is_closed() || !subscription.context.endpoint.has_leader(self.session.shard.group) {
            return Ok(Outcome::Empty);
        }
        if self.held.is_empty() {
            self.renewed = Instant::now();
        }
        let response = self.session.acquire().await?;
        let found = response
            .responses
            .into_iter()
            .flat_map(|topic| topic.partitions)
            .find(|it| !it.acquired_records.is_empty());
        let Some(ShareFetchedPartition { partition_index: partition, records, acquired_records, .. }) = found else {
            return Ok(Outcome::Empty);
        };
        let deliveries = only(acquired_records)?.delivery_count.unsigned_abs();
        let batch = only(Vec::from_iter(Batch::split(only(records.0)?)))?;
        let raw = only(decode(&subscription.topic, partition, &batch).await?)?;

        let offset = raw.offset;
        // The lock of an earlier delivery to this worker may have expired.
        self.held.retain(|_, held| (held.partition, held.offset) != (partition, offset));
        self.last_number += 1;
        let lock = Lock { subscription, locks, number: self.last_number, owner: Arc::default(), backoff: None };
        let owner = Arc::clone(&lock.owner);
        self.held.insert(lock.number, Held { partition, offset, since: Instant::now(), owner, is_renewable: true });
        _ = reply.send(Acquired { partition, raw, deliveries, lock });
        Ok(Outcome::Acquired { throttle: millis(response.throttle_time_ms) })
    }

    async fn acknowledge(&mut self, number: u64, kind: AcknowledgeType) -> Result<(), Error> {
        let held =
            self.held.get(&number).ok_or_else(|| Error::new(ErrorKind::Conflict, "the job's lock has expired"))?;
        self.session.acknowledge(held.partition, &[held.offset], kind).await?;
        self.held.remove(&number);
        Ok(())
    }

    async fn abandon(&mut self, number: u64) {
        let Some(held) = self.held.remove(&number) else { return };
        let kind = if held.withdraw() { AcknowledgeType::Undo } else { AcknowledgeType::Release };
        let Err(error) = self.session.acknowledge(held.partition, &[held.offset], kind).await else { return };
        // A lock that expires has the effect of a release. So only an undo is retried, at the next renewal.
        if kind == AcknowledgeType::Undo && matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::OutcomeUnknown) {
            self.held.insert(number, held);
        }
    }

    async fn renew(&mut self) {
        self.renewed = Instant::now();
        // If the share group forbids renewals, the undo must come before the lock expires.
        self.undo_untaken(UNTAKEN_MIN.min(self.session.lock_duration / 2)).await;
        self.acknowledge_all(AcknowledgeType::Renew).await;
    }

    /// Undoes the deliveries that the stream has not taken within `age_min`.
    async fn undo_untaken(&mut self, age_min: Duration) {
        let mut unwanted = Vec::new();
        for (number, held) in &self.held {
            if held.since.elapsed() >= age_min && held.withdraw() {
                unwanted.push(*number);
            }
        }
        for number in unwanted {
            self.abandon(number).await;
        }
    }

    /// Renews the locks or undoes their deliveries, with one request for each partition.
    async fn acknowledge_all(&mut self, kind: AcknowledgeType) {
        let mut by_partition = BTreeMap::<i32, Vec<&mut Held>>::new();
        for held in self.held.values_mut() {
            if held.is_renewable || kind == AcknowledgeType::Undo {
                by_partition.entry(held.partition).or_default().push(held);
            }
        }
        for (partition, jobs) in by_partition {
            let mut offsets = Vec::from_iter(jobs.iter().map(|held| held.offset));
            offsets.sort_unstable();
            // One expired lock fails the whole request, and must not make the others expire too.
            if is_conflict(self.session.acknowledge(partition, &offsets, kind).await) {
                for held in jobs {
                    held.is_renewable = !is_conflict(self.session.acknowledge(partition, &[held.offset], kind).await);
                }
            }
        }
    }
}

fn is_conflict(result: Result<(), Error>) -> bool {
    result.is_err_and(|error| error.kind() == ErrorKind::Conflict)
}

/// Bounds how long a job that the stream has not taken stays locked.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// The stream has at least this long to take a job, unless locks are very short.
const UNTAKEN_MIN: Duration = Duration::from_secs(5);
/// Bounds how long a job waits after an outage has ended.
const BACKOFF_MAX: Duration = Duration::from_secs(60);
