//! Lua 5.1 with the libraries that Redis gives to scripts.
//!
//! Redis patches its copy of Lua. This one is unmodified, so the guards are here and in `sandbox.lua`:
//!
//! 1. Only source text is compiled, of limited size and with the collector stopped.
//! 2. A script cannot change what another one sees: all shared tables are read-only, and `getfenv` and `setfenv` do not
//!    exist. Neither does `newproxy`, so no script has a finalizer that could run during another.
//! 3. A script can always be stopped. It cannot catch that error, and patterns are matched by `pattern.rs`. A call
//!    that neither checks for a stop nor runs Lua code takes time in proportion to the heap at most.
//! 4. The heap, the depth of every recursion and the size of every buffer are limited.
//! 5. An interpreter is not used again after the hook has stopped a script, or one has run out of memory.
//!
//! The hook is a function that Lua calls every 1000 instructions, to check whether the script must stop. The host runs
//! the script's Redis commands. A proxy is an empty table that exposes another through its metatable, and rejects
//! writes.

mod args;
mod bit;
mod cjson;
mod cmsgpack;
mod pattern;
mod redis;
mod register;
mod reply;
mod structs;

use std::sync::Arc;

use mlua::chunk::ChunkMode;
use mlua::{
    AppDataRefMut, Function, HookTriggers, Lua, LuaOptions, MultiValue, RegistryKey, Result, StdLib, Table, Value,
    VmState,
};

use self::args::{Args, Native, one};
use super::{Control, Host, Invocation, SOURCE_BYTES_MAX, Signature};
use crate::model::error::Error;
use crate::{Protocol, Writer};

#[derive(Debug)]
pub(super) struct Interpreter {
    lua: Lua,
    /// The global table that all code sees. It is an empty proxy for one of the two below.
    environment: Table,
    /// The sandbox's function that calls a script and catches its errors.
    run: Function,
    /// What the environment exposes to a script, and to a library while it loads.
    globals: Table,
    library_globals: Table,
}

/// A compiled script or a function. It is valid only in the interpreter that made it.
#[derive(Debug)]
pub(super) struct Compiled(RegistryKey);

/// What the functions that are written in Rust share. It is reset for each script.
#[derive(Default)]
struct State {
    control: Arc<Control>,
    /// Why the script must stop.
    stop: Option<&'static str>,
    /// Whether the hook or a failed allocation has raised an error. Lua's state cannot be trusted then (guard 5).
    is_corrupt: bool,
    /// Whether the script has resumed a coroutine.
    uses_coroutines: bool,
    protocol: Protocol,
    /// The state of `math.random`.
    random: u64,
    json: cjson::Settings,
    /// Set while a library's code runs for `FUNCTION LOAD`.
    loading: Option<register::Loading>,
}

/// Wraps an error reply to propagate it through Lua. Scripts see it as a table with the field `err`.
fn raise(text: impl AsRef<[u8]>) -> mlua::Error {
    mlua::Error::external(Error::join(&[text.as_ref()]))
}

impl Interpreter {
    pub(super) fn new() -> Self {
        Self::build().expect("the sandbox is valid Lua")
    }

    pub(super) fn compile(&self, source: &[u8]) -> std::result::Result<Compiled, Error> {
        check_source_size(source)?;
        compile(&self.lua, source, "@user_script", &self.environment)
            .and_then(|function| self.lua.create_registry_value(function).map(Compiled))
            .map_err(|error| Error::join(&[b"ERR Error compiling script (new function): ", &message(&error)]))
    }

    /// Runs a library's code and returns the functions that it has registered.
    pub(super) fn load(
        &self,
        source: &[u8],
        host: &mut dyn Host,
    ) -> std::result::Result<Vec<(Signature, Compiled)>, Error> {
        check_source_size(source)?;
        let body = compile(&self.lua, source, "@user_function", &self.environment)
            .map_err(|error| Error::join(&[b"ERR Error compiling function: ", &message(&error)]))?;
        let show = |globals| self.environment.metatable().expect("it is a proxy").raw_set("__index", globals);
        let outcome = self.with_host(host, &mut || {
            state(&self.lua).loading = Some(register::Loading::default());
            show(&self.library_globals)?;
            // The code runs like a function, without `KEYS` and `ARGV`.
            let outcome = self.run.call((&body, Value::Nil, Value::Nil, "function"));
            show(&self.globals).and(outcome)
        });
        let functions = state(&self.lua).loading.take().unwrap_or_default().functions;
        match outcome {
            Ok(_) => Ok(functions.into_values().collect()),
            Err(failure) => Err(Error::join(&[b"ERR Error registering functions: ", &failure.text])),
        }
    }

