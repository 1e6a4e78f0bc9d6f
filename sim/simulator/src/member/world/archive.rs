//! Half of the seeds archive their logs with the real coordinator, and restore their cuts at the end.
//!
//! 1. A cut is one instant: no entry after it, in any group, was applied before an entry in it was written. So it has a
//!    prefix of each client's writes, and of each transaction's steps.
//! 2. Each cut that claims to be restorable is, from its bases and by following the archive, with the digests that the
//!    leaders had. The bucket fails at times, responses are lost, and a deposed leader's manifest arrives late.
//! 3. After the faults, the archive catches up. It also does if only the leader of group 0 cannot reach the bucket.
//! 4. Once a cut has recipients, each upload is encrypted, although no member is configured with them.
//! 5. A drill at the same URL changes no object of production, and is not current until the operator says so.
//! 6. The seeds with a restore also begin and abort switchovers. A group stays fenced until the abort of its attempt is
//!    in the bucket, and all groups resume after it.
//!
//! The simulation stands in for the coordinator's shell and for the members' uploaders. Each pause ends at the next
//! tick, so a seed has about five times as many cuts as a server would take.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use triune_consensus::{EntryKind, MachineInput, Role};
use triune_member::Topology;
use triune_member::api::{Call, Request, RequestError, RequestId};
use triune_member::format::applied_state::applied_descriptor;
use triune_member::format::cut::{Cut, CutOutcome, Fence};
use triune_member::placement::is_data_group;
use triune_member::recovery::ArchiveSettings;
use triune_member::recovery::archive::{
    Archive, ArchiveError, Base, BaseRequest, Catalog, CutKey, EntriesObject, EntryRange, Manifest, Proposer, Restorer,
    Succession, Upload, WallTime, prune, put_base, put_entries,
};
use triune_member::system::Op;
use triune_member::system::initial_placement::RestoreScope;
use triune_member::testing::{ArchiverRequest, Member, Responder, SimArchiver};
use triune_sim::Rng;
use triune_storage::StreamBatch;
use triune_storage::bucket::ObjectStore as _;
use triune_storage::testing::MemObjects;
use triune_transport::{ClusterId, GroupId, Nanos, NodeId};

use super::restored::Acknowledged;
use super::{Ev, Simulation};
use crate::member::files::Files;
use crate::member::node::Node;
use crate::member::typed::Reply;

/// Events that must occur over many seeds.
pub const OF_ARCHIVE: [&str; 10] = [
    "cut archived",
    "cut over several leaders",
    "cut with a data group",
    "cut failed",
    "cut with recipients",
    "archive continued by another leader",
    "late manifest",
    "base archived",
    "gap in the archive",
    "cut restored from a base",
];

/// The bucket, the member that writes to it, and what the checks need.
pub(super) struct Archiver {
    rng: Rng,
    bucket: Arc<MemObjects>,
    is_bucket_down: bool,
    /// The only member that cannot reach the bucket.
    cut_off: Option<NodeId>,
    /// Whether that is among the faults. It moves leaders, which the checks of some workloads do not expect.
    cuts_off_leaders: bool,
    settings: ArchiveSettings,
    /// The index of group 0 at the first cut that had recipients.
    encrypted_from: Option<u64>,
    pub(super) archive: Archive,
    coordinator: Option<Coordinator>,
    /// The term that has archived the last cut.
    last_writer: Option<Term>,
    /// What the clients knew when the last call began.
    at_call: Acknowledged,
    /// The same for each manifest.
    acknowledged: BTreeMap<CutKey, Acknowledged>,
    /// A manifest in transit to the bucket, from a leader whose term has ended.
    late: Option<Manifest>,
    cuts: Vec<Cut>,
    /// When an entry was first written anywhere, and its log time if it is a command, by its group, index and epoch.
    written: BTreeMap<(GroupId, u64, u64), (Nanos, Option<u64>)>,
    /// When a group's log was first seen applied up to an index.
    applied: BTreeMap<(GroupId, u64), Nanos>,
    /// Whether an operator begins switchovers.
    has_switchovers: bool,
    /// The last state that the operator has put into the bucket.
    fence: Option<Fence>,
    /// The abort that is being decided.
    abort: Option<Proposer>,
    /// Each cut with the `fence` at its end.
    fenced_cuts: Vec<(Cut, Option<Fence>)>,
    /// Injects the bug of cutting all logs at one log time.
    pub(super) cuts_by_log_time: bool,
}

