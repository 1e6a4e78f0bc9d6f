//! `ACL LOG`: the latest refused commands and logins on this member.

use triune_transport::Nanos;

use super::{integer, integer_field, keyword, printable, text_field};
use crate::acl::Denial;
use crate::server::Server;
use crate::server::calls::Stop;
use crate::server::connection::Connection;
use crate::server::scripts::Denied;
use crate::{Command, Writer};

/// Equal refusals that follow each other closely share one entry.
#[derive(Debug)]
pub(in crate::server) struct Entry {
    refusal: Refusal,
    count: i64,
    last_at: Nanos,
    client: String,
}

#[derive(Debug, PartialEq)]
struct Refusal {
    reason: String,
    context: &'static str,
    object: String,
    user: String,
}

impl Denied {
    pub(in crate::server) fn new(command: &Command, denial: Denial<'_>) -> Self {
        let (reason, object) = match denial {
            Denial::Command | Denial::SortOption(_) => ("command", command.name.to_owned()),
            Denial::Key(_, key) => ("key", printable(key)),
            Denial::Channel(_, channel) => ("channel", printable(channel)),
        };
        Self { reason: reason.into(), object }
    }
}

impl Server {
    pub(in crate::server) fn log_denial(&mut self, conn: &Connection, command: &Command, denial: Denial<'_>) {
        self.log_denied(conn, Denied::new(command, denial), if conn.multi.is_some() { "multi" } else { "toplevel" });
    }

    pub(in crate::server) fn log_denied(
        &mut self,
        conn: &Connection,
        Denied { reason, object }: Denied,
        context: &'static str,
    ) {
        self.log(conn, Refusal { reason, context, object, user: conn.user().to_owned() });
    }

    pub(in crate::server) fn log_failed_login(&mut self, conn: &Connection, name: &[u8]) {
        let object = conn.last_command.to_uppercase();
        self.log(conn, Refusal { reason: "auth".into(), context: "toplevel", object, user: printable(name) });
    }

    pub(super) fn acl_log(&mut self, operand: Option<&[u8]>, out: &mut Writer<'_>) -> Result<(), Stop> {
        if operand.is_some_and(|operand| keyword(operand) == "reset") {
            self.refusals.clear();
            out.ok();
            return Ok(());
        }
        let entries = self.refusals.iter().take(operand.map_or(Ok(10), integer)?.try_into().unwrap_or(0));
        out.array(entries.len());
        for Entry { refusal, count, last_at, client } in entries {
            out.map(7);
            integer_field(out, "count", *count);
            text_field(out, "reason", &refusal.reason);
            text_field(out, "context", refusal.context);
            text_field(out, "object", &refusal.object);
            text_field(out, "username", &refusal.user);
            out.bulk(b"age-seconds");
            out.double(self.time.now.since(*last_at).as_millis() as f64 / 1000.0);
            text_field(out, "client-info", client.trim_end());
        }
        Ok(())
    }

    fn log(&mut self, conn: &Connection, refusal: Refusal) {
        self.counters.denied += 1;
        let now = self.time.now;
        let mut recent = self.refusals.iter().take_while(|entry| now.since(entry.last_at) <= GROUP_WITHIN);
        let earlier = recent.position(|entry| entry.refusal == refusal).and_then(|at| self.refusals.remove(at));
        let count = earlier.map_or(0, |entry| entry.count) + 1;
        self.refusals.push_front(Entry { refusal, count, last_at: now, client: self.describe(conn) });
        self.refusals.truncate(self.settings.tuning.acl_log_entries_max);
    }
}

const GROUP_WITHIN: Nanos = Nanos::from_secs(60);
