//! A compact specification of Sequence Paxos (Haridi, Kroll, Carbone 2020; stop-signs: Omni-Paxos 6). Every step of
//! every replica must be one of its actions.
//!
//! Each ballot has one proposer, so a log is identified by its last position. `history[b]` is the log of the leader of
//! ballot b, and `synced` is the part that it adopted. A log that ends at (b, i) holds the first i entries of
//! `history[b]`.
//!
//! | action | when | what changes |
//! |--|--|--|
//! | `Prepare` | any time, with an unused ballot of its own configuration | its promise |
//! | `Promise` | a candidate used that ballot, or it is the current ground, or a ceiling | its promise |
//! | `Pull` | candidate in b | its log is a prefix of one that was promised to b |
//! | `BecomeLeader` | its log is the best of a quorum whose disks promised b (P3) | `history[b]` is that log, accepted b |
//! | `Propose` | leader of b, no undecided stop-sign before (P6) | `history[b]` and its log grow by entries of b |
//! | `Accept` | promised b | its log is a prefix of `history[b]` |
//! | `AcceptSync` | promised b, and its log reaches `synced` (P5) | the same, accepted b |
//! | `Decide` | leader of b, from `synced` on: once on a quorum's disks with b accepted | the decided prefix |
//! | `Migrate` | not a leader | its log is a prefix of what is decided |
//! | `InstallSnapshot` | the snapshot ends at a decided position | its log ends there |
//! | `Learn` | its log agrees with the decided prefix so far | its decided index |
//! | `Ground` | a stop-sign is decided here, and always then (P4) | promised and accepted, at least the next configuration's |
//! | `Restart` | any time | the contents of its disk, up to the first hole above what is applied |
//! | `Repair` | while its log is corrupt | the corrupt suffix is truncated |
//!
//! A replica with a corrupt log makes no promises. Its earlier accepts still count, but its remaining log is in no
//! phase-1 quorum.

use std::collections::{BTreeMap, BTreeSet};

use triune_storage::{Entry, Epoch, Index, Position, StreamBatch};
use triune_transport::NodeId;

use super::{Image, Model};
use crate::paxos::{Paxos, PaxosState, ceiling, config_of, ground_after, hard_state_of, repair_target_of};
use crate::{EntryKind, Role, SnapshotDescriptor};

/// The specification's state.
#[derive(Clone, Debug, Default)]
pub struct PaxosModel {
    servers: BTreeMap<NodeId, Server>,
    /// The candidate of each ballot.
    candidates: BTreeMap<Epoch, NodeId>,
    /// The logs that were on disks while they had promised a ballot and not accepted it.
    promises: BTreeMap<Epoch, Vec<(NodeId, Promise)>>,
    history: BTreeMap<Epoch, History>,
    /// The highest index that each disk ever had of the log of a ballot that it had accepted.
    accepted: BTreeMap<(NodeId, Epoch), Index>,
    /// Where stop-signs were proposed.
    stop_signs: BTreeSet<Position>,
    /// The ballot of each decided entry, from index 1.
    decided: Vec<Epoch>,
}

/// A replica as of its last step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Server {
    role: Role,
    promised: Epoch,
    accepted: Epoch,
    last: Position,
    decided: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Promise {
    accepted: Epoch,
    last: Position,
}

impl Promise {
    /// The sort key that selects the best log (P3).
    const fn rank(self) -> (Epoch, Index) {
        (self.accepted, self.last.index)
    }
}

/// The log of one ballot's leader.
#[derive(Clone, Debug, Default)]
struct History {
    /// The end of the adopted log.
    synced: Index,
    /// The ballot of each entry, by index - 1.
    log: Vec<Epoch>,
}

