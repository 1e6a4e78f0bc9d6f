//! Commands that set, read and remove the deadlines of a hash's fields. Each names its fields as `FIELDS count field ...`.

use std::collections::BTreeSet;

use super::args::{Options, at_least, int, keyword, leading};
use super::expiry::{TimeUnit, invalid_time};
use super::{Args, Context};
use crate::model::deadlines::resolve;
use crate::model::error::{Error, Result};
use crate::model::keyspace::{Entry, Keyspace};
use crate::model::resp::BULK_BYTES_MAX;
use crate::model::value::{Edit, Field, Hash};

/// What happens to the deadline of a field.
#[derive(Clone, Copy, PartialEq)]
enum Change {
    Keep,
    Persist,
    Set(u64),
    /// The deadline is not in the future.
    Delete,
}

/// The arguments of `HGETEX` and `HSETEX` after the key, in any order.
struct Clauses<'a> {
    /// For `HSETEX`, each is followed by its value.
    fields: Args<'a>,
    change: Option<Change>,
    /// `FXX` or `FNX`.
    must_exist: Option<bool>,
}

/// `HEXPIRE key time [NX | XX | GT | LT] FIELDS count field ...`
pub(crate) fn hexpire(cx: &mut Context, args: Args, unit: TimeUnit) -> Result {
    let ([key, time], mut options) = leading(args)?;
    cx.db.hash(key)?;
    let (deadline, mut names, mut conditions) = (deadline(cx, unit, time)?, None, BTreeSet::new());
    while let Ok(arg) = options.value() {
        let option = keyword(arg);
        match &*option {
            b"fields" if names.is_some() => return Err(FIELDS_REPEATED),
            b"fields" if options.0.len() < 2 => {
                return Err(Error::new("ERR FIELDS requires at least numfields and one field argument"));
            }
            b"fields" => names = Some(counted(&mut options, 1, "ERR Parameter `numFields` should be greater than 0")?),
            b"nx" | b"xx" | b"gt" | b"lt" => _ = conditions.insert(option.to_vec()),
            _ => return Err(unknown_argument(arg)),
        }
    }
    let (names, change) = (names.ok_or(FIELDS_MISSING)?, Change::to(cx, deadline));
    if conditions.len() > 1 {
        return Err(Error::new("ERR Multiple condition flags specified"));
    }
    let offset_ms = cx.db.clocks().day_offset_ms();
    let new = resolve(deadline, offset_ms);
    let is_allowed =
        |old: Option<u64>| match (conditions.first().map(Vec::as_slice), old.map(|old| resolve(old, offset_ms))) {
            (Some(b"nx"), old) => old.is_none(),
            (Some(b"xx"), old) => old.is_some(),
            (Some(b"gt"), old) => old.is_some_and(|old| new > old),
            (Some(_), old) => old.is_none_or(|old| new < old),
            (None, _) => true,
        };
    change_each(cx, key, names, change, |old| if is_allowed(old) { None } else { Some(0) })
}

/// `HPERSIST key FIELDS count field ...`
pub(crate) fn hpersist(cx: &mut Context, args: Args) -> Result {
    let (key, names) = key_and_fields(cx, args)?;
    change_each(cx, key, names, Change::Persist, |old| old.is_none().then_some(NO_DEADLINE))
}

/// `HTTL key FIELDS count field ...`. Unlike `TTL`, it rounds up.
pub(crate) fn httl(cx: &mut Context, args: Args, unit: TimeUnit) -> Result {
    let ((key, names), (unit_ms, origin_ms)) = (key_and_fields(cx, args)?, unit.scale(cx.db.now_ms));
    let convert = if unit.is_absolute() { Keyspace::day_ms } else { Keyspace::resolve };
    let hash = cx.db.hash(key)?;
    cx.out.array(names.len());
    for name in names {
        cx.out.int(match hash.and_then(|hash| Some((hash.clocks, hash.field(name)?.deadline()))) {
            Some((clocks, Some(deadline))) => (convert(clocks, deadline) - origin_ms).div_ceil(unit_ms) as i64,
            Some((_, None)) => NO_DEADLINE,
            None => NO_FIELD,
        });
    }
    Ok(())
}

