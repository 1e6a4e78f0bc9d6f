//! [`MqStore`]: the queue as a replicated store of the member.
//!
//! The member keeps one `MqStore` for each group, and calls it through the trait `Engine`. An API
//! sends it an [`Op`] through the log or a [`Query`] directly, and gets a [`QueueReply`]. The store passes them on to
//! the `Queue` and to the coordinators of consumer groups and of Kafka transactions, which know nothing of the member.
//!
//! For an operation, the member calls `admit` before it is logged. Every replica then calls `check`, which may reject
//! it, and `execute`. `turn` completes the requests whose wait has ended. A flush calls `take_rows`, and `rows_done`
//! when it has ended.
//!
//! Group 0 has the coordinators and the topic table. The data groups have copies of that table.
//!
//! The log makes a record durable, and applying it makes it readable. A flush is the queue's checkpoint.
//!
//! 1. Only applied records are served, so no consumer sees a record that a new leader could drop.
//! 2. While too many records wait for a flush, responses to producers are delayed. An API limits the produce operations
//!    in flight per connection, so this throttles only the producers.

mod consumer_groups;
mod cross_group;
pub(crate) mod delivered;
pub mod limits;
mod messages;
mod op;
mod participant;
pub(crate) mod permissions;
mod relay;
mod remote;
pub mod requests;
mod rewind;
pub(crate) mod routing;
mod shares;
pub(crate) mod stamping;
mod subjects;
mod transactions;
mod txn_format;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use triune_member::api::{AuthError, RequestError, Status};
use triune_member::limits::{Limit, LimitValues};
use triune_member::store::{
    BackupGuard, Branch, Context, Deferrable, Engine, Failure, FlushOutcome, FlushPriority, Groups, KeptReplies,
    LeaderReply, LeaderRequest, Notice, Origin, Outcome, Properties, Rng, Setup, StateError, Step, Ticket,
};
use triune_member::users::Account;
use triune_storage::{Disk, Epoch, Index, OrderedStore, StateFile, StoreBatch, StoreError, layout};
use triune_transport::{GroupId, Nanos};

use self::consumer_groups::ConsumerGroups;
pub use self::consumer_groups::{Request, Response};

use self::cross_group::CrossGroup;
#[cfg(feature = "testing")]
pub use self::delivered::end_offset;
pub use self::messages::{Event, Input, Limits, Query, QueueReply};
pub use self::op::Op;
use self::permissions::{AclOperation, ResourceType};
use self::relay::Relay;
pub(crate) use self::remote::PartitionRange;
pub use self::remote::TopicRanges;
pub use self::shares::ShareQuery;
use self::transactions::Transactions;
use crate::consumer_group::Coordinator;
use crate::transaction::{self, LocalState};
use crate::{
    Polls, Positions, Queue, QueueError, QueueStats, SegmentStore, SharedLimits, TopicDescription, TxnError, tables,
};

/// The queue as a store of a member. The crate's `add` adds it.
#[derive(Debug)]
pub struct MqStore {
    queue: Queue,
    consumer_groups: ConsumerGroups,
    transactions: Transactions,
    cross_group: CrossGroup,
    /// What this member has proposed to carry messages between groups. Only the store of group 0 uses it.
    relay: Relay,
    /// This member's settings, with this group's part of the memory.
    limits: Limits,
    /// The limits that decide results. They come through the log.
    shared_limits: SharedLimits,
    /// The fetches that wait for records.
    polls: Polls<Ticket>,
    /// Responses to producers that wait for a flush.
    throttled: BTreeMap<Ticket, QueueReply>,
    /// When the throttled responses are sent at the latest. A timeout would make producers resend stored records.
    release_at: Option<Nanos>,
    /// A failure of the last garbage collection pass. `take_rows` cannot return it, so the next turn does.
    gc_error: Option<StoreError>,
    /// The number in the last [`Event::RequestSeq`]. An applied request records sequence numbers, by which the queue
    /// recognizes an older request of the same client that arrives late.
    request_seq_reported: u64,
}

