//! What a member reports about itself and its groups.

use triune_consensus::Role;

use super::limits::Usage;

/// Accompanies every reply and event. The fields are those of etcd's `ResponseHeader`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Header {
    /// A hash of the member list that the cluster was formed from.
    pub cluster_id: u64,
    /// This member's etcd id. 0 until the member table lists it.
    pub member_id: u64,
    /// The key-value store's revision when the answer was made.
    pub revision: i64,
    /// The term, ballot or epoch of this member's replica.
    pub raft_term: u64,
}

/// A condition that restricts the whole cluster until an operator clears it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmKind {
    /// The quota or a disk is full. Writes that add data are refused.
    NoSpace,
    /// The state is damaged. Reads and writes are refused.
    Corrupt,
}

impl AlarmKind {
    /// Returns the name that etcd uses.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

/// One group, as this member's replica sees it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct GroupStatus {
    /// Groups are numbered from 0.
    pub group: u32,
    /// The role of the local replica.
    pub role: Role,
    /// The leader's member id, or 0 if unknown.
    pub leader: u64,
    /// The leader's disk id, or 0 if unknown.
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
    pub asleep: bool,
    /// Equal on all members at equal `applied`.
    pub digest: u64,
}

/// This member's state. Indexes and figures are those of group 0.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Status {
    /// The role of the local replica.
    pub role: Role,
    /// The leader's member id, or 0 if unknown.
    pub leader: u64,
    /// The last index known here to be committed.
    pub commit: u64,
    /// The last index applied here.
    pub applied: u64,
    /// A leader is known, and `applied` has reached `commit`.
    pub caught_up: bool,
    /// In a new cluster this is true before the member table gives the leader an id.
    pub has_leader: bool,
    /// The size of the store file. The shell fills it in.
    pub db_bytes: u64,
    /// Bytes of the rows of keys, uncompacted history, leases and members.
    pub db_bytes_in_use: u64,
    /// Bytes of keys, history and leases at which writes are rejected.
    pub quota_bytes: u64,
    /// Keys at the current revision.
    pub keys: u64,
    /// Watches on all streams of this member.
    pub watchers: u64,
    /// Leases that are granted and not yet revoked.
    pub leases: u64,
    /// The use of the shared limits, in all groups.
    pub usage: Usage,
    /// Topics, records and producers.
    pub queue: triune_mq::QueueStats,
    /// Equal on all members at equal `applied`.
    pub digest: u64,
    /// The active alarms, each with the id of the member that raised it.
    pub alarms: Vec<(u64, AlarmKind)>,
    /// Calls that wait here for a leader, a quorum or an apply.
    pub pending: u64,
    /// Counted since this member started.
    pub leader_changes: u64,
    /// Writes accepted here, and how many of them failed.
    pub proposals: (u64, u64),
    /// Groups with a replica here.
    pub groups: u64,
    /// Groups that this member leads.
    pub groups_led: u64,
    /// Groups whose leader is not known here.
    pub groups_leaderless: u64,
    /// See [`GroupStatus::asleep`].
    pub groups_asleep: u64,
}
