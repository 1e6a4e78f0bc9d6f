//! `MONITOR`: sends a line to the monitoring connections for each command that this member's clients run.

use super::redacted;
use crate::api::clients::connection::Connection;
use crate::api::clients::progress::Stop;
use crate::api::clients::{Clients, SUBSCRIBER_BYTES_MAX};
use crate::leader::local::Effect;
use crate::messages::Flow;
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
    pub(crate) fn show_to_monitors(&mut self, db: u8, client: &str, command: &Command, args: &[&[u8]]) {
        if self.activity.monitors.is_empty() || command.flags.contains(Flags::ADMIN) {
            return;
        }

        let ms = self.router.time.wall_time_ms();
        let mut line = format!("+{}.{:03}000 [{db} {client}]", ms / 1000, ms % 1000).into_bytes();
        for arg in redacted(command, args) {
            quote(arg, &mut line);
        }
        line.extend(b"\r\n");

        for id in self.activity.monitors.clone() {
            self.with_connection(id, |clients, conn| {
                if conn.output.len() + line.len() > SUBSCRIBER_BYTES_MAX {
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
