//! List commands, including the blocking ones.
//!
//! Each function gets the arguments after the command's name. `cx.db.edit` treats a missing key as an empty list, and
//! deletes a list that ends up empty. A blocking command never waits here: it reports that it would, and its caller
//! runs it again later.

use super::args::{absolute, exactly, index_range, int, key_and_count, keyword, leading, timeout_ms, upper_bound};
use super::common::{self, MultiPop};
use super::{Args, COUNTED_MAX, CommandKind, Context};
use crate::model::error::{Error, Result};
use crate::model::resp::Writer;
use crate::model::value::{Collection, List, Side};

/// What `LPOS`, `LREM` or `LINSERT` looks for.
struct Search<'a> {
    key: &'a [u8],
    element: &'a [u8],
    /// The end at which the search begins.
    side: Side,
    /// The first match that counts, from 1.
    rank: usize,
    /// The maximum number of matches to take. `None` takes one, and `LPOS` then replies without an array.
    count: Option<usize>,
    /// The maximum number of elements to compare.
    limit: usize,
}

pub(crate) fn push(cx: &mut Context, args: Args, side: Side) -> Result {
    let ([key], elements) = leading(args)?;
    cx.db.edit::<List, _>(key, |list| {
        for element in elements.0.iter() {
            list.push(side, element);
        }
        cx.out.count(list.len());
    })
}

pub(crate) fn pushx(cx: &mut Context, args: Args, side: Side) -> Result {
    let ([key], _) = leading(args)?;
    if cx.db.peek(key).is_some() { push(cx, args, side) } else { cx.reply(|out| out.int(0)) }
}

pub(crate) fn pop(cx: &mut Context, args: Args, side: Side) -> Result {
    if args.len() > 2 {
        return Err(Error::arity(cx.command.name));
    }
    let (key, count) = key_and_count(args)?;
    pop_elements(cx, key, side, count)
}

pub(crate) fn bpop(cx: &mut Context, args: Args, side: Side) -> Result {
    MultiPop::single(args, side)?.run::<List>(cx, |cx, key| pop_with_key(cx, key, side, None))
}

/// `LMPOP` and `BLMPOP`.
pub(crate) fn lmpop(cx: &mut Context, args: Args) -> Result {
    let pop = MultiPop::counted(cx, args, parse_side)?;
    pop.run::<List>(cx, |cx, key| pop_with_key(cx, key, pop.side, Some(pop.count)))
}

/// `LMOVE` and `BLMOVE`.
pub(crate) fn lmove(cx: &mut Context, args: Args) -> Result {
    let ([source, destination, from, to], timeout) = leading(args)?;
    transfer(cx, Move { source, from: parse_side(from)?, destination, to: parse_side(to)? }, timeout.0)
}

/// `RPOPLPUSH` and `BRPOPLPUSH`.
pub(crate) fn rpoplpush(cx: &mut Context, args: Args) -> Result {
    let ([source, destination], timeout) = leading(args)?;
    transfer(cx, Move { source, from: Side::Right, destination, to: Side::Left }, timeout.0)
}

pub(crate) fn llen(cx: &mut Context, args: Args) -> Result {
    common::len::<List>(cx, args)
}

pub(crate) fn lindex(cx: &mut Context, args: Args) -> Result {
    let [key, index] = exactly(args)?;
    let Some(list) = cx.db.get::<List>(key)? else { return cx.reply(Writer::null) };
    let index = int(index)?;
    cx.out.optional(list.range(index_range(index, index, list.len())).next());
    Ok(())
}

pub(crate) fn lset(cx: &mut Context, args: Args) -> Result {
    let [key, index, element] = exactly(args)?;
    let len = cx.db.get::<List>(key)?.ok_or(Error::NO_SUCH_KEY)?.len();
    let index = usize::try_from(absolute(int(index)?, len)).ok().filter(|&index| index < len);
    let index = index.ok_or(Error::new("ERR index out of range"))?;
    cx.db.edit::<List, _>(key, |list| list.replace(index, element))?;
    cx.reply(Writer::ok)
}

