//! `triune recover --force-new-cluster`: makes the stopped directory of a survivor a cluster of its own, when the
//! majority of its cluster is lost for good.
//!
//! ```text
//! lock ─ log read ─ identity: "forcing (disk, cluster)" ─ log: that disk alone votes ─ identity: the new cluster's
//!          │ or refused    │ start refuses                    │ one write, all groups      │ start serves
//! ```
//! 1. Nothing of the log or the state is dropped; the new cluster and its disk bear ids that the old one never knew.
//! 2. Interrupted anywhere, the directory is the old member, or refuses to start and the same command ends what was
//!    begun. Done twice, it is two recoveries, each with ids of its own. A log that is refused leaves the old member.
//! 3. A dry run reads the directory through a disk that keeps what is written in memory, and tells the same.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use triune_consensus::{Configuration, Forced, RecoverError, Recovered};
use triune_storage::{
    Disk, DiskError, DiskMode, FileDisk, Forcing, Identity, OpenError, OrderedStore as _, RecoveredStream, StreamId,
    Wal, WalConfig, layout,
};
use triune_transport::{ClusterId, GroupId, NodeId};

use crate::member::formation::protocols;
use crate::member::mark::applied_mark;
use crate::member::shared::GroupRows;
use crate::member::stores::system::MemberRecord;
use crate::member::{Protocols, forced_context};

use super::home;
use super::start::fail;

/// What is asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recover {
    /// The stopped member's directory.
    pub data_dir: PathBuf,
    /// Whose it must be; `None`: whose it is.
    pub name: Option<String>,
    /// Tell what would be done, and write nothing.
    pub dry_run: bool,
}

/// Does it; returns the code to exit with.
#[must_use]
pub fn run(recover: &Recover) -> ExitCode {
    match recover_dir(recover) {
        Ok(report) => {
            print(&report);
            ExitCode::SUCCESS
        }
        Err(error) => fail(&error),
    }
}

#[expect(clippy::print_stdout, reason = "the report is this command's product")]
fn print(report: &Report) {
    println!("{report}");
}

fn recover_dir(Recover { data_dir, name, dry_run }: &Recover) -> anyhow::Result<Report> {
    let dir = data_dir.display();
    if !data_dir.is_dir() {
        bail!("there is no data directory {dir}: check --data-dir");
    }
    let disk = FileDisk::open(data_dir)
        .with_context(|| format!("data directory {dir}: stop the member first, `recover` works on a stopped one"))?;
    let mut disk: Arc<dyn Disk> = Arc::new(disk);
    if *dry_run {
        disk = DiskMode { lossy: true, nosync: true, fail_sync: None }.wrap(disk);
    }
    let drawn = Forcing { disk: home::random_id()?, cluster: home::random_id()? };
    force(&disk, name.as_deref(), drawn, *dry_run).with_context(|| format!("data directory {dir}"))
}

/// Makes the directory on this disk a cluster of its own, under the ids drawn unless it was begun under others.
fn force(disk: &Arc<dyn Disk>, name: Option<&str>, drawn: Forcing, dry_run: bool) -> anyhow::Result<Report> {
    let Some(identity) = Identity::load(&**disk)? else {
        bail!("it was never formed: there is nothing in it to recover");
    };
    if let Some(name) = name
        && name != identity.name
    {
        bail!("it belongs to member {}, not {name}: check --name and --data-dir", identity.name);
    }
    if !identity.formed {
        bail!("member {} never was in a formed cluster: there is nothing in it to recover", identity.name);
    }
    let forcing = identity.forcing.unwrap_or(drawn);
    let begun = identity.forcing.is_some();
    let begin = || {
        if begun || dry_run {
            return Ok(());
        }
        Identity { forcing: Some(forcing), ..identity.clone() }.save(&**disk)
    };
    let (groups, members) = force_log(disk, &identity, NodeId(forcing.disk), begin)?;
    if !dry_run {
        identity.forced(forcing).save(&**disk)?;
    }
    Ok(Report { identity, forcing, groups, members, begun, dry_run })
}

/// What was forced in each group.
type Groups = Vec<(GroupId, Forced)>;

