//! The member's errors: why a call is rejected, why a state cannot be read, and why the member stops.

use std::sync::Arc;

use triune_consensus::session::SessionRowError;
use triune_storage::StoreError;
use triune_transport::GroupId;

use crate::value::{Message, Value};
use crate::version::ClusterVersion;

/// Why a group's state cannot be read. Unless a variant says otherwise, the member's disk must be replaced.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum StateError {
    /// Restart the member if the cause is not corruption.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A store cannot decode its rows, for this reason.
    #[error("{0}")]
    Invalid(String),
    #[error("a session row is corrupt: {0}")]
    Sessions(#[from] SessionRowError),
    #[error("cannot decode the row with key \"{}\"", key.escape_ascii())]
    Corrupt { key: Vec<u8> },
    /// Start the newer version that wrote the state.
    #[error(
        "the data has cluster version {found}, but this binary understands only up to {known}; upgrade this member"
    )]
    Newer { found: u32, known: u32 },
    /// Start the build that wrote the state.
    #[error(transparent)]
    Older(#[from] OlderFormat),
}

/// A data directory or a snapshot has a format from before [`ClusterVersion::OLDEST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data was written by an earlier build of Triune, in a format that this build cannot read; it was not changed. \
    Run `triune backup` with 0.4.0 and `triune restore` with this build, or start with an empty data directory"
)]
pub struct OlderFormat;

impl OlderFormat {
    /// Fails if this binary does not read data of this `format`, which is a cluster version.
    pub(crate) fn check(format: u32) -> Result<(), Self> {
        if format < ClusterVersion::OLDEST.0.into() { Err(Self) } else { Ok(()) }
    }
}

impl StateError {
    /// Creates [`Self::Invalid`] from a store's own error and its causes.
    pub fn invalid(error: impl std::error::Error) -> Self {
        Self::Invalid(with_causes(&error))
    }
}

/// A data directory was created with different stores than this binary has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data directory was first started with {difference} stores than this binary has. The stores of a cluster \
     cannot change; use a binary with all of its stores, or an empty directory"
)]
pub struct StoresMismatch {
    difference: &'static str,
}

impl StoresMismatch {
    /// Compares the store IDs that a directory has `recorded` with this binary's `own`.
    pub(crate) fn check(recorded: &[u32], own: &[u32]) -> Result<(), Self> {
        if own == recorded {
            return Ok(());
        }
        let difference = if own.iter().all(|id| recorded.contains(id)) { "more" } else { "fewer or other" };
        Err(Self { difference })
    }
}

/// An application error, which the member only propagates.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Formats an error as `error: cause: cause`.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |error| error.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Why a member must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Fatal {
    /// The log or the store failed. Start again from disk.
    #[error("storage failed")]
    Storage,
    /// The state file is corrupt. Move it aside and start again with the same log and disk ID.
    #[error("the state of group {0} is corrupt")]
    Corrupt(GroupId),
    /// The log may have lost a vote or an acknowledged entry. Move all data aside and rejoin with a new disk ID.
    #[error("the log of group {0} is inconsistent or has lost writes")]
    LogLost(GroupId),
    /// The log is corrupt, and the others have no quorum to repair it or to replace the disk. Keep the data.
    #[error("the log of group {0} is corrupt")]
    Faulty(GroupId),
    /// Restart with the cluster's protocols.
    #[error("this cluster uses {cluster}, not {mine}; start this member with --protocol {cluster}")]
    Protocols { mine: String, cluster: String },
    /// The log holds an operation this version does not know.
    #[error(
        "entry {index} of group {group} has operation {op}, which this version does not know: upgrade this member, or \
         run a program that has all stores of the cluster"
    )]
    UnknownOperation { group: GroupId, index: u64, op: u32 },
    /// Start a newer binary on the same data.
    #[error("the cluster has version {cluster}, but this binary understands only up to {mine}; upgrade this member")]
    TooOld { mine: ClusterVersion, cluster: ClusterVersion },
    /// A standby was promoted. The data is intact, but the cluster must not serve alongside its successor.
    #[error(
        "a standby has taken over from this cluster. To go back, empty the data directory and start with --standby. To \
        use this data anyway, run `triune recover --force-new-cluster`"
    )]
    Fenced,
    /// This member's disk was replaced.
    #[error("this member's disk was replaced; its directory cannot be reused")]
    Replaced,
    /// This member was removed, and its directory must never start again. Waiting and later calls get
    /// [`RequestError::Stopped`] or [`RequestError::Ended`].
    #[error("this member was removed from the cluster; its directory cannot be reused")]
    Removed,
}

impl Fatal {
    pub(crate) const fn of_store(error: &StoreError, group: GroupId) -> Self {
        if matches!(error, StoreError::Corrupt { .. }) { Self::Corrupt(group) } else { Self::Storage }
    }

    /// Logs the reason. A removal is not an error.
    pub(crate) fn log(&self) {
        match self {
            Self::Removed => tracing::info!(fatal = %self, "the member is stopping"),
            _ => tracing::error!(fatal = %self, "the member is stopping"),
        }
    }
}

