//! Phase 1 (*Paxos Made Simple* 2.2; Sequence Paxos, Prepare): the proposer requests promises and adopts the best log
//! in its quorum.
//!
//! ```text
//!   proposer                                  acceptor
//!   promises b itself, durably
//!   ── Prepare(b) ──►                         if b is above its promise and no leader is active:
//!                                             promises b, durably
//!   ◄── Promise(b, accepted, last) ──         ballots below b can no longer change its log
//!   with a quorum, chooses the log with the highest `accepted`, then the longest (P3)
//!   ── Pull(b, after) ──►                     only to the owner of that log, unless it is the proposer
//!   ◄── Suffix(b, entries) ──                 in batches, while b is still its promise
//!   with the whole log, accepts b and leads
//! ```
//! Deviation: in the paper, each promise carries a log suffix. Here a promise only identifies its log, and the proposer
//! fetches the best one in bounded messages. Conflicting local entries are truncated; they cannot have been chosen,
//! because the best log of a phase-1 quorum contains all chosen entries. `accepted` does not change until the copy is
//! complete.
//!
//! 1. (P1) A promise and its log are durable before the promise is sent. A log migration may meanwhile replace entries
//!    that were never chosen.
//! 2. A proposer promises itself before it asks, or a restart could use its ballot twice (P2).

use std::collections::BTreeMap;

use triune_storage::{Entry, Epoch, Index, IoSeq, Position};
use triune_transport::{Channel, NodeId};

use super::{Paxos, ballot, wire::PaxosMsg};
#[cfg(feature = "check")]
use crate::parts::StateHash;
use crate::parts::{explain, has_bug};
use crate::{Effect, Effects, FetchId, PullKind, Role};

/// Why a replica runs phase 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Campaign {
    /// The replica has won the ballot leader election.
    Election,
    /// The leader of this ballot has asked the replica to take over.
    Transfer(Epoch),
    /// The replica leads and needs a higher ballot. Proposals wait meanwhile.
    Renewal,
}

impl Campaign {
    /// The ballot of the leader that requested this campaign, if one did.
    const fn transfer(self) -> Option<Epoch> {
        match self {
            Self::Transfer(ballot) => Some(ballot),
            Self::Election | Self::Renewal => None,
        }
    }
}

/// A candidate's state during phase 1.
#[derive(Clone, Debug)]
pub(super) struct Preparing {
    pub(super) campaign: Campaign,
    /// The write that makes the candidate's own promise durable.
    own_promise: IoSeq,
    promises: BTreeMap<NodeId, Promised>,
    /// The owner of the log being adopted, and how far it has been copied.
    source: Option<(NodeId, Position)>,
    /// The latest request to `source`.
    request: PullKind,
}

/// The log that an acceptor named with its promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Promised {
    accepted: Epoch,
    /// The length of the log, which is the index of `end`.
    last: Index,
    /// The position of the last entry.
    end: Position,
}

impl Preparing {
    /// The ends of the promised logs.
    pub(super) fn ends(&self) -> impl Iterator<Item = (NodeId, Position)> {
        self.promises.iter().map(|(node, promised)| (*node, promised.end))
    }

    #[cfg(feature = "check")]
    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { campaign, own_promise, promises, source, request } = self;
        hash.number(*request as u64);
        hash.option(campaign.transfer(), StateHash::epoch);
        hash.flag(*campaign == Campaign::Renewal);
        hash.write(*own_promise);
        hash.by_node(promises, |hash, Promised { accepted, last: _, end }| {
            hash.epoch(*accepted);
            hash.position(*end);
        });
        hash.option(source.as_ref(), |hash, (node, upto)| {
            hash.node(*node);
            hash.position(*upto);
        });
    }
}

/// A pending disk read for a candidate, or for a peer that is missing decided entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct SuffixFetch {
    pub(super) node: NodeId,
    /// The position before the first entry.
    pub(super) after: Position,
    pub(super) req: FetchId,
    /// Whether the entries are for a log migration, and are sent as `Decided`.
    pub(super) is_migration: bool,
}

