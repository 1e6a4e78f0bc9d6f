//! Applies the transactions of a SQL source. [`triune_txn::source`] reads a batch of calls from the database's outbox;
//! each is a Redis command. This sink commits them as the body of a `MULTI`, with the permissions of the user that has
//! the source's name.
//!
//! The reader passes each batch to `commit` in a transaction that already has a guard: a condition on the source's
//! position, which fails if another member has applied the batch (`Outcome::Overtaken`). For a rejected SQL
//! transaction, it asks `invalidations` which cache keys to delete instead.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use triune_cache::internal::Command;
use triune_cache::internal::acl::Rules;
use triune_cache::internal::service::{Exec, Executed};
use triune_cache::internal::store::rules_of;
use triune_cache::internal::txn::Scripts;
use triune_listener::login::Logins;
use triune_listener::requests::{self, AuditKind, Caller, Name, Record, Recorder, Subject, TraceContext};
use triune_member::api::{Call as MemberCall, RequestError};
use triune_member::users::{Account, Accounts, Principal};
use triune_mq::internal::store::{self as mq, MqStore};
use triune_txn::global::Transaction;
use triune_txn::source::{Call, Outcome, Sink};

use crate::commit::{CommitError, Commits, Origin};

pub(super) struct StoreSink {
    pub(super) commits: Arc<Commits>,
    pub(super) logins: Logins,
    /// Records each batch as one request.
    pub(super) recorder: Recorder,
}

#[tonic::async_trait]
impl Sink for StoreSink {
    async fn check(&self, source: &str) -> Result<(), String> {
        self.logins.ready().await;
        log_in(&self.logins.accounts(), source).map(drop)
    }

    async fn commit(&self, source: &str, transaction: Transaction, calls: Vec<Call>) -> Outcome {
        self.logins.ready().await;
        let accounts = self.logins.accounts();
        // Without permissions, every transaction would be rejected permanently, although this is a configuration error.
        // `Failed` makes the source wait instead.
        let principal = match log_in(&accounts, source) {
            Ok(principal) => principal,
            Err(reason) => return Outcome::Failed(reason),
        };
        // Only the reader's own guard may fail. A failed guard among the calls would also give `Overtaken`, and the
        // source would retry the batch forever. Triune's SQL functions write no such calls.
        if calls.iter().any(is_guard) {
            return Outcome::Rejected("a source cannot use KV.CHECK, MQ.COMMIT or TXN commands".into());
        }

        let name = Name::new(source.as_bytes());
        let mut request = self.recorder.open("commit", Caller { user: name, name, ..Caller::default() });
        request.record.bytes = calls.iter().flat_map(|call| &call.args).map(|arg| arg.len() as u64).sum();
        request.join_traces(calls.iter().filter_map(trace_context));
        let flushes = Vec::from_iter(calls.iter().filter_map(describe_flush));

        let commands = calls.into_iter().map(|call| (call.db, call.args)).collect();
        let scripts = Some(Box::new(Scripts::unattended(rules_of_source(&accounts, source))));
        let exec = Exec { principal: Some(principal), commands, scripts, ..Exec::default() };
        let result = request.stopwatch.time(pin!(self.commits.run_commands(transaction, exec, Origin::Source))).await;
        request.record.outcome = match &result {
            Ok(Executed::Now(_) | Executed::Before(_)) => requests::Outcome::Ok,
            Err(CommitError::Unknown) => requests::Outcome::Unanswered,
            Ok(Executed::GuardFailed) | Err(_) => requests::Outcome::Failed,
        };
        // A batch that has certainly failed is retried, or else is kept in the database as rejected.
        for subject in flushes.into_iter().filter(|_| request.record.outcome != requests::Outcome::Failed) {
            self.recorder.audit(AuditKind::Deletion, &Record { subject: Some(subject), ..request.record });
        }
        match result {
            Ok(Executed::Now(_) | Executed::Before(_)) => Outcome::Applied,
            Ok(Executed::GuardFailed) => Outcome::Overtaken,
            Err(CommitError::Rejected(reason) | CommitError::PermissionDenied(reason)) => Outcome::Rejected(reason),
            Err(CommitError::Transient(reason) | CommitError::Unauthenticated(reason)) => Outcome::Failed(reason),
            Err(CommitError::Unknown) => Outcome::Failed("a commit was not confirmed in time".into()),
        }
    }

