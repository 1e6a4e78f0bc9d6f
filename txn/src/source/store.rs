//! The replicated store of sources: each one's [`Cursor`], and the ids of its recent batches. Only group 0 has it.
//!
//! The reader commits each batch together with an [`Op`] of this store, whose guard fails if another reader has moved
//! the cursor.
//!
//! The batch's ids are retained, so that rows which are still in the outbox, or which reappear after a failover, are
//! deleted and not applied again.
//!
//! If the outbox position conflicts with the cursor, the source stops. When an operator resumes it, the cursor adopts
//! that position without proof, and all retained ids are deleted from the outbox. The database also rewinds: it replays
//! the calls that it has settled since the cursor's old position.
//!
//! | table | key | row |
//! |--|--|--|
//! | 42 | the name | the cursor |
//! | 43 | the name, then the batch's number in 8 big-endian bytes | the batch |
//!
//! A batch therefore writes two rows, and later deletes one. The store never learns the database's address.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::Bound::Unbounded;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use triune_member::api::{AuthError, Reply, RequestError};
use triune_member::store::{
    self, Body, CommandError, Context, Deferrable, Engine, Failure, Notice, Operation, Origin, Outcome, Payload,
    Properties, Rewound, Setup, StateError, Step, Ticket, Weight,
};
use triune_member::users::Account;
use triune_storage::{Index, OrderedStore, StoreBatch, Table};

use super::cursor::{Cursor, CursorRow, CursorState, Lineage};
use super::outbox::{OutboxPosition, Settlement, TxnId};
use crate::global::{Branch, Participant};

/// The maximum number of sources that a cluster remembers. It decides the result of an entry, so it is part of the
/// log's format.
pub(super) const SOURCES_MAX: usize = 64;

/// The cursors of all sources, as a store of a member.
#[derive(Debug, Default)]
pub struct SourceStore {
    sources: BTreeMap<String, Source>,
    /// The rows to write: a source's cursor (`None`), or its batch of this number.
    changed: BTreeSet<(String, Option<u64>)>,
}

/// The rows of a [`SourceStore`], once they are read.
#[derive(Debug)]
pub struct Stored(BTreeMap<String, Source>);

/// A change of one source. It takes effect only if its guard holds.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Op {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    /// The guard of a reader's change: the cursor is at this batch.
    #[prost(uint64, tag = "2")]
    pub(super) batch: u64,
    #[prost(oneof = "Change", tags = "3, 4, 5, 6, 7")]
    pub(super) change: Option<Change>,
}

#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub(super) enum Change {
    /// Lets a new or resumed source run.
    #[prost(message, tag = "3")]
    Start(Start),
    #[prost(message, tag = "4")]
    Advance(Advance),
    #[prost(message, tag = "5")]
    Stop(Stop),
    /// Resumes a stopped source. With true, it skips the calls that it cannot or must not get (see [`Op::skip`]).
    #[prost(bool, tag = "6")]
    Resume(bool),
    #[prost(message, tag = "7")]
    Forget(()),
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Start {
    #[prost(string, tag = "1")]
    pub(super) owner: String,
    /// The database's position, if an operator has resumed the source although that position conflicts with the cursor.
    #[prost(message, optional, tag = "2")]
    pub(super) adopts: Option<OutboxPosition>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Advance {
    #[prost(message, required, tag = "1")]
    pub(super) batch: Batch,
    /// Older batches are dropped above this many ids. It is in the entry so that all members use the same.
    #[prost(uint64, tag = "2")]
    pub(super) kept_max: u64,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Stop {
    /// For a source that stops before it has a cursor.
    #[prost(string, tag = "1")]
    pub(super) owner: String,
    #[prost(string, tag = "2")]
    pub(super) reason: String,
}

/// Transactions that were applied together, or one that was rejected. The response to a clone probe has none.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Batch {
    /// The ids of the transactions, 16 big-endian bytes each.
    #[prost(bytes = "vec", tag = "1")]
    ids: Vec<u8>,
    #[prost(string, optional, tag = "2")]
    pub(super) rejection: Option<String>,
}

/// A read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// Lists the cursors.
    Cursors,
    /// Returns the [`View`] for a page of a source's database.
    View {
        /// The name of the source.
        name: String,
        /// The position of the page.
        position: OutboxPosition,
        /// The ids of the page's transactions.
        ids: Vec<TxnId>,
    },
}

