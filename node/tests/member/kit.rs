//! A cluster of members for testing one behaviour at a time. Writes are durable immediately, each frame takes a
//! millisecond, and nothing is random. The simulator adds random faults.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use triune_consensus::{
    Config, Configuration, Entry, Index, IoSeq, Machine, MachineEffect, MachineInput, Position, ReadMode, Recovered,
    Role, SnapshotDescriptor,
};
use triune_kv::internal::mvcc;
use triune_kv::internal::store::{self as kv, StreamId, WatchRequest};
use triune_member::api::{
    Call, Consistency, Fatal, Flush, Header, Output, Request, RequestError, RequestId, StoreFile, WaitPolicy,
};
use triune_member::format::applied_state::applied_descriptor;
use triune_member::placement::FIRST_DATA_GROUP;
use triune_member::system::ClientAddrs;
use triune_member::testing::{FirstGroup, FormedMember, Member, MemberConfig, MemberError, MemberLimits};
use triune_member::{ClusterVersion, Protocols, StoreList};
use triune_storage::{DiskSpace, EpochRange, StreamBatch};
use triune_transport::{Channel, ClusterId, GroupId, LinkSession, Nanos, NodeId};

use super::files::Files;
use crate::counter::Counter;
use crate::entry_cost::{Work, allocated_bytes, allocations, frees};
use crate::typed::{Reply, StoreLimits, read_call};

pub(super) type Answered = (Header, Result<Reply, RequestError>);

/// A [`Config::keep_bytes`] that no test reaches.
pub(super) const LONG_LOG: u64 = 512 << 20;

/// One group's part of the log.
#[derive(Default)]
struct Stream {
    state: Option<Bytes>,
    base: Position,
    log: Vec<Entry>,
    seq: IoSeq,
}

/// The data that survives a restart.
#[derive(Default)]
pub(super) struct Disk {
    streams: BTreeMap<GroupId, Stream>,
    pub(super) files: Files,
}

pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) member: Option<Member>,
    /// The member's next deadline, as of its last turn. Polling every member at each event would double a test's time.
    deadline: Option<Nanos>,
    /// How far its monotonic clock has jumped ahead of the test's.
    clock_lead: Nanos,
    pub(super) disk: Disk,
    boot: u64,
    pub(super) answers: BTreeMap<RequestId, Answered>,
    /// The calls whose clients have disconnected without a `Cancel`.
    pub(super) departed: Vec<RequestId>,
    pub(super) watched: BTreeMap<StreamId, Vec<mvcc::WatchResponse>>,
    /// Watch credit that the test is withholding.
    pub(super) owed: BTreeMap<StreamId, usize>,
    pub(super) ended: BTreeMap<StreamId, RequestError>,
    pub(super) fatal: Option<Fatal>,
    /// The groups that it has reported as diverged.
    pub(super) diverged: Vec<GroupId>,
    pub(super) diverged_peers: Vec<NodeId>,
    pub(super) drained: bool,
    pub(super) installs: usize,
    /// Each change of whether it follows the log of a group.
    pub(super) following: Vec<(GroupId, bool)>,
    /// The end of its last lease on each group.
    pub(super) leases: BTreeMap<GroupId, Option<Nanos>>,
    /// Frames it sent, by channel, lost ones included.
    sent: BTreeMap<Channel, usize>,
    pub(super) sent_bytes: usize,
    pub(super) work: Work,
    formed: Vec<FormedMember>,
}

/// The limits of a member and of its stores.
#[derive(Default)]
pub(super) struct Limits {
    pub(super) member: MemberLimits,
    pub(super) stores: StoreLimits,
}

impl From<MemberLimits> for Limits {
    fn from(member: MemberLimits) -> Self {
        Self { member, stores: StoreLimits::default() }
    }
}

