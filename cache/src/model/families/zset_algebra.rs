//! Union, intersection and difference of sorted sets. A plain set counts as a sorted set with all scores 1.
//!
//! A [`Query`] has the inputs with their weights, and the function that aggregates the scores of a member. Results are
//! pairs of a score and a name. As in Redis, a score that would be NaN becomes 0.

use std::cmp::Ordering;
use std::collections::{BTreeMap, btree_map};

use super::args::{Options, int, keyword, leading};
use super::common::{cardinality_limit, limit_repeats};
use super::sets::Operator;
use super::zsets::{store_members, write_member};
use super::{Args, COUNTED_MAX, CommandKind, Context};
use crate::model::error::{Error, Result};
use crate::model::keyspace::{Entry, View};
use crate::model::number::parse_float;
use crate::model::value::{Collection, Element, Set, SortedSet};

struct Query<'a> {
    inputs: Vec<Input<'a>>,
    aggregate: fn(f64, f64) -> f64,
    with_scores: bool,
}

/// One key of a query. At most one of the two collections is present, and neither for a missing key.
struct Input<'a> {
    plain: Option<&'a Set>,
    sorted: Option<&'a SortedSet>,
    weight: f64,
}

/// `ZUNION numkeys key [key ...] [WEIGHTS weight ...] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]`
pub(crate) fn combine(cx: &mut Context, args: Args, operator: Operator) -> Result {
    let (mut query, options) = Query::open(&mut cx.db, cx.command, args)?;
    query.configure(options, cx.command, operator)?;
    let members = query.evaluate(operator);
    cx.out.elements(members.len(), query.with_scores);
    for (score, name) in members {
        write_member(&mut cx.out, name, query.with_scores.then_some(score));
    }
    Ok(())
}

pub(crate) fn store(cx: &mut Context, args: Args, operator: Operator) -> Result {
    let ([destination], rest) = leading(args)?;
    let (mut query, options) = Query::open(&mut cx.db, cx.command, rest.0)?;
    query.configure(options, cx.command, operator)?;
    let members = query.evaluate(operator).into_iter().map(|(score, name)| (score, name.to_vec())).collect();
    store_members(cx, destination, members)
}

/// `ZINTERCARD numkeys key [key ...] [LIMIT limit]`
pub(crate) fn zintercard(cx: &mut Context, args: Args) -> Result {
    let (mut query, options) = Query::open(&mut cx.db, cx.command, args)?;
    let limit = cardinality_limit(options)?;
    cx.out.count(query.intersection().take(limit).count());
    Ok(())
}

/// Counts the members that `SINTERCARD` or `ZINTERCARD` looks up before it reaches its `LIMIT`, for the estimate of its
/// work. `options` follow the keys. Returns `None` if the limit is not reached soon.
pub(crate) fn searched(entries: &[&Entry], options: Args) -> Option<usize> {
    let inputs = entries.iter().map(|&entry| Input::new(Some(entry))).collect::<Result<Vec<_>>>();
    let (Ok(mut inputs), Ok(limit)) = (inputs, cardinality_limit(Options(options))) else { return Some(0) };
    inputs.sort_by_key(Input::len);
    let (smallest, others) = inputs.split_first()?;
    let tried_max = smallest.len().min(COUNTED_MAX / inputs.len());
    if limit > tried_max {
        return None;
    }
    let tried = smallest.members().take(tried_max).enumerate();
    let mut common = tried.filter(|(_, (_, name))| others.iter().all(|input| input.score(name).is_some()));
    common.nth(limit - 1).map(|(at, _)| at + 1)
}

impl<'a> Query<'a> {
    /// Parses `numkeys key ...` and looks the keys up. Returns the options that follow.
    fn open(db: &'a mut View, command: CommandKind, args: Args<'a>) -> Result<(Self, Options<'a>)> {
        let ([key_count], mut options) = leading(args)?;
        let key_count @ 1.. = int(key_count)? else {
            return Err(format!("ERR at least 1 input key is needed for '{}' command", command.name).into());
        };
        let inputs = db.entries(limit_repeats(options.values(key_count as usize)?)?).into_iter().map(Input::new);
        Ok((Self { inputs: inputs.collect::<Result<_>>()?, aggregate: sum, with_scores: false }, options))
    }

