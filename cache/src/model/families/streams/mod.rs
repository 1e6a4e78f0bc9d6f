//! Stream commands, and what they share: the syntax of IDs, and the replies for entries and missing groups.
//!
//! A group here is always a consumer group.

pub(crate) mod entries;
pub(crate) mod groups;
pub(crate) mod pending;
pub(crate) mod read;
pub(crate) mod removal;
pub(crate) mod xinfo;

use super::{Args, CommandKind};
use crate::model::error::{Error, Result};
use crate::model::keyspace::View;
use crate::model::resp::Writer;
use crate::model::value::{Edit, Group, Id, Stream};

/// Returns an upper bound for the rows that a request reads or changes: entries, groups, consumers and deliveries. A
/// replicated command delays the log, so its cost is estimated from this before it runs. `XREAD` and `XREADGROUP` have
/// [`read::Read::available`] instead.
///
/// `node_entries` is the unit in which `~` trims.
pub(crate) fn touched(command: CommandKind, request: Args, stream: &Stream, node_entries: usize) -> usize {
    let args = request.get(1..).unwrap_or_default();
    let group = |name: &[u8]| stream.groups().get(name);
    match (command.name, args) {
        ("xadd" | "xtrim", _) => entries::trimmed(command, args, stream, node_entries),
        ("xrange" | "xrevrange", _) => entries::selected(command, args, stream),
        ("xinfo|stream", [_, _, options @ ..]) => xinfo::listed(options, stream),
        ("xinfo|groups", _) => stream.groups().len(),
        ("xinfo|consumers", [_, _, name]) => group(name).map_or(0, |group| group.consumers.len()),
        ("xpending", [_, name, options @ ..]) => group(name).map_or(0, |group| pending::listed(options, group)),
        ("xautoclaim", [_, name, ..]) => group(name).map_or(0, |group| 1 + group.pending.len()),
        ("xgroup|destroy", [_, _, name]) => group(name).map_or(0, |group| group.consumers.len() + group.pending.len()),
        ("xgroup|delconsumer", [_, _, name, consumer]) => {
            group(name).and_then(|group| group.consumers.get(*consumer)).map_or(0, |consumer| consumer.pending.len())
        }
        // The other commands name each row that they touch.
        _ => args.len(),
    }
}

/// Parses `ms-sequence`, or `ms` with the given sequence number.
fn id_or(arg: &[u8], sequence: u64) -> Result<Id> {
    let parse = || match str::from_utf8(arg).ok().map(|text| (text, text.split_once('-')))? {
        (_, Some((ms, sequence))) => Some(Id::new(ms.parse().ok()?, sequence.parse().ok()?)),
        (ms, None) => Some(Id::new(ms.parse().ok()?, sequence)),
    };
    parse().ok_or(INVALID_ID)
}

fn id(arg: &[u8]) -> Result<Id> {
    id_or(arg, 0)
}

fn ids(args: Args) -> Result<Vec<Id>> {
    args.iter().map(|arg| id(arg)).collect()
}

/// Parses an ID like [`id_or`], and also `-` and `+` for the lowest and the highest.
fn bound(arg: &[u8], sequence: u64) -> Result<Id> {
    match arg {
        b"-" => Ok(Id::MIN),
        b"+" => Ok(Id::MAX),
        _ => id_or(arg, sequence),
    }
}

/// The first ID of a range. `(` excludes the ID that follows it.
fn range_start(arg: &[u8]) -> Result<Id> {
    let Some(excluded) = arg.strip_prefix(b"(") else { return bound(arg, 0) };
    id(excluded)?.0.checked_add(1).map(Id).ok_or(Error::new("ERR invalid start ID for the interval"))
}

fn range_end(arg: &[u8]) -> Result<Id> {
    let Some(excluded) = arg.strip_prefix(b"(") else { return bound(arg, u64::MAX) };
    id_or(excluded, u64::MAX)?.0.checked_sub(1).map(Id).ok_or(Error::new("ERR invalid end ID for the interval"))
}

/// Changes a stream, and sends a notification if that adds a consumer to the group.
fn edit_group(db: &mut View, key: &[u8], group: &[u8], change: impl FnOnce(&mut Edit<'_, Stream>)) -> Result {
    let consumers = |stream: &Stream| stream.groups().get(group).map(|group| group.consumers.len());
    let has_grown = db.edit::<Stream, _>(key, |stream| {
        let before = consumers(stream);
        change(stream);
        consumers(stream) > before
    })?;
    if has_grown {
        db.notify(('t', "xgroup-createconsumer"), key);
    }
    Ok(())
}

fn find_group<'s>(stream: Option<&'s Stream>, key: &[u8], name: &[u8]) -> Result<&'s Group> {
    let group = stream.and_then(|stream| stream.groups().get(name));
    group.ok_or_else(|| Error::join(&[b"NOGROUP No such key '", key, b"' or consumer group '", name, b"'"]))
}

/// Like [`find_group`], with the error of `XGROUP` and `XINFO`.
fn group_of<'s>(stream: &'s Stream, key: &[u8], name: &[u8]) -> Result<&'s Group> {
    let group = stream.groups().get(name);
    group.ok_or_else(|| Error::join(&[b"NOGROUP No such consumer group '", name, b"' for key name '", key, b"'"]))
}

fn subcommand_syntax(command: &str, subcommand: &[u8]) -> Error {
    let start = b"ERR unknown subcommand or wrong number of arguments for '";
    Error::join(&[start, subcommand, b"'. Try ", command.as_bytes(), b" HELP."])
}

fn write_id(out: &mut Writer, id: &Id) {
    out.bulk(id.to_string().as_bytes());
}

/// Writes an ID with its fields, or with null if the entry was deleted.
fn write_entry(out: &mut Writer, stream: &Stream, id: &Id) {
    out.array(2);
    write_id(out, id);
    match stream.entries().get(id) {
        Some(fields) => out.raw(fields),
        None => out.null_array(),
    }
}

fn write_entries(out: &mut Writer, stream: &Stream, ids: &[Id]) {
    out.array(ids.len());
    for id in ids.iter() {
        write_entry(out, stream, id);
    }
}

const INVALID_ID: Error = Error::new("ERR Invalid stream ID specified as stream command argument");