/// `HGETDEL key FIELDS count field ...`
pub(crate) fn hgetdel(cx: &mut Context, args: Args) -> Result {
    let (key, names) = key_and_fields(cx, args)?;
    get_and_change(cx, key, names, Change::Delete)
}

/// `HGETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST] FIELDS count field ...`
pub(crate) fn hgetex(cx: &mut Context, args: Args) -> Result {
    let ([key], options) = leading(args)?;
    cx.db.hash(key)?;
    let Clauses { fields, change, .. } = Clauses::parse(cx, options)?;
    get_and_change(cx, key, fields, change.unwrap_or(Change::Keep))
}

/// `HSETEX key [FNX | FXX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL] FIELDS count field value ...`
pub(crate) fn hsetex(cx: &mut Context, args: Args) -> Result {
    let ([key], options) = leading(args)?;
    let Clauses { fields, change, must_exist } = Clauses::parse(cx, options)?;
    let (names, change) = (fields.iter().copied().step_by(2), change.unwrap_or(Change::Persist));
    let is_allowed = cx.db.edit_fields(key, names.clone(), |hash| {
        let is_allowed = must_exist.is_none_or(|must| names.clone().all(|name| must == hash.get(name).is_some()));
        for [name, value] in fields.as_chunks().0.iter().filter(|_| is_allowed) {
            match change {
                Change::Keep => hash.update(name, value),
                Change::Set(deadline) => _ = hash.insert(name, value, Some(deadline)),
                Change::Persist | Change::Delete => _ = hash.insert(name, value, None),
            }
        }
        is_allowed
    })?;
    match change {
        Change::Set(_) if is_allowed => cx.db.notify(('h', "hexpire"), key),
        Change::Delete if is_allowed => {
            change.announce(cx);
            cx.db.edit::<Hash, _>(key, |hash| names.for_each(|name| _ = hash.remove(name)))?;
        }
        _ => {}
    }
    cx.reply(|out| out.int(is_allowed.into()))
}

impl Change {
    fn to(cx: &Context, deadline: u64) -> Self {
        if cx.db.clocks().resolve(deadline) > cx.db.now_ms { Self::Set(deadline) } else { Self::Delete }
    }

    fn announce(self, cx: &mut Context) {
        let name = match self {
            Self::Keep | Self::Set(_) => "hexpire",
            Self::Persist => "hpersist",
            Self::Delete => "hdel",
        };
        cx.db.report_as(('h', name));
    }

    fn apply(self, hash: &mut Edit<'_, Hash>, name: &[u8]) {
        match self {
            Self::Set(deadline) => hash.set_deadline(name, Some(deadline)),
            Self::Persist if hash.field(name).and_then(Field::deadline).is_some() => hash.set_deadline(name, None),
            Self::Delete => _ = hash.remove(name),
            Self::Keep | Self::Persist => {}
        }
    }
}

impl<'a> Clauses<'a> {
    fn parse(cx: &Context, mut options: Options<'a>) -> Result<Self> {
        let sets = cx.command.name == "hsetex";
        let (width, word, plain) = if sets { (2, "KEEPTTL", Change::Keep) } else { (1, "PERSIST", Change::Persist) };
        let mut clauses = Self { fields: &[], change: None, must_exist: None };
        while let Ok(arg) = options.value() {
            let option = keyword(arg);
            let unit = TimeUnit::of_option(&option);
            match &*option {
                b"fields" if !clauses.fields.is_empty() => return Err(FIELDS_REPEATED),
                b"fields" if options.0.is_empty() => return Err(Error::arity(cx.command.name)),
                b"fields" => clauses.fields = counted(&mut options, width, "ERR invalid number of fields")?,
                b"fnx" | b"fxx" if sets => {
                    if clauses.must_exist.replace(*option == *b"fxx").is_some() {
                        return Err(Error::new("ERR Only one of FXX or FNX arguments can be specified"));
                    }
                }
                _ if unit.is_none() && !arg.eq_ignore_ascii_case(word.as_bytes()) => return Err(unknown_argument(arg)),
                _ if clauses.change.is_some() => {
                    return Err(
                        format!("ERR Only one of EX, PX, EXAT, PXAT or {word} arguments can be specified").into()
                    );
                }
                _ => {
                    let mut time = || options.value().or(Err(Error::new("ERR missing expire time")));
                    let deadline = unit.map(|unit| deadline(cx, unit, time()?)).transpose()?;
                    clauses.change = Some(deadline.map_or(plain, |deadline| Change::to(cx, deadline)));
                }
            }
        }
        if clauses.fields.is_empty() { Err(FIELDS_MISSING) } else { Ok(clauses) }
    }
}

