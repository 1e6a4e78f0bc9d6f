//! The client's side of scripts, and what the server does between its owners and the embedder.
//!
//! A member remembers the sources that pass through it, and gives them to an owner that lacks them. Clients such as
//! ioredis assume that a script exists for as long as their connection, whatever happens to the owner.

use std::collections::BTreeMap;
use std::ops::ControlFlow::Continue;

use bytes::Bytes;
use triune_transport::{GroupId, Nanos};

use super::{Context, Notice, Question, Round, named_scripts};
use crate::script::{SOURCE_BYTES_MAX, Sources, sha1};
use crate::server::calls::{Stop, Target, accepted};
use crate::server::connection::{Connection, Multi};
use crate::server::dispatch::Route;
use crate::server::message::{Action, Job, Reply, Status, ToClients, ToOwner};
use crate::server::owner::for_each_command;
use crate::server::routing::SUSPECT_AFTER;
use crate::server::shard::FIRST;
use crate::server::{Client, ConnectionId, Effect, Mode, Server};
use crate::{Batch, Class, Command, Flags};

#[derive(Debug, Default)]
pub(in crate::server) struct KnownScripts {
    pub(in crate::server) sources: Sources,
    /// The groups with a busy script, each with its error and the time of the last notice.
    busy: BTreeMap<GroupId, (String, Nanos)>,
}

/// What a member keeps between the attempts at one batch with scripts.
#[derive(Debug)]
pub(in crate::server) struct Attempts {
    pub(in crate::server) class: Class,
    group: GroupId,
    serial: u64,
    began_ms: u64,
    sends_sources: bool,
    was_busy: bool,
    /// The owner has said so during a pause.
    pub(in crate::server) may_write: bool,
}

impl Connection {
    /// Whether a durable script may have committed. An error would be a lie then.
    pub(in crate::server) fn has_script_in_doubt(&self) -> bool {
        self.progress.in_doubt && self.progress.script.as_ref().is_some_and(|script| script.class == Class::Durable)
    }
}

impl Server {
    /// Answers a command for [`ScriptHost::ask`](super::ScriptHost::ask). The round has checked the user's rights.
    pub fn answer(&mut self, Question { group, mode, protocol, args }: Question) -> Vec<u8> {
        let args: Vec<_> = args.iter().map(Vec::as_slice).collect();
        let command = Command::resolve(&args).expect("the round has resolved it");
        let mut conn = Connection::new(ConnectionId(0), Client { mode, ..Client::default() }, None, 0, self.time.now);
        // Inside a transaction no handler waits.
        conn.adopt_classes(self.transfers.layout.classes());
        (conn.protocol, conn.multi) = (protocol, Some(Multi::default()));
        if Route::of(command, 0, &conn) != Route::Here {
            self.with_owner(group, |owner, _| owner.answer_script(command, &args, &mut conn.reply()));
        } else if let Err(Stop::Error(text)) = self.run_here(&mut conn, command, &args) {
            conn.reply().error(text);
        }
        conn.output
    }

    /// Like [`Self::ask`], for a batch with scripts.
    pub(in crate::server) fn ask_scripts(
        &mut self,
        conn: &mut Connection,
        class: Class,
        batch: Batch,
    ) -> Result<Reply, Stop> {
        if let Some(reply) = conn.progress.reply(class) {
            return accepted(reply);
        }
        let (group, is_in_doubt) = (conn.progress.group, conn.has_script_in_doubt());
        // A busy script would only block the next owner too. Receipts do not move with their slots.
        if conn
            .progress
            .script
            .as_ref()
            .is_some_and(|script| script.was_busy || is_in_doubt && (script.group, script.class) != (group, class))
        {
            self.close_in_doubt(conn);
            return Err(Stop::Wait);
        }
        self.require_leader(conn)?;
        self.require_room_in_link(conn, &batch)?;
        self.tracking.begin_call(&batch);
        let is_paused = self.pause.is_some() && !conn.progress.has_run();
        let call = self.start_call(conn, Target::Owner, true);
        conn.progress.count_request(&batch);
        let first = Attempts {
            class,
            group,
            serial: call,
            began_ms: self.time.unix_ms,
            sends_sources: false,
            was_busy: false,
            may_write: false,
        };
        let attempts = conn.progress.script.get_or_insert(Box::new(first));
        (attempts.group, attempts.class) = (group, class);
        let context = Context {
            rules: conn.login.as_ref().map_or(Some(Default::default()), |login| login.packed_rules()),
            is_cluster: conn.client.mode == Mode::Cluster,
            has_sources: attempts.sends_sources,
            sources: self.scripts.exchange_sources(
                &batch,
                attempts.sends_sources,
                self.settings.capacities.script_bytes,
            ),
            receipt_key: [self.settings.node.0, self.settings.seed, conn.id.0].map(u64::to_be_bytes).concat().into(),
            serial: attempts.serial,
            in_doubt_since_ms: is_in_doubt.then_some(attempts.began_ms),
            is_monitored: !self.activity.monitors.is_empty(),
            is_paused,
            is_durable: class == Class::Durable,
            ..Context::default()
        };
        let bytes_max = if class == Class::Durable { self.durable_bytes_max(group) } else { 0 };
        // Durable scripts have receipts instead.
        let earlier_calls = if class == Class::Memory { conn.doubts.calls.clone() } else { Vec::new() };
        let (batch, context) = (Batch { bytes_max, ..batch }, Some(Box::new(context)));
        let job = Job {
            call,
            action: Action::Write.into(),
            batch,
            watch_epoch: conn.watch_epoch,
            context,
            earlier_calls,
            layout_version: self.transfers.layout.version,
            ..Job::default()
        };
        self.counters.forwarded += u64::from(self.shards[group].owner.is_none());
        self.send_to_owner(group, ToOwner::Job(job));
        Err(Stop::Wait)
    }