impl Model<Paxos> for PaxosModel {
    fn stepped(&mut self, node: NodeId, replica: &Paxos, writes: &[StreamBatch]) -> Result<(), String> {
        let before = self.servers.get(&node).copied().unwrap_or_default();
        let PaxosState { role, promised, accepted, last, decided, .. } = replica.state();
        let after = Server { role, promised, accepted, last, decided };
        if writes.is_empty() && after == before {
            return Ok(());
        }

        let (copied, proposed) = split_copied_from_proposed(writes, (role == Role::Leader).then_some(promised));
        let mut end = self.copy(&before, &after, writes, copied)?;
        if role == Role::Leader && (before.role != Role::Leader || before.promised != promised) {
            self.become_leader(node, replica, &before, end)?;
        }
        for entry in proposed {
            self.propose(promised, end, before.decided, entry)?;
            end = entry.position;
        }
        if end != last {
            return Err(format!("its log ends at {last:?}, after these writes at {end:?}"));
        }

        if decided > before.decided {
            let led = [before, after].into_iter().find(|server| server.role == Role::Leader);
            self.decide(replica, led.map(|server| server.promised), last, decided)?;
        }

        // Checked last, because the decision may have started a new configuration.
        if promised != before.promised {
            self.promise(node, replica, role)?;
        }
        if accepted != before.accepted {
            self.accept(replica, accepted, last)?;
        }
        if let Some(stop_sign) = self.stop_sign_of(replica)
            && config_of(accepted) <= config_of(stop_sign)
        {
            return Err(format!("Ground: it decided the stop-sign of {stop_sign:?} and has accepted {accepted:?}"));
        }
        self.servers.insert(node, after);
        Ok(())
    }

    fn durable(&mut self, node: NodeId, image: &Image) {
        let (last, _) = image.ends();
        let Some(state) = image.state.as_ref() else { return };
        let Some((promised, accepted)) = hard_state_of(state) else { return };
        if accepted < promised && repair_target_of(state) == Index::ZERO {
            let promises = self.promises.entry(promised).or_default();
            let promise = (node, Promise { accepted, last });
            if !promises.contains(&promise) {
                promises.push(promise);
            }
        }
        if self.history.get(&accepted).is_some_and(|history| has_position(&history.log, last)) {
            let stored = self.accepted.entry((node, accepted)).or_default();
            *stored = (*stored).max(last.index);
        }
    }

    fn installed(&mut self, _: NodeId, descriptor: &SnapshotDescriptor) -> Result<(), String> {
        if !has_position(&self.decided, descriptor.position) {
            return Err(format!("InstallSnapshot: {:?} is not decided", descriptor.position));
        }
        Ok(())
    }

    fn restarted(&mut self, node: NodeId, replica: &Paxos, image: &Image) -> Result<(), String> {
        let PaxosState { role, promised, accepted, last, decided, .. } = replica.state();
        let (_, intact) = image.ends();
        if last != intact {
            return Err(format!("it starts with a log that ends at {last:?}, its disk holds {intact:?}"));
        }
        self.servers.insert(node, Server { role, promised, accepted, last, decided });
        Ok(())
    }
}

impl PaxosModel {
    /// `Prepare`, `Promise`, or the promise of `Ground`.
    fn promise(&mut self, node: NodeId, replica: &Paxos, role: Role) -> Result<(), String> {
        let promised = replica.state().promised;
        let stop_sign = self.stop_sign_of(replica);
        if role != Role::Candidate {
            let known = self.candidates.contains_key(&promised)
                || stop_sign.map(ground_after) == Some(promised)
                || promised == ceiling(promised);
            return if known { Ok(()) } else { Err(format!("Promise: no candidate used {promised:?}")) };
        }
        let first = *self.candidates.entry(promised).or_insert(node);
        if first != node {
            return Err(format!("Prepare: {first} already used {promised:?}"));
        }
        if config_of(promised) != stop_sign.map_or(0, config_of) + 1 {
            return Err(format!("Prepare: {promised:?} is not of the configuration change committed"));
        }
        Ok(())
    }

