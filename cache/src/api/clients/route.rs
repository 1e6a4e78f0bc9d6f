//! Where a command runs: at this member, or in which group and how.
//!
//! `dispatch` and `EXEC` call `Route::of`, and then `locate` or `group_of_keys` for the group.

use triune_transport::GroupId;

use crate::messages::{FIRST_GROUP, Mode};
use crate::model::partition::SlotMap;
use crate::{Command, parse_int, slot};

/// Where a command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// At the member that has the connection.
    Here,
    /// On the keys: as a log entry, as a read, or as a script whose writes are logged.
    Log,
    /// At the group's leader, which knows the subscriptions of all members.
    PubSub,
}

impl Route {
    pub(super) fn of(command: &Command, mode: Mode) -> Self {
        match command.name {
            _ if command.is_data() || command.is_scripting() => Self::Log,
            "cluster|countkeysinslot" | "cluster|getkeysinslot" | "cluster|slot-stats" if mode == Mode::Cluster => {
                Self::Log
            }
            "publish" | "spublish" => Self::PubSub,
            // A cluster client adds up the replies of all nodes, so there each member counts only its own subscribers.
            name if name.starts_with("pubsub|") && name != "pubsub|help" && mode == Mode::Standalone => Self::PubSub,
            _ => Self::Here,
        }
    }
}

/// Whether running the command twice differs from running it once.
pub(super) fn has_effect(command: &Command) -> bool {
    command.is_write() || matches!(command.name, "publish" | "spublish" | "eval" | "evalsha" | "fcall")
}

/// Whether the cluster port answers the command with `MOVED` if another member serves its slot.
///
/// Every member delivers the messages of every shard channel, and clients follow no redirect when they resubscribe.
pub(super) fn is_redirected(command: &Command) -> bool {
    !matches!(command.name, "ssubscribe" | "sunsubscribe")
}

/// Whether the command is `FLUSHALL` on the cluster port. That port has one database, so it runs as `FLUSHDB`.
pub(super) fn flushes_own_database(mode: Mode, command: &Command) -> bool {
    mode == Mode::Cluster && command.name == "flushall"
}

/// Renames a `FLUSHALL`, and keeps its options.
pub(super) fn as_flushdb<'a>(args: &[&'a [u8]]) -> Vec<&'a [u8]> {
    std::iter::once(&b"flushdb"[..]).chain(args.iter().copied().skip(1)).collect()
}

/// Returns the request that replaces a `COPY … DB 0` on the cluster port, whose database can have any number.
pub(super) fn as_own_copy<'a>(mode: Mode, command: &Command, args: &[&'a [u8]]) -> Option<Vec<&'a [u8]>> {
    if mode == Mode::Cluster { command.without_database_0(args) } else { None }
}

/// The group in which a command runs while `db` is selected. Fails if it needs several.
#[inline]
pub(super) fn locate(map: &SlotMap, db: u8, command: &Command, args: &[&[u8]]) -> Result<GroupId, &'static str> {
    // Until a slot is first assigned, group 0 has all of them.
    if map.is_initial() { Ok(FIRST_GROUP) } else { Ok(group_of_keys(map, db, command, args)?.unwrap_or(FIRST_GROUP)) }
}

/// The group of all the command's keys, or `None` if it can run in any group. Fails if it needs several.
pub(super) fn group_of_keys(
    map: &SlotMap,
    db: u8,
    command: &Command,
    args: &[&[u8]],
) -> Result<Option<GroupId>, &'static str> {
    let selected = map.of_database(db);
    match args {
        // These reach the other databases too, which are in group 0.
        _ if matches!(command.name, "flushall" | "swapdb") => match map.sharded_database() {
            Some(sharded) if command.reaches_any_key_of(sharded, db, args) => Err(CROSS_SLOT),
            _ => Ok(Some(FIRST_GROUP)),
        },
        // Once slots have been assigned, a `SCAN` cursor must show whether they have moved since. The error sends the
        // command to `spanning`, which makes such cursors, even if one group has all slots.
        _ if command.name == "scan" && !selected.is_initial() => Err(CROSS_SLOT),
        _ if command.spans_slots() => selected.sole_group().map(Some).ok_or(CROSS_SLOT),
        // A script can use keys that it does not declare, so it runs where all keys of its database are.
        _ if command.runs_script() && selected.sole_group().is_some() => Ok(selected.sole_group()),
        [_, _, slot, ..] if command.name.ends_with("keysinslot") => {
            Ok(parse_int(slot).map(|slot| selected.group_of(slot as u16)))
        }
        _ => {
            let groups = command.keys_with_databases(db, args).map(|(db, key)| map.group_of_key(db, key));
            common(groups).map_err(|error| match command.destination(args) {
                Some((other, _)) if other != db => CROSS_DATABASE,
                _ => error,
            })
        }
    }
}

/// The slot of all the command's keys, or `None` if it has no keys.
pub(super) fn slot_of(command: &Command, args: &[&[u8]]) -> Result<Option<u16>, &'static str> {
    command.require_one_database(args)?;
    common(command.keys(args).map(slot))
}

/// The one slot or group that all keys have, or `None` if there are no keys.
pub(super) fn common<T: Copy + Eq>(mut places: impl Iterator<Item = T>) -> Result<Option<T>, &'static str> {
    let first = places.next();
    if places.all(|place| Some(place) == first) { Ok(first) } else { Err(CROSS_SLOT) }
}

pub(super) const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
/// Replaces Redis' text for `MOVE`, `COPY` and `SWAPDB`, where a hash tag would not help.
pub(super) const CROSS_DATABASE: &str = "CROSSSLOT Keys cannot pass between the sharded database and another one";
