//! `CLIENT`. On the standalone port, `LIST` and `KILL` cover all members. Everything else concerns this member.
//!
//! The leader of group 0 forwards `LIST` or `KILL` to the other members, which run `serve_client_list`, and
//! concatenates their lines.

use bytes::Bytes;
use triune_transport::Nanos;

use super::{SYNTAX, keyword};
use crate::api::clients::Clients;
use crate::api::clients::connection::Connection;
use crate::api::clients::progress::Stop;
use crate::messages::{Action, ClientListQuery, ClientListResponse, ConnectionId, Flow, Mode};
use crate::model::error::printable;
use crate::{Batch, Parser, encode_request, parse_int};

/// A condition of `CLIENT LIST` or `CLIENT KILL`.
enum Filter<'a> {
    Ids(Vec<u64>),
    Not(ConnectionId),
    Type(String),
    Remote(&'a [u8]),
    Local(&'a [u8]),
    User(&'a [u8]),
    /// The connection was opened at or before this time. `None` matches nothing.
    OpenedBy(Option<Nanos>),
}

impl Clients {
    pub(super) fn client_command(
        &mut self,
        conn: &mut Connection,
        subcommand: &str,
        operands: &[&[u8]],
    ) -> Result<(), Stop> {
        let id = conn.id.0;
        match (subcommand, operands) {
            ("id", _) => conn.reply().int(id.cast_signed()),
            ("getname", _) => {
                let name = conn.name.clone();
                conn.reply().optional((!name.is_empty()).then_some(name.as_bytes()));
            }
            ("setname", [name]) => {
                conn.name = client_name("Client names", name)?;
                conn.reply().ok();
            }
            ("setinfo", [attribute, value]) => {
                let field = match keyword(attribute).as_str() {
                    "lib-name" => &mut conn.library,
                    "lib-ver" => &mut conn.library_version,
                    _ => return Err(format!("ERR Unrecognized option '{}'", printable(attribute)).into()),
                };
                *field = client_name(&printable(attribute), value)?;
                conn.reply().ok();
            }
            ("tracking", [switch, options @ ..]) => self.set_tracking(conn, switch, options)?,
            ("caching", [answer]) => self.tracking.set_caching(conn, answer)?,
            ("trackinginfo", _) => self.tracking.describe(conn),
            ("getredir", _) => {
                let id = self.tracking.redirection(conn);
                conn.reply().int(id);
            }
            ("no-evict", [switch]) if matches!(&*keyword(switch), "on" | "off") => {
                conn.is_evicted_last = keyword(switch) == "on";
                conn.reply().ok();
            }
            ("no-touch", [switch]) if matches!(&*keyword(switch), "on" | "off") => {
                conn.no_touch = keyword(switch) == "on";
                conn.reply().ok();
            }
            ("no-work-limit", [switch]) if matches!(&*keyword(switch), "on" | "off") => {
                conn.no_work_limit = keyword(switch) == "on";
                conn.reply().ok();
            }
            ("reply", [mode]) => conn.set_reply_mode(mode)?,
            ("pause", [ms]) => self.pause_clients(conn, ms, b"all")?,
            ("pause", [ms, mode]) => self.pause_clients(conn, ms, mode)?,
            ("unpause", _) => {
                self.end_pause();
                conn.reply().ok();
            }
            ("unblock", [id]) => self.unblock_client(conn, id, b"timeout")?,
            ("unblock", [id, reason]) => self.unblock_client(conn, id, reason)?,
            ("info", _) => {
                let line = self.describe(conn);
                conn.reply().verbatim(line.as_bytes());
            }
            ("list" | "kill", _) => self.list_or_kill(conn, subcommand, operands)?,
            _ => return Err(SYNTAX.into()),
        }
        Ok(())
    }

    /// Runs the `CLIENT LIST` or `CLIENT KILL` of another member's client.
    pub(crate) fn serve_client_list(
        &mut self,
        ClientListQuery { number, request }: &ClientListQuery,
    ) -> ClientListResponse {
        let mut lines = String::new();
        if let Ok(Some(args)) = Parser::default().parse(request)
            && let [subcommand, operands @ ..] = &*args
            && let Ok(filters) = self.parse_filters(None, &keyword(subcommand), operands)
        {
            let selected = self.select_clients(None, &filters);
            let ids: Vec<_> = selected.iter().map(|conn| conn.id).collect();
            lines = selected.into_iter().map(|conn| self.describe(conn)).collect();
            if *subcommand == b"kill" {
                self.kill_clients(&ids);
            }
        }
        ClientListResponse { number: *number, lines: lines.into() }
    }

    /// Runs `CLIENT LIST` or `CLIENT KILL` for a client of this member.
    fn list_or_kill(&mut self, conn: &mut Connection, name: &str, operands: &[&[u8]]) -> Result<(), Stop> {
        let filters = self.parse_filters(Some(conn.id), name, operands)?;
        let is_here = |id: &u64| self.connections.contains_key(&ConnectionId(*id));
        let names_only_local_ids =
            filters.iter().any(|filter| matches!(filter, Filter::Ids(ids) if ids.iter().all(is_here)));
        // The other members are queried first. The handler runs again when their response arrives, and would otherwise
        // kill the local connections in its first run and miss them in its count.
        let elsewhere =
            if names_only_local_ids { Bytes::new() } else { self.query_other_members(conn, name, operands)? };
        let selected = self.select_clients(Some(conn), &filters);
        if name == "list" {
            let text: String = selected.into_iter().map(|conn| self.describe(conn)).collect();
            conn.reply().verbatim(&[text.as_bytes(), &elsewhere].concat());
            return Ok(());
        }
        let ids: Vec<_> = selected.into_iter().map(|conn| conn.id).collect();
        self.kill_clients(&ids);
        if ids.contains(&conn.id) {
            self.close(conn, Flow::Finish);
        }
        // The old form, `CLIENT KILL addr`, has other replies than the form with filters.
        match (operands, ids.len() + elsewhere.split_inclusive(|byte| *byte == b'\n').count()) {
            ([_], 0) => return Err("ERR No such client".into()),
            ([_], _) => conn.reply().ok(),
            (_, count) => conn.reply().count(count),
        }
        Ok(())
    }

    /// Returns the lines of the members that respond in time. An operator needs these commands most during an outage,
    /// so they do not fail without a leader.
    fn query_other_members(
        &mut self,
        conn: &mut Connection,
        subcommand: &str,
        operands: &[&[u8]],
    ) -> Result<Bytes, Stop> {
        // A cluster client queries each node itself. Handlers cannot wait inside a transaction.
        if conn.client.mode == Mode::Cluster || conn.multi.is_some() || self.router.members.len() < 2 {
            return Ok(Bytes::new());
        }
        let mut request = Vec::new();
        encode_request(&[&[subcommand.as_bytes()], operands].concat(), &mut request);
        // The command then waits only briefly for the leader.
        conn.pending.optional = true;
        match self.call_leader(conn, Action::ClientList, Batch { commands: request.into(), ..Batch::default() }) {
            Ok(reply) => Ok(reply.bytes),
            Err(Stop::Wait) => Err(Stop::Wait),
            Err(Stop::Error(_)) => Ok(Bytes::new()),
        }
    }

    /// The connections that match all filters, by ID. `caller` is the one that runs the command, if it is on this
    /// member.
    fn select_clients<'a>(&'a self, caller: Option<&'a Connection>, filters: &[Filter<'_>]) -> Vec<&'a Connection> {
        let mut selected: Vec<_> = self.other_connections().chain(caller).collect();
        selected.retain(|conn| filters.iter().all(|filter| filter.matches(conn)));
        selected.sort_by_key(|conn| conn.id);
        selected
    }

    /// Closes connections. This does not reach the one that is running a command.
    fn kill_clients(&mut self, ids: &[ConnectionId]) {
        for id in ids {
            self.with_connection(*id, |clients, conn| clients.close(conn, Flow::Abort));
        }
    }

    fn parse_filters<'a>(
        &self,
        caller: Option<ConnectionId>,
        subcommand: &str,
        operands: &[&'a [u8]],
    ) -> Result<Vec<Filter<'a>>, Stop> {
        match (subcommand, operands) {
            ("list", []) => Ok(Vec::new()),
            ("list", [option, name]) if keyword(option) == "type" => Ok(vec![Filter::of_type(name)?]),
            ("list", [option, ids @ ..]) if keyword(option) == "id" && !ids.is_empty() => {
                Ok(vec![Filter::of_ids(ids).ok_or("ERR Invalid client ID")?])
            }
            ("kill", [addr]) => Ok(vec![Filter::Remote(addr)]),
            ("kill", _) => self.kill_filters(caller, operands),
            _ => Err(SYNTAX.into()),
        }
    }

    fn kill_filters<'a>(&self, caller: Option<ConnectionId>, operands: &[&'a [u8]]) -> Result<Vec<Filter<'a>>, Stop> {
        let (pairs, []) = operands.as_chunks() else { return Err(SYNTAX.into()) };
        let mut filters = Vec::new();
        let mut skip_me = true;
        for [option, value] in pairs {
            match (keyword(option).as_str(), keyword(value).as_str()) {
                ("id", _) => filters.push(Filter::of_ids(&[value]).ok_or("ERR client-id should be greater than 0")?),
                ("type", _) => filters.push(Filter::of_type(value)?),
                ("addr", _) => filters.push(Filter::Remote(value)),
                ("laddr", _) => filters.push(Filter::Local(value)),
                ("user", _) if !self.users.by_name.contains_key(&*String::from_utf8_lossy(value)) => {
                    return Err(format!("ERR No such user '{}'", printable(value)).into());
                }
                ("user", _) => filters.push(Filter::User(value)),
                ("maxage", _) => {
                    let age_s =
                        parse_int(value).filter(|age_s| *age_s > 0).ok_or("ERR maxage should be greater than 0")?;
                    let age_ns = age_s.cast_unsigned().saturating_mul(1_000_000_000);
                    filters.push(Filter::OpenedBy(self.router.time.now.0.checked_sub(age_ns).map(Nanos)));
                }
                ("skipme", answer @ ("yes" | "no")) => skip_me = answer == "yes",
                _ => return Err(SYNTAX.into()),
            }
        }
        if skip_me && let Some(caller) = caller {
            filters.push(Filter::Not(caller));
        }
        Ok(filters)
    }
}

