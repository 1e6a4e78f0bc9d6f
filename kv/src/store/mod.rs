//! Connects the key-value store, [`crate::mvcc`], to the member. It exists only in group 0.
//!
//! The member calls [`KvStore`] as an [`Engine`]: it applies an [`Op`], answers a [`Query`] with a [`KvReply`], and
//! takes the changed rows for each flush. A transaction across stores calls `compares_hold`, `check` and `execute`
//! instead of `apply`.
//!
//! Long operations run in time slices, one per turn, so that heartbeats continue. While a write is paused between two
//! slices, nothing else uses the store.

pub(crate) mod compactor;
mod early_compaction;
mod error;
mod lease;
pub mod limits;
mod messages;
mod participant;
mod permissions;
mod reads;
pub(crate) mod watch;
mod writes;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use triune_member::api::{Call, Consistency, FIRST_GROUP, RequestError, Status};
use triune_member::format::applied_state::applied_descriptor;
use triune_member::limits::LimitValues;
use triune_member::store::{
    self as member, Branch, Context, Deferrable, Engine, Failure, FlushOutcome, FlushPriority, Jump, KeptReplies,
    LeaderReply, LeaderRequest, Notice, Origin, Outcome, Properties, Rewound, Rng, Setup, StateError, Step, Ticket,
};
use triune_member::users::Account;
use triune_storage::{Epoch, Index, OrderedStore, StoreBatch, StoreError, StoreView, Table};
use triune_transport::Nanos;

use crate::mvcc::{self, Budget};
use early_compaction::EarlyCompaction;
pub use error::KvError;
pub use lease::{Request, Response};
pub use messages::{CACHE_PREFIX, KvReply, Limits, OFFSET_PREFIX, Op, QUEUE_PREFIX, Query, RangeRest};
pub use participant::Sequence;
use reads::Reads;
use watch::Watches;
pub use watch::{Event, Input, StreamId, WatchRequest};
use writes::{Receiver, SlicedWrite};

/// The tables of the key-value store in group 0's file.
pub const TABLES: mvcc::Tables = mvcc::Tables { revisions: Table(1), leases: Table(2), meta: Table(3) };

/// The store's part of a member's status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Report {
    /// Keys at the current revision.
    pub keys: u64,
    /// Watches on all streams of this member.
    pub watchers: u64,
    /// Leases that are granted and not yet revoked.
    pub leases: u64,
}

/// Runs a transaction: as a write if any branch writes, and otherwise as a read.
pub fn txn(op: mvcc::TxnOp, consistency: Consistency) -> Call {
    if op.is_read_only() { Call::read_with::<KvStore>(Query::Txn(op), consistency) } else { Call::write(Op::Txn(op)) }
}

/// Creates a message about a watch stream.
pub fn watch(stream: StreamId, request: WatchRequest) -> triune_member::api::Request {
    let input = member::Input::new::<KvStore>(Input { stream, request });
    triune_member::api::Request::Store { group: FIRST_GROUP, input }
}

/// The key-value store as a store of a member. Add it with [`Limits`].
#[derive(Debug)]
pub struct KvStore {
    /// The replicated state. Everything else is local.
    pub(crate) store: mvcc::Store,
    watches: Watches,
    reads: Reads,
    /// The expiry times of the leases. It runs only at the leader.
    lease_clock: mvcc::LeaseClock,
    /// `None` while auto-compaction is off. It runs only at the leader.
    early_compaction: Option<EarlyCompaction>,
    /// The write that is half applied.
    paused: Option<(SlicedWrite, Receiver)>,
    /// The remaining budget for applying entries in this turn.
    write_budget: Budget,
    /// Physical compactions that wait until the compacted rows are removed.
    physical_compactions: Vec<Ticket>,
    /// The flush whose rows the member is writing.
    flush_in_flight: Option<mvcc::FlushToken>,
    /// The work that long reads may do in one turn. Writes get a multiple of it.
    slice_work: usize,
    /// See [`Limits::cache_bytes_max`].
    cache_bytes_max: usize,
    /// The replicated limit on what one writing transaction may read: [`limits::WORK`].
    work_max: usize,
    /// The highest estimate of work of a transaction since `peak_since`, for the metrics.
    peak_work: Cell<usize>,
    peak_since: Nanos,
    /// The shortest election timeout, which a new leader adds to every lease.
    election_min: Nanos,
}

