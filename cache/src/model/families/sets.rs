//! Set commands, including union, intersection and difference.
//!
//! Each function gets the arguments after the command's name. A missing key counts as an empty set, and a set that ends
//! up empty is deleted.

use std::collections::BTreeSet;

use super::args::{at_least, exactly, key_and_count, leading};
use super::common::{self, Draw, apply_and_count};
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::hash::Hasher;
use crate::model::keyspace::{Entry, View};
use crate::model::value::{Collection, Set, sort_small_integers};

/// How sets or sorted sets are combined.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Operator {
    Union,
    Intersection,
    Difference,
}

pub(crate) fn sadd(cx: &mut Context, args: Args) -> Result {
    let ([key], names) = leading(args)?;
    cx.db.edit::<Set, _>(key, |set| cx.out.count(apply_and_count(names.0, |name| set.insert(name))))
}

pub(crate) fn srem(cx: &mut Context, args: Args) -> Result {
    let ([key], names) = leading(args)?;
    cx.db.edit::<Set, _>(key, |set| cx.out.count(apply_and_count(names.0, |name| set.remove(name))))
}

pub(crate) fn smove(cx: &mut Context, args: Args) -> Result {
    let [source, destination, name] = exactly(args)?;
    let Some(set) = cx.db.get::<Set>(source)? else { return cx.reply(|out| out.int(0)) };
    let found = set.contains(name);
    cx.db.report_as(('s', "sadd"));
    // The edit checks the destination's type even if there is nothing to move.
    cx.db.edit::<Set, _>(destination, |set| {
        if found {
            set.insert(name);
        }
    })?;
    cx.db.report_as(('s', "srem"));
    cx.db.edit::<Set, _>(source, |set| {
        if source != destination {
            set.remove(name);
        }
    })?;
    cx.out.int(found.into());
    Ok(())
}

pub(crate) fn scard(cx: &mut Context, args: Args) -> Result {
    common::len::<Set>(cx, args)
}

/// `SISMEMBER`, and the elements of the reply to `SMISMEMBER`.
pub(crate) fn sismember(cx: &mut Context, args: Args) -> Result {
    let ([key], names) = leading(args)?;
    let set = cx.db.get::<Set>(key)?;
    for name in names.0.iter() {
        cx.out.int(set.is_some_and(|set| set.contains(name)).into());
    }
    Ok(())
}

pub(crate) fn smismember(cx: &mut Context, args: Args) -> Result {
    cx.out.array(args.len() - 1);
    sismember(cx, args)
}

pub(crate) fn spop(cx: &mut Context, args: Args) -> Result {
    let (key, count) = key_and_count(args)?;
    cx.db.edit::<Set, _>(key, |set| {
        let members = match count {
            None => set.elements().iter_random(&mut cx.rng).take(1).collect(),
            Some(count) if count >= set.len() => set.ordered(),
            Some(count) => set.elements().sample(count, &mut cx.rng),
        };
        match count {
            Some(_) => cx.out.set(members.len()),
            None if members.is_empty() => cx.out.null(),
            None => {}
        }
        for name in owned(&members) {
            cx.out.bulk(&name);
            set.remove(&name);
        }
    })
}

pub(crate) fn srandmember(cx: &mut Context, args: Args) -> Result {
    let ([key], count) = leading(args)?;
    if count.0.len() > 1 {
        return Err(Error::SYNTAX);
    }
    let draw = Draw::parse(count.0, b"")?;
    let Some(set) = cx.db.get::<Set>(key)? else { return cx.reply(|out| draw.reply_missing(out)) };
    draw.reply(&mut cx.out, &draw.pick(set.elements(), &mut cx.rng, || set.ordered())?, |_, _| {})
}

pub(crate) fn sscan(cx: &mut Context, args: Args) -> Result {
    common::scan::<Set>(cx, args, |out, set, scan| {
        let members = scan.page(out, set.elements(), set.is_small().then(|| set.ordered()));
        out.bulks(members);
    })
}

/// `SUNION`, `SINTER` and `SDIFF`.
pub(crate) fn combine(cx: &mut Context, keys: Args, operator: Operator) -> Result {
    let hasher = cx.db.hasher();
    let members = sort_small_integers(evaluate(inputs(&mut cx.db, keys)?, operator, hasher));
    cx.out.set(members.len());
    for name in members {
        cx.out.bulk(name);
    }
    Ok(())
}

/// `SUNIONSTORE`, `SINTERSTORE` and `SDIFFSTORE`.
pub(crate) fn store(cx: &mut Context, args: Args, operator: Operator) -> Result {
    let ([destination], keys) = leading(args)?;
    let hasher = cx.db.hasher();
    let names = owned(&evaluate(inputs(&mut cx.db, keys.0)?, operator, hasher));
    let len = cx.db.store::<Set>(destination, |set| {
        for name in names {
            set.insert(&name);
        }
    })?;
    cx.out.count(len);
    Ok(())
}

/// `SINTERCARD numkeys key [key ...] [LIMIT limit]`
pub(crate) fn sintercard(cx: &mut Context, args: Args) -> Result {
    let ([key_count], mut options) = leading(args)?;
    let keys = options.values(at_least(1, key_count, "ERR numkeys should be greater than 0")?);
    let keys = keys.map_err(|_| Error::new("ERR Number of keys can't be greater than number of args"))?;
    let limit = common::cardinality_limit(options)?;
    cx.out.count(intersection(inputs(&mut cx.db, keys)?).take(limit).count());
    Ok(())
}

/// Looks up the sets at these keys. `None` represents a missing key.
fn inputs<'a>(db: &'a mut View, keys: Args) -> Result<Vec<Option<&'a Set>>> {
    db.entries(common::limit_repeats(keys)?).into_iter().map(|entry| entry.map(Entry::downcast).transpose()).collect()
}

fn evaluate(sets: Vec<Option<&Set>>, operator: Operator, hasher: Hasher) -> Vec<&[u8]> {
    match (operator, sets.as_slice()) {
        (Operator::Intersection, _) => intersection(sets).collect(),
        (Operator::Union, _) => {
            // A repeated key must not multiply the memory.
            let mut seen = BTreeSet::new();
            let mut members = Vec::new();
            for set in sets.into_iter().flatten() {
                if seen.insert(std::ptr::from_ref(set)) {
                    members.extend(set.hashed(hasher));
                }
            }
            // Large sets iterate in this order, so the sort only merges them.
            members.sort();
            members.dedup();
            members.into_iter().map(|(_, name)| name).collect()
        }
        (Operator::Difference, [Some(first), rest @ ..]) => {
            first.iter().filter(|name| !rest.iter().flatten().any(|set| set.contains(name))).collect()
        }
        (Operator::Difference, _) => Vec::new(),
    }
}

/// Looks up the members of the smallest set in all others. A missing key sorts first, and yields nothing.
fn intersection(mut sets: Vec<Option<&Set>>) -> impl Iterator<Item = &[u8]> {
    sets.sort_by_key(|set| set.map(Set::len));
    let smallest = sets.first().copied().flatten().into_iter().flat_map(Set::iter);
    smallest.filter(move |name| sets.iter().skip(1).flatten().all(|set| set.contains(name)))
}

fn owned(members: &[&[u8]]) -> Vec<Vec<u8>> {
    members.iter().map(|name| name.to_vec()).collect()
}
