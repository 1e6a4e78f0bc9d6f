//! Counts the requests that fail if the database of the cluster port is sharded. `triune slots spread` shows them, and
//! refuses to break their clients unless it is forced.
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
        let sharded = self.router.settings.cluster_database;
        let is_cross_slot = match command.name {
            "move" | "copy" if joins_databases(sharded, conn.db, command, args) => true,
            _ if in_multi && command.reaches_any_key_of(sharded, conn.db, args) => true,
            "swapdb" => command.reaches_any_key_of(sharded, conn.db, args),
            // A command that treats its keys independently, as `MGET` does, is divided among the groups.
            _ => conn.db == sharded && command.needs_several_slots(args) && command.args_per_key().is_none(),
        };
        if is_cross_slot && conn.client.mode == Mode::Standalone {
            count(&mut self.counters, command.name, 1);
        }
    }

    /// Counts a transaction that has keys of several slots, and a command that a commit across groups rejects.
    pub(crate) fn count_cross_slot_multi(&mut self) {
        count(&mut self.counters, "multi", 1);
    }

    /// Counts scripts that have used keys outside the slot of their declared ones.
    pub(crate) fn count_cross_slot_scripts(&mut self, conn: &Connection, scripts: u64) {
        if scripts > 0 && conn.db == self.router.settings.cluster_database {
            count(&mut self.counters, "scripts with undeclared keys", scripts);
        }
    }
}

/// Whether the command takes a key from the database `sharded` to another, or the reverse. `db` is selected.
fn joins_databases(sharded: u8, db: u8, command: &Command, args: &[&[u8]]) -> bool {
    command.destination(args).is_some_and(|(other, _)| (db == sharded) != (other == sharded))
}

fn count(counters: &mut Counters, example: &'static str, requests: u64) {
    counters.cross_slot_requests = counters.cross_slot_requests.saturating_add(requests);
    let mut examples = counters.cross_slot_examples.iter_mut();
    if let Some(place) = examples.find(|known| known.is_none_or(|known| known == example)) {
        *place = Some(example);
    }
}