/// The coordinator of one term, and its pending requests.
struct Coordinator {
    term: Term,
    task: SimArchiver,
    /// The call for a cut that has no response yet.
    call: Option<(RequestId, Responder<Result<CutOutcome, RequestError>>)>,
    /// The requests that wait for the next tick.
    delayed: Vec<ArchiverRequest>,
    /// The last cut that was reported to the members.
    reported: Option<CutKey>,
}

/// One member's leadership, within one run of its process.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Term {
    member: usize,
    life: u64,
    epoch: u64,
}

impl Archiver {
    pub(super) fn new(rng: &Rng, is_required: bool) -> Option<Self> {
        let mut rng = rng.fork("archive");
        let is_enabled = rng.coin() || is_required;
        is_enabled.then(|| Self {
            cuts_off_leaders: is_required,
            has_switchovers: is_required,
            ..Self::of(PRODUCTION, Arc::default(), rng)
        })
    }

    fn of(cluster: ClusterId, bucket: Arc<MemObjects>, rng: Rng) -> Self {
        let settings = ArchiveSettings {
            store: bucket.clone(),
            url: String::new(),
            allows_standby: true,
            sources: Vec::new(),
            retention: RETENTION,
            lag_max: Duration::ZERO,
            recipients: None,
            encrypt: |keys, plain| Ok([keys.as_bytes(), plain].concat()),
        };
        let mut archive = Archive::new(bucket.clone(), cluster);
        archive.decrypt = Some(Arc::new(|sealed: &[u8]| {
            sealed.strip_prefix(RECIPIENT.as_bytes()).map(<[u8]>::to_vec).ok_or_else(|| "another key".to_owned())
        }));
        Self {
            rng,
            archive,
            bucket,
            is_bucket_down: false,
            cut_off: None,
            cuts_off_leaders: false,
            settings,
            encrypted_from: None,
            coordinator: None,
            last_writer: None,
            at_call: Acknowledged::default(),
            acknowledged: BTreeMap::new(),
            late: None,
            cuts: Vec::new(),
            written: BTreeMap::new(),
            applied: BTreeMap::new(),
            has_switchovers: false,
            fence: None,
            abort: None,
            fenced_cuts: Vec::new(),
            cuts_by_log_time: false,
        }
    }

    /// Makes the bucket respond as it does to `member`, until the next call.
    fn connect(&self, member: NodeId) {
        self.bucket.set_down(self.is_bucket_down || self.cut_off == Some(member));
    }

    /// Returns the archive that `member` uploads to.
    fn uploader(&self, member: NodeId, recipients: &str) -> Archive {
        self.connect(member);
        let mut archive = self.archive.clone();
        archive.encrypt = self.settings.codec(recipients);
        archive
    }

    /// Checks rule 4 for a request that the coordinator has just made.
    fn check_encryption(&self, request: &ArchiverRequest) {
        if let ArchiverRequest::PutEntries { recipients, .. } | ArchiverRequest::PutBase { recipients, .. } = request {
            assert!(self.encrypted_from.is_none() || self.settings.codec(recipients).is_some(), "a plaintext upload");
        }
    }

    /// Whether the coordinator reports its cluster as current.
    fn is_current(&self) -> Option<bool> {
        Some(self.coordinator.as_ref()?.task.role()?.is_current())
    }

    pub(super) fn waits_for(&self, id: RequestId) -> bool {
        let call = self.coordinator.as_ref().and_then(|coordinator| coordinator.call.as_ref());
        call.is_some_and(|(pending, _)| *pending == id)
    }

