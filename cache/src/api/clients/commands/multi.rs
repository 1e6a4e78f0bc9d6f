//! `MULTI`, `EXEC` and `WATCH`, and `TXN.EXEC`, which is a whole transaction in one command.
//!
//! `exec` returns `Stop::Wait` for each request that it sends, and runs again from the start when the reply has
//! arrived. `pending.has_run()` is true once a part has its reply, and `pending.in_doubt` if an earlier attempt may have
//! run.
//!
//! If the keys of a transaction belong to one group, its data commands run there as one batch. Otherwise, or if it is a
//! `TXN.EXEC` or has a command of another store, they go to the application: see `commit.rs`. `PUBLISH` follows once
//! they have succeeded. Connection commands run last, while the replies are put in order.
//!
//! Pipelined transactions usually do not come here: see `transactions.rs`.

use std::collections::BTreeMap;
use std::mem;

use bytes::Bytes;
use triune_transport::{GroupId, Nanos};

use super::commit::{require_known_groups, unsupported_reason};
use crate::api::clients::Clients;
use crate::api::clients::activity::{CompletedCommand, error_at};
use crate::api::clients::connection::{Connection, Multi};
use crate::api::clients::group_commit::{BATCH_BYTES_MAX, GroupCommit};
use crate::api::clients::progress::{AccessDenied, Stop};
use crate::api::clients::route::{
    Route, as_flushdb, as_own_copy, common, flushes_own_database, group_of_keys, has_effect, is_redirected,
};
use crate::messages::{DurableRequest, FIRST_GROUP, Flow, Mode, Reply, Status};
use crate::model::acl::Denial;
use crate::model::command::{slices, split_command};
use crate::model::error::DISCARDED;
use crate::model::partition::SlotMap;
use crate::store::txn::{Watched, group_of};
use crate::{Batch, Command, Flags, Watch, encode_request, slot};

/// A transaction divided by route.
#[derive(Default)]
struct Plan {
    log: Part,
    pubsub: Part,
    /// For each queued command, its batch and its position there. `None` if it runs at this member, or is denied.
    positions: Vec<Option<(Route, usize)>>,
    /// On the cluster port, the slots of all keys.
    slots: Vec<u16>,
    /// The groups of all keys. An error represents a command whose keys are in several.
    groups: Vec<Result<GroupId, &'static str>>,
    /// Whether an error must abort the transaction, which only a commit does.
    is_atomic: bool,
    /// Whether an earlier attempt has committed, and has sent the messages.
    is_repeat: bool,
}

/// The batch of one route.
#[derive(Default)]
struct Part {
    /// The requests in RESP, with a `SELECT` wherever the database changes.
    commands: Vec<u8>,
    /// The number of requests.
    count: usize,
    /// The database after the last request.
    db: u8,
    watches: Vec<Watch>,
    writes: bool,
    has_scripts: bool,
    /// Whether a command is unfit for a log entry that is shared with other connections.
    needs_own_entry: bool,
    reply: Reply,
}

pub(super) fn begin(conn: &mut Connection) -> Result<(), Stop> {
    if conn.multi.is_some() {
        return Err("ERR MULTI calls can not be nested".into());
    }
    conn.multi = Some(Multi::default());
    conn.reply().ok();
    Ok(())
}

pub(super) fn discard(conn: &mut Connection) -> Result<(), Stop> {
    conn.multi.take().ok_or("ERR DISCARD without MULTI")?;
    conn.unwatch();
    conn.reply().ok();
    Ok(())
}

impl Connection {
    /// Ends the transaction because `EXEC` itself was rejected, and returns the error.
    pub(crate) fn abort_multi(&mut self, reason: &str) -> Stop {
        self.multi = None;
        self.unwatch();
        discarded(reason.into())
    }

    /// Queues the command if a transaction is open. Returns false if the command must run now.
    pub(crate) fn queue_in_multi(&mut self, command: &'static Command, args: &[&[u8]]) -> bool {
        let Some(multi) = &mut self.multi else { return false };
        if is_never_queued(command) {
            return false;
        }
        multi.push(self.client.mode, command, args);
        self.reply().simple("QUEUED");
        true
    }
}

