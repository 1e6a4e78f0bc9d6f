//! `MULTI`, `EXEC` and `WATCH`.
//!
//! The keys of a transaction belong to one class and group, and its data commands run there as one batch. What concerns
//! the other class (`PUBLISH` beside durable keys, the other half of `FLUSHALL`) follows once that batch has succeeded.
//! Connection commands run last, while the replies are put in order.

use std::collections::BTreeMap;
use std::mem;

use bytes::Bytes;
use triune_transport::{GroupId, Nanos};

use super::run_here;
use crate::acl::Denial;
use crate::api::Clients;
use crate::api::activity::{Answered, error_at};
use crate::api::connection::{Connection, Multi};
use crate::api::progress::Stop;
use crate::api::route::{Route, common, group_of_keys, has_effect};
use crate::messages::{Action, DurableRequest, FIRST, Flow, Mode, Reply, Status};
use crate::partition::SlotMap;
use crate::{Batch, Class, Command, Watch, encode_request, slot};

/// A transaction divided by class.
struct Plan {
    memory: Part,
    durable: Part,
    /// For each queued command, its batch and its position there. `None` if it runs here or not at all.
    sources: Vec<Option<(Class, usize)>>,
    /// On the cluster port, the slots of all keys.
    slots: Vec<u16>,
    /// The groups of all keys.
    groups: Vec<Result<GroupId, &'static str>>,
}

#[derive(Default)]
struct Part {
    commands: Vec<u8>,
    count: usize,
    db: u8,
    watches: Vec<Watch>,
    has_keys: bool,
    writes: bool,
    has_scripts: bool,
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

    /// Returns false if the command must run now.
    pub(crate) fn queue_in_multi(&mut self, command: &'static Command, args: &[&[u8]]) -> bool {
        let Some(multi) = &mut self.multi else { return false };
        if matches!(command.name, "exec" | "discard" | "multi" | "watch" | "quit" | "reset") {
            return false;
        }
        multi.bytes += args.iter().map(|arg| arg.len() + size_of::<Bytes>()).sum::<usize>();
        multi.commands.push((command, args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect()));
        self.reply().simple("QUEUED");
        true
    }
}

pub(super) fn watch(clients: &mut Clients, conn: &mut Connection, keys: &[&[u8]]) -> Result<(), Stop> {
    if conn.multi.is_some() {
        return Err("ERR WATCH inside MULTI is not allowed".into());
    }
    conn.pending.group = common(keys.iter().map(|key| clients.router.group_of(key)))?.unwrap_or(FIRST);
    let db = conn.db;
    let keys = keys.iter().map(|key| Bytes::copy_from_slice(key));
    let watch = |key, version| Watch { db: db.into(), key, version };
    let reply = if conn.class() == Class::Durable {
        clients.ask_log(conn, DurableRequest::Versions(db, keys.clone().collect()))?
    } else {
        let watches = keys.clone().map(|key| watch(key, 0)).collect();
        let reply = clients.ask_owner(conn, Action::Versions, Batch { watches, ..Batch::default() })?;
        conn.watch_epoch.get_or_insert(conn.pending.answered_by.1);
        reply
    };
    // The slots may have left that group while its reply was on the way.
    conn.watch_groups.insert(conn.pending.answered_by.0);
    conn.watched_key_bytes += keys.clone().map(|key| key.len()).sum::<usize>();
    conn.watches.extend(keys.zip(reply.versions).map(|(key, version)| watch(key, version)));
    conn.reply().ok();
    Ok(())
}

pub(super) fn exec(clients: &mut Clients, conn: &mut Connection) -> Result<(), Stop> {
    authorize_queued(clients, conn);
    let multi = conn.multi.as_ref().ok_or("ERR EXEC without MULTI")?;
    let result = if multi.failed {
        Err("EXECABORT Transaction discarded because of previous errors.".into())
    } else {
        let plan = Plan::new(&clients.router.layout.map, conn, multi);
        run_plan(clients, conn, plan)
    };
    if !matches!(result, Err(Stop::Wait)) {
        conn.multi = None;
        conn.unwatch();
    }
    result
}

