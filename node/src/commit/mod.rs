//! Cross-store transactions, from any kind of client.
//!
//! ```text
//! etcd Txn with reserved keys ── etcd.rs, keys.rs ──┐
//! MULTI … EXEC ──────────────────┬─ redis.rs ───────┼─▶ Transaction ─▶ Commits::commit ─▶ each grammar's replies
//! the calls of a SQL source ─────┘                  │
//! the embedded client's Txn ────────────────────────┘
//! ```
//! A reserved key, such as `.triune/cache/0/a`, lets an etcd client address another store. [`triune_txn::global`] makes
//! the transaction atomic; this module only translates.

mod etcd;
mod identity;
mod keys;
mod metrics;
mod positions;
mod redis;
#[cfg(test)]
mod tests;
mod trace;

use std::sync::Arc;
use std::time::Instant;

use tonic::Status;
use triune_cache::internal::service::{self as cache_service, Exec, ExecError, Executed};
use triune_cache::internal::{store as cache_store, txn as cache_txn};
use triune_kv::internal::api::{CallOptions, EtcdApi, mismatch, status};
use triune_kv::internal::mvcc::{TxnOp, TxnResult};
use triune_kv::internal::store::KvError;
use triune_listener::requests::TraceContext;
use triune_member::MemberClient;
use triune_member::api::{AuthError, Header, RequestError};
use triune_member::store::PlainRejection;
use triune_mq::internal::store::requests;
use triune_txn::global::{Branch, Committed, Error, Options, RetryReason, Transaction, UsedId};
use triune_txn::source::Sources;

pub(crate) use self::metrics::CommitMetrics;
use self::metrics::{Attempt, Outcome};
use self::positions::{Finding, Positions};

/// Commits the transactions of all clients and sources.
#[derive(Debug)]
pub(crate) struct Commits {
    pub(crate) member_client: Arc<MemberClient>,
    /// The maximum number of compares, and of operations per branch, in a transaction of an etcd or embedded client.
    pub(crate) txn_ops_max: usize,
    /// The SQL sources, for the command `SOURCE.WAIT`.
    pub(crate) sources: Sources,
    pub(crate) metrics: Arc<CommitMetrics>,
}

/// The sender of the Redis commands of a transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    Client,
    Source,
}

/// Why commands have no replies. A text is a Redis error, which begins with its code.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CommitError {
    /// Nothing has changed, and a retry would fail too.
    Rejected(String),
    /// Nothing has changed. A retry may succeed.
    Transient(String),
    /// Nothing has changed, because the user lacks a permission. A retry would fail too.
    PermissionDenied(String),
    /// Nothing has changed, because the user is missing or disabled. A retry succeeds once that is fixed.
    Unauthenticated(String),
    /// The transaction may have taken effect.
    Unknown,
}

impl Commits {
    /// Runs an etcd transaction whose outermost level has a reserved key.
    pub(crate) async fn run_txn(
        &self,
        api: &EtcdApi,
        options: &CallOptions,
        txn: TxnOp,
    ) -> Result<(Header, TxnResult), Status> {
        let start = Instant::now();
        let mut attempt = self.metrics.etcd.begin();
        let max = self.txn_ops_max;
        if [txn.compares.len(), txn.success.len(), txn.failure.len()].into_iter().any(|len| len > max) {
            return Err(status(KvError::TooManyOps { max }));
        }
        let ttls = etcd::granted_ttls(api, options, &txn).await?;
        let (mut transaction, layout) = etcd::split(txn, &ttls).map_err(status)?;

        let CallOptions { principal, wait, trace } = options.clone();
        if let Some(context) = trace {
            trace::propagate(&mut transaction, context);
        }
        let result = self.commit(transaction, Options { principal: Some(principal), wait }, &mut attempt).await;
        let committed = result.map_err(|error| match error.into() {
            rejection @ RequestError::Denied(_) => Status::permission_denied(format!("etcdserver: {rejection}")),
            rejection if rejection.as_own::<RetryReason>().is_some() => {
                Status::aborted(format!("etcdserver: {rejection}"))
            }
            rejection => options.status(start, &rejection),
        })?;
        Ok((committed.header, layout.merge(committed).ok_or_else(mismatch)?))
    }

