//! The client side of scripting: sends scripts to the leader as jobs, and retries a job until its outcome is known.
//!
//! A script's writes are logged together with a receipt that holds the reply. A retry of a job that has committed finds
//! the receipt, and does not run twice.
//!
//! A member caches the Lua source code that passes through it, and sends it to a leader that is missing it. Clients
//! such as ioredis assume that a script exists for as long as their connection, whatever happens to the leader.

use std::collections::BTreeMap;
use std::ops::ControlFlow::Continue;

use bytes::Bytes;
use triune_transport::{GroupId, Nanos};

use super::Clients;
use super::calls::accepted;
use super::connection::{Connection, Multi};
use super::login::Login;
use super::progress::{AccessDenied, Attempts, Progress, Sent, Stop};
use super::route::Route;
use crate::messages::{
    Action, Client, ConnectionId, Context, FIRST_GROUP, Job, Mode, Reply, Report, SUSPECT_AFTER, ScriptNotification,
    Status, ToLeader, for_each_command, named_scripts,
};
use crate::model::acl::PackedRules;
use crate::model::command::slices;
use crate::model::error::SCRIPT_DENIED;
use crate::scripting::ServerCommand;
use crate::scripting::runtime::{SOURCE_BYTES_MAX, Sources, sha1};
use crate::store::txn::Scripts;
use crate::{Batch, Command, Flags, Parser, encode_request};

/// What this member knows about the scripts of the cluster.
#[derive(Debug, Default)]
pub(crate) struct KnownScripts {
    pub(super) sources: Sources,
    /// The groups with a busy script, each with its error and the time of the last notification.
    busy: BTreeMap<GroupId, (String, Nanos)>,
}

impl Clients {
    /// Runs a non-data command that a script called.
    pub(crate) fn run_script_command(
        &mut self,
        ServerCommand { group, mode, protocol, args }: ServerCommand,
    ) -> Vec<u8> {
        let args: Vec<_> = args.iter().map(Vec::as_slice).collect();
        let command = Command::resolve(&args).expect("the round has resolved it");
        let mut conn =
            Connection::new(ConnectionId(0), Client { mode, ..Client::default() }, None, 0, self.router.time.now);
        // The command runs on a temporary connection. Its `multi` is set, because handlers cannot wait inside a
        // transaction.
        conn.protocol = protocol;
        conn.multi = Some(Multi::default());
        if Route::of(command, mode) != Route::Here {
            self.router.with_leader(group, |leader, _| leader.run_for_script(command, &args, &mut conn.reply()));
        } else if let Err(Stop::Error(text)) = self.run_here(&mut conn, command, &args) {
            conn.reply().error(text);
        }
        conn.output
    }

    /// Like [`Self::call_batch`], for a batch with scripts.
    pub(super) fn call_scripts(&mut self, conn: &mut Connection, batch: Batch) -> Result<Reply, Stop> {
        if let Some(reply) = conn.pending.reply(Route::Log) {
            return accepted(reply);
        }
        let group = conn.pending.group;
        let is_in_doubt = conn.has_script_in_doubt();
        if let Some(script) = &conn.pending.script {
            // The receipt of an earlier attempt does not move with its slots, so the new group cannot tell whether it
            // ran.
            let has_lost_receipt = is_in_doubt && script.group != group;
            // A script that was reported as busy is not resent, because it would block the next leader too.
            if script.was_busy || has_lost_receipt {
                self.close_in_doubt(conn);
                return Err(Stop::Wait);
            }
        }
        self.require_leader(conn)?;
        self.require_link_capacity(conn, &batch)?;

        self.tracking.begin_call(&batch);
        let is_paused = self.pause.is_some() && !conn.pending.has_run();
        // Only the leader knows whether a script writes.
        let call =
            self.start_call(conn, |call| Progress::AtLeader(Sent { call, writes: true, bytes: batch.request_bytes() }));
        let first = Attempts {
            group,
            serial: call,
            began_ms: self.router.time.unix_ms,
            sends_sources: false,
            was_busy: false,
            may_write: false,
        };
        let attempts = conn.pending.script.get_or_insert(Box::new(first));
        attempts.group = group;

        let mut sources = BTreeMap::new();
        self.scripts.exchange_sources(&batch, self.router.settings.capacities.script_bytes, |sha, source| {
            if attempts.sends_sources {
                sources.insert(sha, source);
            }
        });
        let context = Context {
            rules: rules_of_scripts(conn.login.as_ref()),
            is_cluster: conn.client.mode == Mode::Cluster,
            has_sources: attempts.sends_sources,
            sources: sources.into_values().collect(),
            receipt_key: [self.router.settings.node.0, self.router.settings.seed, conn.id.0]
                .map(u64::to_be_bytes)
                .concat()
                .into(),
            serial: attempts.serial,
            in_doubt_since_ms: is_in_doubt.then_some(attempts.began_ms),
            is_monitored: !self.activity.monitors.is_empty(),
            is_paused,
            ..Context::default()
        };

        let batch = Batch {
            bytes_max: self.router.settings.maxmemory,
            reply_mib_max: self.router.settings.capacities.reply_mib_max(),
            ..batch
        };
        let context = Some(Box::new(context));
        let job = Job {
            call,
            action: Action::Write.into(),
            batch,
            is_resent: conn.pending.may_have_published,
            context,
            layout_version: self.router.layout.version,
        };
        if self.router.by_group[group].local_leader.is_none() {
            self.counters.forwarded += 1;
        }
        self.router.send_to_leader(group, ToLeader::Job(job));
        Err(Stop::Wait)
    }

