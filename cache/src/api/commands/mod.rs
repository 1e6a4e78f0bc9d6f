//! The commands that the member of the connection answers, one family in each file.

mod acl;
pub(super) mod acl_log;
mod client;
pub(super) mod cluster;
pub(super) mod control;
mod info;
mod introspection;
mod multi;
#[path = "../pubsub.rs"]
pub(super) mod pubsub;
mod sentinel;
pub(super) mod session;
mod spanning;

use super::calls::Stop;
use super::connection::Connection;
use super::interests::Kind;
use super::{Mode, Server};
use crate::{Command, Writer, parse_int};

impl Server {
    pub(super) fn run_here(&mut self, conn: &mut Connection, command: &Command, args: &[&[u8]]) -> Result<(), Stop> {
        let (name, subcommand) = command.name.split_once('|').unwrap_or((command.name, ""));
        let operands = args.get(if subcommand.is_empty() { 1 } else { 2 }..).unwrap_or_default();
        match name {
            "cluster" | "asking" | "readonly" | "readwrite" if conn.client.mode == Mode::Standalone => {
                Err("ERR This instance has cluster support disabled".into())
            }
            _ if subcommand == "help" => introspection::help(name, &mut conn.reply()),
            "acl" => self.acl(conn, subcommand, operands),
            "client" => self.client(conn, subcommand, operands),
            "cluster" => self.cluster(conn, subcommand, operands),
            "command" => introspection::command(subcommand, operands, &mut conn.reply()),
            "config" => self.config(conn, subcommand, operands),
            "latency" => self.latency(subcommand, operands, &mut conn.reply()),
            "memory" => self.describe_memory(conn, subcommand),
            "monitor" => self.monitor(conn),
            "slowlog" => self.slowlog(subcommand, operands, &mut conn.reply()),
            "info" => self.info(conn, operands),
            "role" => self.role(conn.client.mode, &mut conn.reply()),
            "sentinel" => self.sentinel(subcommand, operands, &mut conn.reply()),
            "multi" => multi::begin(conn),
            "exec" => self.exec(conn),
            "discard" => multi::discard(conn),
            "watch" => self.watch(conn, operands),
            "subscribe" | "unsubscribe" => self.change_subscriptions(conn, name, Kind::Channel, operands),
            "psubscribe" | "punsubscribe" => self.change_subscriptions(conn, name, Kind::Pattern, operands),
            "ssubscribe" | "sunsubscribe" => self.change_subscriptions(conn, name, Kind::Shard, operands),
            _ => self.session(conn, name, operands),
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

/// Makes a client's argument fit for an error message.
pub(super) fn printable(arg: &[u8]) -> String {
    String::from_utf8_lossy(arg.get(..128).unwrap_or(arg)).replace(['\r', '\n'], " ")
}

/// Normalizes an option for matching.
pub(super) fn keyword(arg: &[u8]) -> String {
    printable(arg).to_ascii_lowercase()
}

/// Clients choose their code paths by this number.
const REDIS_VERSION: &str = "7.0.15";
pub(super) const SYNTAX: &str = "ERR syntax error";
