//! The idempotent producer (KIP-98), which all handles of one user and topic share.
//!
//! ```text
//! send ─▶ Router: chooses the partition ─▶ Lane of that partition: one batch in flight, and the next one fills
//! ```
//! 1. A record is in a [`Slot`] until its lane puts it into a batch. A caller that gives up before that takes it back,
//!    so the send has had no effect.
//! 2. A batch is resent unchanged while any of its callers waits. Its sequence numbers make the queue store it once.
//! 3. After a batch has failed, the lane begins a new epoch. So the sequence has no gap, and a copy of that batch that
//!    is still on its way cannot be stored behind a later one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use triune_listener::login::random;
use triune_member::{Error, ErrorKind};
use triune_transport::GroupId;

use super::context::{Connection, Context};
use super::errors::{Backoff, check, code_of, is_transient, only};
use crate::batch::HEADER_BYTES;
use crate::calls::{self, IfMissing, PRODUCE_BYTES_MAX};
use crate::wire::{ErrorCode, InitProducerIdRequest, ProduceRequest};
use crate::{BATCH_BYTES_MAX, BatchError, RawRecord, Sequence, Setting, TopicDescription, partition_for_key};

/// Where a record is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sent {
    /// The index of the partition, from 0.
    pub partition: i32,
    /// The record's position in that partition.
    pub offset: i64,
}

/// The inbox of each running [`Router`].
#[derive(Default)]
pub(super) struct Producers(Mutex<BTreeMap<UserAndTopic, mpsc::UnboundedSender<Queued>>>);

type UserAndTopic = (Arc<str>, Arc<str>);

/// The caller owns it, so only the records of waiting callers take memory.
type Slot = Mutex<Option<RawRecord>>;

type Reply = oneshot::Sender<Result<Sent, Error>>;

struct Queued {
    slot: Weak<Slot>,
    bytes: usize,
    reply: Reply,
}

/// A topic's description, which is looked up again when it is old.
#[derive(Clone)]
struct Metadata {
    context: Arc<Context>,
    name: Arc<str>,
    known: Option<(Arc<TopicDescription>, Instant)>,
}

struct Router {
    metadata: Metadata,
    lanes: BTreeMap<i32, mpsc::UnboundedSender<Queued>>,
    /// The partition of the last records without a key.
    sticky: i32,
}

/// Sends the records of one partition. Partitions have separate lanes, so one without a leader delays no other.
struct Lane {
    metadata: Metadata,
    partition: i32,
    connection: Connection,
    /// The numbers of the next batch, or `None` if the lane needs a producer id.
    sequence: Option<Sequence>,
}

/// The records that wait for a router or a lane.
struct Backlog {
    inbox: mpsc::UnboundedReceiver<Queued>,
    queue: VecDeque<Queued>,
    backoff: Backoff,
}

/// The records of one batch, and their callers in the same order.
#[derive(Default)]
struct Outgoing {
    records: Vec<RawRecord>,
    replies: Vec<Reply>,
}

impl Producers {
    /// Queues the record at the first poll, and waits until it is stored.
    pub(super) async fn send(
        self: Arc<Self>,
        context: Arc<Context>,
        topic: Arc<str>,
        record: RawRecord,
    ) -> Result<Sent, Error> {
        let bytes = calls::encoded_bytes_max(&record);
        if bytes > BATCH_BYTES_MAX {
            return Err(Error::new(ErrorKind::Invalid, BatchError::TooLarge { bytes }));
        }
        let slot = Arc::new(Mutex::new(Some(record)));
        let (reply, result) = oneshot::channel();
        self.enqueue(&context, &topic, Queued { slot: Arc::downgrade(&slot), bytes, reply });
        let error = match timeout(context.session.timeout(), result).await {
            Ok(Ok(result)) => return result,
            Ok(Err(_)) => Error::stopped(),
            Err(_) => Error::new(ErrorKind::Unavailable, format!("{topic}: the send timed out")),
        };
        let is_unsent = slot.lock().take().is_some();
        Err(if is_unsent { error } else { error.with_kind(ErrorKind::OutcomeUnknown) })
    }

    fn enqueue(self: &Arc<Self>, context: &Arc<Context>, topic: &Arc<str>, queued: Queued) {
        let mut routers = self.0.lock();
        let router = routers.entry((Arc::clone(&context.user), Arc::clone(topic))).or_insert_with(|| {
            let (sender, inbox) = mpsc::unbounded_channel();
            let metadata = Metadata { context: Arc::clone(context), name: Arc::clone(topic), known: None };
            let router = Router { metadata, lanes: BTreeMap::new(), sticky: u16::from_le_bytes(random()).into() };
            context.endpoint.spawn(router.run(inbox, Arc::clone(self)));
            sender
        });
        // If the member has stopped, the caller sees that its reply was dropped.
        _ = router.send(queued);
    }
}

