//! Converts between RESP replies and Lua values, by the rules in "Data type conversion" of Redis' Lua API.
//!
//! [`read`] turns the reply to `redis.call` into a value, and [`write()`] turns a script's result into its reply. A
//! RESP type that Lua lacks is a table with one field, its tag, such as `ok`, `err` or `map`.

use mlua::{Lua, Result, Table, Value};

use super::args::{as_number, for_each};
use super::{NESTING_MAX, check_buffer, raise, state, string};
use crate::model::number::{parse_int, parse_lenient_float};
use crate::{Protocol, Writer};

/// Parses one reply that a [`Writer`] has written.
pub(super) fn read(lua: &Lua, input: &mut &[u8]) -> Result<Value> {
    let malformed = || raise("ERR the command has given no valid reply");
    let line = input.iter().position(|byte| *byte == b'\n').and_then(|end| input.split_off(..=end));
    let Some([kind, text @ .., _, _]) = line else { return Err(malformed()) };
    let number = parse_int(text).unwrap_or_default();
    match kind {
        b'+' => tagged(lua, "ok", string(lua, text)?),
        b'-' => tagged(lua, "err", string(lua, text)?),
        b':' => Ok(Value::Number(number as f64)),
        b',' => tagged(lua, "double", Value::Number(parse_lenient_float(text).unwrap_or(f64::NAN))),
        b'_' => Ok(Value::Nil),
        _ if number < 0 => Ok(Value::Boolean(false)),
        b'$' | b'=' => match (kind, input.split_off(..number as usize + 2)) {
            (b'=', Some([a, b, c, _, text @ .., _, _])) => {
                let parts = lua.create_table()?;
                parts.raw_set("string", string(lua, text)?)?;
                parts.raw_set("format", string(lua, &[*a, *b, *c])?)?;
                tagged(lua, "verbatim_string", Value::Table(parts))
            }
            (_, Some([text @ .., _, _])) => string(lua, text),
            _ => Err(malformed()),
        },
        _ => {
            if *kind == b'*'
                && number >= LONG_ARRAY_LEN
                && let Some((strings, rest)) = split_strings(input, number)
            {
                *input = rest;
                return long_array(lua, strings).map(Value::Table);
            }
            let table = lua.create_table()?;
            for index in 1..=number {
                let key = if *kind == b'*' { Value::Integer(index) } else { read(lua, input)? };
                table.raw_set(key, if *kind == b'~' { Value::Boolean(true) } else { read(lua, input)? })?;
            }
            match kind {
                b'%' => tagged(lua, "map", Value::Table(table)),
                b'~' => tagged(lua, "set", Value::Table(table)),
                _ => Ok(Value::Table(table)),
            }
        }
    }
}

/// Returns `count` bulk strings and the input after them, or `None` if another type of reply is among them.
fn split_strings(mut input: &[u8], count: i64) -> Option<(Vec<&[u8]>, &[u8])> {
    let mut strings = Vec::new();
    for _ in 0..count {
        let end = input.iter().position(|byte| *byte == b'\n')?;
        let [b'$', digits @ .., _, _] = input.split_off(..=end)? else { return None };
        let len = usize::try_from(parse_int(digits)?).ok()?;
        strings.push(input.get(..len)?);
        input = input.get(len + 2..)?;
    }
    Some((strings, input))
}

/// Creates an array, and creates its strings in the order of their hashes.
///
/// Lua compares each new string with all that have the same hash, and the jobs of a queue often share a few dozen
/// hashes. In this order, the compared strings stay in the CPU caches. For 50,000 jobs of Laravel, that is ten times as
/// fast.
fn long_array(lua: &Lua, strings: Vec<&[u8]>) -> Result<Table> {
    let table = lua.create_table_with_capacity(strings.len(), 0)?;
    let mut elements: Vec<_> = strings.into_iter().enumerate().collect();
    elements.sort_by_cached_key(|(_, text)| lua_hash(text));
    for (index, text) in elements {
        table.raw_set(index + 1, string(lua, text)?)?;
    }
    Ok(table)
}

/// The hash of `luaS_newlstr` in Lua 5.1, which reads at most 32 bytes of a string.
fn lua_hash(text: &[u8]) -> u32 {
    let samples = text.rchunks_exact(text.len() / 32 + 1).filter_map(<[u8]>::last);
    samples
        .fold(text.len() as u32, |hash, byte| hash ^ (hash << 5).wrapping_add(hash >> 2).wrapping_add((*byte).into()))
}

