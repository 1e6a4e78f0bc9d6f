//! Reads of the key-value store. A short read completes immediately; a long one runs in time slices between other work.
//!
//! `KvStore` calls `read` for each query, and `turn` each time that the member runs.
//!
//! ```text
//! read ─ first slice ─▶ response
//!             └─▶ queue ─▶ turn: the next slice, round robin ─▶ response, under the same ticket
//! ```
//!
//! 1. A read sees the revision at which it began, whatever is applied or compacted meanwhile.
//! 2. A turn does a bounded amount of work, however many reads are queued.
//! 3. A large range is returned in chunks. A continuation accompanies each chunk and is passed back when the API wants
//!    the next one, so a slow client holds nothing here.
//!
//! A read that has begun has no deadline. It ends with its response or when its client cancels it.

use std::collections::{BTreeSet, VecDeque};

use triune_member::api::RequestError;
use triune_member::store::{Deferrable, Failure, Ticket};
use triune_storage::StoreError;

use super::KvError;
use super::messages::{KvReply, Limits, Query, RangeRest};
use super::writes::WriteResponse;
use crate::mvcc::{self, Budget, HistoryPin, Store};

/// The reads in progress.
#[derive(Debug)]
pub(super) struct Reads {
    limits: Limits,
    queue: VecDeque<Read>,
    /// The hashes of the latest compactions, oldest first. As in etcd, they are lost at a restart.
    compactions: VecDeque<(mvcc::Revision, CompactionHash)>,
}

/// A read that has begun.
#[derive(Debug)]
struct Read {
    ticket: Ticket,
    scan: Scan,
    /// Keeps the read's revision from being removed. `None` for a range that its client paces.
    pin: Option<HistoryPin>,
}

#[derive(Debug)]
enum Scan {
    Range(mvcc::RangeScan),
    Txn(mvcc::TxnScan),
    Hash(mvcc::HashWalk),
    /// The pairs that a write has deleted.
    Deleted(WriteResponse),
}

/// What `HashKV` returned for a revision before that revision was compacted.
#[derive(Debug)]
enum CompactionHash {
    Running(mvcc::HashWalk, HistoryPin),
    Done(mvcc::HashKv),
}

impl Reads {
    pub(super) const fn new(limits: Limits) -> Self {
        Self { limits, queue: VecDeque::new(), compactions: VecDeque::new() }
    }

    /// Begins a read. Returns `None` if the read is queued, and a later turn completes it.
    pub(super) fn read(&mut self, store: &Store, ticket: Ticket, query: Query) -> Deferrable<KvReply> {
        // The rest of a range is never rejected, because its client already has the first chunks.
        let may_queue = self.queue.len() < self.limits.scans_max || matches!(query, Query::RangeRest(_));
        let (scan, pin) = match query {
            Query::Range(op) => (Scan::Range(store.range_begin(op, self.limits.chunk_bytes)?), Some(store.pin())),
            Query::RangeWithin(op, bytes_max) => {
                let mut scan = store.range_begin(op, self.limits.chunk_bytes)?;
                scan.limit_bytes(bytes_max);
                (Scan::Range(scan), Some(store.pin()))
            }
            Query::RangeRest(rest) => (Scan::Range(rest.scan), rest.pin),
            Query::Txn(op) => (Scan::Txn(begin_txn(store, op)?), Some(store.pin())),
            Query::TxnWithin(op, bytes_max) => {
                let mut scan = begin_txn(store, op)?;
                scan.limit_bytes(bytes_max);
                (Scan::Txn(scan), Some(store.pin()))
            }
            Query::Leases => return Ok(Some(KvReply::Leases(store.leases().iter().map(|lease| lease.id).collect()))),
            Query::CheckLease(_, id) => {
                return Ok(Some(KvReply::CheckLease { exists: store.leases().get(id).is_some() }));
            }
            Query::HashKv(revision) => match self.compactions.iter().find(|(at, _)| *at == revision) {
                Some((_, CompactionHash::Done(hash))) => return Ok(Some(hash_reply(*hash))),
                Some((_, CompactionHash::Running(walk, pin))) => (Scan::Hash(walk.clone()), Some(pin.clone())),
                None => (Scan::Hash(store.hash_begin(revision)?), Some(store.pin())),
            },
        };

        // A read that ends in its first slice needs no slot in the queue, so the limit is enforced afterwards.
        let mut budget = Budget::new(self.limits.slice_work.div_ceil(FIRST_SLICE_DIVISOR));
        let reply = self.step(store, Read { ticket, scan, pin }, &mut budget)?;
        if reply.is_none() && !may_queue {
            self.queue.pop_back();
            return Err(Failure::Rejected(RequestError::Busy));
        }
        Ok(reply)
    }

    /// Queues the read of the previous KVs for a write's response. It bypasses the limit, because the write is already
    /// applied.
    pub(super) fn complete(&mut self, store: &Store, ticket: Ticket, answer: WriteResponse) {
        self.queue.push_back(Read { ticket, scan: Scan::Deleted(answer), pin: Some(store.pin()) });
    }

    /// Does one slice of work and passes on the responses that are ready.
    pub(super) fn turn(
        &mut self,
        store: &Store,
        mut answer: impl FnMut(Ticket, Result<KvReply, RequestError>),
    ) -> Result<(), StoreError> {
        let mut budget = Budget::new(self.limits.slice_work);
        while !budget.is_spent()
            && let Some(read) = self.queue.pop_front()
        {
            let ticket = read.ticket;
            match self.step(store, read, &mut budget) {
                Ok(None) => {}
                Ok(Some(reply)) => answer(ticket, Ok(reply)),
                Err(Failure::Rejected(rejection)) => answer(ticket, Err(rejection)),
                Err(Failure::Store(error)) => return Err(error),
            }
        }
        self.hash_compaction(store)
    }