    /// Runs a script or a function, and writes exactly one reply.
    pub(super) fn call(&self, code: &Compiled, call: &Invocation<'_>, host: &mut dyn Host, out: &mut Writer<'_>) {
        let lua = &self.lua;
        let start = out.buffer.len();
        let outcome = self.with_host(host, &mut || {
            state(lua).random = call.seed;
            let kind = if call.library.is_some() { "function" } else { "script" };
            let (ok, value) = self.run.call((&code.0, strings(lua, call.keys)?, strings(lua, call.args)?, kind))?;
            if ok {
                // It reads tables, and creates only the few strings that name their tags.
                with_heap_reserved(lua, 0, || reply::write(lua, &value, out, 0))?;
            }
            Ok((ok, value))
        });
        if let Err(Failure { mut text, place }) = outcome {
            if let Some(place) = place {
                text.extend(format!(" script: {}, on @{place}.", call.name).bytes());
            }
            out.buffer.truncate(start);
            out.error(text);
        }
    }

    /// Collects garbage if there is a lot. Returns false if the interpreter must be replaced.
    pub(super) fn collect_garbage(&self) -> bool {
        let is_corrupt = state(&self.lua).is_corrupt;
        self.lua.expire_registry_values();
        if is_corrupt {
            return false;
        }
        if self.lua.used_memory() < HEAP_BYTES_MAX / 2 {
            return true;
        }
        let has_collected = self.lua.gc_collect().is_ok();
        has_collected && self.lua.used_memory() < HEAP_BYTES_MAX / 4
    }

    fn build() -> Result<Self> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
        lua.set_app_data(State::default());
        let native = args::library(&lua, FOR_SANDBOX)?;
        native.raw_set("null", Value::NULL)?;
        for (name, functions) in LIBRARIES {
            native.raw_set(name, args::library(&lua, functions)?)?;
        }
        let sandbox = lua.load(include_str!("sandbox.lua")).set_name("=sandbox");
        let (environment, run, globals, library_globals) = sandbox.call(native)?;
        lua.set_memory_limit(HEAP_BYTES_MAX)?;
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(STEPS_PER_CHECK), |lua, _| {
            if let Err(stop) = check_stop(lua) {
                state(lua).is_corrupt = true;
                return Err(stop);
            }
            Ok(VmState::Continue)
        })?;
        Ok(Self { lua, environment, run, globals, library_globals })
    }

    /// Runs `work` while scripts can reach `host`. `work` returns what the sandbox's `run` does: whether the code has
    /// succeeded, and its result or the parts of a [`Failure`].
    fn with_host(
        &self,
        host: &mut dyn Host,
        work: &mut dyn FnMut() -> Result<(bool, Value)>,
    ) -> std::result::Result<(), Failure> {
        let lua = &self.lua;
        *state(lua) = State { control: host.control(), ..State::default() };
        let outcome = redis::lend_host(host, || {
            match work()? {
                (true, _) => Ok(None),
                (false, Value::Table(parts)) => {
                    Ok(Some(Failure { text: parts.raw_get::<mlua::BString>(1)?.into(), place: parts.raw_get(2)? }))
                }
                // Lua calls no handler when memory is exhausted.
                (false, _) => Err(mlua::Error::MemoryError(String::new())),
            }
        });
        match outcome {
            Ok(None) => Ok(()),
            Ok(Some(failure)) => Err(failure),
            // The error has bypassed the sandbox's handler.
            Err(error) => {
                state(lua).is_corrupt = true;
                let stop = state(lua).stop.unwrap_or(OUT_OF_MEMORY);
                let text = error.downcast_ref::<Error>().map_or(stop.as_bytes(), Error::as_ref).into();
                Err(Failure { text, place: None })
            }
        }
    }
}

/// An error that a script has not caught.
struct Failure {
    text: Vec<u8>,
    /// The line that raised it, such as `user_script:3`.
    place: Option<String>,
}

pub(crate) fn sha1(bytes: &[u8]) -> String {
    sha1_smol::Sha1::from(bytes).digest().to_string()
}

/// Borrows the shared state. No Lua code may run meanwhile.
fn state(lua: &Lua) -> AppDataRefMut<'_, State> {
    lua.app_data_mut().expect("every interpreter has a state")
}

/// Fails if the script has been stopped, or a library takes too long to load.
fn check_stop(lua: &Lua) -> Result<()> {
    let mut state = state(lua);
    if state.control.is_stopped() {
        state.stop = Some(super::KILLED);
    } else if state.loading.as_mut().is_some_and(register::Loading::is_overdue) {
        state.stop = Some("ERR FUNCTION LOAD timeout");
    }
    state.stop.map_or(Ok(()), |reason| Err(raise(reason)))
}

