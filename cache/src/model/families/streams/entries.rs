//! Adds, lists and trims the entries of a stream.
//!
//! Redis stores entries in nodes, and trimming with `~` removes only whole nodes. The blocks here differ between
//! replicas, so [`Change::trim_count`] estimates where Redis' nodes would end. It may keep a different number of
//! entries, but like Redis less than one node beyond the threshold.
//!
//! The cost estimate calls `trimmed` and `selected` before a command runs.

use super::{id, range_end, range_start, write_entries, write_id};
use crate::model::error::{Error, Result};
use crate::model::families::args::{Options, exactly, int, keyword, leading};
use crate::model::families::{Args, CommandKind, Context};
use crate::model::resp::{Writer, encode_request};
use crate::model::value::{Collection, Edit, Header, Id, Side, Stream};

/// The arguments of `XADD` and `XTRIM`:
/// `key [NOMKSTREAM] [MAXLEN | MINID [= | ~] threshold [LIMIT count]] [id field value ...]`
#[derive(Default)]
struct Change<'a> {
    key: &'a [u8],
    must_exist: bool,
    threshold: Option<Threshold>,
    /// Whether `~` is given.
    approximate: bool,
    limit: Option<usize>,
    id: NewId,
    fields: Args<'a>,
}

#[derive(Clone, Copy)]
enum Threshold {
    Length(usize),
    Id(Id),
}

/// The ID argument of `XADD`.
#[derive(Clone, Copy, Default, PartialEq)]
enum NewId {
    #[default]
    Now,
    /// `ms-*`
    NextIn(u64),
    Exact(Id),
}

/// `key from to [COUNT count]`
struct Range<'a> {
    key: &'a [u8],
    first: Id,
    last: Id,
    side: Side,
    count: usize,
}

