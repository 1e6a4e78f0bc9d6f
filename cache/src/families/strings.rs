//! String commands.

use super::args::{Options, absolute, exactly, index_range, int, leading, pairs};
use super::common::write_bounded;
use super::expiry::{TimeUnit, invalid_time};
use super::{Args, Context};
use crate::classes::Class;
use crate::error::{Error, Result};
use crate::keyspace::{Entry, Keyspace};
use crate::resp::{BULK_BYTES_MAX, Writer};

pub(crate) fn get(cx: &mut Context, args: Args) -> Result {
    let [key] = exactly(args)?;
    cx.out.optional(cx.db.string(key)?);
    Ok(())
}

/// `SET key value [NX | XX] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(crate) fn set(cx: &mut Context, args: Args) -> Result {
    let ([key, value], options) = leading(args)?;
    let options = SetOptions::parse(options.0)?;
    let deadline = options.expiry.deadline(cx, key)?;
    let allowed = options.must_exist.is_none_or(|must_exist| must_exist == cx.db.entry(key).is_some());
    match (options.returns_old, allowed) {
        (true, _) => cx.out.optional(cx.db.string(key)?),
        (false, true) => cx.out.ok(),
        (false, false) => cx.out.null(),
    }
    if allowed {
        cx.db.set(key, value, deadline);
        if options.sets_time() {
            cx.db.notify(('g', "expire"), key);
        }
    }
    Ok(())
}

pub(crate) fn setex(cx: &mut Context, args: Args, unit: TimeUnit) -> Result {
    let [key, time, value] = exactly(args)?;
    cx.db.set(key, value, Expiry::Time(unit, time).deadline(cx, key)?);
    cx.db.notify(('g', "expire"), key);
    cx.reply(Writer::ok)
}

pub(crate) fn getset(cx: &mut Context, args: Args) -> Result {
    let [key, value] = exactly(args)?;
    set(cx, &[key, value, b"get"])
}

