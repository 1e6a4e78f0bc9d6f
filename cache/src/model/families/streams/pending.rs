//! Commands on a consumer group's pending entries list (PEL): `XACK`, `XPENDING`, `XCLAIM` and `XAUTOCLAIM`.

use std::sync::Arc;

use super::{edit_group, find_group, id, ids, range_end, range_start, write_entries, write_id};
use crate::model::error::{Error, Result};
use crate::model::families::args::{Options, int, keyword, leading};
use crate::model::families::common::{apply_and_count, limit_repeats};
use crate::model::families::{Args, COUNTED_MAX, Context};
use crate::model::number::parse_int;
use crate::model::resp::Writer;
use crate::model::value::{Cursor, Delivery, Edit, Group, Id, Stream, short_name};

/// One `XCLAIM` or `XAUTOCLAIM`: its options, and the entries that it has moved to its consumer so far.
#[derive(Default)]
struct Claim<'a> {
    group: &'a [u8],
    consumer: Arc<[u8]>,
    idle_ms_min: i64,
    now_ms: u64,
    /// Replaces the time of the delivery.
    at_ms: Option<i64>,
    /// Replaces the number of deliveries.
    count: Option<i64>,
    /// Also claims entries that are not pending.
    force: bool,
    only_ids: bool,
    claimed: Vec<Id>,
    /// IDs that were pending although their entries are gone.
    dropped: Vec<Id>,
}

/// The deliveries that `XPENDING` requests: `[IDLE ms] first last count [consumer]`.
struct Listing<'a> {
    idle_ms_min: i64,
    first: Id,
    last: Id,
    count: usize,
    consumer: Option<&'a [u8]>,
}

pub(crate) fn xack(cx: &mut Context, args: Args) -> Result {
    let ([key, group], rest) = leading(args)?;
    // As in Redis, a missing key or group gives 0, even if an ID is malformed.
    let ids = if find_group(cx.db.get(key)?, key, group).is_ok() { ids(rest.0)? } else { Vec::new() };
    cx.db.edit::<Stream, _>(key, |stream| cx.out.count(apply_and_count(ids, |id| stream.acknowledge(group, id))))
}

/// `XPENDING key group [[IDLE ms] first last count [consumer]]`
pub(crate) fn xpending(cx: &mut Context, args: Args) -> Result {
    let ([key, name], Options(options)) = leading(args)?;
    let now_ms = cx.db.now_ms;
    let listing = Listing::parse(options)?;
    let group = find_group(cx.db.get(key)?, key, name)?;
    let Some(listing) = listing else {
        write_summary(&mut cx.out, group);
        return Ok(());
    };
    let pending = listing.in_range(group).filter(|(_, delivery)| idle_ms(delivery, now_ms) >= listing.idle_ms_min);
    let pending: Vec<_> = pending.take(listing.count).collect();
    cx.out.array(pending.len());
    for (id, delivery) in pending {
        cx.out.array(4);
        write_id(&mut cx.out, id);
        cx.out.bulk(&delivery.consumer);
        cx.out.int(idle_ms(delivery, now_ms));
        cx.out.int(delivery.count);
    }
    Ok(())
}

/// `XCLAIM key group consumer min-idle-ms id ... [IDLE ms] [TIME ms] [RETRYCOUNT n] [FORCE] [JUSTID] [LASTID id]`
pub(crate) fn xclaim(cx: &mut Context, args: Args) -> Result {
    let ([key, group, consumer, idle], mut options) = leading(args)?;
    let cursor = find_group(cx.db.get(key)?, key, group)?.cursor;
    let mut claim = Claim::new(cx, [group, consumer, idle])?;
    let mut last_id = Id::MIN;
    // The IDs end at the first argument that is not an ID. The options follow.
    let ids: Vec<_> = options.0.iter().map_while(|arg| id(arg).ok()).collect();
    options.values(limit_repeats(&ids)?.len())?;
    while let Ok(option) = options.value() {
        let has_value = !options.0.is_empty();
        let mut value = |name| number(cx, name, options.value()?);
        match &*keyword(option) {
            b"force" => claim.force = true,
            b"justid" => claim.only_ids = true,
            b"idle" if has_value => claim.at_ms = (claim.now_ms as i64).checked_sub(value("IDLE option")?),
            b"time" if has_value => {
                // The client gives a wall-clock time, but a stream stores elapsed time.
                claim.at_ms = value("TIME option")?.checked_sub(cx.db.clocks().wall_offset_ms().unwrap_or(0))
            }
            b"retrycount" if has_value => claim.count = Some(value("RETRYCOUNT option")?).filter(|count| *count >= 0),
            b"lastid" if has_value => last_id = id(options.value()?)?,
            _ => return Err(Error::join(&[b"ERR Unrecognized XCLAIM option '", option, b"'"])),
        }
    }
    edit_group(&mut cx.db, key, group, |stream| {
        if last_id > cursor.last_id {
            stream.set_cursor(group, Cursor { last_id, ..cursor });
        }
        claim.begin(stream);
        for id in ids {
            claim.attempt(stream, id);
        }
        claim.write_claimed(&mut cx.out, stream);
    })
}

