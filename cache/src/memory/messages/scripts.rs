//! What the client's member and the owner tell each other about scripts.

use bytes::Bytes;
use prost::Message;

use crate::Command;
use crate::model::acl::{Denial, PackedRules};
use crate::model::error::printable;

/// What the owner must know about the client of a job with scripts.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Context {
    /// `None` if the user may do everything.
    #[prost(message, optional, tag = "1")]
    pub(crate) rules: Option<PackedRules>,
    #[prost(bool, tag = "2")]
    pub(crate) is_cluster: bool,
    /// Whether `sources` is filled in, because the owner has asked for them.
    #[prost(bool, tag = "3")]
    pub(crate) has_sources: bool,
    /// The sources of the scripts that the job names, as far as the client's member knows them.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub(crate) sources: Vec<Bytes>,
    /// Names the connection among all that the cluster ever had.
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) receipt_key: Bytes,
    /// The same for all attempts at a command, and higher for the next command.
    #[prost(uint64, tag = "6")]
    pub(crate) serial: u64,
    /// If an earlier attempt may have committed or may still do so: the time of the first, in ms since 1970.
    #[prost(uint64, optional, tag = "7")]
    pub(crate) in_doubt_since_ms: Option<u64>,
    /// Set by the owner: the command at this position was killed or exceeded a limit. It gets `rejection` from now on.
    #[prost(uint64, optional, tag = "8")]
    pub(crate) rejected: Option<u64>,
    #[prost(bytes = "vec", tag = "9")]
    pub(crate) rejection: Vec<u8>,
    #[prost(bool, tag = "10")]
    pub(crate) is_monitored: bool,
    /// Whether `CLIENT PAUSE WRITE` is active. Only the owner knows the flags of all scripts and functions.
    #[prost(bool, tag = "11")]
    pub(crate) is_paused: bool,
    /// Whether the job is durable. This may differ from the selected database: `FUNCTION LOAD` is durable in any.
    #[prost(bool, tag = "13")]
    pub(crate) is_durable: bool,
    /// Set by the owner: the log has refused the job's round, perhaps because of another job.
    #[prost(bool, tag = "12")]
    pub(crate) runs_alone: bool,
}

/// What an owner tells all members. The default means that no script is busy.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Notice {
    /// The error for other commands. It is repeated at every tick.
    #[prost(string, optional, tag = "1")]
    pub(crate) busy: Option<String>,
    /// The member and the call that the busy script belongs to.
    #[prost(uint64, tag = "2")]
    pub(crate) node: u64,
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
    pub(crate) tallies: Vec<Tally>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) denied: Vec<Denied>,
    /// For each of the first commands, its database in one byte and its request.
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) monitored: Vec<u8>,
}

/// The calls of one command that had the same outcome.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Tally {
    /// Empty for an unknown command.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) name: Bytes,
    /// The first word of the error, or empty.
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) code: Vec<u8>,
    #[prost(bool, tag = "3")]
    pub(crate) has_run: bool,
    #[prost(uint64, tag = "4")]
    pub(crate) calls: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) nanos: u64,
    /// The errors that a script has returned. They are counted with its reply.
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
