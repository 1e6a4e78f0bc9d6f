//! Commands that set, read and remove a key's deadline.
//!
//! A deadline is the last millisecond in which a key exists. A relative one follows elapsed time, and an absolute one
//! follows the wall-clock time. The keyspace converts between these two clocks.

use super::args::{exactly, int, keyword, leading};
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::keyspace::{Entry, Keyspace};

/// How a command expresses a deadline: relative, or as Unix time.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum TimeUnit {
    Seconds,
    Millis,
    AtSecond,
    AtMilli,
}

impl TimeUnit {
    /// The unit that an option such as `EX` represents.
    pub(super) fn of_option(option: &[u8]) -> Option<Self> {
        match option {
            b"ex" => Some(Self::Seconds),
            b"px" => Some(Self::Millis),
            b"exat" => Some(Self::AtSecond),
            b"pxat" => Some(Self::AtMilli),
            _ => None,
        }
    }

    /// Converts `time`, which must be at least `min`, to a deadline.
    pub(super) fn deadline(self, cx: &Context, time: &[u8], min: i64) -> Result<u64> {
        self.deadline_at(cx.db.clocks(), cx.db.now_ms, int(time)?, min).ok_or_else(|| invalid_time(cx.command.name))
    }

    /// Returns `None` if `time` is below `min` or too large.
    pub(super) fn deadline_at(self, clocks: &Keyspace, now_ms: u64, time: i64, min: i64) -> Option<u64> {
        let (unit_ms, origin_ms) = self.scale(now_ms);
        let deadline = time.checked_mul(unit_ms as i64)?.checked_add_unsigned(origin_ms)?.max(0) as u64;
        (time >= min).then(|| if self.is_absolute() { clocks.absolute(deadline) } else { deadline })
    }

    pub(super) const fn is_absolute(self) -> bool {
        matches!(self, Self::AtSecond | Self::AtMilli)
    }

    /// Returns the milliseconds of one unit, and the time from which the units count.
    pub(super) fn scale(self, now_ms: u64) -> (u64, u64) {
        match self {
            Self::Seconds => (1000, now_ms),
            Self::Millis => (1, now_ms),
            Self::AtSecond => (1000, 0),
            Self::AtMilli => (1, 0),
        }
    }
}

pub(super) fn invalid_time(command: &str) -> Error {
    format!("ERR invalid expire time in '{command}' command").into()
}

/// `EXPIRE key time [NX | XX | GT | LT]`
pub(crate) fn expire(cx: &mut Context, args: Args, unit: TimeUnit) -> Result {
    let ([key, time], options) = leading(args)?;
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    for option in options.0 {
        match &*keyword(option) {
            b"nx" => nx = true,
            b"xx" => xx = true,
            b"gt" => gt = true,
            b"lt" => lt = true,
            _ => return Err(Error::join(&[b"ERR Unsupported option ", option])),
        }
    }
    if nx && (xx || gt || lt) {
        return Err(Error::new("ERR NX and XX, GT or LT options at the same time are not compatible"));
    }
    if gt && lt {
        return Err(Error::new("ERR GT and LT options at the same time are not compatible"));
    }

    // Any time is valid. One in the past deletes the key.
    let new = unit.deadline(cx, time, i64::MIN)?;
    let allowed = match cx.db.entry(key).map(Entry::deadline) {
        None => false,
        // A key without a deadline counts as expiring later than any other.
        Some(None) => !xx && !gt,
        Some(Some(old)) => {
            let new = cx.db.clocks().resolve(new);
            let old = cx.db.clocks().resolve(old);
            !nx && (!gt || new > old) && (!lt || new < old)
        }
    };
    if allowed {
        cx.db.set_deadline(key, Some(new));
    }
    cx.out.int(allowed.into());
    Ok(())
}

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`. They round to the nearest unit. -1 means no deadline, and -2 no key.
pub(crate) fn ttl(cx: &mut Context, args: Args, unit: TimeUnit) -> Result {
    let [key] = exactly(args)?;
    let (unit_ms, origin_ms) = unit.scale(cx.db.now_ms);
    let convert = if unit.is_absolute() { Keyspace::wall_time_ms } else { Keyspace::resolve };
    cx.out.int(match cx.db.peek(key).map(Entry::deadline) {
        Some(Some(deadline)) => {
            ((convert(cx.db.clocks(), deadline) - origin_ms).saturating_add(unit_ms / 2) / unit_ms) as i64
        }
        Some(None) => -1,
        None => -2,
    });
    Ok(())
}

pub(crate) fn persist(cx: &mut Context, args: Args) -> Result {
    let [key] = exactly(args)?;
    cx.out.int(cx.db.peek(key).and_then(Entry::deadline).is_some().into());
    cx.db.set_deadline(key, None);
    Ok(())
}
