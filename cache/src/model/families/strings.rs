//! String commands. Each function gets the arguments after the command's name.
//!
//! [`SetOptions`] has the options of `SET`: a condition on the key's existence or value, and an [`Expiry`].
//! Transactions across stores use it too, to evaluate a `SET` without running it.

use super::args::{Options, absolute, exactly, index_range, int, keyword, leading, pairs};
use super::common::{check_lengths, write_bounded};
use super::expiry::{TimeUnit, invalid_time};
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::keyspace::{Entry, Keyspace, STRING_BYTES_MAX};
use crate::model::number::parse_int;
use crate::model::resp::{BULK_BYTES_MAX, Writer};
use crate::model::value::Value;

pub(crate) fn get(cx: &mut Context, args: Args) -> Result {
    let [key] = exactly(args)?;
    let entry = cx.db.entry(key);
    match entry.and_then(Entry::value) {
        Some(Value::String(string)) => cx.out.shared_bulk(string),
        _ => cx.out.optional(entry.map(Entry::string).transpose()?),
    }
    Ok(())
}

/// `SET key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET]
/// [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(crate) fn set(cx: &mut Context, args: Args) -> Result {
    let ([key, value], options) = leading(args)?;
    let options = SetOptions::parse(options.0)?;
    if let Some(Condition(test, _)) = options.condition {
        test.pay(cx, key)?;
    }

    let deadline = options.expiry.deadline(cx, key)?;
    let allowed = options.is_unconditional() || options.allows(cx.db.entry(key).map(Entry::string))?;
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

/// `DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]`
pub(crate) fn delex(cx: &mut Context, args: Args) -> Result {
    let (key, allowed) = match *args {
        [key] => (key, true),
        [key, option, operand] => {
            let Some(entry) = cx.db.peek(key) else {
                // The value that is being loaded may meet the condition.
                cx.db.revoke_fill(key);
                return cx.reply(|out| out.int(0));
            };
            let value = entry.string().or(Err(NOT_STRING))?;
            let test = Test::of_option(&keyword(option)).ok_or(NO_CONDITION)?;
            test.pay(cx, key)?;
            (key, Condition(test, operand).holds(value)?)
        }
        _ => return Err(Error::arity(cx.command.name)),
    };
    let is_deleted = if allowed { cx.db.delete(key) } else { false };
    cx.out.int(is_deleted.into());
    Ok(())
}

/// Valkey's `DELIFEQ key value`.
pub(crate) fn delifeq(cx: &mut Context, args: Args) -> Result {
    let [key, value] = exactly(args)?;
    let is_equal = cx.db.string(key)? == Some(value);
    if is_equal {
        cx.db.delete(key);
    }
    cx.out.int(is_equal.into());
    Ok(())
}