    /// `Pull`, `Accept`, `Migrate` or `InstallSnapshot`: returns the end of the log after the copied entries.
    fn copy(
        &self,
        before: &Server,
        after: &Server,
        writes: &[StreamBatch],
        copied: Vec<&Entry>,
    ) -> Result<Position, String> {
        // Corrupt entries after the end are not part of the log.
        let cut = |batch: &StreamBatch| batch.truncate_from.filter(|first| *first <= before.last.index);
        let mut end = before.last;
        for batch in writes {
            if let Some(base) = batch.reset {
                if !has_position(&self.decided, base) {
                    return Err(format!("InstallSnapshot: {base:?} is not decided"));
                }
                end = base;
            }
            if let Some(first) = cut(batch) {
                if first <= before.decided {
                    return Err(format!("it truncates {first:?}, and {:?} is decided", before.decided));
                }
                let log = self.log_of(end)?;
                let index = first.prev();
                end = Position { epoch: at(log, index).unwrap_or_default(), index };
            }
        }

        let changed = !copied.is_empty() || writes.iter().any(|batch| cut(batch).is_some());
        for entry in copied {
            let Position { epoch, index } = entry.position;
            let theirs = self.log_of(entry.position)?;
            if index != end.index.next() || !has_position(theirs, end) {
                return Err(format!("it appends {:?} after {end:?}, and {epoch:?} did not", entry.position));
            }
            end = entry.position;
        }
        if !changed {
            return Ok(end);
        }
        if before.role == Role::Leader && before.promised == after.promised {
            return Err("Propose: a leader only appends".to_owned());
        }

        // The new log must be a prefix of one of three logs: one that was promised to this candidate (`Pull`), that of
        // the promised ballot's leader (`Accept`), or the decided one (`Migrate`).
        let campaigns = before.role == Role::Candidate && before.promised == after.promised;
        let promises = if campaigns { self.promises.get(&after.promised) } else { None };
        let promised = promises.into_iter().flatten();
        let pulled = promised.filter_map(|(_, promise)| self.log_of(promise.last).ok());
        let led = self.history.get(&after.promised).map(|history| history.log.as_slice());
        if pulled.chain(led).chain([self.decided.as_slice()]).any(|log| has_position(log, end)) {
            return Ok(end);
        }
        Err(format!("Accept: its log ends at {end:?}, which is not of {:?}, and not decided", after.promised))
    }

    /// `BecomeLeader`, with a log that ends at `end` and must be the best of a quorum.
    fn become_leader(&mut self, node: NodeId, replica: &Paxos, before: &Server, end: Position) -> Result<(), String> {
        let ballot = replica.state().promised;
        if before.role != Role::Candidate || before.promised != ballot || self.candidates.get(&ballot) != Some(&node) {
            return Err(format!("BecomeLeader: it did not campaign with {ballot:?}"));
        }

        let promises = self.promises.get(&ballot).map(Vec::as_slice).unwrap_or_default();
        // The adopted log is the candidate's own, or a promised one with the same end. It is the best if a quorum has
        // promised logs that rank no higher.
        let own = Promise { accepted: before.accepted, last: end };
        let theirs = promises.iter().map(|(_, promise)| *promise).filter(|promise| promise.last == end);
        let is_best = |taken: Promise| {
            let below = |voter: NodeId| promises.iter().any(|(from, p)| *from == voter && p.rank() <= taken.rank());
            replica.configuration().1.is_election_quorum(below)
        };
        if ![own].into_iter().chain(theirs).any(is_best) {
            return Err(format!("BecomeLeader: {end:?} is not the end of the best log of a quorum of {promises:?}"));
        }

        let log = self.log_of(end)?.to_vec();
        match self.history.insert(ballot, History { synced: end.index, log }) {
            None => Ok(()),
            Some(_) => Err(format!("BecomeLeader: {ballot:?} had a leader")),
        }
    }

