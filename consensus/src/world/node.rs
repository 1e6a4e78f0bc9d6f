//! One simulated member: a replica behind its gate, its disk (with pending and durable writes) and a small state
//! machine.
//!
//! The node executes most effects itself. Its owner delivers the messages, and decides when writes become durable.
//!
//! ```text
//!  input ─ step ─ gate ─┬─ send ──────────────▶ Output::sends
//!                       ├─ persist ─ pending ─ sync ─ image     (a crash keeps a prefix of pending)
//!                       ├─ apply, snapshots ─ registers ─ local ─▶ input
//!                       └─ replies, role changes ──▶ Output::notifications
//! ```

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use triune_storage::{Entry, Index, IoSeq, Position, StreamBatch};
use triune_transport::{Channel, Nanos, NodeId};

use super::Registers;
use crate::invariants::{Image, Subject};
use crate::{
    AdminError, AdminId, Config, Configuration, Effect, Effects, Gate, Input, ProposalId, ProposeOutcome, ReadError,
    ReadId, RecoverError, RoleChange, SnapshotDescriptor, SnapshotEvent, SnapshotMeta, SnapshotOp,
};

/// An output of a member, other than a message.
#[derive(Clone, Debug, PartialEq)]
pub enum Notification {
    /// The result of a proposal.
    Reply(ProposalId, ProposeOutcome),
    /// The result of a read request.
    Read(ReadId, Result<Index, ReadError>),
    /// The result of an administrative request.
    Admin(AdminId, Result<(), AdminError>),
    /// An entry was applied.
    Applied(Entry),
    /// The state was replaced by a snapshot.
    Installed(SnapshotDescriptor),
    /// The role, leader or epoch changed.
    Role(RoleChange),
    /// The replica reports that its disk lost acknowledged entries.
    LogLost,
    /// The log up to here was compacted.
    Released(Index),
}

/// A member's outputs in one step.
#[derive(Debug)]
pub struct Output<M> {
    /// Messages, in order.
    pub sends: Vec<(NodeId, Channel, M)>,
    /// Notifications, in order.
    pub notifications: Vec<Notification>,
    /// Writes requested, in order; they are in [`Node::pending`] as well.
    pub writes: Vec<StreamBatch>,
}

impl<M> Default for Output<M> {
    fn default() -> Self {
        Self { sends: Vec::new(), notifications: Vec::new(), writes: Vec::new() }
    }
}

/// One member.
#[derive(Clone, Debug)]
pub struct Node<S: Subject> {
    /// The replica's settings. [`Config::boot`] is that of the last start.
    pub cfg: Config,
    /// The initial configuration, unless this member is a spare.
    pub formed: Option<Configuration>,
    /// The replica, or `None` while the member is down.
    pub replica: Option<S>,
    gate: Gate<S::Msg>,
    /// The durable contents of the disk.
    pub image: Image,
    /// The writes that are not durable yet, oldest first.
    pub pending: VecDeque<StreamBatch>,
    /// The state machine.
    pub machine: Registers,
    /// The state machine's last checkpoint.
    pub durable_machine: Registers,
    /// Pending responses of the disk and the state machine, in order.
    pub local: VecDeque<Input<S::Msg>>,
    /// Snapshots made to be sent, until they are dropped.
    pub outgoing: BTreeMap<Position, Bytes>,
    incoming: Option<(SnapshotMeta, Vec<u8>)>,
    effects: Effects<S::Msg>,
    released: Vec<Effect<S::Msg>>,
    /// The number of inputs handled.
    pub steps: u64,
}

impl<S: Subject> Node<S> {
    /// Starts a member with an empty disk.
    pub fn new(cfg: Config, formed: Option<Configuration>, now: Nanos) -> Self {
        let machine = Registers::formed(formed.clone());
        let mut node = Self {
            cfg,
            formed,
            replica: None,
            gate: Gate::default(),
            image: Image::default(),
            pending: VecDeque::new(),
            durable_machine: machine.clone(),
            machine,
            local: VecDeque::new(),
            outgoing: BTreeMap::new(),
            incoming: None,
            effects: Effects::default(),
            released: Vec::new(),
            steps: 0,
        };
        let boot = node.cfg.boot;
        node.restart(now, boot).expect("a valid configuration and an empty disk");
        node
    }

