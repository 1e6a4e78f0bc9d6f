//! Records a run of whole members: the entries of all groups as they are replicated, synced and committed, and which
//! member leads which groups. Messages without entries are left out, and so is the cluster that a restore starts.
//!
//! An entry is named after the operations that it decodes to. Its subjects are its group and, if it is a phase of a
//! transaction across groups, that transaction. The picture of a transaction leaves out how its entries are replicated.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_cache::internal::store as cache;
use triune_consensus::paxos::PaxosMsg;
use triune_consensus::raft::RaftMsg;
use triune_consensus::zab::ZabMsg;
use triune_consensus::{Entry, EntryKind, FRAME_HEADER_BYTES, Index, Role, StreamBatch, Wire, frame_group};
use triune_kv::internal::store as kv;
use triune_member::api::FIRST_GROUP;
use triune_member::store::{Operation, take_field};
use triune_member::testing::{Member, envelope};
use triune_mq::internal::store as mq;
use triune_sim::Fault;
use triune_transport::{Channel, GroupId, Nanos, NodeId};
use triune_txn::global::DecisionOp;

use super::node::Node;
use crate::labels::{self, Label};
use crate::recording::{Recording, Scope};
use crate::timeline::{Event, MessageId, Timeline};
use crate::world::{Consensus, name_of};

/// Members are given by their place among the simulation's nodes, which stays the same when a disk is replaced.
pub struct Recorder {
    protocol: Consensus,
    recording: Recording<Subject>,
    /// The lane of each disk.
    lanes: BTreeMap<NodeId, NodeId>,
    /// The groups that each member leads.
    led: BTreeMap<usize, BTreeSet<GroupId>>,
    /// The frames that were sent, by their receiver and their address in memory. Holding a frame keeps that unique.
    frames: BTreeMap<(NodeId, *const u8), (MessageId, Bytes)>,
    /// The entries that each member has written.
    logs: BTreeMap<(usize, GroupId, Index), Entry>,
    /// The highest index that any member has applied.
    applied: BTreeMap<GroupId, Index>,
    /// The groups that have prepared each transaction.
    prepared: BTreeMap<u64, BTreeSet<GroupId>>,
    /// The transactions whose decision group 0 has, at the highest index that any member has applied.
    decided: BTreeSet<u64>,
    /// Whether each group has first finished a transaction with a commit, or with an abort.
    outcomes: BTreeMap<u64, BTreeMap<GroupId, bool>>,
    /// The last transaction that one group has committed and another has aborted.
    torn: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    Group(GroupId),
    Transaction(u64),
}

/// What one operation of an entry does.
enum Action {
    Prepare(u64),
    Decide(u64),
    Finish(cache::Finish),
    /// Group 0 notes that a group has finished these transactions.
    Finished(GroupId, Vec<u64>),
    Other(String),
}

impl Recorder {
    pub fn new(protocol: Consensus) -> Self {
        let (recording, lanes, led, frames, logs, applied, prepared, decided, outcomes) = Default::default();
        Self { protocol, recording, lanes, led, frames, logs, applied, prepared, decided, outcomes, torn: None }
    }

    pub fn started(&mut self, at: Nanos, n: usize, node: &Node) {
        self.lanes.insert(node.id, lane(n));
        if !self.recording.add_lane(lane(n), node.name.clone()) {
            self.recording.push(at, Event::Restart(lane(n)), Scope::Always);
        }
    }

    pub fn stopped(&mut self, at: Nanos, n: usize) {
        self.led.remove(&n);
        self.recording.push(at, Event::Crash(lane(n)), Scope::Always);
    }

    pub fn fault(&mut self, at: Nanos, fault: &Fault) {
        self.recording.fault(at, fault, |disk| self.lanes.get(&disk).copied().unwrap_or(disk));
    }

    pub fn role_changed(&mut self, at: Nanos, n: usize, group: GroupId, role: Role) {
        let led = self.led.entry(n).or_default();
        let has_changed = if role == Role::Leader { led.insert(group) } else { led.remove(&group) };
        if has_changed {
            let groups = led.iter().map(|group| format!("{group:?}")).reduce(|list, group| format!("{list}, {group}"));
            let label = groups.map_or_else(|| "follower".to_owned(), |groups| format!("leader of {groups}"));
            self.recording.push(at, Event::Role { node: lane(n), label, is_leader: !led.is_empty() }, Scope::Always);
        }
    }

    pub fn written(&mut self, n: usize, batch: &StreamBatch) {
        let group = GroupId(batch.stream.0);
        self.logs.extend(batch.entries.iter().map(|entry| ((n, group, entry.position.index), entry.clone())));
    }

    pub fn synced(&mut self, at: Nanos, n: usize, batches: &[StreamBatch]) {
        for batch in batches.iter().filter(|batch| !batch.entries.is_empty()) {
            let group = GroupId(batch.stream.0);
            let label = format!("{group:?} {}", labels::entries(&batch.entries));
            let event = Event::ForcedWrite { node: lane(n), label };
            self.recording.push(at, event, Scope::About(vec![Subject::Group(group)]));
        }
    }

