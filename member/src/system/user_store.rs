//! The store that replicates the users and roles of all ports. It exists only in group 0.
//!
//! It never sees a password: the APIs hash and verify those. Each change is published as an immutable [`Accounts`]
//! before any later response leaves the member, so an API can check permissions without a call.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use triune_storage::{Index, OrderedStore, StoreBatch};

use crate::error::{RequestError, StateError};
use crate::format::command::{Body, CommandError, Payload};
use crate::ids::Ticket;
use crate::limits::{self, LimitValues};
use crate::store::status::Status;
use crate::store::{
    Branch, Context, Deferrable, Engine, Failure, FlushPriority, Operation, Origin, Outcome, Properties, Setup, Step,
    Weight,
};
use crate::users::{Accounts, Op, RowKey, TABLE, Token};

/// A read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserQuery {
    /// Returns the table.
    Accounts,
}

/// The result of an operation or a query.
#[derive(Clone, Debug, PartialEq)]
pub enum UserReply {
    /// The response to [`UserQuery::Accounts`].
    Accounts(Arc<Accounts>),
    /// The response to everything else.
    Done,
}

/// A message for the APIs.
#[derive(Clone, Debug)]
pub enum UserEvent {
    /// The table has changed.
    Accounts(Arc<Accounts>),
    /// Some member issued this token at this log time.
    Token(Token, u64),
}

/// The store of users and roles. Every member has it.
#[derive(Debug)]
pub struct UserStore {
    pub(crate) accounts: Arc<Accounts>,
    /// The rows for the next flush.
    changed: BTreeSet<RowKey>,
    records_max: usize,
}

impl Engine for UserStore {
    type Op = Op;
    type Query = UserQuery;
    type Reply = UserReply;
    type Input = Infallible;
    type Event = UserEvent;
    type Settings = ();
    type Stored = Accounts;

    const PROPERTIES: Properties = Properties { in_every_group: false, ..Properties::new(&[TABLE]) };

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<Accounts, StateError> {
        Accounts::read(&*rows.view()?)
    }

    fn new(accounts: Accounts, (): &(), _: &Setup) -> Self {
        Self { accounts: Arc::new(accounts), changed: BTreeSet::new(), records_max: usize::MAX }
    }

    fn install(&mut self, cx: &mut Context<Self>, accounts: Accounts) {
        self.changed.clear();
        if accounts.revision() != self.accounts.revision() {
            self.publish(cx, accounts);
        }
    }

    fn execute(&mut self, _: &mut Context<Self>, _: &Origin, _: Op, _: Branch) -> Outcome<UserReply> {
        unreachable!("`check` accepts nothing")
    }

    fn read(&mut self, _: &mut Context<Self>, _: Ticket, UserQuery::Accounts: UserQuery) -> Deferrable<UserReply> {
        Ok(Some(UserReply::Accounts(Arc::clone(&self.accounts))))
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        batch.ops.extend(std::mem::take(&mut self.changed).iter().map(|key| self.accounts.row(key)));
    }

    fn digest(&self) -> u64 {
        self.accounts.revision() << 1 | u64::from(self.accounts.is_enabled())
    }

    /// Admits every read: an operator must be able to log in while an alarm is active, in order to clear it.
    fn admit_query(_: &UserQuery, (): &(), _corrupt: bool) -> Result<(), RequestError> {
        Ok(())
    }

    fn apply(&mut self, cx: &mut Context<Self>, origin: &Origin, op: Op) -> Outcome<UserReply> {
        // The log only carries a token to the APIs of all members. It is not stored, so a restart or a snapshot can
        // lose it. Its client then logs in again.
        if let Op::IssueToken(token) = op {
            cx.emit(UserEvent::Token(token, origin.stamp_ms));
        } else {
            let (accounts, changes) = self.accounts.after(op)?;
            accounts.check_growth(&self.accounts, self.records_max)?;
            self.changed.extend(changes);
            // The first change also fixes the table's random seed, which is then equal on all members. The Kafka port
            // derives its SCRAM responses for unknown users from it.
            self.publish(cx, accounts.with_seed(origin.seed));
            // A member that restarts without a quorum enforces the table on its disk, so a revocation must get there
            // soon.
            cx.request_flush(FlushPriority::Urgent);
        }
        Ok(Step::Done(UserReply::Done))
    }

    /// A transaction across stores checks all its operations, and then executes them. `apply` is for one that is alone.
    fn check(&self, _: &Origin, _: &Op, _: Branch) -> Result<(), Failure> {
        Err(RequestError::Invalid("a change of users or roles cannot be part of a transaction".into()).into())
    }

    fn set_limits(&mut self, limits: &LimitValues) {
        self.records_max = limits.len(limits::AUTH_RECORDS);
    }

    fn report(&self, status: &mut Status) {
        let [users, roles] = self.accounts.counts();
        status.usage.record(limits::AUTH_RECORDS.name, users.max(roles) as u64, self.records_max as u64);
    }
}

impl UserStore {
    fn publish(&mut self, cx: &mut Context<Self>, accounts: Accounts) {
        self.accounts = Arc::new(accounts);
        cx.emit(UserEvent::Accounts(Arc::clone(&self.accounts)));
    }
}

/// An operation in the log. Prost needs a message around a `oneof`.
#[derive(Message)]
struct Encoded {
    #[prost(oneof = "Op", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9")]
    op: Option<Op>,
}

impl Operation for Op {
    const NUMBERS: RangeInclusive<u32> = 128..=128;

    fn encode(self, body: &mut Body) {
        body.put_field(*Self::NUMBERS.start(), &Encoded { op: Some(self) });
    }

    fn decode(number: u32, field: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        // Decoding from a slice copies, so that a long-lived token does not pin the log's buffer.
        Encoded::decode(&field[..])?.op.ok_or(CommandError::Unknown { op: number })
    }

    /// Logins need these.
    fn passes_read_only(&self) -> bool {
        matches!(self, Self::IssueToken(_) | Self::Bootstrap(_))
    }

    fn weight(&self) -> Weight {
        // No alarm rejects it, because an operator may need it to recover the cluster.
        Weight::Essential
    }
}