/// The result of an operation or a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceReply {
    /// Whether an [`Op`] took effect.
    Changed(bool),
    /// The cursors, by the names of their sources.
    Cursors(BTreeMap<String, Cursor>),
    /// The result of [`Query::View`].
    View(Box<View>),
}

/// What a reader needs to know after it has read a page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// The source's cursor. `None` for a new source.
    pub cursor: Option<Cursor>,
    /// What is done, but may still be in the database. Empty unless the source runs and accepts the position.
    pub unsettled: Settlement,
}

/// A source's part of a transaction. Its compare is the guard, and its success branch is the change.
#[derive(Debug, Default)]
pub(super) struct Part {
    pub(super) op: Op,
    steps: Vec<Infallible>,
}

#[derive(Debug, Default)]
struct Source {
    cursor: Cursor,
    batches: BTreeMap<u64, Batch>,
    /// The number of each kept id's batch.
    ids: BTreeMap<TxnId, u64>,
    /// The sums of [`Batch::weight`] and [`Batch::checksum`].
    weight: u64,
    checksum: u64,
}

impl Op {
    /// Lets a stopped source continue from whatever its database holds. The guard is that it is stopped.
    pub const fn resume(name: String) -> Self {
        Self { name, batch: 0, change: Some(Change::Resume(false)) }
    }

    /// Like [`Self::resume`], without the calls that another cluster has applied, or else those missing from the database.
    pub const fn skip(name: String) -> Self {
        Self { name, batch: 0, change: Some(Change::Resume(true)) }
    }

    /// Deletes a source's cursor and ids. The guard is that it has a cursor.
    pub const fn forget(name: String) -> Self {
        Self { name, batch: 0, change: Some(Change::Forget(())) }
    }
}

impl Batch {
    pub(super) fn applied(ids: &[TxnId]) -> Self {
        Self { ids: ids.iter().flat_map(|id| id.0.to_be_bytes()).collect(), rejection: None }
    }

    pub(super) fn rejected(ids: &[TxnId], reason: String) -> Self {
        Self { rejection: Some(reason), ..Self::applied(ids) }
    }

    pub(super) fn ids(&self) -> impl ExactSizeIterator<Item = TxnId> {
        self.ids.as_chunks::<ID_BYTES>().0.iter().map(|id| TxnId(u128::from_be_bytes(*id)))
    }

    /// The batch's share of `kept_max`, in ids. A reason counts as the ids that would fit in its place,
    /// so that rejections cannot take more memory.
    fn weight(&self) -> u64 {
        ((self.ids.len() + self.rejection.as_ref().map_or(0, String::len)) / ID_BYTES).max(1) as u64
    }

    fn checksum(&self) -> u64 {
        crc32c::crc32c(&self.ids).into()
    }
}

impl Settlement {
    pub(crate) const fn len(&self) -> usize {
        self.applied.len() + self.rejected.len()
    }

    pub(super) fn add(&mut self, batch: &Batch, ids: impl IntoIterator<Item = TxnId>) {
        match &batch.rejection {
            None => self.applied.extend(ids),
            Some(reason) => self.rejected.extend(ids.into_iter().map(|id| (id, reason.clone()))),
        }
    }
}

