//! Connects the coordinator of consumer groups (`crate::consumer_group`) to the member.
//!
//! Every replica applies the operations, and keeps its own clients' requests that wait for a rebalance. Only the leader
//! has timers: it gets the classic heartbeats, which are not logged, and proposes the removal of silent consumers.
//!
//! This file also drives the timers of Kafka transactions, and serves the leader's
//! reads for a member without a replica of the group (`remote.rs`).

use std::collections::BTreeSet;

use triune_member::api::RequestError;
use triune_member::store::{Context, LeaderReply, Origin, Ticket};
use triune_storage::StoreBatch;
use triune_transport::Nanos;

use super::remote::{RemoteQuery, RemoteReply};
use super::{MqStore, Op, QueueReply};
use crate::consumer_group::{self, Coordinator, Entry, Timers, Waiters};
use crate::share::GroupSetting;
pub(super) use crate::tables::load;
use crate::wire::{ErrorCode, HeartbeatRequest};
use crate::{Queue, tables, transaction};

/// The consumer groups that one group coordinates.
#[derive(Debug, Default)]
pub(super) struct ConsumerGroups {
    pub(super) coordinator: Coordinator,
    /// The JoinGroup and SyncGroup requests of this member's clients that wait for other consumers.
    waiters: Waiters<Ticket>,
    /// Set while this member leads.
    timers: Option<Timers>,
}

/// A request to a group's leader: a consumer's heartbeat, or a query from a member without a replica.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Request {
    #[prost(string, tag = "1")]
    pub(crate) group_id: String,
    #[prost(int32, tag = "2")]
    generation_id: i32,
    #[prost(string, tag = "3")]
    member_id: String,
    #[prost(string, optional, tag = "4")]
    group_instance_id: Option<String>,
    /// The query, or `None` in a heartbeat. With a query, the other fields are unused.
    #[prost(oneof = "RemoteQuery", tags = "5, 6, 7")]
    query: Option<RemoteQuery>,
}

/// The Kafka error code for a heartbeat, or the response to a query.
#[derive(prost::Message)]
pub struct Response {
    #[prost(int32, tag = "1")]
    error_code: i32,
    #[prost(oneof = "RemoteReply", tags = "2, 3, 4")]
    reply: Option<RemoteReply>,
}

/// Rejects an encoded operation of any coordinator if it is too large.
pub(super) const fn admit(op: &[u8]) -> Result<(), RequestError> {
    let bytes = op.len();
    if bytes > OP_BYTES_MAX { Err(RequestError::TooLarge { bytes, bytes_max: OP_BYTES_MAX }) } else { Ok(()) }
}

impl ConsumerGroups {
    pub(super) fn new(coordinator: Coordinator) -> Self {
        Self { coordinator, ..Self::default() }
    }

    /// Replaces the state with that of a snapshot.
    pub(super) fn install(&mut self, cx: &mut Context<MqStore>, coordinator: Coordinator) {
        self.coordinator = coordinator;
        if self.timers.is_some() {
            self.timers = Some(Timers::new(cx.now, &self.coordinator));
        }
        self.waiters.wake_all(&self.coordinator, |ticket, reply| cx.reply(ticket, Ok(reply.into())));
    }

    /// Applies a logged operation, and completes the requests that have waited for it.
    pub(super) fn apply(
        &mut self,
        cx: &mut Context<MqStore>,
        origin: &Origin,
        op: &consumer_group::Op,
        queue: &Queue,
    ) -> QueueReply {
        let entry = Entry {
            stamp_ms: origin.stamp_ms,
            // The index differs for each entry of this log, and the random seed keeps other logs' numbers apart.
            unique: u128::from(origin.seed) << 64 | u128::from(origin.index.0),
            topic: &|name| {
                queue.id_and_partitions(name).map(|(id, partitions)| consumer_group::Topic { id, partitions })
            },
        };
        let mut reply = self.coordinator.apply(entry, op);
        // The coordinator returns the default interval, which the consumer group's own setting replaces. A consumer
        // that is embedded or waits for partitions gets a shorter interval from the coordinator, and keeps it.
        if let consumer_group::ConsumerGroupReply::Heartbeat(response) = &mut reply
            && response.heartbeat_interval_ms == consumer_group::HEARTBEAT_INTERVAL_MS
        {
            response.heartbeat_interval_ms = queue.group_setting(op.group_id(), GroupSetting::ConsumerHeartbeatMs);
        }
        self.waiters.wake(&self.coordinator, op.group_id(), |ticket, reply| cx.reply(ticket, Ok(reply.into())));
        if let Some(timers) = &mut self.timers {
            timers.applied(cx.now, &self.coordinator, op);
        }
        reply.into()
    }

