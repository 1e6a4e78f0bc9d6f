//! The messages about Lua scripts between the member that has the client and the leader, which runs the scripts.
//!
//! The client's member sends a job with a `Context`. The leader runs the waiting jobs together on another thread, as one
//! round. Each job's reply carries a `Report`. A `ScriptNotification` goes to all members, outside any job.
//!
//! A job's writes go through the log. The same log entry stores a receipt, a hidden key with the job's reply. A
//! job that is resent after an election finds its receipt, and does not run twice.

use bytes::Bytes;
use prost::Message;

use crate::Command;
use crate::model::acl::{Denial, PackedRules};
use crate::model::error::printable;

/// What the leader must know about the client of a job with scripts.
///
/// The client's member leaves `rejected`, `rejection` and `runs_alone` unset. The leader sets them in its own copy
/// before it runs the job again. They never travel back.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Context {
    /// The ACL rules for the commands that the scripts call. `None` if the user may do everything.
    #[prost(message, optional, tag = "1")]
    pub(crate) rules: Option<PackedRules>,
    /// Whether the client uses the port for Redis Cluster. Scripts then follow the rules of that mode.
    #[prost(bool, tag = "2")]
    pub(crate) is_cluster: bool,
    /// Whether `sources` is filled in. The first attempt leaves it empty, and the leader requests them if it is missing
    /// a script.
    #[prost(bool, tag = "3")]
    pub(crate) has_sources: bool,
    /// The sources of the scripts that the job names, as far as the client's member knows them.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub(crate) sources: Vec<Bytes>,
    /// The key of the connection's receipt. It consists of the member's ID, its random seed and the connection's ID, so
    /// no other connection ever has it.
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) receipt_key: Bytes,
    /// The sequence number of the job: the same in all attempts, and higher for the connection's next job. A receipt
    /// with at least this number shows that the job has committed.
    #[prost(uint64, tag = "6")]
    pub(crate) serial: u64,
    /// The time of the first attempt in Unix milliseconds, if an earlier attempt may have committed or may still do so.
    /// The leader then stores a receipt even if the job writes nothing, which fences that attempt. If the time is so old
    /// that a receipt may have expired, the leader responds that the outcome is unknown.
    #[prost(uint64, optional, tag = "7")]
    pub(crate) in_doubt_since_ms: Option<u64>,
    /// The index in the batch of a command that was killed or exceeded a limit. When the job runs again, that command
    /// gets `rejection` instead of running. A `MULTI` is rejected as a whole.
    #[prost(uint64, optional, tag = "8")]
    pub(crate) rejected: Option<u64>,
    /// The error text for the command at `rejected`.
    #[prost(bytes = "vec", tag = "9")]
    pub(crate) rejection: Vec<u8>,
    /// Whether the client's member has a `MONITOR` client, and so needs `Report::monitored`.
    #[prost(bool, tag = "10")]
    pub(crate) is_monitored: bool,
    /// Whether `CLIENT PAUSE WRITE` is active. Only the leader knows the flags of all scripts and functions.
    #[prost(bool, tag = "11")]
    pub(crate) is_paused: bool,
    /// Whether the job must have a round of its own. The leader sets this when the log rejects a round of several jobs,
    /// as on a full disk. Alone, a job that only reads or deletes can still succeed.
    #[prost(bool, tag = "12")]
    pub(crate) runs_alone: bool,
    /// Whether the leader built the job from a transaction across stores or groups.
    #[prost(bool, tag = "14")]
    pub(crate) is_transaction: bool,
}

/// A leader's broadcast to all members. The default means that no script is busy.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ScriptNotification {
    /// The `BUSY` error that members return for other commands while a script runs too long. The leader repeats the
    /// notification every 100 ms, and a member drops it after a second of silence.
    #[prost(string, optional, tag = "1")]
    pub(crate) busy: Option<String>,
    /// The member that sent the busy script's job.
    #[prost(uint64, tag = "2")]
    pub(crate) node: u64,
    /// The number of that job at its member.
    #[prost(uint64, tag = "3")]
    pub(crate) call: u64,
    /// Whether `SCRIPT FLUSH` has run.
    #[prost(bool, tag = "4")]
    pub(crate) flushed: bool,
    /// The sources that `SCRIPT LOAD` has added, after any flush.
    #[prost(bytes = "bytes", repeated, tag = "5")]
    pub(crate) loaded: Vec<Bytes>,
}

/// What a job's scripts have done, for `INFO`, `ACL LOG` and `MONITOR` at the client's member.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Report {
    #[prost(message, repeated, tag = "1")]
    pub(crate) tallies: Vec<CallStats>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) denied: Vec<Denied>,
    /// The commands that the scripts have called, for `MONITOR`. Each is one byte for its database, followed by its
    /// request in RESP. No further command is added after 1 MiB.
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) monitored: Vec<u8>,
    /// How long the job ran at the leader, without its waits for a round and for the commit.
    #[prost(uint64, tag = "4")]
    pub(crate) run_nanos: u64,
    /// The scripts on the standalone port that declared keys of at most one slot, and used a key outside it.
    #[prost(uint64, tag = "5")]
    pub(crate) cross_slot_scripts: u64,
}

/// The calls of one command that had the same outcome.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct CallStats {
    /// The name of the command. Empty for an unknown command.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) name: Bytes,
    /// The first word of the error, or empty.
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) code: Vec<u8>,
    /// False if the calls were rejected before they ran.
    #[prost(bool, tag = "3")]
    pub(crate) has_run: bool,
    #[prost(uint64, tag = "4")]
    pub(crate) calls: u64,
    /// The total duration of the calls.
    #[prost(uint64, tag = "5")]
    pub(crate) nanos: u64,
    /// How many of `calls` failed with an error that the script then returned as its own reply. The member counts such
    /// an error with the script's reply, and must not count it twice.
    #[prost(uint64, tag = "6")]
    pub(crate) returned: u64,
}

/// A command that the user may not run.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Denied {
    #[prost(string, tag = "1")]
    pub(crate) reason: String,
    #[prost(string, tag = "2")]
    pub(crate) object: String,
}

impl Denied {
    pub(crate) fn new(command: &Command, denial: Denial<'_>) -> Self {
        let (reason, object) = match denial {
            Denial::Command | Denial::SortOption(_) => ("command", command.name.to_owned()),
            Denial::Key(_, key) => ("key", printable(key)),
            Denial::Channel(_, channel) => ("channel", printable(channel)),
        };
        Self { reason: reason.into(), object }
    }
}

/// The scripts that a command names by their SHA-1.
pub(crate) fn named_scripts<'a, 'b>(name: &str, args: &'b [&'a [u8]]) -> &'b [&'a [u8]] {
    match (name, args) {
        ("evalsha" | "evalsha_ro", [_, sha, ..]) => std::slice::from_ref(sha),
        ("script|exists", [_, _, shas @ ..]) => shas,
        _ => &[],
    }
}