/// Writes what a script has returned. No metamethod runs.
pub(super) fn write(lua: &Lua, value: &Value, out: &mut Writer<'_>, depth: usize) -> Result<()> {
    match *value {
        Value::String(ref text) => out.bulk(&text.as_bytes()),
        Value::Integer(number) => out.int(number),
        // Redis on x86-64 gives the minimum for every number that does not fit.
        Value::Number(number) => out.int(if number < i64::MAX as f64 { number as i64 } else { i64::MIN }),
        Value::Boolean(flag) => match (state(lua).protocol, out.protocol()) {
            (Protocol::Resp3, Protocol::Resp3) => out.raw(if flag { b"#t\r\n" } else { b"#f\r\n" }),
            (Protocol::Resp2, _) if !flag => out.null(),
            _ => out.int(flag.into()),
        },
        Value::Table(_) if depth == NESTING_MAX => out.error("ERR reached lua stack limit"),
        Value::Table(ref table) => {
            if !write_tagged_scalar(table, out)? {
                write_aggregate(lua, table, out, depth + 1)?;
            }
        }
        _ => out.null(),
    }
    check_buffer(lua, out.buffer.len())
}

/// Creates a table with one field.
pub(super) fn tagged(lua: &Lua, tag: &str, value: Value) -> Result<Value> {
    let table = lua.create_table()?;
    table.raw_set(tag, value)?;
    Ok(Value::Table(table))
}

/// Writes a table that represents an error, a status, a number or a text. Returns false for any other.
fn write_tagged_scalar(table: &Table, out: &mut Writer<'_>) -> Result<bool> {
    let is_resp3 = out.protocol() == Protocol::Resp3;
    if let Value::String(text) = table.raw_get("err")? {
        out.error(&*text.as_bytes());
    } else if let Value::String(text) = table.raw_get("ok")? {
        out.line(b'+', &single_line(&text.as_bytes()));
    } else if let Some(number) = as_number(&table.raw_get("double")?) {
        out.double(number);
    } else if let Value::String(text) = table.raw_get("big_number")? {
        let text = single_line(&text.as_bytes());
        if is_resp3 { out.line(b'(', &text) } else { out.bulk(&text) }
    } else if let Value::Table(parts) = table.raw_get("verbatim_string")?
        && let (Value::String(format), Value::String(text)) = (parts.raw_get("format")?, parts.raw_get("string")?)
    {
        let text = text.as_bytes();
        let format = [&*format.as_bytes(), b"   "].concat();
        if is_resp3 {
            out.line(b'=', (text.len() + 4).to_string().as_bytes());
            out.raw(format.split_at(3).0);
            out.line(b':', &text);
        } else {
            out.bulk(&text);
        }
    } else {
        return Ok(false);
    }
    Ok(true)
}

/// Writes a map, a set or an array. The header is inserted afterwards, because the collector can remove elements from a
/// weak table at any time.
fn write_aggregate(lua: &Lua, table: &Table, out: &mut Writer<'_>, depth: usize) -> Result<()> {
    let start = out.buffer.len();
    let mut len = 0;
    let mut header = Vec::new();
    let mut announce = Writer::new(&mut header, out.protocol());
    if let Value::Table(map) = table.raw_get("map")? {
        for_each(&map, &mut |key, value| {
            len += 1;
            write(lua, &key, out, depth)?;
            write(lua, &value, out, depth)
        })?;
        announce.map(len);
    } else if let Value::Table(set) = table.raw_get("set")? {
        for_each(&set, &mut |member, _| {
            len += 1;
            write(lua, &member, out, depth)
        })?;
        announce.set(len);
    } else {
        while let Some(element) = table.raw_get::<Option<Value>>(len + 1)? {
            len += 1;
            write(lua, &element, out, depth)?;
        }
        announce.array(len);
    }
    out.buffer.splice(start..start, header);
    Ok(())
}

fn single_line(text: &[u8]) -> Vec<u8> {
    text.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }).collect()
}

/// The strings of a shorter array stay in the caches in any order.
const LONG_ARRAY_LEN: i64 = 1_000;
