//! The state of one client connection: its buffers, its current command, and what the client has set.
//!
//! `dispatch` reads the input, and `progress` describes the state of the command that has no reply yet. The shell moves
//! the bytes between these buffers and the socket.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use triune_transport::{GroupId, Nanos};

use super::ANONYMOUS_BYTES_MAX;
use super::batch_limit::BatchLimit;
use super::login::Login;
use super::progress::{EarlyReplies, PendingCommand, Progress};
use crate::messages::{Client, ClientKind, ConnectionId, Flow, Kind, TrackerId};
use crate::model::acl::DEFAULT_USER;
use crate::model::resp::Discard;
use crate::store::txn::Watched;
use crate::{Batch, Command, Parser, Protocol, Splices, Writer};

/// One client of this member.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(super) id: ConnectionId,
    pub(super) client: Client,
    /// `None` until the client has logged in.
    pub(super) login: Option<Login>,
    pub(super) opened_at: Nanos,
    /// The last time that [`Clients::close_unused`](super::Clients::close_unused) found a login, or else `opened_at`.
    pub(super) had_login_at: Nanos,
    /// The last time that the client sent bytes or got the replies to a pipeline.
    pub(super) active_at: Nanos,
    /// The last time that `Clients::close_unused` found the connection waiting for a reply or a message, or else
    /// `opened_at`. The idle `timeout` counts from here or from `active_at`, whichever is later.
    pub(super) needed_at: Nanos,

    /// The unprocessed input. It starts at the first command that has no reply yet.
    pub(super) input: BytesMut,
    /// The size of the allocation, which `BytesMut` does not expose once it has advanced.
    pub(super) input_capacity: usize,
    /// The size of all input so far, whether it is processed or not.
    pub(super) received_bytes: u64,
    /// Whether the client has closed its side.
    pub(super) input_ended: bool,
    pub(super) parser: Parser,
    /// The rest of a request that was rejected for its size.
    pub(super) discard: Discard,
    pub(super) progress: Progress,
    pub(super) pending: PendingCommand,
    /// The groups for which a command has waited too long, each with `received_bytes` at that time. The commands behind it
    /// up to there have waited as long. Those for the same group are rejected too, instead of each waiting again.
    pub(super) overdue_input: Vec<(GroupId, u64)>,
    /// The limit on the next batch for the log.
    pub(super) batch_limit: BatchLimit,
    pub(super) early_replies: EarlyReplies,
    pub(super) output: Vec<u8>,
    /// The large strings that `output` leaves out. They count as its memory, because they can outlive their keys.
    pub(super) splices: Splices,
    /// The size of the buffer that the shell is writing.
    pub(super) unsent_bytes: usize,
    /// This connection's part of [`MemoryUsage::clients`](crate::api::server::MemoryUsage::clients).
    pub(super) counted_bytes: u64,
    pub(super) flow: Flow,

    pub(super) protocol: Protocol,
    pub(super) reply_mode: ReplyMode,
    pub(super) db: u8,
    /// The database at the start. On the cluster port, clients know it as database 0.
    pub(super) initial_db: u8,
    pub(super) name: String,
    pub(super) library: String,
    pub(super) library_version: String,
    pub(super) last_command: &'static str,
    /// Set by `READONLY`: the cluster port forwards reads instead of redirecting them.
    pub(super) readonly: bool,
    /// Set by `CLIENT NO-EVICT`.
    pub(super) is_evicted_last: bool,
    /// Set by `CLIENT NO-TOUCH`.
    pub(super) no_touch: bool,
    /// Set by `CLIENT NO-WORK-LIMIT`.
    pub(super) no_work_limit: bool,
    /// Set by `CLIENT TRACKING ON`.
    pub(super) tracker: Option<TrackerId>,

    pub(super) multi: Option<Multi>,
    pub(super) watches: Vec<Watched>,
    pub(super) watched_key_bytes: usize,
    pub(super) subscriptions: Subscriptions,
}

/// The setting of `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    On,
    Off,
    /// Neither this command nor the next gets a reply.
    SkipNext,
    /// This command gets no reply, and the next one does.
    Skip,
}

/// The commands between `MULTI` and `EXEC`.
#[derive(Debug, Default)]
pub(crate) struct Multi {
    pub(super) commands: Vec<(&'static Command, Vec<Bytes>)>,
    pub(super) bytes: usize,
    /// Whether a command was rejected, so that `EXEC` fails.
    pub(super) failed: bool,
    /// Whether the user table has changed since `MULTI`.
    pub(super) permissions_changed: bool,
    /// The positions of the commands that are no longer allowed, with the reason.
    pub(super) denied: BTreeMap<usize, &'static str>,
    /// Whether the transaction is the body of a `TXN.EXEC`.
    pub(super) is_txn_exec: bool,
}

/// What a connection has subscribed to, with `SUBSCRIBE`, `PSUBSCRIBE` and `SSUBSCRIBE`.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    pub(super) channels: BTreeSet<Bytes>,
    pub(super) patterns: BTreeSet<Bytes>,
    pub(super) shard_channels: BTreeSet<Bytes>,
    /// An estimate of their memory on this member.
    pub(super) bytes: usize,
}

