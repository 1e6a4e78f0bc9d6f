//! The paths and JSON bodies of the admin API. The handlers and the commands both use them, and a command's `--json`
//! prints the response as it is.
//!
//! The responses of `status`, `groups`, `slow`, `top` and `audit` are types of [`triune_console`], whose pages show
//! them too. A request with an unknown field is rejected, so a misspelt option is never ignored. A response may gain
//! fields.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The paths. `docs/reference/admin-api.md` lists them, with the bodies of their requests.
pub(crate) mod path {
    pub(crate) const LOCATION: &str = "/api";
    pub(crate) const STATUS: &str = "/api/status";
    pub(crate) const AUDIT: &str = "/api/audit";
    pub(crate) const CLUSTER_NAME: &str = "/api/cluster-name";
    #[cfg(feature = "cli")]
    pub(crate) const LOG_LEVEL: &str = "/api/log-level";
    pub(crate) const UPGRADE: &str = "/api/upgrade";
    pub(crate) const UPGRADE_FINISH: &str = "/api/upgrade/finish";
    pub(crate) const GROUPS: &str = "/api/groups";
    /// [`GROUPS`], with every change that was acknowledged before the request. It needs a leader.
    #[cfg(feature = "cli")]
    pub(crate) const GROUPS_LINEARIZABLE: &str = "/api/groups?linearizable=true";
    pub(crate) const GROUPS_GROW: &str = "/api/groups/grow";
    pub(crate) const GROUPS_THROTTLE: &str = "/api/groups/throttle";
    pub(crate) const GROUPS_MOVE: &str = "/api/groups/move";
    pub(crate) const GROUPS_RECOVER: &str = "/api/groups/recover";
    pub(crate) const MEMBERS_REMOVE: &str = "/api/members/remove";
    pub(crate) const MEMBERS_CANCEL_REMOVAL: &str = "/api/members/cancel-removal";
    pub(crate) const REQUESTS_SLOW: &str = "/api/requests/slow";
    pub(crate) const REQUESTS_TOP: &str = "/api/requests/top";
    pub(crate) const SLOTS: &str = "/api/slots";
    pub(crate) const SLOTS_MOVE: &str = "/api/slots/move";
    pub(crate) const SLOTS_SPREAD: &str = "/api/slots/spread";
    pub(crate) const SLOTS_GATHER: &str = "/api/slots/gather";
    pub(crate) const SOURCES: &str = "/api/sources";
    pub(crate) const SOURCES_RESUME: &str = "/api/sources/resume";
    pub(crate) const SOURCES_RETRY: &str = "/api/sources/retry";
    pub(crate) const SOURCES_FORGET: &str = "/api/sources/forget";
}

/// The body of every response whose status is 400 or above.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct ErrorBody {
    /// A human-readable message.
    pub(crate) error: String,
    /// Whether the change may have taken effect, or still may. If false, nothing was changed.
    pub(crate) is_outcome_unknown: bool,
}

/// The log level of the serving member.
#[derive(Debug, Deserialize, Serialize)]
#[cfg(feature = "cli")]
pub(crate) struct Levels {
    /// The effective level.
    pub(crate) level: String,
    /// The configured level, which a restart restores.
    pub(crate) configured: String,
}

/// A change of the log level.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[cfg(feature = "cli")]
pub(crate) struct NewLevel {
    /// As for `--log-level`. `None` returns to the settings.
    pub(crate) level: Option<String>,
}

/// Where a member's admin API is. The etcd port and the admin port both serve it without authentication.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Location {
    /// Lets a command check that it has found the admin port of the same cluster. All zeros until the member has joined.
    pub(crate) cluster_id: String,
    /// Whether removing a member requires a drain, which a command can only follow through the admin API.
    pub(crate) has_data_groups: bool,
    /// Whether the responding port is the admin port.
    pub(crate) is_admin_port: bool,
    /// `None` if the admin port is off.
    pub(crate) admin_port: Option<u16>,
    /// `None` if the admin port listens on the address that the client has connected to.
    pub(crate) admin_ip: Option<IpAddr>,
}