    /// Returns how the scripts among the commands of a transaction across stores must run, or `None` if there are none.
    pub(super) fn scripts_of_commit(
        &mut self,
        conn: &Connection,
        commands: &[(u8, Vec<Bytes>)],
    ) -> Option<Box<Scripts>> {
        let mut requests = Vec::new();
        for (_, args) in commands {
            if args.first().and_then(|name| Command::find(name)).is_some_and(Command::runs_script) {
                encode_request(&slices(args), &mut requests);
            }
        }
        if requests.is_empty() {
            return None;
        }
        // The leader cannot request a missing source here, so all are included.
        let batch = Batch { commands: requests.into(), ..Batch::default() };
        let mut named = BTreeMap::new();
        self.scripts.exchange_sources(&batch, self.router.settings.capacities.script_bytes, |sha, source| {
            named.insert(sha, source);
        });
        let sources = named.into_values().collect();
        let rules = rules_of_scripts(conn.login.as_ref());
        let is_cluster = conn.client.mode == Mode::Cluster;
        Some(Box::new(Scripts { rules, sources, is_cluster, ..Scripts::default() }))
    }

    /// Handles the replies that only a job with scripts can get. Returns true if the reply is not for the client.
    pub(super) fn intercept_script_reply(&mut self, conn: &mut Connection, reply: &Reply) -> bool {
        let is_in_doubt = conn.has_script_in_doubt();
        let commands = conn.pending.pipeline_len();
        let Some(attempts) = &mut conn.pending.script else { return false };
        // A receipt has the replies of the earlier attempt. This attempt can have fewer commands, as when the user has
        // lost a permission meanwhile. The surplus commands have then run, and cannot be answered.
        let is_too_long = commands > 0 && reply.ends.len() > commands;
        // An error would tell the client that nothing has run.
        let is_rejected_too_late = is_in_doubt && reply.status() == Status::Rejected;
        match reply.status() {
            Status::NeedsSources => attempts.sends_sources = true,
            Status::Paused => attempts.may_write = true,
            Status::InDoubt => {
                // The script has reached its commit, so it is not endless, and may be resent for its receipt.
                attempts.was_busy = false;
                conn.pending.in_doubt = true;
                conn.pending.overdue = false;
            }
            _ if is_too_long || is_rejected_too_late => {
                self.close_in_doubt(conn);
                return true;
            }
            _ => {
                // A retry may be answered from its receipt.
                if is_in_doubt && has_denied_script(reply) {
                    conn.pending.denied = Some(AccessDenied::Unauthorized);
                }
                if let Some(report) = reply.report.as_deref() {
                    if !report.denied.is_empty() {
                        conn.pending.denied = Some(AccessDenied::Unauthorized);
                    }
                    conn.pending.stages.applying = conn.pending.stages.applying.after(Nanos(report.run_nanos));
                    conn.pending.reports.push(report.clone());
                }
                return false;
            }
        }
        self.retry_call(conn);
        true
    }

    pub(super) fn knows_busy_script(&self) -> bool {
        !self.scripts.busy.is_empty()
    }

    /// Returns the error for a command that must not run while a script is busy.
    pub(super) fn busy_error(&self, conn: &Connection, command: &Command) -> Option<String> {
        let (error, _) = self.scripts.busy.values().next()?;
        let has_begun = conn.pending.has_run() || conn.pending.in_doubt || conn.pending.is_blocking();
        (!has_begun && !command.flags.contains(Flags::ALLOW_BUSY)).then(|| error.clone())
    }