    fn configure(&mut self, mut options: Options, command: CommandKind, operator: Operator) -> Result {
        while let Some(option) = options.keyword() {
            match &*option {
                b"withscores" if !command.is_write => self.with_scores = true,
                b"weights" if operator != Operator::Difference => {
                    for (weight, input) in options.values(self.inputs.len())?.iter().zip(&mut self.inputs) {
                        input.weight = parse_float(weight).ok_or(Error::new("ERR weight value is not a float"))?;
                    }
                }
                b"aggregate" if operator != Operator::Difference => match &*keyword(options.value()?) {
                    b"sum" => self.aggregate = sum,
                    b"min" => self.aggregate = |total, score| if score < total { score } else { total },
                    b"max" => self.aggregate = |total, score| if score > total { score } else { total },
                    _ => return Err(Error::SYNTAX),
                },
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(())
    }

    /// Returns the members of the result in ascending order.
    fn evaluate(&mut self, operator: Operator) -> Vec<(f64, &'a [u8])> {
        let mut members: Vec<_> = match operator {
            Operator::Union => self.union().collect(),
            Operator::Intersection => self.intersection().collect(),
            Operator::Difference => self.difference().collect(),
        };
        members.sort_unstable_by(|a, b| a.partial_cmp(b).unwrap_or(Ordering::Equal));
        members
    }

    fn union(&mut self) -> impl Iterator<Item = (f64, &'a [u8])> {
        // Redis adds the scores in this order, and rounding depends on it.
        self.inputs.sort_by_key(Input::len);
        let mut totals = BTreeMap::new();
        for (score, name) in self.inputs.iter().flat_map(Input::members) {
            match totals.entry(name) {
                btree_map::Entry::Vacant(vacant) => {
                    vacant.insert(score);
                }
                btree_map::Entry::Occupied(mut total) => {
                    total.insert((self.aggregate)(*total.get(), score));
                }
            }
        }
        totals.into_iter().map(|(name, score)| (score, name))
    }

    /// Looks up the members of the smallest input in all others.
    fn intersection(&mut self) -> impl Iterator<Item = (f64, &'a [u8])> {
        self.inputs.sort_by_key(Input::len);
        self.inputs.iter().take(1).flat_map(Input::members).filter_map(|(first, name)| {
            let mut scores = self.inputs.iter().skip(1).map(|input| input.score(name));
            Some((scores.try_fold(first, |total, score| Some((self.aggregate)(total, score?)))?, name))
        })
    }

    fn difference(&self) -> impl Iterator<Item = (f64, &'a [u8])> {
        let first = self.inputs.iter().take(1).flat_map(Input::members);
        first.filter(|(_, name)| self.inputs.iter().skip(1).all(|input| input.score(name).is_none()))
    }
}

impl<'a> Input<'a> {
    fn new(entry: Option<&'a Entry>) -> Result<Self> {
        let plain = entry.and_then(|entry| entry.downcast().ok());
        let sorted = entry.filter(|_| plain.is_none()).map(Entry::downcast).transpose()?;
        Ok(Self { plain, sorted, weight: 1.0 })
    }

    fn len(&self) -> usize {
        self.plain.map_or(0, Set::len) + self.sorted.map_or(0, SortedSet::len)
    }

    /// Iterates over the members with their weighted scores.
    fn members(&self) -> impl Iterator<Item = (f64, &'a [u8])> {
        let plain = self.plain.into_iter().flat_map(Set::iter).map(|name| (1.0, name));
        let sorted = self.sorted.into_iter().flat_map(SortedSet::iter).map(|member| (member.score, member.name()));
        plain.chain(sorted).map(|(score, name)| (zero_if_nan(score * self.weight), name))
    }

    fn score(&self, name: &[u8]) -> Option<f64> {
        match self.plain {
            Some(set) => set.contains(name).then_some(self.weight),
            None => Some(self.sorted?.score(name)? * self.weight),
        }
    }
}

fn sum(total: f64, score: f64) -> f64 {
    zero_if_nan(total + score)
}

fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}
