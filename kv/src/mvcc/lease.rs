//! Leases: a replicated table of leases and their keys, and the leader's clock for their expiry.
//!
//! Only log entries change the table, so it is equal on every member. Only the leader tracks time. It expires a lease
//! by proposing a revoke. A new leader restarts every lease with its full or checkpointed time, because it cannot know
//! about recent renewals.
//!
//! A checkpoint is a log entry with a lease's remaining TTL. Without it, frequent elections would keep a long lease
//! alive forever.
//!
//! A large deletion leaves stale keys in the table, and each member removes them later at its own pace. The index
//! records the lease of each key, so a lease's key is stale exactly if the index does not record that lease. No result
//! may depend on stale keys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use bytes::Bytes;
use triune_storage::Index;
use triune_transport::Nanos;

use super::budget::{Budget, cost};
use super::error::LeaseGrantError;
use super::index::KeyIndex;
use super::op::LeaseId;

/// A lease, as every member sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// Unique among the live leases.
    pub id: LeaseId,
    /// The granted TTL in seconds.
    pub ttl_s: i64,
    /// Seconds left at the last checkpoint; 0 if there is none.
    pub remaining_s: i64,
    /// The log index of the grant, which distinguishes leases that reuse an id. 0 if it was imported from etcd.
    pub granted: u64,
    /// The keys attached to it, and stale ones.
    pub keys: BTreeSet<Bytes>,
}

impl Lease {
    /// Whether this lease was created by log entry `granted`. 0 matches any lease.
    pub(crate) const fn is_of(&self, granted: u64) -> bool {
        granted == 0 || self.granted == granted
    }

    /// The TTL with which a new leader restarts it.
    fn full(&self) -> Nanos {
        let seconds = if self.remaining_s > 0 { self.remaining_s } else { self.ttl_s };
        Nanos::from_secs(u64::try_from(seconds).unwrap_or(0))
    }
}

/// All leases.
#[derive(Clone, Debug, Default)]
pub struct LeaseTable {
    leases: BTreeMap<LeaseId, Lease>,
    /// Changed since the last flush.
    dirty: BTreeSet<LeaseId>,
    /// Where the live leases have stale keys.
    stale: VecDeque<DeletedKeys>,
    /// The stale keys of revoked leases. Freeing a million in one step would take too long.
    revoked: Vec<BTreeSet<Bytes>>,
}

/// A range in which keys of some leases were deleted. It is short enough for one slice.
#[derive(Clone, Debug)]
pub(super) struct DeletedKeys {
    pub(super) range: RangeInclusive<Bytes>,
    /// The leases of the deleted keys, in any order and possibly repeated.
    pub(super) leases: Vec<LeaseId>,
}

