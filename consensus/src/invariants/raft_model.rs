//! A compact specification of Raft (Ongaro's thesis, appendix B). Every step of every replica must be one of its
//! actions.
//!
//! Each term has one leader, so a log is identified by its last position. `history[t]` is the log of the leader of term
//! t. A log that ends at (t, i) holds its first i entries.
//!
//! | action | when | what changes |
//! |--|--|--|
//! | `Timeout` | any time | term + 1, a candidate |
//! | `UpdateTerm` | a replica campaigned in that term | the term |
//! | `BecomeLeader` | a quorum has durably voted for it | `history[t]` is its log |
//! | `ClientRequest` | leader of t | `history[t]` and its log grow by entries of t |
//! | `AppendEntries` | follower in t | its log is a prefix of `history[t]` |
//! | `Pull` | not a leader (no part of the thesis: the pull rule) | its log is a prefix of a newer leader's; term + 1 if it was truncated |
//! | `InstallSnapshot` | the snapshot ends at a committed position | its log ends there |
//! | `AdvanceCommit` | leader of t; an entry of t is on the disks of a quorum | the committed prefix |
//! | `LearnCommit` | its log agrees with the committed prefix so far | its commit |
//! | `Restart` | any time | the contents of its disk, up to the first hole above what is applied |
//! | `Repair` | with any write, while its log is corrupt | the corrupt suffix is truncated |
//!
//! Corrupt entries still count as stored. A leader may have counted them, and the replica does not vote until they are
//! repaired.

use std::collections::BTreeMap;

use triune_storage::{Epoch, Index, Position, StreamBatch};
use triune_transport::NodeId;

use super::{Image, Model};
use crate::raft::{Raft, RaftState, hard_state_of, repair_target_of};
use crate::{Role, SnapshotDescriptor};

/// The specification's state.
#[derive(Clone, Debug, Default)]
pub struct RaftModel {
    servers: BTreeMap<NodeId, Server>,
    /// The durable votes.
    votes: BTreeMap<(NodeId, Epoch), NodeId>,
    /// The epochs of the entries of each term's leader, by index - 1.
    history: BTreeMap<Epoch, Vec<Epoch>>,
    /// The highest term in which a replica campaigned.
    started: Epoch,
    /// The epoch of each committed entry, from index 1.
    committed: Vec<Epoch>,
}

/// A replica as of its last step, and its disk.
#[derive(Clone, Copy, Debug, Default)]
struct Server {
    term: Epoch,
    leads: bool,
    last: Position,
    commit: Index,
    /// The end of the log on disk. During a repair, its end before the corruption.
    durable: Position,
    /// The end of the readable part of the log on disk.
    intact: Position,
}

impl Server {
    /// Whether the readable log is shorter than it once was.
    fn repairing(&self) -> bool {
        self.intact != self.durable
    }

    /// The index from which `write` truncates a log that ends at `last`. Removing corrupt entries (`Repair`) does not
    /// count.
    fn cut(&self, last: Position, write: &StreamBatch) -> Option<Index> {
        write.truncate_from.filter(|first| *first <= last.index || !self.repairing())
    }
}

impl Model<Raft> for RaftModel {
    fn stepped(&mut self, node: NodeId, replica: &Raft, writes: &[StreamBatch]) -> Result<(), String> {
        let before = self.servers.get(&node).copied().unwrap_or_default();
        let RaftState { role, term, last, commit, .. } = replica.state();
        let leads = role == Role::Leader;
        if writes.is_empty() && (term, leads, last, commit) == (before.term, before.leads, before.last, before.commit) {
            return Ok(());
        }

        if term != before.term {
            self.take_term(&before, term, role, writes)?;
        }
        if leads && !(before.leads && before.term == term) {
            self.become_leader(node, replica, &before)?;
        }

        let log = if leads {
            self.client_request(term, before.last, writes)?
        } else {
            self.append_entries(term, &before, writes)?
        };
        if log != last {
            return Err(format!("its log ends at {last:?}, after these writes at {log:?}"));
        }

        let led = leads || before.leads && before.term == term;
        if commit > before.commit {
            self.advance(replica, led.then_some(term), last, commit)?;
        }
        self.servers.insert(node, Server { term, leads, last, commit, ..before });
        Ok(())
    }

    fn durable(&mut self, node: NodeId, image: &Image) {
        let server = self.servers.entry(node).or_default();
        let (written, intact) = image.ends();
        server.intact = intact;
        // The earlier end counts until the hard state marks the repair as complete.
        if image.state.as_ref().is_none_or(|state| repair_target_of(state) == Index::ZERO) {
            server.durable = written;
        }
        if let Some((term, Some(vote))) = image.state.as_ref().and_then(hard_state_of) {
            self.votes.insert((node, term), vote);
        }
    }

