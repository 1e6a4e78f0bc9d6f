//! Sends durable-class requests to the member, and translates its refusals into Redis errors.

use std::sync::Arc;

use triune_member::Bridge;
use triune_member::api::{Call, Refusal};
use triune_member::store::Ops;
use triune_transport::GroupId;

use crate::partition::StepResult;
use crate::server::{DurableRequest, DurableResult};
use crate::store::{Answer, CacheStore, Op, Query};

pub(super) async fn call(bridge: Arc<Bridge>, group: GroupId, request: DurableRequest) -> DurableResult {
    let (is_known, now_ms) = (bridge.clock.known().is_some(), bridge.clock.now().log_ms);
    let writes = matches!(request, DurableRequest::Write(_) | DurableRequest::Step(_));
    let write = |op: Op| Call::Write { group, ops: Ops::One(op.into()) };
    let read = |query: Query, linearizable| Call::Read {
        group,
        query: triune_member::store::Query::new::<CacheStore>(query),
        linearizable,
    };
    let mut call = match request {
        DurableRequest::Write(batch) => write(Op::Batch(batch)),
        // Only the log can tell which keys have expired.
        DurableRequest::Read(batch) if !is_known => write(Op::Batch(batch)),
        DurableRequest::Read(batch) => read(Query::Batch { batch, now_ms }, true),
        DurableRequest::Peek(batch) => read(Query::Batch { batch, now_ms }, false),
        DurableRequest::Versions(db, keys) => read(Query::Versions { db, keys }, true),
        DurableRequest::Step(step) => write(Op::Step(step)),
        DurableRequest::CatchUp => read(Query::Ownership, true),
        DurableRequest::Stats => read(Query::Stats, false),
    };
    loop {
        call = match bridge.call(call, None, false).await.map(|(_, reply)| reply.answer()) {
            Ok(Some(Answer::NeedsLog(batch))) => write(Op::Batch(batch)),
            Ok(Some(Answer::Replies(replies))) => return DurableResult::Replies(replies),
            Ok(Some(Answer::Versions(versions))) => return DurableResult::Versions(versions),
            Ok(Some(Answer::Stats(stats))) => return DurableResult::Stats(stats),
            Ok(Some(Answer::Step(result))) => return DurableResult::Step(result),
            Ok(Some(Answer::Ownership(_))) => return DurableResult::Step(StepResult::Done),
            Ok(other) => unreachable!("the cache answered {other:?}"),
            Err(error) => {
                return error_text(&error.refusal, writes).map_or(DurableResult::Unknown, DurableResult::Refused);
            }
        };
    }
}

/// Clients decide by the first word whether to retry. Each is the one that Redis uses in the same situation.
/// Returns `None` if a write may have taken effect.
pub(super) fn error_text(refusal: &Refusal, writes: bool) -> Option<String> {
    use Refusal::{Busy, Corrupt, NeverProposed, NoLeader, NoSpace, NotLeader, Stopped, TimedOut, Unknown};
    Some(match refusal {
        TimedOut | Unknown | Stopped if writes => return None,
        TimedOut | Unknown | NoLeader | NotLeader | NeverProposed | Stopped => {
            "LOADING Redis is loading the dataset in memory".into()
        }
        Busy => "TRYAGAIN too many requests are waiting for the log".into(),
        NoSpace => "MISCONF too many disks of the cluster are full, or an operator has raised the NOSPACE alarm".into(),
        Corrupt => "MISCONF durable databases are unavailable while the CORRUPT alarm is active".into(),
        other => format!("ERR {other}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_is_an_error_only_for_a_read() {
        for refusal in [Refusal::TimedOut, Refusal::Unknown, Refusal::Stopped] {
            assert!(error_text(&refusal, true).is_none());
            assert!(error_text(&refusal, false).is_some());
        }
    }
}
