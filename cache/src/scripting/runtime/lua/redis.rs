//! The library `redis`, `os.clock`, and Redis' replacement for `math.random`.
//!
//! These functions live as long as the interpreter, but the [`Host`] is borrowed for one script only. So they find it
//! in a thread-local, which [`lend_host`] sets while the script runs.

use mlua::{Lua, MultiValue, Result, Value};
use scoped_tls_hkt::scoped_thread_local;

use super::args::{Args, Native, as_number, one};
use super::{HEAP_BYTES_MAX, OUT_OF_MEMORY, check_stop, raise, reply, sha1, state, string, with_heap_reserved};
use crate::model::number::with_float_text;
use crate::scripting::runtime::Host;
use crate::{Command, Protocol, Writer};

pub(super) const FUNCTIONS: &[Native] = &[
    ("call", |args| call_host(args, Request::Call)),
    ("pcall", |args| call_host(args, Request::ProtectedCall)),
    ("acl_check_cmd", |args| call_host(args, Request::Check)),
    ("log", |args| call_host(args, Request::Log)),
    ("sha1hex", sha1_hex),
    ("status_reply", |args| tag_text(&args, "ok", <[u8]>::to_vec)),
    ("error_reply", |args| tag_text(&args, "err", with_error_code)),
    ("setresp", set_protocol),
    ("set_repl", set_replication),
];

pub(super) const MATH: &[Native] = &[("random", random), ("randomseed", seed_random)];

/// Replicas get the commands of a script and never run it, so it may read a clock.
pub(super) const OS: &[Native] = &[("clock", |args| call_host(args, Request::Clock))];

/// A script's request to its [`Host`].
#[derive(Clone, Copy, PartialEq)]
enum Request {
    Call,
    ProtectedCall,
    Check,
    Log,
    Clock,
}