/// Replies with a code for each field. `refuse` gets its deadline, and returns the code if it is to stay.
fn change_each(
    cx: &mut Context,
    key: &[u8],
    names: Args,
    change: Change,
    refuse: impl Fn(Option<u64>) -> Option<i64>,
) -> Result {
    pay_for_values(cx, key, names)?;
    change.announce(cx);
    cx.out.array(names.len());
    cx.db.edit_fields(key, names.iter().copied(), |hash| {
        for name in names {
            let refusal = hash.field(name).map_or(Some(NO_FIELD), |field| refuse(field.deadline()));
            if refusal.is_none() {
                change.apply(hash, name);
            }
            cx.out.int(refusal.unwrap_or(if change == Change::Delete { DELETED } else { CHANGED }));
        }
    })
}

fn get_and_change(cx: &mut Context, key: &[u8], names: Args, change: Change) -> Result {
    pay_for_values(cx, key, names)?;
    change.announce(cx);
    cx.out.array(names.len());
    cx.db.edit_fields(key, names.iter().copied(), |hash| {
        for name in names {
            cx.out.optional(hash.get(name));
            change.apply(hash, name);
        }
    })
}

/// Each value is copied into the reply or a new row, and a short request can name a large one many times.
fn pay_for_values(cx: &mut Context, key: &[u8], names: Args) -> Result {
    let Some(hash) = cx.db.hash(key)? else { return Ok(()) };
    match names.iter().filter_map(|name| hash.get(name)).map(<[u8]>::len).sum::<usize>() {
        bytes if bytes > BULK_BYTES_MAX => Err(Error::new("ERR the values of these fields exceed 512 MiB")),
        bytes => cx.db.spend(bytes as u64),
    }
}

fn deadline(cx: &Context, unit: TimeUnit, time: &[u8]) -> Result<u64> {
    if int(time)? < 0 {
        return Err(Error::new("ERR invalid expire time, must be >= 0"));
    }
    let deadline = unit.deadline(cx, time, 0)?;
    if cx.db.clocks().day_ms(deadline) > DAY_MS_MAX { Err(invalid_time(cx.command.name)) } else { Ok(deadline) }
}

/// Parses a command that has no options.
fn key_and_fields<'a>(cx: &Context, args: Args<'a>) -> Result<(&'a [u8], Args<'a>)> {
    let ([key, word, count], Options(names)) = leading(args)?;
    cx.db.peek(key).map(Entry::downcast::<Hash>).transpose()?;
    if *keyword(word) != *b"fields" {
        return Err(Error::new("ERR Mandatory argument FIELDS is missing or not at the right position"));
    }
    if at_least(1, count, "ERR Number of fields must be a positive integer")? != names.len() {
        return Err(Error::new("ERR The `numfields` parameter must match the number of arguments"));
    }
    Ok((key, names))
}

/// Parses a count, and as many items of `width` arguments.
fn counted<'a>(options: &mut Options<'a>, width: usize, error: &'static str) -> Result<Args<'a>> {
    let count = at_least(1, options.value()?, error)?;
    if count > i32::MAX as usize {
        return Err(Error::new(error));
    }
    options.values(count * width).or(Err(Error::new("ERR wrong number of arguments")))
}

fn unknown_argument(arg: &[u8]) -> Error {
    Error::join(&[b"ERR unknown argument: ", arg])
}

// The reply for a field.
const NO_FIELD: i64 = -2;
const NO_DEADLINE: i64 = -1;
const CHANGED: i64 = 1;
const DELETED: i64 = 2;

const FIELDS_REPEATED: Error = Error::new("ERR FIELDS keyword specified multiple times");
const FIELDS_MISSING: Error = Error::new("ERR missing FIELDS argument");
/// Redis' limit, in the year 4199.
const DAY_MS_MAX: u64 = (1 << 46) - 1;