pub(crate) fn xadd(cx: &mut Context, args: Args) -> Result {
    let change = Change::parse(cx.command, args)?;
    if change.fields.is_empty() || !change.fields.len().is_multiple_of(2) {
        return Err(Error::arity("xadd"));
    }
    if change.id == NewId::Exact(Id::MIN) {
        return Err(Error::new("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let last_id = cx.db.get::<Stream>(change.key)?.map(|stream| stream.header().last_id);
    if last_id.is_none() && change.must_exist {
        return cx.reply(Writer::null);
    }
    let id = change.id.after(last_id.unwrap_or_default(), cx.db.clocks().wall_time_ms(cx.db.now_ms))?;
    let mut fields = Vec::new();
    encode_request(change.fields, &mut fields);
    write_id(&mut cx.out, &id);
    let node_entries = cx.db.stream_node_entries();
    let trimmed = cx.db.edit::<Stream, _>(change.key, |stream| {
        stream.append(id, fields);
        change.trim(stream, node_entries)
    })?;
    if trimmed > 0 {
        cx.db.notify(('t', "xtrim"), change.key);
    }
    Ok(())
}

pub(crate) fn xtrim(cx: &mut Context, args: Args) -> Result {
    let change = Change::parse(cx.command, args)?;
    let node_entries = cx.db.stream_node_entries();
    let stream = cx.db.get::<Stream>(change.key)?;
    let (count, len) = stream.map_or((0, 0), |stream| (change.trim_count(stream, node_entries), stream.len()));
    // If most of a long stream is removed, copying the rest is faster. The old stream is freed like a deleted value.
    if cx.db.prefers_rebuild(count, len) {
        cx.db.rebuild::<Stream>(change.key, |old, new| new.copy_without_first(old, count));
        return cx.reply(|out| out.count(count));
    }
    cx.db.edit(change.key, |stream| cx.out.count(change.trim(stream, node_entries)))
}

pub(crate) fn xlen(cx: &mut Context, args: Args) -> Result {
    let [key] = exactly(args)?;
    cx.out.count(cx.db.get::<Stream>(key)?.map_or(0, |stream| stream.entries().len()));
    Ok(())
}

/// `XRANGE` and `XREVRANGE`.
pub(crate) fn xrange(cx: &mut Context, args: Args) -> Result {
    let range = Range::parse(cx.command, args)?;
    match cx.db.get(range.key)? {
        None => cx.out.array(0),
        Some(_) if range.count == 0 => cx.out.null_array(),
        Some(stream) => write_entries(&mut cx.out, stream, &range.ids(stream).collect::<Vec<_>>()),
    }
    Ok(())
}

/// `XSETID key id [ENTRIESADDED count] [MAXDELETEDID id]`
pub(crate) fn xsetid(cx: &mut Context, args: Args) -> Result {
    let too_small = |what, bound| Err(format!("ERR The {what} specified in XSETID is smaller than the {bound}").into());
    let ([key, last_id], mut options) = leading(args)?;
    let last_id = id(last_id)?;
    let mut added = None;
    let mut deleted_id = None;
    while let Some(option) = options.keyword() {
        match (&*option, options.value()?) {
            (b"entriesadded", count) if int(count)? < 0 => {
                return Err(Error::new("ERR entries_added must be positive"));
            }
            (b"entriesadded", count) => added = Some(int(count)?),
            (b"maxdeletedid", arg) if id(arg)? > last_id => return too_small("ID", "provided max_deleted_entry_id"),
            // 0-0 keeps the current value.
            (b"maxdeletedid", arg) => deleted_id = Some(id(arg)?).filter(|id| *id > Id::MIN),
            _ => return Err(Error::SYNTAX),
        }
    }
    let stream = cx.db.get::<Stream>(key)?.ok_or(Error::NO_SUCH_KEY)?;
    let old = stream.header();
    if last_id < old.deleted_id {
        return Err(Error::new("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id"));
    }
    let header =
        Header { last_id, deleted_id: deleted_id.unwrap_or(old.deleted_id), added: added.unwrap_or(old.added) };
    if stream.entries().keys().next_back().is_some_and(|top| top > last_id) {
        return too_small("ID", "target stream top item");
    }
    if header.added < stream.entries().len() as i64 {
        return too_small("entries_added", "target stream length");
    }
    cx.db.edit::<Stream, _>(key, |stream| stream.set_header(header))?;
    cx.reply(Writer::ok)
}

/// Bounds the entries that a request would trim, for the estimate of its work.
pub(super) fn trimmed(command: CommandKind, args: Args, stream: &Stream, node_entries: usize) -> usize {
    Change::parse(command, args).map_or(0, |change| change.excess(stream, change.trim_limit(node_entries)))
}

/// Counts the entries that a range selects, for the estimate of its work.
pub(super) fn selected(command: CommandKind, args: Args, stream: &Stream) -> usize {
    let Ok(Range { first, last, count, .. }) = Range::parse(command, args) else { return 0 };
    stream.entries().range(first..=last).len().min(count)
}

impl<'a> Change<'a> {
    fn parse(command: CommandKind, args: Args<'a>) -> Result<Self> {
        let ([key], mut options) = leading(args)?;
        let is_xadd = command.name == "xadd";
        let mut change = Self { key, ..Self::default() };
        while let Ok(arg) = options.value() {
            match (&*keyword(arg), options.0) {
                (name @ (b"maxlen" | b"minid"), [_, ..]) => change.parse_threshold(name, &mut options)?,
                (b"limit", [_, ..]) => change.limit = Some(not_negative("LIMIT", options.value()?)?),
                _ if !is_xadd => return Err(Error::SYNTAX),
                (b"nomkstream", _) => change.must_exist = true,
                _ => {
                    change.id = NewId::parse(arg)?;
                    change.fields = std::mem::take(&mut options.0);
                }
            }
        }
        let problem = match (change.threshold, change.limit) {
            (None, Some(1..)) => "LIMIT cannot be used without specifying a trimming strategy",
            (None, _) if !is_xadd => "XTRIM must be called with a trimming strategy",
            (_, Some(_)) if !change.approximate => "LIMIT cannot be used without the special ~ option",
            _ => return Ok(change),
        };
        Err(format!("ERR syntax error, {problem}").into())
    }

    fn parse_threshold(&mut self, name: &[u8], options: &mut Options) -> Result {
        if self.threshold.is_some() {
            return Err(Error::new("ERR syntax error, MAXLEN and MINID options at the same time are not compatible"));
        }
        if matches!(options.0, [b"~" | b"=", _, ..]) {
            self.approximate = options.value()? == b"~";
        }
        self.threshold = Some(match (name, options.value()?) {
            (b"minid", arg) => Threshold::Id(id(arg)?),
            (_, arg) => Threshold::Length(not_negative("MAXLEN", arg)?),
        });
        Ok(())
    }

    /// Counts the entries beyond the threshold, up to `max`.
    fn excess(&self, stream: &Stream, max: usize) -> usize {
        match self.threshold {
            None => 0,
            Some(Threshold::Length(len)) => stream.entries().len().saturating_sub(len).min(max),
            Some(Threshold::Id(id)) => stream.entries().range(..id).len().min(max),
        }
    }

    /// Trims the stream, and returns the number of entries removed.
    fn trim(&self, stream: &mut Edit<'_, Stream>, node_entries: usize) -> usize {
        let count = self.trim_count(stream, node_entries);
        stream.remove_range(0..count);
        count
    }

    /// Returns how many entries to remove. With `~`, it keeps those that could share a node with the first entry that
    /// must stay. A node has at most `node_entries` entries, and less than [`NODE_BYTES`].
    fn trim_count(&self, stream: &Stream, node_entries: usize) -> usize {
        let len = stream.entries().len();
        let excess = self.excess(stream, self.trim_limit(node_entries));
        if !self.approximate || excess == len {
            return excess;
        }
        // Node boundaries fall after every `node_entries` entries that were ever added, so those that are gone count
        // too.
        let gone = (stream.header().added as usize).saturating_sub(len);
        let boundary = excess.saturating_sub((gone + excess) % node_entries);
        // Without a limit in bytes, `MAXLEN ~ 1` would keep up to 100 MiB of a stream whose entries have 1 MiB.
        if stream.entry_bytes(boundary..excess + 1) < NODE_BYTES { boundary } else { excess }
    }

    /// The maximum number of entries to remove. As in Redis, only `~` has a limit. Its default is 100 nodes, and
    /// `LIMIT 0` means none.
    fn trim_limit(&self, node_entries: usize) -> usize {
        let limit = self.limit.unwrap_or(100 * node_entries);
        if self.approximate && limit > 0 { limit } else { usize::MAX }
    }
}

impl NewId {
    fn parse(arg: &[u8]) -> Result<Self> {
        match arg {
            b"*" => Ok(Self::Now),
            [ms @ .., b'-', b'*'] if !ms.contains(&b'-') => Ok(Self::NextIn(id(ms)?.ms())),
            _ => id(arg).map(Self::Exact),
        }
    }

    /// Returns the ID of the new entry, which must be above `last_id`.
    fn after(self, last_id: Id, now_ms: u64) -> Result<Id> {
        let next = last_id.0.checked_add(1).map(Id).ok_or(EXHAUSTED)?;
        match self {
            Self::Now => Ok(next.max(Id::new(now_ms, 0))),
            Self::NextIn(ms) if ms >= next.ms() => Ok(next.max(Id::new(ms, 0))),
            Self::Exact(id) if id >= next => Ok(id),
            _ => Err(Error::new("ERR The ID specified in XADD is equal or smaller than the target stream top item")),
        }
    }
}

impl<'a> Range<'a> {
    fn parse(command: CommandKind, args: Args<'a>) -> Result<Self> {
        let ([key, from, to], mut options) = leading(args)?;
        let (side, first, last) =
            if command.name == "xrange" { (Side::Left, from, to) } else { (Side::Right, to, from) };
        let mut range = Self { key, first: range_start(first)?, last: range_end(last)?, side, count: usize::MAX };
        while let Some(option) = options.keyword() {
            let b"count" = &*option else { return Err(Error::SYNTAX) };
            range.count = int(options.value()?)?.max(0) as usize;
        }
        Ok(range)
    }

    fn ids(&self, stream: &Stream) -> impl Iterator<Item = Id> {
        self.side.walk(stream.entries().range(self.first..=self.last)).take(self.count).map(|(id, _)| id)
    }
}

fn not_negative(name: &str, arg: &[u8]) -> Result<usize> {
    int(arg)?.try_into().map_err(|_| format!("ERR The {name} argument must be >= 0.").into())
}

/// The default number of entries in a node of Redis.
pub(super) const NODE_ENTRIES: usize = 100;
/// Redis' default `stream-node-max-bytes`.
const NODE_BYTES: usize = 4096;
const EXHAUSTED: Error = Error::new("ERR The stream has exhausted the last possible ID, unable to add more items");