scoped_thread_local!(static mut HOST: for<'a> &'a mut (dyn Host + 'a));

/// Runs `work`, during which Lua code on this thread can reach `host`.
pub(super) fn lend_host<R>(host: &mut dyn Host, work: impl FnOnce() -> R) -> R {
    HOST.set(host, work)
}

fn call_host(Args { lua, values, .. }: Args<'_>, request: Request) -> Result<MultiValue> {
    // Fails if the script was stopped, as by `SCRIPT KILL`, or if a library takes too long to load.
    check_stop(lua)?;
    one(HOST.with(|host| serve(lua, host, request, values))?)
}

fn serve(lua: &Lua, host: &mut dyn Host, request: Request, values: MultiValue) -> Result<Value> {
    match request {
        Request::Log => return log(lua, values, host),
        Request::Clock => return Ok(Value::Number(host.now().0 as f64 / 1e9)),
        _ => {}
    }
    let mut text = Vec::with_capacity(USUAL_BYTES);
    let mut bytes = Vec::with_capacity(USUAL_BYTES);
    let protocol = state(lua).protocol;
    let mut out = Writer::new(&mut bytes, protocol);
    match words(values, &mut text) {
        Ok(args) if request == Request::Check => match Command::lookup(&args) {
            Ok(command) => return Ok(Value::Boolean(host.allows(command, &args))),
            Err(_) => out.error("ERR Invalid command passed to redis.acl_check_cmd()"),
        },
        Ok(args) => host.call(&args, &mut out),
        Err(error) => out.error(error),
    }
    check_stop(lua)?;
    // `redis.call` raises an error reply, and `redis.pcall` returns it.
    match &*bytes {
        [b'-', error @ .., _, _] if request != Request::ProtectedCall => Err(raise(error)),
        mut bytes => with_heap_reserved(lua, bytes.len(), || reply::read(lua, &mut bytes)),
    }
}

/// Copies the arguments of a command into `buffer`.
fn words(values: MultiValue, buffer: &mut Vec<u8>) -> std::result::Result<Vec<&[u8]>, &'static str> {
    if values.is_empty() {
        return Err("ERR Please specify at least one argument for this redis lib call");
    }
    let mut ranges = Vec::with_capacity(values.len());
    for value in values {
        let start = buffer.len();
        match (as_number(&value), value) {
            // A script can pass one long string many times, and these copies are outside Lua's limited heap.
            _ if start > HEAP_BYTES_MAX => return Err(OUT_OF_MEMORY),
            (Some(number), _) => with_float_text(number, |text| buffer.extend_from_slice(text)),
            (_, Value::String(text)) => buffer.extend_from_slice(&text.as_bytes()),
            _ => return Err("ERR Lua redis lib command arguments must be strings or integers"),
        }
        ranges.push(start..buffer.len());
    }
    Ok(ranges.into_iter().filter_map(|range| buffer.get(range)).collect())
}

fn log(lua: &Lua, mut values: MultiValue, host: &mut dyn Host) -> Result<Value> {
    let level = match lua.coerce_number(values.pop_front().unwrap_or_default())? {
        _ if values.is_empty() => return Err(raise("ERR redis.log() requires two arguments or more.")),
        Some(level @ 0.0..4.0) => level as u8,
        Some(_) => return Err(raise("ERR Invalid debug level.")),
        None => return Err(raise("ERR First argument must be a number (log level).")),
    };
    let mut line = Vec::new();
    for value in values {
        if let Some(word) = lua.coerce_string(value)? {
            line.extend(word.as_bytes().iter().chain(b" ").take(LOG_LINE_BYTES_MAX - line.len()));
        }
    }
    host.log(level, String::from_utf8_lossy(line.trim_ascii_end()).into_owned());
    Ok(Value::Nil)
}

fn sha1_hex(args: Args<'_>) -> Result<MultiValue> {
    if args.values.len() != 1 {
        return Err(raise("ERR wrong number of arguments"));
    }
    one(string(args.lua, sha1(args.bytes(0).as_deref().unwrap_or_default()).as_bytes())?)
}

/// `status_reply` and `error_reply`: puts the text into a table under `tag`.
fn tag_text(args: &Args<'_>, tag: &str, convert: fn(&[u8]) -> Vec<u8>) -> Result<MultiValue> {
    let (tag, text) = match args.get(0) {
        Value::String(text) if args.values.len() == 1 => (tag, convert(&text.as_bytes())),
        _ => ("err", b"ERR wrong number or type of arguments".to_vec()),
    };
    one(reply::tagged(args.lua, tag, string(args.lua, &text)?)?)
}

fn with_error_code(text: &[u8]) -> Vec<u8> {
    let mut text = text.strip_prefix(b"-").unwrap_or(text);
    while let [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    // As in Redis, the first of several words is the error code. A single word gets the code `ERR`.
    if text.contains(&b' ') { text.to_vec() } else { [b"ERR ", text].concat() }
}

fn set_protocol(args: Args<'_>) -> Result<MultiValue> {
    // Argument 0, or the value 0 if it is nil.
    let protocol = match args.integer_or(0, 0) {
        _ if args.values.len() != 1 => return Err(raise("ERR redis.setresp() requires one argument.")),
        Ok(2) => Protocol::Resp2,
        Ok(3) => Protocol::Resp3,
        _ => return Err(raise("ERR RESP version must be 2 or 3.")),
    };
    state(args.lua).protocol = protocol;
    Ok(MultiValue::new())
}

/// `redis.set_repl` only checks its argument. Every write is logged, because replicas must not differ.
fn set_replication(args: Args<'_>) -> Result<MultiValue> {
    match args.integer_or(0, 0) {
        // The function takes one argument. The wrong number in the text is Redis' own.
        _ if args.values.len() != 1 => Err(raise("ERR redis.set_repl() requires two arguments.")),
        Ok(0..=3) => Ok(MultiValue::new()),
        _ => Err(raise("ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")),
    }
}

/// POSIX' `lrand48`, so that a seed gives the same numbers as in Redis.
fn random(args: Args<'_>) -> Result<MultiValue> {
    let next = state(args.lua).random.wrapping_mul(0x5_deec_e66d).wrapping_add(11) % (1 << 48);
    state(args.lua).random = next;
    let fraction = f64::from((next >> 17) as i32 % i32::MAX) / f64::from(i32::MAX);
    let (low, high) = match args.values.len() {
        0 => return one(Value::Number(fraction)),
        1 => (1.0, args.number(0)?.trunc()),
        2 => (args.number(0)?.trunc(), args.number(1)?.trunc()),
        _ => return Err(args.error("wrong number of arguments")),
    };
    if low > high {
        return Err(args.invalid(args.values.len() - 1, "interval is empty"));
    }
    one(Value::Number((fraction * (high - low + 1.0)).floor() + low))
}

fn seed_random(args: Args<'_>) -> Result<MultiValue> {
    let seed = args.number(0)? as i64 as u32;
    state(args.lua).random = u64::from(seed) << 16 | 0x330e;
    Ok(MultiValue::new())
}

/// Most commands and replies are shorter, so their buffers need not grow.
const USUAL_BYTES: usize = 256;
const LOG_LINE_BYTES_MAX: usize = 1024;
