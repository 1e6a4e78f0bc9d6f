//! A replica combined with an application's state machine ([`App`]).
//!
//! It is a pure [`Machine`], so both the driver and a simulator can run it. The application's state lives in memory and
//! is serialized as one byte string. Applications with larger state use [`crate::BufferedReplica`] directly.
//!
//! The replica never serializes the state itself, because it could do nothing else meanwhile. It outputs a copy, in
//! [`ReplicaOutput::Save`] or [`ReplicaOutput::Serialize`], and continues until the result comes back as a request.
//!
//! ```text
//!  Propose ──▶ pending by id ──Accepted(position)──▶ pending by position ──apply──▶ Applied, or Lost
//!                   └──────Rejected──▶ Rejected         └── snapshot beyond it ──▶ Unknown
//! ```
//!
//! 1. Each request gets exactly one response, with its token; a proposal's comes from this replica's own apply.
//! 2. After `Rejected` or `Lost`, the command is never applied. After `Unknown`, it may have been.
//! 3. Entries reach [`App::apply`] once each, in log order, starting from [`App::restore`] or an empty application.
//! 4. The log is compacted only up to a state that the application has reported as saved.
//! 5. A snapshot from a peer is output for saving before any request is served from it.

mod ascending;
mod snapshots;

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::fmt;

use bytes::{Bytes, BytesMut};
use triune_storage::{Entry, Epoch, Index, Position};
use triune_transport::{FrameParts, GroupId, Lane, Nanos};

use self::ascending::Ascending;
use self::snapshots::decode_saved;
pub use self::snapshots::{SerializedSnapshot, SnapshotToSave, SnapshotToSend};
use crate::{
    AdminError, AdminId, AdminOp, BufferedReplica, Config, ConfigEntry, Effect, EntryKind, Input, Machine,
    MachineEffect, MachineInput, Proposal, ProposalId, ProposeError, ProposeOutcome, Protocol, ReadError, ReadId,
    RecoverError, Recovered, RoleChange, SnapshotDescriptor, SnapshotMeta, View,
};

/// An application's state machine. Apply must be deterministic: same entries, same state, same results.
pub trait App: Send + 'static {
    /// The result of a command, returned to its proposer.
    type Response: Send + 'static;
    /// A read-only request.
    type Query: Send + 'static;
    /// The result of a query.
    type QueryResult: Send + 'static;

    /// Applies one command. The entry has the proposal's head and sections.
    fn apply(&mut self, entry: &Entry) -> Self::Response;

    /// Runs a query against the current state.
    fn query(&self, query: Self::Query) -> Self::QueryResult;

    /// Copies the whole state, and returns a function that serializes the copy for [`App::restore`].
    ///
    /// Commands wait for this method, but not for the function, which may run on another thread and take long. So make
    /// the copy cheap: clone a small state, and keep a large one in a persistent collection, or in parts that are each
    /// behind an [`Arc`](std::sync::Arc) and changed with [`make_mut`](std::sync::Arc::make_mut). Later commands must
    /// not change the copy, so a shared `Mutex` is not one.
    fn snapshot(&self) -> impl FnOnce() -> Bytes + Send + 'static;

    /// Replaces the whole state.
    ///
    /// # Errors
    /// If the bytes are not a valid snapshot. The state must then be unchanged.
    fn restore(&mut self, state: Bytes) -> Result<(), AppError>;
}

/// Why an application rejected a snapshot.
pub type AppError = Box<dyn Error + Send + Sync>;

/// A caller-chosen request id, returned with the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// A request from the application.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ReplicaRequest<Q> {
    /// Replicate and apply a command.
    Propose { token: Token, head: Bytes, sections: Vec<Bytes> },
    /// Run a linearizable query.
    Read { token: Token, query: Q },
    /// Run a query immediately against local state, which may be stale.
    Peek { token: Token, query: Q },
    /// Change the configuration, or transfer leadership.
    Admin { token: Token, op: AdminOp },
    /// Report the replica's status.
    View { token: Token },
    /// The oldest unacknowledged state from [`ReplicaOutput::Save`] is durable.
    Saved {
        /// The size of the saved state, which [`ReplicaConfig::save_bytes`] uses.
        bytes: u64,
    },
    /// The response to [`ReplicaOutput::Serialize`].
    Serialized(SerializedSnapshot),
}

