//! Reports client commands to the request recorder that all ports share.
//!
//! A report for each command would slow a pipeline down. So the commands that complete together share one
//! [`ServedBatch`], and only a random sample of the keys is reported. Most commands cost two additions here.

use std::fmt;

use triune_member::Stages;
use triune_transport::Nanos;

use crate::Command;
use crate::api::clients::connection::Connection;
use crate::api::clients::progress::AccessDenied;
use crate::messages::ClientKind;

/// Receives a server's command reports. It runs between commands, so it must be fast.
pub trait CommandSink: fmt::Debug + Send {
    /// Records the commands of one connection that completed together.
    fn served(&mut self, batch: &ServedBatch<'_>);

    /// Records the first key of a sampled command, which represents this many commands.
    fn sampled(&mut self, db: u8, key: &[u8], commands: u64);

    /// Records a command for the audit log, with a description of what it changes. The command is also part of a batch
    /// for [`Self::served`].
    fn changed(&mut self, command: &ServedBatch<'_>, kind: ChangeKind, target: &str);
}

/// Why a command is audited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// It changes users, settings, functions or other clients.
    Administration,
    /// It empties or replaces a database.
    Deletion,
}

/// A command for the audit log.
#[derive(Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) kind: ChangeKind,
    pub(super) command: &'static Command,
    /// What the command changes.
    pub(super) target: &'a str,
    pub(super) outcome: ChangeOutcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChangeOutcome {
    Succeeded,
    Failed,
    Unanswered,
}

/// Where the key of a [`ServedBatch`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// In this database of the cache.
    Cache(u8),
    /// In the key-value store.
    KeyValue,
    /// It names a topic.
    Topic,
}

/// Commands of one connection that completed together. It contains none of their arguments except one key.
#[derive(Clone, Copy, Debug)]
pub struct ServedBatch<'a> {
    /// The name of the slowest command, or of the first if they were not timed individually.
    pub command: &'static str,
    /// A prefix of that command's first key, or of another command's if it has none, like `EXEC`.
    pub key: Option<(KeyKind, &'a [u8])>,
    /// The user, if the client authenticated with a password or a certificate.
    pub user: Option<&'a str>,
    /// The client's `host:port`.
    pub remote: &'a str,
    /// The name from `CLIENT SETNAME`, or else that of the client's library.
    pub client_name: &'a str,
    /// The number of commands.
    pub count: u64,
    /// How many of them have an error as their reply.
    pub errors: u64,
    /// Whether any error is an authentication or permission error.
    pub is_denied: bool,
    /// False if the connection was closed while the commands waited.
    pub is_answered: bool,
    /// Whether the command blocks, like `BLPOP`.
    pub is_blocking: bool,
    /// The size of the commands and their replies.
    pub bytes: u64,
    /// When the first command began.
    pub began_at: Nanos,
    /// The time from then until all had their replies.
    pub duration: Nanos,
    /// The breakdown of that time. Commands that did not wait spent all of it applying.
    pub stages: Stages,
    /// The argument of a transaction's `TXN.TRACE`. It is not checked.
    pub traceparent: Option<&'a [u8]>,
}

/// The batch that is being answered. It is empty between the steps of the server.
#[derive(Debug, Default)]
pub(crate) struct Batches {
    sink: Option<Box<dyn CommandSink>>,
    count: u64,
    errors: u64,
    /// The command that represents the batch, and its duration.
    slowest: (&'static str, Nanos),
    /// The kind of `key`, or `None` if no command had a key.
    key_kind: Option<KeyKind>,
    key: Vec<u8>,
    /// The commands to skip before the next sample.
    skip: u64,
    /// The state of the generator of `skip`. A fixed step would always sample the same command of a repeated pipeline.
    random: u64,
}

impl Batches {
    pub(crate) fn set_sink(&mut self, sink: Box<dyn CommandSink>) {
        self.sink = Some(sink);
        self.key.reserve(KEY_BYTES_MAX);
    }

    /// Adds a command that has run or failed. [`Self::end`] must follow.
    #[inline]
    pub(crate) fn add(&mut self, conn: &Connection, command: &'static Command, args: &[&[u8]], duration: Nanos) {
        let db = conn.db;
        self.count += 1;
        let is_slowest = self.count == 1 || duration > self.slowest.1;
        if is_slowest {
            self.slowest = (command.name, duration);
        }
        if is_slowest || self.key_kind.is_none() {
            self.keep_key(db, command, args);
        }
        match self.skip.checked_sub(1) {
            Some(skip) => self.skip = skip,
            None if is_load(conn) => self.sample(db, command, args),
            None => {}
        }
    }

