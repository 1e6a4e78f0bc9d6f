//! One process of the simulation: a member, its write-ahead log on a simulated disk, and a store whose commits are
//! atomic.
//!
//! A crash preserves the disk's durable image and every committed batch. The batch in progress is kept or lost
//! atomically.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use triune_consensus::{Config, Configuration, MachineInput, Position, ReadMode, Recovered, SnapshotOp};
use triune_kv::internal::store::StreamId;
use triune_member::ProtocolKind;
use triune_member::api::{ClusterClock, Flush, Request, Time};
use triune_member::format::applied_state::applied_descriptor;
use triune_member::format::cut::ArchiveMode;
use triune_member::system::ClientAddrs;
use triune_member::testing::{BulkLimits, FirstGroup, FormedMember, Member, MemberConfig, MemberLimits};
use triune_sim::{Clock, Rng, SimDisk};
use triune_storage::{OrderedStore as _, StreamBatch, StreamId as Stream, Wal, WalConfig};
use triune_transport::{ClusterId, GroupId, Nanos, NodeId};

use crate::member::files::Files;
use crate::member::pipeline::RowsByGroup;
use crate::member::plan::Plan;
use crate::member::typed::{StoreLimits, WithKv as _};
use crate::world::Consensus;

pub const GROUP: GroupId = GroupId(0);
/// The drift that leases allow for. A clock that drifts does so by exactly this much.
pub const DRIFT_PPM: i32 = 1_000;

/// Whether this hard state is the tombstone of an erased replica.
pub fn is_tombstone(state: Option<&[u8]>) -> bool {
    state == Some(&[0])
}

/// A job in the store thread's queue.
pub enum Job {
    Flush(Flush),
    Snapshot(GroupId, SnapshotOp),
    Open(GroupId),
    Delete(GroupId),
    /// Reading a snapshot that is installed, after the member was told to unload its state.
    Load(Request),
}

pub struct Node {
    pub id: NodeId,
    /// Disk ids it had before, lost with their disks.
    pub former: Vec<NodeId>,
    /// The id that the fault injector uses: that of its last admitted disk.
    pub drawn_as: NodeId,
    /// Its disk is blank, and must be admitted before it starts.
    pub blank: bool,
    /// Its disk was not part of the bootstrap.
    pub late: bool,
    /// It was added to the running cluster, and has not been admitted yet.
    pub added: bool,
    /// Its member was removed, so the process has exited permanently.
    pub gone: bool,
    /// Its advertised peer address.
    pub addr: String,
    pub drained: bool,
    pub bucket: Option<Arc<dyn triune_mq::internal::Bucket>>,
    /// The term and the end of the lease under which its cache would serve.
    pub leases: BTreeMap<GroupId, Option<(u64, Nanos)>>,
    /// The voters in the member table at the last check, if it had any.
    pub voting: usize,
    pub voting_known: bool,
    pub name: String,
    pub clock: Clock,
    /// False in a run in which a monotonic clock jumps and freezes. No read may use a lease then.
    pub trusts_clocks: bool,
    /// What the monotonic clock shows while it is paused together with the node.
    pub frozen_at: Option<Nanos>,
    /// As the running member has published it.
    pub cluster_clock: Option<ClusterClock>,
    pub disk: SimDisk,
    pub files: Files,
    /// An earlier copy of `files`, to which a fault can roll one of them back.
    pub older_files: Files,
    /// A fault has replaced a state file, and the member has not repaired all groups since.
    pub is_state_corrupt: bool,
    /// A fault has corrupted the log on this disk.
    pub is_log_corrupt: bool,

    /// The data groups that had only a tombstone in the log at the last start.
    pub erased_logs: Vec<GroupId>,
    /// The groups that were quiescent at the last check.
    pub quiescent_groups: usize,
    /// The incarnation, which each start increments. Events of earlier incarnations are ignored.
    pub life: u64,
    pub member: Option<Member>,
    pub wal: Option<Wal>,
    pub paused: bool,
    /// Inputs that arrived while it was paused.
    pub held: Vec<MachineInput<Request>>,
    /// Writes that are queued.
    pub writes: Vec<StreamBatch>,
    /// Writes whose sync is in progress.
    pub syncing: Vec<StreamBatch>,
    /// The log writes into its reserve.
    pub in_reserve: bool,
    pub full: bool,
    /// No flush fits. On a disk that is only `full`, some do.
    pub stores_full: bool,
    /// How much longer each sync and each job takes, and until when.
    pub disk_delay: (Nanos, Nanos),
    pub jobs: VecDeque<Job>,
    pub job_under_way: bool,
    pub timer_at: Option<Nanos>,
    pub turn_planned: bool,
    pub last_position: Position,
    /// The watch stream of this incarnation.
    pub stream: StreamId,
    /// How many inputs it had received when a snapshot last replaced the rows of a group other than 0, and how many
    /// now.
    pub inputs: (Option<u64>, u64),
    /// The number of its zone, if it has one.
    pub zone: Option<usize>,
    /// The time after which it considers a voter dead. 0 means never.
    pub replace_after: Nanos,
    pub archive: ArchiveMode,
    /// When it last responded to a key-value operation.
    pub answered_at: Option<Nanos>,
}

