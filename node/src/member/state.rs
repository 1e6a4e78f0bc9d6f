//! State: applies the log, answers reads, feeds watches, hands out flushes and snapshots.
//!
//! It owns the replicated state of group 0, that of the other groups (`light`) and the leader's clock over leases. It never speaks to the network but to
//! answer a peer's question about a lease, and never decides what gets into the log.
//!
//! 1. What is applied depends on the log alone; the clock only decides when flushes leave and which leases the leader
//!    proposes to end.
//! 2. One flush is out at a time; each carries the state after exactly one index, its mark, and the sessions there.
//! 3. Between a snapshot's install being asked and its end no flush leaves: it would write over the new state.
//! 4. The clock over leases runs only while this member leads and has applied all that its log held when it began to.
//! 5. Long work runs in slices at the end of a turn: see `reads` and `writes`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use triune_consensus::MachineEffect;
use triune_consensus::session::{SessionId, SessionTable};
use triune_consensus::{Configuration, Entry, Index, Position, SnapshotMark, SnapshotOp};
use triune_storage::{Epoch, OrderedStore, StoreBatch, StoreError};
use triune_transport::{Channel, GroupId, Nanos, NodeId};
use triune_txn::mvcc;

use super::api::{
    AlarmKind, Fatal, GroupStatus, Header, Output, Refusal, Reply, RequestId, Status, StreamId, WATCH_CREDIT_BYTES,
    WatchRequest,
};
use super::apply::PausedEntry;
use super::command::MemberWish;
use super::config::MemberLimits;
use super::edge::check_key;
use super::forward::{Forward, LeaseAnswer, LeaseAsk, encode};
use super::light::Light;
use super::maintenance::Maintenance;
use super::order::Effects;
use super::queues::{Asker, Progress, Queues, Read, ReadWhat, RoleNow, ToEdge, ToOrder, ToState};
use super::reads::{ReadError, Reads};
use super::reconcile::goal_of_groups;
use super::rng::mix;
use super::space::Full;
use super::system::{KV_TABLES, MemberRecord, SESSION_TABLE, System, SystemError};

/// Why a store cannot be a group's state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// The key-value store cannot be read.
    #[error(transparent)]
    Kv(#[from] mvcc::OpenError),
    /// The system tables cannot be read.
    #[error(transparent)]
    System(#[from] SystemError),
    /// The session table cannot be read.
    #[error("a session row is damaged: {0}")]
    Sessions(#[from] triune_consensus::session::SessionRowError),
    /// The tables were not written together.
    #[error("the tables are of different indexes: {kv} and {system}")]
    Torn {
        /// The key-value store's index.
        kv: u64,
        /// The system tables'.
        system: u64,
    },
}

/// Who this member is, and what of it the state needs.
#[derive(Clone, Debug)]
pub(super) struct Me {
    pub(super) cluster: u64,
    pub(super) node: NodeId,
    pub(super) boot: u64,
    pub(super) election_min: Nanos,
    pub(super) election_max: Nanos,
    /// How many groups this member was told there are.
    pub(super) groups: u32,
    /// What this member was told replicates them.
    pub(super) protocols: String,
    /// What a blank group's configuration is here.
    pub(super) formed: Configuration,
}

/// Whether the leader's clock runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lead {
    No,
    /// It leads, and has not yet applied what its log held up to here when it began to: what earlier leaders wrote, and
    /// where the protocol opens an epoch with an entry, that one.
    Unproven(Epoch, Index),
    Proven(Epoch),
}

/// A watch stream.
#[derive(Debug)]
struct Stream {
    key: mvcc::StreamKey,
    needs_leader: bool,
    /// Bytes handed to the door and not yet taken.
    on_way: usize,
}

/// What is known of flushes.
#[derive(Debug, Default)]
pub(super) struct Flushes {
    /// The one that is out.
    pub(super) out: Option<(mvcc::FlushMark, Position)>,
    /// One that found the disk full: its rows leave with the next.
    pub(super) refused: Option<StoreBatch>,
    /// When the next must leave.
    pub(super) due: Option<Nanos>,
    /// The disk was full: none leaves before.
    pub(super) not_before: Nanos,
    /// Payload bytes applied since the last.
    bytes: usize,
    /// The last one known to be durable.
    pub(super) durable: Index,
    /// A snapshot at or above this index is wanted as soon as it is durable.
    take: Option<Index>,
    /// A snapshot is being installed.
    installing: bool,
}

/// The state machine of group 0.
#[derive(Debug)]
pub(super) struct State {
    pub(super) me: Me,
    pub(super) group: GroupId,
    limits: MemberLimits,
    pub(super) store: mvcc::Store,
    pub(super) hub: mvcc::WatcherHub,
    pub(super) leases: mvcc::LeaseClock,
    pub(super) system: System,
    pub(super) sessions: SessionTable,
    /// The groups beside 0.
    pub(super) light: Light,
    /// The table's word on them is new.
    pub(super) groups_changed: bool,
    /// This boot's session.
    pub(super) my_session: Option<SessionId>,
    role: RoleNow,
    lead: Lead,
    leaderless_since: Option<Nanos>,
    /// Reads that wait for their index.
    reads: BTreeMap<Index, Vec<Read>>,
    /// Who waits for a compaction's removal.
    removals: Vec<(RequestId, Nanos)>,
    /// Reads that have begun.
    pub(super) scans: Reads,
    pub(super) paused: Option<PausedEntry>,
    /// Since when large entries have kept everything else in the inbox waiting.
    blocked_since: Option<Nanos>,
    last_applied_at: Nanos,
    /// Watches that are behind get their next slice no earlier than this.
    catch_up_at: Nanos,
    /// What entries may still do in this turn.
    pub(super) write_budget: mvcc::Budget,
    streams: BTreeMap<StreamId, Stream>,
    by_key: BTreeMap<mvcc::StreamKey, StreamId>,
    ready: Vec<mvcc::StreamKey>,
    /// The first stream that the last turn had no time for.
    feed_from: mvcc::StreamKey,
    /// The last turn left work for the next one.
    turn_again: bool,
    pub(super) flushes: Flushes,
    /// What found the disk full.
    pub(super) full: Full,
    pub(super) maintenance: Maintenance,
    progress_at: Nanos,
    /// When reads whose time is up are looked for next.
    sweep_at: Option<Nanos>,
    /// What was last told of the member table.
    members: Arc<Vec<MemberRecord>>,
    pub(super) members_changed: bool,
    /// Disks that were replaced.
    former: BTreeSet<NodeId>,
    /// Disks of members that were removed, and where peers reached them.
    gone: Arc<BTreeMap<NodeId, String>>,
    /// Changes of members that took effect here, whose doors wait until they have come to pass; by number in the
    /// session of this boot.
    pub(super) changes: Vec<(u64, MemberWish)>,
    member_id: u64,
    /// The cluster goes on without this disk, and why.
    left: Option<Fatal>,
    dead: bool,
}

/// A group's state as its store holds it.
#[derive(Debug)]
pub struct StoredState {
    store: mvcc::Store,
    system: System,
    sessions: SessionTable,
}

impl StoredState {
    /// Reads it: every row, a second for a million keys. For a member that serves, on another thread.
    ///
    /// # Errors
    /// When a row cannot be read or the rows are not of one index.
    pub fn read(disk: Arc<dyn OrderedStore>) -> Result<Self, StateError> {
        let store = mvcc::Store::open(Arc::clone(&disk), KV_TABLES, mvcc::StoreLimits::default())?;
        let view = disk.view().map_err(SystemError::from)?;
        let system = System::read(&*view)?;
        let mut rows = Vec::new();
        view.scan(SESSION_TABLE, (Bound::Unbounded, Bound::Unbounded), false, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            true
        })
        .map_err(SystemError::from)?;
        let sessions = SessionTable::from_rows(rows)?;
        if store.applied() != system.position.index {
            return Err(StateError::Torn { kv: store.applied().0, system: system.position.index.0 });
        }
        Ok(Self { store, system, sessions })
    }
}

