//! The log of group 0, as one replica that all members share.

use triune_cache::internal::txn::{StepResult, Txn};
use triune_cache::internal::{Batch, Budget, ChangedKeys, ReadyKey};
use triune_cache::testing::server::{DurableRequest, DurableResult, Input};
use triune_cache::testing::{Durable, ReplyPolicy, Stamp};
use triune_transport::Nanos;

use crate::cluster::FIRST_GROUP;

#[derive(Default)]
pub(crate) struct Log {
    pub(crate) replica: Durable,
    pub(crate) entries: Vec<(Batch, Stamp)>,
    /// The number of requests that it has served.
    pub(crate) requests: usize,
    /// What the entries have done, until the cluster passes it to its members.
    pub(crate) events: Vec<Event>,
}

/// What every member's store reports to its server.
#[derive(Clone)]
pub(crate) enum Event {
    Changed(ChangedKeys),
    Ready(Option<Vec<ReadyKey>>),
}

impl Log {
    pub(crate) fn serve(&mut self, request: DurableRequest, now: Nanos) -> DurableResult {
        self.requests += 1;
        let stamp = self.next_stamp(now);
        let (replies, batch) = match request {
            DurableRequest::Write(batch) => (None, batch),
            DurableRequest::Read(batch) | DurableRequest::TryRead(batch) => {
                (self.replica.read(&batch, stamp.now_ms, &mut { Budget::UNLIMITED }), batch)
            }
            DurableRequest::AcquireLoan(_) => return DurableResult::Loan(self.replica.lend(1, None)),
            DurableRequest::Catalog { known, .. } => {
                let (version, encoded) = self.replica.catalog(known);
                return DurableResult::Catalog(version, encoded);
            }
            DurableRequest::Versions(db, keys) => {
                let version = |key| self.replica.keyspace().version(db, key, stamp.now_ms);
                return DurableResult::Versions(keys.iter().map(|key| &**key).map(version).collect());
            }
            _ => return DurableResult::Stats(Box::new(self.replica.keyspace().stats())),
        };
        DurableResult::Replies(replies.unwrap_or_else(|| {
            let replies = self.replica.apply(&batch, stamp, ReplyPolicy::Collect);
            self.report(batch.tracker);
            self.entries.push((batch, stamp));
            replies
        }))
    }

    /// Applies a transaction. Returns its results if its watches hold.
    pub(crate) fn commit(&mut self, txn: &Txn, now: Nanos) -> Option<Vec<StepResult>> {
        let stamp = self.next_stamp(now);
        let holds = self.replica.compares_hold(txn, stamp.now_ms);
        let results = self.replica.commit(txn, holds, stamp).unwrap();
        self.report(txn.tracker);
        holds.then_some(results)
    }

    /// The leader's active expiry.
    pub(crate) fn expire(&mut self, now: Nanos) {
        let stamp = self.next_stamp(now);
        self.replica.expire(stamp, usize::MAX);
        self.report(None);
    }

    fn next_stamp(&mut self, now: Nanos) -> Stamp {
        self.replica.reclaim();
        Stamp { now_ms: now.as_millis().max(self.replica.clock_ms()), seed: self.entries.len() as u64 + 1 }
    }

    fn report(&mut self, tracker: Option<u64>) {
        self.events.extend(self.replica.take_changes(tracker).map(Event::Changed));
        let ready = self.replica.take_ready();
        if ready.as_ref().is_none_or(|keys| !keys.is_empty()) {
            self.events.push(Event::Ready(ready));
        }
    }
}

impl From<Event> for Input {
    fn from(event: Event) -> Self {
        match event {
            Event::Changed(keys) => Self::DurableChanges(FIRST_GROUP, keys),
            Event::Ready(keys) => Self::DurableReady(FIRST_GROUP, keys),
        }
    }
}
