//! `triune recover --force-new-cluster`: turns a stopped member's directory into a one-member cluster, after the
//! majority of its cluster is permanently lost.
//!
//! ```text
//! lock ─ read the log ─ save the new IDs ─ append the new configuration ─ save the new identity
//!                       └──────────── `triune start` fails ─────────────┘
//! ```
//!
//! 1. The whole log and state are kept. The cluster and the disk get new IDs, so the old cluster rejects them.
//! 2. After an interruption, the directory either still belongs to the old cluster, or does not start until the command
//!    is run again. A corrupt log is rejected before the identity changes.
//! 3. A dry run takes the same steps on a disk that keeps its writes in memory.
//! 4. The logs of data groups are only checked. The member becomes their [survivor](crate::placement) when it starts.
//!
//! The recovered member is the survivor. To force a log is to append a configuration in which the survivor is the only
//! voter. The survivor may lack some data groups.
//!
//! The member of a [standby](super::standby) has no log. It becomes a new cluster at the last whole cut on its disk.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use prost::Message as _;
use triune_consensus::{Configuration, Forced, RecoverError, Recovered};
use triune_storage::{
    Disk, DiskError, DiskMode, FileDisk, Forcing, Identity, IdentityError, ListedMember, LockError, OpenError,
    StoreError, StreamId, Wal, WalConfig, WalError, layout,
};
use triune_transport::{ClusterId, GroupId, NodeId};

use super::archive::WallTime;
use super::restore;
use super::standby::{Directory, Founding, Position, StandbyError};
use crate::api::FIRST_GROUP;
use crate::error::{OlderFormat, StateError, StoresMismatch};
use crate::format::applied_state::applied_descriptor;
use crate::machine::data_log::{DataLog, Owner};
use crate::machine::protocols::Protocols;
use crate::random::random_id;
use crate::state_files::{OnLostState, StateFiles, read_state};
use crate::store::list::StoreList;
use crate::system::initial_placement::set_parent;
use crate::system::op::ConfigContext;
use crate::system::{MemberRecord, System};

/// The options of `triune recover`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recover {
    /// The stopped member's directory.
    pub data_dir: PathBuf,
    /// If set, the directory must belong to the member with this name.
    pub name: Option<String>,
    /// Report what would be done without changing anything.
    pub dry_run: bool,
    /// Continue although the directory has no complete replica of some data groups.
    pub allow_empty: bool,
    /// The directory has every committed entry, so revisions and offsets need not jump.
    pub is_exact: bool,
}