/// What an [`MqStore`] loads from its rows.
#[derive(Debug)]
pub struct Stored(Queue, Coordinator, transaction::Coordinator);

impl Engine for MqStore {
    type Op = Op;
    type Query = Query;
    type Reply = QueueReply;
    type Input = Input;
    type Event = Event;
    type Settings = Limits;
    type Stored = Stored;

    const PROPERTIES: Properties = Properties {
        // How long a request may wait. After a timeout, a producer without idempotence stores its records twice, so a long
        // wait is the lesser harm.
        wait_max: Nanos::from_secs(8),
        // The size of a write that the log must accept. Compaction and delayed messages write the largest batch again,
        // together with the small ones around it.
        write_bytes_min: crate::BATCH_BYTES_MAX + (4 << 20),
        file_tables: &[tables::SEGMENTS],
        ..Properties::new(&[
            tables::TOTALS,
            tables::TOPICS,
            tables::PARTITIONS,
            tables::PRODUCERS,
            tables::TIMES,
            tables::RECORDS,
            tables::CLEANUPS,
            tables::CONSUMER_GROUPS,
            tables::TRANSACTIONS,
            tables::OPEN_TRANSACTIONS,
            tables::ABORTED_TRANSACTIONS,
            tables::OUTBOX,
            tables::SHARES,
            tables::QUOTAS,
            tables::EXTENTS,
            tables::OBJECTS,
        ])
    };

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<Stored, StateError> {
        Ok(Stored(
            Queue::load(Arc::clone(rows))?,
            consumer_groups::load(&**rows, tables::CONSUMER_GROUPS, Coordinator::load_row)?,
            consumer_groups::load(&**rows, tables::TRANSACTIONS, transaction::Coordinator::load_row)?,
        ))
    }

    fn new(Stored(mut queue, coordinator, transactions): Stored, limits: &Limits, setup: &Setup) -> Self {
        queue.set_bucket(limits.bucket.clone());
        let cross_group = CrossGroup::new(setup);
        let sharing_groups = if cross_group.is_first { 1 } else { DATA_GROUPS_EXPECTED };
        Self {
            queue,
            consumer_groups: ConsumerGroups::new(coordinator),
            transactions: Transactions { coordinator: transactions, timers: None },
            limits: limits.clone().shared_by(sharing_groups),
            shared_limits: SharedLimits::default(),
            cross_group,
            relay: Relay::default(),
            polls: Polls::default(),
            throttled: BTreeMap::new(),
            release_at: None,
            gc_error: None,
            request_seq_reported: 0,
        }
    }

    fn install(&mut self, cx: &mut Context<Self>, Stored(queue, coordinator, transactions): Stored) {
        self.queue = queue;
        self.queue.set_bucket(self.limits.bucket.clone());
        cx.emit(Event::TopicsChanged);
        self.consumer_groups.install(cx, coordinator);
        self.transactions.install(cx.now, transactions);
        // The snapshot may contain whatever the waiting requests wait for. `Nanos::MAX` ends all waiting fetches.
        self.wake_polls(cx, Nanos::MAX);
        self.complete_arrivals(cx);
        self.release_producers(cx);
    }

