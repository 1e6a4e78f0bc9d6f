//! Half of the seeds archive their logs, as a member's host does, and restore their cuts at the end.
//!
//! 1. A cut is one instant: no entry after it, in any group, was applied before an entry in it was written. So it has a
//!    prefix of each client's writes, and of each transaction's steps.
//! 2. Each cut that claims to be restorable is, from its bases and by following the archive, with the digests that the
//!    leaders had. The bucket fails at times, responses are lost, and a deposed leader's manifest arrives late.
//! 3. After the faults, the archive catches up.

use std::collections::BTreeMap;
use std::sync::Arc;

use triune_consensus::{EntryKind, MachineInput, Role};
use triune_member::api::{Call, Request, RequestError, RequestId};
use triune_member::cut::{Cut, CutOutcome};
use triune_member::format::applied_state::applied_descriptor;
use triune_member::placement::is_data_group;
use triune_member::recovery::archive::{
    Archive, ArchiveError, Catalog, Chain, ChainSettings, CutKey, EntriesObject, EntryRange, Manifest, Restorer,
    Upload, prune, put_base, put_entries, remaining,
};
use triune_member::system::initial_placement::RestoreScope;
use triune_sim::Rng;
use triune_storage::StreamBatch;
use triune_storage::testing::MemObjects;
use triune_transport::{ClusterId, GroupId, Nanos};

use super::restored::Acknowledged;
use super::{Ev, Simulation};
use crate::files::Files;
use crate::node::Node;
use crate::typed::Reply;