/// Like [`check_stop`], and fails for a buffer above the limit. Call it at each step of a loop or recursion that fills
/// a buffer outside Lua's heap.
fn check_buffer(lua: &Lua, len: usize) -> Result<()> {
    if len > HEAP_BYTES_MAX { Err(raise(OUT_OF_MEMORY)) } else { check_stop(lua) }
}

/// Runs `convert`, which turns at most `input_bytes` of RESP, JSON or MessagePack into Lua values.
///
/// While the heap has a limit, mlua makes a protected call for each new string and table entry, which costs more than
/// creating them. So the limit is lifted for a conversion in which Lua cannot raise an error: it would jump over Rust's
/// frames, and over the code that restores the limit. `convert` must not run Lua code.
fn with_heap_reserved<T>(lua: &Lua, input_bytes: usize, convert: impl FnOnce() -> Result<T>) -> Result<T> {
    let bytes_max = input_bytes.saturating_mul(HEAP_BYTES_PER_INPUT_BYTE).saturating_add(lua.used_memory());
    // The other half is for Lua's table of strings, which any new string may double.
    if bytes_max > HEAP_BYTES_MAX / 2 || !has_spare_stack(lua) {
        return convert();
    }
    let limit = lua.set_memory_limit(0)?;
    let converted = convert();
    lua.set_memory_limit(limit)?;
    converted
}

/// Whether Lua is far from its limit on nested calls. Any allocation may run the collector, which calls mlua's
/// finalizers and needs a frame for that.
fn has_spare_stack(lua: &Lua) -> bool {
    // A coroutine does not see the frames of those that have resumed it.
    let uses_coroutines = state(lua).uses_coroutines;
    !uses_coroutines && lua.inspect_stack(SHALLOW_FRAMES, |_| ()).is_none()
}

/// The sandbox calls this before it resumes a coroutine.
fn before_resume(args: Args<'_>) -> Result<MultiValue> {
    state(args.lua).uses_coroutines = true;
    check_stop(args.lua)?;
    Ok(MultiValue::new())
}

const fn check_source_size(source: &[u8]) -> std::result::Result<(), Error> {
    if source.len() > SOURCE_BYTES_MAX { Err(Error::new("LIMIT the source is larger than 4 MiB")) } else { Ok(()) }
}

fn compile(lua: &Lua, source: &[u8], name: &str, environment: &Table) -> Result<Function> {
    if source.starts_with(b"\x1b") {
        return Err(mlua::Error::runtime("binary chunks cannot be loaded"));
    }
    // The parser does not protect the chunk's name from the collector.
    lua.gc_stop();
    let chunk = lua.load(source).set_name(name).set_mode(ChunkMode::Text).set_environment(environment.clone());
    let function = chunk.into_function();
    lua.gc_restart();
    function
}

/// The work of `load` and `loadstring`. It takes a source, a name and an environment, and returns the function, or nil
/// and a message.
fn load_string(args: Args<'_>) -> Result<MultiValue> {
    let source = args.bytes(0)?;
    let name = args.bytes(1)?;
    let name = String::from_utf8_lossy(name.get(..128).unwrap_or(&name)).replace('\0', " ");
    let environment = args.get(2).as_table().expect("the sandbox passes it");
    let size_check = check_source_size(&source).map_err(mlua::Error::runtime);
    match size_check.and_then(|()| compile(args.lua, &source, &name, environment)) {
        Ok(function) => one(Value::Function(function)),
        Err(error) => Ok([Value::Nil, string(args.lua, &message(&error))?].into_iter().collect()),
    }
}

/// Turns an error into the value that a script would catch in Redis.
fn visible(lua: &Lua, problem: &Value) -> Result<Value> {
    match problem {
        Value::Error(error) => match cause(error).downcast_ref::<Error>() {
            Some(reply) => reply::tagged(lua, "err", string(lua, reply.as_ref())?),
            None => string(lua, &message(error)),
        },
        Value::String(text) => match text.as_bytes().splitn(3, |byte| *byte == b':').collect::<Vec<_>>()[..] {
            // The error names a line of `sandbox.lua`. Name the script's own line instead.
            [b"sandbox", _, rest] => {
                string(lua, &[place(lua).as_deref().unwrap_or("user_script").as_bytes(), b":", rest].concat())
            }
            _ => Ok(problem.clone()),
        },
        _ => Ok(problem.clone()),
    }
}

