//! Records a run of a consensus protocol. The subject of an event is a log index.
//!
//! A message is shown if it carries the entry, or if the step that sends or receives it changes something that is
//! shown. A heartbeat is shown only if its arrival does.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use bytes::Bytes;
use triune_consensus::invariants::State;
use triune_consensus::raft::Raft;
use triune_consensus::world::{Observation, Output};
use triune_consensus::{Config, Entry, Epoch, Index, Input, Protocol as _, Recovered, Role, StreamBatch, Wire as _};
use triune_storage::EpochRange;
use triune_transport::{GroupId, Nanos, NodeId};

use crate::labels::{self, Label as _, Vocabulary};
use crate::recording::{Recording, Scope};
use crate::timeline::{Event, MessageId, Timeline};

pub(super) struct Recorder<P> {
    protocol: PhantomData<P>,
    recording: Recording<Index>,
    now: Nanos,
    /// The message that the current step handles.
    arrival: Option<MessageId>,
    /// The node whose crash the current step is told of, perhaps falsely.
    suspect: Option<NodeId>,
    /// The scope of the current step, and of the writes that it reports as durable.
    scope: Scope<Index>,
    /// The newest entry that the last step has written or committed.
    last_subject: Option<Index>,
    /// The leader that has committed in the last step, and its state after that.
    last_commit: Option<(NodeId, State)>,
    /// The epoch of each entry on each node's disk.
    disks: BTreeMap<NodeId, BTreeMap<Index, Epoch>>,
    /// The first entry that the leader of each epoch has appended.
    first_entries: BTreeMap<Epoch, Index>,
}

impl<P: Vocabulary> Recorder<P> {
    pub(super) fn new() -> Self {
        let (protocol, recording) = Default::default();
        Self {
            protocol,
            recording,
            now: Nanos::ZERO,
            arrival: None,
            suspect: None,
            scope: Scope::NEVER,
            last_subject: None,
            last_commit: None,
            disks: BTreeMap::new(),
            first_entries: BTreeMap::new(),
        }
    }

    pub(super) fn observe(&mut self, at: Nanos, observation: &Observation<'_, P::Msg>) {
        self.now = at;
        match *observation {
            Observation::Arrival { message } => {
                self.recording.receive(at, MessageId(message));
                self.arrival = Some(MessageId(message));
            }
            Observation::Input { node, input } => self.begin_step(node, input),
            Observation::Step { node, before, after, output, first_message } => {
                self.record_changes(node, &before, &after, output);
                self.end_step(node, output, first_message);
            }
            Observation::Durable { node, batch } => {
                self.store(node, batch);
                let scope = scope_of(batch);
                self.scope.widen(scope.clone());
                self.recording.push(at, Event::ForcedWrite { node, label: describe_write::<P>(batch) }, scope);
            }
            Observation::Fault(fault) => self.recording.fault(at, fault, |node| node),
            Observation::Crash(node) => self.recording.push(at, Event::Crash(node), Scope::Always),
            Observation::Restart(node) => self.recording.push(at, Event::Restart(node), Scope::Always),
        }
    }

    /// A failure is about the entry that its violation names, such as `i17`, or else about that of the last step.
    pub(super) fn into_timeline(mut self, violation: Option<String>, rows: usize) -> Timeline {
        let Some(violation) = violation else { return self.recording.beginning(rows, |_| true) };
        if let Some((subjects, text)) = self.commit_of_older_term() {
            self.recording.push(self.now, Event::Note { node: None, text }, Scope::Always);
            return self.recording.failure(self.now, &violation, rows, |index| subjects.contains(index));
        }
        let mut words = violation.lines().take(1).flat_map(|line| line.split([' ', ',']));
        let named = words.find_map(|word| word.strip_prefix('i')?.parse().ok());
        let subject = named.map(Index).or(self.last_subject);
        self.recording.failure(self.now, &violation, rows, |index| subject.is_none_or(|subject| subject == *index))
    }

    /// Explains the last step, if a leader of Raft has committed only entries of older terms in it. That looks harmless
    /// without the leader's own first entry, so both are returned as subjects.
    fn commit_of_older_term(&self) -> Option<([Index; 2], String)> {
        let (leader, State { commit, epoch, .. }) = self.last_commit.filter(|_| P::NAME == Raft::NAME)?;
        let older = *self.disks.get(&leader)?.get(&commit).filter(|older| **older < epoch)?;
        let own = *self.first_entries.get(&epoch)?;
        let holders = self.disks.iter().filter(|(_, disk)| disk.get(&own) == Some(&epoch));
        let holders = holders.map(|(node, _)| format!("{node:?}")).reduce(|list, node| format!("{list}, {node}"));
        let older = P::epoch(older);
        let term = P::epoch(epoch);
        let holders = holders.as_deref().unwrap_or("no node");
        let text = format!(
            "{leader:?} commits #{} of {older} in {term}, before a quorum has acknowledged any entry of {term}. The \
             first of these, #{}, is on the disk of {holders} (a seed's quorums need not be majorities). Raft forbids \
             this commit: a later leader can overwrite an older term's entry even if a quorum has it (figure 8 of the \
             Raft paper).",
            commit.0, own.0
        );
        Some(([commit, own], text))
    }

