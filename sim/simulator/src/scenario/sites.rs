//! The sites of an atomic commit protocol in a scenario, which run one transaction.
//!
//! A node has one site, except that each acceptor of Paxos Commit shares its node with a leader. A participant's
//! resource responds at once. Each step checks the machine's own invariants, and that no two sites decide differently.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};
use triune_txn::commit::{
    self, Address, Branch, Config, Effect, Effects, Gate, Input, IoSeq, LogWrite, Outcome, Phase, Protocol, Recovered,
    ResourceOp, ResourceResponse, Role, TxnId, TxnView, Vote,
};

use super::cluster::{Cluster, Turn};
use super::script::{Link, Request, Script};
use crate::labels::{self, CommitLabel, Label};
use crate::timeline::Event;

pub(super) struct Sites<P: Protocol> {
    sites: BTreeMap<Address, Site<P>>,
    /// The script's transaction, once it has begun.
    txn: Option<TxnId>,
    /// The participants that vote no.
    objectors: BTreeSet<NodeId>,
    /// The outcome at each node that has decided.
    decided: BTreeMap<NodeId, Outcome>,
    /// What the script calls each node.
    names: BTreeMap<NodeId, String>,
    headings: BTreeMap<NodeId, String>,
}

/// A message, with the roles that tell the sites of its two nodes apart.
pub(super) struct Routed<M> {
    from: Role,
    to: Role,
    msg: M,
    label: String,
}

/// One state machine and its log.
struct Site<P: Protocol> {
    config: Arc<Config>,
    /// `None` while the node is down.
    machine: Option<P>,
    gate: Gate<P::Msg>,
    /// The log, and the number of starts.
    disk: Recovered,
    unsynced: Vec<LogWrite>,
    /// Describes the last forced write in `unsynced`, if there is one.
    forced: Option<String>,
}

type SiteTurn<P> = Turn<Routed<<P as Protocol>::Msg>>;

impl<M> Label for Routed<M> {
    fn label(&self) -> String {
        self.label.clone()
    }
}

impl<P: Protocol<Msg: CommitLabel>> Sites<P> {
    pub(super) fn new(script: &Script) -> Self {
        let addresses = script.nodes.iter().filter_map(|node| Some(Address { node: node.id, role: node.role? }));
        let acceptors = Vec::from_iter(addresses.clone().filter(|at| at.role == Role::Acceptor).map(|at| at.node));
        let leaders = acceptors.iter().copied().map(Address::leader);
        let sites = addresses.chain(leaders).map(|at| (at, Site::new(config(at.node, &acceptors))));
        let mut sites = Self {
            sites: sites.collect(),
            txn: None,
            objectors: BTreeSet::new(),
            decided: BTreeMap::new(),
            names: script.nodes.iter().map(|node| (node.id, node.name.clone())).collect(),
            headings: script.nodes.iter().map(|node| (node.id, node.heading())).collect(),
        };

        // The first start sends nothing, and its writes are not part of the transaction.
        let mut unrecorded = Turn::new(Nanos::ZERO);
        for node in &script.nodes {
            sites.restart(node.id, &mut unrecorded);
            sites.sync(node.id, &mut unrecorded);
        }
        sites
    }

    fn begin(&mut self, turn: &mut SiteTurn<P>) -> Result<(), String> {
        if self.txn.is_some() {
            return Err("a scenario has one transaction, and it has begun already".to_owned());
        }
        let running = self.sites.iter().find(|(at, site)| at.role == Role::Coordinator && site.machine.is_some());
        let (&at, coordinator) = running.ok_or("the coordinator is down; restart it first")?;
        let txn = TxnId::new(at.node, coordinator.disk.boot, 1);
        let participants = self.sites.keys().filter(|at| at.role == Role::Participant);
        let branches = participants.map(|at| Branch { node: at.node, body: Bytes::from_static(b"work") }).collect();
        self.txn = Some(txn);
        turn.record(Event::Note { node: Some(at.node), text: "a client asks to commit".to_owned() });
        self.step(at, Input::Commit(commit::Request { txn, branches }), turn);
        Ok(())
    }

    fn step(&mut self, at: Address, input: Input<P::Msg>, turn: &mut SiteTurn<P>) {
        let machine = self.site(at).machine.as_mut().expect("only a running site takes a step");
        let mut effects = Effects::default();
        machine.step(turn.now, input, &mut effects);
        machine.check_invariants();
        self.admit(at, effects, turn);
    }

    /// Executes the effects that wait for no write, and leaves the others in the site's gate.
    fn admit(&mut self, at: Address, mut effects: Effects<P::Msg>, turn: &mut SiteTurn<P>) {
        if effects.0.iter().any(|effect| matches!(effect, Effect::Persist(write) if write.force)) {
            self.site(at).forced = Some(self.describe_write(at, &effects));
        }
        let mut released = Vec::new();
        self.site(at).gate.admit(&mut effects, &mut released);
        self.execute(at, released, turn);
    }

