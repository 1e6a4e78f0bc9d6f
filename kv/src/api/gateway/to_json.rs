//! Converts protobuf to JSON: 64-bit integers as strings, bytes in base64, and enum values by name.
//!
//! The input comes from the API's own encoder, which has already omitted the fields with default values. No response
//! has a list of numbers, so packed fields are not supported.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::encoding::{WireType, decode_key, decode_varint};

use super::schema::{Field, Kind, Label, Message};

/// The bytes are not an encoding of the expected message.
#[derive(Debug)]
pub(super) struct Malformed;

/// Appends the encoded `message` in `wire` to `out`, as a JSON object.
pub(super) fn convert(message: &Message, wire: &[u8], out: &mut String) -> Result<(), Malformed> {
    out.push('{');
    // One pass for each field, because the elements of a list are not adjacent in a response encoded in chunks.
    for field in message.0 {
        write_field(field, wire, out)?;
    }
    out.push('}');
    Ok(())
}

/// Appends the name and all values of `field`, or nothing if `wire` does not have it.
fn write_field(field: &Field, mut wire: &[u8], out: &mut String) -> Result<(), Malformed> {
    let (open, close) = if field.label == Label::Repeated { ("[", "]") } else { ("", "") };
    let mut found = false;
    while !wire.is_empty() {
        let (number, value) = read_field(&mut wire).ok_or(Malformed)?;
        if number != field.number {
            continue;
        }
        if !out.ends_with('{') {
            out.push(',');
        }
        if !found {
            found = true;
            out.extend(["\"", field.name, "\":", open]);
        }
        write_value(field.kind, value, out)?;
    }
    if found {
        out.push_str(close);
    }
    Ok(())
}

enum Value<'a> {
    Varint(u64),
    Delimited(&'a [u8]),
}

fn read_field<'a>(wire: &mut &'a [u8]) -> Option<(u32, Value<'a>)> {
    let (number, wire_type) = decode_key(wire).ok()?;
    let varint = decode_varint(wire).ok()?;
    match wire_type {
        WireType::Varint => Some((number, Value::Varint(varint))),
        WireType::LengthDelimited => Some((number, Value::Delimited(wire.split_off(..usize::try_from(varint).ok()?)?))),
        _ => None,
    }
}

fn write_value(kind: Kind, value: Value<'_>, out: &mut String) -> Result<(), Malformed> {
    match (kind, value) {
        (Kind::Bool, Value::Varint(n)) => out.push_str(if n == 0 { "false" } else { "true" }),
        (Kind::Int64, Value::Varint(n)) => quote(&n.cast_signed().to_string(), out),
        (Kind::Uint64, Value::Varint(n)) => quote(&n.to_string(), out),
        (Kind::Uint32, Value::Varint(n)) => out.push_str(&n.to_string()),
        (Kind::Enum(names), Value::Varint(n)) => match names.get(n as usize) {
            Some(name) => quote(name, out),
            None => out.push_str(&n.cast_signed().to_string()),
        },
        (Kind::String, Value::Delimited(text)) => {
            let text = str::from_utf8(text).map_err(|_| Malformed)?;
            out.push_str(&serde_json::to_string(text).map_err(|_| Malformed)?);
        }
        (Kind::Bytes, Value::Delimited(bytes)) => quote(&STANDARD.encode(bytes), out),
        (Kind::Message(message), Value::Delimited(wire)) => convert(message, wire, out)?,
        _ => return Err(Malformed),
    }
    Ok(())
}

/// Appends `text` in quotes. It must need no escapes.
fn quote(text: &str, out: &mut String) {
    out.extend(["\"", text, "\""]);
}