    pub(super) fn has_work(&self) -> bool {
        !self.queue.is_empty() || matches!(self.compactions.back(), Some((_, CompactionHash::Running(..))))
    }

    pub(super) fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.queue.retain(|read| !tickets.contains(&read.ticket));
    }

    /// Call this before a compaction is applied, so that the hash at its revision stays the same afterwards.
    pub(super) fn before_compaction(&mut self, store: &Store, revision: mvcc::Revision) {
        // Only a compaction that will succeed gets a hash. `compacted` is -1 before the first one, and to `hash_begin`
        // 0 would mean the current revision.
        if revision > store.compacted().max(0)
            && let Ok(walk) = store.hash_begin(revision)
        {
            if self.compactions.len() == COMPACTION_HASHES_MAX {
                self.compactions.pop_front();
            }
            self.compactions.push_back((revision, CompactionHash::Running(walk, store.pin())));
        }
    }

    /// Drops the unfinished hashes after a snapshot has replaced the store. The new store may lack their rows.
    pub(super) fn on_installed(&mut self) {
        self.compactions.retain(|(_, hash)| matches!(hash, CompactionHash::Done(_)));
    }

    /// Runs one slice of a read, and queues the read if it is not complete.
    fn step(&mut self, store: &Store, read: Read, budget: &mut Budget) -> Deferrable<KvReply> {
        let Read { ticket, scan, pin } = read;
        if pin.as_ref().is_some_and(|pin| !store.retains(pin)) {
            // A snapshot has replaced the store, and lacks the history that this read needs. The client did nothing
            // wrong, so it gets an error that makes it retry.
            return Err(Failure::Rejected(RequestError::Unknown));
        }

        let paused = match scan {
            Scan::Range(mut scan) => match scan.step(store, budget)? {
                mvcc::RangeStep::Done(result) => return Ok(Some(KvReply::Range(result))),
                mvcc::RangeStep::Chunk(kvs) => {
                    return Ok(Some(KvReply::RangeChunk { kvs, rest: Box::new(RangeRest { scan, pin }) }));
                }
                mvcc::RangeStep::TooLarge(bytes) => return Ok(Some(KvReply::TooLarge(bytes))),
                mvcc::RangeStep::Paused => Scan::Range(scan),
            },
            Scan::Txn(mut scan) => match (scan.step(store, budget)?, scan.excess_bytes()) {
                (Some(result), _) => return Ok(Some(KvReply::Txn(result))),
                (None, Some(bytes)) => return Ok(Some(KvReply::TooLarge(bytes))),
                (None, None) => Scan::Txn(scan),
            },
            Scan::Hash(mut walk) => match store.hash_step(&mut walk, budget)? {
                Some(hash) => return Ok(Some(hash_reply(hash))),
                None => Scan::Hash(walk),
            },
            // A deletion is never rejected, so only its response can fail. Values stay on disk, and may be many times
            // the member's memory.
            Scan::Deleted(answer) if answer.pairs_bytes() > self.limits.deleted_pairs_bytes_max => {
                return Err(Failure::Rejected(KvError::DeletedPairsTooLarge.into()));
            }
            Scan::Deleted(mut answer) => match answer.step(store, budget)? {
                true => return Ok(Some(answer.reply)),
                false => Scan::Deleted(answer),
            },
        };
        self.queue.push_back(Read { ticket, scan: paused, pin });
        Ok(None)
    }

    /// Advances the oldest unfinished hash. It has a budget of its own, because the removal of compacted rows waits for
    /// it.
    fn hash_compaction(&mut self, store: &Store) -> Result<(), StoreError> {
        for (_, hash) in &mut self.compactions {
            let CompactionHash::Running(walk, _) = hash else { continue };
            match store.hash_step(walk, &mut Budget::new(self.limits.slice_work)) {
                Ok(Some(done)) => *hash = CompactionHash::Done(done),
                Ok(None) => {}
                Err(mvcc::RangeError::Store(error)) => return Err(error),
                Err(error) => unreachable!("the history is pinned: {error}"),
            }
            break;
        }
        Ok(())
    }
}

impl From<mvcc::RangeError> for Failure {
    fn from(error: mvcc::RangeError) -> Self {
        Self::Rejected(RequestError::from(match error {
            mvcc::RangeError::Store(error) => return Self::Store(error),
            mvcc::RangeError::Compacted { compacted } => KvError::Compacted { compacted },
            mvcc::RangeError::FutureRev { current } => KvError::FutureRev { current },
        }))
    }
}

fn begin_txn(store: &Store, op: mvcc::TxnOp) -> Result<mvcc::TxnScan, RequestError> {
    mvcc::TxnScan::new(store, op).ok_or_else(|| RequestError::Invalid("a read cannot write".into()))
}

const fn hash_reply(mvcc::HashKv { hash, compact_revision, hash_revision, .. }: mvcc::HashKv) -> KvReply {
    KvReply::Hash { hash, compact_revision, hash_revision }
}

/// A read's first slice is this much shorter than a turn's, because many reads can begin in one turn.
const FIRST_SLICE_DIVISOR: usize = 8;
/// The number of compactions whose hashes are kept, as in etcd.
const COMPACTION_HASHES_MAX: usize = 10;
