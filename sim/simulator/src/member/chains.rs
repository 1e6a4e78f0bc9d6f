//! A client whose writes each refer to their predecessor, as pipelined Kafka produce requests do, and the checker of
//! their order.
//!
//! A chain grows at one member for as long as its last write has no response. Each write increments one counter.
//!
//! 1. The results of a chain ascend.
//! 2. No write succeeds behind one that was never applied, or whose outcome is unknown.

use triune_cache::internal::Batch;
use triune_cache::internal::store::{CacheReply, Op};
use triune_member::api::{Call, FIRST_GROUP, RequestError, RequestId};
use triune_member::store::Ops;
use triune_sim::Counters;

use crate::member::typed::Reply;

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 2] = ["write followed another", "chain of writes broken"];

#[derive(Default)]
pub struct ChainClient {
    member: usize,
    /// The writes of the current chain, each with its result once that has arrived.
    writes: Vec<(RequestId, Option<Result<Reply, RequestError>>)>,
}

impl ChainClient {
    /// Returns the next write and its member. A new chain begins at `any_member`.
    pub fn call(&mut self, id: RequestId, any_member: usize) -> Option<(usize, Call)> {
        let batch = Batch { db: 8, commands: "INCR chain\n".into(), revision: Batch::REVISION, ..Batch::default() };
        let (group, ops) = (FIRST_GROUP, Ops::One(Op::Batch(batch).into()));
        let call = match self.writes.last() {
            None => {
                self.member = any_member;
                Call::Write { group, ops }
            }
            Some((previous, None)) if self.writes.len() < WRITES_MAX => {
                Call::WriteAfter { previous: *previous, group, ops }
            }
            Some(_) => return None,
        };
        self.writes.push((id, None));
        Some((self.member, call))
    }

    pub fn waits_for(&self, id: RequestId) -> bool {
        self.writes.iter().any(|(own, _)| *own == id)
    }

    pub fn is_idle(&self) -> bool {
        self.writes.is_empty()
    }

    pub fn member_stopped(&mut self, member: usize) {
        if member == self.member {
            self.writes.clear();
        }
    }

    pub fn answered(
        &mut self,
        id: RequestId,
        result: Result<Reply, RequestError>,
        counters: &mut Counters,
    ) -> Result<(), String> {
        self.writes.iter_mut().find(|(own, _)| *own == id).expect("the caller checked").1 = Some(result);
        if self.writes.iter().any(|(_, result)| result.is_none()) {
            return Ok(());
        }
        let results: Vec<_> = self.writes.drain(..).filter_map(|(_, result)| result).collect();
        check(&results, counters).map_err(|what| format!("chain: {what}: {results:?}"))
    }
}

fn check(results: &[Result<Reply, RequestError>], counters: &mut Counters) -> Result<(), &'static str> {
    use RequestError::{Busy, Ended, NeverProposed, TimedOut, Unknown};

    let broken_at = results.iter().position(|it| matches!(it, Err(Busy | Ended | NeverProposed | TimedOut | Unknown)));
    if let Some(at) = broken_at {
        // Only a write with a successor tests the rule.
        if at + 1 < results.len() {
            counters.hit("chain of writes broken");
        }
        if results[at..].iter().any(Result::is_ok) {
            return Err("a write has succeeded without its predecessor");
        }
    }
    // A write has no number if its key is locked, or its slot has moved.
    let number = |result: &Result<Reply, RequestError>| {
        let Ok(Reply::Cache(CacheReply::Replies(replies))) = result else { return None };
        str::from_utf8(&replies.bytes).ok()?.strip_prefix(':')?.trim_end().parse::<u64>().ok()
    };
    let numbers: Vec<_> = results.iter().filter_map(number).collect();
    if numbers.len() > 1 {
        counters.hit("write followed another");
    }
    if numbers.is_sorted_by(|a, b| a < b) { Ok(()) } else { Err("a write has overtaken its predecessor") }
}

const WRITES_MAX: usize = 8;