/// The state that the member has loaded from the rows of a [`KvStore`].
#[derive(Debug)]
pub struct Stored(mvcc::Store);

impl Engine for KvStore {
    type Op = Op;
    type Query = Query;
    type Reply = KvReply;
    type Input = Input;
    type Event = Event;
    type Settings = Limits;
    type Stored = Stored;

    const PROPERTIES: Properties = Properties {
        in_every_group: false,
        // One HTTP/2 connection can make any number of concurrent calls, so they get only a part of the member's capacity.
        is_multiplexed: true,
        ..Properties::new(&[TABLES.revisions, TABLES.leases, TABLES.meta])
    };

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<Stored, StateError> {
        let store =
            mvcc::Store::open(Arc::clone(rows), TABLES, mvcc::StoreLimits::default()).map_err(StateError::invalid)?;
        let index = applied_descriptor(&*rows.view()?)?.map(|mark| mark.position.index).unwrap_or_default();
        if store.applied() != index {
            let own = store.applied().0;
            let group = index.0;
            let reason = format!("the key-value store is at index {own}, but its group is at index {group}");
            return Err(StateError::Invalid(reason));
        }
        Ok(Stored(store))
    }

    fn new(Stored(mut store): Stored, limits: &Limits, setup: &Setup) -> Self {
        store.set_cache_bytes_max(limits.cache_bytes_max);
        Self {
            watches: Watches::new(&store, limits, setup),
            store,
            reads: Reads::new(limits.clone()),
            lease_clock: mvcc::LeaseClock::new(),
            early_compaction: limits.compaction_quota_bytes.map(EarlyCompaction::new),
            paused: None,
            write_budget: write_budget(limits.slice_work),
            physical_compactions: Vec::new(),
            flush_in_flight: None,
            slice_work: limits.slice_work,
            cache_bytes_max: limits.cache_bytes_max,
            // `set_limits` supplies the replicated value.
            work_max: usize::MAX,
            peak_work: Cell::new(0),
            peak_since: setup.now,
            election_min: setup.election_min,
        }
    }

    fn install(&mut self, cx: &mut Context<Self>, Stored(store): Stored) {
        cx.discard(std::mem::replace(&mut self.store, store));
        self.store.set_cache_bytes_max(self.cache_bytes_max);
        self.flush_in_flight = None;
        self.watches.hub.resync(&self.store);
        self.reads.on_installed();
    }

    fn execute(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Op, branch: Branch) -> Outcome<KvReply> {
        let (Op::Txn(txn) | Op::Sequence(txn)) = op else { unreachable!("`check` accepts only transactions") };
        self.watches.on_write(cx.now);
        let write = mvcc::TxnWrite::decided(&self.store, origin.index, txn, branch.is_success());
        self.write_slice(SlicedWrite::Txn(write), origin.ticket.map_or(Receiver::Remote, |_| Receiver::Transaction))
    }

    fn encode_reply(reply: &KvReply, bytes_max: usize) -> Option<Bytes> {
        let KvReply::Txn(result) = reply else { return None };
        KeptReplies::encode_within(&participant::KeptTxn::new(result)?, bytes_max)
    }

    fn read(&mut self, _: &mut Context<Self>, ticket: Ticket, query: Query) -> Deferrable<KvReply> {
        self.reads.read(&self.store, ticket, query)
    }

    fn take_rows(&mut self, upto: Index, batch: &mut StoreBatch) {
        // The log also has entries of other stores. The rows must record the index of the whole group, or `load` fails.
        self.store.skip(upto);
        if let Some(mut flush) = self.store.take_flush() {
            batch.ops.append(&mut flush.batch.ops);
            self.flush_in_flight = Some(flush.token);
        }
    }