impl LeaseTable {
    /// The lease with this ID.
    #[must_use]
    pub(crate) fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(&id)
    }

    /// All leases, ordered by ID.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Lease> {
        self.leases.values()
    }

    /// The number of leases.
    #[must_use]
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Whether the table is empty.
    #[must_use]
    #[cfg(feature = "testing")]
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    pub(crate) fn grant(&mut self, id: LeaseId, ttl_s: i64, granted: Index) -> Result<(), LeaseGrantError> {
        if id == 0 {
            return Err(LeaseGrantError::LeaseNotFound);
        }
        if ttl_s > LEASE_TTL_MAX_S {
            return Err(LeaseGrantError::LeaseTtlTooLarge { max: LEASE_TTL_MAX_S });
        }
        if self.leases.contains_key(&id) {
            return Err(LeaseGrantError::LeaseExists);
        }
        self.dirty.insert(id);
        self.restore(id, ttl_s, 0, granted.0);
        Ok(())
    }

    /// Restores a lease from disk.
    pub(crate) fn restore(&mut self, id: LeaseId, ttl_s: i64, remaining_s: i64, granted: u64) {
        self.leases.insert(id, Lease { id, ttl_s, remaining_s, granted, keys: BTreeSet::new() });
    }

    /// Removes a lease whose keys are deleted.
    pub(crate) fn remove(&mut self, id: LeaseId) {
        let lease = self.leases.remove(&id).expect("only a lease that exists is revoked");
        if !lease.keys.is_empty() {
            self.revoked.push(lease.keys);
        }
        self.dirty.insert(id);
    }

    /// Records a checkpoint. Returns whether the lease exists.
    pub(crate) fn checkpoint(&mut self, id: LeaseId, remaining_s: i64, granted: u64) -> bool {
        let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.is_of(granted)) else { return false };
        lease.remaining_s = remaining_s.clamp(0, lease.ttl_s.max(0));
        self.dirty.insert(id);
        true
    }

    /// Moves `key` from the lease `old` to the lease `new`. 0 means no lease.
    pub(crate) fn attach(&mut self, key: &[u8], old: LeaseId, new: LeaseId) {
        if old == new {
            return;
        }
        if let Some(old) = self.leases.get_mut(&old) {
            old.keys.remove(key);
        }
        if let Some(new) = self.leases.get_mut(&new) {
            // A copy: the key may be a slice of a large request.
            new.keys.insert(Bytes::copy_from_slice(key));
        }
    }

    /// Removes deleted keys from their leases, except those that a put has attached again.
    pub(super) fn detach(&mut self, mut deleted: DeletedKeys, index: &KeyIndex, budget: &mut Budget) {
        deleted.leases.sort_unstable();
        deleted.leases.dedup();
        for id in deleted.leases {
            budget.spend(cost::TREE);
            // The lease may have been revoked since the deletion.
            let Some(lease) = self.leases.get_mut(&id) else { continue };
            let is_stale = |key: &Bytes| {
                budget.spend(cost::TREE);
                index.lease_of(key) != id
            };
            lease.keys.extract_if(deleted.range.clone(), is_stale).for_each(drop);
        }
    }

    /// Leaves deleted keys to [`Self::remove_stale`].
    pub(super) fn detach_later(&mut self, deleted: DeletedKeys) {
        self.stale.push_back(deleted);
    }

    /// Whether [`Self::remove_stale`] has work.
    pub(crate) fn has_stale(&self) -> bool {
        !self.stale.is_empty() || !self.revoked.is_empty()
    }

    /// Removes as many stale keys as `budget` allows.
    pub(super) fn remove_stale(&mut self, index: &KeyIndex, budget: &mut Budget) {
        while !budget.is_spent()
            && let Some(deleted) = self.stale.pop_front()
        {
            self.detach(deleted, index, budget);
        }
        while !budget.is_spent()
            && let Some(keys) = self.revoked.last_mut()
        {
            budget.spend(cost::TREE);
            if keys.pop_first().is_none() {
                self.revoked.pop();
            }
        }
    }

    pub(crate) fn take_dirty(&mut self) -> BTreeSet<LeaseId> {
        std::mem::take(&mut self.dirty)
    }

    pub(crate) fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }
}

/// The result of a keep-alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// The TTL restarts. If `checkpointed` is set, propose a checkpoint of 0 to clear the outdated one.
    Renewed {
        /// The granted TTL in seconds, which is returned to the client.
        ttl_s: i64,
        /// Whether a checkpoint is to be cleared.
        checkpointed: bool,
    },
    /// The lease expired and is being revoked. Wait for that, then respond as for `NotFound`.
    Expired,
    /// The lease does not exist. Respond with a TTL of 0.
    NotFound,
    /// This member is not the leader. Forward the request.
    NotLeader,
}

/// Tracks lease expiry on the leader. Its times are local, and never compared between members.
///
/// ```text
///            promote                       deadline passed            revoke applied
/// demoted ───────────▶ ticking ──────────────────────────▶ expired ──────────────────▶ gone
///    ▲                   │ ▲ renew                            │ offered again after RETRY
///    └───────────────────┘ └─────────────────────────────────┘ (never renewed)
///         demote
/// ```
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaseClock {
    leading: bool,
    timers: BTreeMap<LeaseId, Timer>,
    /// The entries of `timers`, ordered by due time.
    queue: BTreeSet<(Nanos, LeaseId)>,
}

#[derive(Clone, Copy, Debug)]
struct Timer {
    ttl_s: i64,
    deadline: Nanos,
    /// The next checkpoint, expiry or retry.
    due: Nanos,
    /// Whether the lease was returned for revocation. It can no longer be renewed.
    expired: bool,
    /// Whether the log has a checkpoint of this lease, which the next renewal must clear.
    checkpointed: bool,
}

