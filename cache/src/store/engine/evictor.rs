//! Decides when the leader logs an eviction of durable keys, or its policy.

use triune_transport::Nanos;

use super::op::Op;
use crate::Policy;
use crate::store::durable::Durable;

#[derive(Debug)]
pub(super) struct Evictor {
    /// This member's setting. The leader's is logged.
    policy: Policy,
    /// The group's part of `maxmemory` as the latest write has stated it, or 0 for no limit.
    pub(super) bytes_max: u64,
    /// Set while a proposal is in flight.
    pub(super) retry_at: Option<Nanos>,
    is_fruitless: bool,
}

impl Evictor {
    pub(super) const fn new(policy: Policy, bytes_max: u64) -> Self {
        Self { policy, bytes_max, retry_at: None, is_fruitless: false }
    }

    pub(super) fn next_tick(&self, durable: &Durable) -> Option<Nanos> {
        durable.needs_eviction(self.policy, self.bytes_max).then(|| self.retry_at.unwrap_or(Nanos::ZERO))
    }

    pub(super) fn tick(&mut self, now: Nanos, durable: &mut Durable) -> Option<Op> {
        self.next_tick(durable).filter(|due| *due <= now)?;
        let eviction = durable.plan_eviction(self.policy, self.bytes_max);
        // While slots move, the only keys may belong to another group.
        self.is_fruitless = eviction.is_empty() && durable.policy() == self.policy;
        self.retry_at = Some(now.after(RETRY_AFTER));
        Some(Op::Evict(eviction))
    }

    pub(super) fn applied(&mut self, op: &Op) {
        match op {
            Op::Evict(_) if !self.is_fruitless => self.retry_at = None,
            Op::Txn(txn) if txn.adds_data() => self.bytes_max = txn.bytes_max,
            Op::Batch(batch) => self.bytes_max = batch.memory_limit().unwrap_or(self.bytes_max),
            _ => {}
        }
    }
}

const RETRY_AFTER: Nanos = Nanos::from_secs(1);
