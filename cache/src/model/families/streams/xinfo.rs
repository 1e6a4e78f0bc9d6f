//! `XINFO`: describes a stream, its consumer groups or their consumers, with Redis' fields in Redis' order.
//!
//! The first argument is the subcommand. A stream stores times as elapsed time, so `offset_ms` is added to report a
//! wall-clock time.

use super::entries::NODE_ENTRIES;
use super::{group_of, subcommand_syntax, write_entries, write_entry, write_id};
use crate::model::error::{Error, Result};
use crate::model::families::args::{Options, exactly, int, leading};
use crate::model::families::object::lines;
use crate::model::families::{Args, Context};
use crate::model::resp::Writer;
use crate::model::value::{Cursor, Delivery, Group, Stream};

/// `STREAM key [FULL [COUNT count]]`
pub(crate) fn stream(cx: &mut Context, args: Args) -> Result {
    let offset_ms = cx.db.clocks().wall_offset_ms().unwrap_or(0);
    let ([subcommand, key], options) = leading(args)?;
    let stream = cx.db.get::<Stream>(key)?.ok_or(Error::NO_SUCH_KEY)?;
    let out = &mut cx.out;
    let full = parse_full(subcommand, options)?;
    let header = stream.header();
    let ids = || stream.entries().keys();
    out.map(if full.is_some() { 9 } else { 10 });
    field(out, "length").count(ids().len());
    // There is no radix tree, but clients expect these fields.
    field(out, "radix-tree-keys").count(ids().len().div_ceil(NODE_ENTRIES));
    field(out, "radix-tree-nodes").count(ids().len().div_ceil(NODE_ENTRIES) + 1);
    write_id(field(out, "last-generated-id"), &header.last_id);
    write_id(field(out, "max-deleted-entry-id"), &header.deleted_id);
    field(out, "entries-added").int(header.added);
    write_id(field(out, "recorded-first-entry-id"), &stream.first_id());
    if let Some(count) = full {
        write_entries(field(out, "entries"), stream, &ids().take(count).collect::<Vec<_>>());
        field(out, "groups").array(stream.groups().len());
        for (name, group) in stream.groups() {
            out.map(7);
            field(out, "name").bulk(name);
            write_full_group(out, stream, group, count, offset_ms);
        }
    } else {
        field(out, "groups").count(stream.groups().len());
        field(out, "first-entry").or_null(ids().next(), |out, id| write_entry(out, stream, &id));
        field(out, "last-entry").or_null(ids().next_back(), |out, id| write_entry(out, stream, &id));
    }
    Ok(())
}

pub(crate) fn groups(cx: &mut Context, args: Args) -> Result {
    let [_, key] = exactly(args)?;
    let stream = cx.db.get::<Stream>(key)?.ok_or(Error::NO_SUCH_KEY)?;
    let out = &mut cx.out;
    out.array(stream.groups().len());
    for (name, group) in stream.groups() {
        out.map(6);
        field(out, "name").bulk(name);
        field(out, "consumers").count(group.consumers.len());
        field(out, "pending").count(group.pending.len());
        write_cursor(out, stream, group.cursor);
    }
    Ok(())
}

pub(crate) fn consumers(cx: &mut Context, args: Args) -> Result {
    let [_, key, name] = exactly(args)?;
    let now_ms = cx.db.now_ms;
    let group = group_of(cx.db.get(key)?.ok_or(Error::NO_SUCH_KEY)?, key, name)?;
    let out = &mut cx.out;
    out.array(group.consumers.len());
    for (name, consumer) in &group.consumers {
        out.map(4);
        field(out, "name").bulk(name);
        field(out, "pending").count(consumer.pending.len());
        field(out, "idle").int(now_ms.saturating_sub(consumer.seen_ms) as i64);
        field(out, "inactive").int(consumer.active_ms.map_or(-1, |at_ms| now_ms.saturating_sub(at_ms) as i64));
    }
    Ok(())
}