impl Source {
    fn start(&mut self, Start { owner, adopts }: Start) {
        let cursor = &mut self.cursor;
        if let Some(position) = adopts {
            // Without a batch since the last adoption, the cluster still lacks what it lacked then.
            let is_adopted_again = cursor.adopted.is_some() && cursor.batch == cursor.floor;
            // A skip has abandoned only the calls that were lost before it.
            let was_rewound_since_skip = cursor.rewind.is_none() && cursor.lineage != Lineage::Own;
            if matches!(cursor.state, CursorState::Resumed { skips: true }) {
                cursor.rewind = None;
            } else if !is_adopted_again || was_rewound_since_skip {
                // A cursor that never ran has no place in the history.
                cursor.rewind = cursor.was_started.then(|| cursor.position());
            }
            // Continue from a number that neither the cursor nor the database has used. If the database is later
            // restored to a state from before the adoption, its position cannot be mistaken for the current one.
            let distance = if cursor.lineage == Lineage::Promoted { TAKEOVER_BATCHES } else { 1 };
            cursor.batch = cursor.batch.max(position.batch).saturating_add(distance);
            cursor.floor = cursor.batch;
            cursor.adopted = Some(position);
        }
        cursor.owner = owner;
        cursor.state = CursorState::Running;
        if cursor.lineage == Lineage::Restored {
            cursor.lineage = Lineage::Own;
        }
        cursor.was_started = true;
    }

    /// Returns the numbers of the batches that were added or dropped.
    fn advance(&mut self, Advance { batch, kept_max }: Advance) -> Vec<u64> {
        let total = if batch.rejection.is_some() { &mut self.cursor.rejected } else { &mut self.cursor.applied };
        *total += batch.ids().len() as u64;
        self.cursor.batch = self.cursor.batch.saturating_add(1);
        self.cursor.end_promotion();
        self.keep(self.cursor.batch, batch);
        let mut changed = vec![self.cursor.batch];
        // The last batch always stays, because it is not settled yet.
        while self.weight > kept_max && self.batches.len() > 1 {
            if let Some(number) = self.drop_oldest() {
                changed.push(number);
            }
        }
        changed
    }

    fn keep(&mut self, number: u64, batch: Batch) {
        self.ids.extend(batch.ids().map(|id| (id, number)));
        self.weight += batch.weight();
        self.checksum = self.checksum.wrapping_add(batch.checksum());
        self.batches.insert(number, batch);
    }

    fn drop_oldest(&mut self) -> Option<u64> {
        let (number, batch) = self.batches.pop_first()?;
        for id in batch.ids() {
            if self.ids.get(&id) == Some(&number) {
                self.ids.remove(&id);
            }
        }
        self.weight -= batch.weight();
        self.checksum = self.checksum.wrapping_sub(batch.checksum());
        // A database that still has the adopted position may have rows of this batch, which can no longer be
        // recognized. The operator accepted that risk only for the batches before the adoption, so the adoption ends.
        if number > self.cursor.floor {
            self.cursor.floor = number;
            self.cursor.adopted = None;
            self.cursor.rewind = None;
        }
        Some(number)
    }

    /// Finds the transactions that are done but may still be in a database with this position: all of the batches after
    /// the position, and those among the page's `ids` that belong to an earlier batch.
    fn view(&self, position: &OutboxPosition, ids: &[TxnId]) -> View {
        let mut unsettled = Settlement::default();
        if self.cursor.is_running()
            && let Ok(settled) = self.cursor.settled_until(position)
        {
            if self.cursor.has_adopted(position) {
                unsettled.rewind.clone_from(&self.cursor.rewind);
                unsettled.takes_over = self.cursor.takes_over(position);
            }
            for (_, batch) in self.batches.range(settled.saturating_add(1)..) {
                unsettled.add(batch, batch.ids());
            }
            // A failover can lose a `COMMIT PREPARED`. If it is repeated, its rows appear after they were settled.
            for id in ids {
                let number = self.ids.get(id).filter(|number| **number <= settled);
                if let Some(batch) = number.and_then(|number| self.batches.get(number)) {
                    unsettled.add(batch, [*id]);
                }
            }
        }
        View { cursor: Some(self.cursor.clone()), unsettled }
    }
}