#[cfg(feature = "check")]
impl SuffixFetch {
    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { node, after, req, is_migration } = self;
        hash.flag(*is_migration);
        hash.node(*node);
        hash.position(*after);
        hash.number(req.0);
    }
}

// The proposer.
impl Paxos {
    /// Starts phase 1 with the ballot that this replica has picked.
    pub(super) fn become_candidate(&mut self, campaign: Campaign, out: &mut Effects<PaxosMsg>) {
        let ballot = self.connectivity.ballot();
        assert_ne!(self.role, Role::Leader, "a leader must campaign through `renew`");
        assert!(ballot > self.promised || has_bug!(self.cfg, BallotReused), "P2: a ballot is used once");
        assert!(
            campaign != Campaign::Election || self.connectivity.is_connected(),
            "P7: a replica campaigns without a quorum"
        );
        self.promise(ballot.max(self.promised));
        tracing::debug!(?ballot, last = ?self.log.last(), transfer = ?campaign.transfer(), renewing = campaign == Campaign::Renewal, "campaigning: requesting promises");
        self.role = Role::Candidate;
        self.leader = None;

        self.failover.clear_vote_delay();
        self.batch.hard_state_changed = true;
        let own_promise = self.io.next();
        self.prepare = Some(Box::new(Preparing {
            campaign,
            own_promise,
            promises: BTreeMap::new(),
            source: None,
            request: PullKind::Entries,
        }));
        self.request_promises(out);
        self.count_own_promise(out);
    }

    /// Sends `Prepare` to the voters that have not promised yet.
    pub(super) fn request_promises(&self, out: &mut Effects<PaxosMsg>) {
        let Some(prepare) = self.prepare.as_ref() else {
            return;
        };
        let after = if has_bug!(self.cfg, BallotReused) { IoSeq::NONE } else { prepare.own_promise };
        let msg = PaxosMsg::Prepare { ballot: self.promised, transfer: prepare.campaign.transfer() };
        for &node in &self.config().voters {
            if node != self.cfg.node && !prepare.promises.contains_key(&node) {
                self.send(node, Channel::Vote, msg.clone(), after, out);
            }
        }
    }

    /// Retransmits lost messages each round, and replaces a log source that is unreachable.
    pub(super) fn resend_prepare(&mut self, out: &mut Effects<PaxosMsg>) {
        if let Some(prepare) = &self.prepare {
            tracing::debug!(
                silent = ?explain::voters(self.config(), |node| !prepare.promises.contains_key(&node)),
                copying_from = ?prepare.source,
                "still campaigning: waiting for promises or for the newest log"
            );
        }
        self.request_promises(out);
        let Some((node, _)) = self.prepare.as_ref().and_then(|prepare| prepare.source) else {
            return;
        };
        if self.is_reachable(node) {
            self.pull(PullKind::Probe, out);
        } else {
            self.drop_source(node, out);
        }
    }

    /// Drops an acceptor that cannot send its log. The best log of another quorum is equally safe.
    fn drop_source(&mut self, node: NodeId, out: &mut Effects<PaxosMsg>) {
        if let Some(prepare) = self.prepare.as_mut() {
            prepare.promises.remove(&node);
            prepare.source = None;
            self.choose_log(out);
        }
    }

    /// Counts this candidate's own promise once it is durable, and its log with it.
    pub(super) fn count_own_promise(&mut self, out: &mut Effects<PaxosMsg>) {
        let durable = self.io.durable();
        if self.prepare.as_ref().is_some_and(|prepare| durable >= prepare.own_promise) {
            self.record_promise(self.cfg.node, self.accepted, self.log.last(), out);
        }
    }

    pub(super) fn on_promise(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        accepted: Epoch,
        last: Position,
        out: &mut Effects<PaxosMsg>,
    ) {
        if self.role == Role::Candidate && ballot == self.promised && self.config().voters.contains(&from) {
            self.record_promise(from, accepted, last, out);
        }
    }