/// Why a call failed. Each API maps it to the error of its protocol.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum RequestError {
    /// The request breaks a rule of its store. See [`RequestError::as_own`].
    #[error(transparent)]
    Own(Box<OwnError>),
    /// The caller lacks a permission, or a change of users or roles is not possible.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// The caller lacks permission to do this, such as `write the key "a"`. Nothing was changed.
    ///
    /// etcd's clients compare the text, so its own calls report this like [`AuthError::PermissionDenied`].
    #[error("permission denied: the user may not {0}")]
    Denied(Box<str>),
    /// There is no leader, and the client does not want to wait.
    #[error("no leader")]
    NoLeader,
    /// Only the leader serves this call. Retry there.
    #[error("not leader")]
    NotLeader,
    /// A later request of the same client may have been applied first, so this one was not. Retry if it still matters.
    #[error("the request was delayed, and a later one may have overtaken it")]
    Late,
    /// Too many requests wait here; this one was never proposed. Retry later.
    #[error("too many requests")]
    Busy,
    /// The store was not defragmented, for this reason. No data is lost; remove the cause and retry.
    #[error("cannot defragment: {0}")]
    Defragment(Box<str>),
    /// A quota is reached, or too many disks are full.
    #[error("no space")]
    NoSpace,
    /// A member that would apply this write is [short of memory](crate::limits::memory). Nothing was changed; delete data and
    /// retry.
    #[error("a member is near its memory budget; delete data, or raise --memory-budget")]
    NoMemory,
    /// The state is corrupt; nothing is written until the alarm is cleared.
    #[error("corrupt")]
    Corrupt,
    /// The request timed out: the outcome is unknown.
    #[error("timed out: outcome unknown")]
    TimedOut,
    /// The request timed out before the write could be sent to a leader. It has no effect, so a retry is safe.
    #[error("timed out waiting for a leader")]
    NeverProposed,
    /// The entry reached this member inside a snapshot, or the member is stopping: the outcome is unknown.
    #[error("outcome unknown")]
    Unknown,
    /// Split the request, or raise the limit.
    #[error("request is too large: {bytes} > {bytes_max} bytes")]
    TooLarge { bytes: usize, bytes_max: usize },
    /// The transfer's target is not a voter, or did not take over in time.
    #[error("bad leader transferee")]
    BadTransferee,
    /// The transfer did not finish in time.
    #[error("leader transfer timed out")]
    TransferTimedOut,
    /// No member has this ID or name.
    #[error("member not found")]
    MemberNotFound,
    /// The member's current or incoming disk is still in use. Stop its process and retry.
    #[error("member {name} is still running with another disk ID: stop it before its disk is replaced")]
    StillHere { name: String },
    /// Another replacement was committed first, and nothing was changed. Retry if this disk is still in use.
    #[error("the disk of member {name} was replaced concurrently; retry")]
    Overtaken { name: String },
    /// A member with this ID, name or disk already exists.
    #[error("the member already exists; choose another name, or remove it first")]
    MemberExists,
    /// Another member has this peer address.
    #[error("another member has this peer address: give each member its own")]
    PeerUrlExists,
    /// The peer address is malformed.
    #[error("the peer address must be one host:port")]
    BadPeerUrl,
    /// Promote or remove a learner first.
    #[error("a cluster has at most {max} learners; promote or remove one first")]
    TooManyLearners { max: usize },
    /// Remove a voter first.
    #[error("a cluster has at most {max} voters; remove one first")]
    TooManyVoters { max: usize },
    /// Only a learner can be promoted.
    #[error("can only promote a learner member")]
    NotLearner,
    /// The learner has not started, or not caught up: retry when it has.
    #[error("can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// The change would leave a cluster that cannot serve: too few members have started.
    #[error("too few started members would remain")]
    NotEnoughStarted,
    /// Too few reachable voters would remain for a quorum. Start or remove the stopped ones first.
    #[error("unhealthy cluster: too few running voters would remain")]
    Unhealthy,
    /// A member must be added before it joins.
    #[error("no member was added with this peer address: run `triune member add` first")]
    NotAdded,
    /// A disk ID that was removed or replaced is never accepted again.
    ///
    /// The message is part of the join protocol: a member recognizes its removal by it, also across releases.
    #[error("this disk was removed from the cluster: start with an empty data directory")]
    DiskIsGone,
    /// The member is shutting down, or was removed; this call was not executed.
    #[error("stopped")]
    Stopped,
    /// The member was removed while the call was in progress: the outcome is unknown.
    #[error("stopped: outcome unknown")]
    Ended,
    /// No group can have this number.
    #[error("there is no group {0}")]
    NoSuchGroup(GroupId),
    /// This member has no usable replica of the data group. Nothing was changed; call one of the group's voters.
    #[error("this member does not host group {0}")]
    NotHosted(GroupId),
    /// A store can never accept this request, or an operator must act first. Nothing was changed.
    #[error("{0}")]
    Invalid(Box<str>),
    /// A store has reached one of its limits. Nothing was changed; retry when usage has dropped.
    #[error("{0}")]
    Exhausted(Box<str>),
    /// The key addresses another store, and the request cannot be passed on to it.
    #[error(
        "keys under {prefix} are reserved for {store}; watches, nested transactions and KV commands cannot use them"
    )]
    Reserved { store: &'static str, prefix: &'static str },
}