    fn propose(&mut self, ballot: Epoch, end: Position, decided: Index, entry: &Entry) -> Result<(), String> {
        let history = self.history.get_mut(&ballot).ok_or("Propose: it never became leader")?;
        if entry.position.index != end.index.next() || !has_position(&history.log, end) {
            return Err(format!("Propose: {:?} does not follow {end:?}", entry.position));
        }
        if end.index > decided && self.stop_signs.contains(&end) {
            return Err(format!("Propose: {:?} follows an undecided stop-sign", entry.position));
        }
        history.log.push(ballot);
        if entry.kind == EntryKind::Config as u8 {
            self.stop_signs.insert(entry.position);
        }
        Ok(())
    }

    /// `AcceptSync`, or the accept of `BecomeLeader` or `Ground`, with a log that ends at `last`.
    fn accept(&self, replica: &Paxos, accepted: Epoch, last: Position) -> Result<(), String> {
        if self.stop_sign_of(replica).map(ground_after) == Some(accepted) {
            return Ok(());
        }
        let history = self.history.get(&accepted).ok_or_else(|| format!("AcceptSync: {accepted:?} has no leader"))?;
        if last.index < history.synced || !has_position(&history.log, last) {
            let History { synced, .. } = history;
            return Err(format!("AcceptSync: {last:?} does not hold what {accepted:?} adopted, up to {synced:?}"));
        }
        Ok(())
    }

    /// `Decide` of the leader of `led`, or `Learn`.
    fn decide(&mut self, replica: &Paxos, led: Option<Epoch>, last: Position, decided: Index) -> Result<(), String> {
        if decided.0 > self.decided.len() as u64 {
            let ballot = led.ok_or("Learn: no leader decided so far")?;
            let history = self.history.get(&ballot).ok_or("Decide: it never became leader")?;
            if decided < history.synced {
                return Err(format!("Decide: {decided:?} lies below what was adopted, {:?}", history.synced));
            }
            let has_stored = |node: NodeId| self.accepted.get(&(node, ballot)).is_some_and(|upto| *upto >= decided);
            if !replica.configuration_before(decided).is_commit_quorum(has_stored) {
                return Err(format!("Decide: no quorum's disks accepted {decided:?} in {ballot:?}"));
            }
            let newly = history.log.iter().take(usize::try_from(decided.0).unwrap_or(usize::MAX));
            let newly: Vec<Epoch> = newly.skip(self.decided.len()).copied().collect();
            self.decided.extend(newly);
        }
        if at(self.log_of(last)?, decided) != at(&self.decided, decided) {
            return Err(format!("Learn: its entry at {decided:?} is not the decided one"));
        }
        Ok(())
    }

    /// The ballot of the stop-sign before the active configuration.
    fn stop_sign_of(&self, replica: &Paxos) -> Option<Epoch> {
        at(&self.decided, replica.state().config_index)
    }

    /// The log that ends at `last`.
    fn log_of(&self, last: Position) -> Result<&[Epoch], String> {
        if last == Position::ZERO {
            return Ok(&[]);
        }
        let history = self.history.get(&last.epoch).map(|history| history.log.as_slice()).unwrap_or_default();
        let log = usize::try_from(last.index.0).ok().and_then(|len| history.get(..len));
        log.ok_or_else(|| format!("no leader ever had {last:?}"))
    }
}

/// Splits the written entries into copied ones and the leader's own proposals. `own` is the ballot that the replica
/// leads, if any.
fn split_copied_from_proposed(writes: &[StreamBatch], own: Option<Epoch>) -> (Vec<&Entry>, Vec<&Entry>) {
    writes.iter().flat_map(|batch| &batch.entries).partition(|entry| Some(entry.position.epoch) != own)
}

/// Whether a log has this position.
fn has_position(log: &[Epoch], end: Position) -> bool {
    end == Position::ZERO || at(log, end.index) == Some(end.epoch)
}

/// The epoch of a log's entry at `index`.
fn at(log: &[Epoch], index: Index) -> Option<Epoch> {
    usize::try_from(index.0).ok()?.checked_sub(1).and_then(|place| log.get(place)).copied()
}