impl State {
    /// Reads the state out of its store.
    pub(super) fn recover(
        me: Me,
        group: GroupId,
        limits: MemberLimits,
        disk: Arc<dyn OrderedStore>,
        light: Option<Arc<dyn OrderedStore>>,
        now: Nanos,
    ) -> Result<Self, StateError> {
        let StoredState { store, system, sessions } = StoredState::read(disk)?;
        let light = light.map(|disk| disk.view()).transpose().map_err(SystemError::from)?;
        let light = Light::recover(me.node, light.as_deref())?;
        let mut hub = mvcc::WatcherHub::new(mvcc::WatchLimits::default());
        hub.resync(&store);
        let durable = store.applied();
        let mut state = Self {
            group,
            store,
            hub,
            leases: mvcc::LeaseClock::new(),
            system,
            sessions,
            light,
            groups_changed: false,
            my_session: None,
            role: RoleNow::default(),
            lead: Lead::No,
            leaderless_since: Some(now),
            reads: BTreeMap::new(),
            removals: Vec::new(),
            scans: Reads::new(limits.clone()),
            paused: None,
            last_applied_at: Nanos::ZERO,
            catch_up_at: Nanos::ZERO,
            blocked_since: None,
            write_budget: write_budget(&limits),
            streams: BTreeMap::new(),
            by_key: BTreeMap::new(),
            ready: Vec::new(),
            feed_from: mvcc::StreamKey(0),
            turn_again: false,
            flushes: Flushes { durable, ..Flushes::default() },
            full: Full::default(),
            maintenance: Maintenance::default(),
            progress_at: now.after(limits.progress_every),
            sweep_at: None,
            members: Arc::default(),
            members_changed: true,
            former: BTreeSet::new(),
            gone: Arc::default(),
            changes: Vec::new(),
            member_id: 0,
            left: None,
            dead: false,
            me,
            limits,
        };
        state.follow_members();
        Ok(state)
    }

    /// The last position applied.
    pub(super) const fn position(&self) -> Position {
        self.system.position
    }

    /// The state's digest: equal at equal index on every member.
    pub(super) const fn digest(&self) -> u64 {
        mix(self.store.digest() ^ mix(self.system.digest()))
    }

    /// Whether this disk belonged to a member that was removed.
    pub(super) fn is_gone(&self, node: NodeId) -> bool {
        self.gone.contains_key(&node)
    }

    /// What a disk that is no member's any more must be told, and where it is reached if the transport was told to
    /// forget it.
    pub(super) fn farewell(&self, node: NodeId) -> Option<(Forward, Option<&String>)> {
        if !self.system.is_settled() {
            return None;
        }
        let gone = self.gone.get(&node).map(|addr| (Forward::Removed, Some(addr)));
        gone.or_else(|| self.former.contains(&node).then_some((Forward::Replaced, None)))
    }

    pub(super) const fn is_dead(&self) -> bool {
        self.dead
    }

    pub(super) const fn is_mid_entry(&self) -> bool {
        self.paused.is_some()
    }