pub(crate) fn help(cx: &mut Context, _: Args) -> Result {
    lines(cx, HELP)
}

/// Bounds the rows that `XINFO STREAM` lists, for the estimate of its work. `options` follow the key.
pub(super) fn listed(options: Args, stream: &Stream) -> usize {
    // Without `FULL`, the reply has the first and the last entry.
    let Ok(Some(count)) = parse_full(b"stream", Options(options)) else { return 2 };
    let of_group = |Group { pending, consumers, .. }: &Group| {
        // The group lists `count` deliveries, and so does each consumer.
        1 + pending.len().min(count) + consumers.len() + pending.len().min(count.saturating_mul(consumers.len()))
    };
    stream.entries().len().min(count) + stream.groups().values().map(of_group).sum::<usize>()
}

/// Parses `[FULL [COUNT count]]`. With `FULL`, it returns how many entries and deliveries to list.
fn parse_full(subcommand: &[u8], mut options: Options) -> Result<Option<usize>> {
    Ok(match (options.keyword().as_deref(), options.keyword().as_deref(), options.0) {
        (None, ..) => None,
        (Some(b"full"), None, _) => Some(DEFAULT_COUNT),
        (Some(b"full"), Some(b"count"), [b"0"]) => Some(usize::MAX),
        (Some(b"full"), Some(b"count"), [count]) => Some(int(count)?.try_into().unwrap_or(DEFAULT_COUNT)),
        _ => return Err(subcommand_syntax("XINFO", subcommand)),
    })
}

/// Writes the fields of a group that follow its name.
fn write_full_group(out: &mut Writer, stream: &Stream, group: &Group, count: usize, offset_ms: i64) {
    write_cursor(out, stream, group.cursor);
    field(out, "pel-count").count(group.pending.len());
    field(out, "pending").array(group.pending.len().min(count));
    for (id, delivery) in group.pending.iter().take(count) {
        out.array(4);
        write_id(out, id);
        out.bulk(&delivery.consumer);
        write_delivery(out, delivery, offset_ms);
    }
    field(out, "consumers").array(group.consumers.len());
    for (name, consumer) in &group.consumers {
        out.map(5);
        field(out, "name").bulk(name);
        field(out, "seen-time").int(offset_ms.saturating_add_unsigned(consumer.seen_ms));
        field(out, "active-time").int(consumer.active_ms.map_or(-1, |at_ms| offset_ms.saturating_add_unsigned(at_ms)));
        field(out, "pel-count").count(consumer.pending.len());
        field(out, "pending").array(consumer.pending.len().min(count));
        let pending = consumer.pending.iter().take(count).filter_map(|id| group.pending.get_key_value(id));
        for (id, delivery) in pending {
            out.array(3);
            write_id(out, id);
            write_delivery(out, delivery, offset_ms);
        }
    }
}

/// Writes the time of the last delivery, and the delivery count.
fn write_delivery(out: &mut Writer, delivery: &Delivery, offset_ms: i64) {
    out.int(offset_ms.saturating_add_unsigned(delivery.at_ms));
    out.int(delivery.count);
}

fn write_cursor(out: &mut Writer, stream: &Stream, cursor: Cursor) {
    write_id(field(out, "last-delivered-id"), &cursor.last_id);
    field(out, "entries-read").or_null(cursor.read, Writer::int);
    field(out, "lag").or_null(stream.lag(cursor), Writer::int);
}

/// Writes a key of a map. The caller writes its value.
fn field<'w, 'a>(out: &'w mut Writer<'a>, name: &str) -> &'w mut Writer<'a> {
    out.bulk(name.as_bytes());
    out
}

const DEFAULT_COUNT: usize = 10;

const HELP: &str = "\
XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
STREAM <key> [FULL [COUNT <count>]]
    Describe the stream. FULL adds up to <count> entries, and the state of every group.
GROUPS <key>
    List the groups with their positions.
CONSUMERS <key> <group>
    List the consumers with their idle times.";