/// The body of a change that has no parameters.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Empty {}

/// The name of the cluster or of a source. A cluster without a name has the empty one.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Name {
    pub(crate) name: String,
}

/// A request to resume a stopped source.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ResumeSource {
    pub(crate) name: String,
    /// Skip the calls that another cluster applied and this one is missing.
    #[serde(default)]
    pub(crate) skip: bool,
}

/// The progress of a rolling upgrade.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Upgrade {
    pub(crate) cluster_version: u32,
    /// The members that have started.
    pub(crate) members: Vec<MemberRelease>,
    /// The names of the members that do not support the newest version of any member.
    pub(crate) behind: Vec<String>,
    /// The names of the members that the serving member is not connected to.
    pub(crate) unreachable: Vec<String>,
}

/// The binary that a member last started with.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct MemberRelease {
    pub(crate) name: String,
    pub(crate) release: String,
    /// The newest cluster version that the release supports.
    pub(crate) cluster_version_max: u32,
}

impl Upgrade {
    /// Returns the version that finishing the upgrade would set.
    pub(crate) fn newest_version(&self) -> u32 {
        self.members.iter().map(|member| member.cluster_version_max).fold(self.cluster_version, u32::max)
    }
}

/// Adds data groups until there are `data_groups`. It is idempotent.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct GrowGroups {
    pub(crate) data_groups: u32,
}

/// Changes the throttle of replica moves. A missing field keeps its value.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SetThrottle {
    pub(crate) bytes_per_s: Option<u64>,
    pub(crate) is_paused: Option<bool>,
}

/// Begins to move a group.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MoveGroup {
    pub(crate) group: u32,
    /// The names of all its voters after the move. The first is the preferred leader.
    pub(crate) to: Vec<String>,
}

/// Recovers a data group after a permanent loss of quorum.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RecoverGroup {
    pub(crate) group: u32,
    /// Must be true. It confirms that the data of the stopped voters is lost.
    #[serde(default)]
    pub(crate) force: bool,
    /// Whether to continue without the group's records and cache keys if no voter is left.
    #[serde(default)]
    pub(crate) allow_empty: bool,
    /// The name of the member whose replica continues, if several are left.
    pub(crate) from: Option<String>,
}

/// The result of [`RecoverGroup`]. Members appear by name.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Recovered {
    /// The member on which the group continues.
    pub(crate) survivor: String,
    /// The voters before the recovery, as far as they are still members.
    pub(crate) former_voters: Vec<String>,
}

/// Selects the member whose removal starts or is cancelled.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SelectMember {
    /// A name, or an ID in hexadecimal. With the prefix `0x` it is always an ID.
    pub(crate) member: String,
}

/// A removal that the cluster has accepted.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Removal {
    /// The member's ID, as in the list of groups.
    pub(crate) id: String,
    /// Whether the removal is already complete. Otherwise it completes when the member disappears from the list of
    /// groups.
    pub(crate) is_removed: bool,
}

/// The cache's slot map.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Slots {
    pub(crate) ranges: Vec<SlotRange>,
    /// The move in progress, then the pending moves.
    pub(crate) moves: Vec<SlotMove>,
    /// The sharded database. It is absent while all slots are in group 0, and are to stay there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) database: Option<u8>,
    /// Whether more than one group has slots once all moves have ended.
    pub(crate) is_spread: bool,
    /// Why the first of the moves cannot proceed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) blocked_reason: Option<String>,
    /// Only in the response to a change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) plan: Option<SlotPlan>,
}

/// What a change of the slot map does, from the map that is in effect to the one at the end of all moves.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct SlotPlan {
    /// The database whose slots move.
    pub(crate) database: u8,
    /// The number of slots that move.
    pub(crate) slots: u64,
    /// The number of data groups that are added first.
    pub(crate) new_groups: u32,
    pub(crate) before: SlotHolders,
    pub(crate) after: SlotHolders,
    pub(crate) members: Vec<MemberKeys>,
    /// Whether the groups that get slots are unevenly placed. The cluster then moves some of their replicas, which
    /// `members` does not show.
    pub(crate) is_uneven: bool,
    pub(crate) cross_slot: CrossSlotRequests,
}

