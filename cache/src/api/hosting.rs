//! Translates between a [`Server`](crate::api::server::Server) and the member that it runs on: the member's outputs become
//! the server's inputs, and the server's durable requests become calls to the member.
//!
//! It has no thread and no clock, so the service and the simulator share it.

use std::ops::ControlFlow::{self, Break, Continue};

use triune_member::api::{Call, Consistency, Output, Pacing, Reply, Request, RequestError, WaitPolicy};
use triune_member::store as stores;
use triune_member::system::MemberRecord;
use triune_transport::{Channel, GroupId, NodeId, ServiceId};
use triune_txn::global::RetryReason;

use crate::api::clients::group_commit::BATCH_BYTES_MAX;
use crate::api::server::{DurableRequest, DurableResult, Input, Member, Server};
use crate::messages::{FIRST_GROUP, TxnId};
use crate::model::error::LOADING;
use crate::model::keyspace::KeyUses;
use crate::model::partition::{Routing, StepResult};
use crate::store::txn::Txn;
use crate::store::{self as cache, CacheReply, CacheStore, LoanControl, Op, Query};

/// Identifies the frames between two servers in the peer transport, which other services use too.
pub const SERVICE: ServiceId = ServiceId { number: 0x100, channel: Channel::Service };

/// The numbers of the two addresses in the member table.
pub(crate) const STANDALONE_ADDRESS: u32 = 2;
pub(crate) const CLUSTER_ADDRESS: u32 = 3;

/// Returns the server's input for a member's output, and the output itself if others need it too.
///
/// [`Output::Lease`] is not an input. The caller must put it into the server's clock immediately, because a revocation
/// cannot wait in a queue.
pub fn input_of(output: Output) -> (Option<Input>, Option<Output>) {
    match output {
        Output::HandOver { group, epoch, candidates } => (Some(Input::HandOver(group, epoch, candidates)), None),
        Output::Store { group, event, .. } if event.get::<CacheStore>().is_some() => {
            (event.take::<CacheStore>().and_then(|event| of_event(group, event)), None)
        }
        Output::Role { group, leader, epoch, .. } => (Some(Input::Leader(group, leader, epoch)), Some(output)),
        Output::Leader { group, leader, epoch } => (Some(Input::Gossip(group, leader, epoch)), Some(output)),
        Output::Following { group: FIRST_GROUP, is_following } => (Some(Input::Following(is_following)), Some(output)),
        Output::Members(ref members) => (Some(Input::Members(members.iter().map(member).collect())), Some(output)),
        Output::Responsive(ref peers) => (Some(Input::Responsive(peers.clone())), Some(output)),
        _ => (None, Some(output)),
    }
}

/// Returns the member's input for [`Effect::Prepared`](crate::api::server::Effect::Prepared).
pub fn prepared(id: TxnId, txn: Txn) -> Request {
    Request::Store {
        group: id.group(),
        input: stores::Input::new::<CacheStore>(cache::Input::Prepared(id, Box::new(txn))),
    }
}

/// Returns the request for [`Effect::Eviction`](crate::api::server::Effect::Eviction), with the server's current settings.
pub fn eviction(group: GroupId, server: &Server) -> Request {
    let input = cache::Input::Eviction { policy: server.policy(), bytes_max: server.assigned_maxmemory() };
    Request::Store { group, input: stores::Input::new::<CacheStore>(input) }
}

/// Returns the request for [`Effect::Used`](crate::api::server::Effect::Used).
pub fn used(group: GroupId, uses: KeyUses) -> Request {
    Request::Store { group, input: stores::Input::new::<CacheStore>(cache::Input::Used(uses)) }
}

/// Returns the request for [`Effect::Routing`](crate::api::server::Effect::Routing).
pub fn routing(routing: &Routing) -> Request {
    Request::Store {
        group: FIRST_GROUP,
        input: stores::Input::new::<CacheStore>(cache::Input::Routing(Box::new(routing.clone()))),
    }
}

/// Returns a coordinator's response for the result in [`Effect::Answer`](crate::api::server::Effect::Answer).
///
/// # Errors
/// That of the call at the group's leader, or one that says why the call has no response.
pub fn txn_response(result: DurableResult) -> Result<Reply, RequestError> {
    match result {
        DurableResult::Txn(result) => result.into_result(),
        DurableResult::NotRun => Err(RetryReason::NoLeader.into()),
        DurableResult::Rejected(_) => Err(RequestError::NoLeader),
        _ => Err(RequestError::Unknown),
    }
}

/// A durable request in flight.
#[derive(Debug)]
pub struct DurableCall {
    group: GroupId,
    writes: bool,
    may_use_log: bool,
    is_txn: bool,
    /// How each call of the request must wait.
    pub wait: WaitPolicy,
}