impl LeaseClock {
    /// Creates a stopped clock, as on a follower.
    #[must_use]
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Starts the clock on a new leader. Each lease gets its TTL plus `extend`, the election timeout during which
    /// renewal was impossible. At most 750 leases expire per second.
    pub(crate) fn promote(&mut self, now: Nanos, table: &LeaseTable, extend: Nanos) {
        self.demote();
        self.leading = true;

        let mut by_deadline: Vec<(Nanos, &Lease)> =
            table.iter().map(|lease| (now.after(extend).after(lease.full()), lease)).collect();
        by_deadline.sort_by_key(|(deadline, lease)| (*deadline, lease.id));

        let second = Nanos::from_secs(1);
        // The second that is being filled, and the expiries in it. A full one pushes what follows into the next.
        let mut window_start = Nanos::ZERO;
        let mut expiries = 0;
        for (deadline, lease) in by_deadline {
            if deadline >= window_start.after(second) {
                window_start = deadline;
                expiries = 0;
            } else if expiries == LEASE_EXPIRIES_PER_S_MAX {
                window_start = window_start.after(second);
                expiries = 0;
            }
            expiries += 1;
            self.insert(lease.id, Timer::starting(lease.ttl_s, deadline.max(window_start), lease.remaining_s > 0));
        }
    }

    /// Stops the clock when leadership is lost.
    pub(crate) fn demote(&mut self) {
        *self = Self::default();
    }

    /// Whether this member tracks expiry.
    #[cfg(test)]
    const fn is_leading(&self) -> bool {
        self.leading
    }

    /// Extends every deadline by `span`, a time in which this member could not accept renewals. Costs O(leases).
    pub(crate) fn extend_all(&mut self, span: Nanos) {
        for timer in self.timers.values_mut().filter(|timer| !timer.expired) {
            timer.deadline = timer.deadline.after(span);
            timer.due = timer.due.after(span);
        }
        self.queue = self.timers.iter().map(|(id, timer)| (timer.due, *id)).collect();
    }

    /// Starts tracking a lease after its grant is applied.
    pub(crate) fn granted(&mut self, now: Nanos, id: LeaseId, ttl_s: i64) {
        if self.leading {
            self.insert(id, Timer::starting(ttl_s, now.after(seconds(ttl_s)), false));
        }
    }

    /// Stops tracking a lease after its revoke is applied.
    pub(crate) fn revoked(&mut self, id: LeaseId) {
        self.remove(id);
    }

    /// Restarts the TTL of a lease for a keep-alive. The caller has just confirmed this member's leadership.
    pub(crate) fn renew(&mut self, now: Nanos, id: LeaseId) -> Renewal {
        if !self.leading {
            return Renewal::NotLeader;
        }
        let Some(timer) = self.timers.get(&id).copied() else { return Renewal::NotFound };
        if timer.expired || timer.deadline <= now {
            return Renewal::Expired;
        }
        self.insert(id, Timer::starting(timer.ttl_s, now.after(seconds(timer.ttl_s)), false));
        Renewal::Renewed { ttl_s: timer.ttl_s, checkpointed: timer.checkpointed }
    }

    /// The time left; `None` for an unknown lease, zero for an expired one.
    #[must_use]
    pub(crate) fn remaining(&self, now: Nanos, id: LeaseId) -> Option<Nanos> {
        self.timers.get(&id).map(|timer| timer.deadline.since(now))
    }

    /// All leases in order of expiry, as etcd lists them.
    #[cfg(test)]
    fn by_deadline(&self) -> Vec<LeaseId> {
        let mut ids: Vec<_> = self.timers.iter().map(|(id, timer)| (timer.deadline, *id)).collect();
        ids.sort_unstable();
        ids.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns up to `max` expired leases to revoke. Each is returned again after 3 s, in case its
    /// proposal was lost.
    pub(crate) fn expired(&mut self, now: Nanos, max: usize) -> Vec<LeaseId> {
        let mut ids = Vec::new();
        while ids.len() < max
            && let Some(id) = self.next_due(now)
        {
            let Some(mut timer) = self.timers.get(&id).copied() else { break };
            if timer.deadline > now {
                // The caller skipped [`LeaseClock::checkpoints`], so the next event is the expiry.
                timer.due = timer.deadline;
            } else {
                timer.expired = true;
                timer.due = now.after(REVOKE_RETRY);
                ids.push(id);
            }
            self.insert(id, timer);
        }
        ids
    }

    /// Up to `max` leases whose remaining time is to be recorded, with the seconds. Call before
    /// [`LeaseClock::expired`]. Only leases longer than five minutes get checkpoints.
    pub(crate) fn checkpoints(&mut self, now: Nanos, max: usize) -> Vec<(LeaseId, i64)> {
        let due: Vec<LeaseId> = self
            .queue
            .iter()
            .take_while(|(due, _)| *due <= now)
            .map(|(_, id)| *id)
            .filter(|id| self.timers.get(id).is_some_and(|timer| timer.deadline > now))
            .take(max)
            .collect();
        let mut found = Vec::new();
        for id in due {
            let Some(mut timer) = self.timers.get(&id).copied() else { continue };
            let left = timer.deadline.since(now);
            timer.checkpointed = true;
            timer.due = Timer::next_due(now, timer.deadline);
            self.insert(id, timer);
            found.push((id, i64::try_from(left.as_millis().div_ceil(1000)).unwrap_or(i64::MAX)));
        }
        found
    }

    /// When [`LeaseClock::checkpoints`] or [`LeaseClock::expired`] next has work.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Nanos> {
        self.queue.first().map(|(due, _)| *due)
    }

