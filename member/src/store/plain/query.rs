//! Runs the application's code. For the member, both a read and the run of a write are queries: they change nothing.

use std::any::type_name;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::PlainStore;
use super::op::PlainOp;
use super::rows::Rows;
use crate::error::{RequestError, Veto};
use crate::users::Account;
use crate::value::Value;

/// A query of [`Plain`](super::Plain).
#[derive(Clone, Debug, PartialEq)]
pub struct PlainQuery(pub(super) Kind);

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Kind {
    Read(Code),
    Run(PlainRun),
}

/// Writes to any plain stores that take effect together. Each sees the changes of those before it. A clone is cheap.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PlainWrites(Vec<Code>);

/// One attempt of [`PlainWrites::commit`], as a query. Its reply is a [`Draft`].
#[derive(Clone, Debug, PartialEq)]
pub struct PlainRun {
    /// The writes to run.
    pub writes: PlainWrites,
    /// A random number that all attempts of a call share.
    pub call: u64,
    /// How many earlier attempts were stale.
    pub attempt: u32,
    /// Whether the query is sent as a linearizable read. It is denied to users without the role `root` otherwise, because
    /// a replica that is behind may have a permission that was revoked.
    pub is_linearizable: bool,
}

/// The result of a [`PlainRun`]. It counts only if its operation is applied.
#[derive(Clone, Debug, PartialEq)]
pub struct Draft {
    /// The operation to propose.
    pub op: PlainOp,
    /// The reply to each write, or the veto.
    pub replies: Result<Vec<Value>, RequestError>,
}

/// A read or a write of one store, without its types.
#[derive(Clone)]
pub(super) struct Code(Arc<dyn AnyCode>);

impl PlainQuery {
    /// Creates a read of the store `S`. [`PlainReply::read_result`](super::PlainReply::read_result) unwraps its reply.
    pub fn read<S: PlainStore>(query: S::Query) -> Self {
        Self(Kind::Read(Code(Arc::new(ReadOf::<S>(query)))))
    }

    pub(super) fn is_allowed(&self, account: &Account) -> bool {
        match &self.0 {
            Kind::Read(code) => code.is_allowed(account),
            Kind::Run(run) => run.is_linearizable && run.writes.0.iter().all(|code| code.is_allowed(account)),
        }
    }
}

impl From<PlainRun> for PlainQuery {
    fn from(run: PlainRun) -> Self {
        Self(Kind::Run(run))
    }
}

impl PlainWrites {
    /// Appends a write to the store `S`.
    pub fn push<S: PlainStore>(&mut self, op: S::Op) {
        self.0.push(Code(Arc::new(WriteOf::<S>(op))));
    }

    /// Returns the number of writes.
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is no write.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Lists the names of the stores, for an error message.
    pub(crate) fn store_names(&self) -> String {
        let mut names = Vec::from_iter(self.0.iter().map(|code| code.0.store_name()));
        names.sort_unstable();
        names.dedup();
        names.join(", ")
    }
}

impl PlainRun {
    /// Runs the writes on `rows`, which have this `revision`, and rolls them back.
    pub(super) fn draft(&self, rows: &mut Rows, revision: u64) -> Draft {
        let codes = &self.writes.0;
        let replies: Result<Vec<_>, _> = codes.iter().map(|code| code.run(rows)).collect();
        let changes = rows.roll_back();
        let op = PlainOp {
            call: self.call,
            attempt: self.attempt,
            revision,
            guards: rows.take_guards(),
            writes: if replies.is_ok() { changes } else { Vec::new() },
            is_veto: replies.is_err(),
            adds_data: codes.iter().any(Code::adds_data),
            is_authorized: self.is_linearizable,
        };
        Draft { op, replies }
    }
}

impl Code {
    pub(super) fn run(&self, rows: &mut Rows) -> Result<Value, RequestError> {
        self.catch_panic(|| self.0.run(rows))?
    }

    fn is_allowed(&self, account: &Account) -> bool {
        self.catch_panic(|| self.0.is_allowed(account)).unwrap_or(false)
    }

    fn adds_data(&self) -> bool {
        self.catch_panic(|| self.0.adds_data()).unwrap_or(true)
    }

    /// The code runs in the member's task, so a panic would stop the member.
    fn catch_panic<T>(&self, call: impl FnOnce() -> T) -> Result<T, RequestError> {
        // The code can change only the rows, and those are rolled back.
        catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
            let store = self.0.store_name();
            let formatted = panic.downcast_ref::<String>().map(String::as_str);
            let reason = formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            tracing::error!(store, reason, "a store panicked; the request is rejected");
            RequestError::Invalid(format!("the store {store} panicked: {reason}").into())
        })
    }
}

/// A value equals only its clones, because the application's writes need not be comparable.
impl PartialEq for Code {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.store_name())
    }
}

trait AnyCode: Send + Sync {
    fn store_name(&self) -> &'static str;
    fn run(&self, rows: &mut Rows) -> Result<Value, RequestError>;
    fn is_allowed(&self, account: &Account) -> bool;
    fn adds_data(&self) -> bool;
}

struct ReadOf<S: PlainStore>(S::Query);

impl<S: PlainStore> AnyCode for ReadOf<S> {
    fn store_name(&self) -> &'static str {
        type_name::<S>()
    }

    fn run(&self, rows: &mut Rows) -> Result<Value, RequestError> {
        rows.store = S::ID;
        S::read(rows, self.0.clone()).map(Value::new).map_err(veto::<S>)
    }

    fn is_allowed(&self, account: &Account) -> bool {
        S::may_read(account, &self.0)
    }

    fn adds_data(&self) -> bool {
        false
    }
}

struct WriteOf<S: PlainStore>(S::Op);

impl<S: PlainStore> AnyCode for WriteOf<S> {
    fn store_name(&self) -> &'static str {
        type_name::<S>()
    }

    fn run(&self, rows: &mut Rows) -> Result<Value, RequestError> {
        rows.store = S::ID;
        S::check(rows, &self.0).map_err(veto::<S>)?;
        S::apply(rows, self.0.clone()).map(Value::new).map_err(veto::<S>)
    }

    fn is_allowed(&self, account: &Account) -> bool {
        S::may_write(account, &self.0)
    }

    fn adds_data(&self) -> bool {
        S::adds_data(&self.0)
    }
}

fn veto<S: PlainStore>(error: S::Error) -> RequestError {
    RequestError::own(Veto::new(type_name::<S>(), error.into()))
}
