//! What the families share: lengths, scans, random elements, and popping from the first of several keys.

use std::collections::BTreeSet;

use super::args::{Options, at_least, exactly, int, int_within, keyword, leading, timeout_ms, upper_bound};
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::glob::glob_match;
use crate::model::hash::Rng;
use crate::model::keyspace::Entry;
use crate::model::resp::Writer;
use crate::model::table::{Item, Table};
use crate::model::value::{Element, Elements, Side, Variant};

/// Rejects a request with many repeated keys. A short command that names one large collection many times would
/// otherwise run for hours.
pub(super) fn limit_repeats<T: Ord>(keys: &[T]) -> Result<&[T]> {
    const REPEATS_MAX: usize = 16;
    if keys.len() > REPEATS_MAX && keys.len() - keys.iter().collect::<BTreeSet<_>>().len() > REPEATS_MAX {
        return Err(Error::new("LIMIT more than 16 keys or IDs repeat"));
    }
    Ok(keys)
}

/// Rejects a reply before it is built, if values of these lengths would make it too large.
pub(super) fn check_lengths(out: &Writer<'_>, lengths: impl Iterator<Item = usize>) -> Result {
    if lengths.sum::<usize>() > out.bytes_max { Err(Error::reply_too_large(out.bytes_max)) } else { Ok(()) }
}

/// Writes one value of a reply that began at `start`, unless the reply is too large. A request can name the same large
/// value many times.
pub(super) fn write_bounded(out: &mut Writer<'_>, start: usize, value: Option<&[u8]>) -> Result {
    if out.buffer.len() - start > out.bytes_max {
        return Err(Error::reply_too_large(out.bytes_max));
    }
    out.optional(value);
    Ok(())
}

/// Applies `change` to each item, and counts those for which it returns true.
pub(super) fn apply_and_count<T>(items: impl IntoIterator<Item = T>, mut change: impl FnMut(T) -> bool) -> usize {
    let mut count = 0;
    for item in items {
        count += usize::from(change(item));
    }
    count
}

/// Replies with the length of a collection, as for `LLEN`.
pub(super) fn len<T: Variant>(cx: &mut Context, args: Args) -> Result {
    let [key] = exactly(args)?;
    cx.out.count(cx.db.get(key)?.map_or(0, T::len));
    Ok(())
}

/// Parses `[LIMIT limit]` of `SINTERCARD` and `ZINTERCARD`. Returns `usize::MAX` if there is no limit.
pub(super) fn cardinality_limit(mut options: Options) -> Result<usize> {
    let mut limit = usize::MAX;
    while let Some(option) = options.keyword() {
        let b"limit" = &*option else { return Err(Error::SYNTAX) };
        limit = upper_bound(options.value()?, "ERR LIMIT can't be negative")?;
    }
    Ok(limit)
}

/// The arguments of `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN`.
pub(super) struct Scan<'a> {
    cursor: u32,
    count: usize,
    pattern: Option<&'a [u8]>,
    pub(super) type_name: Option<&'a [u8]>,
    pub(super) only_names: bool,
}

impl<'a> Scan<'a> {
    /// Parses the cursor. Redis accepts any 64 bits, and a table's cursor is the lower 32.
    pub(super) fn at(cursor: &[u8]) -> Result<Self> {
        let number = if cursor.is_empty() { Some(0) } else { String::from_utf8_lossy(cursor).parse::<i128>().ok() };
        let number = number.filter(|number| number.unsigned_abs() <= u64::MAX.into());
        let cursor = number.ok_or(Error::new("ERR invalid cursor"))? as u32;
        Ok(Self { cursor, count: 10, pattern: None, type_name: None, only_names: false })
    }