    fn execute(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Op, branch: Branch) -> Outcome<QueueReply> {
        let queue = &mut self.queue;
        let Origin { stamp_ms, seed, .. } = *origin;
        let awaits_delivery = op.awaits_delivery();
        let changed_topics = op.changed_topics();
        if matches!(op, Op::AlterTopics(_) | Op::DeleteTopics(_)) {
            cx.emit(Event::TopicsChanged);
        }

        // An arm that returns early decides itself when to respond. The other arms respond immediately, unless they
        // have changed topics: that response waits until the other groups have the change.
        let reply = match op {
            Op::Stamped(stamped) => {
                let (stamp, op) = *stamped;
                // Record sequence numbers on the affected state, so that `check` rejects the client's older
                // requests about it.
                queue.sequence_request(&stamp.sequenced, stamp.connection);
                if let Op::Transaction(op) = &op {
                    self.transactions.coordinator.sequence_in_branches(queue, op, &stamp.sequenced);
                }
                self.report_request_seq(cx);
                return self.execute(cx, origin, op, branch);
            }
            Op::Grow(data_count) => {
                queue.grow_to(data_count, seed);
                QueueReply::Layout(self.queue.layout())
            }
            Op::Deliver(delivery) => {
                let reply = self.deliver(&delivery, stamp_ms);
                self.publish_receipts(cx);
                reply
            }
            Op::Trim(receipts) => self.trim(&receipts),
            Op::Freeze { id, ms } => QueueReply::Frozen(queue.freeze(id, ms, stamp_ms)),
            Op::Produce(appends) => {
                let reply = QueueReply::Produce(appends.iter().map(|append| queue.append(append, stamp_ms)).collect());
                return Ok(self.throttle(cx, origin, reply));
            }
            Op::CreateTopics(topics) => {
                QueueReply::Topics(topics.iter().map(|new| queue.create_topic(new, seed)).collect())
            }
            Op::DeleteTopics(names) => {
                let deleted: Vec<_> = names.iter().map(|name| queue.delete_topic(name)).collect();
                for topic in deleted.iter().flatten() {
                    self.topic_deleted(topic);
                }
                QueueReply::Topics(deleted)
            }
            Op::Share(op) => return Ok(self.apply_share(cx, origin, &op)),
            // Both kinds of groups share one namespace, and clients delete a share group with the same request. An id
            // is both if a transaction has committed offsets under it. The consumer group then gets the operation.
            Op::ConsumerGroup(op)
                if queue.has_share_group(op.group_id())
                    && !self.consumer_groups.coordinator.has_consumer_group(op.group_id()) =>
            {
                return Ok(self.apply_to_share_group(origin, &op));
            }
            Op::ConsumerGroup(op) => self.consumer_groups.apply(cx, origin, &op, queue),
            Op::AlterTopics(changes) => {
                QueueReply::Topics(changes.iter().map(|change| queue.alter_topic(change)).collect())
            }
            Op::DeleteRecords(all) => {
                QueueReply::StartOffsets(all.iter().map(|one| queue.delete_records(one)).collect())
            }
            Op::Clean(cleanups) => {
                let reply = QueueReply::Cleaned(queue.clean(&cleanups));
                return Ok(self.throttle(cx, origin, reply));
            }
            Op::Release(releases) => {
                queue.release(&releases);
                return Ok(self.throttle(cx, origin, QueueReply::Released));
            }
            Op::ProduceAs(sender, appends) => {
                let local = LocalState { queue, consumer_groups: &mut self.consumer_groups.coordinator, stamp_ms };
                let reply = self.transactions.produce(cx.now, local, &sender, &appends);
                return Ok(self.throttle(cx, origin, reply));
            }
            Op::Transaction(op) => {
                let before = queue.sent();
                let local = LocalState { queue, consumer_groups: &mut self.consumer_groups.coordinator, stamp_ms };
                let reply = self.transactions.apply(cx.now, local, &op);
                if awaits_delivery && origin.ticket.is_some() {
                    // The response waits only for the groups that this transaction has messages for. Otherwise one
                    // group without a leader would block all transactions.
                    let sent = self.queue.sent_for_transaction(&op.transactional_id, &before);
                    return Ok(self.after_receipts(origin, sent, reply));
                }
                reply
            }
            Op::AlterQuotas(changes) => {
                let is_changed = queue.alter_quotas(changes);
                QueueReply::Quotas(is_changed.then(|| queue.quotas()))
            }
            Op::AlterBrokers(change) => {
                queue.alter_brokers(change);
                QueueReply::BrokerSettings(queue.broker_settings().clone().into())
            }
            Op::Tier(op) => QueueReply::Tiered(queue.apply_tier(&op, stamp_ms, seed)),
            Op::InitProducer => QueueReply::Producer(queue.init_producer()),
            Op::Txn(txn) => QueueReply::Txn(queue.execute_txn(
                &mut self.consumer_groups.coordinator,
                &txn,
                branch.is_success(),
                stamp_ms,
                seed,
            )),
        };
        Ok(match changed_topics {
            Some(names) => self.after_topic_change(cx.now, origin, &names, reply),
            None => Step::Done(reply),
        })
    }

