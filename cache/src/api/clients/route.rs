//! Where a command runs: at this member, or in which class and group.
//!
//! `dispatch` and `EXEC` call `Route::of` for the class, and then `locate` or `group_of_keys` for the group.

use triune_transport::GroupId;

use super::connection::Connection;
use crate::messages::{FIRST_GROUP, Mode};
use crate::model::partition::SlotMap;
use crate::{Class, Command, parse_int, slot};

/// Where a command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// At the member that has the connection.
    Here,
    /// At the owner or through the log.
    To(Class),
    /// In both classes: `FLUSHALL`.
    Both,
}

impl Route {
    /// The route of a command in database `db`.
    pub(super) fn of(command: &Command, db: u8, conn: &Connection) -> Self {
        let class = conn.classes.of(db);
        let mode = conn.client.mode;
        match command.name {
            // The cluster port exposes only one database, so it must not delete keys of the other class.
            "flushall"
                if mode == Mode::Standalone && conn.classes.has(Class::Memory) && conn.classes.has(Class::Durable) =>
            {
                Self::Both
            }
            _ if command.is_data() => Self::To(class),
            // Function libraries are replicated, whichever database is selected.
            _ if command.changes_functions() => Self::To(Class::Durable),
            _ if command.is_scripting() => Self::To(class),
            // The owners know the subscriptions of all members.
            "publish" | "spublish" => Self::To(Class::Memory),
            "cluster|countkeysinslot" | "cluster|getkeysinslot" | "cluster|slot-stats" if mode == Mode::Cluster => {
                Self::To(class)
            }
            name if name.starts_with("pubsub|") && name != "pubsub|help" => Self::To(Class::Memory),
            _ => Self::Here,
        }
    }
}

/// Whether running the command twice differs from running it once.
pub(super) fn has_effect(command: &Command) -> bool {
    command.is_write() || matches!(command.name, "publish" | "spublish" | "eval" | "evalsha" | "fcall")
}

/// The group in which a command runs. Fails if it needs several.
#[inline]
pub(super) fn locate(map: &SlotMap, command: &Command, args: &[&[u8]]) -> Result<GroupId, &'static str> {
    // Until a slot is first assigned, group 0 has all of them.
    if map.is_initial() { Ok(FIRST_GROUP) } else { Ok(group_of_keys(map, command, args)?.unwrap_or(FIRST_GROUP)) }
}

/// The group of all the command's keys, or `None` if it can run in any group. Fails if it needs several.
pub(super) fn group_of_keys(map: &SlotMap, command: &Command, args: &[&[u8]]) -> Result<Option<GroupId>, &'static str> {
    match args {
        // Once slots have been assigned, a `SCAN` cursor must show whether they have moved since. The error sends the
        // command to `spanning`, which makes such cursors, even if one group has all slots.
        _ if command.name == "scan" && !map.is_initial() => Err(CROSS_SLOT),
        _ if command.spans_slots() => map.sole_group().map(Some).ok_or(CROSS_SLOT),
        // A script can use keys that it does not declare, so it runs where all keys are.
        _ if command.runs_script() && map.sole_group().is_some() => Ok(map.sole_group()),
        [_, _, slot, ..] if command.name.ends_with("keysinslot") => {
            Ok(parse_int(slot).map(|slot| map.group_of(slot as u16)))
        }
        _ => common(command.keys(args).map(|key| map.sole_group().unwrap_or_else(|| map.group_of(slot(key))))),
    }
}

/// The slot of all the command's keys, or `None` if it has no keys.
pub(super) fn slot_of(command: &Command, args: &[&[u8]]) -> Result<Option<u16>, &'static str> {
    require_one_database(command, args)?;
    common(command.keys(args).map(slot))
}

/// Fails if the command reaches a second database, which the cluster port does not expose.
pub(super) fn require_one_database(command: &Command, args: &[&[u8]]) -> Result<(), &'static str> {
    match (command.name, args) {
        ("move", _) => Err("ERR MOVE is not allowed in cluster mode"),
        ("swapdb", _) => Err("ERR SWAPDB is not allowed in cluster mode"),
        ("copy", [_, _, _, options @ ..])
            if options.iter().any(|option| parse_int(option).is_some_and(|db| db != 0)) =>
        {
            Err("ERR Copying to another database is not allowed in cluster mode")
        }
        _ => Ok(()),
    }
}

/// The one slot or group that all keys have, or `None` if there are no keys.
pub(super) fn common<T: Copy + Eq>(mut places: impl Iterator<Item = T>) -> Result<Option<T>, &'static str> {
    let first = places.next();
    if places.all(|place| Some(place) == first) { Ok(first) } else { Err(CROSS_SLOT) }
}

pub(super) const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
