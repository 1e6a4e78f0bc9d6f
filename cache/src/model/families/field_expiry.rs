//! Commands that set, read and remove the deadlines of a hash's fields. Each names its fields as `FIELDS count field ...`.
//!
//! Each command parses its arguments into the names and one [`Change`], and applies that to every field. A deadline
//! that has passed already deletes the field.
//!
//! A deadline is stored either in elapsed time or as a wall-clock time, as the client gave it. `resolve` converts both
//! to elapsed time, so that they can be compared.

use std::collections::BTreeSet;

use super::args::{Options, at_least, int, keyword, leading};
use super::expiry::{TimeUnit, invalid_time};
use super::{Args, Context};
use crate::model::deadlines::resolve;
use crate::model::error::{Error, Result};
use crate::model::keyspace::{Entry, Keyspace};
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
    /// The names of the fields. For `HSETEX`, each is followed by its value.
    fields: Args<'a>,
    change: Option<Change>,
    /// True for `FXX`, and false for `FNX`.
    must_exist: Option<bool>,
}

/// `HEXPIRE key time [NX | XX | GT | LT] FIELDS count field ...`
pub(crate) fn hexpire(cx: &mut Context, args: Args, unit: TimeUnit) -> Result {
    let ([key, time], mut options) = leading(args)?;
    // As in Redis, a wrong type is reported before a wrong argument.
    cx.db.hash(key)?;
    let deadline = deadline(cx, unit, time)?;
    let mut names = None;
    let mut conditions = BTreeSet::new();
    while let Ok(arg) = options.value() {
        let option = keyword(arg);
        match &*option {
            b"fields" if names.is_some() => return Err(FIELDS_REPEATED),
            b"fields" if options.0.len() < 2 => {
                return Err(Error::new("ERR FIELDS requires at least numfields and one field argument"));
            }
            b"fields" => names = Some(counted(&mut options, 1, "ERR Parameter `numFields` should be greater than 0")?),
            b"nx" | b"xx" | b"gt" | b"lt" => {
                conditions.insert(option.to_vec());
            }
            _ => return Err(unknown_argument(arg)),
        }
    }
    let names = names.ok_or(FIELDS_MISSING)?;
    let change = Change::to(cx, deadline);
    if conditions.len() > 1 {
        return Err(Error::new("ERR Multiple condition flags specified"));
    }

    let offset_ms = cx.db.clocks().wall_offset_ms();
    let new = resolve(deadline, offset_ms);
    let is_allowed =
        |old: Option<u64>| match (conditions.first().map(Vec::as_slice), old.map(|old| resolve(old, offset_ms))) {
            (Some(b"nx"), old) => old.is_none(),
            (Some(b"xx"), old) => old.is_some(),
            (Some(b"gt"), old) => old.is_some_and(|old| new > old),
            // `LT`. A field without a deadline counts as expiring later than any other.
            (Some(_), old) => old.is_none_or(|old| new < old),
            (None, _) => true,
        };
    change_each(cx, key, names, change, |old| if is_allowed(old) { None } else { Some(CONDITION_FAILED) })
}

/// `HPERSIST key FIELDS count field ...`
pub(crate) fn hpersist(cx: &mut Context, args: Args) -> Result {
    let (key, names) = key_and_fields(cx, args)?;
    change_each(cx, key, names, Change::Persist, |old| old.is_none().then_some(NO_DEADLINE))
}

/// `HTTL key FIELDS count field ...`. Unlike `TTL`, it rounds up.
pub(crate) fn httl(cx: &mut Context, args: Args, unit: TimeUnit) -> Result {
    let (key, names) = key_and_fields(cx, args)?;
    let (unit_ms, origin_ms) = unit.scale(cx.db.now_ms);
    let convert = if unit.is_absolute() { Keyspace::wall_time_ms } else { Keyspace::resolve };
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
    let names = fields.iter().copied().step_by(2);
    let change = change.unwrap_or(Change::Persist);
    let is_allowed = cx.db.edit_fields(key, names.clone(), |hash| {
        let is_allowed = must_exist.is_none_or(|must| names.clone().all(|name| must == hash.get(name).is_some()));
        if !is_allowed {
            return false;
        }
        for [name, value] in fields.as_chunks().0 {
            match change {
                Change::Keep => hash.update(name, value),
                Change::Set(deadline) => {
                    hash.insert(name, value, Some(deadline));
                }
                Change::Persist | Change::Delete => {
                    hash.insert(name, value, None);
                }
            }
        }
        true
    })?;
    match change {
        Change::Set(_) if is_allowed => cx.db.notify(('h', "hexpire"), key),
        // The fields were stored first, so that clients get both notifications.
        Change::Delete if is_allowed => {
            change.announce(cx);
            cx.db.edit::<Hash, _>(key, |hash| {
                for name in names {
                    hash.remove(name);
                }
            })?;
        }
        _ => {}
    }
    cx.reply(|out| out.int(is_allowed.into()))
}