    /// Parses the options. This is a second step, because Redis ignores them if the key is missing.
    pub(super) fn with(mut self, mut options: Options<'a>, command: &str) -> Result<Self> {
        while let Some(option) = options.keyword() {
            if *option == *b"novalues" {
                if command != "hscan" {
                    return Err(Error::new("ERR NOVALUES option can only be used in HSCAN"));
                }
                self.only_names = true;
                continue;
            }
            match (&*option, options.value()?) {
                (b"count", count) if int(count)? > 0 => self.count = int(count)? as usize,
                (b"match", pattern) => self.pattern = Some(pattern),
                (b"type", name) if command == "scan" => self.type_name = Some(name),
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(self)
    }

    pub(super) fn write_empty(out: &mut Writer) {
        out.raw(b"*2\r\n$1\r\n0\r\n*0\r\n");
    }

    /// Writes the reply up to the cursor and returns the matching items. Redis returns a small collection whole,
    /// whatever the cursor and count: pass it as `small`.
    pub(super) fn page<'t, E: Element<'t>>(
        &self,
        out: &mut Writer,
        elements: Elements<'t, E>,
        small: Option<Vec<E>>,
    ) -> Vec<E> {
        let (mut items, cursor) = small.map_or_else(|| elements.scan(self.cursor, self.count), |items| (items, 0));
        items.retain(|item| self.matches(item.name()));
        Self::write_cursor(out, cursor);
        items
    }

    /// Writes the reply up to the cursor and returns the matching keys. Even a small database is paged.
    pub(super) fn page_of_keys<'t>(&self, out: &mut Writer, table: &'t Table<Entry>) -> Vec<&'t Entry> {
        let (mut entries, cursor) = table.scan(self.cursor, self.count);
        entries.retain(|entry| self.matches(entry.name()));
        Self::write_cursor(out, cursor);
        entries
    }

    fn matches(&self, name: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| glob_match(pattern, name))
    }

    fn write_cursor(out: &mut Writer, cursor: u32) {
        out.array(2);
        out.bulk(cursor.to_string().as_bytes());
    }
}

/// Handles `key cursor [MATCH pattern] [COUNT count]` up to the point where the collection exists.
pub(super) fn scan<T: Variant>(cx: &mut Context, args: Args, reply: impl FnOnce(&mut Writer, &T, Scan)) -> Result {
    let ([key, cursor], options) = leading(args)?;
    let scan = Scan::at(cursor)?;
    match cx.db.get(key)? {
        Some(collection) => reply(&mut cx.out, collection, scan.with(options, cx.command.name)?),
        None => Scan::write_empty(&mut cx.out),
    }
    Ok(())
}

/// The arguments of `SRANDMEMBER`, `HRANDFIELD` and `ZRANDMEMBER` after the key.
pub(super) struct Draw {
    /// How many elements to draw. A negative count allows repetitions, and `None` requests one without an array.
    count: Option<i64>,
    with_values: bool,
}

impl Draw {
    /// Parses `[count [option]]`, where `with_values` is the name of the option in lower case.
    pub(super) fn parse(args: Args, with_values: &[u8]) -> Result<Self> {
        let [count, rest @ ..] = args else { return Ok(Self { count: None, with_values: false }) };
        let count = int_within(count, -i64::MAX..=i64::MAX)?;
        match rest {
            [] => Ok(Self { count: Some(count), with_values: false }),
            [option] if *keyword(option) != *with_values => Err(Error::SYNTAX),
            [_] if count.abs() > i64::MAX / 2 => Err(Error::OUT_OF_RANGE),
            [_] => Ok(Self { count: Some(count), with_values: true }),
            _ => Err(Error::SYNTAX),
        }
    }

    /// Whether the same element may be drawn more than once.
    pub(super) fn repeats(&self) -> bool {
        self.count.is_some_and(i64::is_negative)
    }

    pub(super) fn reply_missing(&self, out: &mut Writer) {
        if self.count.is_some() { out.array(0) } else { out.null() }
    }