    pub(super) fn observe_write(&mut self, now: Nanos, batch: &StreamBatch) {
        for entry in &batch.entries {
            let stamp = entry.head.get(32..40).filter(|_| EntryKind::from_u8(entry.kind) == Some(EntryKind::Command));
            let stamp_ms = stamp.map(|bytes| u64::from_le_bytes(bytes.try_into().unwrap()));
            let key = (GroupId(batch.stream.0), entry.position.index.0, entry.position.epoch.0);
            self.written.entry(key).or_insert((now, stamp_ms));
        }
    }

    pub(super) fn observe_applied(&mut self, now: Nanos, node: &Node) {
        for (group, index) in applied_indexes(node) {
            self.applied.entry((group, index)).or_insert(now);
        }
    }

    /// Chooses a cut that can be restored. Later ones have more data, and so are more likely.
    pub(super) fn draw_cut(&mut self) -> Result<(Manifest, Acknowledged), ArchiveError> {
        let mut cuts = Catalog::read(&self.archive)?.cuts().to_vec();
        cuts.retain(|cut| cut.is_restorable());
        let mut draw = || *self.rng.pick(&cuts).expect("the archive has caught up");
        let cut = draw().max(draw());
        Ok((self.archive.manifest(cut)?, self.acknowledged[&cut]))
    }

    /// Checks rule 1 for these last entries, each with its group, index and epoch.
    fn check_instant(&self, ends: &[(GroupId, u64, u64)]) -> Result<(), String> {
        let written = ends.iter().filter_map(|end| Some((self.written.get(end)?.0, *end)));
        let Some((written_at, inside)) = written.max() else { return Ok(()) };
        for &(group, index, _) in ends {
            let later = self.applied.range((group, index + 1)..=(group, u64::MAX)).map(|(_, at)| *at).min();
            if later.is_some_and(|applied_at| applied_at < written_at) {
                return Err(format!(
                    "the cut is no instant: it has {inside:?}, written at {written_at:?}, but lacks an entry after {index} \
                     of group {group}, applied at {later:?}"
                ));
            }
        }
        Ok(())
    }

    /// Checks the first half of rule 6.
    fn check_fences(&self) -> Result<(), String> {
        let mut logged = BTreeMap::new();
        for (cut, in_bucket) in &self.fenced_cuts {
            // The forced recovery of a data group resets its fence.
            for (group, point) in cut.points.iter().filter(|(group, _)| !is_data_group(**group)) {
                let fence = Fence { attempt: point.fence_attempt, is_lifted: !point.is_fenced };
                let fence = (fence.attempt > 0).then_some(fence);
                let earlier = logged.insert(*group, fence).flatten();
                if fence < earlier || fence > *in_bucket {
                    return Err(format!("group {group} has {fence:?} after {earlier:?}, and the bucket {in_bucket:?}"));
                }
            }
        }
        Ok(())
    }

    /// Returns the last command of each group that has at most this log time.
    fn cut_by_log_time(&self, log_ms: u64, last: &Cut) -> Vec<(GroupId, u64, u64)> {
        // The entry of the highest epoch at an index is the committed one.
        let mut committed = BTreeMap::new();
        for (&(group, index, epoch), &(_, stamp_ms)) in &self.written {
            committed.insert((group, index), (epoch, stamp_ms));
        }
        let end = |(group, point): (&GroupId, &triune_member::format::cut::CutPoint)| {
            let entries = committed.range((*group, 1)..=(*group, point.index));
            let before = entries.take_while(|(_, (_, stamp_ms))| stamp_ms.is_none_or(|stamp_ms| stamp_ms <= log_ms));
            before.last().map(|((_, index), (epoch, _))| (*group, *index, *epoch))
        };
        last.points.iter().filter_map(end).collect()
    }

    /// Returns the coordinator of this term. That of any other term is dropped.
    fn enter_term(&mut self, term: Term) -> &mut Coordinator {
        self.coordinator.take_if(|coordinator| coordinator.term != term);
        self.coordinator.get_or_insert_with(|| {
            let task = SimArchiver::new(self.settings.clone(), self.archive.cluster());
            Coordinator { term, task, call: None, delayed: Vec::new(), reported: None }
        })
    }