    pub fn sent(&mut self, at: Nanos, n: usize, to: NodeId, channel: Channel, frame: &Bytes) {
        let (Some(&to), Channel::Log) = (self.lanes.get(&to), channel) else { return };
        let Some((group, label, _)) = self.decode(frame).filter(|(.., entries)| !entries.is_empty()) else {
            return;
        };
        let id = MessageId(self.frames.len() as u64);
        self.frames.insert((to, frame.as_ptr()), (id, frame.clone()));
        let label = format!("{group:?} {label}");
        let scope = Scope::About(vec![Subject::Group(group)]);
        self.recording.push(at, Event::Send { id, from: lane(n), to, label }, scope);
    }

    pub fn arrived(&mut self, at: Nanos, n: usize, frame: &Bytes) {
        if let Some((id, _)) = self.frames.get(&(lane(n), frame.as_ptr())) {
            self.recording.receive(at, *id);
        }
    }

    /// Records the entries that this member is the first to apply.
    pub fn applied(&mut self, at: Nanos, n: usize, member: &Member) {
        let data_groups = member.groups().map(|(group, position, _)| (group, position));
        for (group, position) in [(FIRST_GROUP, member.position())].into_iter().chain(data_groups) {
            let known = self.applied.entry(group).or_default();
            let indexes = known.0 + 1..=position.index.0;
            *known = position.index.max(*known);
            for index in indexes.clone() {
                for action in self.logs.get(&(n, group, Index(index))).map(actions).unwrap_or_default() {
                    // Group 0 rejects a decision that comes too late.
                    if let Action::Decide(id) = action
                        && has_decision(member, id)
                    {
                        self.decided.insert(id);
                    }
                    self.record_action(at, n, (group, index), &action);
                }
            }
            if group == FIRST_GROUP && !indexes.is_empty() {
                self.record_forgotten(at, n, member);
            }
        }
    }

    /// A failure is about a torn transaction, or else about the group that its violation names, or else about all.
    pub fn into_timeline(self, end: Nanos, violation: Option<String>, rows: usize) -> Timeline {
        let mut legend = "Each lane is a member. A group, such as g0, is a replicated log, and #1 is its first entry. \
            An entry is drawn at the member that applies it first."
            .to_owned();
        let mut timeline = match (violation, self.torn) {
            (None, _) => self.recording.beginning(rows, |_| true),
            (Some(violation), Some(id)) => {
                legend += &format!(" {} is a transaction across groups, and g0 stores its decision.", name(id));
                self.torn_transaction(id, end, &violation, rows)
            }
            (Some(violation), None) => {
                let words = Vec::from_iter(violation.lines().take(1).flat_map(|line| line.split([' ', ',', ':'])));
                let named = words.windows(2).find_map(|pair| pair[1].parse().ok().filter(|_| pair[0] == "group"));
                let subject = named.map(|group| Subject::Group(GroupId(group)));
                self.recording.failure(end, &violation, rows, |shown| subject.is_none_or(|subject| subject == *shown))
            }
        };
        let start = timeline.events.first().map_or(end, |(at, _)| *at);
        timeline.events.insert(0, (start, Event::Note { node: None, text: legend }));
        timeline
    }

    fn torn_transaction(mut self, id: u64, end: Nanos, violation: &str, rows: usize) -> Timeline {
        let verb = |has_committed: &bool| if *has_committed { "committed" } else { "aborted" };
        let outcomes = self.outcomes[&id].iter().map(|(group, outcome)| format!("{} in {group:?}", verb(outcome)));
        let text = format!("{} is {}", name(id), Vec::from_iter(outcomes).join(", "));
        self.recording.push(end, Event::Note { node: None, text }, Scope::Always);
        self.recording.hide(|event| matches!(event, Event::Role { .. }));
        self.recording.failure(end, violation, rows, |shown| *shown == Subject::Transaction(id))
    }

    fn record_action(&mut self, at: Nanos, n: usize, (group, index): (GroupId, u64), action: &Action) {
        let label = format!("{group:?} #{index}: {}", self.describe(action));
        let transactions = action.transactions().iter().copied().map(Subject::Transaction);
        let scope = Scope::About(transactions.chain([Subject::Group(group)]).collect());
        self.recording.push(at, Event::Decision { node: lane(n), label }, scope);
        match action {
            Action::Prepare(id) => _ = self.prepared.entry(*id).or_default().insert(group),
            Action::Finish(finish) => self.finished(group, *finish),
            _ => {}
        }
    }

    fn describe(&self, action: &Action) -> String {
        match action {
            Action::Prepare(id) => format!("prepare {}", name(*id)),
            Action::Decide(id) if self.decided.contains(id) => format!("decide to commit {}", name(*id)),
            Action::Decide(id) => format!("reject the commit of {}", name(*id)),
            Action::Finish(finish) => {
                let (verb, reason) = match (finish.succeeded, finish.is_from_coordinator) {
                    (Some(_), true) => ("commit", "the coordinator says so"),
                    (None, true) => ("abort", "the coordinator says so"),
                    (Some(_), false) => ("commit", "g0 has the decision"),
                    (None, false) => ("abort", "g0 has no decision after the deadline"),
                };
                format!("{verb} {}, because {reason}", name(finish.id))
            }
            Action::Finished(group, _) => format!("{group:?} has finished"),
            Action::Other(text) => text.clone(),
        }
    }