/// The groups that have slots.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct SlotHolders {
    pub(crate) groups: Vec<u32>,
    /// The number of members that store any of them.
    pub(crate) members: usize,
    /// How many members can fail, whichever they are, while each of the groups keeps a quorum.
    pub(crate) failures_tolerated: usize,
}

/// The cache keys on one member. The later numbers are estimates.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct MemberKeys {
    pub(crate) name: String,
    pub(crate) keys_before: u64,
    pub(crate) keys_after: u64,
    pub(crate) memory_bytes_before: u64,
    pub(crate) memory_bytes_after: u64,
}

/// The requests that get `CROSSSLOT` if the cluster port's database is sharded. Each member counts them from its start.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct CrossSlotRequests {
    pub(crate) requests: u64,
    /// Some kinds of them, mostly as the names of their commands.
    pub(crate) examples: Vec<String>,
    /// The last start of a member that has responded, as Unix time in ms.
    pub(crate) since_ms: u64,
    /// The names of the members that have not responded.
    pub(crate) unreachable: Vec<String>,
}

/// Begins to spread the slots over data groups, or to gather them in group 0.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ArrangeSlots {
    /// The number of groups that a spread uses. The default is one for each member, and at least three.
    #[serde(default)]
    pub(crate) groups: Option<u32>,
    /// The database to shard. It is required unless one is sharded already.
    #[serde(default)]
    pub(crate) database: Option<u8>,
    /// Shards the database even if it has seen requests that would then fail, or a member does not respond.
    #[serde(default)]
    pub(crate) force: bool,
    /// Responds with the plan or the rejection, but changes nothing.
    #[serde(default)]
    pub(crate) dry_run: bool,
}

/// Consecutive slots of one group.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct SlotRange {
    /// Such as `0-4095`.
    pub(crate) slots: String,
    pub(crate) count: u64,
    pub(crate) group: u32,
    /// The name of the group's leader, if it has one.
    pub(crate) leader: Option<String>,
}

/// Consecutive slots migrating to `group`.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct SlotMove {
    /// `moving` or `waiting`.
    pub(crate) state: String,
    /// Such as `0-4095`.
    pub(crate) slots: String,
    pub(crate) count: u64,
    pub(crate) group: u32,
}

/// Begins to move the slots from `first` to `last`, both included, to the group `to`.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MoveSlots {
    pub(crate) first: u16,
    pub(crate) last: u16,
    pub(crate) to: u32,
    /// As in [`ArrangeSlots`].
    #[serde(default)]
    pub(crate) database: Option<u8>,
    /// As in [`ArrangeSlots`].
    #[serde(default)]
    pub(crate) force: bool,
    /// As in [`ArrangeSlots`].
    #[serde(default)]
    pub(crate) dry_run: bool,
}

/// The state of one SQL source. The last four fields are `None` if its database does not respond.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct SourceStatus {
    pub(crate) name: String,
    /// `running`, `starting`, `waiting`, `stopped` or `removed`.
    pub(crate) state: String,
    /// Why the source waits or has stopped.
    pub(crate) reason: Option<String>,
    /// The number of SQL transactions that have taken effect.
    pub(crate) applied: u64,
    /// The number of committed SQL transactions not yet applied.
    pub(crate) backlog: Option<u64>,
    /// The age of the oldest pending transaction.
    pub(crate) oldest_ms: Option<u64>,
    /// The number of transactions in the database's table of rejections.
    pub(crate) rejected: Option<u64>,
    /// Why the cache keys of a tracked table are not invalidated, if there is such a table.
    pub(crate) tracking_failure: Option<String>,
}

/// The result of retrying a source's rejected transactions.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Retried {
    /// The number of requeued transactions.
    pub(crate) transactions: u64,
}