impl Multi {
    /// Whether any error aborts the transaction. In a plain `MULTI` it is only a reply, as in Redis.
    pub(super) fn is_atomic(&self) -> bool {
        self.is_txn_exec || self.commands.iter().any(|(command, _)| command.is_foreign())
    }

    /// Queues a command. On the cluster port, it is confined to the database of that port.
    fn push(&mut self, mode: Mode, command: &'static Command, args: &[&[u8]]) {
        if flushes_own_database(mode, command) {
            return self.push(mode, Command::find_row(b"flushdb").expect("it is a command"), &as_flushdb(args));
        }
        let own_copy = as_own_copy(mode, command, args);
        let args = own_copy.as_deref().unwrap_or(args);
        self.bytes += args.iter().map(|arg| arg.len() + size_of::<Bytes>()).sum::<usize>();
        self.commands.push((command, args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect()));
    }
}

impl Clients {
    /// `WATCH`: reads the version of each key from its group, and keeps the versions for `EXEC`.
    pub(super) fn watch(&mut self, conn: &mut Connection, keys: &[&[u8]]) -> Result<(), Stop> {
        if conn.multi.is_some() {
            return Err("ERR WATCH inside MULTI is not allowed".into());
        }
        let db = conn.db;
        let mut keys_of = BTreeMap::<GroupId, Vec<Bytes>>::new();
        for key in keys {
            keys_of.entry(self.router.group_of(db, key)).or_default().push(Bytes::copy_from_slice(key));
        }

        // If slots move while a reply is in flight, the keys are regrouped and read again.
        conn.pending.gathered.generation = Some(self.router.layout.generation());
        let replies = self.call_each(conn, Route::Log, keys_of.keys().copied(), |clients, conn| {
            let keys = keys_of.get(&conn.pending.group).cloned().unwrap_or_default();
            clients.call_log(conn, DurableRequest::Versions(db, keys))
        })?;

        for ((group, keys), reply) in keys_of.into_iter().zip(replies) {
            conn.watched_key_bytes += keys.iter().map(Bytes::len).sum::<usize>();
            let watch = |(key, version)| Watched { db: db.into(), key, version, group: group.0 };
            conn.watches.extend(keys.into_iter().zip(reply.versions).map(watch));
        }
        conn.reply().ok();
        Ok(())
    }

    /// `EXEC`. The transaction stays open while the handler waits, because each run plans it again.
    pub(super) fn exec(&mut self, conn: &mut Connection) -> Result<(), Stop> {
        self.authorize_queued(conn);
        let multi = conn.multi.as_ref().ok_or("ERR EXEC without MULTI")?;
        let result = if multi.failed {
            Err("EXECABORT Transaction discarded because of previous errors.".into())
        } else {
            let plan = Plan::new(&self.router.layout.map, conn, multi);
            self.run_plan(conn, plan)
        };
        if !matches!(result, Err(Stop::Wait)) {
            conn.multi = None;
            conn.unwatch();
        }
        result
    }

    /// `TXN.EXEC count command arg… [count command arg…]…`: like `MULTI`, these commands and `EXEC`.
    ///
    /// The transaction is open only while the handler runs. The request stays in the input during a wait, and each run
    /// queues its commands again.
    pub(super) fn txn_exec(&mut self, conn: &mut Connection, command: &Command, words: &[&[u8]]) -> Result<(), Stop> {
        conn.multi = Some(Multi { is_txn_exec: true, ..Multi::default() });
        let result = self.queue_and_run(conn, command, words);
        conn.multi = None;
        if !matches!(result, Err(Stop::Wait)) {
            conn.unwatch();
        }
        result
    }