    /// Adds Redis commands to `transaction` and commits it.
    pub(crate) async fn run_commands(
        &self,
        mut transaction: Transaction,
        exec: Exec,
        origin: Origin,
    ) -> Result<Executed, CommitError> {
        let mut attempt = match origin {
            Origin::Client => self.metrics.redis.begin(),
            Origin::Source => self.metrics.source.begin(),
        };
        let command_args: usize = exec.commands.iter().map(|(_, args)| args.len()).sum();
        if command_args + exec.watches.len() > ARGS_MAX {
            let error = format!("LIMIT a transaction across stores or groups may have {ARGS_MAX} arguments");
            return Err(CommitError::Rejected(error));
        }
        // A client without a login is anonymous. `None` would give it all permissions.
        let options = Options { principal: Some(exec.principal.clone().unwrap_or_default()), ..Options::default() };
        let layout = redis::translate(&mut transaction, &exec).map_err(CommitError::Rejected)?;
        if matches!(origin, Origin::Source) && transaction.get::<cache_txn::Txn>().is_some() {
            transaction.part::<cache_txn::Txn>().is_from_source = true;
        }
        let mut positions = Positions::find(&transaction);
        for _ in 0..POSITION_ATTEMPTS_MAX {
            if let Some(positions) = &positions {
                positions.add_to(&mut transaction);
            }
            let committed = self.commit(transaction, options.clone(), &mut attempt).await?;
            if committed.branch == Branch::Success {
                let executed = if committed.is_repeat { Executed::Before } else { Executed::Now };
                return layout.replies(committed).map(executed).ok_or(CommitError::Unknown);
            }
            match positions.as_mut().map_or(Finding::GuardFailed, |positions| positions.diagnose(committed)) {
                Finding::GuardFailed => return Ok(Executed::GuardFailed),
                Finding::Disagreement(error) => return Err(CommitError::Rejected(error)),
                // Only a client can advance a cursor, and its transaction has nothing but the commands.
                Finding::Retry => transaction = Transaction::default(),
            }
            redis::translate(&mut transaction, &exec).map_err(CommitError::Rejected)?;
        }
        Err(CommitError::Transient("TRYAGAIN another client keeps moving the committed offset".into()))
    }

    /// Runs a transaction of the embedded client. `ops` is the number of its guards or its writes, whichever is higher.
    pub(crate) async fn run_embedded(
        &self,
        mut transaction: Transaction,
        ops: usize,
        options: Options,
        context: Option<TraceContext>,
    ) -> Result<Committed, Error> {
        let mut attempt = self.metrics.embedded.begin();
        if ops > self.txn_ops_max {
            return Err(Error::Rejected(KvError::TooManyOps { max: self.txn_ops_max }.into()));
        }
        if let Some(context) = context {
            trace::propagate(&mut transaction, context);
        }
        self.commit(transaction, options, &mut attempt).await
    }

    /// Looks up a topic in this member's replica.
    async fn topic_id(&self, name: Option<String>) -> Option<[u8; 16]> {
        let found = requests::describe_topics(vec![name?]).local().send(&self.member_client).await.ok()?;
        found.into_iter().flatten().next().map(|topic| topic.id)
    }