impl Node {
    pub fn new(id: NodeId, name: String, rng: &mut Rng) -> Self {
        let skew = Nanos(rng.range(1_000_000, 1_000_000_000_000));
        Self {
            id,
            former: Vec::new(),
            drawn_as: id,
            blank: false,
            late: false,
            added: false,
            gone: false,
            addr: format!("{name}:2380"),
            drained: false,
            bucket: None,
            leases: BTreeMap::new(),
            voting: 0,
            voting_known: false,
            name,
            clock: Clock::new(skew, 0),
            trusts_clocks: true,
            frozen_at: None,
            cluster_clock: None,
            disk: SimDisk::new(&rng.fork("disk").fork(&id.to_string())),
            files: Files::default(),
            older_files: Files::default(),
            is_state_corrupt: false,
            is_log_corrupt: false,
            erased_logs: Vec::new(),
            quiescent_groups: 0,
            life: 0,
            member: None,
            wal: None,
            paused: false,
            held: Vec::new(),
            writes: Vec::new(),
            syncing: Vec::new(),
            in_reserve: false,
            full: false,
            stores_full: false,
            disk_delay: (Nanos::ZERO, Nanos::ZERO),
            jobs: VecDeque::new(),
            job_under_way: false,
            timer_at: None,
            turn_planned: false,
            last_position: Position::ZERO,
            stream: StreamId(0),
            inputs: (None, 0),
            zone: None,
            replace_after: Nanos::ZERO,
            archive: ArchiveMode::Off,
            answered_at: None,
        }
    }

    /// When the disk begins work that it is given `now`.
    pub fn disk_ready_at(&self, now: Nanos) -> Nanos {
        let (delay, until) = self.disk_delay;
        now.after(delay).min(until).max(now)
    }

    pub fn open_log(&self) -> Result<(Wal, triune_storage::Recovered), String> {
        let config = WalConfig { segment_bytes: 64 << 10, salt: self.id.0, ..WalConfig::default() };
        Wal::open(Arc::new(self.disk.clone()), "wal", config).map_err(|e| e.to_string())
    }

