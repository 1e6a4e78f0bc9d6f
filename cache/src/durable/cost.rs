//! Estimates how long work on a keyspace will take, before it starts.
//!
//! The unit is one byte of a collection, as `maxmemory` counts it. An estimate only decides where work runs, so
//! it is not part of the log's format. If in doubt, it is too high.

use crate::command::{Call, Flags};
use crate::families::args::index_range;
use crate::families::{Args, geo, streams, zset_ranges};
use crate::keyspace::{Entry, Keyspace};
use crate::number::parse_int;
use crate::value::Value;

/// The work that may still be done without a pause. A million units take between 1 and 20 ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget(pub u64);

impl Budget {
    /// Pays for everything, and spares the estimates.
    pub const UNLIMITED: Self = Self(u64::MAX);

    /// Returns false, and spends nothing, if the cost is too high.
    pub fn spend(&mut self, cost: impl FnOnce() -> u64) -> bool {
        *self == Self::UNLIMITED || self.0.checked_sub(cost()).inspect(|left| self.0 = *left).is_some()
    }
}

impl Keyspace {
    pub(super) fn cost_of(&self, call: Call<'_>) -> u64 {
        let Call { command, args, db, .. } = call;
        // Looking up millions of keys would take long itself.
        // For each key of these commands, the estimate reads all arguments.
        let is_quadratic = || command.name.ends_with("mpop") || command.name.starts_with("xread");
        if args.len() > ARGS_MAX || (args.len() > ARGS_MAX.isqrt() && is_quadratic()) {
            return u64::MAX;
        }
        let entries = || command.keys(args).filter_map(|key| self.stored(db, key));
        let values = || entries().map(|entry| value_cost(call, entry)).fold(0, u64::saturating_add);
        let request: u64 = args.iter().map(|arg| ELEMENT + copy_cost(arg.len())).sum();
        let pattern = || args.iter().map(|arg| arg.len() as u64 / 16 + 1).max().unwrap_or(1);
        let all = || self.used_bytes();
        request.saturating_add(match command.name {
            "flushdb" | "flushall" | "swapdb" => all(),
            "cluster|countkeysinslot" | "cluster|getkeysinslot" => all(),
            "dbsize" | "randomkey" if self.share.strays_from.is_some() => all(),
            "keys" => all().saturating_mul(pattern()),
            "scan" => (page(args, 10) as u64).saturating_mul(ELEMENT).min(all()).saturating_mul(pattern()),
            "hscan" | "sscan" | "zscan" => values().saturating_mul(pattern()),
            // It skips expired keys one by one.
            "randomkey" if self.next_expiry().is_some_and(|at| at <= call.now_ms) => all(),
            "lcs" => entries().map(Entry::bytes).fold(1, u64::saturating_mul),
            "sort" | "sort_ro" if command.option_with_key_pattern(args).is_some() => {
                values().saturating_mul(args.len() as u64).saturating_add(all() / 16)
            }
            "sdiff" | "sdiffstore" | "zdiff" | "zdiffstore" => values().saturating_mul(args.len() as u64 / 4 + 1),
            // The payload may be compressed.
            "restore" => values().saturating_add(args.get(3).map_or(0, |payload| 256 * payload.len() as u64)),
            "dump" => entries().map(Entry::bytes).sum(),
            "setrange" => values().saturating_add(copy_cost(magnitude(args.get(2)))),
            "append" | "strlen" | "getbit" | "bitfield_ro" | "setbit" | "bitfield" => {
                entries().filter(|entry| entry.is_expired(call.now_ms)).map(whole_cost).sum()
            }
            "pfcount" | "pfmerge" => values().saturating_add(args.len() as u64 * 4096),
            _ => values(),
        })
    }
}

pub(super) fn whole_cost(entry: &Entry) -> u64 {
    entry.string().map_or_else(|_| entry.bytes(), |string| ELEMENT + copy_cost(string.len()))
}

/// Copying a byte is much faster than allocating or hashing elements.
pub(super) fn copy_cost(bytes: usize) -> u64 {
    bytes as u64 / 32
}

/// Assumes that the elements have about the same size.
fn value_cost(call: Call<'_>, entry: &Entry) -> u64 {
    let (Some(value), Some(collection), false) = (entry.value(), entry.collection(), entry.is_expired(call.now_ms))
    else {
        return whole_cost(entry);
    };
    let len = collection.len();
    (entry.bytes() / len as u64).saturating_mul(elements_touched(call, value, len) as u64)
}

/// How many of the `len` elements of a collection the command reads, copies or removes.
fn elements_touched(Call { command, args, now_ms, .. }: Call<'_>, value: &Value, len: usize) -> usize {
    let number = |at: usize| args.get(at).and_then(|arg| parse_int(arg)).unwrap_or(0);
    let deletes_if = |is_past: bool| if is_past { len } else { 0 };
    let count = match (command.name, value) {
        ("unlink", _) => len,
        ("expire" | "pexpire", _) => deletes_if(number(2) <= 0),
        ("expireat", _) => deletes_if(number(2).saturating_mul(1000) <= now_ms as i64),
        ("pexpireat", _) => deletes_if(number(2) <= now_ms as i64),
        // A negative count repeats elements.
        ("srandmember" | "hrandfield" | "zrandmember", _) => return magnitude(args.get(2)).max(1),
        ("lpop" | "rpop" | "spop" | "zpopmin" | "zpopmax", _) => magnitude(args.get(2)).max(1),
        ("lmpop" | "blmpop" | "zmpop" | "bzmpop", _) => page(args, 1),
        ("hscan" | "sscan" | "zscan", _) => page(args, 10),
        ("lrange", _) => index_range(number(2), number(3), len).len(),
        ("ltrim", _) => len - index_range(number(2), number(3), len).len(),
        ("lindex" | "lset" | "blpop" | "brpop" | "lmove" | "blmove" | "rpoplpush" | "brpoplpush", _) => 1,
        (name, _) if name.starts_with("object|") || name == "memory|usage" => 1,
        ("geoadd" | "geopos" | "geohash" | "geodist", _) => args.len(),
        (_, Value::SortedSet(set)) if command.group() == "geo" => geo::candidates(command, args, set).unwrap_or(len),
        (_, Value::Stream(stream)) if command.group() == "stream" => {
            streams::touched(command, args, stream).unwrap_or(len)
        }
        _ if command.flags.contains(Flags::FAST) => return args.len(),
        (_, Value::SortedSet(set)) => zset_ranges::selected(command, args, set).unwrap_or(len),
        _ => len,
    };
    count.min(len)
}

/// The largest number that follows the word `COUNT`, but at least `default`.
fn page(args: Args<'_>, default: usize) -> usize {
    let counts = args.array_windows().filter(|[name, _]| name.eq_ignore_ascii_case(b"count"));
    counts.map(|[_, count]| magnitude(Some(count))).fold(default, usize::max)
}

fn magnitude(arg: Option<&&[u8]>) -> usize {
    arg.and_then(|arg| parse_int(arg)).map_or(0, |number| number.unsigned_abs() as usize)
}

const ELEMENT: u64 = 64;
const ARGS_MAX: usize = 1 << 16;