    fn queue_and_run(&mut self, conn: &mut Connection, command: &Command, mut words: &[&[u8]]) -> Result<(), Stop> {
        while let Some((count, rest)) = words.split_first() {
            let (args, later) = split_command(count, rest).map_err(|error| discarded(error.into()))?;
            self.queue_checked(conn, args).map_err(discarded)?;
            words = later;
        }
        // Only now is it known whether the transaction writes.
        self.enforce_pause(conn, command)?;

        let multi = conn.multi.as_ref().expect("the caller has opened the transaction");
        let mut plan = Plan::new(&self.router.layout.map, conn, multi);
        // A cluster client does not see the keys, so it cannot choose their member. Without slots, there is neither
        // `MOVED` nor `CROSSSLOT`, and the transaction is forwarded as on the other port.
        plan.slots.clear();
        self.run_plan(conn, plan)
    }

    /// Queues one command of `TXN.EXEC` if `MULTI` would accept it.
    fn queue_checked(&mut self, conn: &mut Connection, args: &[&[u8]]) -> Result<(), Stop> {
        let command = Command::resolve(args)?;
        if is_never_queued(command) || command.flags.contains(Flags::NO_MULTI) {
            return Err(format!("ERR '{}' is not allowed inside TXN.EXEC", command.name).into());
        }
        if conn.client.mode == Mode::Cluster {
            command.require_one_database(args)?;
        }
        // A transaction cannot be rejected once a part of it has run.
        if !conn.pending.has_run() {
            self.require_allowed(conn, command, args)?;
        }
        conn.multi.get_or_insert_default().push(conn.client.mode, command, args);
        Ok(())
    }

    /// Checks the queued commands again if the permissions have changed. As in Redis, the allowed ones still run.
    fn authorize_queued(&mut self, conn: &mut Connection) {
        let (Some(multi), Some(login)) = (&conn.multi, &conn.login) else { return };
        // The plan must stay the same once a part of it has run.
        if conn.pending.has_run() || !multi.permissions_changed {
            return;
        }

        let mut denied = BTreeMap::new();
        for (index, (command, args)) in multi.commands.iter().enumerate() {
            let Err(denial) = login.check(command, &slices(args)) else { continue };
            self.log_denial(conn, command, denial);
            let action = match denial {
                Denial::Command => "execute the command or subcommand",
                Denial::Key(..) | Denial::SortOption(_) => "touch the specified keys",
                Denial::Channel(..) => "access one of the channels used as arguments",
            };
            denied.insert(index, action);
        }
        conn.multi.get_or_insert_default().denied = denied;
    }

    /// Runs the part that has the keys, and then the rest.
    fn run_plan(&mut self, conn: &mut Connection, mut plan: Plan) -> Result<(), Stop> {
        self.redirect(conn, common(plan.slots.iter().copied())?, plan.log.writes || plan.pubsub.writes)?;
        let has_run = conn.pending.has_run();
        // Once a part has run, the transaction keeps its path, even if a slot migration would now produce another plan.
        let is_commit = if has_run { conn.pending.is_commit() } else { plan.needs_commit() };
        if is_commit {
            return self.run_commit(conn);
        }

        // If slots have moved since the first part ran, the keys may now be in several groups. Only the part without
        // keys is left then, and it goes to group 0.
        conn.pending.group = plan.group().unwrap_or(FIRST_GROUP);
        if !has_run && has_invalid_watch(&self.router.layout.map, conn) {
            // If an earlier attempt may have run, the null reply would wrongly say that nothing did.
            if conn.pending.in_doubt {
                self.close_in_doubt(conn)
            } else {
                conn.reply().null_array()
            }
            return Ok(());
        }

        // The failure of the first part discards the transaction.
        let first = if plan.log.is_empty() { Route::PubSub } else { Route::Log };
        self.run_part(conn, first, plan.part(first)).map_err(discarded)?;
        if plan.log.reply.status() == Status::WatchFailed {
            conn.reply().null_array();
            return Ok(());
        }
        self.finish_multi(conn, plan)
    }