/// `XAUTOCLAIM key group consumer min-idle-ms first [COUNT count] [JUSTID]`
pub(crate) fn xautoclaim(cx: &mut Context, args: Args) -> Result {
    let ([key, group, consumer, idle, first], mut options) = leading(args)?;
    let mut claim = Claim::new(cx, [group, consumer, idle])?;
    let first = range_start(first)?;
    let mut count = 100;
    while let Some(option) = options.keyword() {
        match &*option {
            b"justid" => claim.only_ids = true,
            b"count" => match parse_int(options.value()?) {
                Some(number @ 1..=COUNT_MAX) => count = number as usize,
                _ => return Err(Error::new("ERR COUNT must be > 0")),
            },
            _ => return Err(Error::SYNTAX),
        }
    }
    let pending = &find_group(cx.db.get(key)?, key, group)?.pending;
    let attempts = count * ATTEMPTS_PER_ENTRY;
    // One more ID than can be attempted, because the reply names the next as the cursor.
    let mut ids = pending.range(first..).take(attempts + 1).map(|(id, _)| *id).collect::<Vec<_>>().into_iter();
    edit_group(&mut cx.db, key, group, |stream| {
        claim.begin(stream);
        for id in ids.by_ref().take(attempts) {
            claim.attempt(stream, id);
            if claim.claimed.len() + claim.dropped.len() == count {
                break;
            }
        }
        cx.out.array(3);
        write_id(&mut cx.out, &ids.next().unwrap_or_default());
        claim.write_claimed(&mut cx.out, stream);
        cx.out.bulks(claim.dropped.iter().map(Id::to_string));
    })
}

/// Bounds the rows that `XPENDING` visits, for the estimate of its work. `options` follow the name of the group.
pub(super) fn listed(options: Args, group: &Group) -> usize {
    match Listing::parse(options) {
        Err(_) => 0,
        Ok(None) => group.consumers.len(),
        Ok(Some(Listing { idle_ms_min: ..=0, count, .. })) => group.pending.len().min(count),
        Ok(Some(_)) => group.pending.len(),
    }
}

/// Counts the deliveries that `XPENDING` visits in its range, by trying it. Returns `None` unless it ends soon.
pub(crate) fn searched(request: Args, stream: &Stream, now_ms: u64) -> Option<usize> {
    let [_, _, name, options @ ..] = request else { return None };
    let listing = Listing::parse(options).ok()??;
    let mut visited = 0;
    let mut found = 0;
    for (_, delivery) in listing.in_range(stream.groups().get(*name)?).take(COUNTED_MAX) {
        if found == listing.count {
            break;
        }
        visited += 1;
        found += usize::from(idle_ms(delivery, now_ms) >= listing.idle_ms_min);
    }
    (visited < COUNTED_MAX).then_some(visited)
}

impl<'a> Listing<'a> {
    /// Returns `None` if there are no options, which requests a summary.
    fn parse(options: Args<'a>) -> Result<Option<Self>> {
        let (idle_ms_min, options) = match options {
            [] => return Ok(None),
            _ if !(3..=6).contains(&options.len()) => return Err(Error::SYNTAX),
            [option, ms, rest @ ..] if *keyword(option) == *b"idle" => (int(ms)?, rest),
            _ => (0, options),
        };
        let ([first, last, count], Options(consumer)) = leading(options)?;
        let count = int(count)?.max(0) as usize;
        let first = range_start(first)?;
        let last = range_end(last)?;
        Ok(Some(Self { idle_ms_min, first, last, count, consumer: consumer.first().copied() }))
    }

