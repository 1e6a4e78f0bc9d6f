//! Commands that set, read and remove a key's deadline.

use super::args::{exactly, int, keyword, leading};
use super::{Args, Context};
use crate::error::{Error, Result};
use crate::keyspace::{Entry, Keyspace};

/// How a command expresses a deadline: from now, or since 1970.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum TimeUnit {
    Seconds,
    Millis,
    AtSecond,
    AtMilli,
}

impl TimeUnit {
    /// Converts `time`, which must be at least `min`, to a deadline.
    pub(super) fn deadline(self, cx: &Context, time: &[u8], min: i64) -> Result<u64> {
        let ((unit_ms, origin_ms), time) = (self.scale(cx), int(time)?);
        match time.checked_mul(unit_ms as i64).and_then(|ms| ms.checked_add_unsigned(origin_ms)) {
            Some(deadline) if time >= min && self.is_absolute() => Ok(cx.db.clocks().absolute(deadline.max(0) as u64)),
            Some(deadline) if time >= min => Ok(deadline.max(0) as u64),
            _ => Err(format!("ERR invalid expire time in '{}' command", cx.command.name).into()),
        }
    }

    const fn is_absolute(self) -> bool {
        matches!(self, Self::AtSecond | Self::AtMilli)
    }

    fn scale(self, cx: &Context) -> (u64, u64) {
        match self {
            Self::Seconds => (1000, cx.db.now_ms),
            Self::Millis => (1, cx.db.now_ms),
            Self::AtSecond => (1000, 0),
            Self::AtMilli => (1, 0),
        }
    }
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
    let new = unit.deadline(cx, time, i64::MIN)?;
    let allowed = cx.db.entry(key).map(Entry::deadline).is_some_and(|old| match old {
        Some(old) => {
            let [new, old] = [new, old].map(|deadline| cx.db.clocks().resolve(deadline));
            !nx && (!gt || new > old) && (!lt || new < old)
        }
        None => !xx && !gt,
    });
    if allowed {
        cx.db.set_deadline(key, Some(new));
    }
    cx.out.int(allowed.into());
    Ok(())
}

pub(crate) fn ttl(cx: &mut Context, args: Args, unit: TimeUnit) -> Result {
    let ([key], (unit_ms, origin_ms)) = (exactly(args)?, unit.scale(cx));
    let convert = if unit.is_absolute() { Keyspace::day_ms } else { Keyspace::resolve };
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
