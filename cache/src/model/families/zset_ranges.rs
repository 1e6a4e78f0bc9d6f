//! Sorted-set commands on a range. Every kind of range is first converted to ranks.
//!
//! A rank is a member's position in ascending order, from 0. A range by score or by name lies between two [`Cut`]s, and
//! each cut becomes the number of members before it. `REV` and `LIMIT` then only choose a part of that range of ranks.
//!
//! The cost estimate calls `selected` before the command runs.

use std::ops::Range;

use super::args::{exactly, index_range, int, leading};
use super::zsets::{store_members, write_member};
use super::{Args, CommandKind, Context};
use crate::model::error::{Error, Result};
use crate::model::number::parse_lenient_float;
use crate::model::value::{Collection, Element, Side, SortedSet};

/// What the bounds of a range refer to.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum By {
    Rank,
    Score,
    Lex,
}

/// The two ends of a range, as the request gives them.
enum Bounds<'a> {
    Indexes(i64, i64),
    Between(Cut<'a>, Cut<'a>),
}

/// A position between two members: just before a value, or just `after` it.
enum Cut<'a> {
    Start,
    End,
    Score { score: f64, after: bool },
    Name { name: &'a [u8], after: bool },
}

/// `key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`
struct Query<'a> {
    key: &'a [u8],
    bounds: Bounds<'a>,
    /// The end from which the reply counts. `Right` represents `REV`.
    side: Side,
    offset: usize,
    count: usize,
    with_scores: bool,
}

pub(crate) fn zrange(cx: &mut Context, args: Args) -> Result {
    Query::parse(cx.command, args, None)?.reply(cx)
}

/// The older commands, whose names fix the kind of range and the direction.
pub(crate) fn range(cx: &mut Context, args: Args, by: By, side: Side) -> Result {
    Query::parse(cx.command, args, Some((by, side)))?.reply(cx)
}

pub(crate) fn zrangestore(cx: &mut Context, args: Args) -> Result {
    let ([destination], rest) = leading(args)?;
    let query = Query::parse(cx.command, rest.0, None)?;
    let members = cx.db.get::<SortedSet>(query.key)?.into_iter().flat_map(|set| set.range(query.ranks(set)));
    let members = members.map(|member| (member.score, member.name().to_vec())).collect();
    store_members(cx, destination, members)
}

pub(crate) fn count(cx: &mut Context, args: Args, by: By) -> Result {
    let [key, min, max] = exactly(args)?;
    let bounds = Bounds::parse(by, min, max)?;
    cx.out.count(cx.db.get(key)?.map_or(0, |set| bounds.ranks(set).len()));
    Ok(())
}

/// `ZREMRANGEBYRANK`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`.
pub(crate) fn remove(cx: &mut Context, args: Args, by: By) -> Result {
    let [key, min, max] = exactly(args)?;
    let bounds = Bounds::parse(by, min, max)?;
    let (ranks, len) = cx.db.get::<SortedSet>(key)?.map_or((0..0, 0), |set| (bounds.ranks(set), set.len()));
    cx.out.count(ranks.len());
    // If most of a large set is removed, copying the rest is faster. The old set is freed like a deleted value.
    if cx.db.prefers_rebuild(ranks.len(), len) {
        cx.db.rebuild::<SortedSet>(key, |old, new| {
            let kept = old.range(0..ranks.start).chain(old.range(ranks.end..len));
            for member in kept {
                new.insert(member.name(), member.score);
            }
        });
        return Ok(());
    }
    cx.db.edit::<SortedSet, _>(key, |set| set.remove_range(ranks))
}

/// Counts the members that a request selects, for the estimate of its work. An invalid request selects none.
/// Returns `None` unless it is a range command.
pub(crate) fn selected(command: CommandKind, request: Args, set: &SortedSet) -> Option<usize> {
    let side = if command.name.starts_with("zrev") { Side::Right } else { Side::Left };
    let by = match command.name {
        "zrange" | "zrangestore" => None,
        "zrevrange" | "zremrangebyrank" => Some(By::Rank),
        name if name.ends_with("byscore") => Some(By::Score),
        name if name.ends_with("bylex") => Some(By::Lex),
        _ => return None,
    };
    let args = request.get(if command.name == "zrangestore" { 2 } else { 1 }..)?;
    Some(Query::parse(command, args, by.map(|by| (by, side))).map_or(0, |query| query.ranks(set).len()))
}