pub(crate) fn digest(cx: &mut Context, args: Args) -> Result {
    let [key] = exactly(args)?;
    cx.out.or_null(cx.db.string(key)?, |out, value| out.bulk(digest_of(value).as_bytes()));
    Ok(())
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`
pub(crate) fn getex(cx: &mut Context, args: Args) -> Result {
    let ([key], mut options) = leading(args)?;
    let mut expiry = Expiry::Unspecified;
    while let Some(option) = options.keyword() {
        expiry = expiry.followed_by(&option, &mut options)?;
    }
    // The parser is shared with `SET`, but `GETEX` has no `KEEPTTL`.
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
    let mut is_measured = false;
    for (done, key) in keys.iter().enumerate() {
        // Only a large reply is worth a second lookup of its keys.
        if !is_measured && cx.out.buffer.len() - start > 1 << 20 {
            is_measured = true;
            let rest = keys.iter().skip(done).filter_map(|key| cx.db.peek(key)?.string().ok());
            check_lengths(&cx.out, rest.map(<[u8]>::len))?;
        }
        // A value of another type counts as missing.
        write_bounded(&mut cx.out, start, cx.db.string(key).unwrap_or(None))?;
    }
    Ok(())
}

pub(crate) fn mset(cx: &mut Context, args: Args) -> Result {
    for [key, value] in pairs(args, cx.command.name)?.iter() {
        cx.db.set(key, value, None);
    }
    cx.reply(Writer::ok)
}

pub(crate) fn msetnx(cx: &mut Context, args: Args) -> Result {
    let pairs = pairs(args, cx.command.name)?;
    let all_missing = pairs.iter().all(|[key, _]| cx.db.entry(key).is_none());
    if all_missing {
        for [key, value] in pairs.iter() {
            cx.db.set(key, value, None);
        }
    }
    cx.out.int(all_missing.into());
    Ok(())
}

/// `MSETEX count key value ... [NX | XX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(crate) fn msetex(cx: &mut Context, args: Args) -> Result {
    let ([count], mut options) = leading(args)?;
    let count = parse_int(count).filter(|count| (1..=i32::MAX.into()).contains(count));
    let pairs = options.values(2 * count.ok_or(Error::new("ERR invalid numkeys value"))? as usize);
    let pairs = pairs.or(Err(Error::new("ERR wrong number of key-value pairs")))?.as_chunks().0;
    let options = SetOptions::parse(options.0)?;
    if options.returns_old || options.condition.is_some() {
        return Err(Error::SYNTAX);
    }

    let deadlines = pairs.iter().map(|[key, _]| options.expiry.deadline(cx, key)).collect::<Result<Vec<_>>>()?;
    let allowed = options.must_exist.is_none_or(|must| pairs.iter().all(|[key, _]| must == cx.db.entry(key).is_some()));
    if !allowed {
        return cx.reply(|out| out.int(0));
    }

    for ([key, value], deadline) in pairs.iter().zip(deadlines) {
        // `MSETEX` sends the keyspace notification `expire` before `set`, unlike `SET`. So the write is reported as
        // `expire`, and `set` follows.
        if options.sets_time() {
            cx.db.report_as(('g', "expire"));
        }
        cx.db.set(key, value, deadline);
        if options.sets_time() {
            cx.db.notify(('$', "set"), key);
        }
    }
    cx.reply(|out| out.int(1))
}

pub(crate) fn strlen(cx: &mut Context, args: Args) -> Result {
    let [key] = exactly(args)?;
    cx.out.count(cx.db.string(key)?.unwrap_or_default().len());
    Ok(())
}

pub(crate) fn getrange(cx: &mut Context, args: Args) -> Result {
    let [key, first, last] = exactly(args)?;
    let first = int(first)?;
    let last = int(last)?;
    let string = cx.db.string(key)?.unwrap_or_default();
    // Unlike in `LRANGE`, an end before the beginning of the string counts as 0.
    let range = index_range(first, absolute(last, string.len()).max(0), string.len());
    // As in Redis, a reversed range of negative indexes is empty, even if both ends would be clamped to 0.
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
    // A value of another type is an error even if there is nothing to write.
    cx.db.string(key)?;
    if !bytes.is_empty() {
        write_at(cx, key, offset, bytes)?;
    }
    strlen(cx, &[key])
}

/// Overwrites or extends a string, after checking its new length against the limits.
pub(super) fn write_at(cx: &mut Context, key: &[u8], offset: usize, bytes: &[u8]) -> Result {
    if offset.saturating_add(bytes.len()) > BULK_BYTES_MAX {
        return Err(Error::new("ERR string exceeds maximum allowed size (proto-max-bulk-len)"));
    }
    if offset + bytes.len() > STRING_BYTES_MAX {
        return Err(Error::new("LIMIT string exceeds the maximum size for a change in place, of 64 MiB"));
    }
    cx.db.write_at(key, offset, bytes);
    Ok(())
}

/// What follows the value of a `SET`.
pub(crate) struct SetOptions<'a> {
    /// True for `XX`, and false for `NX`.
    must_exist: Option<bool>,
    condition: Option<Condition<'a>>,
    /// Whether the option `GET` is given.
    pub(crate) returns_old: bool,
    pub(crate) expiry: Expiry<'a>,
}

impl<'a> SetOptions<'a> {
    #[inline]
    pub(crate) fn parse(options: Args<'a>) -> Result<Self> {
        let mut must_exist = None;
        let mut returns_old = false;
        let mut expiry = Expiry::Unspecified;
        let mut options = Options(options);
        let mut condition = None;
        while let Some(option) = options.keyword() {
            match &*option {
                b"nx" if must_exist != Some(true) => must_exist = Some(false),
                b"xx" if must_exist != Some(false) => must_exist = Some(true),
                b"get" => returns_old = true,
                // `Expiry` parses this option for `GETEX`, but `SET` does not have it.
                b"persist" => return Err(Error::SYNTAX),
                other => match Test::of_option(other) {
                    None => expiry = expiry.followed_by(other, &mut options)?,
                    Some(test) if must_exist.is_none() && condition.is_none_or(|Condition(old, _)| old == test) => {
                        condition = Some(Condition(test, options.value()?));
                    }
                    Some(_) => return Err(Error::SYNTAX),
                },
            }
        }
        Ok(Self { must_exist, condition, returns_old, expiry })
    }

    #[inline]
    fn is_unconditional(&self) -> bool {
        self.must_exist.is_none() && self.condition.is_none()
    }

    /// Whether the value is stored. `old` is `None` for a missing key, and an error for a value that is not a string.
    pub(crate) fn allows(&self, old: Option<Result<&[u8]>>) -> Result<bool> {
        match (self.condition, old) {
            // `XX` finds a missing key, or `NX` one that exists.
            (_, old) if self.must_exist == Some(old.is_none()) => Ok(false),
            (None, _) => Ok(true),
            (Some(Condition(test, _)), None) => Ok(!test.wants_equal),
            (Some(condition), Some(old)) => condition.holds(old?),
        }
    }

    pub(crate) fn sets_time(&self) -> bool {
        matches!(self.expiry, Expiry::Time(..))
    }
}

/// A test of the stored string, and the value or the digest that it is compared with.
#[derive(Clone, Copy)]
struct Condition<'a>(Test, &'a [u8]);

