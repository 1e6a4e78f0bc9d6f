//! Which arguments of a command are keys. Position 0 is the command's name.

use crate::families::args::keyword;
use crate::families::streams::read::Read;
use crate::number::parse_int;

#[derive(Clone, Copy, Debug)]
pub(super) enum Keys {
    /// First, last and step. A negative last position counts from the end.
    Range(i32, i32, i32),
    /// The argument at this position is the number of keys that follow it.
    Counted(usize),
    /// A destination, then counted keys.
    StoreCounted,
    /// The first argument, and the one after `STORE`.
    Sort,
    /// The first argument, and the one after `STORE` or `STOREDIST`. Options begin at this position.
    Radius(usize),
    /// The first half of the arguments after `STREAMS`.
    Streams { for_group: bool },
}

impl Keys {
    /// The keys whose positions do not depend on the arguments.
    pub(super) fn range(self) -> (i32, i32, i32) {
        match self {
            Self::Range(first, last, step) => (first, last, step),
            Self::Counted(_) | Self::Streams { .. } => (0, 0, 0),
            Self::StoreCounted | Self::Sort | Self::Radius(_) => (1, 1, 1),
        }
    }

    pub(super) fn stream_read<'a, 'b>(self, args: &'b [&'a [u8]]) -> Option<Read<'a, 'b>> {
        let Self::Streams { for_group } = self else { return None };
        Read::parse(args.get(1..)?, for_group).ok()
    }

    pub(super) fn extract<'a>(self, args: &[&'a [u8]]) -> impl Iterator<Item = &'a [u8]> {
        let (first, last, step) = self.range();
        let last = if last < 0 { args.len().saturating_add_signed(last as isize) } else { last as usize };
        let fixed = args.get(first.max(1) as usize..=last).unwrap_or_default();
        let counted = |at: usize| args.get(at + 1..)?.get(..parse_int(args.get(at)?)?.try_into().ok()?);
        let movable = match self {
            Self::Range(..) => None,
            Self::Counted(at) => counted(at),
            Self::StoreCounted => counted(2),
            Self::Sort => destination(args, 2),
            Self::Radius(at) => destination(args, at),
            Self::Streams { .. } => self.stream_read(args).map(|read| read.keys),
        };
        fixed.iter().step_by(step.max(1) as usize).chain(movable.unwrap_or_default()).copied()
    }
}

/// If there are several, the command uses the last.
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
