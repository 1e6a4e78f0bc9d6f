//! Takes backups at random members with the real code, one after another and at times two concurrently. `restored.rs`
//! then starts a cluster from one of the files.
//!
//! The simulation stands in for the timers, the store thread and the relay. It adds these faults to the usual ones:
//! 1. Views and requests to peers are delayed, so the groups are viewed at different moments.
//! 2. A request to a peer is lost or duplicated, or its response is lost.
//! 3. Freezes are so short that some expire.
//! 4. A member loses power between two steps.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::oneshot::{self, Receiver, Sender};
use triune_member::api::{Call, FIRST_GROUP, Reply, Request, RequestError, RequestId};
use triune_member::recovery::backup::BackupError;
use triune_member::store::Ops;
use triune_member::testing::{BackupContext, BackupRequest, SimBackups};
use triune_member::{Topology, View};
use triune_mq::internal::store as mq;
use triune_sim::{Counters, Rng};
use triune_storage::{MemDisk, StateFile};
use triune_transport::{GroupId, Nanos, NodeId};

use super::archive::topology_of;
use super::restored::Acknowledged;
use super::{Ev, Simulation, Workload};
use crate::member::node::Node;

/// Events that must occur over many seeds.
pub const OF_BACKUPS: [&str; 7] = [
    "backup taken under faults",
    "backup failed",
    "backup lost with its member",
    "concurrent backups",
    "freeze refused or expired",
    "request of a backup to a peer",
    "power loss during a backup",
];

pub(super) struct Backups {
    rng: Rng,
    /// By member. One is created at its first use, and dropped when its member stops.
    processes: BTreeMap<usize, SimBackups>,
    delayed: Vec<Delayed>,
    calls: BTreeMap<RequestId, Sender<Result<Reply, RequestError>>>,
    running: Vec<Running>,
    /// When the next backup begins, unless one runs. The pause lets the clients do what a freeze defers.
    next_at: Nanos,
    /// Each with what the clients knew when its backup began.
    files: Vec<(Vec<u8>, Acknowledged)>,
    /// Injects the bug of confirming each freeze without logging it.
    skips_freezes: bool,
}

struct Delayed {
    until: Nanos,
    member: usize,
    request: BackupRequest,
}

struct Running {
    acknowledged: Acknowledged,
    result: Receiver<Result<Vec<u8>, BackupError>>,
}

impl Backups {
    pub(super) fn new(rng: &Rng, workload: Workload) -> Self {
        Self {
            rng: rng.fork("backups"),
            processes: BTreeMap::new(),
            delayed: Vec::new(),
            calls: BTreeMap::new(),
            running: Vec::new(),
            next_at: Nanos::ZERO,
            files: Vec::new(),
            skips_freezes: workload == Workload::BackupWithoutFreeze,
        }
    }

    pub(super) fn waits_for(&self, id: RequestId) -> bool {
        self.calls.contains_key(&id)
    }

    pub(super) fn member_stopped(&mut self, member: usize) {
        self.processes.remove(&member);
        // A request to a peer may be in transit.
        self.delayed.retain(|it| it.member != member || matches!(it.request, BackupRequest::Peer { .. }));
    }

    fn process(&mut self, member: usize, node: &Node) -> &mut SimBackups {
        let start = || SimBackups::new(node.files.list.clone(), Arc::new(MemDisk::new()));
        self.processes.entry(member).or_insert_with(start)
    }

    /// Keeps the files of the backups that have ended.
    fn collect(&mut self, now: Nanos, counters: &mut Counters) {
        for mut backup in std::mem::take(&mut self.running) {
            match backup.result.try_recv() {
                Ok(Ok(file)) => self.files.push((file, backup.acknowledged)),
                Ok(Err(_)) => counters.hit("backup failed"),
                Err(TryRecvError::Closed) => counters.hit("backup lost with its member"),
                Err(TryRecvError::Empty) => {
                    self.running.push(backup);
                    continue;
                }
            }
            self.next_at = now.after(self.rng.span(Nanos::from_millis(100), Nanos::from_millis(600)));
        }
    }
}