/// Why a login, an access or a change of the user table failed. The messages are etcd's, and its clients compare them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum AuthError {
    /// The client has not logged in, or a new user has no name.
    #[error("user name is empty")]
    UserEmpty,
    #[error("authentication failed, invalid user ID or password")]
    Failed,
    /// The login has expired or is invalid. Log in again.
    #[error("invalid auth token")]
    InvalidToken,
    #[error("permission denied")]
    PermissionDenied,
    #[error("authentication is not enabled")]
    NotEnabled,
    #[error("root user does not exist")]
    NoRootUser,
    #[error("root user does not have root role")]
    NoRootRole,
    #[error("user name already exists")]
    UserExists,
    #[error("user name not found")]
    UserNotFound,
    #[error("role name is empty")]
    RoleEmpty,
    #[error("role name already exists")]
    RoleExists,
    #[error("role name not found")]
    RoleNotFound,
    #[error("role is not granted to the user")]
    RoleNotGranted,
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    /// The change would lock `root` out, or a permission is malformed.
    #[error("invalid auth management")]
    InvalidChange,
    /// The record was changed concurrently. Read it again and retry.
    #[error("revision of auth store is old")]
    Conflict,
    /// The member has not heard from a leader since it started, so its table may be old. Try another member.
    #[error("no leader")]
    NotReady,
    /// A token of an OpenID Connect issuer was rejected.
    #[error(transparent)]
    Token(#[from] TokenError),
}

/// Why a token of an OpenID Connect issuer was rejected. No message contains any part of the token. Unless a variant
/// says otherwise, the client needs another token, or the member other settings.
///
/// A message states what was found and what is expected. It quotes a token only if its signature is valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum TokenError {
    #[error("single sign-on is off; the member has no oidc.issuer")]
    NotEnabled,
    #[error("the token is larger than 48 KiB")]
    TooLarge,
    #[error("the token is not a well-formed JWT")]
    Malformed,
    #[error("the token names no supported algorithm with a public key, or one that does not match its key")]
    Algorithm,
    #[error("the token is signed with an unknown key")]
    UnknownKey,
    /// Retry, or try another member.
    #[error("the member cannot load the issuer's keys; see its log")]
    KeysUnavailable,
    #[error("the token's signature is invalid")]
    Signature,
    #[error("the token is from another issuer: {0}")]
    Issuer(Box<str>),
    #[error("the token is for another audience: {0}")]
    Audience(Box<str>),
    #[error("the token is not a bearer token: {0}")]
    NotBearer(Box<str>),
    #[error("the token has no expiration time")]
    NoExpiry,
    #[error("the token has expired")]
    Expired,
    #[error("the token is not valid yet; check the clocks")]
    NotYetValid,
    #[error("the token has no usable subject: {0}; check oidc.subject_claim")]
    Subject(Box<str>),
    #[error("the token's subject has no role, or is disabled: {0}")]
    NoPermission(Box<str>),
}

impl RequestError {
    /// Whether a write that ended with this rejection may still take effect, or may have already.
    pub const fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::TimedOut | Self::Unknown | Self::Ended)
    }

    /// Rejects a call with an error of a store's own type.
    pub fn own(error: impl Message + Eq + std::error::Error) -> Self {
        Self::Own(Box::new(OwnError { text: error.to_string(), value: Value::new(error) }))
    }

    /// Creates [`Self::Denied`] from an action such as `read the key`, and the start of its object's name.
    pub fn denied(action: &str, name: &[u8]) -> Self {
        // The text may travel in an HTTP/2 header, whose size clients limit.
        Self::Denied(format!("{action} \"{}\"", name.get(..256).unwrap_or(name).escape_ascii()).into())
    }

    /// Returns the error that was passed to [`Self::own`], if it has this type.
    pub fn as_own<E: Message>(&self) -> Option<&E> {
        if let Self::Own(error) = self { error.value.get() } else { None }
    }
}

/// An error of a type that one store defines. See [`RequestError::own`].
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{text}")]
pub struct OwnError {
    text: String,
    value: Value,
}

impl Eq for OwnError {}

/// The error of a plain store, as an [`OwnError`].
#[derive(Clone, Debug, thiserror::Error)]
#[error("the store {store} rejected the request: {reason}")]
pub(crate) struct Veto {
    store: &'static str,
    pub(crate) reason: Arc<dyn std::error::Error + Send + Sync>,
}

impl Veto {
    pub(crate) fn new(store: &'static str, reason: BoxError) -> Self {
        Self { store, reason: reason.into() }
    }
}

/// Compares the messages, so that a store's error type need not be comparable.
impl PartialEq for Veto {
    fn eq(&self, other: &Self) -> bool {
        self.store == other.store && self.reason.to_string() == other.reason.to_string()
    }
}

impl Eq for Veto {}