    fn record_promise(&mut self, node: NodeId, accepted: Epoch, end: Position, out: &mut Effects<PaxosMsg>) {
        if let Some(prepare) = self.prepare.as_mut() {
            prepare.promises.entry(node).or_insert(Promised { accepted, last: end.index, end });
            self.choose_log(out);
        }
    }

    /// With a quorum of promises, adopts the longest log of the highest accepted ballot (P3).
    fn choose_log(&mut self, out: &mut Effects<PaxosMsg>) {
        let Some(prepare) = self.prepare.as_ref().filter(|prepare| prepare.source.is_none()) else {
            return;
        };
        if !self.config().is_election_quorum(|node| prepare.promises.contains_key(&node)) {
            return;
        }

        let own = Promised { accepted: self.accepted, last: self.log.last().index, end: self.log.last() };
        let longest = has_bug!(self.cfg, LongestLogAdopted);
        let rank = |p: &Promised| if longest { (Epoch::ZERO, p.last) } else { (p.accepted, p.last) };
        // Use the current local log, which may include part of a better one by now.
        let others = prepare.promises.iter().filter(|(node, _)| **node != self.cfg.node);
        let best = others.max_by_key(|(_, promised)| rank(promised));
        match best.map(|(node, promised)| (*node, *promised)) {
            Some((node, best)) if rank(&best) > rank(&own) => {
                // Both logs agree up to the decided index, so the copy starts there.
                let decided = self.decided_position();
                if let Some(prepare) = self.prepare.as_mut() {
                    prepare.source = Some((node, decided));
                }
                self.pull(PullKind::Entries, out);
            }
            _ => self.become_leader(out),
        }
    }

    pub(super) fn decided_position(&self) -> Position {
        self.log.position_at(self.decided).unwrap_or(self.log.base())
    }

    /// Requests the next batch of the log that is being adopted.
    fn pull(&mut self, kind: PullKind, out: &mut Effects<PaxosMsg>) {
        let decided = self.decided_position();
        if let Some(prepare) = &mut self.prepare
            && let Some((node, copied)) = prepare.source
        {
            // A declined snapshot has shown that more of this log is decided. The source has compacted that part.
            let after = copied.max(decided);
            prepare.source = Some((node, after));
            prepare.request = kind;
            let msg = PaxosMsg::Pull { ballot: self.promised, after, kind };
            self.send(node, Channel::Log, msg, self.after_hard_state(), out);
        }
    }

    /// Appends a batch of the log that is being adopted, and becomes leader after the last.
    pub(super) fn on_suffix(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        prev: Position,
        last: Position,
        entries: Vec<Entry>,
        out: &mut Effects<PaxosMsg>,
    ) {
        let pulled = self.prepare.as_ref().and_then(|prepare| prepare.source);
        if ballot != self.promised || pulled.is_none_or(|(source, after)| source != from || prev < after) {
            return;
        }
        if !self.log.matches(prev) {
            // The source has lost its state, and its log starts beyond this one.
            self.drop_source(from, out);
            return;
        }
        let upto = entries.last().map_or(prev, |entry| entry.position);
        if upto.index > last.index || !self.append_received(entries) {
            tracing::warn!(peer = %from, "rejected an inconsistent log suffix from a peer");
            return;
        }

        if let Some(prepare) = self.prepare.as_mut() {
            prepare.source = Some((from, upto));
        }
        if upto == last {
            // Adopt exactly that log. Later local entries were accepted only in a lower ballot.
            self.truncate_after(last.index);
            self.become_leader(out);
        } else if upto != prev || self.prepare.as_ref().is_some_and(|prepare| prepare.request == PullKind::Probe) {
            // Of several probes that have found one loss, only the first resends the request.
            self.pull(PullKind::Entries, out);
        }
    }