    fn installed(&mut self, node: NodeId, descriptor: &SnapshotDescriptor) -> Result<(), String> {
        let server = self.servers.entry(node).or_default();
        // A snapshot does not remove corrupt entries from the log. The next write does, as the action `Repair`.
        if !server.repairing() && descriptor.position.index > server.intact.index {
            server.intact = descriptor.position;
        }
        if descriptor.position.index > server.durable.index {
            server.durable = descriptor.position;
        }
        Ok(())
    }

    fn restarted(&mut self, node: NodeId, replica: &Raft, image: &Image) -> Result<(), String> {
        // The disk changed since its last write, by corruption or by a checkpoint past the corruption.
        self.durable(node, image);
        let RaftState { term, last, commit, .. } = replica.state();
        let server = self.servers.entry(node).or_default();
        if last != server.intact {
            return Err(format!("it starts with a log that ends at {last:?}, its disk holds {:?}", server.intact));
        }
        *server = Server { term, leads: false, last, commit, ..*server };
        Ok(())
    }
}

impl RaftModel {
    /// Checks a change of term. A replica may adopt a term in which another has campaigned (`UpdateTerm`). A candidate,
    /// or a replica whose pull truncates its log, may then go one term further (`Timeout`, `Pull`).
    fn take_term(&mut self, server: &Server, term: Epoch, role: Role, writes: &[StreamBatch]) -> Result<(), String> {
        let before = server.term;
        let known = term > before && term <= self.started;
        // A replica begins a new term before a pull truncates its log, because it may have acknowledged those entries
        // in the old one.
        let pulls = writes.iter().any(|batch| server.cut(server.last, batch).is_some());
        if role != Role::Candidate && !pulls {
            return if known { Ok(()) } else { Err(format!("UpdateTerm: no replica campaigned in {term:?}")) };
        }
        let from = Epoch(term.0.saturating_sub(1));
        if from != before && from > self.started {
            return Err(format!("Timeout: it goes to {term:?}, and knew of no term after {before:?}"));
        }
        self.started = self.started.max(term);
        Ok(())
    }

    fn become_leader(&mut self, node: NodeId, replica: &Raft, before: &Server) -> Result<(), String> {
        let term = replica.state().term;
        let voted = |voter: NodeId| self.votes.get(&(voter, term)) == Some(&node);
        if !replica.configuration().1.is_election_quorum(voted) {
            return Err(format!("BecomeLeader: no quorum's disks hold votes for it in {term:?}"));
        }
        if before.term != term {
            return Err("BecomeLeader: it did not campaign first".to_owned());
        }
        let log = self.log_of(before.last)?.to_vec();
        match self.history.insert(term, log) {
            None => Ok(()),
            Some(_) => Err(format!("BecomeLeader: {term:?} had a leader")),
        }
    }

    /// `ClientRequest`: returns where the log of the leader of `term` ends after these writes.
    fn client_request(&mut self, term: Epoch, last: Position, writes: &[StreamBatch]) -> Result<Position, String> {
        let mut last = last;
        let history = self.history.get_mut(&term).ok_or("ClientRequest: it never became leader")?;
        for batch in writes {
            if batch.truncate_from.is_some() || batch.reset.is_some() {
                return Err("ClientRequest: a leader only appends".to_owned());
            }
            for entry in &batch.entries {
                if entry.position != (Position { epoch: term, index: last.index.next() }) {
                    return Err(format!("ClientRequest: {:?} does not follow {last:?}", entry.position));
                }
                history.push(term);
                last = entry.position;
            }
        }
        Ok(last)
    }

    /// `AppendEntries`, `Pull` or `InstallSnapshot`: returns where the log of a follower in `term` ends after these
    /// writes.
    fn append_entries(&self, term: Epoch, before: &Server, writes: &[StreamBatch]) -> Result<Position, String> {
        let mut last = before.last;
        for batch in writes {
            if let Some(base) = batch.reset {
                if self.committed_at(base.index) != Some(base.epoch) {
                    return Err(format!("InstallSnapshot: {base:?} is not committed"));
                }
                last = base;
            }
            let cut = before.cut(last, batch);
            if cut.is_none() && batch.entries.is_empty() {
                continue;
            }
            let ends = batch.entries.last().map(|entry| entry.position);
            let theirs = self.source(term, last, ends)?;
            if let Some(first) = cut {
                let ours = self.log_of(last)?;
                if at(ours, first) == at(theirs, first) {
                    return Err(format!("AppendEntries: it truncates {first:?}, which is the leader's"));
                }
                let kept = first.prev();
                last = Position { epoch: at(ours, kept).unwrap_or_default(), index: kept };
            }
            for entry in &batch.entries {
                let Position { epoch, index } = entry.position;
                if index != last.index.next() || at(theirs, index) != Some(epoch) {
                    return Err(format!("AppendEntries: {:?} after {last:?} is not of {term:?}", entry.position));
                }
                if last.index > Index::ZERO && at(theirs, last.index) != Some(last.epoch) {
                    return Err(format!("AppendEntries: it holds {last:?} before, and the leader does not"));
                }
                last = entry.position;
            }
        }
        Ok(last)
    }