/// Why [`recover`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// Check the path.
    #[error("there is no data directory {0}: check --data-dir")]
    NoDirectory(PathBuf),
    /// Use the build that wrote the directory.
    #[error("data directory {0}")]
    OlderFormat(PathBuf, #[source] OlderFormat),
    /// Stop the member, and retry.
    #[error("cannot lock data directory {0}; stop the member first")]
    Lock(PathBuf, #[source] LockError),
    /// The operating system supplied no random numbers.
    #[error(transparent)]
    Random(io::Error),
    /// The directory was locked, but its contents cannot be recovered.
    #[error("data directory {0}")]
    Contents(PathBuf, #[source] ContentsError),
}

/// Why the contents of a data directory cannot be recovered. After an I/O error, run the recovery again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum ContentsError {
    #[error("it holds no member, so there is nothing to recover")]
    NoMember,
    #[error("it belongs to member {owner}, not {expected}: check --name and --data-dir")]
    OtherMember { owner: String, expected: String },
    #[error("member {0} never joined a cluster, so there is nothing to recover")]
    NeverJoined(String),
    #[error("nothing was changed, because it was recovered or promoted already, and has not run since: start it")]
    NotStarted,
    #[error("nothing was changed, because the cluster has data groups: leave --exact out")]
    ExactWithDataGroups,
    #[error(
        "nothing was changed, because data would be lost:{0}\nRestore a backup, recover another member, or pass \
         --allow-empty to continue without that data"
    )]
    MissingReplicas(String),
    #[error("it belongs to a standby that has not finished its import; recover another member")]
    StandbyWithoutData,
    #[error(
        "nothing was changed, because this member of a standby lacks data group {0}; promote the standby through a \
         copy of its bucket, or restore a backup"
    )]
    StandbyLacksGroup(GroupId),
    #[error(transparent)]
    Standby(#[from] StandbyError),
    #[error("protocols {protocols:?}: {reason}")]
    UnknownProtocols { protocols: String, reason: &'static str },
    #[error("the log cannot be opened: {0}")]
    LogUnreadable(OpenError),
    #[error("the log has lost whole writes: {CORRUPT_LOG}")]
    LostWrites,
    #[error("group {0}: {1}: {CORRUPT_LOG}")]
    CorruptEntries(GroupId, RecoverError),
    #[error("group {0}")]
    Replica(GroupId, #[source] RecoverError),
    #[error("the state cannot be opened; restore a copy of the directory, or recover another member")]
    StateUnreadable(#[source] StateError),
    #[error(transparent)]
    Stores(#[from] StoresMismatch),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Log(#[from] WalError),
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// Recovers the directory of a member that has these `stores`, and returns what was done.
///
/// # Errors
/// If the directory is in use, is corrupt, or holds no member of a cluster. Also if it lacks a data group, unless that
/// is allowed.
pub fn recover(options: &Recover, stores: &StoreList) -> Result<Report, RecoveryError> {
    let Recover { data_dir, dry_run, .. } = options;
    if !data_dir.is_dir() {
        return Err(RecoveryError::NoDirectory(data_dir.clone()));
    }
    super::check_format(data_dir).map_err(|error| RecoveryError::OlderFormat(data_dir.clone(), error))?;
    let disk = FileDisk::open(data_dir).map_err(|error| RecoveryError::Lock(data_dir.clone(), error))?;
    let mut disk: Arc<dyn Disk> = Arc::new(disk);
    if *dry_run {
        disk = DiskMode { lossy: true, nosync: true, ..DiskMode::default() }.wrap(disk);
    }
    let new_id = || random_id().map_err(RecoveryError::Random);
    let new_ids = Forcing { disk: new_id()?, cluster: new_id()? };
    force(&disk, stores, options, new_ids).map_err(|error| RecoveryError::Contents(data_dir.clone(), error))
}

/// Performs the recovery with `new_ids`, or with the IDs of an interrupted earlier attempt.
fn force(
    disk: &Arc<dyn Disk>,
    stores: &StoreList,
    options: &Recover,
    new_ids: Forcing,
) -> Result<Report, ContentsError> {
    let dry_run = options.dry_run;
    let Some(identity) = Identity::load(&**disk)? else {
        return Err(ContentsError::NoMember);
    };
    if let Some(name) = &options.name
        && *name != identity.name
    {
        return Err(ContentsError::OtherMember { owner: identity.name, expected: name.clone() });
    }
    if !restore::has_data(&**disk)? {
        let directory = Directory { disk, path: &options.data_dir, stores };
        return force_standby(directory, &identity, options, new_ids.disk);
    }
    // A standby that has taken over has no log to force until its first start.
    if restore::awaits_first_start(&**disk)? {
        return Err(ContentsError::NotStarted);
    }
    if !identity.formed {
        return Err(ContentsError::NeverJoined(identity.name));
    }

    let forcing = identity.forcing.unwrap_or(new_ids);
    let was_interrupted = identity.forcing.is_some();
    // This saves the new IDs, after which the directory does not start until the recovery is complete (rule 2).
    let record_start = |found: &Found| {
        // Data groups are forced only when the member starts, and always jump.
        if options.is_exact && !found.data.is_empty() {
            return Err(ContentsError::ExactWithDataGroups);
        }
        if was_interrupted || dry_run {
            return Ok(());
        }
        let lacking = found.data.iter().filter(|group| !group.is_complete).map(|group| format!("\n  {group}"));
        let lacking = String::from_iter(lacking);
        if !lacking.is_empty() && !options.allow_empty {
            return Err(ContentsError::MissingReplicas(lacking));
        }
        Ok(Identity { forcing: Some(forcing), ..identity.clone() }.save(&**disk)?)
    };
    let found = force_log(disk, stores, &identity, NodeId(forcing.disk), options.is_exact, record_start)?;
    if !dry_run {
        Identity { is_newly_recovered: true, ..identity.forced(forcing) }.save(&**disk)?;
    }
    let survivor = Survivor { identity, forcing, found, was_interrupted };
    let settings = "as before, without --initial-cluster and --join";
    Ok(Report { name: survivor.identity.name.clone(), changes: survivor.to_string(), settings, dry_run })
}

/// Makes the member of a standby a cluster of its own, under the new `disk_id`.
fn force_standby(
    directory: Directory<'_>,
    identity: &Identity,
    options: &Recover,
    disk_id: u64,
) -> Result<Report, ContentsError> {
    let Directory { disk, stores, .. } = directory;
    StoresMismatch::check(&identity.stores, &stores.ids())?;
    let mut position = Position::read(&**disk)?.ok_or(ContentsError::StandbyWithoutData)?;
    let cut = directory.last_whole_cut(&position)?;
    if let Some(group) = cut.data_groups().find(|group| !position.scope().has(*group)) {
        return Err(ContentsError::StandbyLacksGroup(group));
    }

    let name = identity.name.clone();
    let changes = format!(
        "{name} was a standby of cluster {}, and creates a new cluster with the data up to {}\n\
         warning: nobody is fenced. Make sure that the old cluster stays down, and empty the directories of the \
         standby's other members\n",
        ClusterId(position.cluster),
        WallTime(cut.key.wall_time_ms)
    );
    if !options.dry_run {
        // After an interrupted takeover, the rows are at the cut already.
        if position.founding.is_none() {
            position = directory.open(position)?.close()?;
        }
        let members = vec![ListedMember { name: name.clone(), disk: disk_id }];
        let founding = Founding { members, is_exact: options.is_exact, is_promotion: false };
        position.take_over(disk, stores, identity, founding)?;
    }
    let settings = "without --standby and --initial-cluster, and with an --archive that works";
    Ok(Report { name, changes, settings, dry_run: options.dry_run })
}

/// What the directory holds.
#[derive(Debug)]
struct Found {
    /// What is forced in group 0.
    first: Forced,
    data: Vec<DataGroup>,
    members: Vec<MemberRecord>,
}

/// What the directory has of one data group.
#[derive(Debug)]
struct DataGroup {
    id: GroupId,
    /// The number of its log entries in the directory.
    entries: u64,
    /// Whether the member was one of the group's voters.
    is_complete: bool,
    /// The names of the group's voters.
    voters: Vec<String>,
}

impl fmt::Display for DataGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, entries, .. } = self;
        let voters = self.voters.join(", ");
        match (self.is_complete, entries) {
            (true, _) => write!(f, "group {id}: all {entries} entries stay"),
            (false, 0) => {
                write!(f, "group {id}: its partitions and cache slots become EMPTY; their data is on {voters}")
            }
            (false, _) => {
                write!(f, "group {id}: only an unfinished copy of {entries} entries stays; all are on {voters}")
            }
        }
    }
}

/// Makes `node` the only voter of group 0, in one write. Calls `before_write` after all checks and before that write.
fn force_log(
    disk: &Arc<dyn Disk>,
    stores: &StoreList,
    identity: &Identity,
    node: NodeId,
    is_exact: bool,
    before_write: impl FnOnce(&Found) -> Result<(), ContentsError>,
) -> Result<Found, ContentsError> {
    StoresMismatch::check(&identity.stores, &stores.ids())?;
    let config = WalConfig { segment_bytes: SEGMENT_BYTES, salt: identity.log_salt(), ..WalConfig::default() };
    let opened = Wal::open(Arc::clone(disk), layout::WAL, config);
    let (mut wal, found) = opened.map_err(ContentsError::LogUnreadable)?;
    if found.is_doubtful() {
        return Err(ContentsError::LostWrites);
    }

    let protocols = &identity.protocols;
    let protocols: Protocols =
        protocols.parse().map_err(|reason| ContentsError::UnknownProtocols { protocols: protocols.clone(), reason })?;
    // No log entry records the first configuration. It consists of the initial members, which a later member does not
    // know.
    let voters = (!identity.listed.is_empty())
        .then(|| Configuration::of(identity.listed.iter().map(|member| NodeId(member.disk))));
    let mut files = StateFiles::open_first(disk, stores, &found.streams, OnLostState::Reject)
        .map_err(ContentsError::StateUnreadable)?;
    let (applied, members) = read_state(&**files.get(FIRST_GROUP)).map_err(ContentsError::StateUnreadable)?;
    // The log has one stream for each group, under the group's number.
    let log_of = |group: GroupId| found.streams.get(&StreamId(group.0)).map(Recovered::from_log).unwrap_or_default();

    let force = |group, from| {
        let context = ConfigContext { is_exact, ..ConfigContext::forced(&identity.name, identity.disk) };
        let context = context.encode_to_vec().into();
        protocols.of(group).force_sole_voter(group, from, node, context).map_err(|error| match error {
            RecoverError::Faulty { .. } => ContentsError::CorruptEntries(group, error),
            error => ContentsError::Replica(group, error),
        })
    };
    let first = force(FIRST_GROUP, Recovered { applied, formed: voters, ..log_of(FIRST_GROUP) })?;

    let table = System::read(&*files.get(FIRST_GROUP).view()?)?.placement;
    let mut data = Vec::new();
    for (id, row) in table.data_rows() {
        let log = DataLog::from(log_of(id));
        let is_here = row.names(NodeId(identity.disk)) && log.owner() != Owner::Erased;
        let mut entries = 0;
        if is_here {
            let applied = applied_descriptor(&*files.add(id).map_err(ContentsError::StateUnreadable)?.view()?)?;
            // The result is not written. It shows that the log can be forced. `at` is the position of the new
            // configuration, and all entries before it stay.
            entries = force(id, Recovered { applied, ..log.recovered() })?.at.index.0 - 1;
        }
        let voters = members.iter().filter(|member| row.voters().any(|disk| disk == member.node()));
        let is_complete = is_here && row.voters().any(|disk| disk.0 == identity.disk);
        data.push(DataGroup { id, entries, is_complete, voters: voters.map(|member| member.name.clone()).collect() });
    }

    let found = Found { first, data, members };
    before_write(&found)?;
    if let Some(batch) = &found.first.batch {
        wal.append_reserved(std::slice::from_ref(batch))?;
        wal.sync()?;
    }
    wal.close()?;
    // Only the choice among the archives at one URL depends on this, so a full disk must not fail the recovery.
    if let Err(error) = set_parent(&**files.get(FIRST_GROUP), ClusterId(identity.cluster)) {
        tracing::warn!(%error, "cannot record the old cluster's ID");
    }
    Ok(found)
}

/// What was done, or would be. Its `Display` is a text for the operator.
#[derive(Debug)]
pub struct Report {
    name: String,
    /// Whole lines.
    changes: String,
    /// How the member's settings must differ from now on.
    settings: &'static str,
    dry_run: bool,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, changes, settings, .. } = self;
        if self.dry_run {
            writeln!(f, "dry run: nothing was written. This would be done:")?;
        }
        f.write_str(changes)?;
        let next = if self.dry_run { "without --dry-run, then start" } else { "start" };
        write!(f, "next: {next} {name} {settings}; then add members with `triune member add`")
    }
}

