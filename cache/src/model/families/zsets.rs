//! Sorted-set commands on single members and on either end. See also `zset_ranges.rs` and `zset_algebra.rs`.
//!
//! Each function gets the arguments after the command's name. [`Side::Left`] is the end with the lowest scores.

use super::args::{key_and_count, keyword, leading};
use super::common::{self, Draw, MultiPop, apply_and_count};
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::number::{Digits, parse_float, with_float_text};
use crate::model::resp::Writer;
use crate::model::value::{Collection, Element, Side, SortedSet};

/// The options of `ZADD`, by their names.
#[derive(Default)]
struct Add {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
    ch: bool,
    incr: bool,
}

/// How popped members and their scores are grouped in a reply.
#[derive(Clone, Copy)]
enum Layout {
    /// Member and score follow a header that the caller has written.
    Bare,
    /// One array of members and scores.
    Flat,
    /// Like `Flat` in RESP2, and like `Pairs` in RESP3.
    PairsInResp3,
    /// An array of arrays, each with a member and its score.
    Pairs,
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]`
pub(crate) fn zadd(cx: &mut Context, args: Args) -> Result {
    add(cx, args, Add::default())
}

pub(crate) fn zincrby(cx: &mut Context, args: Args) -> Result {
    add(cx, args, Add { incr: true, ..Add::default() })
}

pub(crate) fn zrem(cx: &mut Context, args: Args) -> Result {
    let ([key], names) = leading(args)?;
    cx.db.edit::<SortedSet, _>(key, |set| cx.out.count(apply_and_count(names.0, |name| set.remove(name))))
}

pub(crate) fn zcard(cx: &mut Context, args: Args) -> Result {
    common::len::<SortedSet>(cx, args)
}

/// `ZSCORE`, and the elements of the reply to `ZMSCORE`.
pub(crate) fn zscore(cx: &mut Context, args: Args) -> Result {
    let ([key], names) = leading(args)?;
    let set = cx.db.get::<SortedSet>(key)?;
    for name in names.0.iter() {
        cx.out.or_null(set.and_then(|set| set.score(name)), Writer::double);
    }
    Ok(())
}

pub(crate) fn zmscore(cx: &mut Context, args: Args) -> Result {
    cx.out.array(args.len() - 1);
    zscore(cx, args)
}

/// `ZRANK key member [WITHSCORE]`
pub(crate) fn rank(cx: &mut Context, args: Args, side: Side) -> Result {
    let (key, name, with_score) = match *args {
        [key, name] => (key, name, false),
        [key, name, option] if option.eq_ignore_ascii_case(b"withscore") => (key, name, true),
        [_, _, _] => return Err(Error::SYNTAX),
        _ => return Err(Error::arity(cx.command.name)),
    };
    let set = cx.db.get::<SortedSet>(key)?;
    let rank =
        set.and_then(|set| set.rank(name).map(|rank| if side == Side::Left { rank } else { set.len() - 1 - rank }));
    match rank.zip(set.filter(|_| with_score).and_then(|set| set.score(name))) {
        Some((rank, score)) => {
            cx.out.array(2);
            cx.out.count(rank);
            cx.out.double(score);
        }
        None if with_score => cx.out.null_array(),
        None => cx.out.or_null(rank, Writer::count),
    }
    Ok(())
}

pub(crate) fn pop(cx: &mut Context, args: Args, side: Side) -> Result {
    match key_and_count(args)? {
        (key, Some(count)) => pop_members(cx, key, side, count, Layout::PairsInResp3),
        (key, None) => pop_members(cx, key, side, 1, Layout::Flat),
    }
}

pub(crate) fn bpop(cx: &mut Context, args: Args, side: Side) -> Result {
    MultiPop::single(args, side)?.run::<SortedSet>(cx, |cx, key| {
        cx.out.array(3);
        cx.out.bulk(key);
        pop_members(cx, key, side, 1, Layout::Bare)
    })
}

/// `ZMPOP` and `BZMPOP`.
pub(crate) fn zmpop(cx: &mut Context, args: Args) -> Result {
    let pop = MultiPop::counted(cx, args, |side| match &*keyword(side) {
        b"min" => Ok(Side::Left),
        b"max" => Ok(Side::Right),
        _ => Err(Error::SYNTAX),
    })?;
    pop.run::<SortedSet>(cx, |cx, key| {
        cx.out.array(2);
        cx.out.bulk(key);
        pop_members(cx, key, pop.side, pop.count, Layout::Pairs)
    })
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`
pub(crate) fn zrandmember(cx: &mut Context, args: Args) -> Result {
    let ([key], options) = leading(args)?;
    let draw = Draw::parse(options.0, b"withscores")?;
    let Some(set) = cx.db.get::<SortedSet>(key)? else { return cx.reply(|out| draw.reply_missing(out)) };
    let members = draw.pick(set.elements(), &mut cx.rng, || set.iter().rev().collect())?;
    draw.reply(&mut cx.out, &members, |out, member| out.double(member.score))
}

