//! Selects the commands for the audit log: administrative commands, and those that flush a database.

use super::batches::{Change, ChangeKind, ChangeOutcome};
use crate::api::clients::Clients;
use crate::api::clients::connection::Connection;
use crate::api::clients::parameters::Parameter;
use crate::messages::CallStats;
use crate::model::command::{slices, split_command};
use crate::{Command, Parser};

impl Clients {
    /// Reports a command that has its reply, if it is such a change. `error` is that reply without the leading `-`.
    pub(super) fn audit(&mut self, conn: &Connection, command: &'static Command, args: &[&[u8]], error: Option<&[u8]>) {
        let Some((kind, target)) = change_of(command, args, conn.db) else { return };
        // A target is short, so each parameter gets an entry of its own.
        let targets = match command.name {
            _ if error.is_some() => without_secrets(command, args, target),
            "config|set" => args.chunks(2).skip(1).map(|pair| join(pair.iter())).collect(),
            _ => vec![target],
        };
        let outcome = if error.is_some() { ChangeOutcome::Failed } else { ChangeOutcome::Succeeded };
        for target in targets {
            self.activity.batches.change(
                conn,
                self.router.time.now,
                Change { kind, command, target: &target, outcome },
            );
        }
    }

    /// Reports the calls of a script, if they are such changes. Their arguments are not known here.
    pub(crate) fn audit_script_calls(&mut self, conn: &Connection, command: &'static Command, tally: &CallStats) {
        if tally.has_run
            && let Some((kind, _)) = change_of(command, &[], conn.db)
        {
            let outcome = if tally.code.is_empty() { ChangeOutcome::Succeeded } else { ChangeOutcome::Failed };
            let change = Change { kind, command, target: "in a script", outcome };
            self.activity.batches.change(conn, self.router.time.now, change);
        }
    }

    /// Reports the in-flight changes of a closing connection. They may still take effect, and a client must not evade
    /// the audit log by disconnecting.
    pub(crate) fn audit_unanswered(&mut self, conn: &Connection) {
        if conn.progress.is_ready() && conn.pending.started_at.is_none() {
            return;
        }
        let now = self.router.time.now;
        let mut report = |command: &'static Command, args: &[&[u8]]| {
            let change = change_of(command, args, conn.db);
            if let Some((kind, target)) = change.filter(|_| conn.may_run(command, args)) {
                for target in without_secrets(command, args, target) {
                    let change = Change { kind, command, target: &target, outcome: ChangeOutcome::Unanswered };
                    self.activity.batches.change(conn, now, change);
                }
            }
        };
        for (command, args) in conn.multi.iter().flat_map(|multi| &multi.commands) {
            report(command, &slices(args));
        }

        // The first command of the input is always in flight, and further ones if they share its call.
        let sent_bytes = conn.pending.sent_input_bytes().max(1);
        let mut parser = Parser::default();
        let mut at = 0;
        while at < sent_bytes
            && let Some(rest) = conn.input.get(at..)
            && let Ok(Some(args)) = parser.parse(rest)
        {
            if !args.is_empty()
                && let Ok(command) = Command::resolve(&args)
            {
                report(command, &args);
                for inner in commands_in(command, &args) {
                    if let Ok(command) = Command::resolve(inner) {
                        report(command, inner);
                    }
                }
            }
            at += args.consumed;
        }
    }
}

/// Returns the kind of a change and its target. The target contains no password if the command succeeded.
fn change_of(command: &Command, args: &[&[u8]], db: u8) -> Option<(ChangeKind, String)> {
    // Fast path for ordinary commands.
    if command.has_keys() {
        return None;
    }
    let operands = args.iter().skip(if command.name.contains('|') { 2 } else { 1 });
    Some(match command.name {
        "flushall" => (ChangeKind::Deletion, String::new()),
        "flushdb" => (ChangeKind::Deletion, format!("database {db}")),
        "swapdb" => (ChangeKind::Deletion, join(operands)),
        "acl|setuser" => (ChangeKind::Administration, join(operands.filter(|rule| !is_password_rule(rule)))),
        "acl|log" if args.get(2).is_some_and(|operand| operand.eq_ignore_ascii_case(b"reset")) => {
            (ChangeKind::Administration, join(operands))
        }
        // No parameter that `CONFIG SET` accepts is a secret.
        "config|set"
        | "acl|deluser"
        | "client|kill"
        | "client|pause"
        | "client|unblock"
        | "client|no-work-limit"
        | "function|delete" => (ChangeKind::Administration, join(operands)),
        // An export of the cache reads ordinary keys, and only this first command distinguishes it.
        "function|dump" => (ChangeKind::Administration, "export".into()),
        "function|load" | "function|restore" | "function|flush" | "function|kill" | "script|flush" | "script|kill"
        | "client|unpause" | "config|resetstat" | "latency|reset" | "slowlog|reset" | "monitor" => {
            (ChangeKind::Administration, String::new())
        }
        _ => return None,
    })
}

/// Returns the targets of a change that has not succeeded. In `ACL SETUSER` and `CONFIG SET`, a part of an unquoted
/// password can then appear anywhere after the first operand. Of the later ones, only the names of parameters are kept.
fn without_secrets(command: &Command, args: &[&[u8]], target: String) -> Vec<String> {
    let first = args.get(2).into_iter();
    match command.name {
        "acl|setuser" => vec![join(first.filter(|name| !is_password_rule(name)))],
        "config|set" => {
            let later =
                args.iter().skip(4).step_by(2).take(PARAMETERS_MAX).filter(|name| Parameter::find(name).is_some());
            first.chain(later).map(|name| join(std::iter::once(name))).collect()
        }
        _ => vec![target],
    }
}

/// Whether a rule of `ACL SETUSER` adds or removes a password or its hash.
fn is_password_rule(rule: &[u8]) -> bool {
    matches!(rule.first(), Some(b'>' | b'<' | b'#' | b'!'))
}

/// Returns the commands in a `TXN.EXEC`. Any other command has none.
fn commands_in<'a>(command: &Command, args: &'a [&'a [u8]]) -> impl Iterator<Item = &'a [&'a [u8]]> {
    let mut words = args.get(1..).filter(|_| command.name == "txn.exec").unwrap_or_default();
    std::iter::from_fn(move || {
        let (count, rest) = words.split_first()?;
        let (inner, later) = split_command(count, rest).ok()?;
        words = later;
        Some(inner)
    })
}

fn join<'a>(args: impl Iterator<Item = &'a &'a [u8]>) -> String {
    let beginnings = args.take(ARGS_MAX).map(|arg| String::from_utf8_lossy(arg.get(..ARG_BYTES_MAX).unwrap_or(arg)));
    Vec::from_iter(beginnings).join(" ")
}

/// More than a valid `CONFIG SET` can name.
const PARAMETERS_MAX: usize = 64;
const ARGS_MAX: usize = 32;
const ARG_BYTES_MAX: usize = 128;
