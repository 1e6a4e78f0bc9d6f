//! Decodes the argument of `triune.apply`: a JSON array of commands, each of which is an array of arguments.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;

use crate::source::{Call, TxnId};

/// Returns one call for each command. Records get the timestamp `called_ms`, and an identity made from `row`.
pub(super) fn decode(commands: &[u8], row: TxnId, called_ms: i64) -> Vec<Call> {
    let commands = serde_json::from_slice::<Vec<Vec<&RawValue>>>(commands).ok();
    let calls = commands.and_then(|commands| {
        commands
            .iter()
            .zip(0..)
            .map(|(command, number)| call(command, TxnId(row.0 ^ number), called_ms))
            .collect::<Option<Vec<_>>>()
    });
    // The server's JSON parser is more lenient than ours. An unknown command gets the row rejected, and the source
    // continues.
    calls.unwrap_or_else(|| vec![Call { db: 0, args: vec![Bytes::from_static(b"(invalid JSON)")], invalidates: false }])
}

/// Decodes one command. A number before its name selects the cache's database.
fn call(command: &[&RawValue], id: TxnId, called_ms: i64) -> Option<Call> {
    let (first, rest) = command.split_first()?;
    let (db, args) = first.get().parse::<u8>().map_or((0, command), |db| (db, rest));
    let mut args = args.iter().map(|arg| argument(arg.get())).collect::<Option<Vec<_>>>()?;
    let name = args.first()?;
    let invalidates = name.eq_ignore_ascii_case(b"INVALIDATE");
    if name.eq_ignore_ascii_case(b"MQ.PRODUCE") {
        args.extend([Bytes::from_static(b"ID"), Bytes::from(id.to_string())]);
        args.extend([Bytes::from_static(b"TIMESTAMP"), Bytes::from(called_ms.to_string())]);
    }
    Some(Call { db, args, invalidates })
}

/// Anything but a string and bytes keeps its text, so that no digit of a number is lost.
fn argument(json: &str) -> Option<Bytes> {
    if json.starts_with('"') {
        return serde_json::from_str::<String>(json).ok().map(Bytes::from);
    }
    Some(bytes(json).map_or_else(|| Bytes::copy_from_slice(json.as_bytes()), Bytes::from))
}

/// Returns the bytes that an object such as `{"$hex": "00ff"}` represents, or `None` for any other value.
fn bytes(json: &str) -> Option<Vec<u8>> {
    let object = serde_json::from_str::<BTreeMap<String, String>>(json).ok()?;
    let digits = object.get("$hex").filter(|_| object.len() == 1)?;
    let digit = |digit: &u8| char::from(*digit).to_digit(16);
    let byte = |pair: &[u8]| u8::try_from(digit(pair.first()?)? * 16 + digit(pair.get(1)?)?).ok();
    digits.as_bytes().chunks(2).map(byte).collect()
}