    /// Starts the process from its disk. `Err`: the disk is full, or failed again.
    pub fn start(&mut self, now: Nanos, formed: &[FormedMember], boot: u64, plan: &Plan) -> Result<(), String> {
        self.life += 1;
        let (wal, found) = self.open_log()?;
        assert!(
            !found.is_faulty() || self.is_log_corrupt,
            "{}: acknowledged bytes are corrupt without an injected fault: {found:?}",
            self.name
        );
        let stream = found.streams.get(&Stream(GROUP.0)).cloned().unwrap_or_default();
        let streams = found.streams.iter().filter(|(id, _)| id.0 != GROUP.0);
        let data_logs = streams.map(|(id, stream)| (GroupId(id.0), Recovered::from_log(stream))).collect();
        let erased = found.streams.iter().filter(|(_, stream)| is_tombstone(stream.state.as_deref()));
        self.erased_logs = erased.map(|(id, _)| GroupId(id.0)).collect();

        let view = self.files.first.view().unwrap();
        let recovered = Recovered {
            applied: applied_descriptor(&*view).unwrap(),
            formed: (!self.late).then(|| Configuration::of(formed.iter().map(|member| member.disk))),
            ..Recovered::from_log(&stream)
        };
        let mut replica = Config::new(GROUP, self.id, boot);
        // About a second of the load. A follower may hold four times as much, which must outlast a snapshot.
        replica.keep_bytes = 64 << 10;
        replica.snapshot_bytes_per_s = 128 << 10;
        replica.chunk_bytes_max = 4 << 10;
        // The clients are far slower than real ones, so a leader batches sooner and for longer.
        replica.batch_after = (boot % 5) as u32;
        replica.batch_delay = Nanos::from_millis(10);
        replica.drift_ppm = DRIFT_PPM as u32;
        // The read mode and vote delay vary between members and between starts.
        replica.read = match boot % 6 {
            _ if !self.trusts_clocks => ReadMode::ReadIndex,
            0 => ReadMode::ReadIndex,
            1 | 2 => ReadMode::Lease,
            _ => ReadMode::LeaseOnRequest,
        };
        if boot.is_multiple_of(4) {
            replica.election_min = Nanos::from_millis(600);
        }
        #[cfg(feature = "mutants")]
        {
            replica.mutant = plan.replica_mutant;
        }
        let flush_every = Nanos::from_millis(if boot % 7 < 2 { 1_000 } else { 100 });
        let log_keep = Nanos::from_secs(3 + boot % 11);
        // In every other start most writes are bulk, and the budget falls to one of them for each store.
        let tight = BulkLimits { write_bytes_min: 72 + (boot % 64) as usize, budget_bytes_min: 4, delay: Nanos::ZERO };
        let bulk = if boot % 16 < 8 { tight } else { BulkLimits::default() };
        let limits = MemberLimits {
            waiting_max: 64,
            bulk,
            flush_every,
            log_keep,
            flush_bytes: 4 << 10,
            deferred_flush_every: Nanos(3 * flush_every.0),
            deferred_flush_bytes: 16 << 10,
            flush_overhead_max: 1,
            postponed_flush_every: Nanos(3 * flush_every.0),
            replace_after: self.replace_after,
            archive: self.archive,
            ..MemberLimits::default()
        };
        let mut list = StoreLimits::default();
        (list.mq.unwritten_bytes_max, list.mq.recent_bytes_max) = (400, 2_000);
        list.mq.bucket.clone_from(&self.bucket);
        if boot % 5 < 2 {
            // With these, a handful of keys makes a long read or a large write.
            (list.kv.slice_work, list.kv.chunk_bytes) = (8, 150);
            list.cache.turn_budget = triune_cache::internal::Budget(4_000);
        }
        if !boot.is_multiple_of(4) {
            // No client reaches it, but each leader logs other bounds.
            list.cache.maxmemory = (1 << 30) + boot;
        }
        if boot.is_multiple_of(3) {
            // Nothing is evicted below the limit, but the followers of this member report their reads.
            list.cache.policy = "allkeys-lfu".parse().unwrap();
        }
        // The stores of a data group get their settings from the list that reads their rows.
        self.files.list = list.list();
        let wall_ms = u64::try_from(self.clock.wall_ms_at(now)).unwrap_or(0);
        let mut addrs = ClientAddrs::default();
        if let Some(zone) = self.zone {
            addrs.set(ClientAddrs::ZONE, format!("z{zone}"));
        }
        let protocol = match plan.protocol {
            Consensus::Raft => ProtocolKind::Raft,
            Consensus::Paxos => ProtocolKind::Paxos,
            Consensus::Zab => ProtocolKind::Zab,
        };
        let config = MemberConfig {
            cluster: ClusterId(7),
            node: self.id,
            addrs,
            boot,
            formed: if self.late { Vec::new() } else { formed.to_vec() },
            peer_addr: self.addr.clone(),
            client_urls: vec![format!("http://{}:2379", self.name)],
            version: "0.1.0".into(),
            version_max: triune_member::ClusterVersion::NEWEST,
            wall_ms,
            disk_space: None,
            stores: self.files.list.clone(),
            limits,
            protocols: protocol.into(),
            first: FirstGroup { replica, recovered, store: self.files.first.clone() },
            data_logs,
        };
        let member = Member::recover(config, self.clock.now_at(now));
        self.drained = false;
        self.leases.clear();
        self.member = Some(member.unwrap_or_else(|error| panic!("{}: {error}", self.name)));
        self.wal = Some(wal);
        self.stream = StreamId(boot);
        Ok(())
    }

    /// Replaces the disk with a blank one that has a new ID.
    pub fn lose_disk(&mut self, id: NodeId, rng: &Rng) {
        self.former.push(std::mem::replace(&mut self.id, id));
        self.disk = SimDisk::new(&rng.fork("disk").fork(&id.to_string()));
        self.files = Files::default();
        self.older_files = Files::default();
        self.is_state_corrupt = false;
        self.is_log_corrupt = false;
        self.last_position = Position::ZERO;
        self.full = false;
        (self.blank, self.late) = (true, true);
    }

