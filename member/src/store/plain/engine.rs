//! Runs a plain store as an [`Engine`].
//!
//! A store votes on an entry before any store changes, and only running the writes shows whether they succeed. So
//! `check` runs them, rolls them back and keeps their changes. If all stores agree, `execute` installs those changes.
//! It calls none of the application's code, and so cannot fail.

use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::fmt;
use std::ops::Bound::Unbounded;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::{Index, OrderedStore, StoreBatch, Table};

use super::PlainStore;
use super::op::{PlainOp, PlainWrite};
use super::rows::{Changes, Rows};
use crate::error::{RequestError, StateError, Veto};
use crate::ids::Ticket;
use crate::store::{
    Branch, Capabilities, Context, Deferrable, Engine, Failure, Origin, Outcome, Permissions, Preconditions,
    Properties, Setup, Step,
};
use crate::users::Account;

/// The [`Engine`] of the plain store `S`. Name it only for a list of stores, or for the conformance suite.
pub struct Plain<S: PlainStore> {
    /// `check` changes them only temporarily.
    rows: RefCell<Rows>,
    /// The result of the last successful `check`. It stays unused if another store rejects that entry.
    staged: Cell<Option<Staged<S::Reply>>>,
    /// The changes since the last flush.
    unflushed: Changes,
}

struct Staged<A> {
    changes: Changes,
    replies: Vec<A>,
}

/// The response of a [`Plain`] store: the result of a read, or that of each write in the branch that has run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlainReply<A>(pub Vec<A>);

impl<S: PlainStore> Plain<S> {
    const TABLE: Table = Table(200 + S::ID);

    fn run(rows: &mut Rows, writes: &[PlainWrite<S>]) -> Result<Vec<S::Reply>, S::Error> {
        let mut replies = Vec::with_capacity(writes.len());
        for write in writes {
            S::check(rows, &write.op)?;
            replies.push(S::apply(rows, write.op.clone())?);
        }
        Ok(replies)
    }

    /// Runs the application's code, and rejects the request if it panics. A write is in the log by then, so its panic
    /// would otherwise stop every member, and again at each restart.
    fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, RequestError> {
        // The code can change only the rows, and `check` rolls them back.
        catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
            let store = type_name::<S>();
            let formatted = panic.downcast_ref::<String>().map(String::as_str);
            let reason = formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            tracing::error!(store, reason, "a store panicked; the request is rejected");
            RequestError::Invalid(format!("the store {store} panicked: {reason}").into())
        })
    }

    fn veto(error: S::Error) -> RequestError {
        RequestError::own(Veto::new(type_name::<S>(), error.into()))
    }
}

impl<S: PlainStore> Engine for Plain<S> {
    type Op = PlainOp<S>;
    type Query = S::Query;
    type Reply = PlainReply<S::Reply>;
    type Input = Infallible;
    type Event = Infallible;
    type Settings = ();
    type Stored = Rows;

    const PROPERTIES: Properties = Properties::new(&[Self::TABLE]);
    const CAPABILITIES: Capabilities<Self> = Capabilities::NONE.with_permissions().with_preconditions();

    fn load(file: &Arc<dyn OrderedStore>) -> Result<Rows, StateError> {
        let mut rows = Rows::default();
        file.view()?.scan(Self::TABLE, (Unbounded, Unbounded), &mut |key, value| {
            rows.set(&Bytes::copy_from_slice(key), Some(Bytes::copy_from_slice(value)));
            true
        })?;
        Ok(rows)
    }

    fn new(rows: Rows, (): &(), _: &Setup) -> Self {
        Self { rows: RefCell::new(rows), staged: Cell::new(None), unflushed: Changes::new() }
    }

    fn install(&mut self, _: &mut Context<Self>, rows: Rows) {
        *self.rows.get_mut() = rows;
        self.unflushed.clear();
    }

    fn execute(&mut self, _: &mut Context<Self>, _: &Origin, _: PlainOp<S>, _: Branch) -> Outcome<Self::Reply> {
        let Staged { changes, replies } = self.staged.take().expect("`check` has accepted the branch");
        for (key, value) in changes {
            self.rows.get_mut().set(&key, value.clone());
            self.unflushed.insert(key, value);
        }
        Ok(Step::Done(PlainReply(replies)))
    }

    fn read(&mut self, _: &mut Context<Self>, _: Ticket, query: S::Query) -> Deferrable<Self::Reply> {
        let reply = Self::catch_panic(|| S::read(self.rows.get_mut(), query))?.map_err(Self::veto)?;
        Ok(Some(PlainReply(vec![reply])))
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        for (key, value) in std::mem::take(&mut self.unflushed) {
            batch.ops.push((Self::TABLE, key, value));
        }
    }

    fn digest(&self) -> u64 {
        self.rows.borrow().digest()
    }
}

impl<S: PlainStore> Permissions for Plain<S> {
    fn may_apply(&self, account: &Account, op: &PlainOp<S>) -> Result<(), RequestError> {
        let is_allowed = Self::catch_panic(|| op.all().all(|op| S::may_write(account, op)))?;
        if is_allowed { Ok(()) } else { Err(RequestError::denied("write to the store", type_name::<S>().as_bytes())) }
    }

    fn may_read(&self, account: &Account, query: &S::Query) -> bool {
        Self::catch_panic(|| S::may_read(account, query)).unwrap_or(false)
    }
}

impl<S: PlainStore> Preconditions for Plain<S> {
    fn check(&self, _: &Origin, op: &PlainOp<S>, branch: Branch) -> Result<(), Failure> {
        let writes = if branch.is_success() { &op.success } else { &op.failure };
        let mut rows = self.rows.borrow_mut();
        let result = Self::catch_panic(|| Self::run(&mut rows, writes));
        let changes = rows.roll_back();
        let replies = result?.map_err(Self::veto)?;
        self.staged.set(Some(Staged { changes, replies }));
        Ok(())
    }
}

impl<S: PlainStore> fmt::Debug for Plain<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Plain").field(&type_name::<S>()).finish()
    }
}

impl<A> PlainReply<A> {
    /// Returns the result of a read, or of the last write.
    ///
    /// # Panics
    /// If this is the response to a branch without writes.
    pub fn into_last(mut self) -> A {
        self.0.pop().expect("each read and each write has a result")
    }
}