impl Simulation {
    /// Runs one tick of all backups.
    pub(super) fn run_backups(&mut self) {
        let Some(backups) = &mut self.backups else { return };
        self.events.push(self.now.after(Nanos::from_micros(backups.rng.range(100, 4_000))), Ev::Backup);
        backups.collect(self.now, &mut self.counters);
        self.begin_backup_if_due();
        for n in 0..self.nodes.len() {
            self.resume_backups(n);
        }

        // One at a time, because a power loss discards the other requests of its member.
        while let Some(backups) = &mut self.backups
            && let Some(at) = backups.delayed.iter().position(|it| it.until <= self.now)
        {
            let Delayed { member, request, .. } = backups.delayed.remove(at);
            self.serve_backup(member, request);
        }
    }

    pub(super) fn backup_answered(&mut self, id: RequestId, result: Result<Reply, RequestError>) {
        let is_refused = result == Ok(Reply::of(mq::QueueReply::Frozen(false)));
        self.counters.add("freeze refused or expired", is_refused.into());
        let responder = self.backups.as_mut().and_then(|backups| backups.calls.remove(&id));
        let _cancelled = responder.expect("the caller checked").send(result);
    }

    /// Requires one more backup to succeed after the faults, and ends the backups. Returns one of all files.
    pub(super) fn draw_backup(&mut self) -> Result<(Vec<u8>, Acknowledged), String> {
        // Slots that keep moving could starve it.
        if let Some(clients) = &mut self.spanning {
            clients.has_faults = false;
        }
        let count = |world: &Self| world.backups.as_ref().map_or(0, |backups| backups.files.len());
        let under_faults = count(self);
        self.counters.add("backup taken under faults", under_faults as u64);
        self.expect("a backup succeeds", Nanos::from_secs(120), |world| Ok(count(world) > under_faults))?;

        let Backups { mut rng, mut files, .. } = self.backups.take().expect("this workload has them");
        // Later ones have more data, and so are more likely.
        let mut draw = || rng.index(files.len()).expect("one has succeeded");
        let chosen = draw().max(draw());
        Ok(files.swap_remove(chosen))
    }

    fn begin_backup_if_due(&mut self) {
        let acknowledged = self.acknowledged();
        let backups = self.backups.as_mut().expect("it has had a tick");
        let is_due = match backups.running.len() {
            0 => self.now >= backups.next_at,
            1 => !self.quiet && backups.rng.below(1_000) == 0,
            _ => false,
        };
        // Before the clients have begun, a backup would have nothing to check.
        if is_due
            && self.queue.is_ready()
            && let Some(n) = draw_running(&self.nodes, &mut backups.rng)
        {
            self.counters.add("concurrent backups", backups.running.len() as u64);
            let seed = backups.rng.next_u64();
            let result = backups.process(n, &self.nodes[n]).begin(seed);
            backups.running.push(Running { acknowledged, result });
        }
    }

    /// Polls the backups of one member, and decides when their new requests are served.
    fn resume_backups(&mut self, n: usize) {
        let Backups { rng, processes, delayed, .. } = self.backups.as_mut().expect("it has had a tick");
        let node = &self.nodes[n];
        let Some(process) = processes.get_mut(&n).filter(|process| process.is_ready() && !node.paused) else { return };
        let member = node.member.as_ref().expect("a process ends with its member");
        let hosted = member.groups().map(|(group, ..)| group).collect();
        let context = BackupContext {
            now: self.now,
            topology: Topology { cluster_id: 7, node: node.id, hosted, ..topology_of(member, &self.nodes) },
            connected: self.nodes.iter().filter(|peer| peer.member.is_some()).map(|peer| peer.id).collect(),
            freeze_ms: if self.quiet { FREEZE_MS_MAX } else { rng.range(20, 1_000) },
        };
        for request in process.resume(context) {
            let delay = match &request {
                BackupRequest::Sleep { duration, .. } => Nanos::from(*duration),
                BackupRequest::View { .. } | BackupRequest::Peer { .. } if rng.below(4) == 0 => {
                    rng.exponential(Nanos::from_millis(60))
                }
                _ => Nanos::ZERO,
            };
            delayed.push(Delayed { until: self.now.after(delay), member: n, request });
        }
    }

