//! Compares each group's digest with those of its voters, to find a replica whose state has diverged.
//!
//! Members apply at different speeds, so they need indexes at which all of them take a *sample* of the digest. Those
//! are the first command in each second of log time, and the last entry of a group that has become idle. A voter sends
//! its newest sample in its [`PeerStatus`](crate::machine::peer_status::PeerStatus). Each replica judges only itself:
//!
//! | at one position | verdict | what follows |
//! |---|---|---|
//! | a majority of the voters has this replica's digest | confirmed | nothing |
//! | a majority has one other digest | diverged | it stops serving and leading, and the host repairs it |
//! | a voter differs, and no digest has a majority | disputed | it continues, and is reported after [`DISPUTE_GRACE`] |
//!
//! 1. Only samples of the same position are compared, so lag, restarts and snapshots cause no difference.
//! 2. A sample counts only if its replica ID votes in the local configuration. After a forced recovery, an old replica
//!    can have other entries at the same positions. The new history has new IDs.
//! 3. A single voter never outvotes another replica, and one that was outvoted does not count. Otherwise a change of the
//!    voters could make the diverged replicas a majority, and the last correct one would give up its state.
//! 4. A group stays diverged until the member restarts. Its replica still votes, but sends no snapshot.
//! 5. The stores keep their digests up to date, so a sample reads no data. A group takes at most three in a second.

use std::collections::{BTreeMap, BTreeSet};

use triune_consensus::{AdminOp, Configuration, Index, Input, Position};
use triune_transport::{GroupId, Nanos, NodeId};

use super::Replicator;
use super::handover::UNTRACKED;
use crate::api::{DigestStatus, Output};
use crate::machine::peer_status::DigestSample;
use crate::machine::queues::{ToGroup, ToPipeline, Turn};

/// The results of the comparisons in all groups.
#[derive(Debug, Default)]
pub(super) struct Digests {
    pub(super) diverged: BTreeSet<GroupId>,
    confirmations: u64,
    mismatches: u64,
}

/// One replica's recent samples, and those of the voters of its group.
#[derive(Debug, Default)]
pub(super) struct Samples {
    /// The digests by index and epoch, and by replica ID. `None` for a replica that was outvoted.
    recent: BTreeMap<(u64, u64), BTreeMap<NodeId, Option<u64>>>,
    /// The replica's newest sample, and when it is sent next.
    own: Option<(DigestSample, Nanos)>,
    activity: Activity,
    /// The highest index at which a majority has had this replica's digest.
    confirmed: u64,
    dispute: Dispute,
}

/// Finds the moment at which a group has become idle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Activity {
    /// The state has changed since the last tick.
    #[default]
    Busy,
    Quiet,
    /// It was quiet for a whole tick, and its sample was requested.
    Idle,
}

/// Whether a voter differs from this replica above the confirmed index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Dispute {
    #[default]
    None,
    Since(Nanos),
    Reported,
}

/// What the samples of one position say about the local replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// Too few samples have arrived, and they do not differ.
    Unknown,
    Confirmed,
    Disputed,
    Diverged,
}

impl Samples {
    /// Call it when entries were applied, or a snapshot was installed.
    pub(super) const fn on_state_changed(&mut self) {
        self.activity = Activity::Busy;
    }

    fn trim(&mut self) {
        if self.recent.len() > POSITIONS_MAX {
            self.recent.pop_first();
        }
    }
}

impl Replicator {
    /// Handles a sample that the state machine has taken.
    pub(super) fn on_own_digest(&mut self, turn: &mut Turn<'_>, group: GroupId, position: Position, digest: u64) {
        // A replica without a state has nothing to compare.
        if position.index == Index::ZERO || self.digests.diverged.contains(&group) {
            return;
        }
        let Some(slot) = self.slots.get_mut(&group) else { return };
        let replica = slot.aliases.own().unwrap_or(self.node).0;
        let epoch = position.epoch.0;
        let index = position.index.0;
        let sample = DigestSample { group: group.0, replica, epoch, index, digest, is_outvoted: false };
        slot.samples.own = Some((sample, turn.now));
        self.compare(turn, sample);
    }

    pub(super) fn on_peer_digests(&mut self, turn: &mut Turn<'_>, from: NodeId, samples: &[DigestSample]) {
        for sample in samples {
            let slot = self.slots.get(&GroupId(sample.group));
            if slot.is_some_and(|slot| slot.aliases.disk_of(NodeId(sample.replica)) == Some(from)) {
                self.compare(turn, *sample);
            }
        }
    }

