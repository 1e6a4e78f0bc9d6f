//! `XREAD` and `XREADGROUP`. The first reads entries after an ID. The second delivers them to a consumer of a group,
//! where they stay pending until they are acknowledged.
//!
//! A read that blocks is run again when a stream changes. `$` must still mean the last ID at the first attempt. So in
//! place of a reply, such a read writes the request to use from now on, with that ID for `$`. The same holds for `+`,
//! the ID before the last entry.
//!
//! The cost estimate calls [`Read::available`] before the command runs.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use super::{edit_group, find_group, id, write_entries, write_id};
use crate::model::error::{Error, Result};
use crate::model::families::args::{int, keyword};
use crate::model::families::common::limit_repeats;
use crate::model::families::{Args, Context};
use crate::model::number::parse_int;
use crate::model::resp::{Protocol, Writer};
use crate::model::value::{Delivery, Edit, Id, Stream, short_name};

/// `[GROUP group consumer] [COUNT count] [BLOCK ms] [NOACK] STREAMS key ... id ...`
#[derive(Default)]
pub(crate) struct Read<'a, 'b> {
    pub(crate) keys: &'b [&'a [u8]],
    pub(crate) group: Option<&'a [u8]>,
    pub(crate) timeout_ms: Option<u64>,
    /// The maximum number of entries to read from each stream.
    pub(crate) count: Option<usize>,
    ids: &'b [&'a [u8]],
    consumer: &'a [u8],
    no_ack: bool,
}

/// Where the read of one stream begins.
#[derive(Clone, Copy, PartialEq)]
enum Start {
    After(Id),
    /// `>`: entries that the group has not delivered yet.
    Undelivered,
    /// The consumer's own pending entries after this ID.
    Pending(Id),
}

pub(crate) fn xread(cx: &mut Context, args: Args) -> Result {
    let read = Read::parse(args, cx.command.is_write)?;
    // `has_blocked` is true in a later attempt of this command. `awaited` is a lookup that then treats a value of
    // another type as missing.
    if let Some(group) = read.group.filter(|_| cx.db.has_blocked()) {
        // The command has waited, and its stream or group may have been deleted meanwhile.
        for key in read.keys {
            if cx.db.revision() <= REVISION_WITH_UNBLOCKED {
                cx.db.awaited::<Stream>(key)?.ok_or(KEY_GONE)?.groups().get(group).ok_or(GROUP_GONE)?;
            }
            // Unlike `XREAD`, it fails at a value of another type.
            cx.db.get::<Stream>(key)?;
        }
    }
    // `limit_repeats` rejects a request that repeats keys many times, because each repeat reads the stream again.
    let starts =
        limit_repeats(read.keys)?.iter().zip(read.ids).map(|(key, id)| read.start(cx.db.awaited(key)?, key, id));
    let starts = starts.collect::<Result<Vec<_>>>()?;
    // The reply begins with the number of streams that have entries, so their part is collected first.
    let mut body = Vec::new();
    let mut served = 0;
    let out = &mut Writer::new(&mut body, cx.out.protocol());
    let now_ms = cx.db.now_ms;
    for (key, &start) in read.keys.iter().zip(&starts) {
        // The remaining streams keep their entries for the next read.
        if out.buffer.len() > cx.out.bytes_max {
            break;
        }
        let Some(stream) = cx.db.peek(key).and_then(|entry| entry.downcast().ok()) else { continue };
        let ids = read.select(stream, start).unwrap_or_default();
        // A read of pending entries never blocks, and replies even with an empty list.
        let is_served = !ids.is_empty() || matches!(start, Start::Pending(_));
        if is_served {
            served += 1;
            if out.protocol() == Protocol::Resp2 {
                out.array(2);
            }
            out.bulk(key);
            write_entries(out, stream, &ids);
        }
        // A blocked read that wakes up and finds nothing does not count as a new attempt of its consumer.
        if let Some(group) = read.group.filter(|_| is_served || !cx.db.has_blocked()) {
            edit_group(&mut cx.db, key, group, |stream| read.record(stream, group, start, &ids, now_ms))?;
        }
    }
    match (served, cx.out.protocol()) {
        (0, _) => return read.block(cx, args, &starts),
        (_, Protocol::Resp2) => cx.out.array(served),
        (_, Protocol::Resp3) => cx.out.map(served),
    }
    cx.reply(|out| out.raw(&body))
}