pub(crate) fn getdel(cx: &mut Context, args: Args) -> Result {
    let [key] = exactly(args)?;
    cx.out.optional(cx.db.string(key)?);
    cx.db.delete(key);
    Ok(())
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`
pub(crate) fn getex(cx: &mut Context, args: Args) -> Result {
    let ([key], mut options) = leading(args)?;
    let mut expiry = Expiry::Unspecified;
    while let Some(option) = options.keyword() {
        expiry = expiry.followed_by(&option, &mut options)?;
    }
    if expiry == Expiry::Keep {
        return Err(Error::SYNTAX);
    }
    let Some(value) = cx.db.string(key)? else { return cx.reply(Writer::null) };
    cx.out.bulk(value);
    if expiry != Expiry::Unspecified {
        cx.db.set_deadline(key, expiry.deadline(cx, key)?);
    }
    Ok(())
}

pub(crate) fn mget(cx: &mut Context, keys: Args) -> Result {
    cx.out.array(keys.len());
    let start = cx.out.buffer.len();
    keys.iter().try_for_each(|key| write_bounded(&mut cx.out, start, cx.db.string(key).unwrap_or(None)))
}

pub(crate) fn mset(cx: &mut Context, args: Args) -> Result {
    pairs(args, cx.command.name)?.iter().for_each(|[key, value]| cx.db.set(key, value, None));
    cx.reply(Writer::ok)
}

pub(crate) fn msetnx(cx: &mut Context, args: Args) -> Result {
    let pairs = pairs(args, cx.command.name)?;
    let all_missing = pairs.iter().all(|[key, _]| cx.db.entry(key).is_none());
    if all_missing {
        pairs.iter().for_each(|[key, value]| cx.db.set(key, value, None));
    }
    cx.out.int(all_missing.into());
    Ok(())
}

pub(crate) fn strlen(cx: &mut Context, args: Args) -> Result {
    let [key] = exactly(args)?;
    cx.out.count(cx.db.string(key)?.unwrap_or_default().len());
    Ok(())
}

pub(crate) fn getrange(cx: &mut Context, args: Args) -> Result {
    let [key, first, last] = exactly(args)?;
    let (first, last, string) = (int(first)?, int(last)?, cx.db.string(key)?.unwrap_or_default());
    // Unlike in `LRANGE`, an end before the beginning of the string counts as 0.
    let range = index_range(first, absolute(last, string.len()).max(0), string.len());
    cx.out.bulk(if last < first && first < 0 { b"" } else { string.get(range).unwrap_or_default() });
    Ok(())
}

pub(crate) fn append(cx: &mut Context, args: Args) -> Result {
    let [key, bytes] = exactly(args)?;
    let len = cx.db.string(key)?.unwrap_or_default().len();
    write_at(cx, key, len, bytes)?;
    strlen(cx, &[key])
}

pub(crate) fn setrange(cx: &mut Context, args: Args) -> Result {
    let [key, offset, bytes] = exactly(args)?;
    let offset = int(offset)?.try_into().map_err(|_| Error::new("ERR offset is out of range"))?;
    cx.db.string(key)?;
    if !bytes.is_empty() {
        write_at(cx, key, offset, bytes)?;
    }
    strlen(cx, &[key])
}

pub(super) fn write_at(cx: &mut Context, key: &[u8], offset: usize, bytes: &[u8]) -> Result {
    if offset.saturating_add(bytes.len()) > BULK_BYTES_MAX {
        return Err(Error::new("ERR string exceeds maximum allowed size (proto-max-bulk-len)"));
    }
    if offset + bytes.len() > DURABLE_BYTES_MAX && cx.db.class() == Class::Durable {
        return Err(Error::new("ERR string exceeds maximum allowed size (32 MiB in a durable database)"));
    }
    // Otherwise a request of 30 bytes could take 512 MiB, whatever the limit.
    let (end, limit) = ((offset + bytes.len()) as u64, cx.db.bytes_max());
    if limit != 0 && end > limit.max(ALWAYS_ALLOWED_BYTES) && cx.db.class() == Class::Memory {
        return Err(Error::OOM);
    }
    cx.db.write_at(key, offset, bytes);
    Ok(())
}

/// What follows the value of a `SET`.
pub(crate) struct SetOptions<'a> {
    /// `XX` or `NX`.
    pub(crate) must_exist: Option<bool>,
    pub(crate) returns_old: bool,
    pub(crate) expiry: Expiry<'a>,
}

impl<'a> SetOptions<'a> {
    #[inline]
    pub(crate) fn parse(options: Args<'a>) -> Result<Self> {
        let (mut must_exist, mut returns_old, mut expiry) = (None, false, Expiry::Unspecified);
        let mut options = Options(options);
        while let Some(option) = options.keyword() {
            match &*option {
                b"nx" if must_exist != Some(true) => must_exist = Some(false),
                b"xx" if must_exist != Some(false) => must_exist = Some(true),
                b"get" => returns_old = true,
                b"persist" => return Err(Error::SYNTAX),
                other => expiry = expiry.followed_by(other, &mut options)?,
            }
        }
        Ok(Self { must_exist, returns_old, expiry })
    }

    pub(crate) fn sets_time(&self) -> bool {
        matches!(self.expiry, Expiry::Time(..))
    }
}

/// The expiry option of `SET` or `GETEX`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Expiry<'a> {
    Unspecified,
    Keep,
    Persist,
    Time(TimeUnit, &'a [u8]),
}

impl<'a> Expiry<'a> {
    /// An option may be repeated, but not combined with another.
    fn followed_by(self, option: &[u8], options: &mut Options<'a>) -> Result<Self> {
        let next = match option {
            b"keepttl" => Self::Keep,
            b"persist" => Self::Persist,
            b"ex" => Self::Time(TimeUnit::Seconds, options.value()?),
            b"px" => Self::Time(TimeUnit::Millis, options.value()?),
            b"exat" => Self::Time(TimeUnit::AtSecond, options.value()?),
            b"pxat" => Self::Time(TimeUnit::AtMilli, options.value()?),
            _ => return Err(Error::SYNTAX),
        };
        match (self, next) {
            (Self::Time(old, _), Self::Time(new, _)) if old == new => Ok(next),
            _ if self == Self::Unspecified || self == next => Ok(next),
            _ => Err(Error::SYNTAX),
        }
    }

    fn deadline(self, cx: &Context, key: &[u8]) -> Result<Option<u64>> {
        self.deadline_at(cx.db.clocks(), cx.db.now_ms, cx.command.name, || cx.db.peek(key).and_then(Entry::deadline))
    }

    /// `current` returns the deadline that the key has now.
    #[inline]
    pub(crate) fn deadline_at(
        self,
        clocks: &Keyspace,
        now_ms: u64,
        command: &str,
        current: impl FnOnce() -> Option<u64>,
    ) -> Result<Option<u64>> {
        match self {
            Self::Unspecified | Self::Persist => Ok(None),
            Self::Keep => Ok(current()),
            Self::Time(unit, time) => {
                unit.deadline_at(clocks, now_ms, int(time)?, 1).map(Some).ok_or_else(|| invalid_time(command))
            }
        }
    }
}

/// A durable string is one row, and a row must fit into a frame of a snapshot.
pub(crate) const DURABLE_BYTES_MAX: usize = 32 << 20;
/// A string may grow to this size even under a lower `maxmemory`.
const ALWAYS_ALLOWED_BYTES: u64 = 1 << 20;