/// Appends what makes this disk the only voter of every group, as one write; calls `begin` before, when nothing of the log
/// stands against it.
fn force_log(
    disk: &Arc<dyn Disk>,
    identity: &Identity,
    node: NodeId,
    begin: impl FnOnce() -> Result<(), DiskError>,
) -> anyhow::Result<(Groups, Vec<MemberRecord>)> {
    let config = WalConfig { segment_bytes: SEGMENT_BYTES, salt: identity.log_salt(), ..WalConfig::default() };
    let opened = Wal::open(Arc::clone(disk), layout::WAL, config);
    let (mut wal, found) = opened.map_err(|error: OpenError| anyhow::anyhow!("the log cannot be opened: {error}"))?;
    if found.is_doubtful() {
        bail!("the log has lost more than entries: {DAMAGED}");
    }
    let protocols = protocols(identity);
    let protocols: Protocols = protocols.parse().map_err(|why| anyhow::anyhow!("protocols {protocols:?}: {why}"))?;
    let voters = (!identity.listed.is_empty())
        .then(|| Configuration::of(identity.listed.iter().map(|member| NodeId(member.disk))));
    disk.create_dir_all(&layout::group_dir(home::GROUP.0))?;
    let store = home::open_main_store(disk)?;
    let (applied, members) = home::read_state(&*store).map_err(|end| anyhow::anyhow!("{end}"))?;
    // Those beside group 0 share a store; a cluster of one group has none.
    let mut marks = BTreeMap::new();
    if found.streams.keys().any(|stream| stream.0 != home::GROUP.0) {
        let file = home::open_shared(disk).map_err(|end| anyhow::anyhow!("{end}"))?;
        for group in found.streams.keys().map(|stream| GroupId(stream.0)) {
            marks.extend(applied_mark(&*GroupRows::open(&file, group)?.view()?)?.map(|mark| (group, mark)));
        }
    }
    marks.extend(applied.map(|mark| (home::GROUP, mark)));
    let mut streams = found.streams;
    streams.entry(StreamId(home::GROUP.0)).or_insert_with(RecoveredStream::default);
    let mut groups = Vec::new();
    for (stream, recovered) in &streams {
        let group = GroupId(stream.0);
        let from =
            Recovered { applied: marks.remove(&group), formed: voters.clone(), ..Recovered::from_log(recovered) };
        let context = forced_context(&identity.name, NodeId(identity.disk));
        let forced = protocols.of(group).force_sole_voter(group, from, node, context);
        let forced = forced.map_err(|error| match error {
            RecoverError::Faulty { .. } => anyhow::anyhow!("{error}: {DAMAGED}"),
            error => error.into(),
        });
        groups.push((group, forced.with_context(|| format!("group {group}"))?));
    }
    begin()?;
    let batches: Vec<_> = groups.iter().filter_map(|(_, forced)| forced.batch.clone()).collect();
    if !batches.is_empty() {
        wal.append_reserved(&batches)?;
        wal.sync()?;
    }
    wal.close()?;
    Ok((groups, members))
}

/// What was done, or would be.
#[derive(Debug)]
struct Report {
    /// As it was.
    identity: Identity,
    forcing: Forcing,
    groups: Groups,
    members: Vec<MemberRecord>,
    begun: bool,
    dry_run: bool,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { identity, forcing, groups, members, .. } = self;
        let name = &identity.name;
        if self.dry_run {
            writeln!(f, "dry run: nothing was written. This would be done:")?;
        }
        if self.begun {
            writeln!(f, "an earlier recovery was interrupted; this one ends it")?;
        }
        writeln!(
            f,
            "cluster {} ends for {name}; cluster {} begins",
            ClusterId(identity.cluster),
            ClusterId(forcing.cluster)
        )?;
        writeln!(f, "{name} gets disk id {} in place of {}", NodeId(forcing.disk), NodeId(identity.disk))?;
        for (group, forced) in groups {
            let voters = forced.was.voters.union(&forced.was.outgoing).count();
            let doubt = forced.at.index.0.saturating_sub(forced.commit.0 + 1);
            writeln!(
                f,
                "group {group}: {name} alone votes, in place of {voters}; all {} entries stay, of which {doubt} were not yet \
                 known to be committed and are now",
                forced.at.index.0 - 1,
            )?;
        }
        // Who was added and never started has no name, and no directory.
        let others = members.iter().map(|member| member.name.as_str());
        let gone: Vec<_> = others.filter(|other| other != name && !other.is_empty()).collect();
        if !gone.is_empty() {
            writeln!(f, "no longer members: {}. Never start their old directories again", gone.join(", "))?;
        }
        if identity.removed {
            writeln!(f, "{name} had been removed from its cluster: what that cluster did since is not in here")?;
        }
        let next = if self.dry_run { "without --dry-run, then start" } else { "start" };
        write!(
            f,
            "next: {next} {name} as before, without --initial-cluster and --join; then add members with `triune member add`"
        )
    }
}

const DAMAGED: &str =
    "nothing is forced out of a damaged log; restore a copy of the directory, or recover another member's";

/// Of a segment made here, if one must be; whoever starts the member rolls on with his own size.
const SEGMENT_BYTES: u64 = 8 << 20;