/// The changes to a member that has a log.
struct Survivor {
    /// The identity before the recovery.
    identity: Identity,
    forcing: Forcing,
    found: Found,
    /// Whether an interrupted attempt was completed.
    was_interrupted: bool,
}

impl fmt::Display for Survivor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { identity, forcing, found: Found { first, data, members }, .. } = self;
        let name = &identity.name;
        if self.was_interrupted {
            writeln!(f, "completing an interrupted recovery")?;
        }
        writeln!(
            f,
            "{name} leaves cluster {} and creates cluster {}",
            ClusterId(identity.cluster),
            ClusterId(forcing.cluster)
        )?;
        writeln!(f, "{name} gets disk ID {:x} (previously {:x})", NodeId(forcing.disk), NodeId(identity.disk))?;
        let voters = first.was.voters.union(&first.was.outgoing).count();
        let unconfirmed = first.at.index.0.saturating_sub(first.commit.0 + 1);
        writeln!(
            f,
            "group 0: {name} becomes the only voter (previously {voters}); all {} entries stay, including {unconfirmed} \
             that were not known to be committed",
            first.at.index.0 - 1,
        )?;
        for group in data {
            writeln!(f, "{group}")?;
        }
        // An unstarted member has neither a name nor a directory.
        let others = members.iter().map(|member| member.name.as_str());
        let gone: Vec<_> = others.filter(|other| other != name && !other.is_empty()).collect();
        if !gone.is_empty() {
            writeln!(f, "no longer members: {}. Never start their old directories again", gone.join(", "))?;
        }
        if identity.removed {
            writeln!(f, "{name} was removed from its cluster, so writes made after the removal are missing")?;
        }
        Ok(())
    }
}