/// A response or event for the application.
#[derive(Debug)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ReplicaOutput<R, N, D> {
    /// The command was applied here.
    Applied { token: Token, position: Position, response: R },
    /// The command was rejected and not applied.
    Rejected { token: Token, error: RejectedError },
    /// A new leader replaced the command's entry, so it was not applied. Propose it again.
    Lost { token: Token },
    /// The command may or may not be applied: this replica skipped its index with a snapshot, reused it, or failed.
    Unknown { token: Token },
    /// The response to a read or peek.
    QueryResult {
        token: Token,
        /// The query result, or why the read was rejected.
        answer: Result<N, ReadError>,
    },
    /// An administrative request was executed or rejected.
    Admin {
        token: Token,
        /// `Ok` once the request is executed.
        outcome: Result<(), AdminError>,
    },
    /// The replica's status.
    View { token: Token, view: View<D> },
    /// Role, leader or epoch changed.
    Role(RoleChange),
    /// The disk lost acknowledged entries. Stop the replica and rejoin with a new id.
    LogLost,
    /// Serialize this state, durably replace the saved state with it, then send [`ReplicaRequest::Saved`], in order.
    /// Only with [`ReplicaConfig::durable`].
    Save(SnapshotToSave),
    /// A peer needs a snapshot. Serialize this state, and send [`ReplicaRequest::Serialized`]. Until then, the peer
    /// cannot catch up, and no new state is saved.
    Serialize(SnapshotToSend),
}

/// The outputs of a replica of protocol `P` with app `A`.
pub type OutputOf<P, A> = ReplicaOutput<<A as App>::Response, <A as App>::QueryResult, <P as Protocol>::Detail>;

/// Why a command was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RejectedError {
    /// The protocol rejected it; the inner error says what to do.
    #[error(transparent)]
    Protocol(#[from] ProposeError),
    /// Too many commands are pending. Retry when some have completed.
    #[error("too many pending commands; retry later")]
    Busy,
    /// The disk is full. Free space and retry.
    #[error("no space left for the log")]
    NoSpace,
}

/// Limits of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaConfig {
    /// Maximum pending commands, and maximum pending queries. Default 65,536.
    pub pending_max: usize,
    /// The largest snapshot accepted from a peer, in bytes. Default 1 GiB.
    pub snapshot_bytes_max: u64,
    /// Save the state and compact the log after this many entries. 0, the default, disables it.
    pub save_every: u64,
    /// Also save when the applied log has grown by this many bytes, and by the size of the last saved state. A large
    /// state is thus saved less often. Each entry counts 512 bytes more than its payload. 0, the default, disables it.
    pub save_bytes: u64,
    /// Whether the application saves states ([`ReplicaOutput::Save`]). If false, nothing is saved, and a replica whose
    /// log was compacted cannot be recovered. [`ReplicaOutput::Serialize`] needs a response either way. Default true.
    pub durable: bool,
}

impl Default for ReplicaConfig {
    fn default() -> Self {
        Self { pending_max: 65_536, snapshot_bytes_max: 1 << 30, save_every: 0, save_bytes: 0, durable: true }
    }
}

/// Why a replica cannot be rebuilt.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicaError {
    /// The protocol cannot recover from the log.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// The saved state is corrupt, or of another version.
    #[error("the saved state is malformed")]
    Malformed,
    /// The application rejected the saved state.
    #[error("the application rejected the saved state")]
    App(#[source] AppError),
}

/// One replica of one group with an application's state.
pub struct Replica<P: Protocol, A: App> {
    group: GroupId,
    inner: BufferedReplica<P>,
    app: A,
    config: ReplicaConfig,
    /// The last applied position and its configuration.
    descriptor: SnapshotDescriptor,
    /// The effects that are being executed. Empty between steps.
    effects: Vec<Effect<FrameParts>>,
    /// The effects that the protocol has produced and that wait for execution. Empty between steps.
    scratch: Vec<Effect<FrameParts>>,
    next_id: u64,
    /// Whether the disk is full, so that proposals are rejected.
    full: bool,
    /// Whether the log has failed. Proposals and reads are rejected from then on.
    failed: bool,

    /// The proposals of this turn, which `idle` passes on together.
    proposals: Vec<Proposal>,
    /// Proposals that await the protocol's reply.
    awaiting_reply: Ascending<ProposalId, Token>,
    /// The proposals in the log, by index, each with its epoch.
    accepted: Ascending<Index, (Epoch, Token)>,
    /// The results of entries that were applied while proposals were pending, and may belong to one of them. Empty if
    /// `awaiting_reply` is.
    early: BTreeMap<Position, A::Response>,