pub(super) struct Cluster {
    pub(super) now: Nanos,
    pub(super) nodes: Vec<Node>,
    net: VecDeque<(Nanos, NodeId, NodeId, Channel, Bytes)>,
    /// How long a frame takes.
    pub(super) latency: Nanos,
    /// How much longer a frame with entries takes, as on a saturated link.
    pub(super) log_delay: Nanos,
    /// The background jobs of this node's stores never complete.
    pub(super) endless_jobs: Option<usize>,
    /// The bandwidth of each channel from one member to another. `None` is unlimited.
    pub(super) bytes_per_s: Option<u64>,
    /// Frames between these two, in this direction, are lost.
    pub(super) cut: BTreeSet<(NodeId, NodeId)>,
    /// Frames of this channel are lost.
    pub(super) mute: Option<Channel>,
    /// Unless this is set, a member that reports a divergence fails the test.
    pub(super) expects_divergence: bool,
    /// Watch credit is not returned.
    pub(super) hold_credit: bool,
    /// Flushes do not complete.
    pub(super) hold_flushes: bool,
    /// If set, collects the failed results of the leadership transfers in data groups, for the test to deliver.
    pub(super) held_handovers: Option<Vec<Request>>,
    /// If set, members unload their state for a snapshot, and this collects the new states for the test to deliver.
    pub(super) held_installs: Option<Vec<Request>>,
    /// The log of this node completes no write.
    pub(super) stuck_log: Option<usize>,
    held_writes: Vec<MachineEffect<Output>>,
    /// How long the log writes of these nodes take to be reported as durable.
    pub(super) sync_times: BTreeMap<usize, Nanos>,
    /// How long a read of the log takes. With `None`, it completes within the turn.
    pub(super) read_time: Option<Nanos>,
    /// The delayed completions of log writes and reads, each with its node. The key is the due time and a tiebreaker.
    syncs: BTreeMap<(Nanos, u64), (usize, MachineInput<Request>)>,
    /// The last member to which a leader handed over.
    pub(super) last_successor: Option<NodeId>,
    /// Counts the writes of all members.
    pub(super) log_writes: u64,
    held: Vec<(usize, Flush)>,
    pub(super) limits: MemberLimits,
    /// The stores of members that are started from now on.
    pub(super) stores: StoreList,
    /// The [`Config::keep_bytes`] of members that are started from now on.
    pub(super) keep_bytes: u64,
    /// The newest cluster version of members that are started from now on.
    pub(super) version_max: ClusterVersion,
    /// Members that are started from now on are assigned to this many zones round-robin.
    pub(super) zones: usize,
    /// The wall-clock time at the start of members that are started from now on.
    pub(super) wall_ms: u64,
    /// The [`MemberConfig::disk_space`] of members that are started from now on.
    pub(super) disk_space: Option<DiskSpace>,
    /// The [`Config::batch_after`] of members that are started from now on.
    pub(super) batch_after: u32,
    /// The [`Config::read`] of members that are started from now on.
    pub(super) read_mode: ReadMode,
    /// The [`Config::priority`] of members that are started from now on.
    pub(super) priority: u8,
    protocols: Protocols,
    next_request: u64,
    boots: u64,
}

impl Cluster {
    pub(super) fn new(count: u64) -> Self {
        Self::with(count, MemberLimits::default(), LONG_LOG)
    }

    pub(super) fn with(count: u64, limits: impl Into<Limits>, keep_bytes: u64) -> Self {
        Self::with_protocols(count, limits, keep_bytes, Protocols::default())
    }

