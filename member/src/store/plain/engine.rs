//! The [`Engine`] that holds the rows of all plain stores.
//!
//! The *revision* counts the entries that have written rows. Numbers are big-endian.
//!
//! | key | value |
//! |---|---|
//! | `r`, the ID of a store, its key | the revision that has written the row in 8 bytes, then the store's value |
//! | `v` | the revision |

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ops::Bound::Unbounded;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Index, OrderedStore, StoreBatch, StoreError, Table};
use triune_transport::Nanos;

use super::PlainStore;
use super::claims::Claims;
use super::op::{PlainOp, PlainRejection, Write};
use super::query::{Draft, Kind, PlainQuery};
use super::rows::{Row, Rows};
use crate::error::{RequestError, StateError};
use crate::ids::Ticket;
use crate::random::mix;
use crate::store::{Branch, Context, Deferrable, Engine, Failure, Origin, Outcome, Properties, Reply, Setup, Step};
use crate::users::Account;
use crate::value::Value;

/// The [`Engine`] of all [plain stores](PlainStore). Every member has it, in group 0.
#[derive(Debug, Default)]
pub struct Plain {
    rows: Rows,
    revision: u64,
    /// The XOR of the hashes of all rows.
    rows_digest: u64,
    /// The keys that have changed since the last flush.
    unflushed: BTreeSet<Bytes>,
    /// In a cell, because only `check` sees a stale entry.
    claims: RefCell<Claims>,
}

/// The response of [`Plain`].
#[derive(Clone, Debug, PartialEq)]
pub enum PlainReply {
    /// The response to a [`PlainOp`].
    Applied,
    /// The response to [`PlainQuery::read`].
    Read(Value),
    /// The response to a [`PlainRun`](super::PlainRun).
    Draft(Draft),
}

impl PlainReply {
    /// Returns the result of a read of the store `S`, or `None` if `reply` belongs to another call.
    pub fn read_result<S: PlainStore>(reply: Reply) -> Option<S::Reply> {
        if let Self::Read(value) = reply.downcast()? { value.take() } else { None }
    }
}

impl Plain {
    /// It copies the row to its exact size, because that may stay in memory for long.
    fn insert(&mut self, key: &[u8], value: &[u8], revision: u64) {
        let row = Row { value: Bytes::copy_from_slice(value), revision };
        self.set(Bytes::copy_from_slice(key), Some(row));
    }

    fn set(&mut self, key: Bytes, row: Option<Row>) {
        self.rows_digest ^= hash(&key, row.as_ref());
        let previous = self.rows.set(key.clone(), row);
        self.rows_digest ^= hash(&key, previous.as_ref());
    }

    fn is_current(&self, op: &PlainOp) -> bool {
        op.revision == self.revision || op.guards.iter().all(|guard| self.rows.holds(guard, op.revision))
    }
}

impl Engine for Plain {
    type Op = PlainOp;
    type Query = PlainQuery;
    type Reply = PlainReply;
    type Input = Infallible;
    type Event = Infallible;
    type Settings = ();
    type Stored = Self;

    const PROPERTIES: Properties = Properties { in_every_group: false, ..Properties::new(&[TABLE]) };

    fn load(file: &Arc<dyn OrderedStore>) -> Result<Self, StateError> {
        let mut store = Self::default();
        let mut corrupt = None;
        file.view()?.scan(TABLE, (Unbounded, Unbounded), &mut |key, stored| {
            match stored.split_first_chunk() {
                Some((revision, _)) if key == REVISION_KEY => store.revision = u64::from_be_bytes(*revision),
                Some((revision, value)) => store.insert(key, value, u64::from_be_bytes(*revision)),
                None => corrupt = Some(key.to_vec()),
            }
            corrupt.is_none()
        })?;
        corrupt.map_or(Ok(store), |key| Err(StateError::Corrupt { key }))
    }

    fn new(stored: Self, (): &(), _: &Setup) -> Self {
        stored
    }