pub(crate) fn zscan(cx: &mut Context, args: Args) -> Result {
    common::scan::<SortedSet>(cx, args, |out, set, scan| {
        let is_small = set.is_small();
        let members = scan.page(out, set.elements(), is_small.then(|| set.iter().collect()));
        out.array(2 * members.len());
        for member in members {
            out.bulk(member.name());
            // Redis shows what its listpack stores, and that is an integer up to 2⁶².
            if is_small && member.score.fract() == 0.0 && member.score.abs() <= (1u64 << 62) as f64 {
                out.bulk(&Digits::new(member.score as i64));
            } else {
                with_float_text(member.score, |text| out.bulk(text));
            }
        }
    })
}

fn add(cx: &mut Context, args: Args, mut options: Add) -> Result {
    let ([key], rest) = leading(args)?;
    let members = options.parse(rest.0)?;
    cx.db.report_as(('z', if options.incr { "zincr" } else { "zadd" }));
    cx.db.edit::<SortedSet, _>(key, |set| {
        let mut counted = 0;
        let mut last = None;
        for (score, name) in members {
            let old = set.score(name);
            last = options.new_score(old, score)?;
            if let Some(new) = last {
                set.insert(name, new);
                // New members always count, and changed ones with `CH`.
                counted += usize::from(old.is_none_or(|old| options.ch && old != new));
            }
        }
        if options.incr {
            cx.out.or_null(last, Writer::double);
        } else {
            cx.out.count(counted);
        }
        Ok(())
    })?
}

impl Add {
    /// Reads the options and returns the scores and members after them.
    fn parse<'a>(&mut self, mut args: Args<'a>) -> Result<Vec<(f64, &'a [u8])>> {
        while let [option, rest @ ..] = args {
            match &*keyword(option) {
                b"nx" => self.nx = true,
                b"xx" => self.xx = true,
                b"gt" => self.gt = true,
                b"lt" => self.lt = true,
                b"ch" => self.ch = true,
                b"incr" => self.incr = true,
                _ => break,
            }
            args = rest;
        }
        let (pairs @ [_, ..], []) = args.as_chunks() else { return Err(Error::SYNTAX) };
        if self.nx && self.xx {
            Err(Error::new("ERR XX and NX options at the same time are not compatible"))
        } else if u8::from(self.nx) + u8::from(self.gt) + u8::from(self.lt) > 1 {
            Err(Error::new("ERR GT, LT, and/or NX options at the same time are not compatible"))
        } else if self.incr && pairs.len() > 1 {
            Err(Error::new("ERR INCR option supports a single increment-element pair"))
        } else {
            pairs.iter().map(|&[score, name]| Ok((parse_float(score).ok_or(Error::NOT_FLOAT)?, name))).collect()
        }
    }

    /// Returns the score that a member gets, or `None` if the options forbid the change.
    fn new_score(&self, old: Option<f64>, given: f64) -> Result<Option<f64>> {
        let Some(old) = old else { return Ok((!self.xx).then_some(given)) };
        let new = if self.incr { old + given } else { given };
        if self.nx || (self.gt && new <= old) || (self.lt && new >= old) {
            Ok(None)
        } else if new.is_nan() {
            Err(Error::new("ERR resulting score is not a number (NaN)"))
        } else {
            Ok(Some(new))
        }
    }
}

fn pop_members(cx: &mut Context, key: &[u8], side: Side, count: usize, layout: Layout) -> Result {
    cx.db.report_as(('z', if side == Side::Left { "zpopmin" } else { "zpopmax" }));
    cx.db.edit::<SortedSet, _>(key, |set| {
        let ranks = side.outermost(count, set.len());
        match layout {
            Layout::Bare => {}
            Layout::Flat => cx.out.array(2 * ranks.len()),
            Layout::PairsInResp3 => cx.out.elements(ranks.len(), true),
            Layout::Pairs => cx.out.array(ranks.len()),
        }
        for member in side.walk(set.range(ranks.clone())) {
            match layout {
                Layout::Bare | Layout::Flat => {}
                Layout::PairsInResp3 => cx.out.pair(),
                Layout::Pairs => cx.out.array(2),
            }
            cx.out.bulk(member.name());
            cx.out.double(member.score);
        }
        set.remove_range(ranks);
    })
}

/// Writes one of the elements announced by [`Writer::elements`].
pub(super) fn write_member(out: &mut Writer, name: &[u8], score: Option<f64>) {
    common::element(out, name, score.map(|score| move |out: &mut Writer| out.double(score)));
}

/// Replaces `key` and replies with the number of members.
pub(super) fn store_members(cx: &mut Context, key: &[u8], members: Vec<(f64, Vec<u8>)>) -> Result {
    let len = cx.db.store::<SortedSet>(key, |set| {
        for (score, name) in &members {
            set.insert(name, *score);
        }
    })?;
    cx.out.count(len);
    Ok(())
}