    pub(super) fn with_protocols(count: u64, limits: impl Into<Limits>, keep_bytes: u64, protocols: Protocols) -> Self {
        let Limits { member: limits, stores } = limits.into();
        let formed: Vec<FormedMember> = (1..=count)
            .map(|n| FormedMember { name: format!("m{n}"), disk: NodeId(n * 10), peer_addr: format!("m{n}:2380") })
            .collect();
        let node = |member: &FormedMember| Node {
            id: member.disk,
            name: member.name.clone(),
            member: None,
            deadline: None,
            clock_lead: Nanos::ZERO,
            disk: Disk::default(),
            boot: 0,
            answers: BTreeMap::new(),
            departed: Vec::new(),
            watched: BTreeMap::new(),
            owed: BTreeMap::new(),
            ended: BTreeMap::new(),
            fatal: None,
            diverged: Vec::new(),
            diverged_peers: Vec::new(),
            drained: false,
            installs: 0,
            following: Vec::new(),
            leases: BTreeMap::new(),
            sent: BTreeMap::new(),
            sent_bytes: 0,
            work: Work::default(),
            formed: formed.clone(),
        };
        let mut cluster = Self {
            now: Nanos::from_secs(1),
            nodes: formed.iter().map(node).collect(),
            net: VecDeque::new(),
            latency: Nanos::from_millis(1),
            log_delay: Nanos::ZERO,
            endless_jobs: None,
            bytes_per_s: None,
            cut: BTreeSet::new(),
            mute: None,
            expects_divergence: false,
            hold_credit: false,
            hold_flushes: false,
            held_handovers: None,
            held_installs: None,
            stuck_log: None,
            held_writes: Vec::new(),
            sync_times: BTreeMap::new(),
            read_time: None,
            syncs: BTreeMap::new(),
            last_successor: None,
            log_writes: 0,
            held: Vec::new(),
            limits,
            stores: stores.list().with::<Counter>(()),
            keep_bytes,
            read_mode: ReadMode::ReadIndex,
            version_max: ClusterVersion::NEWEST,
            zones: 0,
            wall_ms: 1_700_000_000_000,
            disk_space: None,
            batch_after: 0,
            priority: u8::MAX,
            protocols,
            next_request: 0,
            boots: 0,
        };
        (0..cluster.nodes.len()).for_each(|n| cluster.start(n));
        cluster
    }

    /// A cluster that has a leader and a member table everywhere.
    pub(super) fn ready(count: u64) -> Self {
        let mut cluster = Self::new(count);
        cluster.settle();
        cluster
    }

    /// Gives a new cluster this many data groups. All groups together then keep at most 8 KiB of their logs for followers.
    pub(super) fn with_data_groups(mut self, total: u32) -> Self {
        if total > 0 {
            self.keep_bytes = self.keep_bytes.min(8 << 10);
            (0..self.nodes.len()).for_each(|n| self.stop(n));
            (0..self.nodes.len()).for_each(|n| self.start(n));
            self.add_data_groups(total);
        }
        self
    }

    /// Raises the number of data groups to `total`, and waits until each has a leader and the queue uses it.
    pub(super) fn add_data_groups(&mut self, total: u32) {
        self.settle();
        self.call(self.leader().unwrap(), Call::AddDataGroups { total }).unwrap();
        self.run_until(|c| (0..total).all(|n| c.leader_of(data_group(n)).is_some()));
        self.run_for(Nanos::from_secs(1));
    }

    pub(super) fn settle(&mut self) {
        self.run_until(|c| {
            let complete = |n: &Node| {
                n.member.as_ref().is_none_or(|m| m.members().count() > 0 && m.members().all(|r| !r.version.is_empty()))
            };
            c.leader().is_some() && c.nodes.iter().all(complete)
        });
    }

    /// Adds a node with an empty disk that has received the member table.
    pub(super) fn add_blank(&mut self, name: &str, disk: u64) -> usize {
        let node = Node {
            id: NodeId(disk),
            name: name.to_owned(),
            member: None,
            deadline: None,
            clock_lead: Nanos::ZERO,
            disk: Disk::default(),
            boot: 0,
            answers: BTreeMap::new(),
            departed: Vec::new(),
            watched: BTreeMap::new(),
            owed: BTreeMap::new(),
            ended: BTreeMap::new(),
            fatal: None,
            diverged: Vec::new(),
            diverged_peers: Vec::new(),
            drained: false,
            installs: 0,
            following: Vec::new(),
            leases: BTreeMap::new(),
            sent: BTreeMap::new(),
            sent_bytes: 0,
            work: Work::default(),
            formed: Vec::new(),
        };
        self.nodes.push(node);
        let n = self.nodes.len() - 1;
        self.start(n);
        n
    }

    pub(super) fn start(&mut self, n: usize) {
        self.try_start(n).unwrap();
    }

