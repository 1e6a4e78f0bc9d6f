//! The builder of a transaction across the stores. It commits through `Commits`, like a transaction on a port.

use std::fmt::{self, Display};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::Message as _;
use tokio::time::Instant;
use triune_cache::Cache;
use triune_cache::internal::txn as cache_txn;
use triune_kv::internal::mvcc::{self, DeleteRangeOp, PutOp};
use triune_kv::internal::store::Sequence;
use triune_kv::{Entry, Kv, Lock};
use triune_listener::RequestKind;
use triune_listener::requests::{Name, Subject, TraceContext};
use triune_member::api::WaitPolicy;
use triune_member::codec::Codec;
use triune_member::store::{PlainOp, PlainStore, PlainWrites};
use triune_member::{BoxError, Error, ErrorKind};
use triune_mq::internal::Publish;
use triune_mq::{Record, Topic};
use triune_txn::global::{Branch, CursorStep, Options, Participant, Transaction};

use super::connection::{Connection, Request};
use super::guards::{Diagnosis, Expected, Guards, KeyGuard};
use super::store::Store;

/// Writes to any of the stores that take effect together or not at all. [`Client::txn`](crate::Client::txn) begins one.
///
/// ```
/// # async fn place(db: triune_node::Client, request_id: &str) -> Result<(), triune_node::Error> {
/// let orders = db.kv::<u32>("order/");
/// let paid = db.topic::<u32>("paid");
/// db.txn().idempotency_key(request_id).if_absent(&orders, 7).put(&orders, 7, &250).send(&paid, &7).commit().await?;
/// # Ok(()) }
/// ```
///
/// A *guard* is a condition of the whole transaction. Guards see the state before it, wherever they are in the chain.
/// Each store runs its writes in their order. The setting `etcd.txn_ops_max` limits the number of each.
///
/// The user and the timeout are those of the client that began the transaction. A handle supplies only its names, its
/// codec and its TTL. Values are encoded immediately, and [`Self::commit`] returns the first error.
#[must_use = "a transaction does nothing until it is committed"]
pub struct Txn {
    connection: Connection,
    cache: triune_cache::Client,
    guards: Guards,
    writes: Vec<AddWrite>,
    /// The writes to the application's stores.
    plain: PlainWrites,
    /// The target of the first write, for the request's record.
    subject: Option<Subject>,
    /// The size of the writes to the built-in stores, likewise.
    bytes: usize,
    trace: Option<TraceContext>,
    error: Option<Error>,
}

/// Adds a write to one attempt.
type AddWrite = Box<dyn Fn(&mut Transaction) + Send + Sync>;

/// How a transaction has succeeded. In both cases it is durable, and has taken effect once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The last attempt of this call has committed it.
    Committed,
    /// A transaction with the same [idempotency key](Txn::idempotency_key), or for the same
    /// [records](Txn::consume), had committed before. That may be an attempt of this call whose reply was lost.
    AlreadyCommitted,
}

impl Txn {
    pub(super) fn new(connection: Connection, cache: triune_cache::Client) -> Self {
        Self {
            connection,
            cache,
            guards: Guards::default(),
            writes: Vec::new(),
            plain: PlainWrites::default(),
            subject: None,
            bytes: 0,
            trace: None,
            error: None,
        }
    }

    /// Commits at most one transaction with this key, of 1 to 512 bytes. A repeat returns
    /// [`Outcome::AlreadyCommitted`], whatever its writes and other guards are. A failed transaction does not use up
    /// its key. With a key, `commit` retries unknown outcomes, until its timeout or for 30 s if that is shorter.
    ///
    /// **Retention.** A key is kept for 24 hours. While the keys and cursors exceed half of the limit
    /// `txn.cursors_bytes_max`, the oldest keys are evicted earlier, but never in their first minute. The default holds
    /// the last 800,000 UUIDs, which is 13 minutes at 1,000 transactions per second. To exclude a duplicate permanently,
    /// add [`Self::if_absent`].
    ///
    /// All users and `TXN.ONCE` share the keys, so put a prefix before one that comes from outside. The user needs
    /// permission to write `.triune/cursor/<key>`.
    pub fn idempotency_key(mut self, key: impl Display) -> Self {
        self.guards.idempotency_key = Some(key.to_string());
        self
    }

    /// Commits only if the lock, or the leadership, is still held. The cluster checks that in the commit itself, so it
    /// also fences a process that was paused and has not noticed the loss.
    pub fn while_holding(self, lock: &Lock) -> Self {
        self.guard(lock.key(), Expected::Held(lock.token()))
    }

    /// Commits only if the entry's key has been neither written nor deleted since it was read.
    pub fn if_unchanged<T>(self, entry: &Entry<T>) -> Self {
        self.guard(entry.full_key().as_bytes(), Expected::Unchanged(entry.revision))
    }

