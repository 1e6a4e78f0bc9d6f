//! Which arguments of a command are keys. Position 0 is the command's name.
//!
//! Each row of the command table has a [`Keys`]. It finds the keys of a request, for routing and access control, and
//! describes their positions for `COMMAND INFO`.

use crate::model::families::args::keyword;
use crate::model::families::streams::read::Read;
use crate::model::number::parse_int;

/// Where a command has its keys.
#[derive(Clone, Copy, Debug)]
pub(super) enum Keys {
    /// First, last and step. A negative last position counts from the end, and a first position of 0 means no keys.
    Range(i32, i32, i32),
    /// The argument at this position is the number of keys that follow it.
    Counted(usize),
    /// The first argument is the number of keys that follow it, each with a value.
    CountedPairs,
    /// A destination, then counted keys.
    StoreCounted,
    /// The first argument, and the one after `STORE`.
    Sort,
    /// The first argument, and the one after `STORE` or `STOREDIST`. Options begin at this position.
    Radius(usize),
    /// The first half of the arguments after `STREAMS`.
    Streams { for_group: bool },
}

/// Where a range of keys is, in the terms of Redis' key specifications.
#[derive(Clone, Copy)]
pub(crate) struct KeySpec {
    /// The search begins after this word, which is looked for from `position` on. Without one, it begins there.
    pub(crate) keyword: Option<&'static str>,
    pub(crate) position: i32,
    pub(crate) extent: Extent,
}

/// The extent of a range of keys.
#[derive(Clone, Copy)]
pub(crate) enum Extent {
    /// `last` counts from the first key, or from the end if it is negative. A `limit` of 2 means half of the rest.
    Range { last: i32, step: i32, limit: i32 },
    /// A count comes first.
    Counted { step: i32 },
    /// Only `COMMAND GETKEYS` can tell.
    Unknown,
}

impl Keys {
    /// Returns the key specifications of `COMMAND INFO`. With `splits_first`, the first key of a range has one of its
    /// own. That is for a command such as `SUNIONSTORE`, which writes its first key and reads the others.
    pub(super) fn specs(self, splits_first: bool) -> Vec<KeySpec> {
        let at = |position, extent| KeySpec { keyword: None, position, extent };
        let range = |first, last: i32, step| {
            at(first, Extent::Range { last: if last < 0 { last } else { last - first }, step, limit: 0 })
        };
        let after =
            |keyword, position: usize| KeySpec { keyword: Some(keyword), position: position as i32, ..range(0, 0, 1) };
        match self {
            Self::Range(0, ..) => vec![],
            Self::Range(first, last, step) if splits_first => {
                vec![range(first, first, 1), range(first + 1, last, step)]
            }
            Self::Range(first, last, step) => vec![range(first, last, step)],
            Self::Counted(position) => vec![at(position as i32, Extent::Counted { step: 1 })],
            Self::CountedPairs => vec![at(1, Extent::Counted { step: 2 })],
            Self::StoreCounted => vec![range(1, 1, 1), at(2, Extent::Counted { step: 1 })],
            Self::Sort => vec![range(1, 1, 1), at(0, Extent::Unknown)],
            Self::Radius(from) => vec![range(1, 1, 1), after("STORE", from), after("STOREDIST", from)],
            Self::Streams { for_group } => {
                let extent = Extent::Range { last: -1, step: 1, limit: 2 };
                vec![KeySpec { extent, ..after("STREAMS", if for_group { 4 } else { 1 }) }]
            }
        }
    }

    /// The first position, the last position and the step of the keys whose positions do not depend on the arguments.
    pub(super) fn range(self) -> (i32, i32, i32) {
        match self {
            Self::Range(first, last, step) => (first, last, step),
            Self::Counted(_) | Self::CountedPairs | Self::Streams { .. } => (0, 0, 0),
            Self::StoreCounted | Self::Sort | Self::Radius(_) => (1, 1, 1),
        }
    }

    pub(super) fn stream_read<'a, 'b>(self, args: &'b [&'a [u8]]) -> Option<Read<'a, 'b>> {
        let Self::Streams { for_group } = self else { return None };
        Read::parse(args.get(1..)?, for_group).ok()
    }

    /// Iterates over the keys of a request: first those at fixed positions, then the others. A malformed request may
    /// have none.
    pub(super) fn extract<'a>(self, args: &[&'a [u8]]) -> impl Iterator<Item = &'a [u8]> {
        let (first, last, step) = self.range();
        let last = if last < 0 { args.len().saturating_add_signed(last as isize) } else { last as usize };
        // Without fixed keys, this range is `1..=0`, which is empty.
        let fixed = args.get(first.max(1) as usize..=last).unwrap_or_default();

        let width = if matches!(self, Self::CountedPairs) { 2 } else { 1 };
        let count = |at: usize| usize::try_from(parse_int(args.get(at)?)?).ok()?.checked_mul(width);
        let counted = |at: usize| args.get(at + 1..)?.get(..count(at)?);
        let movable = match self {
            Self::Range(..) => None,
            Self::Counted(at) => counted(at),
            Self::CountedPairs => counted(1),
            Self::StoreCounted => counted(2),
            Self::Sort => destination(args, 2),
            Self::Radius(at) => destination(args, at),
            Self::Streams { .. } => self.stream_read(args).map(|read| read.keys),
        };
        fixed.iter().step_by(step.max(1) as usize).chain(movable.unwrap_or_default().iter().step_by(width)).copied()
    }
}

/// Returns the key after `STORE` or `STOREDIST`. If there are several, the command uses the last.
fn destination<'a, 'b>(args: &'b [&'a [u8]], from: usize) -> Option<&'b [&'a [u8]]> {
    options(args, from).filter(|(option, _)| keyword(option).starts_with(b"store")).last().map(|(_, key)| key)
}

/// Iterates over the options of `SORT` or `GEORADIUS`, each with its values.
pub(super) fn options<'a, 'b>(args: &'b [&'a [u8]], from: usize) -> impl Iterator<Item = (&'a [u8], &'b [&'a [u8]])> {
    let mut rest = args.get(from..).unwrap_or_default();
    std::iter::from_fn(move || {
        let option = *rest.split_off_first()?;
        let count = match &*keyword(option) {
            b"store" | b"storedist" | b"count" | b"by" | b"get" => 1,
            b"limit" => 2,
            _ => 0,
        };
        Some((option, rest.split_off(..count)?))
    })
}

pub(super) const NONE: Keys = Keys::Range(0, 0, 0);
pub(super) const FIRST: Keys = Keys::Range(1, 1, 1);
pub(super) const SECOND: Keys = Keys::Range(2, 2, 1);
pub(super) const FIRST_TWO: Keys = Keys::Range(1, 2, 1);
pub(super) const ALL: Keys = Keys::Range(1, -1, 1);
pub(super) const ALL_BUT_LAST: Keys = Keys::Range(1, -2, 1);
pub(super) const PAIRS: Keys = Keys::Range(1, -1, 2);
