//! Hash commands. Those that concern the deadlines of fields are in `field_expiry.rs`.
//!
//! Each function gets the arguments after the command's name. Reads use `cx.db.hash`, which hides expired fields.
//! Writes use `cx.db.edit_fields`, which first removes those of the named fields that have expired.

use super::args::{exactly, int, leading, pairs};
use super::common::{self, Draw, Scan, apply_and_count};
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::keyspace::{LiveHash, View};
use crate::model::number::{Digits, Operand, parse_int};
use crate::model::resp::Writer;
use crate::model::value::{Element, Field, Hash};

pub(crate) fn hset(cx: &mut Context, args: Args) -> Result {
    let added = insert(cx, args)?;
    cx.reply(|out| out.count(added))
}

pub(crate) fn hmset(cx: &mut Context, args: Args) -> Result {
    insert(cx, args)?;
    cx.reply(Writer::ok)
}

pub(crate) fn hsetnx(cx: &mut Context, args: Args) -> Result {
    let [key, name, value] = exactly(args)?;
    cx.db.edit_fields(key, [name], |hash| {
        let is_missing = hash.get(name).is_none();
        if is_missing {
            hash.insert(name, value, None);
        }
        cx.out.int(is_missing.into());
    })
}

pub(crate) fn hdel(cx: &mut Context, args: Args) -> Result {
    let ([key], names) = leading(args)?;
    let names = names.0.iter().copied();
    cx.db.edit_fields(key, names.clone(), |hash| cx.out.count(apply_and_count(names, |name| hash.remove(name))))
}

pub(crate) fn hlen(cx: &mut Context, args: Args) -> Result {
    common::len::<Hash>(cx, args)
}

pub(crate) fn hget(cx: &mut Context, args: Args) -> Result {
    let value = field(&mut cx.db, args)?;
    cx.out.optional(value);
    Ok(())
}

pub(crate) fn hexists(cx: &mut Context, args: Args) -> Result {
    let value = field(&mut cx.db, args)?;
    cx.out.int(value.is_some().into());
    Ok(())
}

pub(crate) fn hstrlen(cx: &mut Context, args: Args) -> Result {
    let value = field(&mut cx.db, args)?;
    cx.out.count(value.unwrap_or_default().len());
    Ok(())
}

pub(crate) fn hmget(cx: &mut Context, args: Args) -> Result {
    let ([key], names) = leading(args)?;
    let hash = cx.db.hash(key)?;
    cx.out.array(names.0.len());
    let start = cx.out.buffer.len();
    for name in names.0 {
        common::write_bounded(&mut cx.out, start, hash.and_then(|hash| hash.get(name)))?;
    }
    Ok(())
}

pub(crate) fn hgetall(cx: &mut Context, args: Args) -> Result {
    let fields = all_fields(&mut cx.db, args)?;
    cx.out.map(fields.len());
    write_fields(&mut cx.out, &fields);
    Ok(())
}

pub(crate) fn hkeys(cx: &mut Context, args: Args) -> Result {
    let fields = all_fields(&mut cx.db, args)?;
    cx.out.bulks(fields.into_iter().map(Field::name));
    Ok(())
}

pub(crate) fn hvals(cx: &mut Context, args: Args) -> Result {
    let fields = all_fields(&mut cx.db, args)?;
    cx.out.bulks(fields.into_iter().map(Field::value));
    Ok(())
}

pub(crate) fn hincrby(cx: &mut Context, args: Args) -> Result {
    let [key, name, increment] = exactly(args)?;
    let increment = int(increment)?;
    cx.db.edit_fields(key, [name], |hash| {
        let value = parse_int(hash.get(name).unwrap_or(b"0")).ok_or(Error::new("ERR hash value is not an integer"))?;
        let sum = value.checked_add(increment).ok_or(Error::OVERFLOW)?;
        hash.update(name, &Digits::new(sum));
        cx.out.int(sum);
        Ok(())
    })?
}

pub(crate) fn hincrbyfloat(cx: &mut Context, args: Args) -> Result {
    let [key, name, increment] = exactly(args)?;
    let increment = Operand::parse(increment).ok_or(Error::NOT_FLOAT)?;
    if increment == Operand::Infinite {
        return Err(Error::new("ERR value is NaN or Infinity"));
    }
    cx.db.edit_fields(key, [name], |hash| {
        let value =
            Operand::parse(hash.get(name).unwrap_or(b"0")).ok_or(Error::new("ERR hash value is not a float"))?;
        let sum = value.add(increment).ok_or(Error::NOT_FINITE)?;
        hash.update(name, sum.as_bytes());
        cx.out.bulk(sum.as_bytes());
        Ok(())
    })?
}

/// `HRANDFIELD key [count [WITHVALUES]]`
pub(crate) fn hrandfield(cx: &mut Context, args: Args) -> Result {
    let ([key], options) = leading(args)?;
    let draw = Draw::parse(options.0, b"withvalues")?;
    let Some(hash) = cx.db.hash(key)? else { return cx.reply(|out| draw.reply_missing(out)) };
    let mut fields = draw.pick(hash.stored.elements(), &mut cx.rng, || hash.ordered())?;
    if !fields.iter().all(|field| hash.shows(*field)) {
        // The draw has hit an expired field. Drawing again might never end, so take live neighbours of a random field.
        let live = hash.stored.elements().iter_random(&mut cx.rng).filter(|field| hash.shows(*field));
        let wanted = fields.len();
        let found: Vec<_> = live.take(wanted).collect();
        fields = if draw.repeats() { found.into_iter().cycle().take(wanted).collect() } else { found };
    }
    if fields.is_empty() {
        return cx.reply(|out| draw.reply_missing(out));
    }
    draw.reply(&mut cx.out, &fields, |out, field| out.bulk(field.value()))
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`
pub(crate) fn hscan(cx: &mut Context, args: Args) -> Result {
    let ([key, cursor], options) = leading(args)?;
    let scan = Scan::at(cursor)?;
    let Some(hash) = cx.db.hash(key)? else { return cx.reply(Scan::write_empty) };
    let scan = scan.with(options, cx.command.name)?;
    let mut fields = scan.page(&mut cx.out, hash.stored.elements(), hash.stored.is_small().then(|| hash.ordered()));
    fields.retain(|field| hash.shows(*field));
    if scan.only_names {
        cx.out.bulks(fields.into_iter().map(Field::name));
    } else {
        cx.out.array(2 * fields.len());
        write_fields(&mut cx.out, &fields);
    }
    Ok(())
}

/// Stores the fields of `HSET` or `HMSET`, and returns the number of new ones.
fn insert(cx: &mut Context, args: Args) -> Result<usize> {
    let ([key], rest) = leading(args)?;
    let pairs = pairs(rest.0, cx.command.name)?;
    let names = pairs.iter().map(|[name, _]| *name);
    cx.db.edit_fields(key, names, |hash| apply_and_count(pairs, |[name, value]| hash.insert(name, value, None)))
}

fn field<'a>(db: &'a mut View, args: Args) -> Result<Option<&'a [u8]>> {
    let [key, name] = exactly(args)?;
    Ok(db.hash(key)?.and_then(|hash| hash.get(name)))
}

fn all_fields<'a>(db: &'a mut View, args: Args) -> Result<Vec<Field<'a>>> {
    let [key] = exactly(args)?;
    Ok(db.hash(key)?.map(LiveHash::ordered).unwrap_or_default())
}

fn write_fields(out: &mut Writer, fields: &[Field<'_>]) {
    for field in fields {
        out.bulk(field.name());
        out.bulk(field.value());
    }
}
