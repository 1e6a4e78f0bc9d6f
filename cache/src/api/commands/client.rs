//! `CLIENT`. It sees the connections of this member only.

use super::{SYNTAX, keyword, printable};
use crate::acl::Users;
use crate::server::calls::Stop;
use crate::server::connection::Connection;
use crate::server::{Flow, Server};
use crate::{Protocol, parse_int};

/// A condition of `CLIENT LIST` or `CLIENT KILL`.
enum Filter<'a> {
    Ids(Vec<u64>),
    Not(u64),
    Type(String),
    Remote(&'a [u8]),
    Local(&'a [u8]),
    User(&'a [u8]),
}

impl Server {
    pub(super) fn client(&mut self, conn: &mut Connection, subcommand: &str, operands: &[&[u8]]) -> Result<(), Stop> {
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
            ("caching", [answer]) => self.set_caching(conn, answer)?,
            ("trackinginfo", _) => self.describe_tracking(conn),
            ("resume", _) => self.resume_tracking(conn, operands)?,
            ("getredir", _) => {
                let id = self.redirection(conn);
                conn.reply().int(id);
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
            ("info", _) => self.list(conn, &[Filter::Ids(vec![id])]),
            ("list", []) => self.list(conn, &[]),
            ("list", [option, name]) if keyword(option) == "type" => self.list(conn, &[Filter::of_type(name)?]),
            ("list", [option, ids @ ..]) if keyword(option) == "id" && !ids.is_empty() => {
                self.list(conn, &[Filter::of_ids(ids).ok_or("ERR Invalid client ID")?]);
            }
            ("kill", [addr]) => match self.kill(conn, &[Filter::Remote(addr)]) {
                0 => return Err("ERR No such client".into()),
                _ => conn.reply().ok(),
            },
            ("kill", _) => {
                let count = self.kill(conn, &kill_filters(&self.users, id, operands)?);
                conn.reply().count(count);
            }
            _ => return Err(SYNTAX.into()),
        }
        Ok(())
    }

    fn select_clients<'a>(&'a self, conn: &'a Connection, filters: &[Filter<'_>]) -> Vec<&'a Connection> {
        let mut selected: Vec<_> = self.other_connections().chain([conn]).collect();
        selected.retain(|conn| filters.iter().all(|filter| filter.matches(conn)));
        selected.sort_by_key(|conn| conn.id);
        selected
    }

    fn list(&self, conn: &mut Connection, filters: &[Filter<'_>]) {
        let text: String = self.select_clients(conn, filters).into_iter().map(|conn| self.describe(conn)).collect();
        conn.reply().verbatim(text.as_bytes());
    }

    fn kill(&mut self, conn: &mut Connection, filters: &[Filter<'_>]) -> usize {
        let ids: Vec<_> = self.select_clients(conn, filters).into_iter().map(|conn| conn.id).collect();
        for id in &ids {
            if *id == conn.id {
                self.close(conn, Flow::Finish);
            } else {
                self.with_connection(*id, |server, other| server.close(other, Flow::Abort));
            }
        }
        ids.len()
    }

    pub(super) fn describe(&self, conn: &Connection) -> String {
        let Connection { client, name, db, subscriptions, last_command, library, library_version, .. } = conn;
        let seconds_since = |time| self.time.now.since(time).as_millis() / 1000;
        let flags = [
            self.activity.monitors.contains(&conn.id),
            !subscriptions.is_empty(),
            conn.multi.is_some(),
            conn.is_blocked(),
            conn.readonly,
        ];
        let flags: String = "OPxbr".chars().zip(flags).filter_map(|(flag, set)| set.then_some(flag)).collect();
        let flags = flags + self.tracking_flags(conn);
        let (qbuf, free) = (conn.input.len().max(conn.progress.input_bytes), conn.input.capacity() - conn.input.len());
        let (queued, rbs) = (conn.multi.as_ref().map_or(0, |multi| multi.bytes), conn.output.capacity());
        format!(
            "id={id} addr={remote} laddr={local} fd=-1 name={name} age={age} idle={idle} flags={flags} db={db} \
             sub={sub} psub={psub} ssub={ssub} multi={multi} qbuf={qbuf} qbuf-free={free} argv-mem=0 multi-mem={queued} \
             rbs={rbs} rbp={rbs} obl=0 oll=0 omem={omem} tot-mem={total} events=r cmd={last_command} user={user} \
             redir={redir} resp={resp} lib-name={library} lib-ver={library_version}\n",
            id = conn.id.0,
            remote = client.remote,
            local = client.local,
            age = seconds_since(conn.opened_at),
            idle = seconds_since(conn.active_at),
            flags = if flags.is_empty() { "N" } else { &flags },
            sub = subscriptions.channels.len(),
            psub = subscriptions.patterns.len(),
            ssub = subscriptions.shards.len(),
            multi = conn.multi.as_ref().map_or(-1, |multi| multi.commands.len().cast_signed()),
            total = size_of::<Connection>() as u64 + conn.counted_bytes,
            omem = conn.output.len(),
            user = conn.user(),
            redir = self.redirection(conn),
            resp = if conn.protocol == Protocol::Resp3 { 3 } else { 2 },
        )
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
            Self::Not(id) => *id != conn.id.0,
            Self::Type(name) => name == if conn.subscriptions.is_empty() { "normal" } else { "pubsub" },
            Self::Remote(addr) => *addr == conn.client.remote.as_bytes(),
            Self::Local(addr) => *addr == conn.client.local.as_bytes(),
            Self::User(name) => *name == conn.user().as_bytes(),
        }
    }
}

fn kill_filters<'a>(users: &Users, own_id: u64, operands: &[&'a [u8]]) -> Result<Vec<Filter<'a>>, Stop> {
    let (pairs, []) = operands.as_chunks() else { return Err(SYNTAX.into()) };
    let (mut filters, mut skip_me) = (Vec::new(), true);
    for [option, value] in pairs {
        match (keyword(option).as_str(), keyword(value).as_str()) {
            ("id", _) => filters.push(Filter::of_ids(&[value]).ok_or("ERR client-id should be greater than 0")?),
            ("type", _) => filters.push(Filter::of_type(value)?),
            ("addr", _) => filters.push(Filter::Remote(value)),
            ("laddr", _) => filters.push(Filter::Local(value)),
            ("user", _) if !users.by_name.contains_key(&*String::from_utf8_lossy(value)) => {
                return Err(format!("ERR No such user '{}'", printable(value)).into());
            }
            ("user", _) => filters.push(Filter::User(value)),
            ("skipme", answer @ ("yes" | "no")) => skip_me = answer == "yes",
            _ => return Err(SYNTAX.into()),
        }
    }
    filters.extend(skip_me.then_some(Filter::Not(own_id)));
    Ok(filters)
}

/// Validates a text that `CLIENT LIST` shows. `what` names it in the error.
pub(super) fn client_name(what: &str, name: &[u8]) -> Result<String, String> {
    if !name.iter().all(u8::is_ascii_graphic) {
        return Err(format!("ERR {what} cannot contain spaces, newlines or special characters."));
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(format!("ERR {what} cannot be longer than {NAME_BYTES_MAX} bytes."));
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

/// Every entry of `ACL LOG` holds a copy.
const NAME_BYTES_MAX: usize = 4096;
