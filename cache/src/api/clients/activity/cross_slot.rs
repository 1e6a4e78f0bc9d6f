//! Counts the requests that depend on several slots being in one group. The plan of `triune slots spread` shows them, so
//! that an operator learns which clients a spread would break.
//!
//! A request counts whether it succeeds or not. The cluster port rejects such requests anyway, so it counts none. The
//! keys that a script does not declare are known only where it runs, and `scripting/session.rs` reports them.

use crate::Command;
use crate::api::clients::Clients;
use crate::api::clients::connection::Connection;
use crate::messages::{Counters, Mode};

impl Clients {
    /// Counts a command that has its reply, if it would fail with its slots in different groups.
    #[inline]
    pub(crate) fn count_if_cross_slot(&mut self, conn: &Connection, command: &Command, args: &[&[u8]], in_multi: bool) {
        let is_cross_slot =
            if in_multi { is_cross_slot_in_multi(command, args) } else { command.needs_several_slots(args) };
        if is_cross_slot && conn.client.mode == Mode::Standalone {
            count(&mut self.counters, command.name, 1);
        }
    }

    /// Counts a transaction that has keys of several slots, and a command that a commit across groups rejects.
    pub(crate) fn count_cross_slot_multi(&mut self) {
        count(&mut self.counters, "multi", 1);
    }

    /// Counts scripts that have used keys outside the slot of their declared ones.
    pub(crate) fn count_cross_slot_scripts(&mut self, scripts: u64) {
        if scripts > 0 {
            count(&mut self.counters, "scripts with undeclared keys", scripts);
        }
    }
}

/// A transaction divides a command among the groups only if it treats its keys independently, as `MGET` does.
fn is_cross_slot_in_multi(command: &Command, args: &[&[u8]]) -> bool {
    command.reaches_any_key(args) || (command.args_per_key().is_none() && command.needs_several_slots(args))
}

fn count(counters: &mut Counters, example: &'static str, requests: u64) {
    counters.cross_slot_requests = counters.cross_slot_requests.saturating_add(requests);
    let mut examples = counters.cross_slot_examples.iter_mut();
    if let Some(place) = examples.find(|known| known.is_none_or(|known| known == example)) {
        *place = Some(example);
    }
}