impl<'a, 'b> Read<'a, 'b> {
    pub(crate) fn parse(args: &'b [&'a [u8]], for_group: bool) -> Result<Self> {
        let mut read = Self::default();
        let mut rest = args;
        let needs_group =
            |option| format!("ERR The {option} option is only supported by XREADGROUP. You called XREAD instead.");
        while read.keys.is_empty() {
            let option = keyword(rest.split_off_first().ok_or(Error::SYNTAX)?);
            match (&*option, rest) {
                (b"block", [ms, tail @ ..]) => {
                    read.timeout_ms = Some(timeout_ms(ms)?);
                    rest = tail;
                }
                (b"count", [count, tail @ ..]) => {
                    read.count = int(count)?.try_into().ok().filter(|count| *count > 0);
                    rest = tail;
                }
                (b"group", [_, _, ..]) if !for_group => return Err(needs_group("GROUP").into()),
                (b"group", [group, consumer, tail @ ..]) => {
                    read.group = Some(*group);
                    read.consumer = short_name(consumer)?;
                    rest = tail;
                }
                (b"noack", _) if !for_group => return Err(needs_group("NOACK").into()),
                (b"noack", _) => read.no_ack = true,
                (b"streams", _) if rest.len() % 2 == 1 => return Err(unbalanced(for_group)),
                (b"streams", _) => (read.keys, read.ids) = rest.split_at(rest.len() / 2),
                _ => return Err(Error::SYNTAX),
            }
        }
        if for_group && read.group.is_none() {
            Err(Error::new("ERR Missing GROUP option for XREADGROUP"))
        } else {
            Ok(read)
        }
    }

    /// Bounds the entries that the request would read without its `COUNT`, for the estimate of its work. `stream` is
    /// the value of `self.keys[at]`. Returns `None` if the request fails or the consumer is new, and so reads nothing.
    pub(crate) fn available(&self, at: usize, stream: &Stream) -> Option<usize> {
        let group = || stream.groups().get(self.group?);
        let after = match self.start(Some(stream), b"", self.ids.get(at)?).ok()? {
            Start::After(id) => id,
            Start::Undelivered => group()?.cursor.last_id,
            Start::Pending(_) => return Some(group()?.consumers.get(self.consumer)?.pending.len()),
        };
        Some(stream.entries().range((Excluded(after), Unbounded)).len())
    }

    fn start(&self, stream: Option<&Stream>, key: &[u8], arg: &[u8]) -> Result<Start> {
        if let Some(Err(error)) = self.group.map(|name| find_group(stream, key, name)) {
            return Err(Error::join(&[error.as_ref(), b" in XREADGROUP with GROUP option"]));
        }
        match (self.group, arg) {
            (None, b"$") => Ok(Start::After(stream.map_or(Id::MIN, |stream| stream.header().last_id))),
            (None, b"+") => {
                let last = stream.and_then(|stream| stream.entries().keys().next_back());
                // No entry has the ID 0-0, so this cannot underflow.
                Ok(Start::After(last.map_or(Id::MIN, |id| Id(id.0 - 1))))
            }
            (None, b">") => Err(UNDELIVERED_WITHOUT_GROUP),
            (None, _) => id(arg).map(Start::After),
            (Some(_), b"$") => Err(meaningless_with_group("$")),
            (Some(_), b"+") => Err(meaningless_with_group("+")),
            // Redis represents `>` as the highest ID, so that ID means the same.
            (Some(_), _) if arg == b">" || id(arg)? == Id::MAX => Ok(Start::Undelivered),
            (Some(_), _) => id(arg).map(Start::Pending),
        }
    }

    /// Returns the IDs to reply with. Returns `None` if the group or the consumer does not exist.
    fn select(&self, stream: &Stream, start: Start) -> Option<Vec<Id>> {
        let group = || stream.groups().get(self.group?);
        let count = self.count.unwrap_or(usize::MAX);
        let after = match start {
            Start::After(id) => id,
            Start::Undelivered => group()?.cursor.last_id,
            Start::Pending(id) => {
                let pending = &group()?.consumers.get(self.consumer)?.pending;
                return Some(pending.range((Excluded(id), Unbounded)).take(count).copied().collect());
            }
        };
        Some(stream.entries().range((Excluded(after), Unbounded)).take(count).map(|(id, _)| id).collect())
    }

    /// Records in the group that the consumer has received these entries.
    fn record(&self, stream: &mut Edit<'_, Stream>, group: &[u8], start: Start, ids: &[Id], at_ms: u64) {
        let Some(mut cursor) = stream.groups().get(group).map(|group| group.cursor) else { return };
        let has_new_entries = start == Start::Undelivered && !ids.is_empty();
        stream.touch_consumer(group, self.consumer, at_ms, (has_new_entries && !self.no_ack).then_some(at_ms));
        if has_new_entries {
            for id in ids {
                cursor = stream.advanced(cursor, *id);
            }
            stream.set_cursor(group, cursor);
        }

        let consumer = Arc::from(self.consumer);
        for id in ids {
            let count = match start {
                Start::Undelivered if !self.no_ack => 1,
                Start::Pending(_) if stream.entries().contains_key(id) => {
                    // Not expected to fail: the IDs are from the consumer's pending entries, which the group lists too.
                    let Some(earlier) = stream.groups().get(group).and_then(|group| group.pending.get(id)) else {
                        return;
                    };
                    earlier.count.saturating_add(1)
                }
                _ => continue,
            };
            stream.deliver(group, *id, Delivery { consumer: Arc::clone(&consumer), at_ms, count });
        }
    }

    /// Blocks, or replies with null. With `$` or `+` it first writes the request for the later attempts.
    fn block(&self, cx: &mut Context, args: Args, starts: &[Start]) -> Result {
        if cx.may_block && self.timeout_ms.is_some() && self.ids.iter().any(|id| matches!(*id, b"$" | b"+")) {
            cx.out.array(1 + args.len());
            cx.out.bulk(b"xread");
            for arg in args.iter().take(args.len() - starts.len()) {
                cx.out.bulk(arg);
            }
            for start in starts {
                let Start::After(id) = start else { unreachable!("a group does not accept `$`") };
                write_id(&mut cx.out, id);
            }
        }
        cx.block_or(self.timeout_ms, Writer::null_array)
    }
}

fn meaningless_with_group(id: &str) -> Error {
    let text = format!(
        "ERR The {id} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
         specifying a proper ID, or use the > ID to get new messages. The {id} ID would just return an empty result set."
    );
    text.into()
}

fn unbalanced(for_group: bool) -> Error {
    let (name, ids) = if for_group { ("xreadgroup", "an ID or '>'") } else { ("xread", "an ID, '+', or '$'") };
    format!("ERR Unbalanced '{name}' list of streams: for each stream key {ids} must be specified.").into()
}

fn timeout_ms(arg: &[u8]) -> Result<u64> {
    let ms = parse_int(arg).ok_or(Error::new("ERR timeout is not an integer or out of range"))?;
    ms.try_into().or(Err(Error::new("ERR timeout is negative")))
}

/// Replies are stored in receipts, so the log entries of 0.5.0 keep the two errors of Redis 7.0.
const REVISION_WITH_UNBLOCKED: u32 = 10;
const KEY_GONE: Error = Error::new("UNBLOCKED the stream key no longer exists");
const GROUP_GONE: Error = Error::new("NOGROUP the consumer group this client was blocked on no longer exists");
const UNDELIVERED_WITHOUT_GROUP: Error =
    Error::new("ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.");