    fn install(&mut self, _: &mut Context<Self>, stored: Self) {
        *self = Self { claims: RefCell::new(self.claims.take()), ..stored };
    }

    fn execute(&mut self, _: &mut Context<Self>, _: &Origin, op: PlainOp, branch: Branch) -> Outcome<PlainReply> {
        if branch.is_success() && !op.writes.is_empty() {
            self.revision += 1;
            for Write { key, value } in op.writes {
                match value {
                    Some(value) => self.insert(&key, &value, self.revision),
                    None => self.set(key.clone(), None),
                }
                self.unflushed.insert(Bytes::copy_from_slice(&key));
            }
        }
        Ok(Step::Done(PlainReply::Applied))
    }

    fn read(&mut self, cx: &mut Context<Self>, ticket: Ticket, query: PlainQuery) -> Deferrable<PlainReply> {
        match query.0 {
            Kind::Read(code) => {
                let result = code.run(&mut self.rows);
                self.rows.forget_reads();
                Ok(Some(PlainReply::Read(result?)))
            }
            Kind::Run(run) => {
                let draft = run.draft(&mut self.rows, self.revision);
                let claims = self.claims.get_mut();
                claims.expire(cx.now);
                let blockers = claims.blockers(&draft.op);
                if blockers.is_empty() {
                    return Ok(Some(PlainReply::Draft(draft)));
                }
                claims.wait(ticket, run, blockers);
                Ok(None)
            }
        }
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        if self.unflushed.is_empty() {
            return;
        }
        for key in std::mem::take(&mut self.unflushed) {
            let stored = self.rows.map.get(&key).map(|row| [&row.revision.to_be_bytes()[..], &row.value].concat());
            batch.ops.push((TABLE, key, stored.map(Bytes::from)));
        }
        let revision = Bytes::copy_from_slice(&self.revision.to_be_bytes());
        batch.ops.push((TABLE, Bytes::from_static(REVISION_KEY), Some(revision)));
    }

    fn digest(&self) -> u64 {
        self.rows_digest ^ self.revision
    }

    /// The caller's member has asked the application. If it has not, its replica had authentication off, or the user as
    /// `root`. That has changed since, so the next attempt asks.
    fn may_apply(&self, _: &Account, op: &PlainOp) -> Result<(), RequestError> {
        if op.is_authorized { Ok(()) } else { Err(RequestError::own(PlainRejection::Stale)) }
    }

    fn may_read(&self, account: &Account, query: &PlainQuery) -> bool {
        query.is_allowed(account)
    }

    fn check(&self, _: &Origin, op: &PlainOp, branch: Branch) -> Result<(), Failure> {
        let mut claims = self.claims.borrow_mut();
        if branch.is_success() && !self.is_current(op) {
            claims.claim(op);
            return Err(RequestError::own(PlainRejection::Stale).into());
        }
        claims.release(op.call);
        if branch.is_success() && op.is_veto {
            return Err(RequestError::own(PlainRejection::Vetoed).into());
        }
        Ok(())
    }

    fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.claims.get_mut().cancel(tickets);
    }

    fn turn(&mut self, cx: &mut Context<Self>) -> Result<(), StoreError> {
        let claims = self.claims.get_mut();
        claims.expire(cx.now);
        for (ticket, run) in claims.take_ready() {
            cx.reply(ticket, Ok(PlainReply::Draft(run.draft(&mut self.rows, self.revision))));
        }
        Ok(())
    }

    fn next_turn(&self) -> Option<Nanos> {
        self.claims.borrow().next_expiry()
    }
}

fn hash(key: &[u8], row: Option<&Row>) -> u64 {
    let Some(row) = row else { return 0 };
    let key_hash = mix(u64::from(crc32c::crc32c(key)) + 1);
    let value_hash = mix(key_hash ^ u64::from(crc32c::crc32c(&row.value)));
    mix(value_hash ^ row.revision)
}

const TABLE: Table = Table(44);
const REVISION_KEY: &[u8] = b"v";