    /// Whether the next turn should come at once.
    pub(super) fn has_backlog(&self) -> bool {
        self.turn_again || self.is_mid_entry() || self.scans.has_work()
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        let flush = self.flushes.due.filter(|_| self.flushes.out.is_none() && !self.flushes.installing);
        let flush = flush.map(|due| due.max(self.flushes.not_before));
        let streams = self.leaderless_since.filter(|_| self.streams.values().any(|s| s.needs_leader));
        [
            flush,
            self.light.next_deadline(),
            self.leases.next_deadline(),
            (!self.streams.is_empty()).then_some(self.progress_at),
            self.sweep_at,
            streams.map(|since| since.after(self.me.election_max)),
            self.has_backlog().then_some(Nanos::ZERO),
            self.hub.is_catching_up().then_some(self.catch_up_at),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    pub(super) fn step(&mut self, now: Nanos, input: ToState, queues: &mut Queues, out: &mut Effects) {
        if self.dead || self.left.is_some() {
            return self.end_input(input, out);
        }
        if !matches!(input, ToState::Apply(_)) {
            self.unblock(now);
        }
        match input {
            ToState::Apply(entries) => self.on_apply(now, entries, queues, out),
            ToState::Read { index, reads } => self.on_read(now, index, reads, queues, out),
            ToState::Role(role) => self.on_role(now, role, queues),
            ToState::SnapshotOp(op) => self.on_snapshot_op(op, out),
            ToState::Installed { mark, state } => self.on_installed(now, &mark, *state, queues, out),
            ToState::SnapshotFailed => self.flushes.installing = false,
            ToState::Flushed(mark) => self.on_flushed(now, mark, queues, out),
            ToState::FlushRefused { mark, batch } => self.on_flush_refused(now, mark, batch, queues),
            ToState::Defragment(id) => self.on_defragment(now, id, out),
            ToState::LogSpace { full } => self.on_space(|is| is.log = full, queues),
            ToState::AwaitRemoval { id, deadline } => {
                self.removals.push((id, deadline));
                self.sweep_at.get_or_insert(now.after(SWEEP_EVERY));
                self.answer_removals(out);
            }
            ToState::Light { group, event } => match self.light.step(now, group, event, queues) {
                Ok(true) => self.tell_progress(queues),
                Ok(false) => {}
                Err(fatal) => self.end(fatal, out),
            },
            ToState::LightFlushed(turn) => {
                self.light.on_flushed(turn, queues);
                self.on_space(|full| full.light = false, queues);
            }
            ToState::LightRefused(turn) => {
                self.light.on_refused(now, turn);
                self.on_space(|full| full.light = true, queues);
            }
            ToState::GroupList { id, groups } => self.on_group_list(id, groups, out),
            ToState::Watch { stream, event } => self.on_watch(stream, event, out),
            ToState::Status { id, status } => self.on_status(id, status, out),
            ToState::Timeout => self.on_timeout(now, queues, out),
            ToState::Cancel(ids) => self.on_cancel(&ids),
            ToState::Drain => self.end_streams(|_| true, &Refusal::Stopped, out),
        }
    }

    /// The end of a turn: a slice of each kind of long work, responses to watches, and a flush if one is due.
    pub(super) fn idle(&mut self, now: Nanos, queues: &mut Queues, out: &mut Effects) {
        if self.dead || self.left.is_some() {
            return;
        }
        self.write_budget = write_budget(&self.limits);
        // What waited in the inbox for a large entry is taken after this turn's end, and needs a turn's end too.
        self.turn_again = self.is_mid_entry();
        self.resume_entry(now, queues, out);
        if self.dead || self.left.is_some() || self.is_mid_entry() {
            return;
        }
        if let Err(error) = self.serve_watches(now, out).and_then(|()| self.continue_scans(out)) {
            return self.end(fatal_of(&error, self.group), out);
        }
        self.flush(now, out);
        self.light.idle(now, out);
        self.maintain(out);
        if self.members_changed {
            self.tell_members(queues, out);
        }
    }

    /// What goes with every answer.
    pub(super) fn header(&self) -> Header {
        Header {
            cluster_id: self.me.cluster,
            member_id: self.member_id,
            revision: self.store.revision(),
            raft_term: self.role.epoch.0,
        }
    }

    pub(super) fn reply(&self, id: RequestId, result: Result<Reply, Refusal>, out: &mut Effects) {
        out.push(MachineEffect::Output(Output::Reply { id, header: self.header(), result }));
    }

    pub(super) fn end(&mut self, fatal: Fatal, out: &mut Effects) {
        fatal.log();
        self.dead = true;
        out.push(MachineEffect::Output(Output::Fatal(fatal)));
    }

    fn on_apply(&mut self, now: Nanos, entries: Vec<Entry>, queues: &mut Queues, out: &mut Effects) {
        let mut entries = entries.into_iter();
        while let Some(entry) = entries.next() {
            let position = entry.position;
            if position.index <= self.system.position.index {
                continue;
            }
            assert_eq!(position.index, self.system.position.index.next(), "entries are applied without a gap");
            self.flushes.bytes += entry.payload_bytes();
            if let Err(fatal) = self.apply(now, entry, queues) {
                return self.end(fatal, out);
            }
            if self.is_mid_entry() {
                self.blocked_since.get_or_insert(now);
                if entries.len() > 0 {
                    queues.state.push_front(ToState::Apply(entries.collect()));
                }
                return;
            }
            self.system.position = position;
            self.prove(now);
        }
        self.report_applied(now, queues, out);
    }

    fn resume_entry(&mut self, now: Nanos, queues: &mut Queues, out: &mut Effects) {
        let Some(entry) = self.paused.take() else { return };
        let position = entry.position;
        if let Err(fatal) = self.apply_slice(entry, queues) {
            return self.end(fatal, out);
        }
        if !self.is_mid_entry() {
            self.system.position = position;
            self.prove(now);
            self.report_applied(now, queues, out);
        }
    }

    /// Renewals wait in the inbox during a large entry. That time must not count against their leases.
    fn unblock(&mut self, now: Nanos) {
        if let Some(waited) = self.blocked_since.take().map(|since| now.since(since))
            && waited >= BLOCKED_MIN
        {
            self.leases.extend_all(waited);
        }
    }

    fn report_applied(&mut self, now: Nanos, queues: &mut Queues, out: &mut Effects) {
        self.flushes.due.get_or_insert(now.after(self.limits.flush_every));
        self.last_applied_at = now;
        self.applied_more(now, queues, out);
        // The placement that follows from it must be there first: see `Order::may_change`.
        let upto = self.system.position.index;
        queues.order.push_back(ToOrder::Applied { group: self.group, upto, stamp_ms: self.system.stamp_ms });
    }

    /// The applied index moved: tell the edge, answer the reads that waited for it.
    fn applied_more(&mut self, now: Nanos, queues: &mut Queues, out: &mut Effects) {
        if self.members_changed {
            self.follow_members();
            if self.left.is_some() {
                return;
            }
            self.place_groups(queues);
        }
        if std::mem::take(&mut self.groups_changed)
            && let Err(fatal) = self.open_groups(queues)
        {
            return self.end(fatal, out);
        }
        self.tell_progress(queues);
        while let Some(first) = self.reads.first_entry() {
            if *first.key() > self.system.position.index {
                break;
            }
            for read in first.remove() {
                self.answer(now, read, queues, out);
            }
        }
    }

    /// The table says how many groups there are: those beside 0 exist from here on.
    pub(super) fn open_groups(&mut self, queues: &mut Queues) -> Result<(), Fatal> {
        let (mine, cluster) = (self.me.groups, self.system.groups);
        if cluster == 0 {
            return Ok(());
        }
        if mine != cluster {
            return Err(Fatal::Groups { mine, cluster });
        }
        if self.me.protocols != self.system.protocols {
            let (mine, cluster) = (self.me.protocols.clone(), self.system.protocols.clone());
            return Err(Fatal::Protocols { mine, cluster });
        }
        let marks = self.light.open(cluster, &self.me.formed);
        self.place_groups(queues);
        queues.order.push_back(ToOrder::Groups { marks });
        let mins = self.light.table_index_mins().filter(|(_, index)| *index > Index::ZERO);
        queues.order.extend(mins.map(|(group, index)| ToOrder::TableIndexMin { group, index }));
        Ok(())
    }

    /// Says where the groups beside 0 should have their replicas.
    fn place_groups(&self, queues: &mut Queues) {
        let goal = goal_of_groups(&self.members, &self.system.config);
        queues.order.push_back(ToOrder::Placement { index: self.system.position.index, config: Arc::new(goal) });
    }

    fn on_role(&mut self, now: Nanos, role: RoleNow, queues: &mut Queues) {
        self.role = role;
        match self.lead {
            Lead::Unproven(epoch, _) | Lead::Proven(epoch) if role.leads() && role.epoch == epoch => {}
            _ => self.begin_to_lead(now),
        }
        if role.leader.is_some() {
            self.leaderless_since = None;
        } else {
            self.leaderless_since.get_or_insert(now);
        }
        self.tell_progress(queues);
    }

    fn tell_progress(&self, queues: &mut Queues) {
        queues.edge.push_back(ToEdge::Progress(Progress {
            header: self.header(),
            index: self.system.position.index,
            bytes: self.store.approx_bytes(),
            no_space: self.system.is_alarmed(AlarmKind::NoSpace),
            corrupt: self.system.is_alarmed(AlarmKind::Corrupt),
            members: Arc::clone(&self.members),
            gone: Arc::clone(&self.gone),
            config: Arc::clone(&self.system.config),
            config_index: self.system.config_index,
            settled: self.system.is_settled(),
            others: Arc::clone(self.light.configs()),
            proven: matches!(self.lead, Lead::Proven(_)),
        }));
    }

    /// Leads, if it does, anew: the clock over leases stands until that is proven.
    fn begin_to_lead(&mut self, now: Nanos) {
        self.leases.demote();
        self.lead = if self.role.leads() { Lead::Unproven(self.role.epoch, self.role.last) } else { Lead::No };
        self.prove(now);
    }

    /// A leader that applied all it began with may end leases.
    fn prove(&mut self, now: Nanos) {
        if let Lead::Unproven(epoch, last) = self.lead
            && self.system.position.index >= last
        {
            self.lead = Lead::Proven(epoch);
            self.leases.promote(now, self.store.leases(), self.me.election_min);
        }
    }

    /// Takes over a changed member table. Marks the member dead if its disk lost its place.
    fn follow_members(&mut self) {
        self.members = Arc::new(self.system.members.values().cloned().collect());
        self.former = self.members.iter().flat_map(|r| r.former_disks.iter().copied().map(NodeId)).collect();
        let gone = self.system.gone.values();
        let gone = gone.flat_map(|row| row.disks.iter().map(|disk| (NodeId(*disk), row.peer_addr.clone())));
        self.gone = Arc::new(gone.collect());
        let mine = self.system.by_disk(self.me.node).map(|record| record.member_id);
        match mine {
            Some(id) => self.member_id = id,
            // Else it stays until another member tells it to go: the others may need it to learn of their configuration.
            None if self.system.is_settled() && self.is_gone(self.me.node) => self.leave(Fatal::Removed),
            None if self.system.is_settled() && self.former.contains(&self.me.node) => self.leave(Fatal::Replaced),
            None => {}
        }
    }

    /// The cluster goes on without this disk.
    pub(super) fn leave(&mut self, why: Fatal) {
        self.left.get_or_insert(why);
    }

    /// Whether the cluster goes on without this disk, and why.
    pub(super) fn has_left(&self) -> Option<Fatal> {
        self.left.clone()
    }

    /// Refuses what comes in after the end.
    pub(super) fn end_input(&self, input: ToState, out: &mut Effects) {
        match input {
            ToState::Read { reads, .. } => self.refuse_reads(reads, out),
            // The compaction itself took effect.
            ToState::AwaitRemoval { id, .. } => self.reply(id, Err(Refusal::Ended), out),
            ToState::Status { id, .. } | ToState::Defragment(id) => self.reply(id, Err(Refusal::Stopped), out),
            ToState::Watch { stream, event: WatchRequest::Open { .. } } => {
                out.push(MachineEffect::Output(Output::WatchEnd { stream, refusal: Refusal::Stopped }));
            }
            _ => {}
        }
    }

    /// Tells everybody who waits here that the member is no more.
    pub(super) fn end_waiting(&mut self, out: &mut Effects) {
        for (_, reads) in std::mem::take(&mut self.reads) {
            self.refuse_reads(reads, out);
        }
        for id in self.scans.cancel_all() {
            self.reply(id, Err(Refusal::Stopped), out);
        }
        for (id, _) in std::mem::take(&mut self.removals) {
            self.reply(id, Err(Refusal::Ended), out);
        }
        self.end_streams(|_| true, &Refusal::Stopped, out);
    }

    fn refuse_reads(&self, reads: Vec<Read>, out: &mut Effects) {
        for read in reads {
            if let Asker::Door(id) = read.asker {
                self.reply(id, Err(Refusal::Stopped), out);
            }
        }
    }

    fn tell_members(&mut self, queues: &mut Queues, out: &mut Effects) {
        self.members_changed = false;
        self.tell_progress(queues);
        if !self.members.is_empty() {
            out.push(MachineEffect::Output(Output::Members((*self.members).clone())));
        }
    }

    fn on_timeout(&mut self, now: Nanos, queues: &mut Queues, out: &mut Effects) {
        if let Lead::Proven(epoch) = self.lead
            && self.leases.next_deadline().is_some_and(|due| due <= now)
        {
            let checkpoints: Vec<_> = self
                .leases
                .checkpoints(now, LEASES_AT_ONCE)
                .into_iter()
                .map(|(id, remaining_s)| mvcc::LeaseCheckpoint { id, remaining_s, granted: self.granted(id) })
                .collect();
            if !checkpoints.is_empty() {
                queues.edge.push_back(ToEdge::Checkpoint { epoch, checkpoints });
            }
            let leases = self.leases.expired(now, LEASES_AT_ONCE);
            let revoke = |id| mvcc::LeaseRevokeOp { id, granted: self.granted(id) };
            let leases: Vec<_> = leases.into_iter().map(revoke).collect();
            if !leases.is_empty() {
                queues.edge.push_back(ToEdge::Expired { epoch, leases });
            }
        }
        if self.progress_at <= now {
            self.progress_at = now.after(self.limits.progress_every);
            self.hub.tick_progress(&self.store);
        }
        if self.leaderless_since.is_some_and(|since| since.after(self.me.election_max) <= now) {
            self.end_streams(|stream| stream.needs_leader, &Refusal::NoLeader, out);
        }
        if self.sweep_at.is_some_and(|at| at <= now) {
            self.give_up(now, out);
        }
    }

    /// Which entry granted the lease of this number that is there now.
    fn granted(&self, id: mvcc::LeaseId) -> u64 {
        self.store.leases().get(id).map_or(0, |lease| lease.granted)
    }

    /// Answers those whose time is up.
    fn give_up(&mut self, now: Nanos, out: &mut Effects) {
        let mut late = Vec::new();
        for reads in self.reads.values_mut() {
            late.extend(reads.extract_if(.., |read| read.deadline <= now).map(|read| read.asker));
        }
        self.reads.retain(|_, reads| !reads.is_empty());
        late.extend(self.removals.extract_if(.., |(_, at)| *at <= now).map(|(id, _)| Asker::Door(id)));
        for asker in late {
            if let Asker::Door(id) = asker {
                self.reply(id, Err(Refusal::TimedOut), out);
            }
        }
        let waits = !self.reads.is_empty() || !self.removals.is_empty();
        self.sweep_at = waits.then(|| now.after(SWEEP_EVERY));
    }

    fn on_cancel(&mut self, ids: &BTreeSet<RequestId>) {
        for reads in self.reads.values_mut() {
            reads.retain(|read| !matches!(read.asker, Asker::Door(id) if ids.contains(&id)));
        }
        self.removals.retain(|(waiting, _)| !ids.contains(waiting));
        self.scans.cancel(ids);
    }
}

// Flushes and snapshots.
impl State {
    fn flush(&mut self, now: Nanos, out: &mut Effects) {
        let wanted = self.flushes.take.is_some()
            || self.flushes.bytes >= self.limits.flush_bytes
            || self.flushes.due.is_some_and(|due| due <= now);
        let held = self.flushes.out.is_some() || self.flushes.installing || now < self.flushes.not_before;
        if !wanted || held {
            return;
        }
        self.flushes.due = None;
        self.flushes.bytes = 0;
        let Some(mvcc::FlushBatch { mut batch, mark }) = self.store.take_flush() else {
            self.take_snapshot(out);
            return;
        };
        self.system.take_rows(&mut batch);
        for (key, row) in self.sessions.take_changes() {
            batch.ops.push((SESSION_TABLE, key, row));
        }
        if let Some(refused) = self.flushes.refused.take() {
            batch = refused.followed_by(batch);
        }
        let position = self.system.position;
        assert_eq!(mark.applied, position.index, "a flush is the state after one index");
        self.flushes.out = Some((mark, position));
        out.push(MachineEffect::Output(Output::Flush { group: self.group, batch, mark: position }));
    }

    fn on_flushed(&mut self, now: Nanos, mark: Position, queues: &mut Queues, out: &mut Effects) {
        let Some((kv_mark, position)) = self.flushes.out.take_if(|(_, position)| *position == mark) else { return };
        self.store.flushed(kv_mark);
        self.flushes.durable = position.index;
        self.on_space(|full| full.store = false, queues);
        self.offer_log(queues);
        if !self.store.compaction_done() {
            // Each flush removes a slice. Flush more often while a client waits for the removal.
            let every = self.limits.flush_every;
            let due = now.after(if self.removals.is_empty() { every } else { Nanos(every.0 / 10) });
            self.flushes.due = Some(self.flushes.due.map_or(due, |planned| planned.min(due)));
        }
        self.answer_removals(out);
        self.take_snapshot(out);
    }

    fn answer_removals(&mut self, out: &mut Effects) {
        if self.store.compaction_done() {
            for (id, _) in std::mem::take(&mut self.removals) {
                self.reply(id, Ok(Reply::Compact), out);
            }
        }
    }

    /// Asks for the wanted snapshot once the store holds enough.
    fn take_snapshot(&mut self, out: &mut Effects) {
        if let Some(at_least) = self.flushes.take.take_if(|at_least| *at_least <= self.flushes.durable) {
            let op = SnapshotOp::Take { at_least };
            out.push(MachineEffect::Output(Output::Snapshot { group: self.group, op }));
        }
    }

    fn on_snapshot_op(&mut self, op: SnapshotOp, out: &mut Effects) {
        match op {
            SnapshotOp::Take { at_least } => {
                self.flushes.take = Some(at_least);
                self.take_snapshot(out);
                return;
            }
            SnapshotOp::Install { .. } => self.flushes.installing = true,
            _ => {}
        }
        out.push(MachineEffect::Output(Output::Snapshot { group: self.group, op }));
    }

    fn on_installed(
        &mut self,
        now: Nanos,
        mark: &SnapshotMark,
        stored: StoredState,
        queues: &mut Queues,
        out: &mut Effects,
    ) {
        if stored.system.position != mark.position {
            return self.end(Fatal::Corrupt(self.group), out);
        }
        assert!(mark.position.index >= self.system.position.index, "a snapshot never goes back");
        let StoredState { store, system, sessions } = stored;
        self.store = store;
        self.system = system;
        self.sessions = sessions;
        self.changes.clear();
        self.hub.resync(&self.store);
        self.scans.on_installed();
        self.begin_to_lead(now);
        self.flushes = Flushes { durable: mark.position.index, ..Flushes::default() };
        let mine = self.sessions.of_member(self.me.node.0).filter(|(_, boot)| *boot == self.me.boot);
        self.my_session = mine.map(|(session, _)| session);
        let sessions = Box::new(self.sessions.clone());
        queues.edge.push_back(ToEdge::Leapt { header: self.header(), session: self.my_session, sessions });
        self.members_changed = true;
        self.groups_changed = true;
        self.applied_more(now, queues, out);
    }
}

// Reads.
impl State {
    fn on_read(&mut self, now: Nanos, index: Index, mut reads: Vec<Read>, queues: &mut Queues, out: &mut Effects) {
        if index > self.system.position.index {
            let waiting: usize = self.reads.values().map(Vec::len).sum();
            let room = self.limits.waiting_max.saturating_sub(waiting);
            for read in reads.split_off(room.min(reads.len())) {
                if let Asker::Door(id) = read.asker {
                    self.reply(id, Err(Refusal::Busy), out);
                }
            }
            self.reads.entry(index).or_default().extend(reads);
            self.sweep_at.get_or_insert(now.after(SWEEP_EVERY));
            return;
        }
        for read in reads {
            self.answer(now, read, queues, out);
        }
    }

    fn answer(&mut self, now: Nanos, read: Read, queues: &mut Queues, out: &mut Effects) {
        if self.dead {
            return;
        }
        if let ReadWhat::Lease(ask) = read.what {
            return self.answer_lease(now, ask, read, queues, out);
        }
        // Peers ask about leases only.
        let Asker::Door(id) = read.asker else { return };
        let result = match read.what {
            ReadWhat::Lease(_) => unreachable!("answered above"),
            ReadWhat::Kv(query) => match self.scans.read(&self.store, id, query) {
                Ok(Some(reply)) => Ok(reply),
                Ok(None) => return,
                Err(ReadError::Refused(refusal)) => Err(refusal),
                Err(ReadError::Store(error)) => return self.end(fatal_of(&error, self.group), out),
            },
            ReadWhat::Hash => Ok(Reply::Hash {
                hash: u32::try_from(self.digest() & u64::from(u32::MAX)).unwrap_or(0),
                compact_revision: self.store.compacted(),
                hash_revision: self.store.revision(),
            }),
            ReadWhat::Leases => Ok(Reply::Leases(self.store.leases().iter().map(|lease| lease.id).collect())),
            ReadWhat::Alarms { member, alarm } => Ok(Reply::Alarms(self.system.alarms_of(member, alarm))),
            // A cluster of nobody: its leader has not yet written the first table.
            ReadWhat::MemberList if self.system.members.is_empty() => Err(Refusal::Unhealthy),
            ReadWhat::MemberList => Ok(Reply::MemberList(self.system.members.values().cloned().collect())),
            ReadWhat::Health => Ok(Reply::Health),
        };
        self.reply(id, result, out);
    }

    fn continue_scans(&mut self, out: &mut Effects) -> Result<(), StoreError> {
        let mut answers = Vec::new();
        self.scans.turn(&self.store, &mut answers)?;
        for (id, result) in answers {
            self.reply(id, result, out);
        }
        Ok(())
    }

    fn answer_lease(&mut self, now: Nanos, ask: LeaseAsk, read: Read, queues: &mut Queues, out: &mut Effects) {
        let answer = match ask {
            LeaseAsk::KeepAlive(id) => match self.leases.renew(now, id) {
                mvcc::Renewal::Renewed { ttl_s, checkpointed } => {
                    if let (true, Lead::Proven(epoch)) = (checkpointed, self.lead) {
                        let checkpoints = vec![mvcc::LeaseCheckpoint { id, remaining_s: 0, granted: self.granted(id) }];
                        queues.edge.push_back(ToEdge::Checkpoint { epoch, checkpoints });
                    }
                    LeaseAnswer::KeepAlive { ttl: ttl_s }
                }
                mvcc::Renewal::NotFound => LeaseAnswer::KeepAlive { ttl: 0 },
                // Its revoke is under way, or another leads: ask again.
                mvcc::Renewal::Expired | mvcc::Renewal::NotLeader => LeaseAnswer::NotLeader,
            },
            LeaseAsk::TimeToLive { .. } if !self.leases.is_leading() => LeaseAnswer::NotLeader,
            LeaseAsk::TimeToLive { id, keys } => match (self.store.leases().get(id), self.leases.remaining(now, id)) {
                (Some(lease), Some(left)) => LeaseAnswer::TimeToLive {
                    ttl: i64::try_from(left.0 / 1_000_000_000).unwrap_or(i64::MAX),
                    granted: lease.ttl_s,
                    keys: if keys { lease.keys.iter().cloned().collect() } else { Vec::new() },
                },
                _ => LeaseAnswer::TimeToLive { ttl: -1, granted: 0, keys: Vec::new() },
            },
        };
        match read.asker {
            Asker::Peer { node, req } => {
                let frame = encode(self.group, &Forward::LeaseAnswer { req, answer });
                out.push(MachineEffect::Send { to: node, channel: Channel::Forward, frame });
            }
            Asker::Door(_) if answer == LeaseAnswer::NotLeader => queues.edge.push_back(ToEdge::LeaseRetry(read)),
            Asker::Door(id) => self.reply(id, Ok(lease_reply(ask, answer)), out),
        }
    }

    fn on_group_list(&self, id: RequestId, mut groups: Vec<GroupStatus>, out: &mut Effects) {
        for status in &mut groups {
            status.leader = self.system.by_disk(NodeId(status.leader_disk)).map_or(0, |record| record.member_id);
            let light = self.light.state_of(GroupId(status.group));
            let zero = (status.group == 0).then(|| (self.system.position, self.digest()));
            if let Some((position, digest)) = zero.or(light) {
                (status.applied, status.digest) = (position.index.0, digest);
            }
        }
        self.reply(id, Ok(Reply::Groups(groups)), out);
    }

    fn on_status(&self, id: RequestId, mut status: Box<Status>, out: &mut Effects) {
        let applied = self.system.position.index.0;
        status.leader = self.role.leader.and_then(|node| self.system.by_disk(node)).map_or(0, |r| r.member_id);
        status.applied = applied;
        status.has_leader = self.role.leader.is_some();
        status.caught_up = status.has_leader && applied >= status.commit;
        status.quota_bytes = self.limits.quota_bytes;
        status.db_bytes_in_use = self.bytes_in_use();
        status.keys = self.store.keys_len() as u64;
        status.watchers = self.hub.watch_counts().0 as u64;
        status.leases = self.store.leases().len() as u64;
        status.digest = self.digest();
        status.alarms = self.system.alarms_of(0, None);
        self.reply(id, Ok(Reply::Status(status)), out);
    }
}

// Watches.
impl State {
    fn on_watch(&mut self, id: StreamId, event: WatchRequest, out: &mut Effects) {
        if let WatchRequest::Open { needs_leader } = event {
            let refusal = if self.streams.len() >= self.limits.streams_max {
                Some(Refusal::Busy)
            } else {
                (needs_leader && self.role.leader.is_none()).then_some(Refusal::NoLeader)
            };
            if let Some(refusal) = refusal {
                out.push(MachineEffect::Output(Output::WatchEnd { stream: id, refusal }));
                return;
            }
            let key = self.hub.open_stream();
            self.streams.insert(id, Stream { key, needs_leader, on_way: 0 });
            self.by_key.insert(key, id);
            return;
        }
        // Anything else may cross the stream's end on its way here.
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let key = stream.key;
        if let WatchRequest::Create(wish) = &event
            && let Err(refusal) = check_key(&wish.key)
        {
            return self.end_streams(|stream| stream.key == key, &refusal, out);
        }
        match event {
            WatchRequest::Open { .. } => {}
            WatchRequest::Create(wish) => self.hub.create(key, &self.store, &wish),
            WatchRequest::Cancel { watch_id } => self.hub.cancel(key, &self.store, watch_id),
            WatchRequest::Progress => self.hub.request_progress(key),
            WatchRequest::Taken { bytes } => stream.on_way = stream.on_way.saturating_sub(bytes),
            WatchRequest::Close => {
                self.streams.remove(&id);
                self.by_key.remove(&key);
                self.hub.close_stream(key);
                return;
            }
        }
        if self.hub.control_len(key) > CONTROL_MAX {
            self.end_streams(|stream| stream.key == key, &Refusal::Busy, out);
        }
    }

    fn end_streams(&mut self, which: impl Fn(&Stream) -> bool, refusal: &Refusal, out: &mut Effects) {
        let ended: Vec<StreamId> = self.streams.iter().filter(|(_, s)| which(s)).map(|(id, _)| *id).collect();
        for id in ended {
            let Some(stream) = self.streams.remove(&id) else { continue };
            self.by_key.remove(&stream.key);
            self.hub.close_stream(stream.key);
            out.push(MachineEffect::Output(Output::WatchEnd { stream: id, refusal: refusal.clone() }));
        }
    }

    /// Gives the watches that are behind a slice of history, and sends what all watches have.
    fn serve_watches(&mut self, now: Nanos, out: &mut Effects) -> Result<(), StoreError> {
        let is_due = now >= self.catch_up_at;
        if is_due {
            self.hub
                .catch_up(&self.store, &mut mvcc::Budget::new(self.limits.slice_work.div_ceil(CATCH_UP_DIVISOR)))?;
        }
        let fed_bytes = self.feed_watches(out);
        if now.since(self.last_applied_at) >= WRITERS_GONE {
            self.catch_up_at = now;
            self.turn_again |= self.hub.is_catching_up();
        } else if is_due {
            // Returned credit causes a turn, whose slice causes more responses. Unpaced, that loop crowds out writers.
            self.catch_up_at = now.after(Nanos(fed_bytes as u64 * CATCH_UP_PAUSE_PER_BYTE.0).min(WRITERS_GONE));
        }
        Ok(())
    }

    /// Returns the bytes sent.
    fn feed_watches(&mut self, out: &mut Effects) -> usize {
        let mut ready = std::mem::take(&mut self.ready);
        ready.extend(self.hub.ready());
        let first = ready.partition_point(|key| *key < self.feed_from);
        ready.rotate_left(first);
        let mut fed_bytes = 0;
        let header = self.header();
        for key in ready.drain(..) {
            if fed_bytes >= FEED_BYTES_MAX {
                (self.feed_from, self.turn_again) = (key, true);
                break;
            }
            let Some(id) = self.by_key.get(&key).copied() else { continue };
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            if stream.on_way >= WATCH_CREDIT_BYTES {
                continue;
            }
            let responses = self.hub.poll(key, &self.store, WATCH_CREDIT_BYTES - stream.on_way);
            let bytes = responses.iter().map(response_bytes).sum();
            stream.on_way += bytes;
            fed_bytes += bytes;
            self.turn_again |= self.hub.is_ready(key) && stream.on_way < WATCH_CREDIT_BYTES;
            if !responses.is_empty() {
                out.push(MachineEffect::Output(Output::Watch { stream: id, header, responses, bytes }));
            }
        }
        self.ready = ready;
        fed_bytes
    }
}

/// Entries get more of a turn than reads, because every later write waits for them.
const fn write_budget(limits: &MemberLimits) -> mvcc::Budget {
    mvcc::Budget::new(limits.slice_work.saturating_mul(8))
}

/// The answer to a door's question about a lease.
pub(super) fn lease_reply(ask: LeaseAsk, answer: LeaseAnswer) -> Reply {
    match (ask, answer) {
        (LeaseAsk::KeepAlive(id), LeaseAnswer::KeepAlive { ttl }) => Reply::LeaseKeepAlive { id, ttl },
        (LeaseAsk::TimeToLive { id, .. }, LeaseAnswer::TimeToLive { ttl, granted, keys }) => {
            Reply::LeaseTimeToLive { id, ttl, granted, keys }
        }
        // A peer that answers another question than was asked knows no such lease.
        (LeaseAsk::KeepAlive(id), _) => Reply::LeaseKeepAlive { id, ttl: 0 },
        (LeaseAsk::TimeToLive { id, .. }, _) => Reply::LeaseTimeToLive { id, ttl: -1, granted: 0, keys: Vec::new() },
    }
}

/// How a store's failure ends the member.
pub(super) fn fatal_of(error: &StoreError, group: GroupId) -> Fatal {
    match error {
        StoreError::Corrupt { .. } => Fatal::Corrupt(group),
        _ => Fatal::Storage,
    }
}

/// What a response costs its stream's credit.
fn response_bytes(response: &mvcc::WatchResponse) -> usize {
    RESPONSE_BYTES + response.events.iter().map(|event| EVENT_BYTES + event.bytes()).sum::<usize>()
}

/// What a response costs beside its events.
const RESPONSE_BYTES: usize = 64;
/// What an event costs beside its keys and values.
const EVENT_BYTES: usize = 64;
/// Unsent control responses at which a stream is ended. The door stops reading from a client that does not read, so
/// this is a last resort. It has room for a progress notice and a cancellation for each of a stream's 100,000 watches.
const CONTROL_MAX: usize = 250_000;
/// How often reads whose time is up are looked for.
const SWEEP_EVERY: Nanos = Nanos::from_millis(100);
/// Watches that catch up get this much less of a turn than reads. A put takes several turns and pays for each slice.
const CATCH_UP_DIVISOR: usize = 8;
/// Beside writers, history is sent at about 50 MB/s.
const CATCH_UP_PAUSE_PER_BYTE: Nanos = Nanos(20);
/// After this long without an entry, watches catch up at full speed.
const WRITERS_GONE: Nanos = Nanos::from_millis(3);
/// Responses to watches in one turn, over all streams.
const FEED_BYTES_MAX: usize = 8 << 20;
/// A shorter wait endangers no lease: clients renew with two thirds of the time left.
const BLOCKED_MIN: Nanos = Nanos::from_millis(500);
/// Leases ended or recorded in one go.
const LEASES_AT_ONCE: usize = 1_000;
