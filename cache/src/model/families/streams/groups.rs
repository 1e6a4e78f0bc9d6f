//! `XGROUP`: creates, moves and removes the consumer groups of a stream, and their consumers.
//!
//! The first argument is the subcommand. A group's [`Cursor`] is the last ID that it has delivered, and `$` represents
//! the stream's last ID.

use super::{bound, edit_group, group_of, id, subcommand_syntax};
use crate::model::error::{Error, Result};
use crate::model::families::args::{Options, exactly, int, leading};
use crate::model::families::object::lines;
use crate::model::families::{Args, Context};
use crate::model::resp::Writer;
use crate::model::value::{Cursor, Id, Stream, short_name};

/// `CREATE key group id|$ [MKSTREAM] [ENTRIESREAD count]`
pub(crate) fn create(cx: &mut Context, args: Args) -> Result {
    let ([subcommand, key, name, start], options) = leading(args)?;
    let (creates_stream, read) = parse_options(subcommand, options)?;
    let empty = Stream::default();
    let stream = cx.db.get(key)?.or(creates_stream.then_some(&empty)).ok_or(NO_KEY)?;
    let name = short_name(name)?;
    let header = stream.header();
    let last_id = if start == b"$" { header.last_id } else { id(start)? };
    if stream.groups().contains_key(name) {
        return Err(Error::new("BUSYGROUP Consumer Group name already exists"));
    }
    cx.db.edit::<Stream, _>(key, |stream| {
        // With `MKSTREAM`, storing the header creates the key.
        stream.set_header(header);
        stream.set_cursor(name, cursor(stream, last_id, read));
    })?;
    cx.reply(Writer::ok)
}

/// `SETID key group id|$ [ENTRIESREAD count]`
pub(crate) fn setid(cx: &mut Context, args: Args) -> Result {
    let ([subcommand, key, name, start], options) = leading(args)?;
    let (_, read) = parse_options(subcommand, options)?;
    let stream = cx.db.get(key)?.ok_or(NO_KEY)?;
    group_of(stream, key, name)?;
    let last_id = if start == b"$" { stream.header().last_id } else { bound(start, 0)? };
    cx.db.edit::<Stream, _>(key, |stream| stream.set_cursor(name, cursor(stream, last_id, read)))?;
    cx.reply(Writer::ok)
}

pub(crate) fn destroy(cx: &mut Context, args: Args) -> Result {
    let [_, key, name] = exactly(args)?;
    cx.db.get::<Stream>(key)?.ok_or(NO_KEY)?;
    cx.db.edit::<Stream, _>(key, |stream| cx.out.int(stream.remove_group(name).into()))
}

pub(crate) fn createconsumer(cx: &mut Context, args: Args) -> Result {
    let [_, key, group, name] = exactly(args)?;
    let now_ms = cx.db.now_ms;
    let is_new = !group_of(cx.db.get(key)?.ok_or(NO_KEY)?, key, group)?.consumers.contains_key(short_name(name)?);
    if is_new {
        edit_group(&mut cx.db, key, group, |stream| {
            stream.mark_consumer_seen(group, name, now_ms);
        })?;
    }
    cx.reply(|out| out.int(is_new.into()))
}

pub(crate) fn delconsumer(cx: &mut Context, args: Args) -> Result {
    let [_, key, group, name] = exactly(args)?;
    group_of(cx.db.get(key)?.ok_or(NO_KEY)?, key, group)?;
    cx.db.edit::<Stream, _>(key, |stream| cx.out.count(stream.remove_consumer(group, name).unwrap_or(0)))
}

pub(crate) fn help(cx: &mut Context, _: Args) -> Result {
    lines(cx, HELP)
}

/// Builds a group's cursor. A group cannot have read more entries than were added.
fn cursor(stream: &Stream, last_id: Id, read: Option<i64>) -> Cursor {
    Cursor { last_id, read: read.map(|read| read.min(stream.header().added)) }
}

/// Returns whether `MKSTREAM` is given, and the count of `ENTRIESREAD`. That is `None` if it is missing or -1.
fn parse_options(subcommand: &[u8], mut options: Options) -> Result<(bool, Option<i64>)> {
    let mut creates_stream = false;
    let mut read = None;
    while let Some(option) = options.keyword() {
        match &*option {
            b"mkstream" if subcommand.eq_ignore_ascii_case(b"create") => creates_stream = true,
            b"entriesread" if !options.0.is_empty() => match int(options.value()?)? {
                ..-1 => return Err(Error::new("ERR value for ENTRIESREAD must be positive or -1")),
                count => read = (count >= 0).then_some(count),
            },
            _ => return Err(subcommand_syntax("XGROUP", subcommand)),
        }
    }
    Ok((creates_stream, read))
}

const NO_KEY: Error = Error::new(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option \
     to create an empty stream automatically.",
);

const HELP: &str = "\
XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]
    Add a group that reads the entries after <id>.
SETID <key> <group> <id|$> [ENTRIESREAD <count>]
    Make the group continue after <id>.
DESTROY <key> <group>
    Remove the group with its consumers.
CREATECONSUMER <key> <group> <consumer>
    Add a consumer.
DELCONSUMER <key> <group> <consumer>
    Remove the consumer and forget its pending entries.";