    fn encode_reply(reply: &QueueReply, bytes_max: usize) -> Option<Bytes> {
        let QueueReply::Txn(decided) = reply else { return None };
        KeptReplies::encode_within(decided, bytes_max)
    }

    fn read(&mut self, cx: &mut Context<Self>, ticket: Ticket, query: Query) -> Deferrable<QueueReply> {
        let queue = &mut self.queue;
        Ok(Some(match query {
            Query::Layout => QueueReply::Layout(self.queue.layout()),
            Query::Topics(None) => QueueReply::Topics(queue.topics().map(Ok).collect()),
            Query::Topics(Some(names)) => {
                let found =
                    names.iter().map(|name| queue.topic_or_view(name).ok_or(QueueError::UnknownTopicOrPartition));
                QueueReply::Topics(found.collect())
            }
            Query::TopicsById(ids) => {
                let found =
                    ids.iter().map(|id| queue.topic_or_view_by_id(*id).ok_or(QueueError::UnknownTopicOrPartition));
                QueueReply::Topics(found.collect())
            }
            Query::Sizes(names) => QueueReply::Sizes(names.iter().map(|name| queue.sizes(name)).collect()),
            Query::Ranges(topic) => QueueReply::Ranges(self.ranges(&topic)),
            Query::RangesFrom(first_topic) => QueueReply::Ranges(self.ranges_from(&first_topic)),
            Query::PartitionRanges(topics) => QueueReply::Ranges(self.partition_ranges(topics)),
            Query::RewoundTopics(names) => {
                QueueReply::Topics(names.iter().filter_map(|name| queue.rewound_topic(name)).map(Ok).collect())
            }
            Query::Quotas => QueueReply::Quotas(Some(queue.quotas())),
            Query::BrokerSettings => QueueReply::BrokerSettings(queue.broker_settings().clone().into()),
            Query::ValidateTopics(mut topics) => {
                self.limits.fill_in_defaults(&mut topics);
                QueueReply::Topics(topics.iter().map(|new| queue.validate_topic(new)).collect())
            }
            Query::ValidateChanges(all) => {
                QueueReply::Topics(all.iter().map(|one| queue.validate_change(one)).collect())
            }
            Query::Cleaner { first_topic, time } => {
                QueueReply::Cleaner(queue.cleaner(&first_topic, time.log_ms, time.wall_time_ms()).into())
            }
            Query::Due { now_ms } => QueueReply::Due(queue.due(now_ms).into()),
            Query::Tier { now_ms, delete_delay_ms } => {
                QueueReply::TierWork(queue.tier_work(now_ms, delete_delay_ms).into())
            }
            Query::TierChecks(query) => QueueReply::TierChecks(queue.tier_checks(&query).map(Box::new)),
            Query::StrandedDelayTopics => QueueReply::Topics(queue.stranded_delay_topics().map(Ok).collect()),
            Query::PartitionCounts(first_topic) => {
                let counts = queue.topics_from(&first_topic).map(|topic| (topic.name, topic.partitions));
                QueueReply::PartitionCounts(crate::consumer_group::page(counts))
            }
            Query::CommittedOffsets(first_id) => {
                QueueReply::CommittedOffsets(self.consumer_groups.coordinator.committed_offsets(&first_id))
            }
            Query::Fetch(fetch) => return Ok(self.polls.fetch(queue, cx.now, ticket, fetch).map(QueueReply::Fetch)),
            Query::AwaitDeliveries => return Ok(self.await_receipts(ticket, self.queue.sent())),
            Query::AwaitDelivery { group, position } => {
                return Ok(self.await_receipts(ticket, Positions::after(group, position)));
            }
            Query::Arrival(position) => return Ok(self.await_arrival(ticket, position)),
            Query::ConsumerGroup(query) => return Ok(self.consumer_groups.read(ticket, *query)),
            Query::Share(query) => query.read(queue),
            Query::Transaction(query) => QueueReply::Transaction(self.transactions.coordinator.read(query)),
            Query::Producers(topics) => QueueReply::Producers(queue.describe_producers(topics)),
            Query::Offsets(queries) => QueueReply::Offsets(queue.list_offsets(&queries)),
        }))
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        self.queue.take_rows(batch);
        self.consumer_groups.take_rows(batch);
        self.transactions.take_rows(batch);
        self.gc_error = self.queue.collect_garbage(batch).err();
    }