    /// Reads the manifest of the newest cut that the coordinator has reported.
    fn last_manifest(&self) -> Option<Manifest> {
        self.archive.manifest(self.coordinator.as_ref()?.reported?).ok()
    }

    /// Whether a cut has an earlier log time than the one before it. That takes a restart with a clock that has gone back.
    fn has_reversed_cuts(&self) -> bool {
        !self.cuts.is_sorted_by_key(|cut| cut.time.log_ms)
    }

    /// Restores the cut `first` into blank rows, and follows the archive through `later`, as far as no gap is between.
    fn restore(&self, first: CutKey, later: &[CutKey]) -> Result<(), ArchiveError> {
        let files = Files::default();
        let mut open = |group| Ok(files.store(group).0 as _);
        let mut restorer = Restorer::new(self.archive.clone(), &files.list, RestoreScope::AllGroups);
        for (n, cut) in [first].iter().chain(later).enumerate() {
            let manifest = self.archive.manifest(*cut)?;
            if !restorer.can_reach(&manifest) {
                break;
            }
            match restorer.advance(&manifest, &mut open, &mut |_| true) {
                // A standby then starts again from the bases. Any other difference is a bug that this would hide.
                Err(ArchiveError::Diverged { .. }) if n > 0 && self.has_reversed_cuts() => {
                    return self.restore(*cut, &[]);
                }
                result => result?,
            }
            // As a standby that restarts, which checks the rows too.
            if n % 8 == 0 {
                restorer.flush()?;
                restorer = Restorer::new(self.archive.clone(), &files.list, RestoreScope::AllGroups)
                    .resuming(restorer.reached());
            }
        }
        Ok(())
    }
}

impl Simulation {
    /// Runs one tick of the coordinator, on the member that believes that it leads group 0.
    pub(super) fn run_archiver(&mut self) {
        let Some(archiver) = &mut self.archiver else { return };
        self.events.push(self.now.after(Nanos::from_millis(archiver.rng.range(20, 400))), Ev::Archive);
        archiver.is_bucket_down = !self.quiet && archiver.rng.below(8) == 0;
        self.run_switchover();
        self.send_fence();

        let archiver = self.archiver.as_mut().expect("it has one");
        let Some(term) = newest_terms(&self.nodes).remove(&GroupId(0)) else { return };
        if !self.quiet && archiver.cuts_off_leaders && archiver.rng.below(16) == 0 {
            archiver.cut_off = archiver.rng.coin().then_some(self.nodes[term.member].id);
        }
        let sets_recipients = !self.quiet && archiver.encrypted_from.is_none() && archiver.rng.below(16) == 0;
        let delayed = std::mem::take(&mut archiver.enter_term(term).delayed);
        let late = archiver.late.take_if(|_| archiver.rng.coin());
        let archive = archiver.archive.clone();
        if sets_recipients {
            self.call_member(term.member, Call::write(Op::SetRecipients(RECIPIENT.into())));
        }
        for request in delayed {
            self.serve_archiver(request);
        }
        self.resume_archiver();
        // This comes last, so that a new coordinator has read the bucket without it.
        if let Some(late) = late {
            self.counters.add("late manifest", archive.put_manifest(&late).is_ok().into());
        }
    }

    /// Begins an attempt at times, or continues to abort the open one.
    fn run_switchover(&mut self) {
        let Some(archiver) = self.archiver.as_mut().filter(|archiver| archiver.has_switchovers) else { return };
        archiver.bucket.set_down(archiver.is_bucket_down);
        let next = Fence::after(archiver.fence);
        let Some(abort) = &mut archiver.abort else {
            if !self.quiet && archiver.rng.below(32) == 0 && archiver.archive.put_fence(next.attempt).is_ok() {
                archiver.fence = Some(next);
                archiver.abort = Some(Proposer::new(next.attempt, archiver.rng.next_u64(), None));
            }
            return;
        };
        if abort.step(&archiver.archive).is_ok() && abort.is_done() {
            archiver.fence = Some(next);
            archiver.abort = None;
        }
    }

