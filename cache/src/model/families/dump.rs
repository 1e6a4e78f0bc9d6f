//! `DUMP` and `RESTORE`, which move a value as a payload in Redis' RDB format. `model/rdb/` encodes and decodes it.
//!
//! A payload comes from a client and may be compressed, so its size says little about the work. `RESTORE` therefore
//! decodes within what is left of the work limit, and is charged afterwards.

use super::args::{exactly, int, leading};
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::keyspace::STRING_BYTES_MAX;
use crate::model::rdb::{Decoder, Encoder, Limits, Packing, Target};
use crate::model::resp::Writer;

pub(crate) fn dump(cx: &mut Context, args: Args) -> Result {
    let [key] = exactly(args)?;
    // Count the hit or the miss, but not an access to the key.
    cx.db.counts_uses = false;
    cx.db.entry(key);
    cx.out.or_null(cx.db.peek(key), |out, entry| {
        let mut payload = Encoder::default();
        payload.value(entry, cx.db.clocks());
        out.bulk(&payload.finish());
    });
    Ok(())
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds | FREQ count]`. Eviction treats the key as new.
pub(crate) fn restore(cx: &mut Context, args: Args) -> Result {
    let ([key, ttl, payload], mut options) = leading(args)?;
    let mut replace = false;
    let mut is_absolute = false;
    let mut idle_s = None;
    let mut frequency = None;
    while let Some(option) = options.keyword() {
        match &*option {
            b"replace" => replace = true,
            b"absttl" => is_absolute = true,
            b"idletime" if frequency.is_none() => {
                idle_s = Some(u64::try_from(int(options.value()?)?).or(Err(BAD_IDLE))?)
            }
            b"freq" if idle_s.is_none() => frequency = Some(u8::try_from(int(options.value()?)?).or(Err(BAD_FREQ))?),
            _ => return Err(Error::SYNTAX),
        }
    }

    if !replace && cx.db.entry(key).is_some() {
        return Err(Error::new("BUSYKEY Target key name already exists."));
    }
    let ttl_ms = u64::try_from(int(ttl)?).or(Err(Error::new("ERR Invalid TTL value, must be >= 0")))?;
    let payload_bytes = payload.len();
    let payload = Decoder::open(payload).ok_or(Error::new("ERR DUMP payload version or checksum are wrong"))?;

    // Only decoding tells what a compressed payload expands to. So the decoder stops at the size that the remaining
    // work pays for.
    let affordable = usize::try_from(cx.db.work_reserve() / WORK_PER_BYTE).unwrap_or(usize::MAX);
    let limits =
        Limits { string_bytes: STRING_BYTES_MAX.min(affordable), value_bytes: affordable.min(4 * STRING_BYTES_MAX) };
    let target = Target { clocks: cx.db.clocks(), hasher: cx.db.hasher(), limits, listpacks: Packing::Listpack };
    let Ok(value) = payload.value(target) else {
        // The decoder does not say whether the payload is malformed or has hit a limit. So assume that it has expanded
        // 4096 times, up to the limit, and spend that work. The error names the work limit if it can be the cause.
        let may_be_too_large = affordable < 4 * STRING_BYTES_MAX && payload_bytes.saturating_mul(4096) > affordable;
        cx.db.spend(payload_bytes.saturating_mul(4096).min(limits.value_bytes) as u64 * WORK_PER_BYTE)?;
        return Err(if may_be_too_large { BAD_OR_LARGE } else { Error::new("ERR Bad data format") });
    };
    cx.db.spend(value.expanded_bytes() as u64 * WORK_PER_BYTE)?;
    let deadline = match ttl_ms {
        0 => None,
        _ if is_absolute => Some(cx.db.clocks().absolute(ttl_ms)),
        _ => Some(ttl_ms.saturating_add(cx.db.now_ms).min(i64::MAX as u64)),
    };
    if deadline.is_some_and(|deadline| cx.db.clocks().resolve(deadline) <= cx.db.now_ms) {
        // The key would have expired already. With `REPLACE`, the old value is still deleted.
        cx.db.delete(key);
    } else {
        cx.db.restore(key, value, deadline);
    }
    cx.reply(Writer::ok)
}

/// The work for each byte of a restored value. A small element takes about 50 bytes.
const WORK_PER_BYTE: u64 = 12;
const BAD_OR_LARGE: Error = Error::new("LIMIT Bad data format, or a value is too large for --cache-work-max");
const BAD_IDLE: Error = Error::new("ERR Invalid IDLETIME value, must be >= 0");
const BAD_FREQ: Error = Error::new("ERR Invalid FREQ value, must be >= 0 and <= 255");