    /// Sends the data commands, the scripts and the commands of other stores to the application.
    fn run_commit(&mut self, conn: &mut Connection) -> Result<(), Stop> {
        let Some(multi) = &conn.multi else { return Ok(()) };
        let map = &self.router.layout.map;
        let (mut plan, commands) = Plan::for_commit(map, conn, multi);
        if !conn.pending.has_run() {
            // A leader may have run the transaction as a batch before its slots moved. The application would run it
            // again.
            if conn.pending.in_doubt {
                self.close_in_doubt(conn);
                return Ok(());
            }
            // One denied command discards the whole transaction here. It may be a guard, a command that states a
            // condition for the commit, and the others would then run without that condition.
            if let Some(action) = multi.denied.values().next() {
                conn.pending.denied = Some(AccessDenied::Unauthorized);
                return Err(discarded(format!("{RULES_CHANGED}: no permission to {action}").into()));
            }
            // Only publications are in `plan.groups`. The channels of `SPUBLISH` have slots, and must be in one group.
            plan.group()?;
            // The later commands would run in the wrong database.
            let is_invalid_select = |(command, args): &(&Command, Vec<Bytes>)| {
                command.name == "select" && selected(conn, command, &slices(args)).is_none()
            };
            if multi.is_atomic() && multi.commands.iter().any(is_invalid_select) {
                return Err(discarded("REJECTED SELECT failed: ERR DB index is out of range".into()));
            }
            for (db, args) in &commands {
                let args = slices(args);
                let command = Command::resolve(&args)?;
                require_known_groups(map, *db, command, &args)?;
                if let Some(reason) = unsupported_reason(command) {
                    return Err(discarded(reason.into()));
                }
            }
        }

        plan.log.reply = self.call_commit(conn, commands, conn.watches.clone()).map_err(|stop| match stop {
            Stop::Error(text) if text.starts_with(b"COMMITTED") => Stop::Error(text),
            stop => discarded(stop),
        })?;
        if plan.log.reply.status() == Status::WatchFailed {
            conn.reply().null_array();
            return Ok(());
        }
        // The commit has checked the watches, and must keep its result if their slots move before the publications end.
        conn.unwatch();
        conn.pending.group = plan.group().unwrap_or(FIRST_GROUP);
        self.finish_multi(conn, plan)
    }

    /// Runs the publications and the connection commands, and writes all replies.
    fn finish_multi(&mut self, conn: &mut Connection, mut plan: Plan) -> Result<(), Stop> {
        // The first part has run, so a failure now is reported for each command that it leaves without a reply.
        let late_error = match self.run_part(conn, Route::PubSub, &mut plan.pubsub) {
            Err(Stop::Wait) => return Err(Stop::Wait),
            Err(Stop::Error(text)) => text,
            // The part has run, so a reply can be missing only if the leader does not know the command.
            Ok(()) => b"UNSUPPORTED the leader of the cache does not support this command".to_vec(),
        };

        // `multi` stays set, which tells the handlers that they must not wait.
        let Multi { commands, denied, .. } = conn.multi.as_mut().map(mem::take).unwrap_or_default();
        if conn.client.mode == Mode::Standalone
            && needs_one_group(conn, &commands, self.router.settings.cluster_database)
        {
            self.count_cross_slot_multi();
        }
        conn.reply().array(commands.len());
        let is_repeat = plan.is_repeat;
        for (index, ((command, args), position)) in commands.iter().zip(mem::take(&mut plan.positions)).enumerate() {
            if let Some(action) = denied.get(&index) {
                conn.reply().error(format!("{RULES_CHANGED}: no permission to {action}"));
                continue;
            }
            let start = conn.output.len();
            let args = &slices(args);
            match position.map(|(route, index)| plan.part(route).reply.part(index)) {
                // The outer `Option` says whether the command was in a batch, and the inner one whether it got a reply.
                Some(Some(reply)) => conn.reply().raw(reply),
                Some(None) => conn.reply().error(&late_error),
                None if is_repeat && is_publication(command) => conn.reply().int(0),
                None => {
                    if let Err(Stop::Error(text)) = self.run_here(conn, command, args) {
                        conn.reply().error(text);
                    }
                }
            }
            self.record(
                conn,
                CompletedCommand {
                    command,
                    args,
                    error: error_at(&conn.output, start),
                    duration: Nanos::ZERO,
                    in_multi: true,
                },
            );
        }
        // A `SUBSCRIBE` may have lost its permission while the batch was in flight.
        if !conn.may_keep_subscriptions() {
            self.close(conn, Flow::Finish);
        }
        Ok(())
    }