    fn execute(&mut self, at: Address, effects: Vec<Effect<P::Msg>>, turn: &mut SiteTurn<P>) {
        // An outcome that waits for a forced write is not decided yet.
        if self.site(at).forced.is_none()
            && let Some(outcome) = self.view(at).and_then(|view| view.outcome)
        {
            self.decide(at.node, outcome, turn);
        }

        let mut responses = Vec::new();
        for effect in effects {
            match effect {
                Effect::Persist(write) => self.site(at).unsynced.push(write),
                Effect::Send { txn, to, msg, .. } => {
                    let routed = Routed { from: at.role, to: to.role, label: self.label(txn, &msg), msg };
                    turn.send(at.node, to.node, routed);
                }
                Effect::Resource { op, .. } => responses.push(self.call_resource(at.node, op, turn)),
                Effect::Reply { result: Ok(outcome), .. } => self.decide(at.node, outcome, turn),
                Effect::Reply { result: Err(error), .. } => {
                    turn.record(Event::Note { node: Some(at.node), text: format!("rejected: {error}") });
                }
                _ => {}
            }
        }
        for response in responses {
            self.step(at, Input::Resource(response), turn);
        }
    }

    fn label(&self, txn: TxnId, msg: &P::Msg) -> String {
        let label = msg.label_with_names(|node| self.names.get(&node).cloned().unwrap_or_default());
        // A restarted coordinator of Paxos Commit has each ID aborted that it had reserved. A reader must not take that
        // for the outcome of the script's transaction.
        if Some(txn) == self.txn { label } else { format!("{label} for an unused ID") }
    }

    fn call_resource(&mut self, node: NodeId, op: ResourceOp, turn: &mut SiteTurn<P>) -> ResourceResponse {
        match op {
            ResourceOp::Prepare { txn, .. } if self.objectors.contains(&node) => {
                ResourceResponse::Prepared { txn, vote: Vote::No, redo: Bytes::new() }
            }
            ResourceOp::Prepare { txn, body } => ResourceResponse::Prepared { txn, vote: Vote::Yes, redo: body },
            ResourceOp::Recover { txn, .. } => ResourceResponse::Recovered { txn, is_restored: true },
            ResourceOp::Finish { txn, outcome } => {
                self.decide(node, outcome, turn);
                ResourceResponse::Finished { txn, is_done: true }
            }
            ResourceOp::Flush => ResourceResponse::Flushed { is_done: true },
            op => unimplemented!("the scenario's resource does not know {op:?}"),
        }
    }

    /// Draws the first decision of a node, and checks it against all earlier decisions.
    fn decide(&mut self, node: NodeId, outcome: Outcome, turn: &mut SiteTurn<P>) {
        if self.decided.get(&node) == Some(&outcome) {
            return;
        }
        turn.record(Event::Decision { node, label: labels::outcome(outcome).to_owned() });
        if let Some((&other, &earlier)) = self.decided.iter().find(|(_, earlier)| **earlier != outcome) {
            let describe = |node: NodeId, outcome: Outcome| {
                format!("{} decides {}", self.headings.get(&node).map_or("", String::as_str), labels::outcome(outcome))
            };
            turn.record(Event::Violation(format!("{}, but {}", describe(other, earlier), describe(node, outcome))));
        }
        self.decided.insert(node, outcome);
    }

    /// Says what a forced write among `effects` records. The log's bytes are opaque, so this relies on the messages of
    /// the same step, and on the site's state after it.
    fn describe_write(&self, at: Address, effects: &Effects<P::Msg>) -> String {
        let implied = effects.0.iter().find_map(|effect| match effect {
            Effect::Send { msg, .. } => msg.forced_record(),
            _ => None,
        });
        let Some(view) = self.view(at) else {
            return implied.unwrap_or_else(|| "metadata".to_owned());
        };
        implied.unwrap_or_else(|| match view.outcome {
            Some(outcome) => format!("{} record", labels::outcome(outcome)),
            None if matches!(view.phase, Phase::Working | Phase::Voting) => "begun".to_owned(),
            None => phase(view.phase).to_owned(),
        })
    }

    /// The transaction as a running site sees it, if it knows of it.
    fn view(&self, at: Address) -> Option<TxnView> {
        self.sites.get(&at)?.machine.as_ref()?.view().txn(self.txn?).cloned()
    }

    fn addresses(&self, node: NodeId) -> Vec<Address> {
        self.sites.keys().copied().filter(|at| at.node == node).collect()
    }

    fn site(&mut self, at: Address) -> &mut Site<P> {
        self.sites.get_mut(&at).expect("the sites address only each other")
    }
}

impl<P: Protocol<Msg: CommitLabel>> Cluster for Sites<P> {
    type Msg = Routed<P::Msg>;