    /// The reads of this turn, which `idle` passes on together.
    reads: Vec<ReadId>,
    /// Reads that await the protocol's confirmation.
    queries: BTreeMap<ReadId, (Token, A::Query)>,
    /// Reads that wait for an index to be applied.
    ready: BTreeMap<Index, Vec<(Token, A::Query)>>,
    admins: BTreeMap<AdminId, Token>,

    /// The snapshots that peers are being sent: the newest, at most [`OUTGOING_MAX`].
    outgoing: BTreeMap<Position, Bytes>,
    /// Whether a [`ReplicaOutput::Serialize`] awaits its response.
    is_serializing: bool,
    /// The snapshot that is being received.
    incoming: Option<(SnapshotMeta, BytesMut)>,
    /// The states that the application is saving, oldest first. At most two, because the log is frozen until a received
    /// one is installed.
    saving: VecDeque<Saving>,
    /// The index of the last state saved.
    saved: Index,
    /// The size of the last state that was saved, or recovered.
    saved_bytes: u64,
    /// The size of the entries that were applied after the last state that was output for saving.
    unsaved_bytes: u64,
}

/// A state that the application has been asked to save.
struct Saving {
    descriptor: SnapshotDescriptor,
    /// Whether the state is a peer's snapshot, whose install ends with this save.
    is_received: bool,
}

/// The number of snapshots that are kept for peers.
const OUTGOING_MAX: usize = 2;
/// What an entry adds to the log besides its payload, if it is synced alone.
const REPLAY_OVERHEAD_BYTES: u64 = 512;

impl<P: Protocol, A: App> Replica<P, A> {
    /// Rebuilds a replica from its log (`recovered`) and its last `saved` state. `app` must be empty.
    /// `recovered.applied` is filled in here.
    ///
    /// # Errors
    /// [`ReplicaError`]: the replica must not start.
    pub fn recover(
        protocol: Config,
        config: ReplicaConfig,
        now: Nanos,
        mut recovered: Recovered,
        mut app: A,
        saved: Option<Bytes>,
    ) -> Result<Self, ReplicaError> {
        let formed = recovered.formed.clone().unwrap_or_default();
        let mut descriptor = SnapshotDescriptor { config: formed, ..SnapshotDescriptor::default() };
        let saved_bytes = saved.as_ref().map_or(0, |saved| saved.len() as u64);
        if let Some(saved) = saved {
            let (saved_descriptor, state) = decode_saved(saved).ok_or(ReplicaError::Malformed)?;
            app.restore(state).map_err(ReplicaError::App)?;
            recovered.applied = Some(saved_descriptor.clone());
            descriptor = saved_descriptor;
        }
        Ok(Self {
            group: protocol.group,
            inner: BufferedReplica::recover(protocol, now, recovered)?,
            app,
            config,
            saved: descriptor.position.index,
            saved_bytes,
            unsaved_bytes: 0,
            descriptor,
            effects: Vec::new(),
            scratch: Vec::new(),
            next_id: 0,
            full: false,
            failed: false,
            proposals: Vec::new(),
            awaiting_reply: Ascending::default(),
            accepted: Ascending::default(),
            early: BTreeMap::new(),
            reads: Vec::new(),
            queries: BTreeMap::new(),
            ready: BTreeMap::new(),
            admins: BTreeMap::new(),
            outgoing: BTreeMap::new(),
            is_serializing: false,
            incoming: None,
            saving: VecDeque::new(),
        })
    }

    /// The application in its current local state.
    pub const fn app(&self) -> &A {
        &self.app
    }

    /// Returns the replica's current status.
    pub fn view(&self) -> View<P::Detail> {
        self.inner.view()
    }

    /// The last position applied.
    pub const fn applied(&self) -> Position {
        self.descriptor.position
    }

    fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn pending(&self) -> usize {
        self.awaiting_reply.len() + self.accepted.len()
    }

    /// Steps the protocol and executes its effects until there are no more.
    fn advance(&mut self, now: Nanos, input: Input<P::Msg>, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) {
        self.inner.step(now, input, &mut self.scratch);
        self.execute_pending(now, out);
    }

