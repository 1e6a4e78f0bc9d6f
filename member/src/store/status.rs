//! What a member reports about itself and its groups.

use serde::{Serialize, Serializer};
use triune_consensus::Role;

use crate::limits::Usage;
use crate::limits::memory::MemoryUse;
use crate::value::{Message, Value};
use crate::version::ClusterVersion;

/// Accompanies every reply and event. The fields are those of etcd's `ResponseHeader`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Header {
    /// A hash of the member list that the cluster was formed from.
    pub cluster_id: u64,
    /// This member's etcd ID. 0 until the member table lists it.
    pub member_id: u64,
    /// The group's [revision](crate::store::Engine::revision) when the response was generated.
    pub revision: i64,
    /// The term, ballot or epoch of this member's replica.
    pub raft_term: u64,
}

/// A condition that restricts the whole cluster until an operator clears it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmKind {
    /// Raised by an operator. Writes that add data are rejected in all stores.
    NoSpace,
    /// The quota is reached, and only writes that count against it are rejected. Clients see it as NOSPACE.
    Quota,
    /// The state is corrupt. Reads and writes are rejected.
    Corrupt,
}

impl AlarmKind {
    /// Returns the name that etcd uses.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoSpace | Self::Quota => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

/// How short of disk space a member is. The numbers appear in messages and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum DiskLevel {
    /// All writes are accepted.
    Ample = 0,
    /// The writes that may use only [spare space](crate::store::Space::Spare) are rejected, to keep the rest for the
    /// others.
    Low = 1,
    /// The disk will be full within moments if writes continue.
    Tight = 2,
    /// The log uses its reserve, or a flush did not fit.
    Full = 3,
    /// The log cannot be written or a snapshot does not fit, so the member falls behind.
    Stuck = 4,
}

/// Whether a member is [short of memory](crate::limits::memory), and what follows from that. The numbers appear in messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum MemoryLevel {
    /// The member has enough memory.
    Ample = 0,
    /// It is short, but its groups can do without it. They accept all writes, and it still applies them.
    Short = 1,
    /// It is short, and it leads a group or a quorum needs it. Those groups reject the writes that add data.
    Blocking = 2,
    /// It was `Short`, and has used up its reserve too. It falls behind.
    Stuck = 3,
}

/// The disk space and the memory of the cluster, as one member sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct ResourcePressure {
    /// The level of this member's disk.
    pub own: DiskLevel,
    /// The level of group 0's quorum. `Low` rejects the writes that use spare space, and `Full` all that add data.
    pub quorum: DiskLevel,
    /// The level of this member's memory.
    pub own_memory: MemoryLevel,
    /// Whether group 0 needs a member that is short of memory. It then rejects the writes that add data.
    pub lacks_memory: bool,
}

impl ResourcePressure {
    /// Whether this member is [short of memory](crate::limits::memory).
    pub fn is_short_of_memory(self) -> bool {
        self.own_memory != MemoryLevel::Ample
    }

    /// Whether this member is stuck and the others continue without it. If they cannot, it still serves reads.
    pub(crate) fn falls_behind(self) -> bool {
        (self.own == DiskLevel::Stuck && self.quorum < DiskLevel::Full) || self.own_memory == MemoryLevel::Stuck
    }
}

/// How fast a member is, compared with the others. The numbers appear in messages and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum Condition {
    /// It is not much slower than a majority of the voters. That is also the case if all are slow.
    Healthy = 0,
    /// It was slow in the last 30 seconds, and is given no leadership yet.
    Recovering = 1,
    /// It is much slower than a majority of the voters, and transfers its leaderships.
    Slow = 2,
    /// It is slow, and its log completes no write. It rejects writes and linearizable reads.
    Stalled = 3,
}

/// A member's measurements of its own latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Health {
    /// The result of comparing `delay_ms` with that of the other members.
    pub condition: Condition,
    /// How long it has waited for its log, its entries or a majority, on average over the last seconds.
    pub delay_ms: u64,
    /// How long the oldest log write that is not durable has waited.
    pub log_wait_ms: u64,
}

impl Health {
    /// Whether the member should get no clients because of its disk. Unlike [`Condition::Stalled`], this also becomes
    /// true without faster members to compare with, but only when a write has waited as long as clients commonly do.
    pub fn is_disk_stuck(&self) -> bool {
        self.condition == Condition::Stalled || self.log_wait_ms >= 5_000
    }
}

/// What a member has found by comparing the digests of its groups with those of their voters, since it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct DigestStatus {
    /// Groups whose state differs from that of a majority. They are not served here, and wait for their repair.
    pub groups_diverged: u64,
    /// Groups whose replicas differ while no majority agrees. They are still served, and need an operator.
    pub groups_disputed: u64,
    /// The log positions at which a majority had this member's digest.
    pub confirmations: u64,
    /// The digests, of this member or of a voter, that differed from another at the same position.
    pub mismatches: u64,
}

