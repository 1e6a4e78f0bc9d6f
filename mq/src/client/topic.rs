//! The typed handle to a topic, and the future of a send.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use triune_listener::RequestKind;
use triune_member::codec::{Codec, Json};
use triune_member::{BoxError, Error, ErrorKind};

use super::consumer::Consumer;
use super::context::Subscription;
use super::errors::{check, only};
use super::message::Message;
use super::producer::Sent;
use super::worker::Worker;
use super::{Client, dead_letters, settings};
use crate::names::dead_letter_topic;
use crate::wire::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest, ErrorCode};
use crate::{QueueError, RawRecord, TOPIC_PARTITIONS_MAX};

/// A topic whose values are `T`s in the encoding `C`. It is cheap to create and to clone.
///
/// ```no_run
/// # async fn example(queue: triune_mq::Client) -> Result<(), triune_mq::Error> {
/// let paid = queue.topic::<u64>("paid");
/// paid.send(&1999).key("order-7").await?;
///
/// let mut mailer = paid.consumer("mailer").await?;
/// while let Some(record) = mailer.next().await {
///     let record = record?;
///     println!("{} cents", record.value()?);
///     record.commit().await?;
/// }
/// # Ok(()) }
/// ```
pub struct Topic<T, C = Json> {
    client: Client,
    name: Arc<str>,
    types: PhantomData<fn(C) -> T>,
}

/// A record that is sent when this future is first polled. See [`Topic::send`].
#[must_use = "a record is sent only when this is awaited"]
pub struct Sending(State);

enum State {
    Unsent { client: Client, topic: Arc<str>, record: RawRecord },
    Started(BoxFuture<'static, Result<Sent, Error>>),
}

impl<T, C> Topic<T, C> {
    pub(super) const fn new(client: Client, name: Arc<str>) -> Self {
        Self { client, name, types: PhantomData }
    }

    /// Changes the encoding of the values, as in `.codec::<Raw>()`.
    pub fn codec<D>(self) -> Topic<T, D> {
        Topic::new(self.client, self.name)
    }

    /// Returns the name that Kafka clients use for the topic.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Creates the topic with 1 to 10,000 partitions, unless it exists. Every member can call it at each start.
    ///
    /// Without it, the first send creates the topic with `mq.partitions_default` partitions. A consumer group has work
    /// for one consumer in each partition. Workers need only one.
    ///
    /// # Errors
    /// [`Conflict`](ErrorKind::Conflict) if the topic exists with fewer partitions. They are not added, because that
    /// would move keys to other partitions. [`Invalid`](ErrorKind::Invalid) if `partitions` is out of range.
    pub async fn create(&self, partitions: u32) -> Result<(), Error> {
        create(&self.client, &self.name, i32::try_from(partitions).unwrap_or(i32::MAX)).await
    }

    /// Changes one setting, as in `set("retention.ms", "86400000")`. Every member can call it at each start. The book's
    /// reference of the queue lists the settings.
    ///
    /// A topic that does not exist is created with the setting, and with `mq.partitions_default` partitions. That is
    /// how to make a delay topic, whose target is fixed at its creation:
    ///
    /// ```no_run
    /// # async fn example(queue: triune_mq::Client, due_unix_ms: u64) -> Result<(), triune_mq::Error> {
    /// queue.topic::<u64>("reminders").create(1).await?;
    /// let later = queue.topic::<u64>("reminders-later");
    /// later.set("triune.delay.target", "reminders").await?;
    /// later.send(&7).header(triune_mq::DELIVER_AT_HEADER, due_unix_ms.to_string()).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if the setting is unknown or fixed, or the value is out of range. A retry is
    /// always safe.
    pub async fn set(&self, key: &str, value: &str) -> Result<(), Error> {
        let config = CreatableTopicConfig { name: key.into(), value: Some(value.into()) };
        settings::set_for_topic(&self.client, &self.name, &config).await
    }

    /// Returns the topic `dlq.GROUP`, in which the workers of a share group keep their failed jobs by default. It
    /// exists once a job has failed, and has no retention.
    ///
    /// ```no_run
    /// # async fn example(mails: triune_mq::Topic<String>) -> Result<(), triune_mq::Error> {
    /// let failed = mails.dead_letters("mailer");
    /// for letter in failed.peek(100).await? {
    ///     println!("could not send {}", letter.value()?);
    /// }
    /// failed.redrive().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// If the share group works on several topics, it has the failed jobs of all. The header `__dlq.errors.topic` tells
    /// them apart.
    #[must_use]
    pub fn dead_letters(&self, group: &str) -> Self {
        Self::new(self.client.clone(), dead_letter_topic(group).into())
    }

    /// Sends the jobs in this dead-letter topic back to the share groups in which they have failed, and deletes them
    /// here. Returns their number. Other groups do not get them again.
    ///
    /// They go to the topic `TOPIC.retry.GROUP`, which workers read too, and their deliveries are counted from 1. A
    /// letter without a copy of its job stays here.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if this is not a dead-letter topic. After any error, call it again.
    ///
    /// # Cancel safety
    /// No job is lost. If the call fails, is dropped or runs twice at a time, some may be sent twice.
    pub async fn redrive(&self) -> Result<u64, Error> {
        dead_letters::redrive(&self.client, &self.name).await
    }

