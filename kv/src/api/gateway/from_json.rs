//! Converts JSON to protobuf, following <https://protobuf.dev/programming-guides/json/>.
//!
//! Fields are written as they are parsed, so memory is proportional to the input. As in etcd, unknown fields and
//! unknown names of enum values are ignored.

use std::fmt;

use base64::Engine as _;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::{WireType, encode_key, encode_varint};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::schema::{Field, Kind, Label, Message};

/// Converts the first value in `json`. A blank input is an empty message.
pub(super) fn convert(message: &'static Message, json: &[u8]) -> serde_json::Result<Vec<u8>> {
    if json.trim_ascii().is_empty() {
        return Ok(Vec::new());
    }
    serde_json::Deserializer::from_slice(json).deserialize_map(message)
}

impl<'de> Visitor<'de> for &'static Message {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<u8>, A::Error> {
        let mut out = Vec::new();
        let mut seen = Vec::new();
        let mut one_of = None;
        while let Some(name) = map.next_key::<String>()? {
            let Some(field) = self.0.iter().find(|field| field.name == name || field.json_name == name) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            if seen.contains(&field.number) {
                return Err(Error::duplicate_field(field.name));
            }
            seen.push(field.number);
            let start = out.len();
            map.next_value_seed(FieldWriter { field, in_list: false, out: &mut out })?;
            if field.label == Label::OneOf
                && out.len() > start
                && let Some(other) = one_of.replace(field.name)
            {
                return Err(Error::custom(format!("only one of `{other}` and `{name}` may be set")));
            }
        }
        Ok(out)
    }
}

/// Appends the value of a field, or one element of a repeated field.
struct FieldWriter<'a> {
    field: &'static Field,
    in_list: bool,
    out: &'a mut Vec<u8>,
}

impl FieldWriter<'_> {
    /// The kind of value that comes next, or `None` if a list is expected.
    fn kind(&self) -> Option<Kind> {
        (self.in_list || self.field.label != Label::Repeated).then_some(self.field.kind)
    }

    fn integer<E: Error>(self, value: i128) -> Result<(), E> {
        let fits = match self.kind() {
            Some(Kind::Int64) => i64::try_from(value).is_ok(),
            Some(Kind::Uint32) => u32::try_from(value).is_ok(),
            Some(Kind::Uint64) => u64::try_from(value).is_ok(),
            Some(Kind::Enum(_)) => i32::try_from(value).is_ok(),
            _ => false,
        };
        if fits { self.varint(value as u64) } else { Err(self.invalid()) }
    }

    fn varint<E>(self, value: u64) -> Result<(), E> {
        encode_key(self.field.number, WireType::Varint, self.out);
        encode_varint(value, self.out);
        Ok(())
    }

    fn delimited<E>(self, bytes: &[u8]) -> Result<(), E> {
        encode_key(self.field.number, WireType::LengthDelimited, self.out);
        encode_varint(bytes.len() as u64, self.out);
        self.out.extend_from_slice(bytes);
        Ok(())
    }

    /// The error for a value of the wrong kind. Its text omits the value, which may be a password.
    fn invalid<E: Error>(&self) -> E {
        E::custom(format!("invalid value for field `{}`: expected {}", self.field.name, self.expected()))
    }

    fn expected(&self) -> &'static str {
        match self.kind() {
            None => "a list",
            Some(Kind::Bool) => "true or false",
            Some(Kind::Int64) => "a 64-bit integer",
            Some(Kind::Uint32) => "an unsigned 32-bit integer",
            Some(Kind::Uint64) => "an unsigned 64-bit integer",
            Some(Kind::String) => "a string",
            Some(Kind::Bytes) => "a base64 string",
            Some(Kind::Enum(_)) => "a name or a number",
            Some(Kind::Message(_)) => "an object",
        }
    }
}

impl<'de> DeserializeSeed<'de> for FieldWriter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldWriter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected())
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        if self.in_list { Err(self.invalid()) } else { Ok(()) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        if matches!(self.kind(), Some(Kind::Bool)) { self.varint(value.into()) } else { Err(self.invalid()) }
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.integer(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.integer(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        // A larger number may have been rounded, and would then name another lease or revision.
        let is_exact = value.fract() == 0.0 && value.abs() < (1_u64 << f64::MANTISSA_DIGITS) as f64;
        if is_exact { self.integer(value as i128) } else { Err(self.invalid()) }
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        match self.kind() {
            Some(Kind::String) => self.delimited(text.as_bytes()),
            Some(Kind::Bytes) => match decode_base64(text) {
                Some(bytes) => self.delimited(&bytes),
                None => Err(self.invalid()),
            },
            Some(Kind::Enum(names)) => match names.iter().position(|name| *name == text) {
                Some(number) => self.varint(number as u64),
                None => Ok(()),
            },
            // Numbers may be quoted.
            _ => match (text.parse(), text.parse()) {
                (Ok(integer), _) => self.integer(integer),
                (_, Ok(float)) => self.visit_f64(float),
                _ => Err(self.invalid()),
            },
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if self.kind().is_some() {
            return Err(self.invalid());
        }
        while list.next_element_seed(FieldWriter { field: self.field, in_list: true, out: self.out })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        let Some(Kind::Message(message)) = self.kind() else { return Err(self.invalid()) };
        self.delimited(&message.visit_map(map)?)
    }
}

/// Accepts both alphabets, with or without padding and line breaks.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true);
    static ENGINES: [GeneralPurpose; 2] =
        [GeneralPurpose::new(&STANDARD, LENIENT), GeneralPurpose::new(&URL_SAFE, LENIENT)];
    let decode = |text: &str| ENGINES.iter().find_map(|engine| engine.decode(text).ok());
    decode(text).or_else(|| decode(&text.replace(['\r', '\n'], "")))
}