    fn digest(&self) -> u64 {
        self.queue
            .digest()
            .wrapping_add(self.consumer_groups.coordinator.digest())
            .wrapping_add(self.transactions.coordinator.digest())
    }

    fn admit_query(query: &Query, _: &Limits, corrupt: bool) -> Result<(), RequestError> {
        // A corrupt member serves no reads. `Layout` is exempt: a member needs it to become ready, and it returns no
        // records.
        if corrupt && !matches!(query, Query::Layout) { Err(RequestError::Corrupt) } else { Ok(()) }
    }

    /// Selects the queries that are served during a shutdown. They fetch the result of a cross-store transaction that
    /// is already committed.
    fn is_continuation(query: &Query) -> bool {
        matches!(query, Query::Arrival(_) | Query::AwaitDelivery { .. })
    }

    fn admit(op: &mut Op, limits: &Limits, _: &mut Rng) -> Result<(), RequestError> {
        let op = if let Op::Stamped(stamped) = op { &mut stamped.1 } else { op };
        match op {
            Op::CreateTopics(topics) => limits.fill_in_defaults(topics),
            Op::DeleteTopics(names) if names.len() > DELETIONS_MAX => {
                return Err(RequestError::Invalid(
                    format!("one request can delete at most {DELETIONS_MAX} topics").into(),
                ));
            }
            Op::ConsumerGroup(op) => consumer_groups::admit(&op.to_bytes())?,
            Op::Share(op) => consumer_groups::admit(&op.to_bytes())?,
            Op::Transaction(op) => consumer_groups::admit(&op.to_bytes())?,
            // These settings travel in the entry, so that members with other settings get the same result.
            Op::Txn(txn) => {
                txn.requires_topics = !limits.auto_create_topics;
                txn.partitions_default = limits.partitions_default;
                txn.topic_defaults = limits.topic_defaults;
            }
            _ => {}
        }
        Ok(())
    }

    /// The Kafka API checks permissions itself. Only a cross-store transaction names its user.
    fn may_apply(&self, account: &Account, op: &Op) -> Result<(), RequestError> {
        let Op::Txn(txn) = op else { return Err(AuthError::PermissionDenied.into()) };
        let may_consume = |consumer_group: &str, topic: &str| {
            permissions::require(account, AclOperation::Read, ResourceType::Group, consumer_group)?;
            permissions::require(account, AclOperation::Read, ResourceType::Topic, topic)
        };
        for step in txn.all_steps() {
            match step {
                crate::Step::Publish(step) => {
                    permissions::require(account, AclOperation::Write, ResourceType::Topic, &step.topic)?
                }
                crate::Step::Commit(step) => may_consume(&step.consumer_group, &step.topic)?,
                crate::Step::ReadOffset(of) => may_consume(&of.consumer_group, &of.topic)?,
            }
        }
        txn.compares.iter().try_for_each(|compare| may_consume(&compare.of.consumer_group, &compare.of.topic))
    }

