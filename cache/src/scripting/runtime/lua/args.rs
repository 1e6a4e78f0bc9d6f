//! Functions that are written in Rust, and their arguments. Conversions and error texts are those of Lua's `lauxlib`.
//!
//! Each library is a list of [`Native`]s, and [`library`] turns it into a Lua table. A function gets its arguments as
//! [`Args`].

use mlua::{BorrowedBytes, Error, Lua, MultiValue, Result, Table, Value};

/// A name with its function. They share one signature, so that mlua's generic code is compiled once.
pub(super) type Native = (&'static str, fn(Args<'_>) -> Result<MultiValue>);

/// The arguments of one call. Positions count from 0.
pub(super) struct Args<'a> {
    pub(super) lua: &'a Lua,
    pub(super) values: MultiValue,
    function: &'static str,
}

impl Args<'_> {
    pub(super) fn get(&self, at: usize) -> &Value {
        self.values.get(at).unwrap_or(&Value::Nil)
    }

    pub(super) fn bytes(&self, at: usize) -> Result<BorrowedBytes> {
        let text = self.lua.coerce_string(self.get(at).clone())?;
        Ok(text.ok_or_else(|| self.mistyped(at, "string"))?.as_bytes())
    }

    pub(super) fn number(&self, at: usize) -> Result<f64> {
        // A string takes time to parse, and a call can have thousands.
        if self.get(at).is_string() {
            super::check_stop(self.lua)?;
        }
        self.lua.coerce_number(self.get(at).clone())?.ok_or_else(|| self.mistyped(at, "number"))
    }

    pub(super) fn integer_or(&self, at: usize, default: i64) -> Result<i64> {
        Ok(if self.get(at).is_nil() { default } else { self.number(at)? as i64 })
    }

    pub(super) fn invalid(&self, at: usize, reason: &str) -> Error {
        self.error(&format!("bad argument #{} to '{}' ({reason})", at + 1, self.function))
    }

    /// Builds an error that names the script's current line.
    pub(super) fn error(&self, text: &str) -> Error {
        Error::RuntimeError(super::place(self.lua).map_or_else(|| text.into(), |place| format!("{place}: {text}")))
    }

    fn mistyped(&self, at: usize, expected: &str) -> Error {
        self.invalid(at, &format!("{expected} expected, got {}", self.values.get(at).map_or("no value", type_name)))
    }
}

pub(super) fn library(lua: &Lua, functions: &[Native]) -> Result<Table> {
    let table = lua.create_table()?;
    for &(function, body) in functions {
        table.raw_set(function, lua.create_function(move |lua, values| body(Args { lua, values, function }))?)?;
    }
    Ok(table)
}

/// Returns a single result.
pub(super) fn one(value: Value) -> Result<MultiValue> {
    Ok(MultiValue::from_vec(vec![value]))
}

/// Returns any number as a float. Lua 5.1 has one type of number, but mlua reports whole ones as integers.
pub(super) fn as_number(value: &Value) -> Option<f64> {
    value.as_number().or(value.as_integer().map(|integer| integer as f64))
}

pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        _ => value.type_name(),
    }
}

/// Visits all pairs of a table. The closure is `dyn`, so that mlua's generic code is compiled once.
pub(super) fn for_each(table: &Table, visit: &mut dyn FnMut(Value, Value) -> Result<()>) -> Result<()> {
    table.for_each(visit)
}

/// Returns the number of keys, and the highest one if all are positive integers.
pub(super) fn shape(table: &Table) -> Result<(usize, Option<usize>)> {
    let mut count = 0;
    let mut highest = Some(0);
    for_each(table, &mut |key, _| {
        count += 1;
        highest = highest.zip(key.as_usize().filter(|index| *index > 0)).map(|(a, b)| b.max(a));
        Ok(())
    })?;
    Ok((count, highest))
}
