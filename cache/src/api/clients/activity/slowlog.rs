//! `SLOWLOG`: the latest commands of this member's clients that took longer than `slowlog-log-slower-than`.

use std::collections::VecDeque;

use super::{Activity, CompletedCommand, redacted};
use crate::api::clients::connection::Connection;
use crate::api::clients::progress::Stop;
use crate::leader::router::Router;
use crate::{Flags, Protocol, Writer, parse_int};

#[derive(Debug, Default)]
pub(super) struct Slowlog {
    /// Newest first, each as its reply, which is the same in both protocols.
    entries: VecDeque<Vec<u8>>,
    next_id: i64,
}

impl Activity {
    /// Runs the subcommand `name` of `SLOWLOG`.
    pub(crate) fn slowlog(
        &mut self,
        router: &Router,
        name: &str,
        operands: &[&[u8]],
        out: &mut Writer,
    ) -> Result<(), Stop> {
        let entries = &mut self.slowlog.entries;
        entries.truncate(router.settings.tuning.slowlog_entries_max);
        match (name, operands) {
            ("len", _) => out.count(entries.len()),
            ("reset", _) => {
                entries.clear();
                out.ok();
            }
            (_, [] | [_]) => {
                let count = operands.first().map_or(Some(10), |count| parse_int(count)).filter(|count| *count >= -1);
                let count = count.ok_or("ERR count should be greater than or equal to -1")?;
                let newest = entries.iter().take(count.try_into().unwrap_or(usize::MAX));
                out.array(newest.len());
                for entry in newest {
                    out.raw(entry);
                }
            }
            _ => return Err("ERR unknown subcommand or wrong number of arguments for 'get'. Try SLOWLOG HELP.".into()),
        }
        Ok(())
    }

    pub(super) fn record_if_slow(
        &mut self,
        router: &Router,
        conn: &Connection,
        CompletedCommand { command, args, duration, .. }: CompletedCommand<'_>,
    ) {
        let tuning = &router.settings.tuning;
        let us = (duration.0 / 1000).cast_signed();
        // The commands of a transaction are not timed individually, so a slow `EXEC` represents them.
        let is_skipped = command.flags.contains(Flags::SKIP_SLOWLOG) && tuning.slowlog_threshold_us == 0;
        if !(0..=us).contains(&tuning.slowlog_threshold_us) || is_skipped {
            return;
        }
        let Slowlog { entries, next_id } = &mut self.slowlog;
        let mut entry = Vec::new();
        let out = &mut Writer::new(&mut entry, Protocol::Resp2);
        out.array(6);
        out.int(*next_id);
        out.int((router.time.wall_time_ms() / 1000).cast_signed());
        out.int(us);
        out.array(args.len().min(ARGS_MAX));
        for (at, arg) in redacted(command, args).take(ARGS_MAX).enumerate() {
            match arg.split_at_checked(ARG_BYTES_MAX) {
                _ if at == ARGS_MAX - 1 && args.len() > ARGS_MAX => {
                    out.bulk(format!("... ({} more arguments)", args.len() - at).as_bytes());
                }
                Some((head, tail @ [_, ..])) => {
                    out.bulk(&[head, format!("... ({} more bytes)", tail.len()).as_bytes()].concat());
                }
                _ => out.bulk(arg),
            }
        }
        out.bulk(conn.client.remote.as_bytes());
        out.bulk(conn.name.as_bytes());

        *next_id += 1;
        entries.push_front(entry);
        entries.truncate(tuning.slowlog_entries_max);
    }
}

// Both as in Redis.
const ARGS_MAX: usize = 32;
const ARG_BYTES_MAX: usize = 128;