impl Filter<'_> {
    fn of_type(name: &[u8]) -> Result<Self, String> {
        match keyword(name).as_str() {
            name @ ("normal" | "pubsub" | "master" | "replica" | "slave") => Ok(Self::Type(name.to_owned())),
            _ => Err(format!("ERR Unknown client type '{}'", printable(name))),
        }
    }

    fn of_ids(ids: &[&[u8]]) -> Option<Self> {
        let positive = |id: &&[u8]| parse_int(id).filter(|id| *id > 0).map(i64::cast_unsigned);
        ids.iter().map(positive).collect::<Option<_>>().map(Self::Ids)
    }

    fn matches(&self, conn: &Connection) -> bool {
        match self {
            Self::Ids(ids) => ids.contains(&conn.id.0),
            Self::Not(id) => *id != conn.id,
            Self::Type(name) => name == if conn.subscriptions.is_empty() { "normal" } else { "pubsub" },
            Self::Remote(addr) => *addr == conn.client.remote.as_bytes(),
            Self::Local(addr) => *addr == conn.client.local.as_bytes(),
            Self::User(name) => *name == conn.user().as_bytes(),
            Self::OpenedBy(time) => time.is_some_and(|time| conn.opened_at <= time),
        }
    }
}

/// Validates a text that `CLIENT LIST` shows. `what` names it in the error.
pub(super) fn client_name(what: &str, name: &[u8]) -> Result<String, String> {
    if !name.iter().all(u8::is_ascii_graphic) {
        return Err(format!("ERR {what} cannot contain spaces, newlines or special characters."));
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(format!("LIMIT {what} cannot be longer than {NAME_BYTES_MAX} bytes."));
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

/// The longest name of a client or a library. Every entry of `ACL LOG` has a copy.
const NAME_BYTES_MAX: usize = 4096;