    fn serve_backup(&mut self, n: usize, request: BackupRequest) {
        let backups = self.backups.as_mut().expect("it has had a tick");
        match request {
            BackupRequest::Sleep { responder, .. } => {
                let _cancelled = responder.send(());
            }
            BackupRequest::Call { call, wait, responder } => {
                if let Some(success) = success_of_freeze(&call).filter(|_| backups.skips_freezes) {
                    let _cancelled = responder.send(Ok(success));
                    return;
                }
                self.next_request += 1;
                let id = RequestId(self.next_request);
                backups.calls.insert(id, responder);
                self.tell_member(n, Request::Call { id, wait, call: *call });
                self.maybe_cut_power();
            }
            BackupRequest::View { groups, responder } => {
                self.tell_member(n, Request::Flush);
                if let Some(view) = view_of(&self.nodes[n], &groups) {
                    let _cancelled = responder.send(view);
                }
            }
            BackupRequest::Peer { peer, request, responder } => self.relay_backup(peer, request, responder),
        }
    }

    /// Passes a request to another member. Dropping the responder stands for a timeout.
    fn relay_backup(&mut self, peer: NodeId, request: Bytes, responder: Sender<Bytes>) {
        self.counters.hit("request of a backup to a peer");
        let Some(n) = self.nodes.iter().position(|node| node.id == peer && node.member.is_some()) else { return };
        let backups = self.backups.as_mut().expect("it has had a tick");
        let has_unanswered_copy = backups.rng.below(3) == 0;
        let times_out = !self.quiet && backups.rng.below(30) == 0;
        let process = backups.process(n, &self.nodes[n]);
        if has_unanswered_copy {
            process.serve(request.clone(), oneshot::channel().0);
        }
        if !times_out {
            process.serve(request, responder);
        }
    }

    fn maybe_cut_power(&mut self) {
        let rng = &mut self.backups.as_mut().expect("it has had a tick").rng;
        if !self.quiet
            && rng.below(60) == 0
            && let Some(n) = draw_running(&self.nodes, rng)
        {
            self.counters.hit("power loss during a backup");
            self.stop(n, true);
            self.events.push(self.now.after(Nanos::from_millis(100)), Ev::Restart(n));
        }
    }
}

fn draw_running(nodes: &[Node], rng: &mut Rng) -> Option<usize> {
    let running = Vec::from_iter((0..nodes.len()).filter(|n| nodes[*n].member.is_some() && !nodes[*n].paused));
    rng.pick(&running).copied()
}

/// Returns `None` if the member lacks one of the groups.
fn view_of(node: &Node, groups: &[GroupId]) -> Option<View> {
    let member = node.member.as_ref()?;
    let mut views = Vec::new();
    for &group in groups {
        if group != FIRST_GROUP && !member.groups().any(|(open, ..)| open == group) {
            return None;
        }
        views.push(StateFile::pinned_view(&*node.files.store(group).0).unwrap());
    }
    Some(View { groups: views, disk: Arc::new(MemDisk::new()), pin: Arc::default() })
}

/// A backup's only writes are the freezes of the queue and of the decisions.
fn success_of_freeze(call: &Call) -> Option<Reply> {
    let Call::Write { ops: Ops::One(op), .. } = call else { return None };
    Some(if op.get::<mq::Op>().is_some() { Reply::of(mq::QueueReply::Frozen(true)) } else { Reply::of(true) })
}

/// The length of a freeze after the faults, which is that of a server.
pub(super) const FREEZE_MS_MAX: u64 = 8_000;
