//! `MONITOR`: sends a line to the monitoring connections for each command that this member's clients run.

use super::redacted;
use crate::api::clients::connection::Connection;
use crate::api::clients::progress::Stop;
use crate::api::clients::{Clients, SUBSCRIBER_BYTES_MAX};
use crate::leader::local::Effect;
use crate::messages::{Flow, Mode};
use crate::{Command, Flags};

impl Clients {
    pub(crate) fn monitor(&mut self, conn: &mut Connection) -> Result<(), Stop> {
        if conn.multi.is_some() {
            return Err("ERR MONITOR isn't allowed for DENY BLOCKING client".into());
        }
        if self.activity.monitors.insert(conn.id) {
            conn.reply().ok();
        }
        Ok(())
    }

    /// Sends a command to all monitors. `client` is the client's address or `lua`.
    ///
    /// A monitor on the cluster port sees only the database of that port, as number 0.
    pub(crate) fn show_to_monitors(&mut self, db: u8, client: &str, command: &Command, args: &[&[u8]]) {
        if self.activity.monitors.is_empty() || command.flags.contains(Flags::ADMIN) {
            return;
        }

        let ms = self.router.time.wall_time_ms();
        let is_cluster_database = db == self.router.cluster_database();
        let mut line = format!(" {client}]").into_bytes();
        for arg in redacted(command, args) {
            quote(arg, &mut line);
        }
        line.extend(b"\r\n");

        for id in self.activity.monitors.clone() {
            self.with_connection(id, |clients, conn| {
                let shown_db = match conn.client.mode {
                    Mode::Standalone => db,
                    Mode::Cluster if is_cluster_database => 0,
                    Mode::Cluster => return,
                };
                let prefix = format!("+{}.{:03}000 [{shown_db}", ms / 1000, ms % 1000);
                if conn.output.len() + prefix.len() + line.len() > SUBSCRIBER_BYTES_MAX {
                    clients.counters.overflows += 1;
                    return clients.close(conn, Flow::Abort);
                }
                // The user may have lost the permission since it ran `MONITOR`.
                if !Command::find(b"monitor").is_some_and(|monitor| conn.may_run(monitor, &[b"monitor"])) {
                    return clients.close(conn, Flow::Finish);
                }
                if conn.output.is_empty() {
                    clients.router.effects.push(Effect::Wake(id));
                }
                conn.output.extend_from_slice(prefix.as_bytes());
                conn.output.extend_from_slice(&line);
            });
        }
    }
}

/// Appends an argument in quotes, with Redis' escapes. Stops early if the line exceeds every monitor's buffer.
fn quote(arg: &[u8], line: &mut Vec<u8>) {
    line.extend(b" \"");
    for byte in arg.iter().take(SUBSCRIBER_BYTES_MAX.saturating_sub(line.len())) {
        match byte {
            7 => line.extend(b"\\a"),
            8 => line.extend(b"\\b"),
            b'\'' => line.push(*byte),
            _ => line.extend(byte.escape_ascii()),
        }
    }
    line.push(b'"');
}