    fn next_due(&self, now: Nanos) -> Option<LeaseId> {
        self.queue.first().filter(|(due, _)| *due <= now).map(|(_, id)| *id)
    }

    fn insert(&mut self, id: LeaseId, timer: Timer) {
        self.remove(id);
        self.queue.insert((timer.due, id));
        self.timers.insert(id, timer);
        debug_assert_eq!(self.queue.len(), self.timers.len());
    }

    fn remove(&mut self, id: LeaseId) {
        if let Some(timer) = self.timers.remove(&id) {
            assert!(self.queue.remove(&(timer.due, id)), "each timer is queued");
        }
    }
}

impl Timer {
    /// A timer that expires at `deadline`. Its first checkpoint is due one interval after the start of its time to
    /// live.
    fn starting(ttl_s: i64, deadline: Nanos, checkpointed: bool) -> Self {
        let from = deadline.since(seconds(ttl_s));
        Self { ttl_s, deadline, due: Self::next_due(from, deadline), expired: false, checkpointed }
    }

    fn next_due(now: Nanos, deadline: Nanos) -> Nanos {
        let checkpoint = now.after(CHECKPOINT_INTERVAL);
        if checkpoint < deadline { checkpoint } else { deadline }
    }
}

fn seconds(ttl_s: i64) -> Nanos {
    Nanos::from_secs(u64::try_from(ttl_s).unwrap_or(0))
}

/// The maximum lease TTL, as in etcd.
pub(crate) const LEASE_TTL_MAX_S: i64 = 9_000_000_000;
/// The limit on expiries per second after a leader change. etcd uses ¾ of 1,000.
pub(crate) const LEASE_EXPIRIES_PER_S_MAX: usize = 750;
/// The time after which a revoke that did not apply is proposed again.
pub(crate) const REVOKE_RETRY: Nanos = Nanos::from_secs(3);
/// How often a long lease's remaining time is recorded; etcd's five minutes.
pub(crate) const CHECKPOINT_INTERVAL: Nanos = Nanos::from_secs(300);

#[cfg(test)]
mod tests {
    use super::*;

    fn at(s: u64) -> Nanos {
        Nanos::from_secs(s)
    }

    fn table(ttls: &[(LeaseId, i64)]) -> LeaseTable {
        let mut table = LeaseTable::default();
        for (id, ttl_s) in ttls {
            table.grant(*id, *ttl_s, Index(1)).expect("fresh id");
        }
        table
    }

    #[test]
    fn grants_are_rejected_as_etcd_does() {
        let mut table = table(&[(7, 10)]);
        assert_eq!(table.grant(0, 10, Index(1)), Err(LeaseGrantError::LeaseNotFound));
        assert_eq!(table.grant(7, 10, Index(1)), Err(LeaseGrantError::LeaseExists));
        let max = LEASE_TTL_MAX_S;
        assert_eq!(table.grant(7, max + 1, Index(1)), Err(LeaseGrantError::LeaseTtlTooLarge { max }));
        assert_eq!(table.grant(8, max, Index(1)), Ok(()));
    }

    #[test]
    fn a_key_is_attached_to_one_lease_at_a_time() {
        let mut table = table(&[(1, 10), (2, 10)]);
        let key = Bytes::from_static(b"k");
        table.attach(&key, 0, 1);
        table.attach(&key, 1, 2);
        assert!(table.get(1).expect("granted").keys.is_empty());
        assert!(table.get(2).expect("granted").keys.contains(&key));
        table.attach(&key, 2, 0);
        assert!(table.get(2).expect("granted").keys.is_empty());
    }