    /// Sends the coordinator's fence to the members. A late request can arrive after that of the next state.
    fn send_fence(&mut self) {
        let Some(Archiver { coordinator: Some(coordinator), rng, .. }) = &mut self.archiver else { return };
        let Some(fence) = coordinator.task.fence() else { return };
        for (n, node) in self.nodes.iter().enumerate() {
            let at = self.now.after(Nanos::from_millis(rng.range(1, 250)));
            self.events.push(at, Ev::Input { n, life: node.life, input: MachineInput::Request(Request::Fence(fence)) });
        }
    }

    pub(super) fn cut_answered(&mut self, result: Result<Reply, RequestError>) {
        let archiver = self.archiver.as_mut().expect("it has asked");
        let call = archiver.coordinator.as_mut().and_then(|coordinator| coordinator.call.take());
        let (_, responder) = call.expect("a call ends with its coordinator");
        let outcome = result.map(|reply| match reply {
            Reply::Other(triune_member::api::Reply::Cut(outcome)) => *outcome,
            other => panic!("unexpected reply to a cut: {other:?}"),
        });
        self.counters.add("cut failed", outcome.is_err().into());
        if let Ok(CutOutcome::Taken(cut)) = &outcome {
            archiver.cuts.push(cut.clone());
            archiver.fenced_cuts.push((cut.clone(), archiver.fence));
            let has_resumed = cut.points.values().any(|point| point.fence_attempt > 0 && !point.is_fenced);
            self.counters.add("cut after an aborted switchover", has_resumed.into());
            if !cut.recipients.is_empty() {
                archiver.encrypted_from.get_or_insert(cut.points[&GroupId(0)].index);
                self.counters.hit("cut with recipients");
            }
            let leader = cut.points[&GroupId(0)].leader;
            self.counters.add("cut over several leaders", cut.points.values().any(|it| it.leader != leader).into());
            self.counters.add("cut with a data group", cut.points.keys().any(|it| is_data_group(*it)).into());
        }
        responder.send(outcome);
        self.resume_archiver();
    }

    /// Polls the coordinator until it waits only for a cut or for the next tick.
    fn resume_archiver(&mut self) {
        while let Some(archiver) = &mut self.archiver
            && let Some(term) = archiver.coordinator.as_ref().map(|coordinator| coordinator.term)
            && let Some(member) = &self.nodes[term.member].member
        {
            let node = self.nodes[term.member].id;
            archiver.connect(node);
            let mut coordinator = archiver.coordinator.take().expect("it runs on that node");
            let topology = Topology { node, ..topology_of(member, &self.nodes) };
            let mut requests = coordinator.task.resume(self.now, topology);
            for request in &requests {
                archiver.check_encryption(request);
            }
            coordinator.delayed.extend(requests.extract_if(.., |request| match request {
                ArchiverRequest::Sleep(_) | ArchiverRequest::PutBase { .. } => true,
                // A leader can then fail between the cut and its upload.
                ArchiverRequest::PutEntries { .. } => !self.quiet && archiver.rng.below(8) == 0,
                _ => false,
            }));
            archiver.coordinator = Some(coordinator);
            if requests.is_empty() {
                break;
            }
            for request in requests {
                self.serve_archiver(request);
            }
        }
        self.report_archived();
    }