const CORRUPT_LOG: &str =
    "a corrupt log cannot be recovered; restore a copy of the directory, or recover another member";

/// The size of a segment that the recovery creates. Later segments use the member's own setting.
const SEGMENT_BYTES: u64 = 8 << 20;

#[cfg(test)]
mod tests {
    use triune_consensus::paxos::Paxos;
    use triune_consensus::raft::Raft;
    use triune_consensus::zab::Zab;
    use triune_consensus::{Config, Effect, Effects, Input, Proposal, ProposalId, Protocol};
    use triune_storage::{Fate, MemDisk, OpenMode, RecoveredStream};
    use triune_transport::Nanos;

    use super::*;

    const IDS: Forcing = Forcing { disk: 0x77, cluster: 0x99 };

    fn force(disk: &Arc<dyn Disk>, name: Option<&str>, ids: Forcing, dry_run: bool) -> Result<Report, ContentsError> {
        let options = Recover {
            data_dir: PathBuf::new(),
            name: name.map(str::to_owned),
            dry_run,
            allow_empty: false,
            is_exact: false,
        };
        super::force(disk, &StoreList::default(), &options, ids)
    }

    /// The directory of m1, one of three, that holds `ENTRIES` entries of its leader.
    fn survivor() -> MemDisk {
        survivor_with::<Raft>()
    }