    fn compares_hold(&self, _: &Origin, op: &Op) -> Result<bool, Failure> {
        let Op::Txn(txn) = op else { return Ok(true) };
        Ok(txn.compares_hold(&self.consumer_groups.coordinator))
    }

    fn check(&self, origin: &Origin, op: &Op, branch: Branch) -> Result<(), Failure> {
        // The request was delayed, and its client has meanwhile continued through another connection. Applying it now
        // could undo the client's newer requests.
        if matches!(op, Op::Stamped(stamped) if self.queue.is_overtaken(&stamped.0)) {
            return Err(RequestError::Late.into());
        }
        let op = op.unstamped();
        self.check_in_group(origin, op)?;
        let Op::Txn(txn) = op else { return Ok(()) };
        Ok(self
            .queue
            .check_txn(&self.consumer_groups.coordinator, txn, branch.is_success(), origin.stamp_ms)
            .map_err(rejection)?)
    }

    fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.consumer_groups.cancel(tickets);
        self.cross_group.cancel(tickets);
        for ticket in tickets {
            self.polls.cancel(*ticket);
            self.throttled.remove(ticket);
        }
    }

    fn notice(&mut self, cx: &mut Context<Self>, notice: Notice) {
        match notice {
            // `Nanos::MAX` completes all waiting fetches now.
            Notice::Stopping => self.wake_polls(cx, Nanos::MAX),
            Notice::Stalled(span) => {
                self.consumer_groups.stalled(cx.now, span);
                self.transactions.stalled(span);
            }
            Notice::WallTimeOffset(time) => self.queue.set_wall_offset(time.wall_offset_ms),
            Notice::Rewound(rewound) => self.on_rewound(cx, rewound),
            Notice::GroupRecovered { group, stamp_ms, jump } => self.on_group_recovered(group.0, stamp_ms, jump),
            _ => {}
        }
    }

    fn turn(&mut self, cx: &mut Context<Self>) -> Result<(), StoreError> {
        self.report_request_seq(cx);
        self.wake_polls(cx, cx.now);
        self.complete_arrivals(cx);
        if self.release_at.is_some_and(|at| at <= cx.now) {
            self.release_producers(cx);
        }
        self.gc_error.take().map_or(Ok(()), Err)
    }

    fn next_turn(&self) -> Option<Nanos> {
        let has_unreported_request_seq = self.request_seq_reported != self.queue.last_request_seq();
        let deadlines = [
            self.polls.next_deadline(),
            self.release_at,
            // `Nanos::ZERO` requests a turn immediately.
            has_unreported_request_seq.then_some(Nanos::ZERO),
            self.cross_group.next_deadline(),
            self.relay.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn open_file(
        group: GroupId,
        rows: &Arc<dyn OrderedStore>,
        disk: &Arc<dyn Disk>,
    ) -> Result<Option<Arc<dyn StateFile>>, StoreError> {
        let dir = if group.0 == 0 { layout::MQ.into() } else { format!("{}/{}", layout::MQ, group.0) };
        Ok(Some(Arc::new(SegmentStore::open(Arc::clone(rows), Arc::clone(disk), &dir)?)))
    }

    fn flush_overhead(&self) -> Option<usize> {
        self.queue.checkpoint_overhead()
    }

    fn rows_done(&mut self, cx: &mut Context<Self>, outcome: FlushOutcome) {
        if outcome == FlushOutcome::Durable {
            // The limit was divided for the expected number of data groups. More of them get less each.
            let crowding = self.cross_group.hosted.div_ceil(DATA_GROUPS_EXPECTED).max(1);
            self.queue.rows_done(self.limits.recent_bytes_max / crowding);
        }
        // A full disk needs no throttling, because the NOSPACE alarm stops the producers, and they must
        // still learn what was stored.
        if outcome == FlushOutcome::DiskFull || !self.is_backlogged() {
            self.release_producers(cx);
        }
        if self.queue.needs_gc() {
            // Each flush garbage-collects only some rows, so another one must follow even if no entry is applied.
            cx.request_flush(FlushPriority::Background);
        }
    }

    fn set_limits(&mut self, limits: &LimitValues) {
        for (limit, max) in with_limit_rows(&mut self.shared_limits) {
            *max = limits.len(limit);
        }
        self.shared_limits.apply(
            &mut self.queue,
            &mut self.consumer_groups.coordinator,
            &mut self.transactions.coordinator,
        );
    }

    fn stored_bytes(&self) -> u64 {
        self.queue.stats().stored_bytes
    }

    /// Whether the records of all the queue's groups on this member have reached the quota.
    fn is_full<'a>(groups: impl Iterator<Item = &'a Self>) -> bool {
        let mut stores = groups.peekable();
        let quota_bytes = stores.peek().map_or(u64::MAX, |first| first.limits.quota_bytes);
        stores.map(|store| store.queue.stats().stored_bytes).sum::<u64>() >= quota_bytes
    }

    fn check_invariants(&self) {
        self.queue.check_invariants();
    }

    fn report(&self, status: &mut Status) {
        let all = status.reports.entry::<QueueStats>();
        let own = self.queue.stats();
        // Every group has a copy of the topic table, so only one of them counts it.
        if self.cross_group.is_first {
            all.topics = own.topics;
            all.partitions = own.partitions;
        }
        all.producers += own.producers;
        all.evicted_producers += own.evicted_producers;
        all.records_total = all.records_total.wrapping_add(own.records_total);
        all.stored_bytes += own.stored_bytes;
        all.tiered_bytes += own.tiered_bytes;
        all.objects += own.objects;
        all.unwritten_bytes += own.unwritten_bytes;
        let mut limits = self.shared_limits;
        let mut used =
            SharedLimits::used(&self.queue, &self.consumer_groups.coordinator, &self.transactions.coordinator);
        for ((limit, used), (_, max)) in with_limit_rows(&mut used).into_iter().zip(with_limit_rows(&mut limits)) {
            // Producer states are evicted at their limit, so reaching it is no reason for a warning.
            if limit.name != limits::PRODUCER_STATES.name {
                status.usage.record(limit.name, *used as u64, *max as u64);
            }
        }
    }

    /// Records the receipts that the leader of a data group has published to all members.
    fn on_gossip(&mut self, group: GroupId, gossip: Bytes) {
        if let Ok(received) = prost::Message::decode(gossip) {
            self.relay.reported.insert(group, received);
        }
    }

    /// A frozen group accepts records, but no decision, offset or message of another group. So each view has every record
    /// that a decision or an offset in any other view refers to, and no view has a message that its sender's lacks.
    fn backup_guard() -> Option<BackupGuard<Self>> {
        Some(BackupGuard::Freeze { op: |id, ms| Op::Freeze { id, ms }, success: QueueReply::Frozen(true) })
    }

    /// Carries messages between the groups of this member.
    fn coordinate(groups: &mut impl Groups<Self>) {
        relay::run(groups);
    }

    fn begin(&mut self, cx: &mut Context<Self>, _: Epoch) {
        self.begin_term(cx);
    }

    fn end(&mut self, _: &mut Context<Self>) {
        self.end_term();
    }

    fn next_tick(&self) -> Option<Nanos> {
        self.next_leader_timer()
    }

    fn tick(&mut self, cx: &mut Context<Self>) {
        self.run_leader_timers(cx);
    }

    fn request(&mut self, cx: &mut Context<Self>, request: &LeaderRequest) -> LeaderReply<Bytes> {
        request.serve(|request| self.serve_at_leader(cx, request))
    }

    fn decode_response(response: Bytes) -> Option<Self::Reply> {
        <Response as prost::Message>::decode(response).ok().map(Into::into)
    }
}