    /// Handles a peer's report that it has promised a higher ballot. A candidate steps down. A leader outbids that
    /// ballot if it has no leader (`led` is false), because the peer would otherwise reject it indefinitely.
    pub(super) fn on_not_accepted(
        &mut self,
        from: NodeId,
        promised: Epoch,
        led: bool,
        stopped: Position,
        out: &mut Effects<PaxosMsg>,
    ) {
        if self.learn_stop_sign(from, stopped, out) {
            return;
        }

        self.record_peer_stop_sign(from, stopped, out);
        let source = self.prepare.as_ref().and_then(|prepare| prepare.source);
        // The owner of the chosen log still has our ballot, but refuses to send its log because that is corrupt.
        if promised == self.promised && source.is_some_and(|(node, _)| node == from) {
            self.drop_source(from, out);
        }

        // A promise in a later configuration, without a later stop-sign, means that the peer has lost that
        // configuration. No ballot here can exceed that promise, so proceed without the peer.
        if promised <= self.promised || ballot::config_of(promised) > self.config_number() {
            return;
        }

        self.connectivity.record_candidate(promised, self.now);
        // Once a successor was asked to campaign, the higher ballot is most likely its own.
        let has_asked_successor = self.transfer.is_in_progress() && self.transfer.unnotified_target().is_none();
        let can_outbid = self.role == Role::Leader && !led && !has_asked_successor;
        if can_outbid && self.pick_ballot() {
            self.renew(out);
        } else if self.role != Role::Follower {
            tracing::debug!(peer = %from, ballot = ?promised, "stepping down: a peer promised a higher ballot");
            self.become_follower(self.promised, None, out);
        }
    }

    /// Makes a leader repeat phase 1 with the higher ballot that it has picked. Proposals wait meanwhile.
    pub(super) fn renew(&mut self, out: &mut Effects<PaxosMsg>) {
        if let Some(lead) = self.lead.take() {
            lead.snapshots.drop_all(out);
        }
        self.role = Role::Follower;
        self.become_candidate(Campaign::Renewal, out);
    }
}

// The acceptor.
impl Paxos {
    /// Phase 1b: promises `ballot`, or logs why not.
    pub(super) fn on_prepare(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        transfer: Option<Epoch>,
        out: &mut Effects<PaxosMsg>,
    ) {
        let promised = self.promised;
        let log_rejection =
            |reason: &str| tracing::debug!(candidate = %from, ?ballot, ?promised, reason, "vote rejected");
        if self.amnesia || self.receiver.is_installing() {
            tracing::debug!(candidate = %from, ?ballot, reason = self.log_problem(), "vote rejected");
            return;
        }
        if ballot < self.promised {
            log_rejection("this replica already promised a higher ballot");
            self.connectivity.restart_priority_delay();
            self.reject_ballot(from, out);
            return;
        }
        if self.repair.is_some() && !has_bug!(self.cfg, PaxosHolePromises) {
            tracing::debug!(candidate = %from, ?ballot, reason = self.log_problem(), "vote rejected");
            // If no quorum exists without this replica, decided entries may complete its repair.
            self.request_missing(from, out);
            return;
        }
        if ballot::config_of(ballot) > self.config_number() {
            log_rejection("the ballot belongs to a configuration that this replica has not learned yet");
            // A promise in an unknown configuration would exclude all candidates of the known one, and block forever if
            // the informed replicas fail. Learn the decided entries first.
            self.request_missing(from, out);
            return;
        }

        // A leader that renews its own ballot does not violate its lease.
        let renews = self.role == Role::Follower && self.failover.last_leader() == Some(from);
        // A leader can waive only its own lease. Its request may arrive after a later leader was elected.
        let lifted = transfer.is_some_and(|requester| self.promised <= requester);
        if ballot > self.promised && self.has_active_leader() && !lifted && !renews {
            log_rejection(explain::LEADER_ACTIVE);
            return;
        }

        if ballot > self.promised {
            self.become_follower(ballot, None, out);
            // Saves a separate write when the new leader is first heard from.
            self.failover.persist_vote_delay(&self.cfg, &mut self.batch);
        }

        let accepted = self.accepted;
        let last = self.log.last();
        let mut after = self.after_hard_state().max(self.io.covers(last.index));
        if has_bug!(self.cfg, PromiseBeforeDurable) {
            after = IoSeq::NONE;
        }
        tracing::debug!(candidate = %from, ?ballot, "vote granted");
        self.send(from, Channel::Vote, PaxosMsg::Promise { ballot, accepted, last }, after, out);
    }