    /// Sends the batch of one route, unless it is empty, and stores its reply in `part`.
    fn run_part(&mut self, conn: &mut Connection, route: Route, part: &mut Part) -> Result<(), Stop> {
        if part.is_empty() {
            return Ok(());
        }
        conn.pending.may_share = route == Route::Log && self.may_share_transaction(conn, part);
        let watches = mem::take(&mut part.watches);
        let db = if route == Route::PubSub { conn.db.into() } else { 0 };
        let batch = Batch { db, multi: true, watches, ..conn.batch(mem::take(&mut part.commands)) };
        part.reply = match route {
            Route::PubSub => self.call_pubsub(conn, batch, part.writes)?,
            _ if part.has_scripts => self.call_scripts(conn, batch)?,
            _ => self.call_batch(conn, batch, part.writes)?,
        };
        Ok(())
    }

    /// Whether a transaction may be a section of a log entry that other connections use too.
    fn may_share_transaction(&self, conn: &Connection, part: &Part) -> bool {
        let is_small = part.commands.len() + conn.watched_key_bytes <= BATCH_BYTES_MAX;
        // A batch names one tracker, as the author of all its changes.
        let needs_own_entry = part.needs_own_entry || part.has_scripts || conn.tracker.is_some();
        part.writes && is_small && !needs_own_entry && self.shares_writes(conn.pending.group)
    }
}

/// Whether the command runs immediately even while a transaction is open.
fn is_never_queued(command: &Command) -> bool {
    matches!(command.name, "exec" | "discard" | "multi" | "watch" | "quit" | "reset")
}

fn is_publication(command: &Command) -> bool {
    matches!(command.name, "publish" | "spublish")
}

/// Whether a watched key has changed its group. Its versions are then not comparable.
fn has_invalid_watch(map: &SlotMap, conn: &Connection) -> bool {
    conn.watches.iter().any(|watch| group_of(map, watch.db, &watch.key).0 != watch.group)
}

impl Plan {
    /// Divides the watches and the queued commands by route.
    fn new(map: &SlotMap, conn: &Connection, multi: &Multi) -> Self {
        let mut plan = Self { is_atomic: multi.is_atomic(), ..Self::default() };
        for watch in &conn.watches {
            plan.log.watches.push(Watch { db: watch.db, key: watch.key.clone(), version: watch.version });
            plan.groups.push(Ok(group_of(map, watch.db, &watch.key)));
        }

        let mut db = conn.db;
        let mode = conn.client.mode;
        for (index, (command, args)) in multi.commands.iter().enumerate() {
            if multi.denied.contains_key(&index) {
                plan.positions.push(None);
                continue;
            }
            let args = slices(args);
            db = selected(conn, command, &args).unwrap_or(db);
            if mode == Mode::Cluster && is_redirected(command) {
                for key in command.keys(&args) {
                    plan.slots.push(slot(key));
                }
            }
            let route = Route::of(command, mode);
            // The batch of publications has no `SELECT`, so its shard channels are routed by the first database.
            let routed_db = if route == Route::PubSub { conn.db } else { db };
            if let Some(group) = group_of_keys(map, routed_db, command, &args).transpose() {
                plan.groups.push(group);
            }
            if route == Route::Log && !command.changes_functions() {
                plan.log.select(db);
            }
            let position = (route != Route::Here).then(|| (route, plan.part(route).push(command, &args)));
            plan.positions.push(position);
        }
        plan
    }