    /// Returns once every client can see the whole transaction.
    async fn commit(
        &self,
        mut transaction: Transaction,
        options: Options,
        attempt: &mut Attempt<'_>,
    ) -> Result<Committed, Error> {
        let consumed_topic = identity::guarded_commit(&transaction).map(|commit| commit.topic.clone());
        identity::identify_records(&mut transaction, self.topic_id(consumed_topic).await);
        attempt.outcome = Outcome::Unknown;
        let result = transaction.commit_with(&self.member_client, options).await;
        attempt.outcome = match &result {
            Ok(Committed { branch: Branch::Success, .. }) => Outcome::Committed,
            Ok(_) => Outcome::GuardFailed,
            Err(Error::Rejected(rejection)) if rejection.as_own() == Some(&PlainRejection::Stale) => Outcome::Repeated,
            Err(Error::Rejected(_)) => Outcome::Rejected,
            Err(_) => Outcome::Unknown,
        };
        result
    }
}

#[tonic::async_trait]
impl cache_service::Commits for Commits {
    async fn exec(&self, exec: Exec) -> Result<Executed, ExecError> {
        // The cache passes `SOURCE.WAIT` here like a transaction of one command. It only waits, and commits nothing.
        if let [(_, command)] = &exec.commands[..]
            && let Some((name, args)) = command.split_first()
            && name.eq_ignore_ascii_case(b"SOURCE.WAIT")
        {
            return redis::wait(&self.sources, args)
                .await
                .map(|reply| Executed::Now(vec![reply]))
                .map_err(ExecError::Rejected);
        }
        self.run_commands(Transaction::default(), exec, Origin::Client).await.map_err(|error| match error {
            CommitError::Rejected(text) | CommitError::Transient(text) => ExecError::Rejected(text),
            CommitError::PermissionDenied(text) | CommitError::Unauthenticated(text) => ExecError::Denied(text),
            CommitError::Unknown => ExecError::Unknown,
        })
    }
}

impl From<Error> for CommitError {
    fn from(error: Error) -> Self {
        use cache_txn::TxnError::{MarksFull, OutOfMemory};
        let Error::Rejected(rejection) = error else { return Self::Unknown };
        match rejection {
            _ if rejection.as_own::<RetryReason>().is_some() => Self::Transient(format!("TRYAGAIN {rejection}")),
            _ if rejection.as_own() == Some(&UsedId::ReplyDropped) => Self::Rejected(format!("COMMITTED {rejection}")),
            RequestError::Denied(_) | RequestError::Auth(AuthError::PermissionDenied) => {
                Self::PermissionDenied(format!("NOPERM {rejection}"))
            }
            _ if exceeds_limit(&rejection) => Self::Rejected(format!("LIMIT {rejection}")),
            RequestError::Invalid(_) | RequestError::Own(_) | RequestError::Reserved { .. } => {
                Self::Rejected(format!("REJECTED {rejection}"))
            }
            // A missing or disabled user is a configuration error. If that were final, a SQL source would reject its
            // whole backlog, instead of waiting for the fix.
            RequestError::Auth(_) => Self::Unauthenticated(format!("NOPERM {rejection}")),
            // The texts of these rejections already begin with a Redis error code.
            _ if [OutOfMemory, MarksFull].map(cache_store::rejection).contains(&rejection) => {
                Self::Transient(rejection.to_string())
            }
            RequestError::NoMemory => Self::Transient(format!("OOM command not allowed when {rejection}")),
            RequestError::Exhausted(_) | RequestError::NoSpace | RequestError::Corrupt => {
                Self::Transient(format!("REJECTED {rejection}"))
            }
            _ => Self::Transient(format!("TRYAGAIN {rejection}")),
        }
    }
}

fn exceeds_limit(rejection: &RequestError) -> bool {
    use cache_txn::TxnError::{TooLarge, TooMuchWork};
    matches!(rejection, RequestError::TooLarge { .. })
        || [TooLarge, TooMuchWork].map(cache_store::rejection).contains(rejection)
}

/// Every member decodes and checks a transaction without yielding, so millions of short commands could cause an
/// election.
const ARGS_MAX: usize = 500_000;
/// A gap in the offsets takes two attempts. More are needed only while another client commits.
const POSITION_ATTEMPTS_MAX: usize = 4;