impl MqStore {
    /// Notifies the API of the latest sequence number if it has changed. The API needs it for each
    /// [`crate::RequestStamp`].
    fn report_request_seq(&mut self, cx: &mut Context<Self>) {
        let request_seq = self.queue.last_request_seq();
        if self.request_seq_reported != request_seq {
            self.request_seq_reported = request_seq;
            cx.emit(Event::RequestSeq(request_seq));
        }
    }

    fn topic_deleted(&mut self, topic: &TopicDescription) {
        self.consumer_groups.coordinator.topic_deleted(&topic.name);
    }

    /// Completes an operation that has appended records: immediately, or after a flush if too many records wait for
    /// one.
    fn throttle(&mut self, cx: &mut Context<Self>, origin: &Origin, reply: QueueReply) -> Step<QueueReply> {
        // All members flush at about the same time, and their logs then wait for the disk. Small flushes keep that wait
        // short. A faster producer adds more before this one begins, so the number of flushes stays low.
        if self.queue.checkpoint_bytes() >= EARLY_FLUSH_BYTES {
            cx.request_flush(FlushPriority::IfEfficient);
        }
        let Some(ticket) = origin.ticket.filter(|_| self.is_backlogged()) else { return Step::Done(reply) };
        self.throttled.insert(ticket, reply);
        self.release_at.get_or_insert(cx.now.after(THROTTLE_MAX));
        cx.request_flush(FlushPriority::Urgent);
        Step::Deferred
    }