    /// Iterates over the deliveries between the two IDs, whether they are idle or not.
    fn in_range<'g>(&self, group: &'g Group) -> impl Iterator<Item = (&'g Id, &'g Delivery)> {
        let Self { first, last, .. } = *self;
        let ids: Box<dyn Iterator<Item = &Id>> = match self.consumer.map(|name| group.consumers.get(name)) {
            Some(consumer) => Box::new(consumer.into_iter().flat_map(move |consumer| consumer.pending.range(first..))),
            None => Box::new(group.pending.range(first..).map(|(id, _)| id)),
        };
        ids.take_while(move |id| **id <= last).filter_map(|id| group.pending.get_key_value(id))
    }
}

impl<'a> Claim<'a> {
    fn new(cx: &Context, [group, consumer, idle]: [&'a [u8]; 3]) -> Result<Self> {
        let consumer = short_name(consumer)?.into();
        let idle_ms_min = number(cx, "min-idle-time", idle)?;
        Ok(Self { group, consumer, idle_ms_min, now_ms: cx.db.now_ms, ..Self::default() })
    }

    /// Marks the consumer as seen, even if it will get nothing. It counts as active only if it gets an entry.
    fn begin(&self, stream: &mut Edit<'_, Stream>) {
        stream.mark_consumer_seen(self.group, &self.consumer, self.now_ms);
    }

    /// Claims one entry if it has been idle for long enough. If the entry itself is gone, it stops being pending.
    fn attempt(&mut self, stream: &mut Edit<'_, Stream>, id: Id) {
        if !stream.entries().contains_key(&id) {
            if stream.acknowledge(self.group, id) {
                self.dropped.push(id);
            }
            return;
        }
        let earlier = match stream.groups().get(self.group).and_then(|group| group.pending.get(&id)) {
            Some(delivery) if idle_ms(delivery, self.now_ms) >= self.idle_ms_min => delivery.count,
            None if self.force => 1,
            _ => return,
        };
        if self.claimed.is_empty() {
            stream.touch_consumer(self.group, &self.consumer, self.now_ms, Some(self.now_ms));
        }
        // A time that is missing, negative or in the future counts as now. A client's clock may be ahead.
        let at_ms = self.at_ms.and_then(|ms| u64::try_from(ms).ok()).unwrap_or(u64::MAX).min(self.now_ms);
        // With `JUSTID`, the claim does not count as a delivery.
        let count = self.count.unwrap_or(earlier.saturating_add((!self.only_ids).into()));
        stream.deliver(self.group, id, Delivery { consumer: Arc::clone(&self.consumer), at_ms, count });
        self.claimed.push(id);
    }

    fn write_claimed(&self, out: &mut Writer, stream: &Stream) {
        if self.only_ids {
            out.bulks(self.claimed.iter().map(Id::to_string));
        } else {
            write_entries(out, stream, &self.claimed);
        }
    }
}

fn write_summary(out: &mut Writer, group: &Group) {
    out.array(4);
    out.count(group.pending.len());
    out.or_null(group.pending.keys().next(), write_id);
    out.or_null(group.pending.keys().next_back(), write_id);
    if group.pending.is_empty() {
        return out.null_array();
    }
    let busy = group.consumers.iter().filter(|(_, consumer)| !consumer.pending.is_empty());
    out.array(busy.clone().count());
    for (name, consumer) in busy {
        out.bulks([&**name, consumer.pending.len().to_string().as_bytes()]);
    }
}

fn idle_ms(delivery: &Delivery, now_ms: u64) -> i64 {
    now_ms.saturating_sub(delivery.at_ms) as i64
}

fn number(cx: &Context, what: &str, arg: &[u8]) -> Result<i64> {
    parse_int(arg).ok_or_else(|| format!("ERR Invalid {what} argument for {}", cx.command.name.to_uppercase()).into())
}

// Both as in Redis.
const ATTEMPTS_PER_ENTRY: usize = 10;
const COUNT_MAX: i64 = i64::MAX / 16;