impl DurableCall {
    /// Starts a request, and returns the first call to make. `now_ms` is the time by which the log expires keys. It is
    /// only a guess unless `is_known` is true.
    pub fn new(group: GroupId, request: DurableRequest, now_ms: u64, is_known: bool) -> (Self, Call) {
        let (leader_epoch, request) = match request {
            DurableRequest::InTerm(epoch, request) => (Some(epoch), *request),
            request => (None, request),
        };
        // A short batch may hold the writes of many connections. While it was held, it would delay them all, and the
        // disconnect of one would cancel the writes of the others.
        let is_short = matches!(&request, DurableRequest::Write(batch) if batch.commands.len() <= BATCH_BYTES_MAX);
        let pacing = if is_short { Pacing::Never } else { Pacing::Always };
        let wait = WaitPolicy { pacing, leader_epoch, ..WaitPolicy::default() };
        let is_txn = matches!(request, DurableRequest::Txn(_));
        let writes = request.writes();
        let may_use_log = !matches!(request, DurableRequest::TryRead(_));
        let durable = Self { group, writes, may_use_log, is_txn, wait };
        let call = match request {
            DurableRequest::Write(batch) => Call::write(Op::Batch(batch)),
            // Without the log's time, a local read cannot tell which keys have expired. So the read is logged.
            DurableRequest::Read(batch) | DurableRequest::TryRead(batch) if !is_known => Call::write(Op::Batch(batch)),
            DurableRequest::Read(batch) | DurableRequest::TryRead(batch) => {
                // A script that writes nothing may check a lock, and so may `WATCH`. Neither must depend on a clock.
                let is_guarded = batch.read_set.is_some() || !batch.watches.is_empty();
                let consistency = if is_guarded { Consistency::Linearizable } else { Consistency::Leased };
                Call::read_with::<CacheStore>(Query::Batch { batch, now_ms }, consistency)
            }
            DurableRequest::AcquireLoan(failures) => {
                Call::read_local::<CacheStore>(Query::Loan(LoanControl::Acquire { failures }))
            }
            DurableRequest::ReleaseLoan(loan) => {
                Call::read_local::<CacheStore>(Query::Loan(LoanControl::Release(loan)))
            }
            DurableRequest::Catalog { known, linearizable } => {
                Call::read_with::<CacheStore>(Query::Catalog { known }, Consistency::linearizable_if(linearizable))
            }
            DurableRequest::Versions(db, keys) => Call::read::<CacheStore>(Query::Versions { db, keys }),
            DurableRequest::Step(step) => Call::write(Op::Step(step)),
            // Any linearizable read waits until this member has caught up. The content of the response is not used.
            DurableRequest::CatchUp => Call::read::<CacheStore>(Query::Ownership),
            DurableRequest::Confirm => Call::read_with::<CacheStore>(Query::Ownership, Consistency::Leased),
            DurableRequest::Stats => Call::read_local::<CacheStore>(Query::Stats),
            DurableRequest::Txn(call) => return (durable, call.into_call(group)),
            DurableRequest::InTerm(..) => unreachable!("a request has one term"),
        };
        (durable, call.in_group(group))
    }

    /// States that the request has the commands of only one connection, so that holding it back delays no other.
    ///
    /// A long pipeline arrives in short batches. Unless these wait for a slow state file, all clients must.
    pub fn set_unshared(&mut self) {
        if self.wait.pacing == Pacing::Never {
            self.wait.pacing = Pacing::IfCongested;
        }
    }

    /// Handles the result of the last call. Returns the request's result, or another call to make.
    ///
    /// # Panics
    /// If `result` belongs to a different call.
    pub fn answered(&self, result: Result<Reply, RequestError>) -> ControlFlow<DurableResult, Call> {
        if self.is_txn {
            return Break(DurableResult::Txn(Box::new(result.into())));
        }
        Break(match result.map(Reply::downcast) {
            // `NeedsLog` is a read that the replica cannot serve without a log entry. A `TryRead` then gets no
            // replies, and any other read is resent as a write.
            Ok(Some(CacheReply::NeedsLog(_))) if !self.may_use_log => DurableResult::Replies(crate::Replies::default()),
            Ok(Some(CacheReply::NeedsLog(batch))) => {
                return Continue(Call::write(Op::Batch(batch)).in_group(self.group));
            }
            Ok(Some(CacheReply::Replies(replies))) => DurableResult::Replies(replies),
            Ok(Some(CacheReply::Versions(versions))) => DurableResult::Versions(versions),
            Ok(Some(CacheReply::Stats(stats))) => DurableResult::Stats(stats),
            Ok(Some(CacheReply::Step(result))) => DurableResult::Step(result),
            Ok(Some(CacheReply::Loan(loan))) => DurableResult::Loan(loan),
            Ok(Some(CacheReply::LoanUnavailable)) => DurableResult::LoanUnavailable,
            Ok(Some(CacheReply::Catalog(version, encoded))) => DurableResult::Catalog(version, encoded),
            Ok(Some(CacheReply::Ownership(_) | CacheReply::Done)) => DurableResult::Step(StepResult::Done),
            Ok(other) => unreachable!("unexpected response {other:?}"),
            // The data group has another leader by now, or has moved away.
            Err(RequestError::NotLeader | RequestError::NotHosted(_)) if self.group != FIRST_GROUP => {
                DurableResult::NotRun
            }
            Err(error) if self.writes && is_in_doubt(&error) => DurableResult::Unknown,
            // For example, a required archive lags. Redis has this code for writes that it cannot persist.
            Err(RequestError::Exhausted(reason)) => DurableResult::Rejected(format!("MISCONF {reason}")),
            Err(error) => DurableResult::Rejected(error_text(&error)),
        })
    }
}

