//! The types that the parts of a [`Server`](crate::api::server::Server) share. They have no state and make no decisions.
//!
//! `settings` and `shell` contain the types that the shell sees. The others travel over the links between
//! members.

mod forwarding;
#[cfg(test)]
mod golden;
mod pubsub;
mod scripts;
mod settings;
mod shell;
mod tracking;
mod txn_calls;
mod wire;

use triune_transport::{GroupId, Nanos};

pub(crate) use self::forwarding::{ReadyKeys, Request, Response, Usage};
pub(crate) use self::pubsub::{Boundary, BoundaryKind, Interest, Kind, Topic, describe_topics, matching, publications};
pub(crate) use self::scripts::{CallStats, Context, Denied, Report, ScriptNotification, named_scripts};
#[cfg(feature = "testing")]
pub use self::settings::Tuning;
pub(crate) use self::settings::{CLIENT_BYTES_MIN, reply_bytes_max};
pub use self::settings::{Capacities, ProcessUsage, Settings};
pub(crate) use self::shell::Departure;
pub use self::shell::{
    Client, ClientKind, Clock, CommitRequest, ConnectionId, Counters, DurableRequest, DurableResult, Flow, Lease,
    Leases, Member, MemoryUsage, Mode, Reading, UserRequest, UserResult,
};
pub(crate) use self::tracking::{Changes, TrackerId};
pub use self::txn_calls::TxnCall;
#[cfg(feature = "testing")]
pub use self::txn_calls::TxnResult;
pub(crate) use self::wire::{
    Action, ClientListQuery, ClientListResponse, ConfigUpdate, Envelope, Job, Reply, Status, ToClients, ToLeader,
    for_each_command,
};
pub(crate) use crate::model::publication::{Publication, PublicationKind};
pub(crate) use crate::store::txn::TxnId;

/// Group 0. It handles users, cross-store transactions, and commands without keys.
pub(crate) const FIRST_GROUP: GroupId = GroupId(0);
/// The interval of housekeeping, as with Redis' default `hz`.
pub(crate) const TICK: Nanos = Nanos::from_millis(100);
/// A connection or a job runs no further command once it has produced this much unsent output.
pub(crate) const OUTPUT_PAUSE_BYTES: usize = 64 << 10;
/// The silence after which the other end of a link is presumed unreachable.
pub(crate) const SUSPECT_AFTER: Nanos = Nanos::from_secs(1);
/// The silence after which a link times out, and the leader frees what it keeps for the member.
pub(crate) const CLOSE_AFTER: Nanos = Nanos::from_secs(15);
/// How long a write that may have run waits for a silent leader, or for a new one, before its connection is closed.
pub(crate) const DOUBT_WAIT: Nanos = Nanos::from_secs(10);
/// Above this backlog in a link, large jobs wait at their member, and all of that member's jobs wait at the leader.
pub(crate) const LINK_BYTES_MAX: usize = 4 << 20;
