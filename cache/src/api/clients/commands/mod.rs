//! The commands that run on the connection's member, one family per file.
//!
//! A handler is a method of [`Clients`], or a function of the part that it needs. It writes its reply to the
//! connection, or returns a [`Stop`]. After [`Stop::Wait`] it runs again from the start, so what it does before a wait
//! must be idempotent.

mod acl;
mod acl_log;
mod client;
mod cluster;
mod commit;
mod config;
mod control;
mod docs;
mod info;
mod introspection;
mod multi;
mod sentinel;
mod session;
mod spanning;
mod tips;

use std::collections::BTreeSet;

pub(crate) use self::acl_log::{AclLog, Violation};
pub(crate) use self::config::ConfigOverrides;
pub(crate) use self::control::Pause;
pub(crate) use self::info::ServerStats;
use super::Clients;
use super::connection::Connection;
use super::progress::Stop;
use crate::messages::{Kind, Mode, describe_topics};
use crate::model::error::printable;
use crate::{Command, Writer, parse_int};

impl Clients {
    /// Calls the handler of a command whose route ends at this member.
    pub(super) fn run_here(&mut self, conn: &mut Connection, command: &Command, args: &[&[u8]]) -> Result<(), Stop> {
        let (name, subcommand) = command.name.split_once('|').unwrap_or((command.name, ""));
        let operands = args.get(if subcommand.is_empty() { 1 } else { 2 }..).unwrap_or_default();
        match name {
            "cluster" | "asking" | "readonly" | "readwrite" if conn.client.mode == Mode::Standalone => {
                Err("ERR This instance has cluster support disabled".into())
            }
            _ if subcommand == "help" => introspection::help(name, &mut conn.reply()),
            // A command of another store, such as `KV.*` or `MQ.*`.
            _ if command.is_foreign() => self.commit_alone(conn, args),
            "acl" => self.acl_command(conn, subcommand, operands),
            "client" => self.client_command(conn, subcommand, operands),
            "cluster" => cluster::run(&self.router, conn, subcommand, operands),
            "command" => introspection::command(conn.client.mode, subcommand, operands, &mut conn.reply()),
            "config" => self.config_command(conn, subcommand, operands),
            "latency" => self.activity.latency(&self.router, subcommand, operands, &mut conn.reply()),
            "memory" => self.describe_memory(conn, subcommand),
            "monitor" => self.monitor(conn),
            "pubsub" => {
                describe_topics(&self.subscribers, BTreeSet::len, command.name, operands, &mut conn.reply());
                Ok(())
            }
            "slowlog" => self.activity.slowlog(&self.router, subcommand, operands, &mut conn.reply()),
            "info" => self.info(conn, operands),
            "role" => sentinel::role(&self.router, conn.client.mode, &mut conn.reply()),
            "sentinel" => sentinel::run(&self.router, subcommand, operands, &mut conn.reply()),
            "multi" => multi::begin(conn),
            "exec" => self.exec(conn),
            "txn.exec" => self.txn_exec(conn, command, operands),
            "discard" => multi::discard(conn),
            "watch" => self.watch(conn, operands),
            "subscribe" | "unsubscribe" => self.change_subscriptions(conn, name, Kind::Channel, operands),
            "psubscribe" | "punsubscribe" => self.change_subscriptions(conn, name, Kind::Pattern, operands),
            "ssubscribe" | "sunsubscribe" => self.change_subscriptions(conn, name, Kind::Shard, operands),
            _ => self.session_command(conn, name, operands),
        }
    }
}

/// Writes one entry of a map whose value is text.
pub(super) fn text_field(out: &mut Writer<'_>, name: &str, value: &str) {
    out.bulk(name.as_bytes());
    out.bulk(value.as_bytes());
}

fn integer_field(out: &mut Writer<'_>, name: &str, value: i64) {
    out.bulk(name.as_bytes());
    out.int(value);
}

fn integer(text: &[u8]) -> Result<i64, &'static str> {
    parse_int(text).ok_or("ERR value is not an integer or out of range")
}

/// Normalizes an option for matching.
pub(super) fn keyword(arg: &[u8]) -> String {
    printable(arg).to_ascii_lowercase()
}

/// The version of Redis that this server reports. Clients choose their code paths by it.
const REDIS_VERSION: &str = "7.4.0";
pub(super) const SYNTAX: &str = "ERR syntax error";