fn of_event(group: GroupId, event: cache::Event) -> Option<Input> {
    Some(match event {
        cache::Event::Changed(keys) => Input::DurableChanges(group, keys),
        cache::Event::Ready(keys) => Input::DurableReady(group, keys),
        cache::Event::Used(uses) => Input::DurableUses(group, uses),
        cache::Event::ChangeCount(count) => Input::ChangeCount(group, count),
        cache::Event::Installed if group == FIRST_GROUP => Input::DurableInstalled,
        // Only a follower installs a snapshot, and its clients use the leader.
        cache::Event::Installed => return None,
        cache::Event::Ownership(ownership) => Input::Ownership(group, ownership),
        cache::Event::Begin(epoch) => Input::Begin(group, epoch),
        cache::Event::Prepare(id, txn) => Input::Prepare(id, txn),
        cache::Event::Proposed(id) => Input::Proposed(id),
        cache::Event::Published(publications) => Input::Published(group, publications),
        cache::Event::Released => Input::DurableReleased(group),
        cache::Event::Abandon(id) => Input::Abandon(id),
    })
}

fn member(record: &MemberRecord) -> Member {
    let address = |number| {
        let (host, port) = record.addrs.as_ref()?.get(number)?.rsplit_once(':')?;
        Some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
    };
    let cluster_addr = address(CLUSTER_ADDRESS);
    let standalone_addr = address(STANDALONE_ADDRESS);
    Member { node: NodeId(record.disk), cluster_addr, standalone_addr }
}

/// Whether a write may have taken effect despite this error.
pub(crate) fn is_in_doubt(error: &RequestError) -> bool {
    matches!(error, RequestError::TimedOut | RequestError::Unknown | RequestError::Stopped | RequestError::Ended)
}

/// The Redis error for a request that had no effect.
///
/// Clients decide by the first word whether to retry. It is the one that Redis uses in the same situation, if any.
pub(crate) fn error_text(error: &RequestError) -> String {
    use RequestError::{
        Busy, Corrupt, Ended, NeverProposed, NoLeader, NoMemory, NoSpace, NotLeader, Stopped, TimedOut, Unknown,
    };
    match error {
        TimedOut | Unknown | NoLeader | NotLeader | NeverProposed | Stopped | Ended => LOADING.into(),
        Busy => "TRYAGAIN too many requests are waiting for the log".into(),
        NoSpace => "MISCONF too many disks of the cluster are full, or an operator has raised the NOSPACE alarm".into(),
        NoMemory => format!("OOM command not allowed when {error}"),
        Corrupt => "MISCONF the cache is unavailable while the CORRUPT alarm is active".into(),
        RequestError::TooLarge { .. } => format!("LIMIT {error}; raise --cache-request-size-max"),
        other => format!("REJECTED {other}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Batch;

    fn start(request: fn(Batch) -> DurableRequest) -> DurableCall {
        DurableCall::new(FIRST_GROUP, request(Batch::default()), 0, true).0
    }

    #[test]
    fn only_a_plain_read_may_use_the_lease() {
        let consistency = |batch| match DurableCall::new(FIRST_GROUP, DurableRequest::Read(batch), 0, true).1 {
            Call::Read { consistency, .. } => consistency,
            call => panic!("{call:?}"),
        };
        assert_eq!(consistency(Batch::default()), Consistency::Leased);
        let script = Batch { read_set: Some(Box::default()), ..Batch::default() };
        assert_eq!(consistency(script), Consistency::Linearizable);
        let watching = Batch { watches: vec![Default::default()], ..Batch::default() };
        assert_eq!(consistency(watching), Consistency::Linearizable);
    }

    #[test]
    fn a_lagging_archive_has_the_code_of_a_full_disk() {
        let call = start(DurableRequest::Write);
        let result = call.answered(Err(RequestError::Exhausted("the archive lags".into())));
        assert!(matches!(result, Break(DurableResult::Rejected(error)) if error == "MISCONF the archive lags"));
    }

    #[test]
    fn an_unknown_outcome_is_an_error_only_for_a_read() {
        for rejection in [RequestError::TimedOut, RequestError::Unknown, RequestError::Stopped, RequestError::Ended] {
            let write = start(DurableRequest::Write);
            let read = start(DurableRequest::Read);
            assert!(matches!(write.answered(Err(rejection.clone())), Break(DurableResult::Unknown)));
            assert!(matches!(read.answered(Err(rejection)), Break(DurableResult::Rejected(error)) if error == LOADING));
        }
    }
}
