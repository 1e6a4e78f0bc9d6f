//! `CLIENT PAUSE`, `UNBLOCK` and `REPLY`: whether a client of this member waits, and whether it gets replies.

use triune_transport::Nanos;

use super::{SYNTAX, integer, keyword};
use crate::api::clients::Clients;
use crate::api::clients::connection::{Connection, ReplyMode};
use crate::api::clients::progress::{Blocking, Progress, Stop};
use crate::messages::{ConnectionId, Reply};
use crate::{Command, Protocol, parse_int};

/// An active `CLIENT PAUSE`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pause {
    pub(crate) until: Nanos,
    includes_reads: bool,
}

impl Clients {
    /// `CLIENT PAUSE`. An active pause can only become longer and stricter.
    pub(super) fn pause_clients(&mut self, conn: &mut Connection, ms: &[u8], mode: &[u8]) -> Result<(), Stop> {
        let includes_reads = match keyword(mode).as_str() {
            mode @ ("all" | "write") => mode == "all",
            _ => return Err("ERR CLIENT PAUSE mode must be WRITE or ALL".into()),
        };
        let ms = parse_int(ms).ok_or("ERR timeout is not an integer or out of range")?;
        let until = self.router.time.now.after(Nanos::from_millis(ms.try_into().or(Err("ERR timeout is negative"))?));
        let pause = self.pause.get_or_insert_default();
        *pause = Pause { until: until.max(pause.until), includes_reads: includes_reads || pause.includes_reads };
        conn.reply().ok();
        Ok(())
    }

    pub(crate) fn end_pause(&mut self) {
        self.pause = None;
        self.for_each_call(|clients, conn| {
            if matches!(conn.progress, Progress::Paused(_)) {
                conn.pending.forget_wait();
                clients.retry_call(conn);
            }
        });
    }

    /// Makes the command wait if a pause applies to it.
    pub(crate) fn enforce_pause(&mut self, conn: &mut Connection, command: &Command) -> Result<(), Stop> {
        let Some(pause) = self.pause.filter(|_| !conn.pending.has_run()) else { return Ok(()) };
        let writes = match &conn.multi {
            Some(multi) if matches!(command.name, "exec" | "txn.exec") => {
                multi.commands.iter().any(|(queued, _)| may_replicate(queued))
            }
            _ => may_replicate(command),
        };
        let script_may_write = conn.pending.script.as_ref().is_some_and(|script| script.may_write);
        if writes || pause.includes_reads || script_may_write {
            self.start_call(conn, Progress::Paused);
            return Err(Stop::Wait);
        }
        // This command may run during the pause. A write behind it must not slip through in the same batch.
        conn.pending.needs_own_batch = true;
        Ok(())
    }

    /// `CLIENT UNBLOCK`. The blocked command may still get an element that is in flight, because that must not be lost.
    pub(super) fn unblock_client(&mut self, conn: &mut Connection, id: &[u8], reason: &[u8]) -> Result<(), Stop> {
        let fails = match keyword(reason).as_str() {
            reason @ ("error" | "timeout") => reason == "error",
            _ => return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into()),
        };

        let mut was_blocked = false;
        self.with_connection(ConnectionId(integer(id)?.cast_unsigned()), |clients, other| {
            let Some(blocking @ Blocking { unblocked: None, .. }) = &mut other.pending.blocking else { return };
            if other.progress.is_ready() {
                return;
            }
            was_blocked = true;
            let timeout = Reply::timed_out(other.protocol == Protocol::Resp3).bytes;
            blocking.unblocked = Some(if fails { UNBLOCKED.into() } else { timeout });

            // An attempt that is in flight must end first. If it finds nothing, the command is dispatched again and
            // gets the reply in `unblocked`.
            match other.progress {
                Progress::InLog(_) => blocking.signalled = true,
                _ => clients.retry_call(other),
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

    /// Discards the reply that begins at `start` if the client does not want it.
    pub(crate) fn apply_reply_mode(&mut self, start: usize) {
        self.reply_mode = match self.reply_mode {
            ReplyMode::On => return,
            ReplyMode::Off => ReplyMode::Off,
            ReplyMode::SkipNext => ReplyMode::Skip,
            ReplyMode::Skip => ReplyMode::On,
        };
        // The confirmation of a subscription is a message, not a reply.
        if !self.last_command.ends_with("subscribe") || matches!(self.output.get(start), Some(b'-' | b'+')) {
            self.output.truncate(start);
            self.splices.truncate(start);
        }
    }
}

/// Whether `CLIENT PAUSE WRITE` stops the command. For a script the leader decides, because only it knows the flags.
fn may_replicate(command: &Command) -> bool {
    command.is_write() || matches!(command.name, "publish" | "spublish" | "pfcount")
}

const UNBLOCKED: &str = "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n";