    /// A read that was planned before the member knew of the snapshot then fails, and its client retries it.
    pub fn has_just_replaced_rows(&self) -> bool {
        self.inputs.0.is_some_and(|then| self.inputs.1 - then < 50)
    }

    pub fn is(&self, id: NodeId) -> bool {
        self.id == id || self.former.contains(&id)
    }

    /// The process ends. `commits`: whether the store's write in progress got through.
    pub fn end(&mut self, commits: bool) {
        (self.member, self.quiescent_groups, self.cluster_clock) = (None, 0, None);
        self.wal = None;
        match self.jobs.pop_front().filter(|_| self.job_under_way && commits) {
            Some(Job::Flush(flush)) => _ = self.files.commit(flush),
            Some(Job::Delete(group)) => _ = self.files.delete_group(group),
            _ => {}
        }
        self.paused = false;
        self.frozen_at = None;
        self.held.clear();
        self.writes.clear();
        self.syncing.clear();
        self.in_reserve = false;
        self.jobs.clear();
        self.job_under_way = false;
        self.files.restart();
        self.timer_at = None;
        self.turn_planned = false;
    }

    /// Describes the node for a failure report.
    pub fn describe(&self) -> String {
        let view = self.member.as_ref().and_then(Member::view);
        let at = self.member.as_ref().map(|m| (m.position(), m.kv().revision(), m.kv().leases().len()));
        let others: Vec<String> = self.member.iter().flat_map(Member::views).skip(1).map(|(group, view)| {
            let Configuration { voters, outgoing, learners, .. } = &view.config;
            format!(
                "group {group}: {:?} led by {:?} in {:?}, last {:?} commit {:?}, {voters:?} {outgoing:?} {learners:?}",
                view.role, view.leader, view.epoch, view.last, view.commit
            )
        }).collect();
        format!(
            "{} {}: gone {} blank {} paused {} full {} answered {:?} at {at:?} {view:?}\n  {}\n  {:?}",
            self.name,
            self.id,
            self.gone,
            self.blank,
            self.paused,
            self.full,
            self.answered_at,
            others.join("\n  "),
            self.member.as_ref().map(Member::placement).filter(|table| table.has_data_groups())
        )
    }

    /// Whether its member runs a replica of the group.
    pub fn hosts(&self, group: GroupId) -> bool {
        self.member.iter().flat_map(Member::views).any(|(hosted, _)| hosted == group)
    }

    /// The position of a group's rows.
    pub fn flushed(&self, group: GroupId) -> Position {
        applied_descriptor(&*self.files.store(group).0.view().unwrap()).unwrap().unwrap_or_default().position
    }

    /// The stores of all its groups.
    pub fn stores(&self) -> RowsByGroup {
        let groups = [GROUP].into_iter().chain(self.files.data_groups());
        groups.map(|group| (group.0, self.files.store(group).0 as _)).collect()
    }

    /// Whether this disk holds all that its member has applied in the data groups.
    pub fn has_flushed_data_groups(&self) -> bool {
        self.member.iter().flat_map(Member::groups).all(|(group, position, _)| self.flushed(group) == position)
    }

    pub fn time(&self, now: Nanos) -> Option<Time> {
        self.cluster_clock.and_then(|clock| clock.at(self.local(now)))
    }

    pub fn local(&self, now: Nanos) -> Nanos {
        self.frozen_at.unwrap_or_else(|| self.clock.now_at(now))
    }

    /// Runs the store's next job and returns its result for the member. A flush and a snapshot need disk space.
    pub fn do_job(&mut self, has_room: bool) -> Option<Request> {
        self.job_under_way = false;
        match self.jobs.pop_front()? {
            Job::Flush(flush) if has_room => Some(self.files.commit(flush)),
            Job::Flush(flush) => Some(Request::FlushRejected(flush)),
            Job::Open(group) => Some(self.files.open_group(group)),
            Job::Delete(group) => Some(self.files.delete_group(group)),
            Job::Load(installed) => Some(installed),
            Job::Snapshot(group, op) => {
                let disk = self.files.store(group).1;
                disk.set_capacity((!has_room).then(|| disk.used()));
                let request = self.files.snapshot(group, op);
                self.files.store(group).1.set_capacity(None);
                request
            }
        }
    }
}
