//! The messages between the member that has a client's connection and a group's leader.
//!
//! A member sends the leader a `Job` for scripts and pub/sub, and gets a `Reply` with the same call number.
//!
//! The messages are protobuf on a link. They are plain values when both ends are on the same member.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::{Enumeration, Message, Oneof};

use super::Publication;
use super::forwarding::{ReadyKeys, Request, Response, Usage};
use super::pubsub::{Boundary, Interest};
use super::scripts::{Context, Report, ScriptNotification};
use super::tracking::Changes;
use crate::model::keyspace::KeyUses;
use crate::model::partition::Layout;
use crate::{Batch, Command, Parser, Stats};

/// One message on a link. Exactly one field is set.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Envelope {
    #[prost(oneof = "ToLeader", tags = "1, 2, 3, 20, 30, 32, 34, 44, 45, 50, 51")]
    pub(crate) to_leader: Option<ToLeader>,
    #[prost(oneof = "ToClients", tags = "8, 9, 10, 21, 35, 37, 39, 40, 46, 47, 48, 49")]
    pub(crate) to_clients: Option<ToClients>,
}

/// A message from a member to a leader.
#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum ToLeader {
    /// Commands to run. A job gets exactly one [`Reply`], unless the term ends.
    #[prost(message, tag = "1")]
    Job(Job),
    /// Cancels the job or the request with this call number, if it still waits to run. The response says that
    /// it has not run.
    #[prost(uint64, tag = "2")]
    Cancel(u64),
    /// The member's number of subscribers for a channel or a pattern.
    #[prost(message, tag = "3")]
    Interest(Interest),
    #[prost(message, tag = "20")]
    ConfigUpdate(ConfigUpdate),
    /// The response to [`ToClients::HandOver`]: whether this member is ready to lead the next term.
    #[prost(bool, tag = "30")]
    Successor(bool),
    /// Starts or stops [`ToClients::Changes`], which a member needs while it has clients with `CLIENT TRACKING`.
    #[prost(bool, tag = "32")]
    Follow(bool),
    #[prost(message, tag = "34")]
    ClientList(ClientListResponse),
    /// A durable request for a data group. It gets exactly one [`Response`], unless the term ends.
    #[prost(message, tag = "44")]
    Request(Request),
    /// Starts or stops [`ToClients::Ready`], which a member needs while it has commands that block on keys.
    #[prost(bool, tag = "45")]
    AwaitKeys(bool),
    /// The keys that the member's replica has served, by which the leader chooses what to evict.
    #[prost(message, tag = "50")]
    Used(KeyUses),
    /// `SCRIPT FLUSH` has run at the leader of another group.
    #[prost(message, tag = "51")]
    FlushScripts(()),
}

/// A message from a leader to a member.
#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum ToClients {
    #[prost(message, tag = "8")]
    Reply(Reply),
    #[prost(message, tag = "9")]
    Publication(Publication),
    #[prost(message, tag = "10")]
    Boundary(Boundary),
    #[prost(message, tag = "21")]
    ConfigUpdate(ConfigUpdate),
    /// Asks whether the member is ready to lead the next term.
    #[prost(message, tag = "35")]
    HandOver(()),
    #[prost(message, tag = "37")]
    Changes(Changes),
    #[prost(message, tag = "39")]
    ClientList(ClientListQuery),
    #[prost(message, tag = "40")]
    Scripts(ScriptNotification),
    #[prost(message, tag = "46")]
    Response(Response),
    #[prost(message, tag = "47")]
    Ready(ReadyKeys),
    /// A transaction has released keys, for which requests may wait.
    #[prost(message, tag = "48")]
    Released(()),
    /// The newest layout that the leader's member knows.
    #[prost(message, tag = "49")]
    Layout(Layout),
}

/// A request to a leader, with all that the leader needs to know about the connection.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Job {
    /// The correlation ID, which the reply echoes.
    #[prost(uint64, tag = "1")]
    pub(crate) call: u64,
    #[prost(enumeration = "Action", tag = "2")]
    pub(crate) action: i32,
    #[prost(message, required, tag = "3")]
    pub(crate) batch: Batch,
    /// Whether an earlier leader may have delivered the messages of these commands.
    #[prost(bool, tag = "4")]
    pub(crate) is_resent: bool,
    /// Set if the batch has scripts. Otherwise it has only `PUBLISH` and `PUBSUB`.
    #[prost(message, optional, boxed, tag = "40")]
    pub(crate) context: Option<Box<Context>>,
    /// The version of the slot layout by which the client's member chose the group.
    #[prost(uint64, tag = "15")]
    pub(crate) layout_version: u64,
}

/// What a [`Job`] requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub(crate) enum Action {
    /// Run commands that change nothing.
    Read = 0,
    /// Run commands that may have an effect.
    Write = 1,
    /// Only reply. A link keeps its order, so the reply confirms that all earlier messages have arrived.
    Barrier = 4,
    /// Forward the command to all other members as a [`ClientListQuery`], and merge their responses.
    ClientList = 5,
}