impl Metadata {
    /// Returns the description. It creates the topic if the settings and the permissions allow that.
    async fn get(&mut self) -> Result<Arc<TopicDescription>, Error> {
        if let Some((topic, since)) = &self.known
            && since.elapsed() < METADATA_AGE_MAX
        {
            return Ok(Arc::clone(topic));
        }
        let topic = Arc::new(match self.context.endpoint.describe(&self.name).await {
            Some(topic) => topic,
            None => self.create().await?,
        });
        self.known = Some((Arc::clone(&topic), Instant::now()));
        Ok(topic)
    }

    async fn create(&self) -> Result<TopicDescription, Error> {
        let response = self.context.connect().call(&calls::metadata(&self.name, IfMissing::Create)).await?;
        let code = only(response.topics)?.error_code;
        if code == ErrorCode::UNKNOWN_TOPIC_OR_PARTITION {
            let message = format!("the topic {} does not exist, and mq.auto_create_topics is off", self.name);
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        check(&self.name, code, None)?;
        let topic = self.context.endpoint.describe(&self.name).await;
        topic.ok_or_else(|| Error::new(ErrorKind::Unavailable, "this member does not know the topic yet"))
    }
}

impl Router {
    async fn run(mut self, inbox: mpsc::UnboundedReceiver<Queued>, producers: Arc<Producers>) {
        let session = self.metadata.context.session.clone();
        tokio::select! {
            biased;
            () = session.closed() => {}
            () = self.route_until_idle(Backlog::new(inbox), &producers) => {}
        }
    }

    async fn route_until_idle(&mut self, mut backlog: Backlog, producers: &Producers) {
        let mut idle_max = IDLE_MAX;
        loop {
            if timeout(idle_max, backlog.fill()).await.is_ok() {
                match self.metadata.get().await {
                    Ok(topic) => self.route(&topic, &mut backlog.queue),
                    Err(error) => backlog.wait_or_fail(error).await,
                }
            } else if self.try_retire(&backlog, producers) {
                return;
            }
            // A name that has never worked keeps no task.
            idle_max = if self.lanes.is_empty() { Duration::ZERO } else { IDLE_MAX };
        }
    }

    /// Senders hold the same lock, so no record arrives after the check.
    fn try_retire(&self, backlog: &Backlog, producers: &Producers) -> bool {
        let mut routers = producers.0.lock();
        let is_idle = backlog.inbox.is_empty();
        if is_idle {
            routers.remove(&(Arc::clone(&self.metadata.context.user), Arc::clone(&self.metadata.name)));
        }
        is_idle
    }

    fn route(&mut self, topic: &TopicDescription, queue: &mut VecDeque<Queued>) {
        // Records without a key that arrive together share a batch (KIP-480).
        let mut sticky = None;
        for queued in queue.drain(..) {
            let key = queued.slot.upgrade().and_then(|slot| slot.lock().as_ref()?.key.clone());
            let partition = match key {
                Some(key) => partition_for_key(&key, topic.partitions),
                None => *sticky.get_or_insert_with(|| self.next_sticky(topic)),
            };
            let lane = self.lanes.entry(partition).or_insert_with(|| Lane::spawn(&self.metadata, partition));
            _ = lane.send(queued);
        }
    }

    /// Moves to the next partition that has a leader, if any has.
    fn next_sticky(&mut self, topic: &TopicDescription) -> i32 {
        for _ in 0..topic.partitions {
            self.sticky = (self.sticky + 1) % topic.partitions;
            if self.metadata.context.endpoint.has_leader(GroupId(topic.placement.group_of(self.sticky))) {
                break;
            }
        }
        self.sticky
    }
}

impl Lane {
    fn spawn(metadata: &Metadata, partition: i32) -> mpsc::UnboundedSender<Queued> {
        let (sender, inbox) = mpsc::unbounded_channel();
        let lane =
            Self { metadata: metadata.clone(), partition, connection: metadata.context.connect(), sequence: None };
        metadata.context.endpoint.spawn(lane.run(Backlog::new(inbox)));
        sender
    }

    async fn run(mut self, mut backlog: Backlog) {
        while backlog.fill().await && !self.metadata.context.session.is_closed() {
            match self.prepare().await {
                Ok(bytes_max) => self.deliver(backlog.take_batch(bytes_max)).await,
                Err(error) => backlog.wait_or_fail(error).await,
            }
        }
    }

    /// Checks that a batch can be sent now, and returns the size limit of its records.
    async fn prepare(&mut self) -> Result<usize, Error> {
        let topic = self.metadata.get().await?;
        if !self.metadata.context.endpoint.has_leader(GroupId(topic.placement.group_of(self.partition))) {
            return Err(Error::new(ErrorKind::Unavailable, "the partition has no leader"));
        }
        self.sequence().await?;
        let batch_bytes_max = usize::try_from(topic.settings.get(Setting::MaxMessageBytes)).unwrap_or(0);
        Ok(batch_bytes_max.saturating_sub(HEADER_BYTES).min(PRODUCE_BYTES_MAX))
    }