    /// Whether too many records wait for a flush.
    const fn is_backlogged(&self) -> bool {
        self.queue.unwritten_bytes() > self.limits.unwritten_bytes_max
    }

    /// Sends all throttled responses.
    fn release_producers(&mut self, cx: &mut Context<Self>) {
        self.release_at = None;
        for (ticket, reply) in std::mem::take(&mut self.throttled) {
            cx.reply(ticket, Ok(reply));
        }
    }

    /// Completes the fetches that have enough records, or a deadline of at most `deadline_max`.
    fn wake_polls(&mut self, cx: &mut Context<Self>, deadline_max: Nanos) {
        self.polls.wake(&mut self.queue, deadline_max, |ticket, plan| cx.reply(ticket, Ok(QueueReply::Fetch(plan))));
    }
}

/// Pairs each amount with its row in the table of limits.
const fn with_limit_rows(amounts: &mut SharedLimits) -> [(Limit, &mut usize); 9] {
    [
        (limits::PRODUCER_STATES, &mut amounts.producer_states),
        (limits::TRANSACTIONAL_IDS, &mut amounts.transactional_ids),
        (limits::TRANSACTION_PARTITIONS, &mut amounts.participants),
        (limits::PARTITIONS, &mut amounts.partitions),
        (limits::DELAY_PARTITIONS, &mut amounts.delay_partitions),
        (limits::TOPIC_COPIES, &mut amounts.topic_copies),
        (limits::CLIENT_QUOTAS, &mut amounts.quotas),
        (limits::MEMBER_BYTES, &mut amounts.member_bytes),
        (limits::OFFSET_BYTES, &mut amounts.offset_bytes),
    ]
}

/// Translates a failed check of a cross-store transaction. `Invalid` tells the caller that a retry cannot help.
fn rejection(failed: TxnError) -> RequestError {
    match failed {
        TxnError::Paused => RequestError::Busy,
        TxnError::Publish { error: QueueError::TooManyPartitions | QueueError::TooManyTopics, .. }
        | TxnError::TooManyOffsets { .. }
        | TxnError::OutboxFull => RequestError::Exhausted(failed.to_string().into()),
        _ => RequestError::Invalid(failed.to_string().into()),
    }
}

#[cfg(test)]
mod tests;

/// The longest delay of a throttled response. It is half of the time that a request may wait.
const THROTTLE_MAX: Nanos = Nanos::from_secs(4);
/// This many records are worth a flush before the usual interval has passed.
const EARLY_FLUSH_BYTES: usize = 2 << 20;
/// The maximum number of topics that one request deletes. Each deleted topic visits every consumer group.
const DELETIONS_MAX: usize = 1_000;
/// A member has about this many data groups, and they share its memory.
const DATA_GROUPS_EXPECTED: usize = 8;