    /// Records the decisions that group 0 no longer has, and the groups that still need them.
    fn record_forgotten(&mut self, at: Nanos, n: usize, member: &Member) {
        for id in self.decided.extract_if(.., |id| !has_decision(member, *id)) {
            let has_finished = |group| self.outcomes.get(&id).is_some_and(|outcomes| outcomes.contains_key(group));
            let waiting = self.prepared.get(&id).into_iter().flatten().filter(|group| !has_finished(*group));
            let waiting = waiting.map(|group| format!("{group:?}")).reduce(|list, group| format!("{list}, {group}"));
            let mut text = format!("g0 forgets the decision to commit {}", name(id));
            text.extend(waiting.map(|groups| format!(", which is still prepared in {groups}")));
            let scope = Scope::About(vec![Subject::Transaction(id), Subject::Group(FIRST_GROUP)]);
            self.recording.note(at, lane(n), text, scope);
        }
    }

    /// Only a group's first finish has an effect.
    fn finished(&mut self, group: GroupId, finish: cache::Finish) {
        let outcomes = self.outcomes.entry(finish.id).or_default();
        outcomes.entry(group).or_insert(finish.succeeded.is_some());
        if outcomes.values().min() != outcomes.values().max() {
            self.torn = Some(finish.id);
        }
    }

    /// Returns the group, the label and the entries of a replica's frame. That of a data group ends with the IDs of both replicas.
    fn decode(&self, frame: &Bytes) -> Option<(GroupId, String, Vec<Entry>)> {
        fn message<M: Wire + Label>(group: GroupId, body: Bytes) -> Option<(GroupId, String, Vec<Entry>)> {
            let message = M::decode(body).ok()?;
            Some((group, message.label(), message.entries().to_vec()))
        }

        let is_replica = frame.get(2..4) == Some(&[0, 0]);
        let group = frame_group(frame).ok().filter(|_| is_replica)?;
        let trailer_bytes = if group == FIRST_GROUP { 0 } else { 2 * size_of::<NodeId>() };
        let body = frame.slice(FRAME_HEADER_BYTES..frame.len() - trailer_bytes);
        match self.protocol {
            Consensus::Raft => message::<RaftMsg>(group, body),
            Consensus::Paxos => message::<PaxosMsg>(group, body),
            Consensus::Zab => message::<ZabMsg>(group, body),
        }
    }
}

impl Action {
    fn transactions(&self) -> &[u64] {
        match self {
            Self::Prepare(id) | Self::Decide(id) | Self::Finish(cache::Finish { id, .. }) => std::slice::from_ref(id),
            Self::Finished(_, ids) => ids,
            Self::Other(_) => &[],
        }
    }
}

/// Decodes an entry as far as a picture needs it.
fn actions(entry: &Entry) -> Vec<Action> {
    match EntryKind::from_u8(entry.kind) {
        Some(EntryKind::Command) => {}
        kind => return Vec::from_iter(kind.map(|kind| Action::Other(name_of(&kind)))),
    }
    let mut head = entry.head.slice(envelope().len()..);
    let mut payload = entry.sections.clone().into_iter();
    let mut actions = Vec::new();
    while let Ok((number, field)) = take_field(&mut head) {
        let other = |text: &str| Action::Other(text.to_owned());
        actions.push(if cache::Op::NUMBERS.contains(&number) {
            match cache::Op::decode(number, field, &mut payload) {
                Ok(cache::Op::Txn(txn)) => {
                    txn.prepare.map_or_else(|| other("cache write"), |it| Action::Prepare(it.id))
                }
                Ok(cache::Op::Finish(finish)) => Action::Finish(finish),
                Ok(cache::Op::Step(_)) => other("slot change"),
                _ => other("cache write"),
            }
        } else if DecisionOp::NUMBERS.contains(&number) {
            match DecisionOp::decode(number, field, &mut payload) {
                Ok(DecisionOp::Decide(decide)) => Action::Decide(decide.id),
                Ok(DecisionOp::Finished { group, ids }) => Action::Finished(group, ids),
                _ => other("pause of decisions"),
            }
        } else if kv::Op::NUMBERS.contains(&number) {
            other("key-value write")
        } else if mq::Op::NUMBERS.contains(&number) {
            other("queue write")
        } else {
            other("system write")
        });
    }
    actions
}

/// Whether group 0 at this member has the record of a commit.
fn has_decision(member: &Member, id: u64) -> bool {
    member.store::<cache::CacheDecisions>().is_some_and(|decisions| decisions.has_record(id))
}

/// Abbreviates the random ID of a transaction.
fn name(id: u64) -> String {
    format!("T{:04x}", id >> 48)
}

const fn lane(n: usize) -> NodeId {
    NodeId(n as u64 + 1)
}