    /// Samples the groups that have become idle, and reports lasting disputes. Call it at each tick.
    pub(super) fn review_digests(&mut self, turn: &mut Turn<'_>) {
        for (group, slot) in &mut self.slots {
            let samples = &mut slot.samples;
            match samples.activity {
                Activity::Busy => samples.activity = Activity::Quiet,
                Activity::Quiet => {
                    samples.activity = Activity::Idle;
                    turn.push_group(*group, ToGroup::SampleDigest);
                }
                Activity::Idle => {}
            }

            if matches!(samples.dispute, Dispute::Since(since) if turn.now.since(since) >= DISPUTE_GRACE) {
                samples.dispute = Dispute::Reported;
                tracing::error!(
                    %group,
                    "the replicas have different states, and no majority agrees; nothing is repaired automatically; \
                     start any stopped members"
                );
            }
        }
        // A transfer can fail, and a diverged replica can still win an election.
        for group in self.digests.diverged.clone() {
            self.resign_diverged(turn, group);
        }
    }

    /// Returns the samples that are new or must be resent, by the member that needs them.
    pub(super) fn take_due_digests(&mut self, now: Nanos) -> BTreeMap<NodeId, Vec<DigestSample>> {
        let mut due = BTreeMap::<_, Vec<_>>::new();
        for slot in self.slots.values_mut() {
            let Some((sample, send_at)) = &mut slot.samples.own else { continue };
            if now < *send_at {
                continue;
            }
            *send_at = now.after(REPEAT_EVERY);
            let config = slot.replica.view().config;
            if !config.is_voter(NodeId(sample.replica)) {
                continue;
            }
            for disk in config.members().into_iter().filter_map(|replica| slot.aliases.disk_of(replica)) {
                due.entry(disk).or_default().push(*sample);
            }
        }
        due
    }

    pub(crate) fn digest_status(&self) -> DigestStatus {
        let disputed = self.slots.values().filter(|slot| slot.samples.dispute == Dispute::Reported);
        DigestStatus {
            groups_diverged: self.digests.diverged.len() as u64,
            groups_disputed: disputed.count() as u64,
            confirmations: self.digests.confirmations,
            mismatches: self.digests.mismatches,
        }
    }

    /// Records a sample of the local replica or of a voter, and acts on the verdict at its position.
    fn compare(&mut self, turn: &mut Turn<'_>, sample: DigestSample) {
        let DigestSample { index, epoch, .. } = sample;
        let digest = (!sample.is_outvoted).then_some(sample.digest);
        let group = GroupId(sample.group);
        let replica = NodeId(sample.replica);
        let Some(slot) = self.slots.get_mut(&group) else { return };
        let own = slot.aliases.own().unwrap_or(self.node);
        let config = slot.replica.view().config;
        if self.digests.diverged.contains(&group) || (replica != own && !config.is_voter(replica)) {
            return;
        }

        let samples = &mut slot.samples;
        let digests = samples.recent.entry((index, epoch)).or_default();
        let is_new = digests.insert(replica, digest) != Some(digest);
        if is_new && digests.values().any(|other| *other != digest) {
            self.digests.mismatches += 1;
            tracing::warn!(%group, index, %own, ?digests, "the digests of the replicas differ");
        }
        let counted: BTreeMap<_, _> =
            digests.iter().filter_map(|(replica, digest)| Some((*replica, (*digest)?))).collect();
        let Some(own_digest) = counted.get(&own).copied() else { return samples.trim() };
        let verdict = judge(own_digest, &counted, &config);
        samples.trim();

        match verdict {
            Verdict::Diverged => {
                samples.dispute = Dispute::None;
                // The peers must count this mismatch, because the repair resets the counters of this member.
                let outvoted = DigestSample { replica: own.0, digest: own_digest, is_outvoted: true, ..sample };
                samples.own = Some((outvoted, turn.now));
                self.on_diverged(turn, group, index);
            }
            Verdict::Confirmed if index > samples.confirmed => {
                if samples.dispute == Dispute::Reported {
                    tracing::info!(%group, "a majority has the state of this replica again");
                }
                samples.confirmed = index;
                samples.dispute = Dispute::None;
                self.digests.confirmations += 1;
            }
            Verdict::Disputed if index > samples.confirmed && samples.dispute == Dispute::None => {
                samples.dispute = Dispute::Since(turn.now);
            }
            Verdict::Confirmed | Verdict::Disputed | Verdict::Unknown => {}
        }
    }