#[cfg(test)]
mod tests {
    use triune_consensus::{
        Config, Effect, Effects, Input, Position, Proposal, ProposalId, Protocol, SnapshotMark, paxos::Paxos,
        raft::Raft, zab::Zab,
    };
    use triune_storage::{Fate, ListedMember, MemDisk, OpenMode};
    use triune_transport::Nanos;

    use super::*;
    use crate::member::mark::Mark;

    const IDS: Forcing = Forcing { disk: 0x77, cluster: 0x99 };

    /// The directory of m1, one of three, that holds `ENTRIES` entries of its leader.
    fn survivor() -> MemDisk {
        survivor_with::<Raft>(&[home::GROUP])
    }

    /// The same with these groups, each with as many entries.
    fn survivor_with<P: Protocol>(groups: &[GroupId]) -> MemDisk {
        let disk = MemDisk::new();
        let listed =
            [("m1", 1), ("m2", 2), ("m3", 3)].map(|(name, disk)| ListedMember { name: name.to_owned(), disk }).to_vec();
        let protocols = P::NAME.to_owned();
        let identity = Identity { cluster: 5, formed: true, listed, protocols, ..Identity::blank("m1", 1) };
        identity.save(&disk).unwrap();
        let config = WalConfig { segment_bytes: 64 << 10, salt: 1, ..WalConfig::default() };
        let (mut wal, _) = Wal::open(Arc::new(disk.clone()), layout::WAL, config).unwrap();
        for group in groups {
            // A cluster of one writes a log whose entries and hard state belong together.
            let formed = Some(Configuration::of([NodeId(1)]));
            let from = Recovered { formed, ..Recovered::default() };
            let mut replica = P::recover(Config::new(*group, NodeId(1), 3), Nanos::ZERO, from).unwrap();
            let proposal = |n| Proposal { id: ProposalId(n), head: vec![7; 100].into(), sections: Vec::new() };
            let mut out = Effects::default();
            for n in 0..ENTRIES {
                replica.step(Nanos::from_secs(n), Input::Timeout, &mut out);
                replica.step(Nanos::from_secs(n), Input::Propose(vec![proposal(n)]), &mut out);
                let batches: Vec<_> =
                    out.drain().filter_map(|e| if let Effect::Persist(b) = e { Some(b) } else { None }).collect();
                if let Some(last) = batches.last() {
                    let seq = last.seq;
                    wal.append(&batches).unwrap();
                    wal.sync().unwrap();
                    replica.step(Nanos::from_secs(n), Input::Persisted(seq), &mut out);
                }
            }
            assert!(replica.view().last.index.0 >= ENTRIES - 2);
        }
        drop(wal);
        disk
    }

    const ENTRIES: u64 = 40;

    fn dyn_disk(disk: &MemDisk) -> Arc<dyn Disk> {
        Arc::new(disk.clone())
    }

    /// The log of group 0 as the next start finds it.
    fn log_of(disk: &MemDisk) -> RecoveredStream {
        let identity = Identity::load(disk).unwrap().unwrap();
        let config = WalConfig { segment_bytes: 64 << 10, salt: identity.log_salt(), ..WalConfig::default() };
        let (_, found) = Wal::open(dyn_disk(disk), layout::WAL, config).unwrap();
        assert!(!found.is_faulty());
        found.streams.get(&StreamId(0)).cloned().unwrap()
    }

    #[test]
    fn every_entry_stays_and_the_new_cluster_is_of_one() {
        survivor_goes_on::<Raft>();
        survivor_goes_on::<Paxos>();
        survivor_goes_on::<Zab>();
    }

    fn survivor_goes_on<P: Protocol>() {
        let disk = survivor_with::<P>(&[home::GROUP]);
        let before = log_of(&disk);
        let report = force(&dyn_disk(&disk), Some("m1"), IDS, false).unwrap();
        let text = report.to_string();
        assert!(text.contains("entries stay") && !text.contains("m2"), "{text}");
        let identity = Identity::load(&disk).unwrap().unwrap();
        assert_eq!((identity.disk, identity.cluster, identity.forcing), (0x77, 0x99, None));
        let after = log_of(&disk);
        assert_eq!((before.base, after.base), (before.base, before.base));
        assert_eq!(after.last.index, before.last.index.next(), "one entry more, none less");
        let from = Recovered::from_log(&after);
        let replica = P::recover(Config::new(home::GROUP, NodeId(0x77), 4), Nanos::ZERO, from).unwrap();
        assert_eq!(replica.view().config, Configuration::of([NodeId(0x77)]));
    }