/// The handler for errors that the script does not catch. Returns the parts of a [`Failure`].
fn describe(args: Args<'_>) -> Result<MultiValue> {
    let lua = args.lua;
    let text = match visible(lua, args.get(0))? {
        Value::Table(table) => lua.coerce_string(table.raw_get("err")?)?.map(|text| text.as_bytes().to_vec()),
        Value::String(text) => Some([b"ERR ", &*text.as_bytes()].concat()),
        other => Some(format!("ERR {}", other.to_string()?).into()),
    };
    let parts = strings(lua, &[text.as_deref().unwrap_or(b"ERR unknown error")])?;
    parts.raw_set(2, place(lua))?;
    one(Value::Table(parts))
}

/// The innermost line of the user's code on the stack.
fn place(lua: &Lua) -> Option<String> {
    (1..8).find_map(|level| {
        lua.inspect_stack(level, |frame| {
            let name = frame.source().short_src.filter(|name| name != "sandbox")?;
            Some(format!("{name}:{}", frame.current_line()?))
        })?
    })
}

fn cause(mut error: &mlua::Error) -> &mlua::Error {
    while let mlua::Error::CallbackError { cause, .. } = error {
        error = cause;
    }
    error
}

fn message(error: &mlua::Error) -> Vec<u8> {
    use mlua::Error::{MemoryError, RuntimeError, SyntaxError};
    match cause(error) {
        RuntimeError(text) | MemoryError(text) | SyntaxError { message: text, .. } => {
            text.split("\nstack traceback:").next().unwrap_or(text).into()
        }
        other => other.to_string().into(),
    }
}

fn string(lua: &Lua, bytes: &[u8]) -> Result<Value> {
    lua.create_string(bytes).map(Value::String)
}

fn strings(lua: &Lua, items: &[&[u8]]) -> Result<Table> {
    let input_bytes = items.iter().map(|item| item.len() + 1).sum();
    with_heap_reserved(lua, input_bytes, || {
        let table = lua.create_table_with_capacity(items.len(), 0)?;
        for item in items {
            table.raw_push(string(lua, item)?)?;
        }
        Ok(table)
    })
}

/// The helpers that `sandbox.lua` gets in its table `native`.
const FOR_SANDBOX: &[Native] = &[
    ("before_resume", before_resume),
    ("check_stop", |args| check_stop(args.lua).map(|()| MultiValue::new())),
    ("caught", |args| check_stop(args.lua).and_then(|()| one(visible(args.lua, args.get(0))?))),
    ("compile", load_string),
    ("describe", describe),
    ("next_match", pattern::next_match),
    ("register_function", register::register_function),
];
const LIBRARIES: [(&str, &[Native]); 8] = [
    ("bit", bit::FUNCTIONS),
    ("cjson", cjson::FUNCTIONS),
    ("cmsgpack", cmsgpack::FUNCTIONS),
    ("math", redis::MATH),
    ("os", redis::OS),
    ("redis", redis::FUNCTIONS),
    ("string", pattern::FUNCTIONS),
    ("struct", structs::FUNCTIONS),
];

/// The limit on Lua's memory. Garbage counts too, so a script can rely on about half of it.
const HEAP_BYTES_MAX: usize = 256 << 20;
/// An upper bound. One byte of MessagePack can become a table of 64 bytes, in a slot of another table.
const HEAP_BYTES_PER_INPUT_BYTE: usize = 256;
const OUT_OF_MEMORY: &str = "LIMIT not enough memory: a script may use 256 MiB";
const NESTING_MAX: usize = 1000;
/// Lua's limit for the results of a function.
const RESULTS_MAX: usize = 8000;
/// Lua allows 200 nested C calls.
const SHALLOW_FRAMES: usize = 64;
const STEPS_PER_CHECK: u32 = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heap_limit_is_lifted_only_where_lua_cannot_raise_an_error() {
        let lua = Interpreter::new().lua;
        let is_lifted = |lua: &Lua, input_bytes: usize| {
            with_heap_reserved(lua, input_bytes, || Ok(lua.set_memory_limit(HEAP_BYTES_MAX)? == 0))
        };
        lua.globals().raw_set("is_lifted", lua.create_function(is_lifted).unwrap()).unwrap();
        for (script, expected) in [
            ("return is_lifted(100)", true),
            ("return is_lifted(2^20)", false),
            (
                "local function f(n) if n == 0 then return (is_lifted(100)) end return (f(n - 1)) end return f(70)",
                false,
            ),
            ("return select(2, coroutine.resume(coroutine.create(function() return is_lifted(100) end)))", false),
        ] {
            assert_eq!(lua.load(script).eval::<bool>().unwrap(), expected, "{script}");
        }
    }
}