    /// Takes the group out of service on this member, and asks the host for a repair.
    fn on_diverged(&mut self, turn: &mut Turn<'_>, group: GroupId, index: u64) {
        tracing::error!(
            %group, index,
            "this replica's state differs from that of a majority; it stops serving until it is repaired; please report it"
        );
        self.digests.diverged.insert(group);
        turn.push_pipeline(group, ToPipeline::Diverged);
        self.review_following_of(turn, group, self.health.status(turn.now));
        self.resign_diverged(turn, group);
        turn.output(Output::Diverged(group));
    }

    /// Transfers the leadership without a handover, in which the stores would continue to serve.
    fn resign_diverged(&mut self, turn: &mut Turn<'_>, group: GroupId) {
        if self.slots.get(&group).is_some_and(|slot| slot.role.leads()) {
            self.abandon_handover(turn, group);
            self.input(turn, group, Input::Admin { id: UNTRACKED, op: AdminOp::Transfer { to: None } });
        }
    }
}

/// Judges the local replica's digest by all `digests` of its position.
fn judge(own_digest: u64, digests: &BTreeMap<NodeId, u64>, config: &Configuration) -> Verdict {
    let votes = |voters: &BTreeSet<NodeId>, digest| voters.iter().filter(|it| digests.get(it) == Some(&digest)).count();
    // A configured quorum can be smaller than a majority, so two digests could each have one.
    let has_majority = |digest| {
        let of = |voters: &BTreeSet<NodeId>| 2 * votes(voters, digest) > voters.len();
        of(&config.voters) && (!config.is_joint() || of(&config.outgoing))
    };
    if has_majority(own_digest) {
        return Verdict::Confirmed;
    }
    let mut others = digests.values().copied().filter(|digest| *digest != own_digest).peekable();
    if others.peek().is_none() {
        Verdict::Unknown
    } else if others.any(|digest| has_majority(digest) && votes(&config.voters, digest) > 1) {
        Verdict::Diverged
    } else {
        Verdict::Disputed
    }
}

/// How long a dispute waits for the samples of the other voters before it is reported.
const DISPUTE_GRACE: Nanos = Nanos::from_secs(5);
/// An unchanged sample is resent, for the members that have missed it or have restarted.
const REPEAT_EVERY: Nanos = Nanos::from_secs(1);
/// The positions whose samples are kept. A replica that lags by more is compared once it has caught up.
const POSITIONS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges replica 1. Each character is the digest of the next replica, and `-` stands for no sample.
    fn verdict(digests: &str, config: &Configuration) -> Verdict {
        let samples = (1..).zip(digests.bytes()).filter(|(_, digest)| *digest != b'-');
        let samples: BTreeMap<_, u64> = samples.map(|(replica, digest)| (NodeId(replica), digest.into())).collect();
        judge(samples[&NodeId(1)], &samples, config)
    }

    fn voters(ids: impl IntoIterator<Item = u64>) -> Configuration {
        Configuration::of(ids.into_iter().map(NodeId))
    }

    #[test]
    fn only_a_majority_with_one_digest_outvotes_a_replica() {
        for (digests, expected) in [
            ("a", Verdict::Confirmed),
            ("ab", Verdict::Disputed),
            ("a--", Verdict::Unknown),
            ("aab", Verdict::Confirmed),
            ("ab-", Verdict::Disputed),
            ("abc", Verdict::Disputed),
            ("abb", Verdict::Diverged),
            ("aabb", Verdict::Disputed),
            ("abb--", Verdict::Disputed),
            ("aabbb", Verdict::Diverged),
        ] {
            assert_eq!(verdict(digests, &voters(1..=digests.len() as u64)), expected, "{digests}");
        }
    }

    #[test]
    fn a_learner_is_outvoted_by_two_voters_but_not_by_one() {
        assert_eq!(verdict("abb-", &voters(2..=4)), Verdict::Diverged);
        assert_eq!(verdict("aab-", &voters(2..=4)), Verdict::Disputed);
        assert_eq!(verdict("ab", &voters([2])), Verdict::Disputed);
    }

    #[test]
    fn a_joint_configuration_needs_both_majorities() {
        let joint = Configuration { outgoing: voters([1, 4, 5]).voters, ..voters(1..=3) };
        assert_eq!(verdict("abb--", &joint), Verdict::Disputed);
        assert_eq!(verdict("abbbb", &joint), Verdict::Diverged);
    }
}
