//! `FILL.GET`, `FILL.SET` and `FILL.CANCEL`: cache-aside without stale values or thundering herds. Redis has no such
//! commands.
//!
//! A miss gets a fill token, which is the permission to load the value and store it. Other readers wait meanwhile, so
//! one load serves them all. Any write to the key revokes the token, so a value that was loaded before that write is
//! rejected. `keyspace/fills.rs` keeps the tokens.

use super::args::{exactly, int_within, leading};
use super::expiry::TimeUnit;
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::fill::{FillLease, FillToken};
use crate::model::keyspace::Freshness;
use crate::model::resp::Writer;

/// `FILL.GET key lease-ms wait-ms` replies with a value and a token. At most one of them is not null.
pub(crate) fn get(cx: &mut Context, args: Args) -> Result {
    let [key, lease_ms, wait_ms] = exactly(args)?;
    let lease_ms = int_within(lease_ms, 1..=DURATION_MS_MAX)?.cast_unsigned();
    let wait_ms = int_within(wait_ms, 0..=DURATION_MS_MAX)?.cast_unsigned();
    if let Some(value) = cx.db.string(key)? {
        cx.out.array(2);
        cx.out.bulk(value);
        return cx.reply(Writer::null);
    }
    match cx.db.acquire_fill(key, cx.rng.next(), lease_ms) {
        FillLease::Granted(token) => cx.reply(|out| {
            out.array(2);
            out.null();
            out.bulk(format!("{:016x}", token.0).as_bytes());
        }),
        // Another client has the token. A timeout of 0 would wait without a limit, so `wait-ms` 0 does not block.
        FillLease::Taken { .. } => cx.block_or((wait_ms > 0).then_some(wait_ms), Writer::null_array),
        // There is no space for another token.
        FillLease::Full => cx.reply(Writer::null_array),
    }
}

/// `FILL.SET key token value [EX s | PX ms]`
pub(crate) fn set(cx: &mut Context, args: Args) -> Result {
    let ([key, token, value], mut options) = leading(args)?;
    let mut deadline = None;
    while let Some(option) = options.keyword() {
        let unit = match (&*option, deadline) {
            (b"ex", None) => TimeUnit::Seconds,
            (b"px", None) => TimeUnit::Millis,
            _ => return Err(Error::SYNTAX),
        };
        deadline = Some(unit.deadline(cx, options.value()?, 1)?);
    }
    if redeem(cx, key, token)? {
        cx.db.freshness = Freshness::Current;
        cx.db.set(key, value, deadline);
    }
    Ok(())
}

/// `FILL.CANCEL key token`
pub(crate) fn cancel(cx: &mut Context, args: Args) -> Result {
    let [key, token] = exactly(args)?;
    redeem(cx, key, token)?;
    Ok(())
}

/// Redeems the token. Replies whether it was live, and returns the same.
fn redeem(cx: &mut Context, key: &[u8], token: &[u8]) -> Result<bool> {
    let token = str::from_utf8(token).ok().and_then(|token| u64::from_str_radix(token, 16).ok());
    let was_live = cx.db.redeem_fill(key, FillToken(token.ok_or(Error::new("ERR invalid fill token"))?));
    cx.out.int(was_live.into());
    Ok(was_live)
}

const DURATION_MS_MAX: i64 = 3_600_000;