    /// The log from which a follower in `term` copies entries up to `ends`: the leader's or, before there is one, a
    /// voter's (the pull rule).
    fn source(&self, term: Epoch, last: Position, ends: Option<Position>) -> Result<&[Epoch], String> {
        let leaders = self.history.get(&term);
        let Some(ends) = ends else {
            return leaders.map(Vec::as_slice).ok_or_else(|| format!("AppendEntries: {term:?} has no leader"));
        };
        let has = |log: &&Vec<Epoch>| at(log, ends.index) == Some(ends.epoch);
        // A pulled log comes from a leader of the term of `last` or a later one. Take the most up-to-date that has
        // `ends`.
        let newer = self.history.range(last.epoch..).map(|(_, log)| log).filter(has);
        let pulled = newer.max_by_key(|log| (log.last(), log.len()));
        let source = leaders.filter(has).or(pulled).map(Vec::as_slice);
        source.ok_or_else(|| format!("AppendEntries: no leader since {last:?} ever had {ends:?}"))
    }

    /// `AdvanceCommit` of the leader of `led`, or `LearnCommit`.
    fn advance(&mut self, replica: &Raft, led: Option<Epoch>, last: Position, commit: Index) -> Result<(), String> {
        if commit.0 > self.committed.len() as u64 {
            let term = led.ok_or("LearnCommit: no leader committed so far")?;
            let history = self.history.get(&term).ok_or("AdvanceCommit: it never became leader")?;
            if at(history, commit) != Some(term) {
                return Err(format!("AdvanceCommit: the entry at {commit:?} is from another term"));
            }
            let has_stored = |node: NodeId| {
                let durable = self.servers.get(&node).map_or(Position::ZERO, |server| server.durable);
                durable.index >= commit && self.log_of(durable).is_ok_and(|log| at(log, commit) == Some(term))
            };
            if !replica.configuration().1.is_commit_quorum(has_stored) {
                return Err(format!("AdvanceCommit: {commit:?} is not on the disks of a quorum"));
            }
            let known = self.committed.len();
            let newly =
                history.get(known..usize::try_from(commit.0).unwrap_or(usize::MAX)).unwrap_or_default().to_vec();
            self.committed.extend(newly);
        }

        let ours = at(self.log_of(last)?, commit);
        if ours != self.committed_at(commit) {
            return Err(format!("LearnCommit: its entry at {commit:?} is not the committed one"));
        }
        Ok(())
    }

    /// The log that ends at `last`.
    fn log_of(&self, last: Position) -> Result<&[Epoch], String> {
        if last == Position::ZERO {
            return Ok(&[]);
        }
        let history = self.history.get(&last.epoch).map(Vec::as_slice).unwrap_or_default();
        let log = usize::try_from(last.index.0).ok().and_then(|len| history.get(..len));
        log.ok_or_else(|| format!("no leader ever had {last:?}"))
    }

    fn committed_at(&self, index: Index) -> Option<Epoch> {
        at(&self.committed, index)
    }
}

/// The epoch of a log's entry at `index`.
fn at(log: &[Epoch], index: Index) -> Option<Epoch> {
    usize::try_from(index.0).ok()?.checked_sub(1).and_then(|place| log.get(place)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A follower had 8 entries, of which `intact` can be read. Its state machine installs a snapshot. Before the
    /// replica learns of that, it truncates its log from `first`, in a term without a leader.
    fn truncate_after_a_snapshot(intact: u64, first: u64) -> Result<Position, String> {
        let (node, last, mut model) = (NodeId(1), Position::new(1, intact), RaftModel::default());
        model.history.insert(Epoch(1), vec![Epoch(1); 10]);
        model.servers.insert(node, Server { last, intact: last, durable: Position::new(1, 8), ..Server::default() });
        model
            .installed(node, &SnapshotDescriptor { position: Position::new(1, 10), ..SnapshotDescriptor::default() })?;
        let write = StreamBatch { truncate_from: Some(Index(first)), ..StreamBatch::default() };
        model.append_entries(Epoch(2), &model.servers[&node], &[write])
    }

    #[test]
    fn without_a_leader_only_corrupt_entries_may_be_truncated_after_a_snapshot() {
        assert_eq!(truncate_after_a_snapshot(4, 5), Ok(Position::new(1, 4)));
        assert!(truncate_after_a_snapshot(4, 4).is_err(), "entry 4 is intact");
        assert!(truncate_after_a_snapshot(8, 5).is_err(), "nothing is corrupt");
    }
}