    fn digest(&self) -> u64 {
        self.store.digest()
    }

    fn admit(op: &mut Op, limits: &Limits, rng: &mut Rng) -> Result<(), RequestError> {
        op.admit(limits, rng)
    }

    fn admit_query(query: &Query, limits: &Limits, corrupt: bool) -> Result<(), RequestError> {
        query.admit(limits, corrupt)
    }

    fn is_continuation(query: &Query) -> bool {
        matches!(query, Query::RangeRest(_))
    }

    fn may_apply(&self, account: &Account, op: &Op) -> Result<(), RequestError> {
        permissions::Checker { account, store: &self.store }.may_apply(op)
    }

    fn may_read(&self, account: &Account, query: &Query) -> bool {
        permissions::Checker { account, store: &self.store }.may_read(query).is_ok()
    }

    fn apply(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Op) -> Outcome<KvReply> {
        self.check_work(&op)?;
        let index = origin.index;
        let store = &mut self.store;
        self.watches.on_write(cx.now);

        // An operation that can touch any number of keys runs in slices. The others end here.
        let sliced = match op {
            Op::DeleteRange(op) => SlicedWrite::Delete(mvcc::DeleteWrite::new(store, index, op)),
            Op::Txn(op) | Op::Sequence(op) => SlicedWrite::Txn(mvcc::TxnWrite::new(store, index, op)),
            Op::LeaseRevoke(op) => SlicedWrite::Revoke(mvcc::RevokeWrite::new(store, index, op), op.id),
            Op::Put(op) => {
                let mvcc::Applied { result, events } = store.apply_put(index, &op)?;
                self.watches.hub.notify(store, &events)?;
                return Ok(Step::Done(KvReply::Put(result)));
            }
            Op::LeaseGrant(op) => {
                let lease = store.apply_lease_grant(index, &op)?.result;
                self.lease_clock.granted(cx.now, op.id, op.ttl_s);
                return Ok(Step::Done(KvReply::LeaseGrant { id: lease.id, ttl: lease.ttl_s }));
            }
            Op::LeaseCheckpoint(op) => {
                store.apply_lease_checkpoint(index, &op)?;
                return Ok(Step::Done(KvReply::LeaseCheckpoint));
            }
            Op::Compact(op) => return self.compact(cx, origin, op),
        };
        self.write_slice(sliced, origin.ticket.map_or(Receiver::Remote, Receiver::Client))
    }

    fn compares_hold(&self, _: &Origin, op: &Op) -> Result<bool, Failure> {
        self.check_work(op)?;
        Ok(self.store.compares_hold(&op.as_txn()?.compares)?)
    }

    fn check(&self, _: &Origin, op: &Op, branch: Branch) -> Result<(), Failure> {
        let txn = op.as_txn()?;
        Ok(self.store.check_branch(if branch.is_success() { &txn.success } else { &txn.failure })?)
    }

    fn resume(&mut self, cx: &mut Context<Self>) -> Outcome<KvReply> {
        self.write_budget = write_budget(self.slice_work);
        self.watches.on_write(cx.now);
        let (write, receiver) = self.paused.take().expect("only a paused write is resumed");
        self.write_slice(write, receiver)
    }

    fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.physical_compactions.retain(|ticket| !tickets.contains(ticket));
        self.reads.cancel(tickets);
    }

    fn input(&mut self, cx: &mut Context<Self>, input: Input) {
        self.watches.input(cx, &self.store, input);
    }

    fn notice(&mut self, cx: &mut Context<Self>, notice: Notice) {
        match notice {
            Notice::Leader(leader) => self.watches.set_leader(leader.is_some()),
            Notice::Following(is_following) => self.watches.set_following(cx, is_following),
            // Large entries have blocked all requests, renewals too. Leases must not expire because of that.
            Notice::Stalled(time) => self.lease_clock.extend_all(time),
            Notice::Stopping => self.watches.stop(cx),
            Notice::Rewound(Rewound { jump: Some(jump), .. }) => self.jump(jump),
            _ => {}
        }
    }

    fn turn(&mut self, cx: &mut Context<Self>) -> Result<(), StoreError> {
        self.write_budget = write_budget(self.slice_work);
        if cx.now.since(self.peak_since) > PEAK_KEPT {
            self.peak_work = Cell::new(0);
            self.peak_since = cx.now;
        }
        self.store.remove_stale_lease_keys(&mut Budget::new(self.slice_work));
        self.watches.turn(cx, &self.store)?;
        self.reads.turn(&self.store, |ticket, result| cx.reply(ticket, result))
    }

    fn next_turn(&self) -> Option<Nanos> {
        let has_work = self.reads.has_work() || self.store.leases().has_stale();
        // The time zero has passed, so it requests another turn immediately.
        if has_work { Some(Nanos::ZERO) } else { self.watches.next_turn() }
    }

    fn unload(&mut self) {
        self.store.unload();
    }

    fn rows_done(&mut self, cx: &mut Context<Self>, outcome: FlushOutcome) {
        match self.flush_in_flight.take() {
            Some(token) if outcome == FlushOutcome::Durable => self.store.flushed(token),
            Some(token) => self.store.flush_rejected(token),
            None => {}
        }

        if self.store.compaction_done() {
            for ticket in self.physical_compactions.drain(..) {
                cx.reply(ticket, Ok(KvReply::Compact));
            }
        } else {
            // Each flush removes some of the compacted rows, so request another. It is urgent if a client waits.
            let is_awaited = !self.physical_compactions.is_empty();
            cx.request_flush(if is_awaited { FlushPriority::Urgent } else { FlushPriority::Background });
        }
    }

    fn is_removing_rows(&self) -> bool {
        !self.store.compaction_done()
    }

    fn set_limits(&mut self, limits: &LimitValues) {
        self.work_max = limits.len(limits::WORK);
    }

    fn quota_bytes(&self) -> u64 {
        let exempt_bytes = if self.early_compaction.is_some() { self.store.history_bytes() } else { 0 };
        self.store.approx_bytes() - exempt_bytes
    }

    fn report(&self, status: &mut Status) {
        status.db_bytes_in_use += self.store.approx_bytes();
        status.usage.record(limits::WORK.name, self.peak_work.get() as u64, self.work_max as u64);
        *status.reports.entry() = Report {
            keys: self.store.keys_len() as u64,
            watchers: self.watches.hub.watch_counts().0 as u64,
            leases: self.store.leases().len() as u64,
        };
    }

    fn revision(&self) -> i64 {
        self.store.revision()
    }

    fn stored_revision(rows: &dyn StoreView) -> Result<i64, StateError> {
        Ok(mvcc::MetaRow::read(rows, TABLES).map_err(StateError::invalid)?.revision)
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

impl KvStore {
    /// Rejects a writing transaction that reads too much, because every later entry waits for it.
    fn check_work(&self, op: &Op) -> Result<(), RequestError> {
        let (Op::Txn(txn) | Op::Sequence(txn)) = op else { return Ok(()) };
        let work =
            self.store.reading_work(txn, self.work_max.saturating_mul(UNITS_PER_LIMIT)).div_ceil(UNITS_PER_LIMIT);
        self.peak_work.update(|peak| peak.max(work));
        if work > self.work_max { Err(RequestError::Invalid(TOO_MUCH_WORK.into())) } else { Ok(()) }
    }

    /// Skips past all revisions that clients can have seen before a rewind. The compaction cancels their watches with
    /// an error, so that they read their keys again.
    fn jump(&mut self, jump: Jump) {
        self.store.jump_to(jump.ahead_of_revision(self.store.revision()));
        self.watches.hub.resync(&self.store);
    }

    /// Runs one slice of `write`, and keeps the write for the next turn if it is not done.
    fn write_slice(&mut self, write: SlicedWrite, receiver: Receiver) -> Outcome<KvReply> {
        let write =
            write.step(&mut self.store, &mut self.watches.hub, &mut self.lease_clock, &mut self.write_budget)?;
        let SlicedWrite::Responding(mut answer) = write else {
            self.paused = Some((write, receiver));
            return Ok(Step::Paused);
        };

        // A response that is dropped needs no pairs.
        if matches!(receiver, Receiver::Remote) || answer.step(&self.store, &mut self.write_budget)? {
            return Ok(Step::Done(answer.reply));
        }
        if let Receiver::Client(ticket) = receiver {
            self.reads.complete(&self.store, ticket, answer);
            return Ok(Step::Reading);
        }
        self.paused = Some((SlicedWrite::Responding(answer), receiver));
        Ok(Step::Paused)
    }

    fn compact(&mut self, cx: &mut Context<Self>, origin: &Origin, op: mvcc::CompactOp) -> Outcome<KvReply> {
        self.reads.before_compaction(&self.store, op.revision);
        self.store.apply_compact(origin.index, &op)?;
        if !op.physical || self.store.compaction_done() {
            return Ok(Step::Done(KvReply::Compact));
        }

        // A physical compaction is acknowledged in `rows_done`. Only the member that the client called has a ticket.
        if let Some(ticket) = origin.ticket {
            self.physical_compactions.push(ticket);
        }
        cx.request_flush(FlushPriority::Urgent);
        // The removal time grows with the number of rows. As in etcd, only the client's deadline applies.
        Ok(Step::Reading)
    }
}

impl<E: std::error::Error + Into<KvError>> From<mvcc::ApplyError<E>> for Failure {
    fn from(error: mvcc::ApplyError<E>) -> Self {
        match error {
            mvcc::ApplyError::Rejected(error) => Self::Rejected(Into::<KvError>::into(error).into()),
            mvcc::ApplyError::Store(error) => Self::Store(error),
        }
    }
}

/// Entries get more of a turn than reads, because every later write waits for them.
const fn write_budget(slice_work: usize) -> Budget {
    Budget::new(slice_work.saturating_mul(8))
}

/// The setting counts in microseconds, and a [`Budget`] in steps of about 20 ns.
const UNITS_PER_LIMIT: usize = 50;
/// How long the largest estimate of work stays in the status.
const PEAK_KEPT: Nanos = Nanos::from_secs(60);
const TOO_MUCH_WORK: &str =
    "the transaction writes and reads too many keys; read them in a separate request, or raise --etcd-work-max";

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use triune_member::store::conformance;

    use super::*;

    fn draw(rng: &mut Rng) -> Op {
        let mut below = |bound: u64| (rng.draw() % bound).cast_signed();
        let key = |n: i64| Bytes::from(format!("k{n}"));
        let put = mvcc::PutOp { key: key(below(6)), value: key(below(99)), lease: below(3), ..Default::default() };
        let delete = mvcc::DeleteRangeOp { key: key(below(6)), range_end: key(below(6)), prev_kv: true };
        let absent = mvcc::Compare { key: key(below(6)), ..Default::default() };
        match below(9) {
            0 | 1 => Op::Put(put),
            2 => Op::DeleteRange(delete),
            3 => Op::LeaseGrant(mvcc::LeaseGrantOp { id: 1 + below(2), ttl_s: 5 }),
            4 => Op::LeaseRevoke(mvcc::LeaseRevokeOp { id: 1 + below(2), granted: 0 }),
            5 => Op::Compact(mvcc::CompactOp { revision: below(40), physical: false }),
            6 => {
                let put = mvcc::Request::Put(put);
                let delete = mvcc::Request::DeleteRange(delete);
                let success = [put.clone(), put.clone(), delete, put].map(Into::into).into();
                Op::Sequence(mvcc::TxnOp { success, ..Default::default() })
            }
            _ => Op::Txn(mvcc::TxnOp {
                compares: vec![absent],
                success: vec![mvcc::Request::Put(put).into()],
                failure: vec![mvcc::Request::DeleteRange(delete).into()],
            }),
        }
    }

    #[test]
    fn the_key_value_store_conforms() {
        let all = mvcc::RangeOp { key: "k".into(), range_end: "l".into(), ..Default::default() };
        conformance::run::<KvStore>(draw, &[Query::Range(all), Query::Leases]);
    }
}