    fn serve_archiver(&mut self, request: ArchiverRequest) {
        let acknowledged = self.acknowledged();
        let archiver = self.archiver.as_mut().expect("it has asked");
        let Some(coordinator) = &mut archiver.coordinator else { return };
        let term = coordinator.term;
        match request {
            ArchiverRequest::Sleep(responder) => responder.send(()),
            ArchiverRequest::Cut { unless_at, responder } => {
                self.next_request += 1;
                let id = RequestId(self.next_request);
                coordinator.call = Some((id, responder));
                archiver.at_call = acknowledged;
                let input = MachineInput::Request(Request::call(id, Call::Cut { unless_at }));
                self.events.push(self.now, Ev::Input { n: term.member, life: term.life, input });
            }
            ArchiverRequest::PutEntries { member, log_ms, entries, recipients, responder } => {
                let archive = archiver.uploader(member, &recipients);
                let job = archiver.rng.next_u64();
                let node = running_node(&self.nodes, member);
                responder.send(node.and_then(|node| upload_entries(&archive, node, entries, log_ms, job)));
            }
            ArchiverRequest::PutBase { member, request, recipients, responder } => {
                let archive = archiver.uploader(member, &recipients);
                let job = archiver.rng.next_u64();
                let node = running_node(&self.nodes, member);
                match node.and_then(|node| upload_base(&archive, node, request, job)) {
                    Ok(Some(base)) => {
                        self.counters.hit("base archived");
                        responder.send(Ok(base));
                    }
                    // An uploader waits for the flush, but not forever.
                    Ok(None) if archiver.rng.below(32) == 0 => responder.send(Err("the flush timed out".into())),
                    Ok(None) => {
                        let request = ArchiverRequest::PutBase { member, request, recipients, responder };
                        archiver.enter_term(term).delayed.push(request);
                    }
                    Err(cause) => responder.send(Err(cause)),
                }
            }
            ArchiverRequest::Probe { member, responder } => {
                archiver.connect(member);
                let published = archiver.bucket.publish("probe", "".into()).map_err(|error| error.to_string());
                responder.send(running_node(&self.nodes, member).and(published));
            }
            ArchiverRequest::Transfer { member, responder } => {
                let leader = self.nodes[term.member].member.as_ref().expect("it has just asked");
                let member_id = leader.members().find(|it| it.node() == member).expect("it is a voter").member_id;
                self.call_member(term.member, Call::MoveLeader(member_id));
                responder.send(Ok(()));
            }
            ArchiverRequest::PutManifest { manifest, responder } => {
                archiver.connect(self.nodes[term.member].id);
                archiver.acknowledged.entry(manifest.key).or_insert(archiver.at_call);
                if !self.quiet && archiver.rng.below(10) == 0 {
                    // A coordinator retries its manifest, so other cuts can overtake that only if it ends here.
                    archiver.coordinator = None;
                    archiver.late = Some(manifest);
                    return;
                }
                let result = archiver.archive.put_manifest(&manifest);
                if result.is_ok() {
                    let is_continued = manifest.previous.is_some() && archiver.last_writer.is_some_and(|it| it != term);
                    archiver.last_writer = Some(term);
                    self.counters.hit("cut archived");
                    self.counters.add("archive continued by another leader", is_continued.into());
                    self.counters.add("gap in the archive", (!manifest.key.is_restorable()).into());
                }
                responder.send(result);
            }
        }
    }

    /// Sends the coordinator's progress to the members, which then release their logs.
    fn report_archived(&mut self) {
        let Some(Archiver { coordinator: Some(coordinator), rng, .. }) = &mut self.archiver else { return };
        let last_cut = coordinator.task.last_cut();
        if coordinator.reported == last_cut {
            return;
        }
        coordinator.reported = last_cut;
        for (n, node) in self.nodes.iter().enumerate() {
            let request = Request::Archived { indexes: coordinator.task.indexes(), writable_until: Nanos::ZERO };
            let at = self.now.after(Nanos::from_millis(rng.range(1, 250)));
            self.events.push(at, Ev::Input { n, life: node.life, input: MachineInput::Request(request) });
        }
    }

    /// Runs until a restore point has all that group 0 has applied by now.
    fn await_archive(&mut self) -> Result<(), String> {
        let applied = self.nodes.iter().flat_map(applied_indexes).filter(|(group, _)| group.0 == 0).max();
        let index_min = applied.map_or(0, |(_, index)| index);
        self.expect("the archive catches up", Nanos::from_secs(60), |world| {
            let last = world.archiver.as_ref().and_then(Archiver::last_manifest);
            Ok(last.is_some_and(|last| last.key.is_restorable() && last.groups[0].index >= index_min))
        })
    }