impl Stored {
    fn add_row(&mut self, table: Table, key: &[u8], row: &[u8]) -> Result<(), StateError> {
        let corrupt = || StateError::Corrupt { key: key.to_vec() };
        if table == CURSORS {
            let name = str::from_utf8(key).map_err(|_| corrupt())?;
            let cursor = CursorRow::decode(row).map_err(|_| corrupt())?.into();
            self.0.insert(name.to_owned(), Source { cursor, ..Source::default() });
        } else {
            let (name, number) = key.split_last_chunk().ok_or_else(corrupt)?;
            let name = str::from_utf8(name).map_err(|_| corrupt())?;
            let source = self.0.get_mut(name).ok_or_else(corrupt)?;
            source.keep(u64::from_be_bytes(*number), Batch::decode(row).map_err(|_| corrupt())?);
        }
        Ok(())
    }
}

impl SourceStore {
    fn change(&mut self, name: String, change: Change) {
        let source = self.sources.entry(name.clone()).or_default();
        let mut batches = Vec::new();
        match change {
            Change::Start(start) => source.start(start),
            Change::Advance(advance) => batches = source.advance(advance),
            Change::Stop(Stop { owner, reason }) => {
                if source.cursor.owner.is_empty() {
                    source.cursor.owner = owner;
                }
                source.cursor.state = CursorState::Stopped { reason };
                source.cursor.end_promotion();
            }
            Change::Resume(skips) => source.cursor.state = CursorState::Resumed { skips },
            Change::Forget(()) => {
                batches.extend(source.batches.keys());
                self.sources.remove(&name);
            }
        }
        self.changed.extend(batches.into_iter().map(|number| (name.clone(), Some(number))));
        self.changed.insert((name, None));
    }
}

impl Engine for SourceStore {
    type Op = Op;
    type Query = Query;
    type Reply = SourceReply;
    type Input = Infallible;
    type Event = Infallible;
    type Settings = ();
    type Stored = Stored;

    const PROPERTIES: Properties =
        Properties { in_every_group: false, can_be_added: true, ..Properties::new(&[CURSORS, BATCHES]) };

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<Stored, StateError> {
        let view = rows.view()?;
        let mut stored = Stored(BTreeMap::new());
        // The cursors come first, because a batch is added to its source.
        for table in [CURSORS, BATCHES] {
            let mut result = Ok(());
            view.scan(table, (Unbounded, Unbounded), &mut |key, row| {
                result = stored.add_row(table, key, row);
                result.is_ok()
            })?;
            result?;
        }
        Ok(stored)
    }

    fn new(Stored(sources): Stored, (): &(), _: &Setup) -> Self {
        Self { sources, changed: BTreeSet::new() }
    }

    fn install(&mut self, _: &mut Context<Self>, Stored(sources): Stored) {
        *self = Self { sources, changed: BTreeSet::new() };
    }

    fn execute(&mut self, _: &mut Context<Self>, _: &Origin, op: Op, branch: Branch) -> Outcome<SourceReply> {
        if branch.is_success()
            && let Some(change) = op.change
        {
            self.change(op.name, change);
        }
        Ok(Step::Done(SourceReply::Changed(branch.is_success())))
    }

    fn read(&mut self, _: &mut Context<Self>, _: Ticket, query: Query) -> Deferrable<SourceReply> {
        Ok(Some(match query {
            Query::Cursors => {
                SourceReply::Cursors(self.sources.iter().map(|(name, it)| (name.clone(), it.cursor.clone())).collect())
            }
            Query::View { name, position, ids } => SourceReply::View(Box::new(
                self.sources.get(&name).map(|it| it.view(&position, &ids)).unwrap_or_default(),
            )),
        }))
    }

    fn take_rows(&mut self, _: Index, rows: &mut StoreBatch) {
        for (name, number) in std::mem::take(&mut self.changed) {
            let source = self.sources.get(&name);
            rows.ops.push(match number {
                None => (CURSORS, name.into(), source.map(|source| source.cursor.encode().into())),
                Some(number) => {
                    let key = [name.as_bytes(), &number.to_be_bytes()].concat();
                    let batch = source.and_then(|it| it.batches.get(&number));
                    (BATCHES, key.into(), batch.map(|batch| batch.encode_to_vec().into()))
                }
            });
        }
    }