    #[test]
    fn every_group_is_forced_from_its_own_state() {
        let disk = survivor_with::<Raft>(&[home::GROUP, GroupId(1), GroupId(2)]);
        let mark = SnapshotMark { position: Position::new(1, 20), ..SnapshotMark::default() };
        let shared = home::open_store(&dyn_disk(&disk), layout::LIGHT_STATE).unwrap();
        let row = Mark { position: mark.position, config: mark.config.into(), ..Mark::default() }.row();
        crate::member::shared::commit(&shared, &[(GroupId(2), triune_storage::StoreBatch { ops: vec![row] })]).unwrap();
        drop(shared);
        let report = force(&dyn_disk(&disk), None, IDS, false).unwrap();
        let commits: Vec<u64> = report.groups.iter().map(|(_, forced)| forced.commit.0).collect();
        assert_eq!(commits.len(), 3);
        assert!(commits[1] < 20 && commits[2] == 20, "{commits:?}");
        let own = layout::group_state(1);
        assert!(disk.open(&own, OpenMode::Read).is_err(), "they have no files of their own");
    }

    #[test]
    fn interrupted_anywhere_it_is_the_old_member_or_ends_when_run_again() {
        for fate in [Fate::Lost, Fate::Kept, Fate::Torn] {
            let mut finished = 0;
            for stop in 0..200 {
                let disk = survivor();
                let last = log_of(&disk).last.index;
                disk.cut_power_after(stop);
                let done = force(&dyn_disk(&disk), None, IDS, false).is_ok();
                let disk = disk.power_loss(&mut |_| fate);
                let identity = Identity::load(&disk).unwrap().expect("an identity, old or new");
                match (identity.disk, identity.forcing) {
                    (1, None) => assert_eq!(log_of(&disk).last.index, last, "stop {stop}: the old member is untouched"),
                    (1, Some(begun)) => {
                        assert!(!done, "stop {stop}");
                        let other = Forcing { disk: 0x78, cluster: 0x98 };
                        force(&dyn_disk(&disk), None, other, false).unwrap();
                        let identity = Identity::load(&disk).unwrap().unwrap();
                        assert_eq!((identity.disk, identity.cluster), (begun.disk, begun.cluster), "stop {stop}");
                        assert_eq!(log_of(&disk).last.index, last.next(), "stop {stop}: forced once");
                    }
                    (disk_id, forcing) => assert_eq!((disk_id, forcing), (0x77, None), "stop {stop}"),
                }
                finished += u32::from(done);
            }
            assert!(finished > 100, "the whole recovery takes fewer steps than were tried");
        }
    }

    #[test]
    fn a_log_that_is_refused_leaves_the_old_member() {
        let disk = survivor();
        let before = Identity::load(&disk).unwrap();
        let path = disk.list(layout::WAL).unwrap().into_iter().map(|name| format!("{}/{name}", layout::WAL));
        let damaged = path.filter(|path| {
            let file = disk.open(path, OpenMode::Read).unwrap();
            let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
            file.read_at(0, &mut bytes).unwrap();
            let at = bytes.windows(100).position(|window| window == [7; 100]);
            at.is_some_and(|at| disk.flip(path, at, 1))
        });
        assert!(damaged.count() > 0);
        let words = format!("{:#}", force(&dyn_disk(&disk), None, IDS, false).unwrap_err());
        assert!(words.contains("damaged") && words.contains("restore a copy"), "{words}");
        assert_eq!(Identity::load(&disk).unwrap(), before);
    }

    #[test]
    fn a_dry_run_changes_nothing_and_tells_the_same() {
        let disk = survivor();
        let before = log_of(&disk);
        let overlay = DiskMode { lossy: true, nosync: true, fail_sync: None }.wrap(dyn_disk(&disk));
        let told = force(&overlay, None, IDS, true).unwrap().to_string();
        drop(overlay);
        assert!(told.starts_with("dry run"), "{told}");
        assert_eq!(log_of(&disk).last, before.last);
        assert_eq!(Identity::load(&disk).unwrap().unwrap().disk, 1);
        let done = force(&dyn_disk(&disk), None, IDS, false).unwrap().to_string();
        let group = |text: &str| text.lines().find(|line| line.starts_with("group")).map(str::to_owned);
        assert_eq!(group(&told), group(&done));
    }

    #[test]
    fn what_was_never_formed_or_is_another_members_is_refused() {
        let blank = MemDisk::new();
        assert!(force(&dyn_disk(&blank), None, IDS, false).unwrap_err().to_string().contains("never formed"));
        Identity::blank("m1", 4).save(&blank).unwrap();
        let words = force(&dyn_disk(&blank), None, IDS, false).unwrap_err().to_string();
        assert!(words.contains("m1 never was"), "{words}");
        let words = force(&dyn_disk(&survivor()), Some("m2"), IDS, false).unwrap_err().to_string();
        assert!(words.contains("belongs to member m1"), "{words}");
    }
}
