//! Decides when the leader logs an eviction of keys, or its policy.
//!
//! Replicas never evict by themselves, because they would choose different keys. The leader picks the keys and proposes
//! an [`Op::Evict`], one at a time, while its replica is above a threshold or has another policy than this member's.
//! The threshold is the limit, unless the group shares that with others: see `footprint.rs`.
//!
//! `leader.rs` calls `tick`, and the store passes every applied operation to `applied`.
//!
//! A follower serves reads that the leader does not see, so it reports their keys:
//!
//! ```text
//! follower: take_report ─ Event::Used ─▶ service ─ link ─▶ service ─ Input::Used ─▶ leader: on_report, record_reports
//! ```

use std::mem;

use triune_transport::Nanos;

use super::op::Op;
use crate::Policy;
use crate::model::keyspace::KeyUses;
use crate::store::durable::Durable;

#[derive(Debug)]
pub(super) struct Evictor {
    /// The policy in this member's settings. The replicas follow that of the leader, which logs it.
    pub(super) policy: Policy,
    /// `maxmemory` as the latest write or `CONFIG SET` has stated it, or 0 for no limit.
    pub(super) bytes_max: u64,
    /// Set while a proposal is in flight, or after one that found no key. No other is made before this time.
    pub(super) retry_at: Option<Nanos>,
    /// Whether the last proposal neither named a key nor changed the policy. Retrying it immediately would only fill
    /// the log.
    was_no_op: bool,
    /// A leader counts its own reads, and reports none.
    pub(super) is_leader: bool,
    /// The earliest time for this replica's next report.
    report_at: Nanos,
    /// The followers' reports that wait while another thread has the keyspace.
    reported: KeyUses,
}

impl Evictor {
    pub(super) fn new(policy: Policy, bytes_max: u64) -> Self {
        let reported = KeyUses::default();
        Self { policy, bytes_max, retry_at: None, was_no_op: false, is_leader: false, report_at: Nanos::ZERO, reported }
    }

    pub(super) fn next_tick(&self, durable: &Durable, threshold: u64) -> Option<Nanos> {
        // `Nanos::ZERO` means immediately.
        durable.needs_eviction(self.policy, threshold).then(|| self.retry_at.unwrap_or(Nanos::ZERO))
    }

    /// Returns the operation to propose, if one is due.
    pub(super) fn tick(&mut self, now: Nanos, durable: &mut Durable, threshold: u64) -> Option<Op> {
        if now < self.next_tick(durable, threshold)? {
            return None;
        }
        let eviction = durable.plan_eviction(self.policy, threshold);
        // There may be no victim although memory is full: while slots move, all keys here may belong to another group.
        self.was_no_op = eviction.is_empty() && durable.policy() == self.policy;
        self.retry_at = Some(now.after(RETRY_AFTER));
        Some(Op::Evict(eviction))
    }

    /// Follows the log: an eviction allows the next one, and a write states the memory limit.
    pub(super) fn applied(&mut self, op: &Op) {
        match op {
            Op::Evict(_) if !self.was_no_op => self.retry_at = None,
            Op::Txn(txn) if txn.adds_data() => self.bytes_max = txn.bytes_max,
            Op::Batch(batch) => self.bytes_max = batch.memory_limit().unwrap_or(self.bytes_max),
            _ => {}
        }
    }

    pub(super) fn next_report(&self, durable: &Durable) -> Option<Nanos> {
        (!self.is_leader && durable.keyspace().has_unreported_uses()).then_some(self.report_at)
    }

    /// Returns the keys that this replica has served, if a report is due.
    pub(super) fn take_report(&mut self, now: Nanos, durable: &mut Durable) -> Option<KeyUses> {
        if now < self.next_report(durable)? {
            return None;
        }
        self.report_at = now.after(REPORT_INTERVAL);
        durable.take_uses()
    }

    pub(super) fn on_report(&mut self, uses: KeyUses) {
        self.reported.merge(uses);
    }

    /// Call it only while `durable` has the keyspace.
    pub(super) fn record_reports(&mut self, durable: &mut Durable) {
        durable.record_uses(mem::take(&mut self.reported));
    }
}

const REPORT_INTERVAL: Nanos = Nanos::from_millis(20);

const RETRY_AFTER: Nanos = Nanos::from_secs(1);