    /// The member's node id.
    pub const fn id(&self) -> NodeId {
        self.cfg.node
    }

    /// The replica of a member that is up.
    ///
    /// # Panics
    /// When it is down.
    pub const fn up(&self) -> &S {
        self.replica.as_ref().expect("the member is up")
    }

    /// Whether the member is running.
    pub const fn is_up(&self) -> bool {
        self.replica.is_some()
    }

    /// Loses power: of the writes that were not durable, the first `kept` survive.
    pub fn crash(&mut self, kept: usize) {
        for batch in self.pending.drain(..).take(kept) {
            self.image.write(batch);
        }
        self.pending.clear();
        self.replica = None;
        self.machine = self.durable_machine.clone();
        self.local.clear();
        self.outgoing.clear();
        self.incoming = None;
    }

    /// Starts the member again from its disk.
    ///
    /// # Errors
    /// As [`crate::Protocol::recover`].
    ///
    /// # Panics
    /// If it is already running.
    pub fn restart(&mut self, now: Nanos, boot: u64) -> Result<(), RecoverError> {
        assert!(self.replica.is_none(), "a member runs once");
        self.cfg.boot = boot;
        self.gate = Gate::new(self.image.seq);
        self.replica = Some(self.recover_replica(now)?);
        Ok(())
    }

    /// Recovers a replica from the disk as it is, without starting it.
    ///
    /// # Errors
    /// As [`crate::Protocol::recover`].
    pub(super) fn recover_replica(&self, now: Nanos) -> Result<S, RecoverError> {
        let applied = (self.machine.descriptor.position != Position::ZERO).then(|| self.machine.descriptor.clone());
        S::recover(self.cfg.clone(), now, self.image.recovered(applied, self.formed.clone()))
    }

    /// Makes the first `count` writes durable, and returns the number to report.
    pub fn sync(&mut self, count: usize) -> Option<IoSeq> {
        let mut seq = None;
        for batch in self.pending.drain(..count.min(self.pending.len())) {
            seq = Some(batch.seq);
            self.image.write(batch);
        }
        seq
    }

    /// Checkpoints the state machine, so that the log can be compacted.
    pub fn checkpoint(&mut self) {
        let upto = self.save();
        self.local.push_back(Input::Compact { upto });
    }

    /// Checkpoints the state machine as on a full disk.
    pub fn force_compact(&mut self) {
        let upto = self.save();
        self.local.push_back(Input::ForceCompact { upto });
    }

    /// Makes the state machine durable, and returns its index.
    fn save(&mut self) -> Index {
        self.durable_machine = self.machine.clone();
        self.image.applied = self.machine.descriptor.position;
        self.machine.descriptor.position.index
    }

    /// Steps the replica and executes its effects. Does nothing while it is down.
    pub fn step(&mut self, now: Nanos, input: Input<S::Msg>, out: &mut Output<S::Msg>) {
        let Some(replica) = self.replica.as_mut() else {
            return;
        };
        self.steps += 1;
        if let Input::Persisted(seq) = input {
            self.gate.persisted(seq, &mut self.released);
        }
        replica.step(now, input, &mut self.effects);
        self.gate.admit(&mut self.effects, &mut self.released);
        replica.check_invariants();
        assert!(replica.durable() <= self.image.seq, "G10: a write is believed durable that no disk confirmed");
        let mut released = std::mem::take(&mut self.released);
        for effect in released.drain(..) {
            self.execute(effect, out);
        }
        self.released = released;
    }

