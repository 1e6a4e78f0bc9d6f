//! Commands and transactions that the cache cannot commit alone, because they concern another store or several groups.
//!
//! They are emitted as one [`Effect::Commit`], and complete like a batch from the log. The application parses the
//! foreign commands: `KV.*`, `MQ.*`, `SOURCE.WAIT`, and `TXN.*` except `TXN.EXEC`. The cache knows only their rows in
//! the command table.

use bytes::Bytes;

use crate::api::clients::Clients;
use crate::api::clients::calls::accepted;
use crate::api::clients::connection::{Connection, Multi};
use crate::api::clients::progress::{AccessDenied, CommandKind, Progress, Sent, Stop};
use crate::api::clients::route::{CROSS_DATABASE, Route, group_of_keys};
use crate::api::clients::scripts::has_denied_script;
use crate::leader::local::Effect;
use crate::messages::{CommitRequest, FIRST_GROUP, Reply, Status};
use crate::model::command::slices;
use crate::model::partition::SlotMap;
use crate::store::txn::Watched;
use crate::{Batch, Command, Protocol, encode_request};

impl Clients {
    /// Runs a write outside `MULTI` whose keys are in several groups, and which can be divided among them.
    pub(crate) fn commit_across_groups(&mut self, conn: &mut Connection, args: &[&[u8]]) -> Result<(), Stop> {
        // One group may have run the command before its slots moved. The application would run it again.
        if conn.pending.in_doubt {
            self.close_in_doubt(conn);
            return Err(Stop::Wait);
        }
        self.commit_alone(conn, args)
    }

    /// Runs a command outside `MULTI`. It leaves the connection's watches alone.
    pub(crate) fn commit_alone(&mut self, conn: &mut Connection, args: &[&[u8]]) -> Result<(), Stop> {
        let args = args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
        let reply = self.call_commit(conn, vec![(conn.db, args)], Vec::new())?;
        // There are no watches, so this status means that the command's own condition has failed.
        if reply.status() == Status::WatchFailed {
            conn.reply().null()
        } else {
            conn.reply().raw(&reply.bytes)
        }
        Ok(())
    }

    /// Returns the result of the commit, or starts it and returns [`Stop::Wait`]. The reply has a part for each
    /// command, or [`Status::WatchFailed`].
    pub(super) fn call_commit(
        &mut self,
        conn: &mut Connection,
        commands: Vec<(u8, Vec<Bytes>)>,
        watches: Vec<Watched>,
    ) -> Result<Reply, Stop> {
        if let Some(reply) = conn.pending.reply(Route::Log) {
            let reply = accepted(reply)?;
            if has_denied_script(&reply) {
                conn.pending.denied = Some(AccessDenied::Unauthorized);
            }
            return Ok(reply);
        }
        let request_bytes = commands.iter().flat_map(|(_, args)| args).map(Bytes::len).sum();
        self.router.settings.request_limit.check(request_bytes)?;
        conn.pending.group = FIRST_GROUP;
        if let Err(stop) = self.require_leader(conn) {
            // An error would say that nothing has changed, but this may be the retry of a transaction that has committed.
            let has_id =
                commands.iter().filter_map(|(_, args)| args.first()).any(|name| name.eq_ignore_ascii_case(b"txn.once"));
            if has_id && matches!(stop, Stop::Error(_)) {
                self.close_in_doubt(conn);
                return Err(Stop::Wait);
            }
            return Err(stop);
        }

        // Client-side caching must know the keys that are read before the request is sent, or it could miss a change.
        if conn.tracker.is_some() {
            for (db, args) in &commands {
                let mut request = Vec::new();
                encode_request(&slices(args), &mut request);
                self.tracking.begin_call(&Batch { db: (*db).into(), multi: true, ..conn.batch(request) });
            }
        }

        let copied = commands.iter().flat_map(|(_, args)| args).chain(watches.iter().map(|watch| &watch.key));
        let bytes = copied.map(|arg| arg.len() + size_of::<Bytes>()).sum();
        let call = self.start_call(conn, |call| Progress::InLog(Sent { call, writes: true, bytes }));
        let traceparent = commands.iter().find_map(|(_, args)| traceparent_of(args));
        conn.pending.kind = CommandKind::Commit { traceparent };
        let by = conn.authenticated_user();
        let resp3 = conn.protocol == Protocol::Resp3;
        let scripts = self.scripts_of_commit(conn, &commands);
        // A single command has no other that its error could abort.
        let is_plain = !conn.multi.as_ref().is_some_and(Multi::is_atomic);
        let request = CommitRequest { by, resp3, watches, tracker: conn.tracker, commands, scripts, is_plain };
        self.router.effects.push(Effect::Commit(call, request));
        Err(Stop::Wait)
    }
}

/// Returns the argument if the command is `TXN.TRACE`.
fn traceparent_of(args: &[Bytes]) -> Option<Bytes> {
    match args {
        [name, traceparent] if name.eq_ignore_ascii_case(b"txn.trace") => Some(traceparent.clone()),
        _ => None,
    }
}

/// Fails if a command of the cache can reach keys of other groups that it does not name, or names keys of several and
/// cannot be divided among them.
pub(super) fn require_known_groups(
    map: &SlotMap,
    db: u8,
    command: &Command,
    args: &[&[u8]],
) -> Result<(), &'static str> {
    if map.sharded_database().is_some_and(|sharded| command.reaches_any_key_of(sharded, db, args)) {
        return Err(match command.name {
            "swapdb" => CROSS_DATABASE,
            _ => "CROSSSLOT A command that can reach any key of the sharded database is not allowed in a transaction",
        });
    }
    let runs_in_one_group = command.runs_script() || (command.is_data() && command.args_per_key().is_none());
    if runs_in_one_group && !command.spans_slots() {
        group_of_keys(map, db, command, args)?;
    }
    Ok(())
}

/// Returns why a command cannot be part of the commit. The log would reject it too, but could not name it.
pub(super) fn unsupported_reason(command: &Command) -> Option<String> {
    let is_supported = command.is_foreign() || command.is_data() || command.runs_script();
    (!is_supported).then(|| format!("a transaction across stores or groups cannot contain '{}'", command.name))
}
