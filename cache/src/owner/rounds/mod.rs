//! Scripts and functions in the server.
//!
//! ```text
//! API  ─ job ─▶ owner ─ Effect::Scripts ─▶ a round, on another thread ─ Input::Scripts ─▶ owner ─▶ replies
//!                         memory class: the lent keyspace                                   └─▶ log ─┘
//!                         durable class: copies of keys                                     (durable class)
//! ```
//!
//! A batch with a script goes to the owner in both classes. Lua cannot pause, so the owner passes the waiting batches
//! to another thread as one *round*, and stays free to answer `BUSY` and `SCRIPT KILL`.
//!
//! 1. An owner has one round at a time, and starts a durable one only after the last has committed or failed.
//! 2. A durable round changes nothing and reveals nothing until its commit. If that fails, the round runs again.
//! 3. The commit stores a *receipt* with the reply of each job that has written. A job that is sent again after a
//!    change of owner finds it. The receipt is one of the keys that the round has read, so only one attempt can commit.
//! 4. No script runs in a member's turn or holds up the log.
//!
//! Read `api/scripts`, `owner/scripts`, `round` and `workspace` first.

#[path = "../../api/scripts.rs"]
mod door;
mod functions;
mod receipts;
mod report;
mod round;
mod session;
mod workspace;

use bytes::Bytes;
use prost::Message;
use triune_transport::GroupId;

pub(super) use self::door::{Attempts, KnownScripts};
pub(super) use self::functions::write_stats;
pub(super) use self::report::{Denied, Report, Tally};
pub use self::round::Round;
pub(super) use self::round::{Engine, Task};
pub(super) use self::session::Store;
pub(super) use self::workspace::Failure;
use super::{Clock, DurableRequest, DurableResult, Mode};
use crate::Protocol;
use crate::acl::PackedRules;

/// What a [`Round`] needs from the embedder. The methods block until they have the result.
pub trait ScriptHost: Clock {
    /// Carries out a request as for [`Effect::Durable`](super::Effect::Durable).
    fn durable(&mut self, group: GroupId, request: DurableRequest) -> DurableResult;
    /// Returns the result of [`Server::answer`](super::Server::answer), or nothing if the server has stopped.
    fn ask(&mut self, question: Question) -> Vec<u8>;
    /// Writes a line of `redis.log`. The level is from 0 (debug) to 3 (warning).
    fn log(&mut self, level: u8, line: &str);
}

/// A script's command that only the server can answer, such as `INFO`.
#[derive(Debug)]
pub struct Question {
    group: GroupId,
    mode: Mode,
    protocol: Protocol,
    args: Vec<Vec<u8>>,
}

/// What the owner must know about the client of a job with scripts.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Context {
    /// `None` if the user may do everything.
    #[prost(message, optional, tag = "1")]
    rules: Option<PackedRules>,
    #[prost(bool, tag = "2")]
    is_cluster: bool,
    /// The owner has asked for `sources`.
    #[prost(bool, tag = "3")]
    has_sources: bool,
    /// Those of the named scripts that the client's member knows.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    sources: Vec<Bytes>,
    /// Names the connection among all that the cluster ever had.
    #[prost(bytes = "bytes", tag = "5")]
    receipt_key: Bytes,
    /// The same for all attempts at a command, and higher for the next command.
    #[prost(uint64, tag = "6")]
    serial: u64,
    /// If an earlier attempt may have committed or may still do so: the time of the first, in ms since 1970.
    #[prost(uint64, optional, tag = "7")]
    in_doubt_since_ms: Option<u64>,
    /// Set by the owner: the command at this position was killed or exceeded a limit. It gets `rejection` from now on.
    #[prost(uint64, optional, tag = "8")]
    rejected: Option<u64>,
    #[prost(bytes = "vec", tag = "9")]
    rejection: Vec<u8>,
    #[prost(bool, tag = "10")]
    is_monitored: bool,
    /// `CLIENT PAUSE WRITE` is active. Only the owner knows the flags of all scripts and functions.
    #[prost(bool, tag = "11")]
    is_paused: bool,
    /// It may differ from the class of the selected database: `FUNCTION LOAD` is durable in any.
    #[prost(bool, tag = "13")]
    pub(super) is_durable: bool,
    /// Set by the owner: the log has refused the job's round, perhaps because of another job.
    #[prost(bool, tag = "12")]
    pub(super) runs_alone: bool,
}

/// What an owner tells all members. The default means that no script is busy.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Notice {
    /// The error for other commands. It is repeated at every tick.
    #[prost(string, optional, tag = "1")]
    pub(super) busy: Option<String>,
    /// The member and the call that the busy script belongs to.
    #[prost(uint64, tag = "2")]
    pub(super) node: u64,
    #[prost(uint64, tag = "3")]
    pub(super) call: u64,
    /// `SCRIPT FLUSH` has run.
    #[prost(bool, tag = "4")]
    pub(super) flushed: bool,
    /// The sources of `SCRIPT LOAD` since then.
    #[prost(bytes = "bytes", repeated, tag = "5")]
    pub(super) loaded: Vec<Bytes>,
}

/// The scripts that a command names by their SHA-1.
fn named_scripts<'a, 'b>(name: &str, args: &'b [&'a [u8]]) -> &'b [&'a [u8]] {
    match (name, args) {
        ("evalsha" | "evalsha_ro", [_, sha, ..]) => std::slice::from_ref(sha),
        ("script|exists", [_, _, shas @ ..]) => shas,
        _ => &[],
    }
}

// Clients cannot select the first databases of a durable keyspace, because those numbers belong to the memory class.
const CATALOG_KEY: &[u8] = b"functions";