    /// Executes the effects in `scratch`, and those that their responses cause.
    fn execute_pending(&mut self, now: Nanos, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) {
        // Process in order, so that follow-up effects come after all earlier ones.
        let mut effects = std::mem::take(&mut self.effects);
        while !self.scratch.is_empty() {
            std::mem::swap(&mut effects, &mut self.scratch);
            for effect in effects.drain(..) {
                if let Some(answer) = self.execute(effect, out) {
                    self.inner.step(now, answer, &mut self.scratch);
                }
            }
        }
        self.effects = effects;
    }

    /// Executes one effect. Returns its completion, if that is available immediately.
    fn execute(
        &mut self,
        effect: Effect<FrameParts>,
        out: &mut Vec<MachineEffect<OutputOf<P, A>>>,
    ) -> Option<Input<P::Msg>> {
        let group = self.group;
        match effect {
            Effect::Persist(batch) => out.push(MachineEffect::Persist(batch)),
            Effect::Send { to, channel, msg, .. } => out.push(MachineEffect::Send { to, channel, frame: msg }),
            Effect::Fetch { req, first, last, bytes_max } => {
                out.push(MachineEffect::Fetch { group, req, first, last, bytes_max });
            }
            Effect::Release { upto } => out.push(MachineEffect::Release { group, upto }),
            Effect::Role(change) => out.push(MachineEffect::Output(ReplicaOutput::Role(change))),
            Effect::LogLost => out.push(MachineEffect::Output(ReplicaOutput::LogLost)),
            Effect::Apply { entries, .. } => {
                let answer = self.on_apply(&entries, out);
                self.inner.recycle(entries);
                return answer;
            }
            Effect::Reply { id, outcome, .. } => self.on_reply(id, outcome, out),
            Effect::Read { id, outcome } => self.on_read(id, outcome, out),
            Effect::Admin { id, outcome } => {
                if let Some(token) = self.admins.remove(&id) {
                    out.push(MachineEffect::Output(ReplicaOutput::Admin { token, outcome }));
                }
            }
            Effect::Snapshot(op) => return self.on_snapshot_op(*op, out).map(Input::Snapshot),
        }
        None
    }
}

// Commands.
impl<P: Protocol, A: App> Replica<P, A> {
    fn on_propose(
        &mut self,
        token: Token,
        head: Bytes,
        sections: Vec<Bytes>,
        out: &mut Vec<MachineEffect<OutputOf<P, A>>>,
    ) {
        if self.full || self.pending() >= self.config.pending_max {
            let error = if self.full { RejectedError::NoSpace } else { RejectedError::Busy };
            out.push(MachineEffect::Output(ReplicaOutput::Rejected { token, error }));
            return;
        }

        let id = ProposalId(self.next_id());
        self.awaiting_reply.insert(id, token);
        self.proposals.push(Proposal { id, head, sections });
    }

    fn on_reply(&mut self, id: ProposalId, outcome: ProposeOutcome, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) {
        let Some(token) = self.awaiting_reply.remove(&id) else { return };
        let output = match outcome {
            ProposeOutcome::Rejected(error) => Some(ReplicaOutput::Rejected { token, error: error.into() }),
            ProposeOutcome::Accepted(position) => match self.early.remove(&position) {
                // The entry was applied before this reply came: replies and applies wait in separate queues.
                Some(response) => Some(ReplicaOutput::Applied { token, position, response }),
                // The index is already applied and no result was kept, for example because a snapshot skipped it.
                None if position.index <= self.descriptor.position.index => Some(ReplicaOutput::Unknown { token }),
                None => {
                    let replaced = self.accepted.insert(position.index, (position.epoch, token));
                    // Two commands share an index only if this replica led twice. The first has left this log, but a
                    // peer that still has it can be elected and commit it (Raft, figure 8).
                    replaced.map(|(_, token)| ReplicaOutput::Unknown { token })
                }
            },
        };
        if let Some(output) = output {
            out.push(MachineEffect::Output(output));
        }

        if self.awaiting_reply.is_empty() {
            self.early.clear();
        }
    }

    fn on_apply(&mut self, entries: &[Entry], out: &mut Vec<MachineEffect<OutputOf<P, A>>>) -> Option<Input<P::Msg>> {
        for entry in entries {
            self.apply_one(entry, out);
        }
        self.serve_ready_reads(out);
        self.save_if_due(out);
        entries.last().map(|_| Input::Applied { upto: self.descriptor.position.index })
    }