    pub(super) fn try_start(&mut self, n: usize) -> Result<(), MemberError> {
        self.boots += 1;
        let (now, boot) = (self.now, self.boots);
        let node = &mut self.nodes[n];
        node.boot = boot;
        node.clock_lead = Nanos::ZERO;
        node.disk.files.restart();
        node.disk.files.list = self.stores.clone();
        let disk = &node.disk;
        let mut streams: BTreeMap<GroupId, Recovered> =
            disk.streams.iter().map(|(group, stream)| (*group, stream.recovered())).collect();
        let zero = streams.remove(&GroupId(0)).unwrap_or_default();
        let applied: Option<SnapshotDescriptor> = applied_descriptor(&*disk.files.first.view().unwrap()).unwrap();
        let formed = (!node.formed.is_empty()).then(|| Configuration::of(node.formed.iter().map(|m| m.disk)));
        let recovered = Recovered { applied, formed, ..zero };
        let mut replica = Config::new(GroupId(0), node.id, boot);
        replica.batch_after = self.batch_after;
        replica.priority = self.priority;
        replica.keep_bytes = self.keep_bytes;
        replica.read = self.read_mode;
        let mut addrs = ClientAddrs::default();
        addrs.set(ClientAddrs::ZONE, n.checked_rem(self.zones).map(|zone| format!("z{zone}")).unwrap_or_default());
        let config = MemberConfig {
            cluster: ClusterId(99),
            node: node.id,
            addrs,
            boot,
            formed: node.formed.clone(),
            peer_addr: format!("{}:2380", node.name),
            client_urls: vec![format!("http://{}:2379", node.name)],
            version: "0.1.0".into(),
            version_max: self.version_max,
            wall_ms: self.wall_ms,
            disk_space: self.disk_space,
            stores: self.stores.clone(),
            limits: self.limits.clone(),
            protocols: self.protocols.clone(),
            first: FirstGroup { replica, recovered, store: node.disk.files.first.clone() },
            data_logs: streams,
        };
        let member = Member::recover(config, now)?;
        node.deadline = member.next_deadline();
        node.member = Some(member);
        let peers: Vec<NodeId> = self.nodes.iter().filter(|p| p.member.is_some()).map(|p| p.id).collect();
        for peer in peers {
            let me = self.nodes[n].id;
            if peer != me {
                self.link(me, peer, true);
                self.link(peer, me, true);
            }
        }
        Ok(())
    }

    pub(super) fn is_up(&self, id: NodeId) -> bool {
        self.nodes.iter().any(|node| node.id == id && node.member.is_some())
    }

    /// Kills the process. Its writes survive, and frames in transit to it are lost.
    pub(super) fn stop(&mut self, n: usize) {
        let id = self.nodes[n].id;
        self.nodes[n].member = None;
        self.nodes[n].deadline = None;
        self.net.retain(|(_, from, to, _, _)| *from != id && *to != id);
        self.held.retain(|(node, _)| *node != n);
        self.syncs.retain(|_, (node, _)| *node != n);
        let others: Vec<NodeId> = self.nodes.iter().map(|p| p.id).filter(|p| *p != id).collect();
        for other in others {
            self.link(other, id, false);
        }
    }

    /// Notifies member `at` that its link to `peer` is up or down.
    pub(super) fn link(&mut self, at: NodeId, peer: NodeId, up: bool) {
        let session = self.session(at, peer);
        let lane = triune_transport::Lane::Main;
        if let Some(n) = self.index_of(at) {
            self.step(n, MachineInput::Link { peer, lane, session, up });
        }
    }

    /// A link gets a new session whenever one of its ends starts.
    fn session(&self, a: NodeId, b: NodeId) -> LinkSession {
        LinkSession(self.nodes.iter().filter(|node| [a, b].contains(&node.id)).map(|node| node.boot).max().unwrap())
    }

