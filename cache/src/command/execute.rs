//! Runs one data command on a keyspace.

use super::{Command, Flags};
use crate::error::Error;
use crate::families::Context;
use crate::keyspace::{Access, Keyspace};
use crate::resp::Writer;

/// A command with everything that its result depends on.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// What [`Command::resolve`] returned for `args`.
    pub command: &'static Command,
    /// The whole request, including the command's name.
    pub args: &'a [&'a [u8]],
    /// The selected database.
    pub db: u8,
    /// Elapsed milliseconds. See [`Keyspace::set_day_offset`].
    pub now_ms: u64,
    /// Inside a transaction a command never blocks, and the caller has called [`Keyspace::make_room`] beforehand.
    pub in_multi: bool,
}

/// Whether a command has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Exactly one reply was written. It may be an error.
    Done,
    /// Nothing has changed. Run the command again when [`Keyspace::take_ready`] names one of its keys, or
    /// reply with a null array at the timeout. If anything was written, it is the request to use from now on.
    Blocked {
        /// How long the client wants to wait. 0 means no limit.
        timeout_ms: u64,
    },
}

impl Keyspace {
    /// Runs a command for which [`Command::is_data`] is true. Any other gets an error reply.
    pub fn execute(&mut self, call: Call<'_>, out: &mut Writer<'_>) -> Outcome {
        let (Some(handler), [_, args @ ..]) = (call.command.handler, call.args) else {
            if call.command.name.ends_with("keysinslot") {
                self.keys_in_slot(call, out);
            } else {
                out.error(format!("ERR '{}' is not a data command", call.command.name));
            }
            return Outcome::Done;
        };
        if let Err(error) = self.check_bound_keys(&call) {
            out.error(error);
            return Outcome::Done;
        }
        if !self.has_all_slots() && self.reaches_other_group(call) {
            out.error(Error::OTHER_GROUP);
            return Outcome::Done;
        }
        if call.command.flags.contains(Flags::DENYOOM) && !call.in_multi && !self.make_room() {
            out.error(Error::OOM);
            return Outcome::Done;
        }
        self.begin_notices(call.command);
        let (start, protocol) = (out.buffer.len(), out.protocol());
        let mut cx = Context {
            rng: self.rng,
            db: self.view(call.db, call.now_ms, if call.command.is_write() { Access::Write } else { Access::Read }),
            out: Writer::new(out.buffer, protocol),
            command: call.command,
            may_block: !call.in_multi,
            outcome: Outcome::Done,
        };
        if let Err(error) = handler(&mut cx, args) {
            cx.out.buffer.truncate(start);
            cx.out.error(error);
        }
        let Context { rng, outcome, .. } = cx;
        self.rng = rng;
        outcome
    }
}
