//! `CLIENT PAUSE`, `UNBLOCK` and `REPLY`: whether a client of this member waits, and whether it gets replies.

use triune_transport::Nanos;

use super::{SYNTAX, integer, keyword};
use crate::server::calls::{Stop, Target};
use crate::server::connection::Connection;
use crate::server::message::{Reply, ToOwner};
use crate::server::{ConnectionId, Server};
use crate::{Command, Protocol, parse_int};

#[derive(Clone, Copy, Debug, Default)]
pub(in crate::server) struct Pause {
    pub(in crate::server) until: Nanos,
    includes_reads: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum ReplyMode {
    On,
    Off,
    /// Neither this command nor the next gets a reply.
    SkipNext,
    Skip,
}

impl Server {
    pub(super) fn pause_clients(&mut self, conn: &mut Connection, ms: &[u8], mode: &[u8]) -> Result<(), Stop> {
        let includes_reads = match keyword(mode).as_str() {
            mode @ ("all" | "write") => mode == "all",
            _ => return Err("ERR CLIENT PAUSE mode must be WRITE or ALL".into()),
        };
        let ms = parse_int(ms).ok_or("ERR timeout is not an integer or out of range")?;
        let until = self.time.now.after(Nanos::from_millis(ms.try_into().or(Err("ERR timeout is negative"))?));
        let pause = self.pause.get_or_insert_default();
        *pause = Pause { until: until.max(pause.until), includes_reads: includes_reads || pause.includes_reads };
        conn.reply().ok();
        Ok(())
    }

    pub(in crate::server) fn end_pause(&mut self) {
        self.pause = None;
        self.for_each_call(|server, conn| {
            if conn.progress.waits_for(Target::Pause) {
                conn.progress.forget_wait();
                server.retry_call(conn);
            }
        });
    }

    /// Holds the command if a pause applies to it.
    pub(in crate::server) fn obey_pause(&mut self, conn: &mut Connection, command: &Command) -> Result<(), Stop> {
        let Some(pause) = self.pause.filter(|_| !conn.progress.has_run()) else { return Ok(()) };
        let writes = match &conn.multi {
            Some(multi) if command.name == "exec" => multi.commands.iter().any(|(queued, _)| may_replicate(queued)),
            _ => may_replicate(command),
        };
        if writes || pause.includes_reads || conn.progress.script.as_ref().is_some_and(|script| script.may_write) {
            self.start_call(conn, Target::Pause, false);
            return Err(Stop::Wait);
        }
        // A write must not slip through in the same batch.
        conn.progress.travels_alone = true;
        Ok(())
    }

    /// The command may still get an element that is on its way, because that must not be lost.
    pub(super) fn unblock_client(&mut self, conn: &mut Connection, id: &[u8], reason: &[u8]) -> Result<(), Stop> {
        let fails = match keyword(reason).as_str() {
            reason @ ("error" | "timeout") => reason == "error",
            _ => return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into()),
        };
        let mut was_blocked = false;
        self.with_connection(ConnectionId(integer(id)?.cast_unsigned()), |server, other| {
            let progress = &mut other.progress;
            let Some(call) = progress.call.filter(|_| progress.blocking && progress.unblocked.is_none()) else {
                return;
            };
            was_blocked = true;
            let timeout = Reply::timed_out(other.protocol == Protocol::Resp3).bytes;
            progress.unblocked = Some(if fails { UNBLOCKED.into() } else { timeout });
            match call.target {
                Target::Owner => server.send_to_owner(progress.group, ToOwner::Cancel(call.id)),
                Target::Log => progress.signalled = true,
                _ => server.retry_call(other),
            }
        });
        conn.reply().int(was_blocked.into());
        Ok(())
    }
}

impl Connection {
    pub(super) fn set_reply_mode(&mut self, mode: &[u8]) -> Result<(), Stop> {
        self.reply_mode = match (keyword(mode).as_str(), self.reply_mode) {
            ("on", _) => ReplyMode::On,
            ("off", _) | ("skip", ReplyMode::Off) => ReplyMode::Off,
            ("skip", _) => ReplyMode::SkipNext,
            _ => return Err(SYNTAX.into()),
        };
        self.reply().ok();
        Ok(())
    }

    /// Takes back the reply that begins at `start` if the client does not want it.
    pub(in crate::server) fn obey_reply_mode(&mut self, start: usize) {
        self.reply_mode = match self.reply_mode {
            ReplyMode::On => return,
            ReplyMode::Off => ReplyMode::Off,
            ReplyMode::SkipNext => ReplyMode::Skip,
            ReplyMode::Skip => ReplyMode::On,
        };
        // The confirmation of a subscription is a message, not a reply.
        if !self.last_command.ends_with("subscribe") || matches!(self.output.get(start), Some(b'-' | b'+')) {
            self.output.truncate(start);
        }
    }
}

/// For a script, its owner decides.
fn may_replicate(command: &Command) -> bool {
    command.is_write() || matches!(command.name, "publish" | "spublish" | "pfcount")
}

const UNBLOCKED: &str = "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n";
