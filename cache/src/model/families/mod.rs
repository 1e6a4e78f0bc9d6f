//! The data commands, one file per family. Each function gets the arguments after the command's name.
//!
//! The command table (`command/data.rs`) names the function of each command. It reads and changes keys through `cx.db`,
//! and writes its reply to `cx.out`.
//!
//! 1. A function that returns an error has changed nothing. What it has written is discarded.
//! 2. Arguments and types are checked in Redis' order, because the first error is the reply.
//! 3. A write depends only on the keyspace and the [`Context`]: it runs on every replica.
//!
//! A write has a limit on its work, because it delays the log. The work is estimated before the command runs. A
//! function calls `cx.db.spend` for what the estimate cannot foresee, and does so before it changes anything. Where the
//! work depends on options or on the elements, the family has a function that counts them for the estimate.
//!
//! `notify` sends a keyspace notification, and `report_as` chooses the one that the next change sends. Both take Redis'
//! letter for the kind of event, and the event's name.

pub(crate) mod args;
pub(crate) mod bits;
mod common;
pub(crate) mod counters;
pub(crate) mod dump;
pub(crate) mod expiry;
pub(crate) mod field_expiry;
pub(crate) mod fills;
pub(crate) mod geo;
pub(crate) mod hashes;
pub(crate) mod hyperloglog;
pub(crate) mod keys;
pub(crate) mod lcs;
pub(crate) mod lists;
pub(crate) mod object;
pub(crate) mod sets;
pub(crate) mod sort;
pub(crate) mod streams;
pub(crate) mod strings;
pub(crate) mod zset_algebra;
pub(crate) mod zset_ranges;
pub(crate) mod zsets;

use crate::model::error::Result;
use crate::model::hash::Rng;
use crate::model::keyspace::View;
use crate::model::resp::Writer;

pub(crate) type Args<'a> = &'a [&'a [u8]];
pub(crate) type Handler = fn(&mut Context, Args) -> Result;

/// An estimate stops counting or searching after this many elements, and then assumes the worst.
pub(crate) const COUNTED_MAX: usize = 20_000;

/// What a command works with.
pub(crate) struct Context<'a> {
    /// The selected database.
    pub(crate) db: View<'a>,
    /// The reply.
    pub(crate) out: Writer<'a>,
    /// The only source of random choices. It is seeded alike on every replica.
    pub(crate) rng: Rng,
    pub(crate) command: CommandKind,
    /// False inside a transaction.
    pub(crate) may_block: bool,
    pub(crate) outcome: Outcome,
}

/// The command that has called a function. Several can share one, such as `ZRANGE` and `ZRANGESTORE`.
#[derive(Clone, Copy)]
pub(crate) struct CommandKind {
    pub(crate) name: &'static str,
    pub(crate) is_write: bool,
    pub(crate) is_blocking: bool,
}

/// Whether a command has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Exactly one reply was written. It may be an error.
    Done,
    /// The command must wait. No data has changed, although a stream may have recorded its consumer.
    ///
    /// Run it again when [`Keyspace::take_ready`](crate::model::keyspace::Keyspace::take_ready) names one of its keys, or reply with a
    /// null array at the timeout. If anything was written, it is the request to use from now on.
    Blocked {
        /// How long the client wants to wait. 0 means no limit.
        timeout_ms: u64,
    },
}

impl<'a> Context<'a> {
    /// Blocks if the command has a timeout and may block. Otherwise writes the reply for "nothing there".
    fn block_or(&mut self, timeout_ms: Option<u64>, reply: fn(&mut Writer<'a>)) -> Result {
        match timeout_ms {
            Some(timeout_ms) if self.may_block => self.outcome = Outcome::Blocked { timeout_ms },
            _ => reply(&mut self.out),
        }
        Ok(())
    }

    /// Writes the last part of the reply, and ends the command.
    fn reply(&mut self, reply: impl FnOnce(&mut Writer<'a>)) -> Result {
        reply(&mut self.out);
        Ok(())
    }
}