    /// Commits only if the key does not exist.
    pub fn if_absent<T, C>(self, kv: &Kv<T, C>, key: impl Display) -> Self {
        self.guard(kv.full_key(key).as_bytes(), Expected::Absent)
    }

    /// Processes a record exactly once: commits its consumer group's offset, and fails if a transaction has already
    /// consumed this record or a later one of its partition. That also fences a consumer that has lost the partition.
    /// `commit` retries unknown outcomes. Call this several times to consume a batch.
    ///
    /// As with any offset, a record's commit covers those before it. So consume each partition in order, and retry a
    /// failed transaction before you take the next record.
    ///
    /// | the record | result |
    /// |---|---|
    /// | is the last that was consumed, and there is no idempotency key | [`Outcome::AlreadyCommitted`] |
    /// | is otherwise behind the consumed ones | `Conflict`, with [`FailedGuard::Consume`](crate::FailedGuard::Consume) |
    /// | was read before a reset of the offset | the same. The stream continues at the new offset |
    /// | is from a topic that was deleted | `Invalid`. A new topic of that name starts from its beginning |
    ///
    /// The guard is the committed offset itself, which then no longer expires.
    pub fn consume<T>(mut self, record: &Record<T>) -> Self {
        self.guards.consume(record);
        self
    }

    /// Writes a key of the key-value store.
    pub fn put<T, C: Codec<T>>(self, kv: &Kv<T, C>, key: impl Display, value: &T) -> Self {
        match C::encode(value) {
            Ok(value) => self.write_kv(kv.full_key(key).into(), Some(value)),
            Err(error) => self.fail(Error::encode(error)),
        }
    }

    /// Deletes a key of the key-value store, if it exists.
    pub fn delete<T, C>(self, kv: &Kv<T, C>, key: impl Display) -> Self {
        self.write_kv(kv.full_key(key).into(), None)
    }

    /// Writes a key of the cache, with the handle's TTL.
    pub fn set<T, C: Codec<T>>(self, cache: &Cache<T, C>, key: impl Display, value: &T) -> Self {
        self.write_cache(triune_cache::internal::set_step(cache, key, value))
    }

    /// Removes a key of the cache, if it exists.
    pub fn remove<T, C>(self, cache: &Cache<T, C>, key: impl Display) -> Self {
        self.write_cache(triune_cache::internal::remove_step(cache, key))
    }

    /// Appends a record without a key. Such records are distributed over the partitions round-robin.
    pub fn send<T, C: Codec<T>>(self, topic: &Topic<T, C>, value: &T) -> Self {
        self.publish(topic.name(), None, C::encode(value))
    }

    /// Appends a record with a key. Records with the same key go to one partition, and keep their order.
    pub fn send_keyed<T, C: Codec<T>>(self, topic: &Topic<T, C>, key: impl Display, value: &T) -> Self {
        self.publish(topic.name(), Some(key.to_string().into()), C::encode(value))
    }

    /// Writes to a store of your own, which can [veto](PlainStore::Error) the transaction. Its reply is dropped.
    pub fn apply<S: PlainStore>(mut self, store: &Store<S>, op: S::Op) -> Self {
        if let Err(error) = store.require_added() {
            return self.fail(error);
        }
        self.subject.get_or_insert(Store::<S>::subject());
        self.plain.push::<S>(op);
        self
    }

    /// Makes the transaction and its records a part of a trace. `header` is the value of a W3C `traceparent` header. As
    /// that standard requires, a malformed one is ignored.
    pub fn traceparent(mut self, header: &str) -> Self {
        self.trace = TraceContext::parse(header.as_bytes());
        self
    }

    /// Commits the transaction, and returns when it is durable.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if a guard is false or a store has vetoed. [`Error::downcast_ref`] then returns the
    /// [`FailedGuard`](crate::FailedGuard) or the store's error. Nothing has changed after any error but
    /// [`ErrorKind::OutcomeUnknown`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the transaction takes effect completely or not at all, and leaves no key locked.
    pub async fn commit(self) -> Result<Outcome, Error> {
        // The future is large, and would otherwise be a part of each caller's.
        let run: BoxFuture<'static, _> = Box::pin(self.run());
        run.await
    }