    /// Sends `NotAccepted`, which reports the promised ballot and the last decided stop-sign.
    pub(super) fn reject_ballot(&self, to: NodeId, out: &mut Effects<PaxosMsg>) {
        let promised = self.promised;
        let led = self.leader.is_some();
        let stopped = self.last_stop_sign();
        let msg = PaxosMsg::NotAccepted { promised, led, stopped };
        self.send(to, Channel::Vote, msg, self.after_hard_state(), out);
    }

    /// Serves the promised log to a candidate, or a leader's log to a follower under repair. While the candidate copies
    /// a promised log, only a log migration can change it, and that keeps every chosen entry.
    pub(super) fn on_pull(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        after: Position,
        kind: PullKind,
        out: &mut Effects<PaxosMsg>,
    ) {
        if kind == PullKind::Probe && self.suffix_fetch.is_some_and(|fetch| fetch.node == from) {
            return;
        }
        if ballot == self.promised && self.role == Role::Leader {
            self.serve_repair(from, after, kind, out);
            return;
        }
        if ballot != self.promised || self.role != Role::Follower || self.amnesia {
            return;
        }
        if self.repair.is_some() {
            // The promised log is corrupt, so the candidate must proceed without it.
            self.reject_ballot(from, out);
            return;
        }

        // This replica has no snapshot to send. Its whole log is enough for a candidate that has the entries before it.
        let after = if self.apply.has_lost_state() { after.max(self.log.base()) } else { after };
        // The entries were compacted away. Send a snapshot, after which the candidate campaigns again.
        if after.index < self.log.base().index {
            self.start_snapshot_migration(from, after.index);
        }
        if !self.log.matches(after) {
            return;
        }

        let mut entries = out.spare_entries();
        let first = after.index.next();
        let last = self.log.last().index;
        let bytes_max = self.cfg.append_bytes_max;
        let is_empty = kind == PullKind::Probe || first > last;
        if is_empty || self.log.cached(first, last, bytes_max, &mut entries).is_some() {
            self.send_suffix(from, after, entries, out);
            return;
        }

        out.recycle(entries);
        let req = self.fetches.next();
        self.suffix_fetch = Some(SuffixFetch { node: from, after, req, is_migration: false });
        let last = last.min(self.log.cache_first().prev());
        out.push(Effect::Fetch { req, first, last, bytes_max });
    }

    /// Sends fetched entries to the peer that requested them.
    pub(super) fn on_suffix_fetched(&mut self, req: FetchId, entries: Vec<Entry>, out: &mut Effects<PaxosMsg>) {
        let Some(SuffixFetch { node, after, is_migration, .. }) = self.suffix_fetch.take_if(|fetch| fetch.req == req)
        else {
            return;
        };
        if !self.log.matches(after) || !self.log.confirms(after.index.next(), &entries) {
            return;
        }
        if is_migration {
            self.send_decided(node, after, entries, out);
        } else if self.role == Role::Leader {
            self.send_accept(node, after, entries, out);
        } else if self.role == Role::Follower {
            self.send_suffix(node, after, entries, out);
        }
    }

    fn send_suffix(&self, to: NodeId, prev: Position, entries: Vec<Entry>, out: &mut Effects<PaxosMsg>) {
        let msg = PaxosMsg::Suffix { ballot: self.promised, prev, last: self.log.last(), entries };
        self.send(to, Channel::Log, msg, self.after_hard_state(), out);
    }
}