    fn index_of(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id)
    }

    /// Steps the member's monotonic clock, as a hibernation can.
    pub(super) fn jump_clock(&mut self, n: usize, span: Nanos) {
        self.nodes[n].clock_lead = self.nodes[n].clock_lead.after(span);
        self.step(n, MachineInput::Timeout);
    }

    pub(super) fn step(&mut self, n: usize, input: MachineInput<Request>) {
        let now = self.now.after(self.nodes[n].clock_lead);
        // A host reuses this buffer, so it does not count among the member's allocations.
        let mut out = Vec::with_capacity(8);
        let node = &mut self.nodes[n];
        if let Some(member) = node.member.as_mut() {
            let allocations_before = allocations();
            let bytes_before = allocated_bytes();
            let frees_before = frees();
            member.step(now, input, &mut out);
            node.work.early_writes += u64::from(member.has_postponed_work());
            member.idle(now, &mut out);
            node.deadline = member.next_deadline().map(|deadline| deadline.since(node.clock_lead));
            node.work.turns += 1;
            node.work.allocations += allocations() - allocations_before;
            let bytes = allocated_bytes() - bytes_before;
            node.work.bytes += bytes;
            node.work.turn_bytes_max = node.work.turn_bytes_max.max(bytes);
            node.work.turn_frees_max = node.work.turn_frees_max.max(frees() - frees_before);
        }
        self.execute(n, out);
    }

    fn execute(&mut self, n: usize, effects: Vec<MachineEffect<Output>>) {
        let mut inputs = Vec::new();
        for effect in effects {
            match effect {
                MachineEffect::Persist(_) if self.stuck_log == Some(n) => self.held_writes.push(effect),
                MachineEffect::Persist(batch) => {
                    self.log_writes += 1;
                    let persisted = self.nodes[n].disk.persist(batch);
                    match self.sync_times.get(&n) {
                        Some(time) => self.complete_after(*time, n, persisted),
                        None => inputs.push(persisted),
                    }
                }
                MachineEffect::Send { to, channel, frame } => {
                    let from = self.nodes[n].id;
                    *self.nodes[n].sent.entry(channel).or_default() += 1;
                    self.nodes[n].sent_bytes += frame.len();
                    if !self.cut.contains(&(from, to)) && self.mute != Some(channel) {
                        self.transmit(from, to, channel, frame.into_bytes());
                    }
                }
                MachineEffect::Fetch { group, req, first, last, .. } => {
                    let log = &self.nodes[n].disk.streams.entry(group).or_default().log;
                    let entries: Vec<Entry> =
                        log.iter().filter(|e| e.position.index >= first && e.position.index <= last).cloned().collect();
                    let whole = entries.first().is_some_and(|e| e.position.index == first);
                    let fetched = MachineInput::Fetched { group, req, entries: whole.then_some(entries) };
                    match self.read_time {
                        Some(time) => self.complete_after(time, n, fetched),
                        None => inputs.push(fetched),
                    }
                }
                MachineEffect::Release { group, upto } => {
                    self.nodes[n].disk.streams.entry(group).or_default().release(upto);
                }
                MachineEffect::Purge => {}
                MachineEffect::Output(output) => self.output(n, output, &mut inputs),
                _ => panic!("an effect this kit does not know"),
            }
        }
        for input in inputs {
            self.step(n, input);
        }
    }

    fn complete_after(&mut self, time: Nanos, n: usize, completion: MachineInput<Request>) {
        let number = self.syncs.keys().map(|(_, number)| number + 1).max().unwrap_or(0);
        self.syncs.insert((self.now.after(time), number), (n, completion));
    }

    fn transmit(&mut self, from: NodeId, to: NodeId, channel: Channel, frame: Bytes) {
        let delay = if channel == Channel::Log { self.log_delay } else { Nanos::ZERO };
        let mut at = self.now.after(self.latency).after(delay);
        if let Some(rate) = self.bytes_per_s {
            let previous = self.net.iter().rfind(|(_, a, b, on, _)| (*a, *b, *on) == (from, to, channel));
            let start = previous.map_or(at, |(due, ..)| at.max(*due));
            at = start.after(Nanos(frame.len() as u64 * 1_000_000_000 / rate));
        }
        let place = self.net.partition_point(|(due, ..)| *due <= at);
        self.net.insert(place, (at, from, to, channel, frame));
    }

    /// Sends a second copy of the channel's frames that are in transit.
    pub(super) fn duplicate_frames(&mut self, channel: Channel) {
        for (_, from, to, _, frame) in self.net.clone().into_iter().filter(|(.., on, _)| *on == channel) {
            self.transmit(from, to, channel, frame);
        }
    }

    fn output(&mut self, n: usize, output: Output, inputs: &mut Vec<MachineInput<Request>>) {
        let node = &mut self.nodes[n];
        match output {
            Output::Reply { id, header, result, .. } => {
                assert!(
                    node.answers.insert(id, (header, result.map(Reply::from))).is_none(),
                    "a call is answered once"
                );
            }
            Output::Store { event, .. } => match event.take::<kv::KvStore>() {
                Some(kv::Event::Responses { stream, responses }) => {
                    let bytes = responses.bytes();
                    node.watched.entry(stream).or_default().extend(responses.into_responses());
                    if self.hold_credit {
                        *node.owed.entry(stream).or_default() += bytes;
                    } else {
                        inputs.push(MachineInput::Request(kv::watch(stream, WatchRequest::ReleaseCredit { bytes })));
                    }
                }
                Some(kv::Event::End { stream, rejection }) => _ = node.ended.insert(stream, rejection),
                _ => {}
            },
            Output::Resend(mut resend) => {
                resend.retain(|id| !node.departed.contains(&id));
                inputs.push(MachineInput::Request(Request::Resend(resend)));
            }
            Output::Flush(planned) => match planned.merge() {
                flush if self.hold_flushes && flush.file == StoreFile::First => self.held.push((n, flush)),
                flush => inputs.push(MachineInput::Request(node.disk.files.commit(flush))),
            },
            Output::Snapshot { group, op } => {
                let request = node.disk.files.snapshot(group, op);
                let is_install = matches!(request, Some(Request::Snapshot { state: Some(_), .. }));
                node.installs += usize::from(is_install);
                if is_install && let Some(held) = &mut self.held_installs {
                    held.extend(request);
                    inputs.push(MachineInput::Request(Request::Unload(group)));
                } else {
                    inputs.extend(request.map(MachineInput::Request));
                }
            }
            Output::OpenGroup(group) => inputs.push(MachineInput::Request(node.disk.files.open_group(group))),
            Output::DeleteGroup(group) => inputs.push(MachineInput::Request(node.disk.files.delete_group(group))),
            Output::Offload { .. } if self.endless_jobs == Some(n) => {}
            Output::Offload { group, job } => {
                inputs.push(MachineInput::Request(Request::Resume { group, input: job.run() }))
            }
            Output::HandOver { group, epoch, .. } if self.held_handovers.is_some() && group.0 > 0 => {
                self.held_handovers
                    .iter_mut()
                    .for_each(|held| held.push(Request::HandedOver { group, epoch, to: None }));
            }
            Output::HandOver { group, epoch, candidates } => {
                self.last_successor = candidates.first().copied();
                inputs.push(MachineInput::Request(Request::HandedOver {
                    group,
                    epoch,
                    to: candidates.first().copied(),
                }));
            }
            Output::Clock(_)
            | Output::Role { .. }
            | Output::Members(_)
            | Output::Replicas { .. }
            | Output::Disconnected(_)
            | Output::Slow(_)
            | Output::OutOfService(_)
            | Output::LowerPriority(_)
            | Output::Responsive(_)
            | Output::Placement(_)
            | Output::Hosting { .. }
            | Output::Leader { .. }
            | Output::ShortOfSpace(_)
            | Output::Stuck(_)
            | Output::RemovedPeer { .. }
            | Output::Defragment { .. } => {}
            Output::Lease { group, until, .. } => _ = node.leases.insert(group, until),
            Output::Following { group, is_following } => node.following.push((group, is_following)),
            Output::Diverged(group) => {
                assert!(self.expects_divergence, "{} has diverged in group {group}", node.name);
                node.diverged.push(group);
            }
            Output::DivergedPeers(peers) => node.diverged_peers = peers,
            Output::Fatal(fatal) => node.fatal = Some(fatal),
            Output::Drained => node.drained = true,
            other => panic!("an output this kit does not know: {other:?}"),
        }
    }

    /// Runs the next event if it is due by `end`, and returns whether there was one.
    fn turn(&mut self, end: Nanos) -> bool {
        let frame_at = self.net.front().map(|(at, ..)| *at);
        let timer = (0..self.nodes.len()).filter_map(|n| Some((self.nodes[n].deadline?, n))).min();
        let next = [frame_at, timer.map(|(due, _)| due)].into_iter().flatten().fold(end, Nanos::min);
        if let Some(sync) = self.syncs.first_entry().filter(|sync| sync.key().0 <= next) {
            self.now = self.now.max(sync.key().0);
            let (n, persisted) = sync.remove();
            self.step(n, persisted);
            return true;
        }
        match (frame_at, timer) {
            (Some(at), timer) if at <= end && timer.is_none_or(|(due, _)| at <= due) => {
                self.now = self.now.max(at);
                let Some((_, from, to, channel, frame)) = self.net.pop_front() else { return false };
                if self.cut.contains(&(from, to)) {
                    return true;
                }
                if let Some(n) = self.index_of(to) {
                    self.step(n, MachineInput::Frame { from, session: self.session(from, to), channel, frame });
                }
                true
            }
            (_, Some((due, n))) if due <= end => {
                self.now = self.now.max(due);
                self.step(n, MachineInput::Timeout);
                true
            }
            _ => false,
        }
    }

    pub(super) fn run_for(&mut self, span: Nanos) {
        let end = self.now.after(span);
        while self.turn(end) {}
        self.now = end;
    }

    pub(super) fn run_until(&mut self, done: impl Fn(&Self) -> bool) {
        let end = self.now.after(Nanos::from_secs(60));
        while !done(self) {
            assert!(self.turn(end), "it did not happen within a minute");
        }
    }

    /// The leader, if exactly one node claims to lead.
    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |n: &usize| {
            self.nodes[*n].member.as_ref().and_then(Member::view).is_some_and(|view| view.role == Role::Leader)
        };
        let mut leaders = (0..self.nodes.len()).filter(leads);
        let first = leaders.next();
        first.filter(|_| leaders.next().is_none())
    }

    /// The first node that claims to lead the group.
    pub(super) fn leader_of(&self, group: GroupId) -> Option<usize> {
        self.nodes.iter().position(|node| {
            node.member.iter().flat_map(Member::views).any(|(id, view)| id == group && view.role == Role::Leader)
        })
    }

    pub(super) fn a_follower(&self) -> usize {
        let leader = self.leader();
        (0..self.nodes.len()).find(|n| Some(*n) != leader && self.nodes[*n].member.is_some()).unwrap()
    }

    pub(super) fn ask(&mut self, n: usize, call: Call) -> RequestId {
        self.ask_with(n, call, WaitPolicy::default())
    }

    pub(super) fn ask_with(&mut self, n: usize, call: Call, wait: WaitPolicy) -> RequestId {
        self.next_request += 1;
        let id = RequestId(self.next_request);
        self.step(n, MachineInput::Request(Request::Call { id, wait, call }));
        id
    }

    pub(super) fn answer(&mut self, n: usize, id: RequestId) -> Answered {
        self.run_until(|c| c.nodes[n].answers.contains_key(&id));
        self.nodes[n].answers[&id].clone()
    }

    pub(super) fn call(&mut self, n: usize, call: Call) -> Result<Reply, RequestError> {
        let id = self.ask(n, call);
        self.answer(n, id).1
    }

    pub(super) fn watch(&mut self, n: usize, stream: u64, event: WatchRequest) {
        self.step(n, MachineInput::Request(kv::watch(StreamId(stream), event)));
    }

    pub(super) fn release_log(&mut self) {
        let (n, writes) = (self.stuck_log.take().unwrap(), std::mem::take(&mut self.held_writes));
        self.execute(n, writes);
    }

    pub(super) fn release_flushes(&mut self) {
        self.hold_flushes = false;
        for (n, flush) in std::mem::take(&mut self.held) {
            let flushed = self.nodes[n].disk.files.commit(flush);
            self.step(n, MachineInput::Request(flushed));
        }
    }

    /// Frames a node sent on a channel, lost ones included.
    pub(super) fn sent(&self, n: usize, channel: Channel) -> usize {
        self.nodes[n].sent.get(&channel).copied().unwrap_or(0)
    }

    /// Fails the node's pending flush with a full disk.
    pub(super) fn reject_flush(&mut self, n: usize) {
        let at = self.held.iter().position(|(node, ..)| *node == n).expect("a flush is in flight");
        let (_, flush) = self.held.remove(at);
        self.step(n, MachineInput::Request(Request::FlushRejected(flush)));
    }

    /// The size of the values in the node's pending flush.
    pub(super) fn flush_bytes(&self, n: usize) -> usize {
        let (_, flush) = self.held.iter().find(|(node, ..)| *node == n).expect("a flush is in flight");
        flush.batches[0].1.ops.iter().filter_map(|(.., value)| value.as_ref()).map(Bytes::len).sum()
    }

    pub(super) fn held_flushes(&self) -> usize {
        self.held.len()
    }

    pub(super) fn member(&self, n: usize) -> &Member {
        self.nodes[n].member.as_ref().unwrap()
    }

    /// The leader of every data group that this node hosts, as it knows it.
    pub(super) fn other_leaders(&self, n: usize) -> Vec<Option<NodeId>> {
        let views = self.nodes[n].member.iter().flat_map(Member::views);
        views.filter(|(group, _)| group.0 > 0).map(|(_, view)| view.leader).collect()
    }

    /// Asserts that running members at the same index of a group have the same digest.
    pub(super) fn check_digests(&self) {
        let mut light: BTreeMap<(GroupId, Position), u64> = BTreeMap::new();
        for (group, position, digest) in
            self.nodes.iter().filter_map(|node| node.member.as_ref()).flat_map(Member::groups)
        {
            assert_eq!(*light.entry((group, position)).or_insert(digest), digest, "group {group} differs");
        }
        let mut at: BTreeMap<Position, u64> = BTreeMap::new();
        for member in self.nodes.iter().filter_map(|node| node.member.as_ref()) {
            let digest = *at.entry(member.position()).or_insert_with(|| member.digest());
            assert_eq!(digest, member.digest(), "members differ at {:?}", member.position());
        }
    }

    /// The number of commands in the longest log.
    pub(super) fn log_len(&self) -> u64 {
        let len = |n: &Node| n.disk.streams.get(&GroupId(0)).map_or(0, |s| s.base.index.0 + s.log.len() as u64);
        self.nodes.iter().map(len).max().unwrap_or(0)
    }
}