impl Change {
    /// Returns the change that gives a field this deadline.
    fn to(cx: &Context, deadline: u64) -> Self {
        if cx.db.clocks().resolve(deadline) > cx.db.now_ms { Self::Set(deadline) } else { Self::Delete }
    }

    /// Chooses the keyspace notification for the edit that follows.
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
            Self::Delete => {
                hash.remove(name);
            }
            Self::Keep | Self::Persist => {}
        }
    }
}

impl<'a> Clauses<'a> {
    fn parse(cx: &Context, mut options: Options<'a>) -> Result<Self> {
        let is_hsetex = cx.command.name == "hsetex";
        // The arguments for each field, and the command's one expiry option without a time.
        let (width, word, plain) =
            if is_hsetex { (2, "KEEPTTL", Change::Keep) } else { (1, "PERSIST", Change::Persist) };
        let mut clauses = Self { fields: &[], change: None, must_exist: None };
        while let Ok(arg) = options.value() {
            let option = keyword(arg);
            let unit = TimeUnit::of_option(&option);
            match &*option {
                b"fields" if !clauses.fields.is_empty() => return Err(FIELDS_REPEATED),
                b"fields" if options.0.is_empty() => return Err(Error::arity(cx.command.name)),
                b"fields" => clauses.fields = counted(&mut options, width, "ERR invalid number of fields")?,
                b"fnx" | b"fxx" if is_hsetex => {
                    if clauses.must_exist.is_some() {
                        return Err(Error::new("ERR Only one of FXX or FNX arguments can be specified"));
                    }
                    clauses.must_exist = Some(*option == *b"fxx");
                }
                _ if unit.is_none() && !arg.eq_ignore_ascii_case(word.as_bytes()) => return Err(unknown_argument(arg)),
                _ if clauses.change.is_some() => {
                    return Err(
                        format!("ERR Only one of EX, PX, EXAT, PXAT or {word} arguments can be specified").into()
                    );
                }
                _ => {
                    let change = match unit {
                        Some(unit) => {
                            let time = options.value().or(Err(Error::new("ERR missing expire time")))?;
                            Change::to(cx, deadline(cx, unit, time)?)
                        }
                        None => plain,
                    };
                    clauses.change = Some(change);
                }
            }
        }
        if clauses.fields.is_empty() { Err(FIELDS_MISSING) } else { Ok(clauses) }
    }
}

/// Applies the change to each field and replies with a code for each. `reject` gets the field's deadline, and returns
/// the code if the field is to stay as it is.
fn change_each(
    cx: &mut Context,
    key: &[u8],
    names: Args,
    change: Change,
    reject: impl Fn(Option<u64>) -> Option<i64>,
) -> Result {
    pay_for_values(cx, key, names)?;
    change.announce(cx);
    cx.out.array(names.len());
    cx.db.edit_fields(key, names.iter().copied(), |hash| {
        for name in names {
            let error = hash.field(name).map_or(Some(NO_FIELD), |field| reject(field.deadline()));
            if error.is_none() {
                change.apply(hash, name);
            }
            cx.out.int(error.unwrap_or(if change == Change::Delete { DELETED } else { CHANGED }));
        }
    })
}

/// Replies with the value of each field, and then applies the change to it.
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

/// Spends the work of copying each value into the reply or a new row. A short request can name a large one many times.
fn pay_for_values(cx: &mut Context, key: &[u8], names: Args) -> Result {
    let Some(hash) = cx.db.hash(key)? else { return Ok(()) };
    match names.iter().filter_map(|name| hash.get(name)).map(<[u8]>::len).sum::<usize>() {
        bytes if bytes > cx.out.bytes_max => {
            Err(format!("LIMIT the values of the fields exceed {} MiB", cx.out.bytes_max >> 20).into())
        }
        bytes => cx.db.spend(bytes as u64),
    }
}

fn deadline(cx: &Context, unit: TimeUnit, time: &[u8]) -> Result<u64> {
    if int(time)? < 0 {
        return Err(Error::new("ERR invalid expire time, must be >= 0"));
    }
    let deadline = unit.deadline(cx, time, 0)?;
    if cx.db.clocks().wall_time_ms(deadline) > UNIX_MS_MAX { Err(invalid_time(cx.command.name)) } else { Ok(deadline) }
}

/// Parses a command that has no options.
fn key_and_fields<'a>(cx: &Context, args: Args<'a>) -> Result<(&'a [u8], Args<'a>)> {
    let ([key, word, count], Options(names)) = leading(args)?;
    // As in Redis, a wrong type is reported before a wrong argument.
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
const CONDITION_FAILED: i64 = 0;
const CHANGED: i64 = 1;
const DELETED: i64 = 2;

const FIELDS_REPEATED: Error = Error::new("ERR FIELDS keyword specified multiple times");
const FIELDS_MISSING: Error = Error::new("ERR missing FIELDS argument");
/// Redis' limit, in the year 4199.
const UNIX_MS_MAX: u64 = (1 << 46) - 1;
