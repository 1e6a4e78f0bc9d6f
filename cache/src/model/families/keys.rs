//! Commands on keys of any type, and on whole databases.
//!
//! Each function gets the arguments after the command's name.
//!
//! The table also holds keys that have expired, and keys of other groups while slots move. A command that lists keys
//! must hide both with `is_listed`. `entry` looks a key up and counts a hit or miss, and an access, which protects the
//! key from eviction. `peek` counts nothing.

use super::args::{exactly, int_within, keyword, leading};
use super::common::{Scan, apply_and_count};
use super::{Args, Context};
use crate::model::databases::DATABASES;
use crate::model::error::{Error, Result};
use crate::model::glob::glob_match;
use crate::model::keyspace::Entry;
use crate::model::resp::Writer;
use crate::model::table::Item;

pub(crate) fn del(cx: &mut Context, keys: Args) -> Result {
    cx.out.count(apply_and_count(keys, |key| cx.db.delete(key)));
    Ok(())
}

/// `INVALIDATE key [key ...]` is a `DEL` that also bounds the staleness of the next values. Redis has no such command.
pub(crate) fn invalidate(cx: &mut Context, keys: Args) -> Result {
    cx.out.count(apply_and_count(keys, |key| cx.db.invalidate(key)));
    Ok(())
}

/// `EXISTS` never counts as an access. `TOUCH` always does, even after `CLIENT NO-TOUCH`.
pub(crate) fn exists(cx: &mut Context, keys: Args) -> Result {
    // Each command gets a new `cx.db`, so the flag needs no reset.
    cx.db.counts_uses = cx.command.name == "touch";
    cx.out.count(apply_and_count(keys, |key| cx.db.entry(key).is_some()));
    Ok(())
}

pub(crate) fn type_name(cx: &mut Context, args: Args) -> Result {
    let [key] = exactly(args)?;
    cx.out.simple(cx.db.peek(key).map_or("none", Entry::type_name));
    Ok(())
}

pub(crate) fn rename(cx: &mut Context, args: Args) -> Result {
    let [from, to] = exactly(args)?;
    cx.db.entry(from).ok_or(Error::NO_SUCH_KEY)?;
    if from != to {
        cx.db.rename(from, cx.db.number, to);
    }
    cx.reply(Writer::ok)
}

pub(crate) fn renamenx(cx: &mut Context, args: Args) -> Result {
    let [from, to] = exactly(args)?;
    cx.db.entry(from).ok_or(Error::NO_SUCH_KEY)?;
    rename_if_free(cx, from, cx.db.number, to)
}

pub(crate) fn move_key(cx: &mut Context, args: Args) -> Result {
    let [key, db] = exactly(args)?;
    let db = database(int32(db)?)?;
    if db == cx.db.number { Err(SAME_OBJECT) } else { rename_if_free(cx, key, db, key) }
}

/// `COPY source destination [DB db] [REPLACE]`
pub(crate) fn copy(cx: &mut Context, args: Args) -> Result {
    let ([from, to], mut options) = leading(args)?;
    let mut db = cx.db.number;
    let mut replace = false;
    while let Some(option) = options.keyword() {
        match &*option {
            b"db" => db = database(int32(options.value()?)?)?,
            b"replace" => replace = true,
            _ => return Err(Error::SYNTAX),
        }
    }
    if (db, to) == (cx.db.number, from) {
        return Err(SAME_OBJECT);
    }
    let allowed = cx.db.entry(from).is_some() && (replace || cx.db.other(db).entry(to).is_none());
    if allowed {
        cx.db.copy(from, db, to);
    }
    cx.out.int(allowed.into());
    Ok(())
}

pub(crate) fn keys(cx: &mut Context, args: Args) -> Result {
    let [pattern] = exactly(args)?;
    let entries = cx.db.table().iter().filter(|entry| glob_match(pattern, entry.name()) && cx.db.is_listed(entry));
    cx.out.bulks(entries.map(Item::name).collect::<Vec<_>>());
    Ok(())
}

pub(crate) fn randomkey(cx: &mut Context, _: Args) -> Result {
    cx.out.optional(cx.db.table().iter_random(&mut cx.rng).find(|entry| cx.db.is_listed(entry)).map(Item::name));
    Ok(())
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub(crate) fn scan(cx: &mut Context, args: Args) -> Result {
    let ([cursor], options) = leading(args)?;
    let scan = Scan::at(cursor)?.with(options, "scan")?;
    let has_type = |entry: &Entry| scan.type_name.is_none_or(|name| *keyword(name) == *entry.type_name().as_bytes());
    let mut entries = scan.page_of_keys(&mut cx.out, cx.db.table());
    entries.retain(|entry| has_type(entry) && cx.db.is_listed(entry));
    cx.out.bulks(entries.into_iter().map(Item::name));
    Ok(())
}

/// Unlike `KEYS`, `DBSIZE` counts expired keys until they are removed. Neither includes the keys of other groups.
pub(crate) fn dbsize(cx: &mut Context, _: Args) -> Result {
    cx.out.count(cx.db.count());
    Ok(())
}

pub(crate) fn flushdb(cx: &mut Context, args: Args) -> Result {
    check_flush_mode(args)?;
    cx.db.clear();
    cx.reply(Writer::ok)
}

pub(crate) fn flushall(cx: &mut Context, args: Args) -> Result {
    check_flush_mode(args)?;
    for db in 0..DATABASES {
        cx.db.other(db).clear();
    }
    cx.reply(Writer::ok)
}

pub(crate) fn swapdb(cx: &mut Context, args: Args) -> Result {
    let [first, second] = exactly(args)?;
    let first = int32(first).map_err(|_| Error::new("ERR invalid first DB index"))?;
    let second = int32(second).map_err(|_| Error::new("ERR invalid second DB index"))?;
    let first = database(first)?;
    let second = database(second)?;
    if first != second {
        cx.db.other(first).swap_with(second);
    }
    cx.reply(Writer::ok)
}

/// Moves a key unless the destination exists, and replies whether it did.
fn rename_if_free(cx: &mut Context, from: &[u8], db: u8, to: &[u8]) -> Result {
    let allowed = cx.db.entry(from).is_some() && cx.db.other(db).entry(to).is_none();
    if allowed {
        cx.db.rename(from, db, to);
    }
    cx.out.int(allowed.into());
    Ok(())
}

/// Accepts `SYNC` and `ASYNC`, which make no difference here.
fn check_flush_mode(args: Args) -> Result {
    match args {
        [] => Ok(()),
        [mode] if matches!(&*keyword(mode), b"sync" | b"async") => Ok(()),
        _ => Err(Error::SYNTAX),
    }
}

fn int32(arg: &[u8]) -> Result<i64> {
    int_within(arg, i32::MIN.into()..=i32::MAX.into())
}

/// Checks that a database exists.
fn database(number: i64) -> Result<u8> {
    u8::try_from(number).ok().filter(|&db| db < DATABASES).ok_or(Error::NO_SUCH_DB)
}

const SAME_OBJECT: Error = Error::new("ERR source and destination objects are the same");