    /// Serves a query, or returns `None` and completes the ticket when the rebalance has moved on.
    pub(super) fn read(&mut self, ticket: Ticket, query: consumer_group::Query) -> Option<QueueReply> {
        match self.coordinator.read(query) {
            consumer_group::ConsumerGroupReply::Wait(wait) => {
                self.waiters.park(ticket, wait);
                None
            }
            reply => Some(reply.into()),
        }
    }

    pub(super) fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.waiters.cancel(|ticket| tickets.contains(ticket));
    }

    /// Extends all sessions by a time in which this member could not receive heartbeats.
    pub(super) fn stalled(&mut self, now: Nanos, span: Nanos) {
        if let Some(timers) = &mut self.timers {
            timers.extend(now, span);
        }
    }

    pub(super) fn take_rows(&mut self, batch: &mut StoreBatch) {
        batch.ops.extend(self.coordinator.take_rows().map(|(key, value)| (tables::CONSUMER_GROUPS, key, value)));
    }
}

impl MqStore {
    /// Starts the timeouts of all consumers and transactions in full.
    pub(super) fn start_timers(&mut self, now: Nanos) {
        self.consumer_groups.timers = Some(Timers::new(now, &self.consumer_groups.coordinator));
        self.transactions.timers = Some(transaction::Timers::new(now, &self.transactions.coordinator));
    }

    pub(super) fn begin_term(&mut self, cx: &mut Context<Self>) {
        self.start_timers(cx.now);
        self.publish_receipts(cx);
    }

    pub(super) fn end_term(&mut self) {
        self.consumer_groups.timers = None;
        self.transactions.timers = None;
    }

    pub(super) fn serve_at_leader(&mut self, cx: &mut Context<Self>, request: Request) -> LeaderReply<Response> {
        let Some(timers) = &mut self.consumer_groups.timers else { return LeaderReply::Retry };
        let Request { group_id, generation_id, member_id, group_instance_id, query } = request;
        if let Some(query) = query {
            return match self.answer(query) {
                Some(reply) => LeaderReply::Now(Response { error_code: 0, reply: Some(reply) }),
                None => LeaderReply::Retry,
            };
        }

        let heartbeat = HeartbeatRequest { group_id, generation_id, member_id, group_instance_id };
        let code = timers.heartbeat(cx.now, &self.consumer_groups.coordinator, &heartbeat);
        LeaderReply::Now(Response { error_code: code.0.into(), reply: None })
    }

    pub(super) fn next_leader_timer(&self) -> Option<Nanos> {
        let consumer_groups = self.consumer_groups.timers.as_ref()?.next_tick();
        let transactions = self.transactions.timers.as_ref()?.next_tick();
        [consumer_groups, transactions].into_iter().flatten().min()
    }

    pub(super) fn run_leader_timers(&mut self, cx: &mut Context<Self>) {
        self.transactions.tick(cx);
        let Some(timers) = &mut self.consumer_groups.timers else { return };
        let session_ms = |id: &str| self.queue.group_setting(id, GroupSetting::ConsumerSessionMs);
        timers.tick(cx.now, &self.consumer_groups.coordinator, session_ms, |op| {
            if matches!(&op, consumer_group::Op::Expire(expire) if !expire.member_ids.is_empty()) {
                tracing::info!(group = op.group_id(), "removing consumers whose sessions timed out");
            }
            cx.propose(op.into());
        });
    }
}

impl From<HeartbeatRequest> for Request {
    fn from(HeartbeatRequest { group_id, generation_id, member_id, group_instance_id }: HeartbeatRequest) -> Self {
        Self { group_id, generation_id, member_id, group_instance_id, query: None }
    }
}

impl From<RemoteQuery> for Request {
    fn from(query: RemoteQuery) -> Self {
        Self { query: Some(query), ..Self::default() }
    }
}

impl From<Response> for QueueReply {
    fn from(Response { error_code, reply }: Response) -> Self {
        let code = error_code.try_into().map_or(ErrorCode::UNKNOWN_SERVER_ERROR, ErrorCode);
        reply.map_or_else(|| consumer_group::ConsumerGroupReply::Code(code).into(), Self::from)
    }
}

impl From<consumer_group::ConsumerGroupReply> for QueueReply {
    fn from(reply: consumer_group::ConsumerGroupReply) -> Self {
        Self::ConsumerGroup(Box::new(reply))
    }
}

impl From<consumer_group::Op> for Op {
    fn from(op: consumer_group::Op) -> Self {
        Self::ConsumerGroup(Box::new(op))
    }
}

/// The size limit of a coordinator's operation. It is enough to assign or commit the most partitions allowed.
const OP_BYTES_MAX: usize = 4 << 20;