/// One of `IFEQ`, `IFNE`, `IFDEQ` and `IFDNE`.
#[derive(Clone, Copy, PartialEq)]
struct Test {
    wants_equal: bool,
    by_digest: bool,
}

impl Condition<'_> {
    fn holds(self, value: &[u8]) -> Result<bool> {
        let is_equal = match self {
            Self(Test { by_digest: false, .. }, operand) => operand == value,
            Self(_, digest) if digest.len() == 16 => digest.eq_ignore_ascii_case(digest_of(value).as_bytes()),
            _ => return Err(Error::new("ERR must be exactly 16 hexadecimal characters")),
        };
        Ok(is_equal == self.0.wants_equal)
    }
}

impl Test {
    /// Spends the work of a digest, which reads the whole value however short the request is.
    fn pay(self, cx: &Context, key: &[u8]) -> Result {
        let value = cx.db.peek(key).filter(|_| self.by_digest).and_then(|entry| entry.string().ok());
        cx.db.spend(value.map_or(0, |value| value.len() as u64 / 2))
    }

    fn of_option(option: &[u8]) -> Option<Self> {
        let is_test = matches!(option, b"ifeq" | b"ifne" | b"ifdeq" | b"ifdne");
        is_test.then(|| Self { wants_equal: option.ends_with(b"eq"), by_digest: option.starts_with(b"ifd") })
    }
}

/// XXH3, as in Redis, so that a client can compute it.
fn digest_of(value: &[u8]) -> String {
    format!("{:016x}", twox_hash::XxHash3_64::oneshot(value))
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
    /// Parses the next expiry option. An option may be repeated, but not combined with another.
    fn followed_by(self, option: &[u8], options: &mut Options<'a>) -> Result<Self> {
        let next = match option {
            b"keepttl" => Self::Keep,
            b"persist" => Self::Persist,
            _ => Self::Time(TimeUnit::of_option(option).ok_or(Error::SYNTAX)?, options.value()?),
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

    /// Returns the deadline that the key gets. `current` returns the one that it has now.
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

const NOT_STRING: Error = Error::new("ERR Key should be of string type if conditions are specified");
const NO_CONDITION: Error = Error::new("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
