//! This group's part in `maxmemory`, which limits the keys of all groups on a member.
//!
//! The leader reports the size of its keys and the rank of those that it would evict next. From all such reports the
//! member computes an allowance for each group: see `triune_member::limits::footprint`. The leader writes the bound into
//! each entry, so the replicas decide alike, and evicts when it is the group's turn.
//!
//! During a move, the source and the target both have the moving keys. Only the source counts them until the move has
//! ended. Otherwise the copy would make a member reject writes, or evict. So a member that has only the target does not
//! count them yet, and no member does between the source's deletion and the end of the move.

use std::collections::VecDeque;

use triune_member::api::FIRST_GROUP;
use triune_member::limits::footprint::{Allowance, Footprint};
use triune_member::store::Groups;
use triune_transport::Nanos;

use super::{CacheStore, Op};
use crate::Policy;
use crate::model::keyspace::Keyspace;

/// What a replica knows beyond its own keys. None of it is replicated.
#[derive(Debug, Default)]
pub(super) struct SharedLimit {
    pub(super) allowance: Allowance,
    /// The number of moves that have ended, as far as this group needs to know.
    ended_moves: u64,
    pub(super) ranker: Ranker,
}

/// Keeps the rank of a leader's next victims up to date.
#[derive(Debug, Default)]
pub(super) struct Ranker {
    /// The rank and its policy, or `None` if no key can be evicted.
    rank: Option<(u64, Policy)>,
    /// When the rank must be computed again, and what the keyspace was like the last time.
    pub(super) due_at: Nanos,
    ranked_bytes: u64,
    had_victims: bool,
    /// Recent values of the keyspace's count of changes, each with its log time. They tell when a version was written.
    write_times: VecDeque<(u64, u64)>,
    /// The keyspace's time, and since when it has had that value. It stands still while a group is idle.
    clock: (u64, Nanos),
}

impl Ranker {
    /// Call it after each turn of a leader. `clock_ms` is the time of the last entry.
    pub(super) fn review(&mut self, now: Nanos, keyspace: &Keyspace, clock_ms: u64) {
        if !keyspace.policy().evicts() {
            self.rank = None;
            return;
        }
        self.record_writes(keyspace.change_count(), clock_ms);
        let known_ms = clock_ms.max(keyspace.last_use_ms());
        if known_ms != self.clock.0 {
            self.clock = (known_ms, now);
        }

        let has_victims = keyspace.has_victims();
        let has_changed =
            keyspace.used_bytes().abs_diff(self.ranked_bytes) > CHANGE_BYTES_MIN.max(self.ranked_bytes / 8);
        if now < self.due_at && has_victims == self.had_victims && !has_changed {
            return;
        }
        self.due_at = now.after(RANK_EVERY);
        self.ranked_bytes = keyspace.used_bytes();
        self.had_victims = has_victims;
        let now_ms = known_ms + now.since(self.clock.1).0 / 1_000_000;
        let written_ms = |version| {
            let position = self.write_times.partition_point(|(count, _)| *count < version);
            self.write_times.get(position).map_or(clock_ms, |(_, at_ms)| *at_ms)
        };
        self.rank = keyspace.eviction_rank(now_ms, written_ms).map(|rank| (rank, keyspace.policy()));
    }

    fn record_writes(&mut self, count: u64, clock_ms: u64) {
        let is_due = |&(last, at_ms): &(u64, u64)| count > last && clock_ms >= at_ms + WRITE_TIME_STEP_MS;
        if self.write_times.back().is_none_or(is_due) {
            if self.write_times.len() == WRITE_TIMES_MAX {
                self.write_times.pop_front();
            }
            self.write_times.push_back((count, clock_ms));
        }
    }
}

impl CacheStore {
    /// Returns `None` for a data group that has never taken part in a move.
    pub(super) fn own_footprint(&self) -> Option<Footprint> {
        if self.group != FIRST_GROUP && self.durable.ownership().layout.version == 0 {
            return None;
        }
        let stats = self.stats();
        let bytes = stats.used_bytes.saturating_sub(self.copied_bytes());
        // Without a rank, nothing can be evicted yet. The default policy is `noeviction`, so all bytes count as pinned.
        let (eviction_rank, policy) = self.shared_limit.ranker.rank.unwrap_or_default();
        let evictable_bytes = bytes.min(stats.used_bytes - policy.pinned_bytes(&stats));
        Some(Footprint { bytes, evictable_bytes, eviction_rank })
    }

    /// Adds the group's bound to an operation that the leader is about to propose.
    pub(super) fn with_bound(&self, mut op: Op) -> Op {
        match &mut op {
            // Scripts have checked the bound while they ran.
            Op::Batch(batch) if batch.read_set.is_none() => batch.group_bytes_max = self.bound(),
            Op::Txn(txn) => txn.group_bytes_max = self.bound(),
            _ => {}
        }
        op
    }

    /// The size above which the keyspace rejects new data, or `None` if the limit of each write's sender applies.
    pub(super) fn bound(&self) -> Option<u64> {
        let copied_bytes = self.copied_bytes();
        let stated = Some(self.evictor.bytes_max).filter(|bytes| *bytes > 0 && copied_bytes > 0);
        // 0 would mean no limit.
        self.shared_limit.allowance.bytes_max.or(stated).map(|bytes| bytes.saturating_add(copied_bytes).max(1))
    }

    /// The size above which the leader evicts, or 0 if it does not.
    pub(super) fn eviction_threshold(&self) -> u64 {
        let bytes = match self.shared_limit.allowance {
            Allowance { bytes_max: Some(_), evict_to_bytes } => evict_to_bytes,
            _ => Some(self.evictor.bytes_max).filter(|bytes| *bytes > 0),
        };
        bytes.map_or(0, |bytes| bytes.saturating_add(self.copied_bytes()).max(1))
    }

    /// The memory of the keys that this group has imported and their source still counts.
    pub(super) fn copied_bytes(&self) -> u64 {
        let has_ended = self.durable.ownership().layout.move_number() < self.shared_limit.ended_moves;
        if has_ended { 0 } else { self.durable.imported_bytes() }
    }

    /// Notifies the target of a move once that has ended. Only group 0 logs the end.
    pub(super) fn follow_moves(groups: &mut impl Groups<Self>) {
        let ended_moves = groups.get(FIRST_GROUP).map_or(0, |first| first.durable.ownership().layout.move_number());
        if ended_moves == 0 {
            return;
        }
        let is_behind =
            |store: &Self| store.copied_bytes() > 0 && store.durable.ownership().layout.move_number() < ended_moves;
        let targets = groups.hosted_data_groups().filter(|group| groups.get(*group).is_some_and(is_behind));
        for group in Vec::from_iter(targets) {
            groups.update(group, |store, _| store.shared_limit.ended_moves = ended_moves);
        }
    }
}

const RANK_EVERY: Nanos = Nanos::from_millis(250);
/// A smaller change in size does not bring the next ranking forward.
const CHANGE_BYTES_MIN: u64 = 64 << 10;
/// Together they cover more than a tick of the keys' access times, within which only writes can be told apart.
const WRITE_TIME_STEP_MS: u64 = 40;
const WRITE_TIMES_MAX: usize = 256;