    fn survivor_with<P: Protocol>() -> MemDisk {
        let disk = MemDisk::new();
        let listed =
            [("m1", 1), ("m2", 2), ("m3", 3)].map(|(name, disk)| ListedMember { name: name.to_owned(), disk }).to_vec();
        let protocols = P::NAME.to_owned();
        let identity = Identity { cluster: 5, formed: true, listed, protocols, ..blank_identity(1) };
        identity.save(&disk).unwrap();
        let config = WalConfig { segment_bytes: 64 << 10, salt: 1, ..WalConfig::default() };
        let (mut wal, _) = Wal::open(Arc::new(disk.clone()), layout::WAL, config).unwrap();
        // A cluster of one writes a log whose entries and hard state belong together.
        let formed = Some(Configuration::of([NodeId(1)]));
        let from = Recovered { formed, ..Recovered::default() };
        let mut replica = P::recover(Config::new(FIRST_GROUP, NodeId(1), 3), Nanos::ZERO, from).unwrap();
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
        drop(wal);
        disk
    }

    const ENTRIES: u64 = 40;

    fn blank_identity(disk: u64) -> Identity {
        let format = crate::ClusterVersion::OLDEST.0.into();
        Identity { format, stores: StoreList::default().ids(), ..Identity::blank("m1", disk) }
    }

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
        let disk = survivor_with::<P>();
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
        let replica = P::recover(Config::new(FIRST_GROUP, NodeId(0x77), 4), Nanos::ZERO, from).unwrap();
        assert_eq!(replica.view().config, Configuration::of([NodeId(0x77)]));
    }

    #[test]
    #[ignore = "slow: .ci/run has it"]
    fn interrupted_anywhere_it_is_the_old_member_or_ends_when_run_again() {
        for fate in [Fate::Lost, Fate::Kept, Fate::Torn] {
            let finished = (0..200).any(|stop| {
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
                done
            });
            assert!(finished, "the recovery takes more than 200 disk operations");
        }
    }

    #[test]
    fn a_log_that_is_rejected_leaves_the_old_member() {
        let disk = survivor();
        let before = Identity::load(&disk).unwrap();
        let path = disk.list(layout::WAL).unwrap().into_iter().map(|name| format!("{}/{name}", layout::WAL));
        let corrupt = path.filter(|path| {
            let file = disk.open(path, OpenMode::Read).unwrap();
            let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
            file.read_at(0, &mut bytes).unwrap();
            let at = bytes.windows(100).position(|window| window == [7; 100]);
            at.is_some_and(|at| disk.flip(path, at, 1))
        });
        assert!(corrupt.count() > 0);
        let message = force(&dyn_disk(&disk), None, IDS, false).unwrap_err().to_string();
        assert!(message.contains("corrupt"), "{message}");
        assert!(message.contains("restore a copy"), "{message}");
        assert_eq!(Identity::load(&disk).unwrap(), before);
    }

    #[test]
    fn a_dry_run_changes_nothing_and_reports_the_same() {
        let disk = survivor();
        let before = log_of(&disk);
        let overlay = DiskMode { lossy: true, nosync: true, ..DiskMode::default() }.wrap(dyn_disk(&disk));
        let printed = force(&overlay, None, IDS, true).unwrap().to_string();
        drop(overlay);
        assert!(printed.starts_with("dry run"), "{printed}");
        assert_eq!(log_of(&disk).last, before.last);
        assert_eq!(Identity::load(&disk).unwrap().unwrap().disk, 1);
        let done = force(&dyn_disk(&disk), None, IDS, false).unwrap().to_string();
        let group = |text: &str| text.lines().find(|line| line.starts_with("group")).map(str::to_owned);
        assert_eq!(group(&printed), group(&done));
    }

    #[test]
    fn an_unformed_or_foreign_directory_is_rejected() {
        let blank = MemDisk::new();
        assert!(force(&dyn_disk(&blank), None, IDS, false).unwrap_err().to_string().contains("holds no member"));
        blank_identity(4).save(&blank).unwrap();
        let message = force(&dyn_disk(&blank), None, IDS, false).unwrap_err().to_string();
        assert!(message.contains("m1 never joined"), "{message}");
        let message = force(&dyn_disk(&survivor()), Some("m2"), IDS, false).unwrap_err().to_string();
        assert!(message.contains("belongs to member m1"), "{message}");
    }
}