    /// Serves reads whose index has been applied or installed.
    fn serve_ready_reads(&mut self, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) {
        let upto = self.descriptor.position.index;
        if self.ready.first_key_value().is_some_and(|(index, _)| *index <= upto) {
            let rest = self.ready.split_off(&upto.next());
            for (token, query) in std::mem::replace(&mut self.ready, rest).into_values().flatten() {
                self.answer(token, query, out);
            }
        }
    }

    fn apply_one(&mut self, entry: &Entry, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) {
        let position = entry.position;
        assert_eq!(position.index, self.descriptor.position.index.next(), "entries are applied in order, each once");
        self.descriptor.position = position;
        self.unsaved_bytes += entry.payload_bytes() as u64 + REPLAY_OVERHEAD_BYTES;
        let response = match EntryKind::from_u8(entry.kind) {
            Some(EntryKind::Command) => Some(self.app.apply(entry)),
            Some(EntryKind::Config) => {
                if let Ok(changed) = ConfigEntry::decode(entry.head.clone()) {
                    self.descriptor.config = changed.config;
                    self.descriptor.config_index = position.index;
                }
                None
            }
            Some(EntryKind::Barrier | EntryKind::Withheld) | None => None,
        };
        let output = match self.accepted.remove(&position.index) {
            Some((epoch, token)) => match response {
                // Another epoch at this index means that a later leader replaced the proposal.
                Some(response) if epoch == position.epoch => ReplicaOutput::Applied { token, position, response },
                _ => ReplicaOutput::Lost { token },
            },
            None => {
                // The entry may belong to a proposal whose position has not been reported yet. Keep its result for
                // `on_reply`.
                if let Some(response) = response.filter(|_| !self.awaiting_reply.is_empty()) {
                    self.early.insert(position, response);
                }
                return;
            }
        };
        out.push(MachineEffect::Output(output));
    }

    /// Fails proposals at or below a snapshot's position, whose results are unknown.
    fn fail_skipped(&mut self, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) {
        while let Some((_, token)) = self.accepted.pop_upto(&self.descriptor.position.index) {
            out.push(MachineEffect::Output(ReplicaOutput::Unknown { token }));
        }
    }
}

// Reads.
impl<P: Protocol, A: App> Replica<P, A> {
    fn on_query(&mut self, token: Token, query: A::Query, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) {
        if self.queries.len() + self.ready.len() >= self.config.pending_max {
            let answer = Err(ReadError::Busy);
            out.push(MachineEffect::Output(ReplicaOutput::QueryResult { token, answer }));
            return;
        }
        let id = ReadId(self.next_id());
        self.queries.insert(id, (token, query));
        self.reads.push(id);
    }

    fn on_read(&mut self, id: ReadId, outcome: Result<Index, ReadError>, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) {
        let Some((token, query)) = self.queries.remove(&id) else { return };
        match outcome {
            Ok(index) if index <= self.descriptor.position.index => self.answer(token, query, out),
            Ok(index) => self.ready.entry(index).or_default().push((token, query)),
            Err(error) => out.push(MachineEffect::Output(ReplicaOutput::QueryResult { token, answer: Err(error) })),
        }
    }

    fn answer(&self, token: Token, query: A::Query, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) {
        let answer = Ok(self.app.query(query));
        out.push(MachineEffect::Output(ReplicaOutput::QueryResult { token, answer }));
    }
}