    /// Checks the second part of rule 3, in some seeds.
    pub(super) fn judge_cut_off_leader(&mut self) -> Result<(), String> {
        let voters = self.voters().len();
        let archiver = self.archiver.as_mut().expect("this workload has one");
        let Some(term) = newest_terms(&self.nodes).remove(&GroupId(0)) else { return Ok(()) };
        if voters < 3 || archiver.rng.below(4) > 0 {
            return Ok(());
        }
        archiver.cut_off = Some(self.nodes[term.member].id);
        archiver.last_writer = None;
        let is_replaced = |world: &Self| world.archiver.as_ref().is_some_and(|it| it.last_writer.is_some());
        self.expect("a member that reaches the bucket takes over", Nanos::from_secs(60), |world| {
            // An operator's removals may still be under way, and leave no other member.
            Ok(is_replaced(world) || world.nodes.iter().filter(|node| !node.gone).count() == 1)
        })?;
        self.counters.add("leader without the bucket replaced", is_replaced(self).into());
        self.judge_cuts()
    }

    /// Checks rule 5 in some seeds, with `drill`, which was restored from `cut`.
    pub(super) fn judge_drill(&mut self, drill: &mut Self, cut: &Manifest) -> Result<(), String> {
        let production = self.archiver.as_mut().expect("this workload has one");
        if production.rng.below(4) > 0 {
            return Ok(());
        }
        let bucket = Arc::clone(&production.bucket);
        let own = format!("{}/", production.archive.directory());
        let objects = || [bucket.list("current/", ""), bucket.list(&own, "")];
        let before = objects();
        drill.archiver = Some(Archiver {
            encrypted_from: production.encrypted_from.filter(|index| *index <= cut.groups[0].index),
            ..Archiver::of(DRILL, Arc::clone(&bucket), production.rng.fork("drill"))
        });
        drill.events.push(drill.now, Ev::Archive);
        drill.await_archive()?;

        let is_current = |world: &Self| world.archiver.as_ref().and_then(Archiver::is_current);
        let mut succession = Succession::read(production.archive.store()).unwrap();
        if objects() != before || succession.current() != Some(PRODUCTION) || is_current(drill) != Some(false) {
            return Err(format!("a drill has affected production: {succession:?}"));
        }
        succession.make_current(DRILL, WallTime(drill.now.as_millis())).unwrap();
        self.counters.hit("drill beside production");
        drill.expect("the drill becomes current", Nanos::from_secs(30), |world| Ok(is_current(world) == Some(true)))
    }

    /// Checks rules 3, 6 and 1.
    pub(super) fn judge_cuts(&mut self) -> Result<(), String> {
        let Some(archiver) = &mut self.archiver else { return Ok(()) };
        archiver.cut_off = None;
        archiver.is_bucket_down = false;
        self.await_archive()?;
        self.expect("all groups resume after the last abort", Nanos::from_secs(60), |world| {
            let idle = world.archiver.as_ref().filter(|archiver| archiver.abort.is_none());
            let last = idle.and_then(Archiver::last_manifest);
            Ok(last.is_some_and(|last| last.groups.iter().all(|group| !group.is_fenced)))
        })?;

        let archiver = self.archiver.as_mut().expect("it has one");
        archiver.check_fences()?;
        archiver.bucket.set_down(false);
        for cut in &archiver.cuts {
            let ends = cut.points.iter().map(|(group, point)| (*group, point.index, point.epoch));
            let ends = match archiver.cuts.last().filter(|_| archiver.cuts_by_log_time) {
                Some(last) => archiver.cut_by_log_time(cut.time.log_ms, last),
                None => ends.collect(),
            };
            archiver.check_instant(&ends)?;
        }
        Ok(())
    }