    async fn run(mut self) -> Result<Outcome, Error> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }
        if self.guards.idempotency_key.is_some() {
            // A retry must not outlast the key of the first attempt.
            let timeout = self.connection.session.timeout().min(CursorStep::RETENTION_MIN / 2);
            self.connection.session = self.connection.session.with_timeout(timeout);
        }
        let kind = if self.guards.prevent_repeats() { RequestKind::IdempotentWrite } else { RequestKind::Write };
        let request = Request { operation: "Txn", kind, subject: self.subject, bytes: self.bytes, trace: self.trace };
        self.connection.call(request, |time_left| self.attempt(time_left)).await
    }

    /// Repeats the transaction while only its idea of a committed offset is out of date.
    async fn attempt(&self, time_left: Duration) -> Result<Outcome, Error> {
        let began = Instant::now();
        loop {
            if let Some(outcome) = self.attempt_once(time_left.saturating_sub(began.elapsed())).await? {
                return Ok(outcome);
            }
        }
    }

    async fn attempt_once(&self, time_left: Duration) -> Result<Option<Outcome>, Error> {
        if self.plain.is_empty() {
            return self.propose(None, time_left).await;
        }
        let member_client = &self.connection.commits.member_client;
        let principal = self.connection.session.principal();
        let propose = |op, time_left| self.propose(Some(op), time_left);
        let (outcome, _replies) = self.plain.commit(member_client, Some(&principal), time_left, propose).await?;
        Ok(outcome)
    }

    /// `plain` has the effects of the writes to the application's stores. `None` requests another attempt.
    async fn propose(&self, plain: Option<PlainOp>, time_left: Duration) -> Result<Option<Outcome>, Error> {
        let mut transaction = Transaction::default();
        if let Some(op) = plain {
            transaction.set_plain(op);
        }
        self.guards.check_records().map_err(|guard| Error::new(ErrorKind::Conflict, guard))?;
        let expected = self.guards.add_to(&mut transaction);
        for add_write in &self.writes {
            add_write(&mut transaction);
        }
        let began = Instant::now();
        if transaction.get::<cache_txn::Txn>().is_some() {
            // A dropped write may still be queued for the cache's thread. It must not take effect after this one.
            triune_cache::internal::settle(&self.cache.timeout(time_left)).await?;
        }
        let time_left = time_left.saturating_sub(began.elapsed());

        let ops = self.guards.count().max(self.writes.len() + self.plain.len());
        let wait = WaitPolicy { timeout: Some(time_left.into()), ..WaitPolicy::default() };
        let options = Options { principal: Some(self.connection.session.principal()), wait };

        let committed = self.connection.commits.run_embedded(transaction, ops, options, self.trace).await?;
        if committed.branch == Branch::Success {
            self.guards.on_commit();
            return Ok(Some(Outcome::Committed));
        }
        match self.guards.diagnose(committed, expected).expect("the failure branch shows a guard that is false") {
            Diagnosis::Repeat => Ok(Some(Outcome::AlreadyCommitted)),
            Diagnosis::Outdated => Ok(None),
            Diagnosis::Failed(guard) => Err(Error::new(ErrorKind::Conflict, guard)),
        }
    }

    fn guard(mut self, key: &[u8], expected: Expected) -> Self {
        self.guards.keys.push(KeyGuard { key: Bytes::copy_from_slice(key), expected });
        self
    }

    /// Without a value, it deletes the key.
    fn write_kv(self, key: Bytes, value: Option<Bytes>) -> Self {
        let subject = Subject::Key(None, Name::new(&key));
        let step = mvcc::RequestOp::from(match value {
            Some(value) => mvcc::Request::Put(PutOp { key, value, ..PutOp::default() }),
            None => mvcc::Request::DeleteRange(DeleteRangeOp { key, ..DeleteRangeOp::default() }),
        });
        self.write::<Sequence>(subject, step.encoded_len(), step)
    }

    fn write_cache(self, step: Result<cache_txn::Step, Error>) -> Self {
        let step = match step {
            Ok(step) => step,
            Err(error) => return self.fail(error),
        };
        let subject = step.first_key().map(|(db, key)| Subject::Key(Some(db), Name::new(key)));
        let subject = subject.expect("a set and a removal have a key");
        self.write::<cache_txn::Txn>(subject, step.encoded_len(), step)
    }

    fn publish(self, topic: &str, key: Option<Bytes>, value: Result<Bytes, BoxError>) -> Self {
        let value = match value {
            Ok(value) => value,
            Err(error) => return self.fail(Error::encode(error)),
        };
        let bytes = key.as_ref().map_or(0, Bytes::len) + value.len();
        let record = Publish { key, ..Publish::new(topic, value) };
        self.write::<triune_mq::internal::Txn>(Subject::Topic(Name::new(topic.as_bytes())), bytes, record.into())
    }

    fn write<P>(mut self, subject: Subject, bytes: usize, step: P::Step) -> Self
    where
        P: Participant<Step: Clone + Send + Sync>,
    {
        self.subject.get_or_insert(subject);
        self.bytes += bytes;
        self.writes.push(Box::new(move |to: &mut Transaction| to.push::<P>(Branch::Success, step.clone())));
        self
    }

    fn fail(mut self, error: Error) -> Self {
        self.error.get_or_insert(error);
        self
    }
}

impl fmt::Debug for Txn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Txn").field("guards", &self.guards).field("writes", &self.writes.len()).finish_non_exhaustive()
    }
}