pub(crate) fn linsert(cx: &mut Context, args: Args) -> Result {
    let [key, place, pivot, element] = exactly(args)?;
    let offset = match &*keyword(place) {
        b"before" => 0,
        b"after" => 1,
        _ => return Err(Error::SYNTAX),
    };
    cx.db.edit::<List, _>(key, |list| {
        let Some(index) = list.positions(pivot, Side::Left, usize::MAX).next() else {
            // An empty list is a missing key, for which Redis replies 0. -1 means that the pivot was not found.
            return cx.out.int(if list.len() == 0 { 0 } else { -1 });
        };
        list.insert(index + offset, element);
        cx.out.count(list.len());
    })
}

pub(crate) fn lrange(cx: &mut Context, args: Args) -> Result {
    let [key, first, last] = exactly(args)?;
    let first = int(first)?;
    let last = int(last)?;
    match cx.db.get::<List>(key)? {
        Some(list) => cx.out.bulks(list.range(index_range(first, last, list.len()))),
        None => cx.out.array(0),
    }
    Ok(())
}

pub(crate) fn ltrim(cx: &mut Context, args: Args) -> Result {
    let [key, first, last] = exactly(args)?;
    let first = int(first)?;
    let last = int(last)?;
    // Redis sends the notification even if nothing is removed.
    if cx.db.get::<List>(key)?.is_some_and(|list| index_range(first, last, list.len()).len() == list.len()) {
        cx.db.notify(('l', "ltrim"), key);
    }
    let len = cx.db.get::<List>(key)?.map_or(0, List::len);
    let kept = index_range(first, last, len);
    // If most of a long list is removed, copying the rest is faster. The old list is freed like a deleted value.
    if cx.db.prefers_rebuild(len - kept.len(), len) {
        cx.db.rebuild::<List>(key, |old, new| {
            for element in old.range(kept) {
                new.push(Side::Right, element);
            }
        });
        return cx.reply(Writer::ok);
    }
    cx.db.edit::<List, _>(key, |list| {
        list.remove_range(kept.end..list.len());
        list.remove_range(0..kept.start);
        cx.out.ok();
    })
}