/// A replica's progress, which its member reports to all others.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ReplicaProgress {
    /// The number of the replica's group.
    #[prost(uint32, tag = "1")]
    pub group: u32,
    /// The last index that the replica knows to be committed.
    #[prost(uint64, tag = "2")]
    pub commit: u64,
    /// The last index that it has applied.
    #[prost(uint64, tag = "3")]
    pub applied: u64,
    /// The member has not caught up in this group since its start. Whatever was known of it before is invalid.
    #[prost(bool, tag = "4")]
    pub is_starting: bool,
    /// Whether the replica has a leader. Without one, it cannot know what it lacks.
    #[prost(bool, tag = "5")]
    pub has_leader: bool,
}

/// One group, as this member's replica sees it.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize)]
pub struct GroupStatus {
    /// Groups are numbered from 0.
    pub group: u32,
    /// The role of the local replica.
    #[serde(serialize_with = "lowercase")]
    pub role: Role,
    /// The leader's member ID, or 0 if unknown.
    #[serde(serialize_with = "hexadecimal")]
    pub leader: u64,
    /// The leader's disk ID, or 0 if unknown.
    #[serde(serialize_with = "hexadecimal")]
    pub leader_disk: u64,
    /// The term, ballot or epoch, depending on the protocol.
    pub term: u64,
    /// The last index known here to be committed.
    pub commit: u64,
    /// The last index applied here.
    pub applied: u64,
    /// The number of voters in the latest configuration.
    pub voters: usize,
    /// The group is idle and sends no heartbeats of its own.
    pub quiescent: bool,
    /// A hash of the group's state. It is equal on all members at equal `applied`.
    #[serde(serialize_with = "hexadecimal")]
    pub digest: u64,
}

fn lowercase<S: Serializer>(role: &Role, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(&format!("{role:?}").to_lowercase())
}

/// Writes an ID as text, because readers of JSON lose the last bits of a large number.
fn hexadecimal<S: Serializer>(number: &u64, out: S) -> Result<S::Ok, S::Error> {
    out.collect_str(&format_args!("{number:016x}"))
}

/// This member's state. Indexes and stats are those of group 0.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Status {
    /// The role of the local replica.
    pub role: Role,
    /// The leader's member ID, or 0 if unknown.
    pub leader: u64,
    /// The last index known here to be committed.
    pub commit: u64,
    /// The last index applied here.
    pub applied: u64,
    /// A leader is known, and `applied` has reached `commit`.
    pub caught_up: bool,
    /// Whether a leader is known. In a new cluster this is true before the member table gives the leader an ID.
    pub has_leader: bool,
    /// The member table here has this member's addresses and, in a new cluster, those of the other initial members that
    /// run. It stays true until the member stops.
    pub is_announced: bool,
    /// The cluster version, which decides the operations and messages that may be used. It never decreases.
    pub cluster_version: ClusterVersion,
    /// The cluster's name. It is empty until an operator sets it.
    pub cluster_name: String,
    /// The size of the store file. The host fills it in.
    pub db_bytes: u64,
    /// Bytes of the key-value store's rows in that file, history included, and of the member table.
    pub db_bytes_in_use: u64,
    /// The quota, in bytes.
    pub quota_bytes: u64,
    /// The use of the shared limits, in all groups.
    pub usage: Usage,
    /// The stores' stats, over all groups.
    pub reports: Reports,
    /// A hash of group 0's state. It is equal on all members at equal `applied`.
    pub digest: u64,
    /// Whether the states of all groups agree with those of the other members.
    pub digests: DigestStatus,
    /// The active alarms, each with the ID of the member that raised it.
    pub alarms: Vec<(u64, AlarmKind)>,
    /// How full the disks and the memory are.
    pub pressure: ResourcePressure,
    /// The last measurement of this member's memory.
    pub memory: Option<MemoryUse>,
    /// Whether this member keeps up with the others.
    pub health: Health,
    /// Calls that wait here for a leader, a quorum or an apply.
    pub pending: u64,
    /// The number of leader changes in group 0 since this member started.
    pub leader_changes: u64,
    /// Writes accepted here, and how many of them failed.
    pub proposals: (u64, u64),
    /// Groups with a replica here.
    pub groups: u64,
    /// Groups that this member leads.
    pub groups_led: u64,
    /// Groups whose leader is not known here.
    pub groups_leaderless: u64,
    /// Groups whose state file was corrupt, missing or outdated, and that wait for a snapshot.
    pub groups_repairing: u64,
    /// Groups that are idle, and send no heartbeats of their own.
    pub groups_quiescent: u64,
    /// How far this machine's clock is ahead of the wall-clock time of the majority.
    pub clock_skew_ms: i64,
}

impl Status {
    /// The name of the quota in [`Self::usage`]. With auto-compaction, history does not count against it.
    pub const QUOTA: &str = "etcd.quota";
}

/// At most one value of each type. A store defines the type of its report.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Reports(Vec<Value>);

impl Reports {
    /// Returns the default if no store has reported this type.
    pub fn get<R: Message + Default>(&self) -> R {
        self.0.iter().find_map(Value::get).cloned().unwrap_or_default()
    }

    /// Returns the report to add to, which starts as the default.
    pub fn entry<R: Message + Default>(&mut self) -> &mut R {
        if self.0.iter().all(|report| report.get::<R>().is_none()) {
            self.0.push(Value::new(R::default()));
        }
        self.0.iter_mut().find_map(Value::get_mut).expect("it was added")
    }
}