/// Rights may have changed since the commands were queued. As in Redis, the other commands still run.
fn authorize_queued(clients: &mut Clients, conn: &mut Connection) {
    // The plan must stay the same once a part of it has run.
    let (Some(multi), Some(login), false) = (&conn.multi, &conn.login, conn.pending.has_run()) else { return };
    let mut denied = BTreeMap::new();
    for (index, (command, args)) in multi.commands.iter().enumerate().filter(|_| multi.rights_changed) {
        let Err(denial) = login.check(command, &slices(args)) else { continue };
        clients.log_denial(conn, command, denial);
        let action = match denial {
            Denial::Command => "execute the command or subcommand",
            Denial::Key(..) | Denial::SortOption(_) => "touch the specified keys",
            Denial::Channel(..) => "access one of the channels used as arguments",
        };
        denied.insert(index, action);
    }
    conn.multi.get_or_insert_default().denied = denied;
}

fn run_plan(clients: &mut Clients, conn: &mut Connection, mut plan: Plan) -> Result<(), Stop> {
    clients.redirect(conn, common(plan.slots.iter().copied())?, plan.memory.writes || plan.durable.writes)?;
    match plan.group() {
        // The slots may have moved since the first part ran.
        group if conn.pending.has_run() => conn.pending.group = group.unwrap_or(FIRST),
        Err(error) => return Err(error.into()),
        // Versions of different groups or classes are not comparable.
        Ok(group) if conn.has_void_watch || conn.watch_groups.iter().any(|watched| *watched != group) => {
            if conn.doubts.calls.is_empty() {
                conn.reply().null_array()
            } else {
                clients.close_in_doubt(conn)
            }
            return Ok(());
        }
        Ok(group) => conn.pending.group = group,
    }
    let (first, second) = match (plan.memory.has_keys, plan.durable.has_keys) {
        (true, true) => return Err(discarded(BOTH_CLASSES.into())),
        (false, true) => (Class::Durable, Class::Memory),
        (_, false) => (Class::Memory, Class::Durable),
    };
    run_part(clients, conn, first, plan.part(first)).map_err(discarded)?;
    if plan.part(first).reply.status() == Status::WatchFailed {
        conn.reply().null_array();
        return Ok(());
    }
    let late_error = match run_part(clients, conn, second, plan.part(second)) {
        Err(Stop::Wait) => return Err(Stop::Wait),
        Err(Stop::Error(text)) => text,
        Ok(()) => b"ERR the owner of the cache does not support this command".to_vec(),
    };
    // `multi` stays set, which tells the handlers that they must not wait.
    let Multi { commands, denied, .. } = conn.multi.as_mut().map(mem::take).unwrap_or_default();
    conn.reply().array(commands.len());
    for (index, ((command, args), source)) in commands.iter().zip(mem::take(&mut plan.sources)).enumerate() {
        if let Some(action) = denied.get(&index) {
            conn.reply().error(format!("{RULES_CHANGED}: no permission to {action}"));
            continue;
        }
        let (start, args) = (conn.output.len(), &slices(args));
        match source.map(|(class, index)| plan.part(class).reply.part(index)) {
            Some(Some(reply)) => conn.reply().raw(reply),
            Some(None) => conn.reply().error(&late_error),
            None => {
                if let Err(Stop::Error(text)) = run_here(clients, conn, command, args) {
                    conn.reply().error(text);
                }
            }
        }
        clients.record(conn, Answered { command, args, error: error_at(&conn.output, start), duration: Nanos::ZERO });
    }
    // A `SUBSCRIBE` may have lost its right while the batch was in flight.
    if !conn.may_keep_subscriptions() {
        clients.close(conn, Flow::Finish);
    }
    Ok(())
}

