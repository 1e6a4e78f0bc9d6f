//! Records a run of a commit protocol. The subject of an event is a transaction, and a picture shows one of them.

use std::collections::BTreeMap;

use triune_sim::Fault;
use triune_transport::{Nanos, NodeId};
use triune_txn::commit::{Effect, Effects, Input, IoSeq, Outcome, Phase, Role, TxnId, TxnView, View};

use crate::labels::CommitLabel;
use crate::recording::{Recording, Scope};
use crate::timeline::{Event, MessageId, Timeline};
use crate::world::name_of;

#[derive(Default)]
pub struct Recorder {
    recording: Recording<TxnId>,
    /// The transactions in the order of their first request.
    txns: Vec<TxnId>,
    /// The transaction that last changed on any machine.
    last_subject: Option<TxnId>,
    /// The transactions that each resource has committed, in order.
    commits: BTreeMap<NodeId, Vec<TxnId>>,
    /// The transactions of the current machine before its step.
    before: Vec<TxnView>,
    /// Whether a timer has caused the current step.
    is_timeout: bool,
    /// What each forced write that is not durable yet records.
    unsynced: BTreeMap<(NodeId, Role, IoSeq), BTreeMap<TxnId, String>>,
}

impl Recorder {
    pub fn started(&mut self, at: Nanos, node: NodeId, roles: &[Role]) {
        let roles = Vec::from_iter(roles.iter().map(name_of)).join(" + ");
        if !self.recording.add_lane(node, format!("{node:?} {roles}")) {
            self.recording.push(at, Event::Restart(node), Scope::Always);
        }
    }

    pub fn crashed(&mut self, at: Nanos, node: NodeId) {
        self.unsynced.retain(|(writer, ..), _| *writer != node);
        self.recording.push(at, Event::Crash(node), Scope::Always);
    }

    pub fn fault(&mut self, at: Nanos, fault: &Fault) {
        self.recording.fault(at, fault, |node| node);
    }

    /// A machine in the state `view` is about to handle `input`.
    pub fn input<M>(&mut self, at: Nanos, node: NodeId, input: &Input<M>, view: View) {
        self.before = view.txns;
        self.is_timeout = matches!(input, Input::Timeout);
        match input {
            Input::Commit(request) if !self.txns.contains(&request.txn) => {
                self.txns.push(request.txn);
                self.recording.note(at, node, format!("client submits {:?}", request.txn), about(request.txn));
            }
            Input::Resolve { txn, outcome, .. } => {
                self.recording.note(at, node, format!("operator chooses {}", name_of(outcome)), about(*txn));
            }
            _ => {}
        }
    }

    /// Records what the step has changed. A write is opaque, so it is named after the changes and messages of its step.
    pub fn stepped<M: CommitLabel>(&mut self, at: Nanos, node: NodeId, view: &View, effects: &Effects<M>) {
        let mut changes = BTreeMap::new();
        for now in &view.txns {
            let before = self.before.iter().find(|before| before.txn == now.txn);
            if before.is_some_and(|before| (before.phase, before.outcome) == (now.phase, now.outcome)) {
                continue;
            }
            if self.is_timeout {
                self.recording.note(at, node, "timeout", about(now.txn));
            }
            if let Some(outcome) = now.outcome.filter(|_| before.is_none_or(|before| before.outcome.is_none())) {
                let label = format!("{}: {}", name_of(&view.role), name_of(&outcome));
                self.recording.push(at, Event::Decision { node, label }, about(now.txn));
            }
            changes.insert(now.txn, state_of(now).to_owned());
            self.last_subject = Some(now.txn);
        }
        for effect in &effects.0 {
            if let Effect::Send { txn, msg, .. } = effect
                && let Some(record) = msg.forced_record()
            {
                changes.insert(*txn, record);
            }
        }
        let last_forced = effects.0.iter().rev().find_map(|effect| match effect {
            Effect::Persist(write) if write.force => Some(write.seq),
            _ => None,
        });
        self.unsynced.extend(last_forced.map(|seq| ((node, view.role, seq), changes)));
    }

    /// The writes of a machine are durable up to `seq`.
    pub fn synced(&mut self, at: Nanos, node: NodeId, role: Role, seq: IoSeq) {
        let writes = self.unsynced.extract_if((node, role, IoSeq::default())..=(node, role, seq), |_, _| true);
        for (txn, label) in writes.flat_map(|(_, changes)| changes) {
            self.recording.push(at, Event::ForcedWrite { node, label }, about(txn));
        }
    }

    pub fn sent(&mut self, at: Nanos, number: u64, txn: TxnId, (from, to): (NodeId, NodeId), label: String) {
        self.recording.push(at, Event::Send { id: MessageId(number), from, to, label }, about(txn));
    }

    pub fn arrived(&mut self, at: Nanos, number: u64) {
        self.recording.receive(at, MessageId(number));
    }

    /// A resource has committed or rolled back its branch.
    pub fn applied(&mut self, at: Nanos, node: NodeId, txn: TxnId, outcome: Outcome) {
        let text = if outcome == Outcome::Commit { "resource commits" } else { "resource rolls back" };
        self.recording.note(at, node, text, about(txn));
        let commits = self.commits.entry(node).or_default();
        // A recovery repeats old commits.
        if outcome == Outcome::Commit && !commits.contains(&txn) {
            commits.push(txn);
        }
        self.last_subject = Some(txn);
    }

    pub fn replied(&mut self, at: Nanos, txn: TxnId, outcome: Outcome) {
        self.recording.note(at, txn.coordinator, format!("client gets {}", name_of(&outcome)), about(txn));
    }

    /// A failure is about the transaction that its violation names. If that names only a node, whose values are wrong, it
    /// is about that node's last commit. A run without a violation shows its first transaction.
    pub fn into_timeline(self, end: Nanos, violation: Option<String>, rows: usize) -> Timeline {
        let Some(violation) = violation else {
            return self.recording.beginning(rows, |txn| Some(txn) == self.txns.first());
        };
        let words = || violation.split([' ', ',', ':', '\n']);
        let named = words().find_map(|word| self.txns.iter().find(|txn| format!("{txn:?}") == word));
        let of_node = words().find_map(|word| self.commits.iter().find(|(node, _)| format!("{node:?}") == word));
        let subject = named.or(of_node.and_then(|(_, commits)| commits.last())).copied().or(self.last_subject);
        self.recording.failure(end, &violation, rows, |txn| Some(*txn) == subject)
    }
}

fn about(txn: TxnId) -> Scope<TxnId> {
    Scope::About(vec![txn])
}

/// Names the log record of a machine that has reached this state.
const fn state_of(txn: &TxnView) -> &'static str {
    match (txn.outcome, txn.phase) {
        (Some(Outcome::Commit), _) => "commit",
        (Some(Outcome::Abort), _) => "abort",
        (None, Phase::Working | Phase::Voting) => "participants",
        (None, Phase::Prepared) => "prepared",
        (None, Phase::PreCommitted) => "pre-commit",
        (None, Phase::PreAborted) => "pre-abort",
        (None, Phase::Terminating) => "attempt",
        (None, Phase::Deciding | Phase::Finished) => "log record",
    }
}