    /// Returns the commands for the application, each with its database. Its reply replaces that of the part for the log.
    fn for_commit(map: &SlotMap, conn: &Connection, multi: &Multi) -> (Self, Vec<(u8, Vec<Bytes>)>) {
        let is_repeat = conn.pending.reply(Route::Log).is_some_and(|reply| reply.status() == Status::Repeated);
        let mut plan = Self { is_repeat, ..Self::default() };
        let mut commands = Vec::new();
        let mut db = conn.db;
        for (command, stored) in &multi.commands {
            let args = slices(stored);
            db = selected(conn, command, &args).unwrap_or(db);
            let position = match Route::of(command, conn.client.mode) {
                Route::Here if !command.is_foreign() => None,
                _ if is_repeat && is_publication(command) => None,
                _ if command.group() == "pubsub" => {
                    if let Some(group) = group_of_keys(map, conn.db, command, &args).transpose() {
                        plan.groups.push(group);
                    }
                    Some((Route::PubSub, plan.pubsub.push(command, &args)))
                }
                _ => {
                    commands.push((db, stored.clone()));
                    Some((Route::Log, commands.len() - 1))
                }
            };
            plan.positions.push(position);
        }
        (plan, commands)
    }

    /// Whether the transaction is too wide for one batch, and must go to the application.
    fn needs_commit(&self) -> bool {
        self.is_atomic || self.group().is_err()
    }

    /// The one group of all keys, or an error if there are several.
    fn group(&self) -> Result<GroupId, &'static str> {
        common(self.groups.iter().copied())?.unwrap_or(Ok(FIRST_GROUP))
    }

    fn part(&mut self, route: Route) -> &mut Part {
        if route == Route::PubSub { &mut self.pubsub } else { &mut self.log }
    }
}

impl Part {
    fn is_empty(&self) -> bool {
        self.count == 0 && self.watches.is_empty()
    }

    /// Prepares for a command on the keys of `db`.
    fn select(&mut self, db: u8) {
        if self.db != db {
            self.db = db;
            encode_request(&[b"select", db.to_string().as_bytes()], &mut self.commands);
            self.count += 1;
        }
    }

    /// Adds a command, and returns its position in the batch.
    fn push(&mut self, command: &Command, args: &[&[u8]]) -> usize {
        encode_request(args, &mut self.commands);
        self.writes |= has_effect(command);
        self.has_scripts |= command.is_scripting();
        self.needs_own_entry |= !GroupCommit::admits(command) || !GroupCommit::admits_with_writes(command);
        self.count += 1;
        self.count - 1
    }
}

/// Whether the transaction would be rejected if the database `sharded` had each slot in another group.
fn needs_one_group(conn: &Connection, commands: &[(&'static Command, Vec<Bytes>)], sharded: u8) -> bool {
    let has_unsupported = commands.iter().any(|(command, _)| {
        let is_committed = Route::of(command, conn.client.mode) != Route::Here && command.group() != "pubsub";
        is_committed && unsupported_reason(command).is_some()
    });
    if !has_unsupported {
        return false;
    }

    // `None` represents group 0.
    let place = |db: u32, key: &[u8]| (db == u32::from(sharded)).then(|| slot(key));
    let mut places = Vec::from_iter(conn.watches.iter().map(|watch| place(watch.db, &watch.key)));
    let mut db = conn.db;
    for (command, args) in commands {
        let args = slices(args);
        db = selected(conn, command, &args).unwrap_or(db);
        places.extend(command.keys(&args).map(|key| place(db.into(), key)));
    }
    common(places.into_iter()).is_err()
}

/// Returns the database if the command is a valid `SELECT`.
fn selected(conn: &Connection, command: &Command, args: &[&[u8]]) -> Option<u8> {
    let ("select", [_, index]) = (command.name, args) else { return None };
    Some(conn.initial_db + conn.client.mode.database(index).ok()?)
}

/// Turns an error into the reply of an `EXEC` that has had no effect.
fn discarded(stop: Stop) -> Stop {
    let Stop::Error(reason) = stop else { return stop };
    Stop::Error([DISCARDED.as_bytes(), &*reason].concat())
}
const RULES_CHANGED: &str = "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC \
    call. This command is no longer allowed for the following reason";