    fn digest(&self) -> u64 {
        self.sources.iter().fold(0, |digest, (name, source)| {
            let cursor = crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), &source.cursor.encode());
            digest.wrapping_add(u64::from(cursor) << 32).wrapping_add(source.checksum)
        })
    }

    /// A batch runs as the source's user. No client can send one, and the other stores check the permissions for its
    /// effects.
    fn may_apply(&self, _: &Account, op: &Op) -> Result<(), RequestError> {
        if matches!(op.change, Some(Change::Advance(_))) { Ok(()) } else { Err(AuthError::PermissionDenied.into()) }
    }

    fn compares_hold(&self, _: &Origin, op: &Op) -> Result<bool, Failure> {
        let cursor = self.sources.get(&op.name).map(|source| &source.cursor);
        Ok(match (&op.change, cursor) {
            (Some(Change::Start(_) | Change::Stop(_)), None) => op.batch == 0,
            (Some(Change::Start(_)), Some(cursor)) => {
                (cursor.is_resumed() || cursor.lineage == Lineage::Promoted) && cursor.batch == op.batch
            }
            (Some(Change::Advance(_) | Change::Stop(_)), Some(cursor)) => {
                cursor.is_running() && cursor.batch == op.batch
            }
            (Some(Change::Resume(_)), Some(cursor)) => cursor.is_stopped(),
            (Some(Change::Forget(())), Some(_)) => true,
            _ => false,
        })
    }

    fn check(&self, _: &Origin, op: &Op, branch: Branch) -> Result<(), Failure> {
        if branch.is_success() && self.sources.len() >= SOURCES_MAX && !self.sources.contains_key(&op.name) {
            let text = format!("a cluster has at most {SOURCES_MAX} sources; delete one with `triune source forget`");
            return Err(RequestError::Exhausted(text.into()).into());
        }
        Ok(())
    }

    fn notice(&mut self, _: &mut Context<Self>, notice: Notice) {
        let Notice::Rewound(Rewound { is_promotion, .. }) = notice else { return };
        for (name, Source { cursor, .. }) in &mut self.sources {
            if !is_promotion {
                cursor.lineage = Lineage::Restored;
                // The operator has resumed the old cluster's source, which does not let a copy take the outbox over.
                if cursor.is_resumed() {
                    cursor.state = CursorState::Running;
                }
            } else if cursor.lineage == Lineage::Own && !cursor.is_stopped() {
                // A stopped source waits for an operator here, as it did in the old cluster.
                cursor.lineage = Lineage::Promoted;
            }
            self.changed.insert((name.clone(), None));
        }
    }
}

impl Operation for Op {
    const NUMBERS: RangeInclusive<u32> = 140..=145;

    fn encode(self, body: &mut Body) {
        body.put_field(*Self::NUMBERS.start(), &self);
    }

    fn decode(number: u32, field: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        if number != *Self::NUMBERS.start() {
            return Err(CommandError::Unknown { op: number });
        }
        let op = <Self as Message>::decode(field)?;
        // A kind of change that only a newer version knows is decoded as `None`.
        if op.change.is_some() { Ok(op) } else { Err(CommandError::Unknown { op: number }) }
    }

    /// The state is bounded. If the effects of a batch add data, their own stores say so.
    fn weight(&self) -> Weight {
        Weight::Neutral
    }
}

impl Participant for Part {
    type Step = Infallible;
    type Results = bool;

    fn steps(&mut self, _: Branch) -> &mut Vec<Infallible> {
        &mut self.steps
    }

    fn into_op(self) -> store::Op {
        self.op.into()
    }

    fn results(reply: Reply) -> Option<bool> {
        if let SourceReply::Changed(is_changed) = reply.downcast()? { Some(is_changed) } else { None }
    }
}

/// How far a promoted cluster's batches begin above the old cluster's, which may continue until the outbox is taken
/// over. The database's history needs ascending numbers.
const TAKEOVER_BATCHES: u64 = 1 << 32;

const CURSORS: Table = Table(42);
const BATCHES: Table = Table(43);
const ID_BYTES: usize = 16;