    #[test]
    fn an_unrenewed_lease_expires_once_and_is_offered_again() {
        let mut clock = LeaseClock::new();
        clock.promote(at(0), &LeaseTable::default(), at(1));
        clock.granted(at(0), 1, 5);
        clock.granted(at(0), 2, 5);
        assert_eq!(clock.renew(at(3), 2), Renewal::Renewed { ttl_s: 5, checkpointed: false });
        assert_eq!(clock.next_deadline(), Some(at(5)));
        assert!(clock.expired(at(4), 10).is_empty());
        assert_eq!(clock.expired(at(5), 10), [1]);
        assert!(clock.expired(at(6), 10).is_empty());
        assert_eq!(clock.expired(at(8), 10), [1, 2]);
        assert_eq!(clock.renew(at(8), 1), Renewal::Expired);
        clock.revoked(1);
        assert_eq!(clock.renew(at(9), 1), Renewal::NotFound);
        assert_eq!(clock.remaining(at(9), 1), None);
        assert_eq!(clock.remaining(at(9), 2), Some(Nanos::ZERO));
    }

    #[test]
    fn an_expired_lease_is_not_renewed_even_before_its_expiry_is_noticed() {
        let mut clock = LeaseClock::new();
        clock.promote(at(0), &LeaseTable::default(), Nanos::ZERO);
        clock.granted(at(0), 1, 5);
        assert_eq!(clock.renew(at(5), 1), Renewal::Expired);
    }

    #[test]
    fn a_follower_does_not_track_expiry() {
        let mut clock = LeaseClock::new();
        clock.granted(at(0), 1, 5);
        assert_eq!(clock.renew(at(1), 1), Renewal::NotLeader);
        assert_eq!((clock.remaining(at(1), 1), clock.next_deadline()), (None, None));
        clock.promote(at(0), &table(&[(1, 5)]), at(1));
        clock.demote();
        assert!(!clock.is_leading());
        assert!(clock.expired(at(100), 10).is_empty());
    }

    #[test]
    fn a_new_leader_gives_the_full_or_checkpointed_time() {
        let mut table = table(&[(1, 100), (2, 100)]);
        assert!(!table.checkpoint(2, 40, 9), "that of another grant");
        assert!(table.checkpoint(2, 40, 0));
        assert!(!table.checkpoint(3, 40, 0));
        let mut clock = LeaseClock::new();
        clock.promote(at(1000), &table, at(2));
        assert_eq!(clock.remaining(at(1000), 1), Some(at(102)));
        assert_eq!(clock.remaining(at(1000), 2), Some(at(42)));
        assert_eq!(clock.by_deadline(), [2, 1]);
        assert_eq!(clock.renew(at(1001), 2), Renewal::Renewed { ttl_s: 100, checkpointed: true });
        assert_eq!(clock.remaining(at(1001), 2), Some(at(100)));
    }

    #[test]
    fn a_new_leader_spreads_expiries() {
        let count = LEASE_EXPIRIES_PER_S_MAX * 3;
        let ttls: Vec<_> = (1..=count).map(|id| (i64::try_from(id).expect("small"), 10)).collect();
        let mut clock = LeaseClock::new();
        clock.promote(at(0), &table(&ttls), Nanos::ZERO);
        let mut per_second = Vec::new();
        for second in 10..=13 {
            per_second.push(clock.expired(at(second), usize::MAX).len());
        }
        // The fourth second offers the first batch again: it was not revoked.
        let batch = LEASE_EXPIRIES_PER_S_MAX;
        assert_eq!(per_second, [batch, batch, batch, batch]);
    }

    #[test]
    fn long_leases_are_checkpointed() {
        let mut clock = LeaseClock::new();
        clock.promote(at(0), &LeaseTable::default(), Nanos::ZERO);
        clock.granted(at(0), 1, 1000);
        clock.granted(at(0), 2, 100);
        assert_eq!(clock.expired(at(100), 10), [2]);
        clock.revoked(2);
        assert_eq!(clock.next_deadline(), Some(at(300)));
        assert_eq!(clock.checkpoints(at(300), 10), [(1, 700)]);
        assert_eq!(clock.checkpoints(at(300), 10), []);
        assert_eq!(clock.checkpoints(at(600), 10), [(1, 400)]);
        assert_eq!(clock.checkpoints(at(900), 10), [(1, 100)]);
        assert_eq!(clock.next_deadline(), Some(at(1000)));
        assert_eq!(clock.expired(at(1000), 10), [1]);
    }
}
