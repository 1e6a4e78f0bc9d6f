//! The stream of a consumer, and its records.

use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::Stream;
use tokio::sync::mpsc;
use triune_member::Error;

use super::assignment;
use super::claim::{Checkpoint, Receipt};
use super::context::Subscription;
use super::fetcher::Decoded;
use super::message::{Decode, Message};

/// A member of a consumer group: a stream of the records of its partitions, each partition in order.
///
/// Delivery is at least once: a partition's next owner continues after the last record that was
/// [committed](Record::commit). Records of open and aborted transactions are never delivered.
///
/// Heartbeats run in the background, so a record may take any time. A rebalance waits up to 30 s until the records of a
/// partition that moves are committed or dropped. The consumer leaves its group in the same way when it is dropped, and
/// immediately when its member shuts down. After a crash, its partitions move when its session expires, after 10 s.
pub struct Consumer<T> {
    batches: mpsc::Receiver<Result<Decoded, Error>>,
    current: Option<Decoded>,
    decode: Decode<T>,
}

/// A record that a [`Consumer`] has received. Dropping it commits nothing.
pub struct Record<T> {
    message: Message<T>,
    receipt: Receipt,
}

impl<T> Consumer<T> {
    pub(super) async fn start(subscription: Arc<Subscription>, decode: Decode<T>) -> Result<Self, Error> {
        Ok(Self { batches: assignment::start(subscription).await?, current: None, decode })
    }

    /// Waits for the next record, also through elections and outages. Returns `None` once the member has stopped.
    ///
    /// # Errors
    /// Those that only the program or an operator can resolve, such as a missing permission. The stream continues.
    ///
    /// # Cancel safety
    /// Dropping the future loses no record.
    pub async fn next(&mut self) -> Option<Result<Record<T>, Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    fn next_buffered(&mut self) -> Option<Record<T>> {
        let Decoded { claim, records } = self.current.as_mut()?;
        let raw = records.next()?;
        let receipt = claim.hand_out(raw.offset)?;
        let message = Message::new(Arc::clone(&claim.subscription), claim.partition.1, raw, self.decode);
        Some(Record { message, receipt })
    }
}

impl<T> Stream for Consumer<T> {
    type Item = Result<Record<T>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(record) = self.next_buffered() {
                return Poll::Ready(Some(Ok(record)));
            }
            self.current = None;
            let Some(batch) = ready!(self.batches.poll_recv(context)) else { return Poll::Ready(None) };
            self.current = Some(batch?);
        }
    }
}

impl<T> fmt::Debug for Consumer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer").finish_non_exhaustive()
    }
}

impl<T> Record<T> {
    /// Stores durably that the group has processed this record and **all earlier ones of its partition**.
    ///
    /// It costs one write, so a busy consumer can commit only some of its records. It does nothing if a later record
    /// has been committed.
    ///
    /// # Errors
    /// [`Conflict`](triune_member::ErrorKind::Conflict) if the partition has moved to another consumer, which gets the
    /// record again. A retry is always safe.
    ///
    /// # Cancel safety
    /// If the future is dropped, the commit may still take effect.
    pub fn commit(&self) -> impl Future<Output = Result<(), Error>> + Send {
        self.receipt.commit()
    }

    /// Returns the topic's UUID. A topic that is deleted and created again has another.
    pub fn topic_id(&self) -> u128 {
        self.receipt.claim.partition.0
    }
}

impl<T> From<&Record<T>> for Checkpoint {
    fn from(record: &Record<T>) -> Self {
        Self(Arc::clone(&record.receipt.claim))
    }
}

impl<T> Deref for Record<T> {
    type Target = Message<T>;

    fn deref(&self) -> &Message<T> {
        &self.message
    }
}

impl<T: fmt::Debug> fmt::Debug for Record<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Record").field(&self.message).finish()
    }
}