    /// Adds a command that failed its checks. Its arguments are unvalidated, so its key is recorded only if the failure
    /// was a missing permission.
    pub(crate) fn add_rejected(&mut self, conn: &Connection, command: Option<&'static Command>, args: &[&[u8]]) {
        if let Some(command) = command
            && conn.pending.denied == Some(AccessDenied::Unauthorized)
        {
            self.keep_key(conn.db, command, args);
        }
        self.count += 1;
        self.slowest = (command.map_or("unknown", |command| command.name), Nanos::ZERO);
        self.add_error();
    }

    /// Records that the reply to the last command is an error.
    pub(crate) fn add_error(&mut self) {
        self.errors += 1;
    }

    /// Reports the commands that were added, if any. Unless they have waited, they began at `began_at`.
    pub(crate) fn end(&mut self, conn: &Connection, began_at: Nanos, now: Nanos, bytes: usize) {
        if self.count == 0 {
            return;
        }
        let is_denied = self.errors > 0 && conn.pending.denied.is_some();
        // Every denial belongs in the audit log, regardless of the client.
        if let Some(sink) = &mut self.sink
            && (is_load(conn) || is_denied)
        {
            sink.served(&ServedBatch {
                command: self.slowest.0,
                key: self.key_kind.map(|kind| (kind, self.key.as_slice())),
                count: self.count,
                errors: self.errors,
                is_denied,
                bytes: bytes as u64,
                ..ServedBatch::of(conn, began_at, now)
            });
        }
        self.count = 0;
        self.errors = 0;
        self.key_kind = None;
    }

    /// Reports the waiting commands, if any, of a connection that is being closed.
    pub(crate) fn abandon(&mut self, conn: &Connection, now: Nanos) {
        if let Some(sink) = &mut self.sink
            && conn.pending.started_at.is_some()
            && is_load(conn)
        {
            let count = conn.pending.pipeline_len().max(1) as u64;
            sink.served(&ServedBatch { count, is_answered: false, ..ServedBatch::of(conn, now, now) });
        }
    }

    /// Reports a change for the audit log.
    pub(super) fn change(&mut self, conn: &Connection, now: Nanos, change: Change<'_>) {
        let Change { kind, command, target, outcome } = change;
        let errors = u64::from(outcome == ChangeOutcome::Failed);
        let is_answered = outcome != ChangeOutcome::Unanswered;
        let command = ServedBatch { command: command.name, errors, is_answered, ..ServedBatch::of(conn, now, now) };
        if let Some(sink) = &mut self.sink {
            sink.changed(&command, kind, target);
        }
    }

    fn keep_key(&mut self, db: u8, command: &Command, args: &[&[u8]]) {
        let (kind, key) = match command.name {
            "kv.get" | "kv.put" | "kv.del" | "kv.check" => (KeyKind::KeyValue, args.get(1).copied()),
            "mq.produce" => (KeyKind::Topic, args.get(1).copied()),
            _ => (KeyKind::Cache(db), command.keys(args).next()),
        };
        if let Some(key) = key {
            self.key_kind = Some(kind);
            self.key.clear();
            self.key.extend_from_slice(key.get(..KEY_BYTES_MAX).unwrap_or(key));
        }
    }

    fn sample(&mut self, db: u8, command: &Command, args: &[&[u8]]) {
        // Knuth's linear congruential generator, whose high bits are the good ones.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.skip = (self.random >> 32) % (2 * SAMPLE_EVERY - 1);
        if let Some(sink) = &mut self.sink
            && let Some(key) = command.keys(args).next()
        {
            sink.sampled(db, key, SAMPLE_EVERY);
        }
    }
}

/// Whether the connection belongs to an application. The console must not show its own reads as load.
fn is_load(conn: &Connection) -> bool {
    conn.client.kind != ClientKind::Console
}

impl<'a> ServedBatch<'a> {
    /// Describes the connection's current command as a success.
    fn of(conn: &'a Connection, began_at: Nanos, now: Nanos) -> Self {
        let pending = &conn.pending;
        let (began_at, stages) = match pending.started_at {
            Some(started_at) => (started_at, pending.stages),
            None => (began_at, Stages { applying: now.since(began_at), ..Stages::default() }),
        };
        Self {
            command: conn.last_command,
            key: None,
            user: conn.login.as_ref().filter(|login| login.authenticated).map(|login| login.user.name.as_str()),
            remote: &conn.client.remote,
            client_name: if conn.name.is_empty() { &conn.library } else { &conn.name },
            count: 1,
            errors: 0,
            is_denied: false,
            is_answered: true,
            is_blocking: pending.is_blocking(),
            bytes: 0,
            began_at,
            duration: now.since(began_at),
            stages,
            traceparent: pending.traceparent(),
        }
    }
}

/// On average, one of this many commands is sampled.
const SAMPLE_EVERY: u64 = 32;
const KEY_BYTES_MAX: usize = 128;