pub(crate) fn lrem(cx: &mut Context, args: Args) -> Result {
    let Search { key, element, side, count, limit, .. } = Search::of_lrem(args)?;
    cx.db.edit::<List, _>(key, |list| {
        let mut indexes: Vec<_> = list.positions(element, side, limit).take(count.unwrap_or(1)).collect();
        indexes.sort_unstable();
        list.remove_all(&indexes);
        cx.out.count(indexes.len());
    })
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN len]`
pub(crate) fn lpos(cx: &mut Context, args: Args) -> Result {
    let Search { key, element, side, rank, count, limit } = Search::of_lpos(args)?;
    let list = cx.db.get::<List>(key)?;
    let mut indexes = list.into_iter().flat_map(|list| list.positions(element, side, limit)).skip(rank - 1);
    if let Some(count) = count {
        let indexes: Vec<_> = indexes.take(count).collect();
        cx.out.array(indexes.len());
        for index in indexes {
            cx.out.count(index);
        }
    } else {
        cx.out.or_null(indexes.next(), Writer::count);
    }
    Ok(())
}

/// Counts the elements that `LPOS`, `LREM` or `LINSERT` compares, for the estimate of its work. It tries the search,
/// because job queues find their element near the end at which they begin, however long the list is.
pub(crate) fn searched(command: CommandKind, request: Args, list: &List) -> usize {
    let search = match (command.name, request) {
        ("lpos", [_, args @ ..]) => Search::of_lpos(args),
        ("lrem", [_, args @ ..]) => Search::of_lrem(args),
        (_, [_, key, _, pivot, _]) => Ok(Search::first(key, pivot)),
        _ => Err(Error::SYNTAX),
    };
    let Ok(Search { element, side, rank, count, limit, .. }) = search else { return 0 };
    let matches = (rank - 1).saturating_add(count.unwrap_or(1));
    let tried_max = if matches > COUNTED_MAX { 0 } else { limit.min(COUNTED_MAX) };
    match (list.positions(element, side, tried_max).nth(matches - 1), side) {
        (Some(index), Side::Left) => index + 1,
        (Some(index), Side::Right) => list.len() - index,
        (None, _) => list.len().min(limit),
    }
}

impl<'a> Search<'a> {
    /// The search for the first match from the left.
    fn first(key: &'a [u8], element: &'a [u8]) -> Self {
        Self { key, element, side: Side::Left, rank: 1, count: None, limit: usize::MAX }
    }

    /// Parses `key count element`. A count of 0 takes all matches.
    fn of_lrem(args: Args<'a>) -> Result<Self> {
        let [key, count, element] = exactly(args)?;
        let (side, count) = directed(int(count)?);
        Ok(Self { side, count: Some(if count == 0 { usize::MAX } else { count }), ..Self::first(key, element) })
    }

    fn of_lpos(args: Args<'a>) -> Result<Self> {
        let ([key, element], mut options) = leading(args)?;
        let mut search = Self::first(key, element);
        while let Some(option) = options.keyword() {
            match (&*option, options.value()?) {
                (b"rank", b"0") => return Err(RANK_ZERO),
                (b"rank", value) => (search.side, search.rank) = directed(int(value)?),
                (b"count", value) => search.count = Some(upper_bound(value, "ERR COUNT can't be negative")?),
                (b"maxlen", value) => search.limit = upper_bound(value, "ERR MAXLEN can't be negative")?,
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(search)
    }
}

fn pop_with_key(cx: &mut Context, key: &[u8], side: Side, count: Option<usize>) -> Result {
    cx.out.array(2);
    cx.out.bulk(key);
    pop_elements(cx, key, side, count)
}

/// Removes elements from one end and writes them. With a count, the reply is an array.
fn pop_elements(cx: &mut Context, key: &[u8], side: Side, count: Option<usize>) -> Result {
    cx.db.report_as(('l', if side == Side::Left { "lpop" } else { "rpop" }));
    cx.db.edit::<List, _>(key, |list| {
        let range = side.outermost(count.unwrap_or(1), list.len());
        match (list.len(), count) {
            (0, None) => cx.out.null(),
            (0, Some(_)) => cx.out.null_array(),
            (_, Some(_)) => cx.out.array(range.len()),
            (_, None) => {}
        }
        for element in side.walk(list.range(range.clone())) {
            cx.out.bulk(element);
        }
        list.remove_range(range);
    })
}

/// The operands of `LMOVE`.
#[derive(Clone, Copy)]
struct Move<'a> {
    source: &'a [u8],
    from: Side,
    destination: &'a [u8],
    to: Side,
}

/// Moves one element between two lists, or blocks if there is a timeout and the source is empty.
fn transfer(cx: &mut Context, Move { source, from, destination, to }: Move<'_>, timeout: Args) -> Result {
    let timeout_ms = timeout.first().copied().map(timeout_ms).transpose()?;
    // With `awaited`, a command that has already blocked continues waiting if the source now has another type.
    let element = cx.db.awaited::<List>(source)?.and_then(|list| list.range(from.outermost(1, list.len())).next());
    let Some(element) = element.map(<[u8]>::to_vec) else { return cx.block_or(timeout_ms, Writer::null) };
    cx.db.report_as(('l', if to == Side::Left { "lpush" } else { "rpush" }));
    // Pushing first checks the destination's type, and keeps the expiry when a list of one element is rotated.
    cx.db.edit::<List, _>(destination, |list| list.push(to, &element))?;
    pop_elements(cx, source, from, None)
}

/// Splits a number into a side and a magnitude. A negative number counts from the right.
fn directed(number: i64) -> (Side, usize) {
    (if number < 0 { Side::Right } else { Side::Left }, number.unsigned_abs() as usize)
}

fn parse_side(arg: &[u8]) -> Result<Side> {
    match &*keyword(arg) {
        b"left" => Ok(Side::Left),
        b"right" => Ok(Side::Right),
        _ => Err(Error::SYNTAX),
    }
}

const RANK_ZERO: Error = Error::new(
    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from \
     the end of the list",
);
