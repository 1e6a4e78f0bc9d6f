//! `redis.register_function`, which a library calls while it loads.
//!
//! It takes a name and a callback, or one table with named arguments. The functions collect in [`Loading`], which the
//! interpreter takes when the library's code has run.

use std::collections::BTreeMap;

use mlua::{Error, Function, Lua, MultiValue, Result, Table, Value};

use super::args::{Args, for_each};
use super::{Compiled, STEPS_PER_CHECK, raise, state};
use crate::scripting::runtime::header::{ScriptFlags, valid_name};
use crate::scripting::runtime::{SOURCE_BYTES_MAX, Signature};

/// The state of a library while it loads.
#[derive(Default)]
pub(super) struct Loading {
    /// The functions so far, by name in lower case.
    pub(super) functions: BTreeMap<String, (Signature, Compiled)>,
    bytes: usize,
    steps: u64,
}

#[derive(Default)]
struct Arguments {
    name: Option<Vec<u8>>,
    description: Option<Vec<u8>>,
    callback: Option<Function>,
    flags: ScriptFlags,
}

impl Loading {
    /// Counts one more check, and returns whether the library has taken too long. Redis allows 500 ms. Steps are
    /// counted instead, so that a library that was accepted also loads on a busy member.
    pub(super) fn is_overdue(&mut self) -> bool {
        self.steps += u64::from(STEPS_PER_CHECK);
        self.steps > 50_000_000
    }
}

pub(super) fn register_function(args: Args<'_>) -> Result<MultiValue> {
    let lua = args.lua;
    let Arguments { name, description, callback, flags } = match (args.values.len(), args.get(0)) {
        (1, Value::Table(table)) => named_arguments(lua, table)?,
        (1, _) => {
            return Err(misuse(
                "calling ",
                " with a single argument is only applicable to Lua table (representing named arguments).",
            ));
        }
        (2, name) => Arguments {
            name: Some(text(lua, name, "first argument to ")?),
            callback: Some(function(args.get(1), "second argument to ")?),
            ..Arguments::default()
        },
        _ => return Err(misuse("wrong number of arguments to ", "")),
    };
    let name = valid_name(&name.ok_or_else(|| misuse("", " must get a function name argument"))?).map_err(raise)?;
    let code =
        Compiled(lua.create_registry_value(callback.ok_or_else(|| misuse("", " must get a callback argument"))?)?);

    let mut state = state(lua);
    let loading = state.loading.as_mut().ok_or_else(|| misuse("", " can only be called on FUNCTION LOAD command"))?;
    loading.bytes += size_of::<Signature>() + name.len() + description.as_ref().map_or(0, Vec::len);
    if loading.bytes > SOURCE_BYTES_MAX {
        return Err(raise("LIMIT the names and descriptions of the functions are larger than 4 MiB"));
    }
    match loading.functions.insert(name.to_ascii_lowercase(), (Signature { name, description, flags: flags.0 }, code)) {
        Some(_) => Err(raise("ERR Function already exists in the library")),
        None => Ok(MultiValue::new()),
    }
}

fn named_arguments(lua: &Lua, table: &Table) -> Result<Arguments> {
    let mut found = Arguments::default();
    for_each(table, &mut |key, value| {
        let key = lua.coerce_string(key)?.ok_or_else(|| misuse("named argument key given to ", " is not a string"))?;
        match &*key.as_bytes().to_ascii_lowercase() {
            b"function_name" => found.name = Some(text(lua, &value, "function_name argument given to ")?),
            b"description" => found.description = Some(text(lua, &value, "description argument given to ")?),
            b"callback" => found.callback = Some(function(&value, "callback argument given to ")?),
            b"flags" => found.flags = flags(&value)?,
            _ => return Err(misuse("unknown argument given to ", "")),
        }
        Ok(())
    })?;
    Ok(found)
}

fn flags(value: &Value) -> Result<ScriptFlags> {
    let names =
        value.as_table().ok_or_else(|| misuse("flags argument to ", " must be a table representing function flags"))?;
    let mut flags = ScriptFlags::default();
    for name in names.sequence_values::<Value>() {
        let extended = name?.as_string().and_then(|name| flags.with(&name.as_bytes().to_ascii_lowercase()));
        flags = extended.ok_or_else(|| raise("ERR unknown flag given"))?;
    }
    Ok(flags)
}

fn text(lua: &Lua, value: &Value, role: &str) -> Result<Vec<u8>> {
    Ok(lua.coerce_string(value.clone())?.ok_or_else(|| misuse(role, " must be a string"))?.as_bytes().to_vec())
}

fn function(value: &Value, role: &str) -> Result<Function> {
    value.as_function().cloned().ok_or_else(|| misuse(role, " must be a function"))
}

/// Builds one of Redis' errors, which have the function's name in the middle.
fn misuse(before: &str, after: &str) -> Error {
    raise(format!("ERR {before}redis.register_function{after}"))
}