    fn execute(&mut self, effect: Effect<S::Msg>, out: &mut Output<S::Msg>) {
        match effect {
            Effect::Persist(batch) => {
                out.writes.push(batch.clone());
                self.pending.push_back(batch);
            }
            Effect::Send { to, channel, msg, .. } => out.sends.push((to, channel, msg)),
            Effect::Apply { entries, .. } => {
                for entry in entries {
                    self.machine.apply(&entry);
                    out.notifications.push(Notification::Applied(entry));
                }
                self.local.push_back(Input::Applied { upto: self.machine.descriptor.position.index });
            }
            Effect::Reply { id, outcome, .. } => out.notifications.push(Notification::Reply(id, outcome)),
            Effect::Read { id, outcome } => out.notifications.push(Notification::Read(id, outcome)),
            Effect::Admin { id, outcome } => out.notifications.push(Notification::Admin(id, outcome)),
            Effect::Fetch { req, first, last, bytes_max } => {
                self.local.push_back(Input::Entries { req, entries: self.image.read(first, last, bytes_max) });
            }
            Effect::Snapshot(op) => self.snapshot(*op, out),
            Effect::Release { upto } => {
                self.image.release(upto);
                out.notifications.push(Notification::Released(upto));
            }
            Effect::Role(change) => out.notifications.push(Notification::Role(change)),
            Effect::LogLost => out.notifications.push(Notification::LogLost),
        }
    }

    fn snapshot(&mut self, op: SnapshotOp, out: &mut Output<S::Msg>) {
        match op {
            SnapshotOp::Take { at_least } => {
                assert!(self.machine.descriptor.position.index >= at_least, "asked for more than is applied");
                let bytes = self.machine.encode();
                let meta =
                    SnapshotMeta { descriptor: self.machine.descriptor.clone(), bytes: bytes.len() as u64, crc: 0 };
                self.outgoing.insert(meta.descriptor.position, bytes);
                self.local.push_back(Input::Snapshot(SnapshotEvent::Taken(Some(meta))));
            }
            SnapshotOp::Read { req, position, offset, len_max } => {
                let data = self.outgoing.get(&position).map(|bytes| {
                    let from = usize::try_from(offset).unwrap_or(usize::MAX).min(bytes.len());
                    bytes.slice(from..bytes.len().min(from + len_max))
                });
                self.local.push_back(Input::Snapshot(SnapshotEvent::Chunk { req, offset, data }));
            }
            SnapshotOp::Write { meta, offset, data } => self.receive(meta, offset, &data),
            SnapshotOp::Install { meta } => self.install(&meta, out),
            SnapshotOp::Drop { position } => {
                self.outgoing.remove(&position);
                self.incoming.take_if(|(meta, _)| meta.descriptor.position == position);
            }
        }
    }

    fn receive(&mut self, meta: SnapshotMeta, offset: u64, data: &[u8]) {
        if offset == 0 {
            self.incoming = Some((meta.clone(), Vec::new()));
        }
        let position = meta.descriptor.position;
        let (_, bytes) = self.incoming.as_mut().filter(|(of, _)| *of == meta).expect("a chunk of what is received");
        assert_eq!(bytes.len() as u64, offset, "chunks are written in order");
        bytes.extend_from_slice(data);
        let upto = bytes.len() as u64;
        self.local.push_back(Input::Snapshot(SnapshotEvent::Written { position, upto }));
    }

    fn install(&mut self, meta: &SnapshotMeta, out: &mut Output<S::Msg>) {
        let (of, bytes) = self.incoming.take().expect("what is installed was received");
        assert_eq!(of, *meta, "another snapshot is installed than was received");
        assert_eq!(bytes.len() as u64, meta.bytes, "half a snapshot is installed");
        assert!(
            meta.descriptor.position.index > self.machine.descriptor.position.index,
            "installed a snapshot below the applied index"
        );
        self.machine = Registers::decode(meta.descriptor.clone(), bytes.into());
        self.durable_machine = self.machine.clone();
        self.image.applied = self.machine.descriptor.position;
        out.notifications.push(Notification::Installed(meta.descriptor.clone()));
        self.local.push_back(Input::Snapshot(SnapshotEvent::Installed(meta.descriptor.clone())));
    }
}