    /// Returns true if the reply is not for the client, and has been dealt with.
    pub(in crate::server) fn intercept_script_reply(&mut self, conn: &mut Connection, reply: &Reply) -> bool {
        let is_in_doubt = conn.has_script_in_doubt();
        let Some(attempts) = &mut conn.progress.script else { return false };
        // A receipt can cover more of a pipeline than the client may still run.
        let is_too_long = (1..reply.ends.len()).contains(&conn.progress.pipeline.len());
        match reply.status() {
            Status::NeedsSources => attempts.sends_sources = true,
            Status::Paused => attempts.may_write = true,
            Status::InDoubt => (conn.progress.in_doubt, conn.progress.overdue) = (true, false),
            status if status == Status::Unknown || is_too_long || is_in_doubt && status == Status::Refused => {
                self.close_in_doubt(conn);
                return true;
            }
            _ => {
                conn.progress.reports.extend(reply.report.as_deref().cloned());
                return false;
            }
        }
        self.retry_call(conn);
        true
    }

    pub(in crate::server) fn knows_busy_script(&self) -> bool {
        !self.scripts.busy.is_empty()
    }

    /// Returns the error for a command that must not run while a script is busy.
    pub(in crate::server) fn busy_error(&self, conn: &Connection, command: &Command) -> Option<String> {
        let (error, _) = self.scripts.busy.values().next()?;
        let has_begun = conn.progress.has_run() || conn.progress.in_doubt || conn.progress.blocking;
        (!has_begun && !command.flags.contains(Flags::ALLOW_BUSY)).then(|| error.clone())
    }

    /// The group for a command that manages scripts or functions, if it matters.
    pub(in crate::server) fn scripting_group(&self, command: &Command) -> Option<GroupId> {
        let busy = self.scripts.busy.keys().next().filter(|_| command.flags.contains(Flags::ALLOW_BUSY));
        busy.copied().or(command.changes_functions().then_some(FIRST))
    }

    pub(in crate::server) fn on_round(&mut self, round: Round) {
        self.sequence += 1;
        let (group, call) = (round.group, self.sequence);
        let Some(owner) = self.shards[group].owner.as_mut().filter(|owner| owner.awaits(&round)) else { return };
        let (notice, commit) = owner.end_round(&self.time, round, call);
        // The keyspace may have missed a `CONFIG SET`.
        self.configure_owners();
        // The next round may take the keyspace in this step, so under steady load this is the only chance.
        self.limit_memory();
        self.defragment();
        self.effects.extend(commit.map(|request| Effect::Durable(call, group, request)));
        self.announce_scripts(group, notice);
    }

    pub(in crate::server) fn watch_scripts(&mut self) {
        self.scripts.busy.retain(|_, (_, heard_at)| self.time.now.since(*heard_at) < SUSPECT_AFTER);
        for group in self.groups() {
            let notice = self.shards[group].owner.as_mut().and_then(|owner| owner.watch_round(&self.time));
            self.announce_scripts(group, notice);
        }
    }

    pub(in crate::server) fn on_script_notice(&mut self, group: GroupId, notice: Notice) {
        self.scripts.busy.remove(&group);
        self.scripts.busy.extend(notice.busy.map(|error| (group, (error, self.time.now))));
        if notice.node == self.settings.node.0 {
            self.with_caller(notice.call, |_, conn| {
                conn.progress.script.iter_mut().for_each(|script| script.was_busy = true)
            });
        }
        if notice.flushed {
            self.scripts.sources = Sources::default();
            for other in self.groups().filter(|other| *other != group) {
                self.with_owner(other, |owner, _| owner.flush_scripts());
            }
        }
        for source in notice.loaded {
            self.scripts.sources.insert(&sha1(&source), &source, self.settings.capacities.script_bytes);
        }
    }

    fn announce_scripts(&mut self, group: GroupId, notice: Option<Notice>) {
        let Some(notice) = notice else { return };
        let links = self.shards[group].downlinks.iter().filter(|(_, link)| link.backlog_bytes() < BACKLOG_BYTES_MAX);
        for node in links.map(|(node, _)| *node).chain([self.settings.node]).collect::<Vec<_>>() {
            self.send_to_clients(group, node, ToClients::Scripts(notice.clone()));
        }
    }
}

impl KnownScripts {
    /// Remembers the sources in the batch. If `wanted`, returns those that the batch names.
    fn exchange_sources(&mut self, batch: &Batch, wanted: bool, bytes_max: usize) -> Vec<Bytes> {
        let mut named = BTreeMap::new();
        for_each_command::<()>(batch, |command, args| {
            if let ("eval" | "eval_ro", [_, source, ..]) = (command.name, args)
                && source.len() <= SOURCE_BYTES_MAX
            {
                self.sources.insert(&sha1(source), source, bytes_max);
            }
            for sha in named_scripts(command.name, args).iter().map(|sha| Sources::name(sha)) {
                named.extend(self.sources.get(&sha).filter(|_| wanted).map(|source| (sha, source)));
            }
            Continue(())
        });
        named.into_values().collect()
    }
}

/// A member that is this far behind gets no notices. None of them is needed for correctness.
const BACKLOG_BYTES_MAX: usize = 64 << 20;