    fn store(&mut self, node: NodeId, batch: &StreamBatch) {
        let disk = self.disks.entry(node).or_default();
        if let Some(first_removed) = batch.reset.map(|_| Index::ZERO).or(batch.truncate_from) {
            disk.split_off(&first_removed);
        }
        disk.extend(batch.entries.iter().map(|entry| (entry.position.index, entry.position.epoch)));
    }

    fn begin_step(&mut self, node: NodeId, input: &Input<P::Msg>) {
        self.recording.add_lane(node, format!("{node:?}"));
        if !matches!(input, Input::Persisted(_)) {
            self.scope = Scope::NEVER;
        }
        if !matches!(input, Input::Message { .. }) {
            self.arrival = None;
        }
        self.suspect = if let Input::CrashHint(peer) = input { Some(*peer) } else { None };
    }

    fn record_changes(&mut self, node: NodeId, before: &State, after: &State, output: &Output<P::Msg>) {
        self.last_subject =
            output.writes.iter().flat_map(|batch| &batch.entries).map(|entry| entry.position.index).max();
        let is_leader = after.role == Role::Leader;
        self.last_commit = (is_leader && after.commit > before.commit).then_some((node, *after));
        if is_leader && before.last.epoch < after.epoch && after.last.epoch == after.epoch {
            self.first_entries.insert(after.epoch, before.last.index.next());
        }
        if self.suspect.is_some() && self.suspect == before.leader {
            self.recording.note(self.now, node, "suspects its leader", Scope::Always);
        }
        output.writes.iter().for_each(|batch| self.scope.widen(scope_of(batch)));
        if (before.role, before.epoch) != (after.role, after.epoch) {
            let label = P::role(after.role, after.epoch);
            self.recording.push(self.now, Event::Role { node, label, is_leader }, Scope::Always);
            self.scope = Scope::Always;
        }
        if after.commit > before.commit {
            let indexes = before.commit.0 + 1..=after.commit.0;
            let label = match indexes.clone().count() {
                1 => format!("commit #{}", after.commit.0),
                _ => format!("commit #{} to #{}", indexes.start(), indexes.end()),
            };
            let scope = Scope::About(indexes.map(Index).collect());
            self.scope.widen(scope.clone());
            self.recording.push(self.now, Event::Decision { node, label }, scope);
            self.last_subject = Some(after.commit);
        }
    }

    fn end_step(&mut self, from: NodeId, output: &Output<P::Msg>, first_message: u64) {
        let step = std::mem::replace(&mut self.scope, Scope::NEVER);
        for (id, (to, _, msg)) in (first_message..).map(MessageId).zip(&output.sends) {
            let scope = match msg.entries() {
                [] if msg.is_heartbeat() => Scope::NEVER,
                [] => step.clone(),
                entries => about(entries),
            };
            self.recording.add_lane(*to, format!("{to:?}"));
            self.recording.push(self.now, Event::Send { id, from, to: *to, label: msg.label() }, scope);
        }
        if let Some(id) = self.arrival.take() {
            self.recording.widen(id, step);
        }
    }
}

fn describe_write<P: Vocabulary>(batch: &StreamBatch) -> String {
    let mut parts = Vec::new();
    parts.extend(batch.reset.map(|base| format!("snapshot up to #{}", base.index.0)));
    parts.extend(batch.truncate_from.map(|index| format!("truncate from #{}", index.0)));
    for run in batch.entries.chunk_by(|a, b| a.position.epoch == b.position.epoch) {
        parts
            .extend(run.first().map(|first| format!("{} of {}", labels::entries(run), P::epoch(first.position.epoch))));
    }
    parts.extend(batch.state.as_ref().map(describe_hard_state::<P>));
    parts.join(", ")
}

/// Only a replica can decode its hard state, so this starts one from it.
fn describe_hard_state<P: Vocabulary>(state: &Bytes) -> String {
    // A hard state refers to entries of the log. It fits a long log of the lowest epoch.
    let runs = vec![EpochRange { epoch: Epoch::ZERO, first: Index(1), last: Index(u32::MAX.into()) }];
    let disk = Recovered { state: Some(state.clone()), runs, ..Recovered::default() };
    match P::recover(Config::new(GroupId(0), NodeId(1), 1), Nanos::ZERO, disk) {
        Ok(replica) => P::hard_state(&replica.view()).join(", "),
        Err(error) => format!("unreadable hard state: {error}"),
    }
}

/// A vote, a promise, a truncation or a snapshot can affect any entry.
fn scope_of(batch: &StreamBatch) -> Scope<Index> {
    let only_appends = batch.state.is_none() && batch.truncate_from.is_none() && batch.reset.is_none();
    if only_appends { about(&batch.entries) } else { Scope::Always }
}

fn about(entries: &[Entry]) -> Scope<Index> {
    Scope::About(entries.iter().map(|entry| entry.position.index).collect())
}