/// Asks a member to run `CLIENT LIST` or `CLIENT KILL` on its own connections.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ClientListQuery {
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) request: Bytes,
}

/// A member's part of the result of a [`ClientListQuery`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ClientListResponse {
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    /// One line for each connection that was listed or closed.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) lines: Bytes,
}

/// The result of a [`Job`]. The results of the log are converted to this form too.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Reply {
    #[prost(uint64, tag = "1")]
    pub(crate) call: u64,
    #[prost(enumeration = "Status", tag = "2")]
    pub(crate) status: i32,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) bytes: Bytes,
    /// Where each command's reply ends in `bytes`. Outside `MULTI`, only the first commands may have run.
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) ends: Vec<u64>,
    #[prost(uint64, repeated, tag = "5")]
    pub(crate) versions: Vec<u64>,
    #[prost(message, optional, boxed, tag = "6")]
    pub(crate) usage: Option<Box<Usage>>,
    /// With [`Status::TryAgain`], the version of the last slot layout in the group's log. Otherwise 0.
    #[prost(uint64, tag = "15")]
    pub(crate) layout_version: u64,
    #[prost(message, optional, boxed, tag = "40")]
    pub(crate) report: Option<Box<Report>>,
}

/// How a [`Job`] has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
pub(crate) enum Status {
    Done = 0,
    /// Nothing ran. The client's member may resend the job.
    NotRun = 1,
    /// Nothing ran, because a watched key has changed.
    WatchFailed = 2,
    /// Nothing ran, and `bytes` has the text of an error.
    Rejected = 3,
    /// Nothing ran. The client's member must resend the job, with the sources of its scripts.
    NeedsSources = 40,
    /// The scripts may have committed. The client's member can find out by resending the job.
    InDoubt = 41,
    /// The commands may have taken effect, and there is no reply.
    Unknown = 42,
    /// Nothing ran, because the group does not have the slots, or a transaction has locked a key. The client's member
    /// resends the commands when one of these has changed.
    TryAgain = 8,
    /// Nothing ran, because writes are paused and a script may write.
    Paused = 43,
    /// Nothing ran, because the transaction has committed before. The replies are those of that commit.
    Repeated = 44,
}

/// The value that `CONFIG SET` has given to a parameter.
#[derive(Clone, PartialEq, PartialOrd, Message)]
pub(crate) struct ConfigUpdate {
    /// The higher version wins. It is Unix milliseconds, or more if the previous version was not lower.
    #[prost(uint64, tag = "1")]
    pub(crate) version: u64,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(string, tag = "3")]
    pub(crate) value: String,
}

impl ToClients {
    /// Whether any number of such messages can wait in a link. Replies cannot, because a connection has only one job at
    /// a time.
    pub(crate) fn can_pile_up(&self) -> bool {
        matches!(
            self,
            Self::Publication(_)
                | Self::Boundary(_)
                | Self::Changes(_)
                | Self::ClientList(_)
                | Self::Ready(_)
                | Self::Released(())
        )
    }
}

impl Reply {
    pub(crate) fn with_status(status: Status) -> Self {
        Self { status: status.into(), ..Self::default() }
    }

    pub(crate) fn single(bytes: Vec<u8>) -> Self {
        Self { ends: vec![bytes.len() as u64], bytes: bytes.into(), ..Self::default() }
    }

    pub(crate) fn rejected(error: impl AsRef<[u8]>) -> Self {
        Self { bytes: Bytes::copy_from_slice(error.as_ref()), ..Self::with_status(Status::Rejected) }
    }

    /// The reply of a blocking command whose timeout has passed.
    pub(crate) fn timed_out(resp3: bool) -> Self {
        Self::single(if resp3 { b"_\r\n".to_vec() } else { b"*-1\r\n".to_vec() })
    }

    pub(crate) fn with_usage(stats: &Stats) -> Self {
        Self { usage: Some(Box::new(stats.into())), ..Self::default() }
    }

    /// The reply to command number `index`.
    pub(crate) fn part(&self, index: usize) -> Option<&[u8]> {
        self.bytes.get(self.start_of(index)..*self.ends.get(index)? as usize)
    }

    /// Where [`Self::part`] begins in `bytes`. It is never beyond their end.
    pub(crate) fn start_of(&self, index: usize) -> usize {
        let end = index.checked_sub(1).and_then(|before| self.ends.get(before));
        end.map_or(0, |end| self.bytes.len().min(*end as usize))
    }
}

/// Visits the commands until `visit` breaks or one is not understood.
pub(crate) fn for_each_command<B>(
    batch: &Batch,
    mut visit: impl FnMut(&'static Command, &[&[u8]]) -> ControlFlow<B>,
) -> Option<B> {
    let mut parser = Parser::default();
    let mut rest = &*batch.commands;
    loop {
        let request = parser.parse(rest).ok()??;
        if let ControlFlow::Break(value) = visit(Command::resolve(&request).ok()?, &request) {
            return Some(value);
        }
        rest = rest.get(request.consumed..)?;
    }
}