impl<P: Protocol, A: App> Machine for Replica<P, A>
where
    P: Send,
    P::Msg: Send,
    P::Detail: Send + 'static,
{
    type Request = ReplicaRequest<A::Query>;
    type Output = OutputOf<P, A>;

    fn step(&mut self, now: Nanos, input: MachineInput<Self::Request>, out: &mut Vec<MachineEffect<Self::Output>>) {
        match input {
            MachineInput::Frame { from, session, frame, .. } => {
                if let Err(error) = self.inner.receive(now, from, session, frame, &mut self.scratch) {
                    tracing::warn!(?from, %error, "dropped an invalid frame");
                }
                self.execute_pending(now, out);
            }
            // Protocols need no notification of loss on the bulk lane.
            MachineInput::Link { lane: Lane::Bulk, .. } => {}
            MachineInput::Link { peer, session, up, .. } => self.advance(now, Input::Link { peer, session, up }, out),
            MachineInput::CrashHint { peer } => self.advance(now, Input::CrashHint(peer), out),
            MachineInput::Timeout => self.advance(now, Input::Timeout, out),
            MachineInput::Persisted { seq, .. } => self.advance(now, Input::Persisted(seq), out),
            MachineInput::Fetched { req, entries, .. } => self.advance(now, Input::Entries { req, entries }, out),
            MachineInput::NoSpace => {
                self.full = true;
                // Free as much of the log as the last saved state allows.
                self.advance(now, Input::ForceCompact { upto: self.saved }, out);
            }
            MachineInput::SpaceAvailable => self.full = false,
            MachineInput::IoFailed => self.on_failed(now, out),
            MachineInput::Request(request) => self.on_request(now, request, out),
        }
    }

    fn idle(&mut self, now: Nanos, out: &mut Vec<MachineEffect<Self::Output>>) {
        if !self.proposals.is_empty() {
            let spare = self.inner.spare_proposals();
            let proposals = std::mem::replace(&mut self.proposals, spare);
            self.advance(now, Input::Propose(proposals), out);
        }
        if !self.reads.is_empty() {
            let reads = std::mem::take(&mut self.reads);
            self.advance(now, Input::Read(reads), out);
        }
        // No `Save` was output, so no `Saved` will come. The save counts as done, which lets the log be compacted.
        if !self.config.durable && !self.saving.is_empty() {
            self.on_saved(now, self.saved_bytes, out);
        }
    }

    fn recycle(&mut self, _: GroupId, entries: Vec<Entry>) {
        self.inner.recycle(entries);
    }

    fn next_deadline(&self) -> Option<Nanos> {
        if self.failed { None } else { self.inner.next_deadline() }
    }
}

impl<P: Protocol, A: App> Replica<P, A> {
    fn on_request(
        &mut self,
        now: Nanos,
        request: ReplicaRequest<A::Query>,
        out: &mut Vec<MachineEffect<OutputOf<P, A>>>,
    ) {
        match request {
            ReplicaRequest::Propose { token, .. } if self.failed => {
                let error = ProposeError::Stopped.into();
                out.push(MachineEffect::Output(ReplicaOutput::Rejected { token, error }));
            }
            ReplicaRequest::Read { token, .. } if self.failed => {
                let answer = Err(ReadError::NoLeader);
                out.push(MachineEffect::Output(ReplicaOutput::QueryResult { token, answer }));
            }
            ReplicaRequest::Propose { token, head, sections } => self.on_propose(token, head, sections, out),
            ReplicaRequest::Read { token, query } => self.on_query(token, query, out),
            ReplicaRequest::Peek { token, query } => self.answer(token, query, out),
            ReplicaRequest::Admin { token, op } => {
                let id = AdminId(self.next_id());
                self.admins.insert(id, token);
                self.advance(now, Input::Admin { id, op }, out);
            }
            ReplicaRequest::View { token } => {
                let view = self.inner.view();
                out.push(MachineEffect::Output(ReplicaOutput::View { token, view }));
            }
            ReplicaRequest::Saved { bytes } => self.on_saved(now, bytes, out),
            ReplicaRequest::Serialized(snapshot) => self.on_serialized(now, snapshot, out),
        }
    }

    /// Responds to all waiting requests after a log failure.
    fn on_failed(&mut self, now: Nanos, out: &mut Vec<MachineEffect<OutputOf<P, A>>>) {
        self.failed = true;
        self.proposals.clear();
        self.reads.clear();
        self.advance(now, Input::IoFailed, out);
        let accepted = std::mem::take(&mut self.accepted).into_values().map(|(_, token)| token);
        for token in std::mem::take(&mut self.awaiting_reply).into_values().chain(accepted) {
            out.push(MachineEffect::Output(ReplicaOutput::Unknown { token }));
        }
        let ready = std::mem::take(&mut self.ready).into_values().flatten();
        for (token, _) in std::mem::take(&mut self.queries).into_values().chain(ready) {
            out.push(MachineEffect::Output(ReplicaOutput::QueryResult { token, answer: Err(ReadError::NoLeader) }));
        }
        for token in std::mem::take(&mut self.admins).into_values() {
            out.push(MachineEffect::Output(ReplicaOutput::Admin { token, outcome: Err(AdminError::Unknown) }));
        }
    }
}

impl<P: Protocol, A: App> fmt::Debug for Replica<P, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica")
            .field("group", &self.group)
            .field("descriptor", &self.descriptor)
            .finish_non_exhaustive()
    }
}
