//! The stream of a worker, and its jobs.

use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::Stream;
use tokio::sync::{mpsc, oneshot};
use triune_member::Error;

use super::context::Subscription;
use super::locks::{Acquired, Lock, Offer};
use super::message::{Decode, Message};
use super::offers;
use crate::share::AcknowledgeType;

/// A member of a share group: a stream of jobs, each of which one worker holds at a time. Jobs have no order.
///
/// A worker acquires a job only when it is asked for one, so a busy worker leaves the others to its peers. To run
/// several concurrently, take several. Each costs two writes; for more throughput, use a [`Consumer`](crate::Consumer).
///
/// Delivery is at least once. By default, the jobs of a crashed worker return after 30 s, and a job is
/// [rejected](Job::reject) when its 25th delivery fails. A member that shuts down returns the jobs of its workers,
/// which does not count as a delivery.
pub struct Worker<T> {
    offers: mpsc::Receiver<Result<Offer, Error>>,
    acquiring: Option<oneshot::Receiver<Acquired>>,
    decode: Decode<T>,
}

/// A record that a [`Worker`] has acquired. Its lock is renewed as long as it exists, also without its worker.
///
/// Dropping it, as `?` or a panic does, [releases](Self::release) it after a backoff: 1 s after its first delivery,
/// then 4, 9, 16 and so on, up to 60 s. So its 25 deliveries outlast an outage of 19 minutes.
#[must_use = "a job that is dropped is delivered again; call `ack` when it is done"]
pub struct Job<T> {
    message: Message<T>,
    deliveries: u16,
    lock: Lock,
}

impl<T> Worker<T> {
    pub(super) async fn start(subscription: Arc<Subscription>, decode: Decode<T>) -> Result<Self, Error> {
        Ok(Self { offers: offers::start(subscription).await?, acquiring: None, decode })
    }

    /// Waits for the next job, also through elections and outages. Returns `None` once the member has stopped.
    ///
    /// # Errors
    /// Those that only the program or an operator can resolve, such as a missing permission. The stream continues.
    ///
    /// # Cancel safety
    /// Dropping the future loses no job. One that was just being acquired is kept for the next call. It returns to the
    /// group after at most 15 s, or when the worker is dropped or the member shuts down. That does not count as a
    /// delivery, unless a crash or an outage prevents the return.
    pub async fn next(&mut self) -> Option<Result<Job<T>, Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<T> Stream for Worker<T> {
    type Item = Result<Job<T>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(acquiring) = &mut self.acquiring {
                let acquired = ready!(Pin::new(acquiring).poll(context));
                self.acquiring = None;
                if let Ok(Acquired { partition, raw, deliveries, mut lock }) = acquired
                    && lock.take(deliveries)
                {
                    let message = Message::new(Arc::clone(&lock.subscription), partition, raw, self.decode);
                    return Poll::Ready(Some(Ok(Job { message, deliveries, lock })));
                }
            }
            let Some(offer) = ready!(self.offers.poll_recv(context)) else { return Poll::Ready(None) };
            self.acquiring = Some(offer?.accept());
        }
    }
}

impl<T> fmt::Debug for Worker<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").finish_non_exhaustive()
    }
}

impl<T> Job<T> {
    /// Returns how often the job has been delivered, including this time.
    pub const fn deliveries(&self) -> u16 {
        self.deliveries
    }

    /// Stores durably that the job is done, so that it is never delivered again.
    ///
    /// # Errors
    /// [`Conflict`](triune_member::ErrorKind::Conflict) if the lock has expired, because this member could not renew
    /// it. [`OutcomeUnknown`](triune_member::ErrorKind::OutcomeUnknown) if a failover has lost the response. After any
    /// error, the job may be delivered again, and the worker can continue.
    ///
    /// # Cancel safety
    /// If the future is dropped, the job is either acknowledged or released.
    pub fn ack(self) -> impl Future<Output = Result<(), Error>> + Send {
        self.lock.acknowledge(AcknowledgeType::Accept)
    }

    /// Makes the job available again immediately. After its last delivery, this [rejects](Self::reject) it.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub fn release(self) -> impl Future<Output = Result<(), Error>> + Send {
        self.lock.acknowledge(AcknowledgeType::Release)
    }

    /// Gives the job up. It moves to the [dead letters](crate::Topic::dead_letters), and stays there until you
    /// [redrive](crate::Topic::redrive) them.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub fn reject(self) -> impl Future<Output = Result<(), Error>> + Send {
        self.lock.acknowledge(AcknowledgeType::Reject)
    }
}

impl<T> Deref for Job<T> {
    type Target = Message<T>;

    fn deref(&self) -> &Message<T> {
        &self.message
    }
}

impl<T: fmt::Debug> fmt::Debug for Job<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Job").field(&self.message).finish()
    }
}