impl Disk {
    /// Entries kept of group 0.
    pub(super) fn entries(&self) -> usize {
        self.streams.get(&GroupId(0)).map_or(0, |stream| stream.log.len())
    }

    /// Entries kept of the data groups.
    pub(super) fn other_entries(&self) -> usize {
        self.streams.iter().filter(|(group, _)| group.0 > 0).map(|(_, stream)| stream.log.len()).sum()
    }

    fn persist(&mut self, batch: StreamBatch) -> MachineInput<Request> {
        let (group, seq) = (GroupId(batch.stream.0), batch.seq);
        self.streams.entry(group).or_default().persist(batch);
        MachineInput::Persisted { group, seq }
    }
}

impl Stream {
    fn recovered(&self) -> Recovered {
        let mut runs: Vec<EpochRange> = Vec::new();
        for entry in &self.log {
            let Position { epoch, index } = entry.position;
            match runs.last_mut() {
                Some(run) if run.epoch == epoch => run.last = index,
                _ => runs.push(EpochRange { epoch, first: index, last: index }),
            }
        }
        Recovered { state: self.state.clone(), base: self.base, runs, last_seq: self.seq, ..Recovered::default() }
    }

    fn persist(&mut self, batch: StreamBatch) {
        if let Some(base) = batch.reset {
            self.base = base;
            self.log.clear();
        }
        if let Some(from) = batch.truncate_from {
            self.log.retain(|e| e.position.index < from);
        }
        self.log.extend(batch.entries);
        if batch.state.is_some() {
            self.state = batch.state;
        }
        self.seq = batch.seq;
    }

    fn release(&mut self, upto: Index) {
        if let Some(entry) = self.log.iter().find(|e| e.position.index == upto) {
            self.base = entry.position;
        }
        self.log.retain(|e| e.position.index > upto);
    }
}

/// The nth data group, counted from 0.
pub(super) const fn data_group(n: u32) -> GroupId {
    GroupId(FIRST_DATA_GROUP.0 + n)
}

pub(super) fn put(key: &str, value: &str) -> Call {
    Call::write(kv::Op::Put(mvcc::PutOp {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    }))
}

pub(super) fn get(key: &str) -> Call {
    read_call(
        kv::Query::Range(mvcc::RangeOp { key: key.to_owned().into(), ..Default::default() }),
        Consistency::Linearizable,
    )
}

/// The single value in a range response.
pub(super) fn value_of(result: Result<Reply, RequestError>) -> Option<String> {
    let Ok(Reply::Kv(kv::KvReply::Range(range))) = result else { panic!("not a range: {result:?}") };
    range.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
}