    fn subscription(&self, group: &str) -> Arc<Subscription> {
        let context = Arc::clone(&self.client.context);
        Arc::new(Subscription { context, topic: Arc::clone(&self.name), group: group.into() })
    }
}

impl<T, C: Codec<T>> Topic<T, C> {
    /// Appends a record, and completes when a majority has it on disk. A failover never stores it twice.
    ///
    /// Concurrent sends share a batch. Those of one user and member to one partition are stored in the order in which
    /// they were first polled.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if the record exceeds the topic's `max.message.bytes`, 1 MiB by default. Other
    /// sends are not affected. After [`OutcomeUnknown`](ErrorKind::OutcomeUnknown), sending the value again may store
    /// it twice.
    ///
    /// # Cancel safety
    /// A send that is dropped or times out is stored once or not at all, and never behind a later one.
    pub fn send(&self, value: &T) -> Sending {
        Sending::new(&self.client, &self.name, C::encode(value))
    }

    /// Returns at most `count_max` of the oldest committed records, partition by partition. It joins no group and
    /// changes nothing. A topic that does not exist has none.
    ///
    /// # Errors
    /// [`PermissionDenied`](ErrorKind::PermissionDenied) if the user may not read the topic. A retry is always safe.
    pub async fn peek(&self, count_max: usize) -> Result<Vec<Message<T>>, Error> {
        let records = dead_letters::peek(&self.client, &self.name, count_max).await?;
        let subscription = self.subscription("");
        let to_message = |(partition, raw)| Message::new(Arc::clone(&subscription), partition, raw, C::decode);
        Ok(records.into_iter().map(to_message).collect())
    }

    /// Joins a consumer group, whose members divide the partitions among them. Kafka clients can be members too.
    ///
    /// A new group starts at the earliest record. The topic need not exist yet.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if a name is not valid, or `group` is a share group.
    pub async fn consumer(&self, group: &str) -> Result<Consumer<T>, Error> {
        Consumer::start(self.subscription(group), C::decode).await
    }

    /// Joins a share group, whose members take single records as jobs.
    ///
    /// Unless its [settings](crate::ConsumerGroup::set) say otherwise, the group starts at the earliest record, skips
    /// aborted transactions, and keeps the jobs that fail as [dead letters](Self::dead_letters). The topic need not
    /// exist yet.
    ///
    /// # Errors
    /// [`Invalid`](ErrorKind::Invalid) if a name is not valid, or `group` is a consumer group.
    pub async fn worker(&self, group: &str) -> Result<Worker<T>, Error> {
        Worker::start(self.subscription(group), C::decode).await
    }
}

impl<T, C> Clone for Topic<T, C> {
    fn clone(&self) -> Self {
        Self::new(self.client.clone(), Arc::clone(&self.name))
    }
}

impl<T, C> fmt::Debug for Topic<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Topic").field(&self.name).finish()
    }
}

impl Sending {
    /// Sets the key. It selects the partition as in Kafka's Java client and in transactions, so records with the same
    /// key stay in order. Records without one are spread over the partitions.
    pub fn key(mut self, key: impl fmt::Display) -> Self {
        if let State::Unsent { record, .. } = &mut self.0 {
            record.key = Some(key.to_string().into());
        }
        self
    }

    /// Adds a header. One named `traceparent` makes the send a part of that trace.
    pub fn header(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        if let State::Unsent { record, .. } = &mut self.0 {
            record.headers.push((name.to_owned().into(), Some(Bytes::copy_from_slice(value.as_ref()))));
        }
        self
    }

    fn new(client: &Client, topic: &Arc<str>, value: Result<Bytes, BoxError>) -> Self {
        Self(match value {
            Ok(value) => {
                State::Unsent { client: client.clone(), topic: Arc::clone(topic), record: RawRecord::new(value) }
            }
            Err(cause) => State::Started(Box::pin(std::future::ready(Err(Error::encode(cause))))),
        })
    }
}

impl Future for Sending {
    type Output = Result<Sent, Error>;

    fn poll(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            match &mut self.0 {
                State::Started(send) => return send.as_mut().poll(task),
                State::Unsent { client, topic, record } => {
                    record.timestamp_ms = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as i64);
                    let Client { context, producers } = client.clone();
                    let send = producers.send(context, Arc::clone(topic), std::mem::take(record));
                    self.0 = State::Started(Box::pin(send));
                }
            }
        }
    }
}

impl fmt::Debug for Sending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sending").finish_non_exhaustive()
    }
}

fn create<'a>(client: &'a Client, name: &'a str, partitions: i32) -> BoxFuture<'a, Result<(), Error>> {
    Box::pin(client.context.session.retry(RequestKind::IdempotentWrite, move |_| try_create(client, name, partitions)))
}

async fn try_create(client: &Client, name: &str, num_partitions: i32) -> Result<(), Error> {
    // For an existing topic, CreateTopics does not check the number.
    if !(1..=TOPIC_PARTITIONS_MAX).contains(&num_partitions) {
        return Err(Error::new(ErrorKind::Invalid, format!("{name}: {}", QueueError::InvalidPartitions)));
    }
    let topic = CreatableTopic { name: name.into(), num_partitions, replication_factor: -1, ..Default::default() };
    let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
    let result = only(client.context.connect().call(&request).await?.topics)?;
    if result.error_code != ErrorCode::TOPIC_ALREADY_EXISTS {
        return check(name, result.error_code, result.error_message);
    }
    match client.context.endpoint.describe(name).await.map(|topic| topic.partitions) {
        Some(count) if count >= num_partitions => Ok(()),
        Some(count) => {
            let message = format!("the topic {name} exists, and has only {count} of {num_partitions} partitions");
            Err(Error::new(ErrorKind::Conflict, message))
        }
        None => Err(Error::new(ErrorKind::Unavailable, "this member does not know the topic yet")),
    }
}