    async fn sequence(&mut self) -> Result<Sequence, Error> {
        if let Some(sequence) = self.sequence {
            return Ok(sequence);
        }
        let response = self.connection.call(&InitProducerIdRequest::default()).await?;
        check(&self.metadata.name, response.error_code, None)?;
        Ok(*self.sequence.insert(Sequence { producer_id: response.producer_id, epoch: 0, first: 0 }))
    }

    /// Stores the records in order, and answers their callers.
    async fn deliver(&mut self, batch: Outgoing) {
        let mut stack = vec![batch];
        while let Some(mut batch) = stack.pop().filter(|batch| !batch.records.is_empty()) {
            let result = self.append(&batch).await;
            if batch.records.len() > 1 && result.as_ref().is_err_and(blames_a_record) {
                // Halving the batch finds the bad records, so that they fail alone.
                let half = batch.records.len() / 2;
                stack.push(Outgoing { records: batch.records.split_off(half), replies: batch.replies.split_off(half) });
                stack.push(batch);
                continue;
            }
            for (index, reply) in (0_i64..).zip(batch.replies) {
                _ = reply.send(result.clone().map(|base| Sent { partition: self.partition, offset: base + index }));
            }
        }
    }

    /// Returns the offset of the first record.
    async fn append(&mut self, batch: &Outgoing) -> Result<i64, Error> {
        let mut next = self.sequence().await?;
        let request =
            calls::produce(&self.metadata.name, vec![calls::next_batch(self.partition, &batch.records, &mut next)]);
        let mut backoff = Backoff::default();
        let mut may_be_stored = false;
        loop {
            let error = match self.attempt(&request).await {
                Ok(offset) => {
                    self.sequence = Some(next);
                    return Ok(offset);
                }
                Err(error) => error,
            };
            may_be_stored |= error.kind() == ErrorKind::OutcomeUnknown;
            // The topic may have been deleted, or have a new size limit.
            self.metadata.known = None;
            if !is_transient(&error) || batch.replies.iter().all(Reply::is_closed) {
                self.sequence = next.epoch.checked_add(1).map(|epoch| Sequence { epoch, first: 0, ..next });
                return Err(if may_be_stored { error.with_kind(ErrorKind::OutcomeUnknown) } else { error });
            }
            sleep(backoff.after(&error)).await;
        }
    }

    async fn attempt(&mut self, request: &ProduceRequest) -> Result<i64, Error> {
        let topic = self.metadata.get().await?;
        if self.partition >= topic.partitions {
            return Err(Error::new(ErrorKind::Conflict, format!("the topic {} was deleted meanwhile", topic.name)));
        }
        let response = self.connection.call_in(GroupId(topic.placement.group_of(self.partition)), request).await?;
        let result = only(only(response.responses)?.partition_responses)?;
        check(&topic.name, result.error_code, result.error_message)?;
        Ok(result.base_offset)
    }
}

impl Backlog {
    fn new(inbox: mpsc::UnboundedReceiver<Queued>) -> Self {
        Self { inbox, queue: VecDeque::new(), backoff: Backoff::default() }
    }

    /// Waits until the queue has a record. Returns false if none will come. Cancel safe.
    async fn fill(&mut self) -> bool {
        if self.queue.is_empty() {
            self.backoff = Backoff::default();
            self.queue.extend(self.inbox.recv().await);
        }
        while let Ok(queued) = self.inbox.try_recv() {
            self.queue.push_back(queued);
        }
        !self.queue.is_empty()
    }

    /// Takes the oldest records that fit, or one that is larger.
    fn take_batch(&mut self, bytes_max: usize) -> Outgoing {
        let mut batch = Outgoing::default();
        let mut bytes = 0;
        while let Some(queued) = self.queue.pop_front_if(|next| bytes == 0 || bytes + next.bytes <= bytes_max) {
            if let Some(record) = queued.slot.upgrade().and_then(|slot| slot.lock().take()) {
                bytes += queued.bytes;
                batch.records.push(record);
                batch.replies.push(queued.reply);
            }
        }
        batch
    }

    /// Handles an error that keeps all records from being sent.
    async fn wait_or_fail(&mut self, error: Error) {
        if is_transient(&error) {
            sleep(self.backoff.after(&error)).await;
            self.queue.retain(|queued| !queued.reply.is_closed());
            return;
        }
        for queued in self.queue.drain(..) {
            _ = queued.reply.send(Err(error.clone()));
        }
    }
}

/// Whether the batch was rejected for its content. The queue looks for a duplicate first, so no copy of it is stored.
fn blames_a_record(error: &Error) -> bool {
    matches!(
        code_of(error),
        Some(ErrorCode::MESSAGE_TOO_LARGE | ErrorCode::INVALID_RECORD | ErrorCode::INVALID_TIMESTAMP)
    )
}

/// New partitions are used within this time.
const METADATA_AGE_MAX: Duration = Duration::from_secs(1);
/// An unused producer ends after this time. It is long, because the queue remembers each producer id for a day.
const IDLE_MAX: Duration = Duration::from_secs(3_600);