impl Connection {
    pub(super) fn new(id: ConnectionId, client: Client, login: Option<Login>, db: u8, now: Nanos) -> Self {
        Self {
            id,
            no_touch: client.kind == ClientKind::Console,
            client,
            login,
            opened_at: now,
            had_login_at: now,
            active_at: now,
            needed_at: now,
            input: BytesMut::new(),
            input_capacity: 0,
            received_bytes: 0,
            input_ended: false,
            parser: Parser::default(),
            discard: Discard::default(),
            progress: Progress::Ready,
            pending: PendingCommand::default(),
            overdue_input: Vec::new(),
            batch_limit: BatchLimit::LONG,
            early_replies: EarlyReplies::default(),
            output: Vec::new(),
            splices: Splices::default(),
            unsent_bytes: 0,
            counted_bytes: 0,
            flow: Flow::Open,
            protocol: Protocol::Resp2,
            reply_mode: ReplyMode::On,
            db,
            initial_db: db,
            name: String::new(),
            library: String::new(),
            library_version: String::new(),
            last_command: "NULL",
            readonly: false,
            is_evicted_last: false,
            no_work_limit: false,
            tracker: None,
            multi: None,
            watches: Vec::new(),
            watched_key_bytes: 0,
            subscriptions: Subscriptions::default(),
        }
    }

    /// Whether the current command must not wait for its group any longer.
    pub(super) fn is_overdue(&self) -> bool {
        let is_behind_overdue = self.overdue_input.iter().any(|(group, _)| *group == self.pending.group);
        self.pending.overdue || (is_behind_overdue && !self.pending.in_doubt)
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.flow, Flow::Open | Flow::Resume)
    }

    /// Whether the shell should read, if the connection is neither closing nor waiting for space in its output.
    pub(super) fn input_flow(&self) -> Flow {
        if self.has_enough_input() { Flow::Pause } else { Flow::Open }
    }

    /// Whether reading should pause. This slows a bulk load down to the speed of the leader, the link or the log. A
    /// client that is blocked or waits for a leader is still read, because its disconnect must be noticed.
    fn has_enough_input(&self) -> bool {
        const READ_AHEAD_BYTES: usize = 1 << 20;
        match self.progress {
            Progress::AwaitsUsers(_) => self.input.len() > ANONYMOUS_BYTES_MAX,
            Progress::AtLeader(_) | Progress::AwaitsLink(_) | Progress::InLog(_) if !self.pending.is_blocking() => {
                self.input.len() > READ_AHEAD_BYTES + self.pending.sent_input_bytes()
            }
            _ => false,
        }
    }

    /// Whether the client expects nothing from the server.
    pub(super) fn is_idle(&self) -> bool {
        self.progress.is_ready() && self.subscriptions.is_empty() && self.output.is_empty() && self.unsent_bytes == 0
    }

    /// Whether the client waits for another client or for the end of a pause.
    pub(super) fn is_blocked(&self) -> bool {
        match self.progress {
            Progress::Paused(_) => true,
            Progress::InLog(_) => self.pending.has_blocked(),
            _ => self.pending.is_blocking(),
        }
    }

    pub(super) fn port(&self) -> &str {
        self.client.local.rsplit_once(':').map_or("0", |(_, port)| port)
    }

    pub(super) fn user(&self) -> &str {
        self.login.as_ref().map_or(DEFAULT_USER, |login| &login.user.name)
    }

    pub(super) fn reply(&mut self) -> Writer<'_> {
        Writer::new(&mut self.output, self.protocol)
    }

    /// The size of the output as the client gets it.
    pub(super) fn output_bytes(&self) -> usize {
        self.output.len() + self.splices.bytes()
    }

    /// Whether the client is limited to a few commands, because RESP2 cannot tell a reply from a message.
    pub(super) fn is_resp2_subscriber(&self) -> bool {
        self.protocol == Protocol::Resp2 && !self.subscriptions.is_empty()
    }

    /// Creates a batch of `commands` with this connection's database and options.
    pub(super) fn batch(&self, commands: Vec<u8>) -> Batch {
        let resp3 = self.protocol == Protocol::Resp3;
        Batch {
            db: self.db.into(),
            resp3,
            commands: commands.into(),
            revision: Batch::REVISION,
            no_touch: self.no_touch,
            tracker: self.tracker,
            ..Batch::default()
        }
    }

    pub(super) fn unwatch(&mut self) {
        self.watches = Vec::new();
        self.watched_key_bytes = 0;
    }

    /// Whether a script may have committed. The client must then get no error, which would say that it has not.
    pub(super) fn has_script_in_doubt(&self) -> bool {
        self.pending.in_doubt && self.pending.script.is_some()
    }
}

impl Subscriptions {
    pub(super) fn is_empty(&self) -> bool {
        self.channels.is_empty() && self.patterns.is_empty() && self.shard_channels.is_empty()
    }

    pub(super) fn of(&mut self, kind: Kind) -> &mut BTreeSet<Bytes> {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
            Kind::Shard => &mut self.shard_channels,
        }
    }

    /// The number that a confirmation reports.
    pub(super) fn count(&self, kind: Kind) -> usize {
        if kind == Kind::Shard { self.shard_channels.len() } else { self.channels.len() + self.patterns.len() }
    }
}