/// Events that must occur over many seeds.
pub const OF_ARCHIVE: [&str; 9] = [
    "cut archived",
    "cut over several leaders",
    "cut with a data group",
    "cut failed",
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
    pub(super) archive: Archive,
    /// The chain, and the term that writes it.
    chain: Option<(Term, Chain)>,
    /// The call for a cut that has no response yet.
    call: Option<RequestId>,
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
    /// Injects the bug of cutting all logs at one log time.
    pub(super) cuts_by_log_time: bool,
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
        let bucket = Arc::new(MemObjects::default());
        (rng.coin() || is_required).then(|| Self {
            rng,
            archive: Archive::new(bucket.clone(), ClusterId(7)),
            bucket,
            chain: None,
            call: None,
            at_call: Acknowledged::default(),
            acknowledged: BTreeMap::new(),
            late: None,
            cuts: Vec::new(),
            written: BTreeMap::new(),
            applied: BTreeMap::new(),
            cuts_by_log_time: false,
        })
    }

    pub(super) fn waits_for(&self, id: RequestId) -> bool {
        self.call == Some(id)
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

    /// Returns the last command of each group that has at most this log time.
    fn cut_by_log_time(&self, log_ms: u64, last: &Cut) -> Vec<(GroupId, u64, u64)> {
        // The entry of the highest epoch at an index is the committed one.
        let mut committed = BTreeMap::new();
        for (&(group, index, epoch), &(_, stamp_ms)) in &self.written {
            committed.insert((group, index), (epoch, stamp_ms));
        }
        let end = |(group, point): (&GroupId, &triune_member::cut::CutPoint)| {
            let entries = committed.range((*group, 1)..=(*group, point.index));
            let before = entries.take_while(|(_, (_, stamp_ms))| stamp_ms.is_none_or(|stamp_ms| stamp_ms <= log_ms));
            before.last().map(|((_, index), (epoch, _))| (*group, *index, *epoch))
        };
        last.points.iter().filter_map(end).collect()
    }

    /// Continues from the bucket, unless the chain belongs to this term.
    fn enter_term(&mut self, term: Term) -> Result<bool, ArchiveError> {
        if self.chain.as_ref().is_some_and(|(own, _)| *own == term) {
            return Ok(false);
        }
        self.chain = None;
        self.call = None;
        let last = self.archive.newest_cut(|_| true)?.map(|cut| self.archive.manifest(cut)).transpose()?;
        let is_continued = last.is_some();
        self.chain = Some((term, Chain::new(SETTINGS, last, 0)));
        Ok(is_continued)
    }

    /// Lets the leaders, and then the others, upload the entries of a cut. Returns `None` if a leader has died.
    fn upload(&mut self, nodes: &[Node], cut: &Cut, log_ms: u64, wanted: &[EntryRange]) -> Option<Vec<EntriesObject>> {
        let leads = |node: &Node, range: &EntryRange| cut.points[&GroupId(range.group)].leader == node.id.0;
        if !wanted.iter().all(|range| nodes.iter().any(|node| node.member.is_some() && leads(node, range))) {
            return None;
        }
        let mut objects = Vec::new();
        for as_leader in [true, false] {
            for node in nodes.iter().filter(|node| node.member.is_some()) {
                let applied = BTreeMap::from_iter(applied_indexes(node));
                let mut ranges = remaining(wanted.to_vec(), &objects);
                ranges.retain(|range| {
                    leads(node, range) == as_leader && applied.get(&GroupId(range.group)) >= Some(&range.last)
                });
                let log = node.wal.as_ref().expect("it lives").reader();
                let job = self.rng.below(u64::MAX);
                objects.extend(put_entries(&self.archive, &log, &ranges, log_ms, Upload::new(job)).ok()?);
            }
        }
        Some(objects)
    }

    /// Uploads the base snapshot that is due from any member whose rows are recent enough. Returns whether there was
    /// one.
    fn put_due_base(&mut self, nodes: &[Node]) -> bool {
        let Some((_, chain)) = &mut self.chain else { return false };
        let Some(order) = chain.due_base() else { return false };
        let group = GroupId(order.group);
        let node = self.rng.pick(&Vec::from_iter(nodes)).copied().expect("there are members");
        if !applied_indexes(node).any(|(hosted, _)| hosted == group) {
            return false;
        }
        let view = node.files.store(group).0.pinned_view().unwrap();
        if applied_descriptor(&*view).unwrap().is_none_or(|mark| mark.position.index.0 < order.index_min) {
            return false;
        }
        let job = self.rng.below(u64::MAX);
        // Other faults corrupt the chunks that a base reads.
        let base = put_base(&self.archive, &*view, node.files.list.state_tables(), order, Upload::new(job));
        base.map(|base| chain.on_base(group, base)).is_ok()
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
    /// Takes the next step of the member that believes that it leads group 0.
    pub(super) fn run_archiver(&mut self) -> Result<(), String> {
        let acknowledged = self.acknowledged();
        let Some(archiver) = &mut self.archiver else { return Ok(()) };
        self.events.push(self.now.after(Nanos::from_millis(archiver.rng.range(20, 400))), Ev::Archive);
        archiver.bucket.set_down(!self.quiet && archiver.rng.below(8) == 0);

        let terms = self.nodes.iter().enumerate().filter_map(|(n, node)| {
            let view = node.member.as_ref()?.view().filter(|view| view.role == Role::Leader && !node.paused)?;
            Some(Term { member: n, life: node.life, epoch: view.epoch.0 })
        });
        let Some(term) = terms.max_by_key(|term| term.epoch) else { return Ok(()) };
        let Ok(is_continued) = archiver.enter_term(term) else { return Ok(()) };
        self.counters.add("archive continued by another leader", is_continued.into());
        if let Some(late) = archiver.late.take_if(|_| archiver.rng.coin()) {
            self.counters.add("late manifest", archiver.archive.put_manifest(&late).is_ok().into());
        }
        self.counters.add("base archived", archiver.put_due_base(&self.nodes).into());
        if archiver.call.is_some() {
            return Ok(());
        }

        self.next_request += 1;
        let id = RequestId(self.next_request);
        archiver.call = Some(id);
        archiver.at_call = acknowledged;
        let (_, chain) = archiver.chain.as_ref().expect("it has entered the term");
        let call = Call::Cut { unless_at: chain.unless_at() };
        self.input(term.member, MachineInput::Request(Request::call(id, call)))
    }

    pub(super) fn cut_answered(&mut self, result: Result<Reply, RequestError>) {
        let archiver = self.archiver.as_mut().expect("it has asked");
        archiver.call = None;
        let (term, mut chain) = archiver.chain.take().expect("a call ends with its chain");
        let cut = match result {
            Ok(Reply::Other(triune_member::api::Reply::Cut(outcome))) => match *outcome {
                CutOutcome::Taken(cut) => Some(cut),
                CutOutcome::Unchanged(time) => {
                    chain.on_unchanged(time);
                    None
                }
            },
            _ => {
                self.counters.hit("cut failed");
                None
            }
        };
        let Some(cut) = cut else {
            archiver.chain = Some((term, chain));
            return;
        };

        archiver.cuts.push(cut.clone());
        let leader = cut.points[&GroupId(0)].leader;
        self.counters.add("cut over several leaders", cut.points.values().any(|it| it.leader != leader).into());
        self.counters.add("cut with a data group", cut.points.keys().any(|it| is_data_group(*it)).into());
        if let Some(objects) = archiver.upload(&self.nodes, &cut, chain.log_ms_of(&cut), &chain.wanted(&cut)) {
            let manifest = chain.manifest(&cut, objects);
            archiver.acknowledged.entry(manifest.key).or_insert(archiver.at_call);
            if !self.quiet && archiver.rng.below(10) == 0 {
                // The upload times out, and arrives when other cuts have followed.
                archiver.late = Some(manifest);
            } else if archiver.archive.put_manifest(&manifest).is_ok() {
                self.counters.hit("cut archived");
                self.counters.add("gap in the archive", (!manifest.key.is_restorable()).into());
                chain.on_put(manifest);
            }
        }

        for (n, node) in self.nodes.iter().enumerate() {
            let request = Request::Archived { indexes: chain.indexes(), writable_until: Nanos::ZERO };
            let at = self.now.after(Nanos::from_millis(archiver.rng.range(1, 250)));
            self.events.push(at, Ev::Input { n, life: node.life, input: MachineInput::Request(request) });
        }
        archiver.chain = Some((term, chain));
    }

    /// Checks rules 3 and 1.
    pub(super) fn judge_cuts(&mut self) -> Result<(), String> {
        if self.archiver.is_none() {
            return Ok(());
        }
        let applied = self.nodes.iter().flat_map(applied_indexes).filter(|(group, _)| group.0 == 0).max();
        let index_min = applied.map_or(0, |(_, index)| index);
        self.expect("the archive catches up", Nanos::from_secs(60), |world| {
            let chain = world.archiver.as_ref().and_then(|archiver| archiver.chain.as_ref());
            let last = chain.and_then(|(_, chain)| chain.last());
            Ok(last.is_some_and(|last| last.key.is_restorable() && last.groups[0].index >= index_min))
        })?;

        let archiver = self.archiver.as_mut().expect("it has one");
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

            let manifest = archiver.archive.manifest(cuts[first]).map_err(failed)?;
            let has_base = manifest.groups.iter().flat_map(|group| &group.base).any(|base| base.bytes > 0);
            self.counters.add("cut restored from a base", has_base.into());
            let window_start = archiver.rng.pick(&cuts).expect("the archive has caught up");
            prune(&archiver.archive, window_start.log_ms).map_err(failed)?;
        }
        Ok(())
    }
}

/// Lists the groups that run on a member, each with the last index that it has applied.
fn applied_indexes(node: &Node) -> impl Iterator<Item = (GroupId, u64)> {
    node.member.iter().flat_map(|member| {
        let others = member.groups().map(|(group, position, _)| (group, position.index.0));
        [(GroupId(0), member.position().index.0)].into_iter().chain(others)
    })
}

const SETTINGS: ChainSettings = ChainSettings { base_interval_ms: 4_000, lag_ms_max: 0 };