    /// The group for a command that manages scripts or functions, if it matters.
    pub(super) fn scripting_group(&self, command: &Command) -> Option<GroupId> {
        // A command such as `SCRIPT KILL` must reach the busy script. Function libraries are stored in group 0.
        match self.scripts.busy.keys().next() {
            Some(group) if command.flags.contains(Flags::ALLOW_BUSY) => Some(*group),
            _ if command.changes_functions() => Some(FIRST_GROUP),
            _ => None,
        }
    }

    /// Handles a leader's notification of a busy script, or of a change to the script cache.
    pub(super) fn on_script_notification(&mut self, group: GroupId, notification: ScriptNotification) {
        self.scripts.busy.remove(&group);
        if let Some(error) = notification.busy {
            self.scripts.busy.insert(group, (error, self.router.time.now));
        }
        if notification.node == self.router.settings.node.0 {
            self.with_caller(notification.call, |_, conn| {
                if let Some(script) = &mut conn.pending.script {
                    script.was_busy = true;
                }
            });
        }
        if notification.flushed {
            self.scripts.sources = Sources::default();
            // Each member tells the other leaders itself. Otherwise its next `EVALSHA` could reach one before the flush.
            for other in self.router.groups().filter(|other| *other != group) {
                self.router.send_to_leader(other, ToLeader::FlushScripts(()));
            }
        }
        for source in notification.loaded {
            self.scripts.sources.insert(&sha1(&source), &source, self.router.settings.capacities.script_bytes);
        }
    }

    /// Records the commands that scripts have called. Call it after the record of the command that ran the scripts.
    pub(super) fn record_scripts(&mut self, conn: &Connection, report: Report) {
        self.count_cross_slot_scripts(conn, report.cross_slot_scripts);
        for tally in &report.tallies {
            let command = Command::find_row(&tally.name);
            self.activity.statistics.add_calls(command, tally);
            if let Some(command) = command {
                self.audit_script_calls(conn, command, tally);
            }
        }
        for denied in report.denied {
            self.log_denied(conn, denied, "lua");
        }

        let mut parser = Parser::default();
        let mut rest = &*report.monitored;
        while let Some(&db) = rest.split_off_first()
            && let Ok(Some(args)) = parser.parse(rest)
            && let Ok(command) = Command::lookup(&args)
        {
            self.show_to_monitors(db, "lua", command, &args);
            rest = rest.split_at(args.consumed).1;
        }
    }
}

impl KnownScripts {
    /// Drops busy scripts that have not been reported for a while. A leader repeats its notification at every tick, so
    /// an old one comes from a leader that is gone.
    pub(super) fn expire_busy_scripts(&mut self, now: Nanos) {
        self.busy.retain(|_, (_, last_received_at)| now.since(*last_received_at) < SUSPECT_AFTER);
    }

    /// Caches the sources in the batch, and passes those that it names by SHA-1 to `on_named`.
    fn exchange_sources(&mut self, batch: &Batch, bytes_max: usize, mut on_named: impl FnMut(String, Bytes)) {
        for_each_command::<()>(batch, |command, args| {
            if let ("eval" | "eval_ro", [_, source, ..]) = (command.name, args)
                && source.len() <= SOURCE_BYTES_MAX
            {
                self.sources.insert(&sha1(source), source, bytes_max);
            }
            for sha in named_scripts(command.name, args).iter().map(|sha| Sources::name(sha)) {
                if let Some(source) = self.sources.get(&sha) {
                    on_named(sha, source);
                }
            }
            Continue(())
        });
    }
}

/// Whether a script was denied a command. Commits and receipts record only the replies of scripts, and no report.
/// As in Redis, the denial has the generic code `ERR`, so only its text identifies it.
pub(super) fn has_denied_script(reply: &Reply) -> bool {
    let mut errors = (0..reply.ends.len()).filter_map(|index| reply.part(index)?.strip_prefix(b"-"));
    errors.any(|error| error.starts_with(SCRIPT_DENIED.as_bytes()))
}

/// The rules for the commands that a client's scripts call. `None` allows everything, so a client without a login
/// gets empty rules.
fn rules_of_scripts(login: Option<&Login>) -> Option<PackedRules> {
    login.map_or(Some(PackedRules::default()), Login::packed_rules)
}