    /// Checks rule 2. It deletes old cuts.
    pub(super) fn judge_replay(&mut self) -> Result<(), String> {
        let Some(archiver) = &mut self.archiver else { return Ok(()) };
        let failed = |error: ArchiveError| format!("cannot restore a cut: {error}");
        for is_pruned in [false, true] {
            let catalog = Catalog::read(&archiver.archive).map_err(failed)?;
            let cuts = Vec::from_iter(catalog.cuts().iter().copied().filter(|cut| cut.is_restorable()));
            let first = if is_pruned { 0 } else { archiver.rng.below(cuts.len() as u64) as usize };
            let later = if is_pruned { &[] } else { &cuts[first + 1..] };
            archiver.restore(cuts[first], later).map_err(failed)?;
            // The next cut can belong to another leader, and need older objects than the first one does.
            if is_pruned && let Some(next) = cuts.get(1) {
                archiver.restore(*next, &[]).map_err(failed)?;
            }

            let manifest = archiver.archive.manifest(cuts[first]).map_err(failed)?;
            let has_base = manifest.groups.iter().flat_map(|group| &group.base).any(|base| base.bytes > 0);
            self.counters.add("cut restored from a base", has_base.into());
            let window_start = archiver.rng.pick(&cuts).expect("the archive has caught up");
            prune(&archiver.archive, window_start.log_ms).map_err(failed)?;
        }
        Ok(())
    }
}

/// Returns the newest term of each group whose leader is running.
fn newest_terms(nodes: &[Node]) -> BTreeMap<GroupId, Term> {
    let mut terms = BTreeMap::<GroupId, Term>::new();
    for (n, node) in nodes.iter().enumerate().filter(|(_, node)| !node.paused) {
        for (group, view) in node.member.iter().flat_map(Member::views) {
            if view.role == Role::Leader && terms.get(&group).is_none_or(|other| other.epoch <= view.epoch.0) {
                terms.insert(group, Term { member: n, life: node.life, epoch: view.epoch.0 });
            }
        }
    }
    terms
}

/// Returns what a coordinator needs to know of the cluster: its member's tables, and the leaders.
pub(super) fn topology_of(member: &Member, nodes: &[Node]) -> Topology {
    let leaders = newest_terms(nodes).into_iter().map(|(group, term)| (group, Some(nodes[term.member].id)));
    Topology {
        members: member.members().cloned().collect(),
        placement: Arc::new(member.placement().clone()),
        gossiped_leaders: leaders.collect(),
        ..Topology::default()
    }
}

fn running_node(nodes: &[Node], id: NodeId) -> Result<&Node, String> {
    nodes.iter().find(|node| node.id == id && node.member.is_some()).ok_or_else(|| format!("{id} is down"))
}

/// Uploads those `ranges` that the member has applied.
fn upload_entries(
    archive: &Archive,
    node: &Node,
    mut ranges: Vec<EntryRange>,
    log_ms: u64,
    job: u64,
) -> Result<Vec<EntriesObject>, String> {
    let applied = BTreeMap::from_iter(applied_indexes(node));
    ranges.retain(|range| applied.get(&GroupId(range.group)) >= Some(&range.last));
    let log = node.wal.as_ref().expect("it lives").reader();
    put_entries(archive, &log, &ranges, log_ms, Upload::new(job)).map_err(|error| error.to_string())
}

/// Uploads a base snapshot. Returns `None` if the member's rows are not recent enough yet.
fn upload_base(archive: &Archive, node: &Node, request: BaseRequest, job: u64) -> Result<Option<Base>, String> {
    let group = GroupId(request.group);
    if !applied_indexes(node).any(|(hosted, _)| hosted == group) {
        return Err("the member has no replica of the group".into());
    }
    let view = node.files.store(group).0.pinned_view().unwrap();
    if applied_descriptor(&*view).unwrap().is_none_or(|mark| mark.position.index.0 < request.index_min) {
        return Ok(None);
    }
    // Other faults corrupt the chunks that a base reads.
    let base = put_base(archive, &*view, node.files.list.state_tables(), request, Upload::new(job));
    base.map(Some).map_err(|error| error.to_string())
}

/// Lists the groups that run on a member, each with the last index that it has applied.
fn applied_indexes(node: &Node) -> impl Iterator<Item = (GroupId, u64)> {
    node.member.iter().flat_map(|member| {
        let others = member.groups().map(|(group, position, _)| (group, position.index.0));
        [(GroupId(0), member.position().index.0)].into_iter().chain(others)
    })
}

const PRODUCTION: ClusterId = ClusterId(7);
const DRILL: ClusterId = ClusterId(8);
const RECIPIENT: &str = "the key";
/// A base snapshot is due after a quarter of this.
const RETENTION: Duration = Duration::from_secs(16);