    /// Draws the items. `all` supplies the order if the whole collection is requested.
    pub(super) fn pick<'t, E: Element<'t>>(
        &self,
        elements: Elements<'t, E>,
        rng: &mut Rng,
        all: impl FnOnce() -> Vec<E>,
    ) -> Result<Vec<E>> {
        // A request without a count draws one element, as a count of -1 does.
        match self.count.unwrap_or(-1) {
            count if count < -REPETITIONS_MAX => Err(Error::OUT_OF_RANGE),
            count @ ..0 => {
                let mut items = Vec::new();
                for _ in count..0 {
                    if let Some(item) = elements.iter_random(rng).next() {
                        items.push(item);
                    }
                }
                Ok(items)
            }
            count if count as usize >= elements.len() => Ok(all()),
            count => Ok(elements.sample(count as usize, rng)),
        }
    }

    pub(super) fn reply<'t, E: Element<'t>>(
        &self,
        out: &mut Writer,
        items: &[E],
        value: impl Fn(&mut Writer, E),
    ) -> Result {
        let start = out.buffer.len();
        if self.count.is_some() {
            out.elements(items.len(), self.with_values);
        }
        for &item in items {
            // Only a negative count repeats elements, so only then can the reply be far larger than the collection.
            if self.repeats() && out.buffer.len() - start > out.bytes_max {
                return Err(Error::OUT_OF_RANGE);
            }
            element(out, item.name(), self.with_values.then_some(|out: &mut Writer| value(out, item)));
        }
        Ok(())
    }
}

/// Writes one of the elements announced by [`Writer::elements`].
pub(super) fn element(out: &mut Writer, name: &[u8], value: Option<impl FnOnce(&mut Writer)>) {
    let Some(value) = value else { return out.bulk(name) };
    out.pair();
    out.bulk(name);
    value(out);
}

/// The arguments of a command that pops from the first of several keys that exists.
pub(super) struct MultiPop<'a> {
    keys: Args<'a>,
    /// `None` for a command that does not block. 0 waits without a limit.
    timeout_ms: Option<u64>,
    pub(super) side: Side,
    pub(super) count: usize,
}

impl<'a> MultiPop<'a> {
    /// Parses `key [key ...] timeout`.
    pub(super) fn single(args: Args<'a>, side: Side) -> Result<Self> {
        let (timeout, keys) = args.split_last().ok_or(Error::SYNTAX)?;
        Ok(Self { keys, timeout_ms: Some(timeout_ms(timeout)?), side, count: 1 })
    }

    /// Parses `[timeout] numkeys key [key ...] side [COUNT count]`.
    pub(super) fn counted(cx: &Context, args: Args<'a>, parse_side: fn(&[u8]) -> Result<Side>) -> Result<Self> {
        let mut options = Options(args);
        // Redis checks the timeout last, although it comes first.
        let timeout = if cx.command.is_blocking { Some(options.value()?) } else { None };
        let key_count = at_least(1, options.value()?, "ERR numkeys should be greater than 0")?;
        let keys = options.values(key_count)?;
        let side = parse_side(options.value()?)?;
        let mut count = None;
        while let Some(option) = options.keyword() {
            if *option != *b"count" || count.is_some() {
                return Err(Error::SYNTAX);
            }
            count = Some(at_least(1, options.value()?, "ERR count should be greater than 0")?);
        }
        Ok(Self { keys, timeout_ms: timeout.map(timeout_ms).transpose()?, side, count: count.unwrap_or(1) })
    }

    /// Calls `pop` with the first key that exists, or blocks.
    pub(super) fn run<T: Variant>(&self, cx: &mut Context, pop: impl FnOnce(&mut Context, &[u8]) -> Result) -> Result {
        for key in self.keys {
            // With `awaited`, a command that has already blocked skips a key of another type instead of failing.
            if cx.db.awaited::<T>(key)?.is_some() {
                return pop(cx, key);
            }
        }
        cx.block_or(self.timeout_ms, Writer::null_array)
    }
}

/// The limit on a negative count. Without it, a short request could occupy the server for hours.
const REPETITIONS_MAX: i64 = 1 << 20;