    fn request(&mut self, request: &Request, turn: &mut SiteTurn<P>) -> Result<(), String> {
        match request {
            Request::Begin => self.begin(turn),
            Request::VoteNo(node) if !self.sites.contains_key(&Address::participant(*node)) => {
                Err("only a participant votes; expected one such as `p1`".to_owned())
            }
            Request::VoteNo(_) if self.txn.is_some() => Err("`vote` must come before `begin`".to_owned()),
            Request::VoteNo(node) => {
                self.objectors.insert(*node);
                Ok(())
            }
            Request::Propose(..) => unreachable!("the parser allows no proposal for a commit protocol"),
        }
    }

    fn receive(&mut self, link: Link, Routed { from, to, msg, .. }: Self::Msg, turn: &mut SiteTurn<P>) {
        let input = Input::Message { from: Address { node: link.from, role: from }, msg };
        self.step(Address { node: link.to, role: to }, input, turn);
    }

    /// A write that is not forced becomes durable too, but is not drawn.
    fn sync(&mut self, node: NodeId, turn: &mut SiteTurn<P>) {
        for at in self.addresses(node) {
            while let Some(last) = self.site(at).sync() {
                if let Some(label) = self.site(at).forced.take() {
                    turn.record(Event::ForcedWrite { node, label });
                }
                let mut released = Vec::new();
                self.site(at).gate.persisted(last, &mut released);
                self.execute(at, released, turn);
                self.step(at, Input::Persisted(last), turn);
            }
        }
    }

    fn deadline(&self, node: NodeId) -> Option<Nanos> {
        let sites = self.sites.iter().filter(|(at, _)| at.node == node);
        sites.filter_map(|(_, site)| site.machine.as_ref()?.next_deadline()).min()
    }

    fn timeout(&mut self, node: NodeId, turn: &mut SiteTurn<P>) {
        for at in self.addresses(node) {
            self.step(at, Input::Timeout, turn);
        }
    }

    fn crash(&mut self, node: NodeId) {
        for at in self.addresses(node) {
            self.site(at).machine = None;
        }
    }

    fn restart(&mut self, node: NodeId, turn: &mut SiteTurn<P>) {
        for at in self.addresses(node) {
            let effects = self.site(at).start(at.role, turn.now);
            self.admit(at, effects, turn);
        }
    }

    fn status(&self, node: NodeId) -> String {
        let view = self.addresses(node).first().and_then(|at| Some((at.role, self.view(*at)?.phase)));
        match (self.decided.get(&node), view) {
            (Some(Outcome::Commit), _) => "committed".to_owned(),
            (Some(Outcome::Abort), _) => "aborted".to_owned(),
            (None, Some((Role::Participant, phase))) if phase.is_in_doubt() => "in doubt, holds its locks".to_owned(),
            (None, Some(_)) => "knows no outcome".to_owned(),
            (None, None) => "has no record".to_owned(),
        }
    }
}

impl<P: Protocol> Site<P> {
    fn new(config: Config) -> Self {
        let disk = Recovered { records: Vec::new(), last_seq: IoSeq::NONE, boot: 0 };
        Self {
            config: Arc::new(config),
            machine: None,
            gate: Gate::default(),
            disk,
            unsynced: Vec::new(),
            forced: None,
        }
    }

    /// Recovers the machine from the log, and returns its first effects.
    fn start(&mut self, role: Role, now: Nanos) -> Effects<P::Msg> {
        self.disk.boot += 1;
        self.gate = Gate::new(self.disk.last_seq);
        let mut effects = Effects::default();
        let machine = P::recover(role, Arc::clone(&self.config), now, self.disk.clone(), &mut effects);
        self.machine = Some(machine.expect("a site recovers from its own log"));
        effects
    }

    /// Makes all writes durable, and returns the number of the last one. `None` if there were none.
    fn sync(&mut self) -> Option<IoSeq> {
        self.disk.last_seq = self.unsynced.last()?.seq;
        for write in self.unsynced.drain(..) {
            if write.replaces {
                self.disk.records.clear();
            }
            self.disk.records.extend(write.records);
        }
        Some(self.disk.last_seq)
    }
}

/// The default settings, with fewer retries and reserved IDs. These would only repeat the same arrows.
fn config(node: NodeId, acceptors: &[NodeId]) -> Config {
    let mut config = Config::new(node);
    config.resend = Nanos::from_millis(400);
    config.vote_attempts = 2;
    config.paxos.acceptors = acceptors.to_vec();
    config.paxos.leaders = acceptors.to_vec();
    config.paxos.reserve = 4;
    config
}

const fn phase(phase: Phase) -> &'static str {
    match phase {
        Phase::PreCommitted => "pre-committed",
        Phase::PreAborted => "pre-aborted",
        Phase::Prepared => "prepared",
        _ => "metadata",
    }
}