impl<'a> Query<'a> {
    /// Parses a request. `fixed` has what the name of an older command implies, and then no option may repeat it.
    fn parse(command: CommandKind, args: Args<'a>, fixed: Option<(By, Side)>) -> Result<Self> {
        let ([key, start, stop], mut options) = leading(args)?;
        let (mut by, mut side) = fixed.unzip();
        let mut offset = 0;
        let mut count = -1;
        let mut with_scores = false;
        while let Some(option) = options.keyword() {
            match &*option {
                // `ZRANGESTORE` is a write, and has no `WITHSCORES`.
                b"withscores" if !command.is_write => with_scores = true,
                b"limit" => (offset, count) = options.limit()?,
                b"rev" if side.is_none() => side = Some(Side::Right),
                b"byscore" if by.is_none() => by = Some(By::Score),
                b"bylex" if by.is_none() => by = Some(By::Lex),
                _ => return Err(Error::SYNTAX),
            }
        }
        let by = by.unwrap_or(By::Rank);
        let side = side.unwrap_or(Side::Left);
        let bounds = match (by, side) {
            (By::Rank, _) if count != -1 => return Err(LIMIT_BY_RANK),
            (By::Lex, _) if with_scores => return Err(SCORES_BY_LEX),
            (_, Side::Left) => Bounds::parse(by, start, stop)?,
            // Index i from the right is index -1 - i from the left.
            (By::Rank, Side::Right) => Bounds::Indexes(-1 - int(stop)?, -1 - int(start)?),
            (_, Side::Right) => Bounds::parse(by, stop, start)?,
        };
        // A negative offset skips everything, and a negative count takes everything.
        let offset = if by == By::Rank { 0 } else { offset.try_into().unwrap_or(usize::MAX) };
        Ok(Self { key, bounds, side, offset, count: count.try_into().unwrap_or(usize::MAX), with_scores })
    }

    fn ranks(&self, set: &SortedSet) -> Range<usize> {
        let all = self.bounds.ranks(set);
        let skipped = self.offset.min(all.len());
        let taken = self.count.min(all.len() - skipped);
        let start = if self.side == Side::Left { all.start + skipped } else { all.end - skipped - taken };
        start..start + taken
    }

    fn reply(&self, cx: &mut Context) -> Result {
        let Some(set) = cx.db.get(self.key)? else { return cx.reply(|out| out.array(0)) };
        let ranks = self.ranks(set);
        cx.out.elements(ranks.len(), self.with_scores);
        for member in self.side.walk(set.range(ranks)) {
            write_member(&mut cx.out, member.name(), self.with_scores.then_some(member.score));
        }
        Ok(())
    }
}

impl<'a> Bounds<'a> {
    fn parse(by: By, min: &'a [u8], max: &'a [u8]) -> Result<Self> {
        Ok(match by {
            By::Rank => Self::Indexes(int(min)?, int(max)?),
            By::Score => Self::Between(Cut::at_score(min, false)?, Cut::at_score(max, true)?),
            By::Lex => Self::Between(Cut::at_name(min, false)?, Cut::at_name(max, true)?),
        })
    }

    fn ranks(&self, set: &SortedSet) -> Range<usize> {
        match self {
            Self::Indexes(first, last) => index_range(*first, *last, set.len()),
            Self::Between(min, max) => {
                let start = min.rank(set);
                start..max.rank(set).max(start)
            }
        }
    }
}

impl<'a> Cut<'a> {
    /// Parses a score. An inclusive maximum cuts after it and an inclusive minimum before it. `(` swaps the two.
    fn at_score(arg: &[u8], is_max: bool) -> Result<Self> {
        let (text, after) = arg.strip_prefix(b"(").map_or((arg, is_max), |text| (text, !is_max));
        Ok(Self::Score { score: parse_lenient_float(text).ok_or(Error::new("ERR min or max is not a float"))?, after })
    }

    fn at_name(arg: &'a [u8], is_max: bool) -> Result<Self> {
        match arg {
            b"-" => Ok(Self::Start),
            b"+" => Ok(Self::End),
            [b'[', name @ ..] => Ok(Self::Name { name, after: is_max }),
            [b'(', name @ ..] => Ok(Self::Name { name, after: !is_max }),
            _ => Err(Error::new("ERR min or max not valid string range item")),
        }
    }

    fn rank(&self, set: &SortedSet) -> usize {
        match *self {
            Self::Start => 0,
            Self::End => set.len(),
            Self::Score { score, after } => set.partition_by_score(|other| other < score || (after && other == score)),
            Self::Name { name, after } => set.count_names_below(name, after),
        }
    }
}

const LIMIT_BY_RANK: Error =
    Error::new("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX");
const SCORES_BY_LEX: Error = Error::new("ERR syntax error, WITHSCORES not supported in combination with BYLEX");