fn run_part(clients: &mut Clients, conn: &mut Connection, class: Class, part: &mut Part) -> Result<(), Stop> {
    if part.count > 0 || part.has_keys {
        let (db, watches) = (conn.any_database(class).into(), mem::take(&mut part.watches));
        let batch = Batch { db, multi: true, watches, ..conn.batch(mem::take(&mut part.commands)) };
        part.reply = if part.has_scripts {
            clients.ask_scripts(conn, class, batch)?
        } else {
            clients.ask(conn, class, batch, part.writes)?
        };
    }
    Ok(())
}

impl Plan {
    fn new(map: &SlotMap, conn: &Connection, multi: &Multi) -> Self {
        let [memory, durable] =
            [Class::Memory, Class::Durable].map(|class| Part { db: conn.any_database(class), ..Part::default() });
        let mut plan = Self { memory, durable, sources: Vec::new(), slots: Vec::new(), groups: Vec::new() };
        for watch in &conn.watches {
            let part = plan.part(conn.classes.of(watch.db as u8));
            part.watches.push(watch.clone());
            part.has_keys = true;
            plan.groups.push(Ok(map.group_of(slot(&watch.key))));
        }
        let (mut db, mode) = (conn.db, conn.client.mode);
        for (index, (command, args)) in multi.commands.iter().enumerate() {
            if multi.denied.contains_key(&index) {
                plan.sources.push(None);
                continue;
            }
            let args = slices(args);
            if let ("select", [_, index]) = (command.name, &*args) {
                db = mode.database(index).map_or(db, |index| conn.initial_db + index);
            }
            if mode == Mode::Cluster {
                plan.slots.extend(command.keys(&args).map(slot));
            }
            plan.groups.extend(group_of_keys(map, command, &args).transpose());
            let source = match Route::of(command, db, conn) {
                Route::Here => None,
                Route::To(class) => {
                    if command.is_data() || command.is_scripting() && !command.changes_functions() {
                        plan.part(class).select(db);
                    }
                    Some((class, plan.part(class).push(command, &args)))
                }
                Route::Both => {
                    // The reply comes from the other class, where it can still fail after the transaction has run.
                    let other = if conn.classes.of(db) == Class::Memory { Class::Durable } else { Class::Memory };
                    plan.part(conn.classes.of(db)).select(db);
                    plan.part(conn.classes.of(db)).push(command, &args);
                    Some((other, plan.part(other).push(command, &args)))
                }
            };
            plan.sources.push(source);
        }
        plan
    }

    fn group(&self) -> Result<GroupId, &'static str> {
        common(self.groups.iter().copied())?.unwrap_or(Ok(FIRST))
    }

    fn part(&mut self, class: Class) -> &mut Part {
        if class == Class::Memory { &mut self.memory } else { &mut self.durable }
    }
}

impl Part {
    fn select(&mut self, db: u8) {
        self.has_keys = true;
        if mem::replace(&mut self.db, db) != db {
            encode_request(&[b"select", db.to_string().as_bytes()], &mut self.commands);
            self.count += 1;
        }
    }

    /// Returns the command's position.
    fn push(&mut self, command: &Command, args: &[&[u8]]) -> usize {
        encode_request(args, &mut self.commands);
        self.writes |= has_effect(command);
        self.has_scripts |= command.is_scripting();
        self.count += 1;
        self.count - 1
    }
}

fn slices(args: &[Bytes]) -> Vec<&[u8]> {
    args.iter().map(|arg| &**arg).collect()
}

fn discarded(stop: Stop) -> Stop {
    let Stop::Error(reason) = stop else { return stop };
    Stop::Error([b"EXECABORT Transaction discarded because of: ", &*reason].concat())
}

const BOTH_CLASSES: &str =
    "a transaction cannot use both memory databases (--cache-memory-databases) and durable databases";
const RULES_CHANGED: &str = "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC \
    call. This command is no longer allowed for the following reason";
