//! `OBJECT` and `MEMORY`: how a value is stored. The first argument is the subcommand.
//!
//! Values are not stored as in Redis. The replies are what clients expect, such as the encoding that Redis would
//! choose. None of these commands counts as an access to its key.

use super::args::{exactly, int, leading};
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::keyspace::Entry;
use crate::model::number::parse_int;
use crate::model::resp::Writer;

pub(crate) fn encoding(cx: &mut Context, args: Args) -> Result {
    inspect(cx, args, |out, entry| {
        let name = match (entry.collection(), entry.string().unwrap_or_default()) {
            (Some(collection), _) => collection.encoding(),
            (None, string) if parse_int(string).is_some() => "int",
            (None, string) if string.len() <= EMBSTR_LEN_MAX => "embstr",
            (None, _) => "raw",
        };
        out.bulk(name.as_bytes());
    })
}

pub(crate) fn freq(cx: &mut Context, args: Args) -> Result {
    let [_, key] = exactly(args)?;
    cx.out.or_null(cx.db.peek(key), |out, entry| out.int(cx.db.use_count(entry).into()));
    Ok(())
}

pub(crate) fn idletime(cx: &mut Context, args: Args) -> Result {
    let [_, key] = exactly(args)?;
    cx.out.or_null(cx.db.peek(key), |out, entry| out.int((cx.db.idle_ms(entry) / 1000).cast_signed()));
    Ok(())
}

/// `OBJECT REFCOUNT` is always 1, because values are never shared.
pub(crate) fn refcount(cx: &mut Context, args: Args) -> Result {
    inspect(cx, args, |out, _| out.int(1))
}

/// `MEMORY USAGE key [SAMPLES count]`. All elements are always counted.
pub(crate) fn memory_usage(cx: &mut Context, args: Args) -> Result {
    let (args, mut options) = leading::<2>(args)?;
    while let Some(option) = options.keyword() {
        if *option != *b"samples" || int(options.value()?)? < 0 {
            return Err(Error::SYNTAX);
        }
    }
    inspect(cx, &args, |out, entry| out.int(entry.bytes() as i64))
}

pub(crate) fn help(cx: &mut Context, _: Args) -> Result {
    lines(cx, OBJECT_HELP)
}

pub(crate) fn memory_help(cx: &mut Context, _: Args) -> Result {
    lines(cx, MEMORY_HELP)
}

/// Replies about the key after the subcommand, or with null if it is missing.
fn inspect(cx: &mut Context, args: Args, reply: impl FnOnce(&mut Writer, &Entry)) -> Result {
    let [_, key] = exactly(args)?;
    cx.out.or_null(cx.db.peek(key), reply);
    Ok(())
}

/// Replies with a help text, line by line.
pub(super) fn lines(cx: &mut Context, text: &str) -> Result {
    cx.out.array(text.lines().count());
    for line in text.lines() {
        cx.out.simple(line);
    }
    Ok(())
}

const EMBSTR_LEN_MAX: usize = 44;

const OBJECT_HELP: &str = "\
OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
ENCODING <key>
    Return the encoding that Redis would use for the value.
FREQ <key>
    Return the number of recent uses, from 0 to 3.
IDLETIME <key>
    Return the seconds since the last use. The value can be 8 seconds too low.
REFCOUNT <key>
    Return the number of references to the value.";

const MEMORY_HELP: &str = "\
MEMORY <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
DOCTOR
    Say how close the keys are to maxmemory.
STATS
    Return the memory of keys and of connections.
USAGE <key> [SAMPLES <count>]
    Return the bytes that the key and its value count towards maxmemory.";