    /// Returns deletions of the cache keys that a rejected or waiting transaction would leave stale.
    ///
    /// Keys that the user may not delete are left out, because one of them would make all deletions fail.
    fn invalidations(&self, source: &str, calls: &[Call]) -> Vec<Call> {
        let accounts = self.logins.accounts();
        let rules = rules_of_source(&accounts, source);
        let mut deletions = Vec::new();
        for call in calls.iter().filter(|call| call.invalidates) {
            let args = Vec::from_iter(call.args.iter().map(|arg| &arg[..]));
            let Ok(command) = Command::resolve(&args) else { continue };
            for key in command.keys(&args) {
                if rules.is_none_or(|rules| rules.allows(&[b"INVALIDATE", key])) {
                    let args = vec!["INVALIDATE".into(), Bytes::copy_from_slice(key)];
                    deletions.push(Call { db: call.db, args, invalidates: true });
                } else {
                    tracing::warn!(source, "a transaction leaves a stale cache key: the user may not delete it");
                }
            }
        }
        deletions
    }

    /// Waits until every client can see the records of the committed batches.
    ///
    /// Cache keys of other groups need no wait: they are locked until their group has applied the decision.
    async fn flush(&self) -> Result<(), String> {
        // The queue completes this read once the other groups have applied all records that group 0 has sent them.
        let read = self.commits.member_client.execute(MemberCall::read::<MqStore>(mq::Query::AwaitDeliveries));
        let result = timeout(FLUSH_TIMEOUT, read).await.unwrap_or(Err(RequestError::TimedOut));
        result.map(drop).map_err(|rejection| format!("the last batch has not reached all groups: {rejection}"))
    }
}

/// Returns the source's user, unless that has no permissions at all. One that has just been added has no role yet.
fn log_in(accounts: &Accounts, source: &str) -> Result<Principal, String> {
    // A source has no password. It acts as the user of its name, like a client with a verified certificate.
    let principal = Principal::of_certificate(source);
    let has_permissions = |account: &Account| !account.user.roles.is_empty() || !account.user.rules.is_empty();
    if accounts.authorize(&principal, has_permissions).is_err() {
        return Err(format!("the user {source} is missing, disabled or without a role"));
    }
    Ok(principal)
}

/// The permissions in the cache of the source's user, which must exist. `None` if the source may do everything.
fn rules_of_source<'a>(accounts: &'a Accounts, source: &str) -> Option<&'a Rules> {
    accounts.user(source).filter(|user| accounts.is_enabled() && !user.is_root()).map(|user| rules_of(user))
}

/// Returns the context in the header of a record. The SQL functions copy it there from the statement's comment.
fn trace_context(call: &Call) -> Option<TraceContext> {
    let [name, _topic, _key, _value, options @ ..] = &call.args[..] else { return None };
    if name != "MQ.PRODUCE" {
        return None;
    }
    options.array_windows().find_map(|[option, header, value]| {
        (option == "HEADER" && header == TraceContext::HEADER).then(|| TraceContext::parse(value))?
    })
}

/// Describes a call for the audit log, if it empties or replaces a database.
fn describe_flush(call: &Call) -> Option<Subject> {
    let name = call.args.first()?;
    let name = ["FLUSHALL", "FLUSHDB", "SWAPDB"].into_iter().find(|it| name.eq_ignore_ascii_case(it.as_bytes()))?;
    Some(Subject::Text(Name::new(format!("{name} in database {}", call.db).as_bytes())))
}

/// Whether the call is a command that can make its transaction's guards fail.
fn is_guard(call: &Call) -> bool {
    let begins_with =
        |name: &Bytes, start: &[u8]| name.get(..start.len()).is_some_and(|it| it.eq_ignore_ascii_case(start));
    let starts: [&[u8]; 3] = [b"KV.CHECK", b"MQ.COMMIT", b"TXN."];
    call.args.first().is_some_and(|name| starts.iter().any(|start| begins_with(name, start)))
}

const FLUSH_TIMEOUT: Duration = Duration::from_secs(8);
