//! `HELLO`, `AUTH`, `SELECT`, `PING` and the other commands that concern only the connection.
//!
//! On the cluster port, the client's database 0 is `initial_db`.

use super::client::client_name;
use super::{REDIS_VERSION, SYNTAX, integer, integer_field, keyword, text_field};
use crate::api::clients::Clients;
use crate::api::clients::connection::{Connection, ReplyMode};
use crate::api::clients::login::Login;
use crate::api::clients::progress::{AccessDenied, Stop};
use crate::messages::{Flow, Mode};
use crate::model::acl::DEFAULT_USER;
use crate::model::error::printable;
use crate::{Protocol, parse_int};

impl Clients {
    pub(super) fn session_command(
        &mut self,
        conn: &mut Connection,
        name: &str,
        operands: &[&[u8]],
    ) -> Result<(), Stop> {
        match (name, operands) {
            ("hello", _) => self.hello(conn, operands)?,
            ("ping", [] | [_]) if conn.is_resp2_subscriber() => {
                let mut out = conn.reply();
                out.array(2);
                out.bulk(b"pong");
                out.bulk(operands.first().copied().unwrap_or_default());
            }
            ("ping", []) => conn.reply().simple("PONG"),
            ("ping" | "echo", [message]) => conn.reply().bulk(message),
            ("ping", _) => return Err("ERR wrong number of arguments for 'ping' command".into()),
            ("time", _) => {
                let mut out = conn.reply();
                out.array(2);
                out.bulk((self.router.time.wall_time_ms() / 1000).to_string().as_bytes());
                out.bulk((self.router.time.wall_time_ms() % 1000 * 1000).to_string().as_bytes());
            }
            ("lolwut", _) => conn.reply().verbatim(format!("Redis ver. {REDIS_VERSION}\n").as_bytes()),
            // There are no replicas in Redis' sense. A write has reached a quorum before its reply.
            ("wait", [replicas, timeout_ms]) => {
                integer(replicas)?;
                integer(timeout_ms)?;
                conn.reply().int(0);
            }
            ("waitaof", [local, replicas, timeout_ms]) => {
                integer(local)?;
                integer(replicas)?;
                integer(timeout_ms)?;
                let mut out = conn.reply();
                out.array(2);
                out.int(1);
                out.int(0);
            }
            // Every write is saved before its reply.
            ("lastsave", _) => conn.reply().int((self.router.time.wall_time_ms() / 1000).cast_signed()),
            ("module", _) => conn.reply().array(0),
            ("reset", _) => {
                self.unsubscribe_all(conn);
                self.tracking.stop(conn);
                conn.unwatch();
                conn.name.clear();
                conn.reply_mode = ReplyMode::On;
                conn.is_evicted_last = false;
                conn.no_touch = false;
                conn.no_work_limit = false;
                self.activity.monitors.remove(&conn.id);
                conn.login = Login::initial(&self.users, &conn.client);
                conn.multi = None;
                conn.protocol = Protocol::Resp2;
                conn.db = conn.initial_db;
                conn.readonly = false;
                conn.reply().simple("RESET");
            }
            _ => {
                self.change_session(conn, name, operands)?;
                conn.reply().ok();
            }
        }
        Ok(())
    }

    /// Runs the commands whose only reply is `OK`.
    fn change_session(&mut self, conn: &mut Connection, name: &str, operands: &[&[u8]]) -> Result<(), Stop> {
        match (name, operands) {
            ("select", [index]) => conn.db = conn.initial_db + conn.client.mode.database(index)?,
            ("auth", [password]) => {
                if self.users.by_name.get(DEFAULT_USER).is_some_and(|user| !self.users.needs_password(user)) {
                    return Err(NO_PASSWORD.into());
                }
                self.log_in(conn, DEFAULT_USER.as_bytes(), password)?;
            }
            ("auth", [user, password]) => self.log_in(conn, user, password)?,
            ("quit", _) => self.close(conn, Flow::Finish),
            ("unwatch", _) => conn.unwatch(),
            ("readonly" | "readwrite", _) => conn.readonly = name == "readonly",
            // `ASKING` matters only after an `ASK`, which this server never sends.
            ("asking", _) => {}
            _ => return Err(SYNTAX.into()),
        }
        Ok(())
    }

    /// `HELLO [protocol [AUTH user password] [SETNAME name]]`. Nothing changes unless the login succeeds.
    fn hello(&mut self, conn: &mut Connection, operands: &[&[u8]]) -> Result<(), Stop> {
        let protocol = match operands.first().map(|version| parse_int(version)) {
            None => conn.protocol,
            Some(Some(2)) => Protocol::Resp2,
            Some(Some(3)) => Protocol::Resp3,
            Some(Some(_)) => return Err("NOPROTO unsupported protocol version".into()),
            Some(None) => return Err("ERR Protocol version is not an integer or out of range".into()),
        };

        let mut options = operands.get(1..).unwrap_or_default();
        let mut credentials = None;
        let mut new_name = None;
        while let [option, values @ ..] = options {
            options = match (keyword(option).as_str(), values) {
                ("auth", [user, password, rest @ ..]) => {
                    credentials = Some((user, password));
                    rest
                }
                ("setname", [name, rest @ ..]) => {
                    new_name = Some(client_name("Client names", name)?);
                    rest
                }
                _ => return Err(format!("ERR Syntax error in HELLO option '{}'", printable(option)).into()),
            };
        }

        match credentials {
            Some((user, password)) => self.log_in(conn, user, password)?,
            None if !conn.is_logged_in() => {
                conn.pending.denied = Some(AccessDenied::Unauthenticated);
                return Err(HELLO_NEEDS_LOGIN.into());
            }
            None => {}
        }
        if let Some(name) = new_name {
            conn.name = name;
        }
        conn.protocol = protocol;

        let id = conn.id;
        let mode = conn.client.mode;
        let out = &mut conn.reply();
        out.map(7);
        text_field(out, "server", "redis");
        text_field(out, "version", REDIS_VERSION);
        integer_field(out, "proto", if protocol == Protocol::Resp3 { 3 } else { 2 });
        integer_field(out, "id", id.0.cast_signed());
        text_field(out, "mode", if mode == Mode::Cluster { "cluster" } else { "standalone" });
        text_field(out, "role", if self.router.is_replica(mode) { "replica" } else { "master" });
        out.bulk(b"modules");
        out.array(0);
        Ok(())
    }
}

const HELLO_NEEDS_LOGIN: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
    HELLO AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at \
    the same time";
const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the default user. \
    Are you sure your configuration is correct?";
