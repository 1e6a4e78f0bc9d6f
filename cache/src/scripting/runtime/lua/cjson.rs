//! The library `cjson`: JSON as in Lua CJSON 2.1.0. Unlike in Redis, a setting lasts only for the script that changed
//! it.
//!
//! A table whose keys are all positive integers becomes an array, and any other an object. An array is sparse if its
//! highest index is far above its number of elements. The texts of errors are those of CJSON, because scripts can see
//! them.

use std::ops::RangeInclusive;

use mlua::{Error, MultiValue, Result, Table, Value};

use super::args::{Args, Native, as_number, for_each, one, shape, type_name};
use super::{NESTING_MAX, check_buffer, state, string, with_heap_reserved};
use crate::model::number::{float_text, parse_lenient_float};

pub(super) const FUNCTIONS: &[Native] = &[
    ("encode", encode),
    ("decode", decode),
    ("encode_max_depth", |args| one(limit(&args, 0, POSITIVE, |json| &mut json.encode_depth_max)?)),
    ("decode_max_depth", |args| one(limit(&args, 0, POSITIVE, |json| &mut json.decode_depth_max)?)),
    ("encode_number_precision", |args| one(limit(&args, 0, 1..=14, |json| &mut json.digits)?)),
    ("encode_invalid_numbers", |args| one(switch(&args, |json| &mut json.encodes_invalid)?)),
    ("decode_invalid_numbers", |args| one(switch(&args, |json| &mut json.decodes_invalid)?)),
    ("encode_keep_buffer", |args| one(switch(&args, |json| &mut json.keeps_buffer)?)),
    ("encode_sparse_array", |args| {
        Ok(MultiValue::from_vec(vec![
            switch(&args, |json| &mut json.converts_sparse)?,
            limit(&args, 1, 0..=i32::MAX, |json| &mut json.sparse_ratio)?,
            limit(&args, 2, 0..=i32::MAX, |json| &mut json.sparse_len_safe)?,
        ]))
    }),
];

#[derive(Clone, Copy)]
pub(super) struct Settings {
    encode_depth_max: usize,
    decode_depth_max: usize,
    digits: usize,
    /// Whether to encode numbers that JSON cannot express, such as infinity.
    encodes_invalid: Switch,
    decodes_invalid: Switch,
    /// A setting of CJSON that has no effect here. It is only reported back.
    keeps_buffer: Switch,
    converts_sparse: Switch,
    sparse_ratio: usize,
    sparse_len_safe: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Switch {
    Off,
    On,
    Null,
}

struct Encoder<'a> {
    args: &'a Args<'a>,
    settings: Settings,
    out: Vec<u8>,
}

struct Decoder<'a> {
    args: &'a Args<'a>,
    settings: Settings,
    len: usize,
    rest: &'a [u8],
    /// The offset that an error names.
    token_start: usize,
}

enum Token {
    Mark(u8),
    Scalar(Value),
    End,
    Invalid(&'static str),
}

fn encode(args: Args<'_>) -> Result<MultiValue> {
    let mut encoder = Encoder { args: &args, settings: settings_for_call(&args)?, out: Vec::new() };
    encoder.value(args.get(0), 0)?;
    one(string(args.lua, &encoder.out)?)
}

fn decode(args: Args<'_>) -> Result<MultiValue> {
    let settings = settings_for_call(&args)?;
    let text = args.bytes(0)?;
    if matches!(*text, [0, _, ..] | [_, 0, ..]) {
        return Err(args.error("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut decoder = Decoder { args: &args, settings, len: text.len(), rest: &text, token_start: 0 };
    let value = with_heap_reserved(args.lua, text.len(), || {
        let first = decoder.token()?;
        decoder.value(first, 0)
    })?;
    match decoder.token()? {
        Token::End => one(value),
        token => Err(decoder.unexpected("the end", &token)),
    }
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match value {
            Value::Nil | Value::LightUserData(_) => self.out.extend(b"null"),
            Value::Boolean(flag) => self.out.extend(if *flag { "true" } else { "false" }.bytes()),
            Value::String(text) => self.string(&text.as_bytes())?,
            Value::Table(table) => self.table(table, depth + 1)?,
            _ => self.number(value, "type not supported")?,
        }
        check_buffer(self.args.lua, self.out.len())
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let Settings { encode_depth_max, converts_sparse, sparse_ratio, sparse_len_safe, .. } = self.settings;
        if depth > encode_depth_max.min(NESTING_MAX) {
            return Err(self.args.error(&format!("Cannot serialise, excessive nesting ({depth})")));
        }
        match shape(table)? {
            (count, Some(len @ 1..)) if sparse_ratio == 0 || len <= sparse_len_safe.max(count * sparse_ratio) => {
                for index in 1..=len {
                    self.out.push(if index == 1 { b'[' } else { b',' });
                    self.value(&table.raw_get(index)?, depth)?;
                }
                self.out.push(b']');
            }
            (_, Some(1..)) if converts_sparse == Switch::Off => {
                return Err(self.args.error("Cannot serialise table: excessively sparse array"));
            }
            _ => {
                self.out.push(b'{');
                for_each(table, &mut |key, value| self.member(&key, &value, depth))?;
                self.out.pop_if(|last| *last == b',');
                self.out.push(b'}');
            }
        }
        Ok(())
    }

    fn member(&mut self, key: &Value, value: &Value, depth: usize) -> Result<()> {
        if let Value::String(name) = key {
            self.string(&name.as_bytes())?;
        } else {
            self.out.push(b'"');
            self.number(key, "table key must be a number or string")?;
            self.out.push(b'"');
        }
        self.out.push(b':');
        self.value(value, depth)?;
        self.out.push(b',');
        Ok(())
    }

    fn number(&mut self, value: &Value, otherwise: &str) -> Result<()> {
        let reject = |reason| self.args.error(&format!("Cannot serialise {}: {reason}", type_name(value)));
        let number = as_number(value).ok_or_else(|| reject(otherwise))?;
        match self.settings.encodes_invalid {
            Switch::Off if !number.is_finite() => return Err(reject("must not be NaN or Inf")),
            Switch::Null if !number.is_finite() => self.out.extend(b"null"),
            _ => self.out.extend(float_text(number, self.settings.digits).bytes()),
        }
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.out.push(b'"');
        for &byte in text {
            if !byte.is_ascii_control() && !matches!(byte, b'"' | b'\\' | b'/') {
                self.out.push(byte);
                continue;
            }
            match ESCAPES.iter().find(|(_, plain)| *plain == byte) {
                Some(&(letter, _)) => self.out.extend([b'\\', letter]),
                None => self.out.extend(format!("\\u{byte:04x}").bytes()),
            }
            check_buffer(self.args.lua, self.out.len())?;
        }
        self.out.push(b'"');
        Ok(())
    }
}

impl Decoder<'_> {
    fn value(&mut self, first: Token, depth: usize) -> Result<Value> {
        match first {
            Token::Scalar(value) => Ok(value),
            Token::Mark(b'[' | b'{') if depth >= self.settings.decode_depth_max.min(NESTING_MAX) => {
                let depth = depth + 1;
                let at = self.token_start + 1;
                Err(self.args.error(&format!("Found too many nested data structures ({depth}) at character {at}")))
            }
            Token::Mark(b'[') => self.table(b']', depth + 1),
            Token::Mark(b'{') => self.table(b'}', depth + 1),
            token => Err(self.unexpected("value", &token)),
        }
    }

    /// Reads the members of an array or an object, up to the bracket `closer`.
    fn table(&mut self, closer: u8, depth: usize) -> Result<Value> {
        let table = self.args.lua.create_table()?;
        for index in 1.. {
            let (key, first) = match self.token()? {
                Token::Mark(mark) if mark == closer && index == 1 => break,
                token if closer == b']' => (Value::Integer(index), token),
                Token::Scalar(key @ Value::String(_)) => match self.token()? {
                    Token::Mark(b':') => (key, self.token()?),
                    token => return Err(self.unexpected("colon", &token)),
                },
                token => return Err(self.unexpected("object key string", &token)),
            };
            table.raw_set(key, self.value(first, depth)?)?;
            match self.token()? {
                Token::Mark(b',') => {}
                Token::Mark(mark) if mark == closer => break,
                token if closer == b']' => return Err(self.unexpected("comma or array end", &token)),
                token => return Err(self.unexpected("comma or object end", &token)),
            }
        }
        Ok(Value::Table(table))
    }

    fn token(&mut self) -> Result<Token> {
        self.rest = self.rest.trim_ascii_start();
        self.token_start = self.len - self.rest.len();
        let (token, rest) = match self.rest {
            [] | [0, ..] => return Ok(Token::End),
            [mark @ (b'{' | b'}' | b'[' | b']' | b',' | b':'), rest @ ..] => (Token::Mark(*mark), rest),
            [b't', b'r', b'u', b'e', rest @ ..] => (Token::Scalar(Value::Boolean(true)), rest),
            [b'f', b'a', b'l', b's', b'e', rest @ ..] => (Token::Scalar(Value::Boolean(false)), rest),
            [b'n', b'u', b'l', b'l', rest @ ..] => (Token::Scalar(Value::NULL), rest),
            [b'"', rest @ ..] => {
                self.rest = rest;
                return self.string();
            }
            _ => return Ok(self.number()),
        };
        self.rest = rest;
        Ok(token)
    }

    /// Reads a number. Like C's `strtod`, it takes the longest prefix that is one.
    fn number(&mut self) -> Token {
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        let parse = |text: &[u8]| parse_lenient_float(text).or(text.eq_ignore_ascii_case(b"nan").then_some(f64::NAN));
        let lens = 1..=self.rest.iter().take(NUMBER_BYTES_MAX).take_while(is_part).count();
        let found = lens.rev().map(|len| self.rest.split_at(len)).find_map(|(text, rest)| Some((parse(text)?, rest)));
        // JSON has no leading zero or plus, no hexadecimal numbers, and no words such as `inf`.
        let is_allowed = match self.rest.strip_prefix(b"-").unwrap_or(self.rest) {
            [b'.', ..] => false,
            [b'0', b'0'..=b'9' | b'x' | b'X', ..] | [b'+' | b'A'.., ..] => self.settings.decodes_invalid != Switch::Off,
            _ => true,
        };
        match found {
            Some((number, rest)) if is_allowed => {
                self.rest = rest;
                Token::Scalar(Value::Number(number))
            }
            _ if matches!(self.rest, [b'-' | b'0'..=b'9', ..]) => Token::Invalid("invalid number"),
            _ => Token::Invalid("invalid token"),
        }
    }

    fn string(&mut self) -> Result<Token> {
        let mut text = Vec::new();
        let reason = loop {
            self.rest = match self.rest {
                [] | [0, ..] => break "unexpected end of string",
                [b'"', rest @ ..] => {
                    self.rest = rest;
                    return string(self.args.lua, &text).map(Token::Scalar);
                }
                [b'\\', b'u', ..] => {
                    let Some(character) = escaped_character(self.rest) else { break "invalid unicode escape code" };
                    text.extend(character.encode_utf8(&mut [0; 4]).bytes());
                    self.rest.split_at(6 * character.len_utf16()).1
                }
                [b'\\', letter, rest @ ..] => {
                    let Some((_, plain)) = ESCAPES.iter().find(|pair| pair.0 == *letter) else {
                        break "invalid escape code";
                    };
                    text.push(*plain);
                    rest
                }
                [byte, rest @ ..] => {
                    text.push(*byte);
                    rest
                }
            };
        };
        self.token_start = self.len - self.rest.len();
        Ok(Token::Invalid(reason))
    }

    fn unexpected(&self, expected: &str, token: &Token) -> Error {
        let found = match token {
            Token::Mark(b'{') => "T_OBJ_BEGIN",
            Token::Mark(b'}') => "T_OBJ_END",
            Token::Mark(b'[') => "T_ARR_BEGIN",
            Token::Mark(b']') => "T_ARR_END",
            Token::Mark(b':') => "T_COLON",
            Token::Mark(_) => "T_COMMA",
            Token::Scalar(Value::LightUserData(_)) => "T_NULL",
            Token::Scalar(value) => &format!("T_{}", type_name(value).to_uppercase()),
            Token::End => "T_END",
            Token::Invalid(reason) => reason,
        };
        self.args.error(&format!("Expected {expected} but found {found} at character {}", self.token_start + 1))
    }
}

/// Reads `\uXXXX`, twice for a surrogate pair.
fn escaped_character(text: &[u8]) -> Option<char> {
    let units = text.chunks_exact(6).map_while(|escape| {
        let mut digits = escape.strip_prefix(b"\\u")?.iter().map(|digit| char::from(*digit).to_digit(16));
        digits.try_fold(0, |unit, digit| Some(unit << 4 | digit? as u16))
    });
    char::decode_utf16(units).next()?.ok()
}

fn settings_for_call(args: &Args<'_>) -> Result<Settings> {
    if args.values.len() == 1 { Ok(state(args.lua).json) } else { Err(args.invalid(0, "expected 1 argument")) }
}

/// Changes a setting if the argument is given, and returns it.
fn limit(
    args: &Args<'_>,
    at: usize,
    range: RangeInclusive<i32>,
    field: fn(&mut Settings) -> &mut usize,
) -> Result<Value> {
    let current = *field(&mut state(args.lua).json);
    let value = args.integer_or(at, current as i64)?;
    if !value.try_into().is_ok_and(|value| range.contains(&value)) {
        return Err(args.invalid(0, &format!("expected integer between {} and {}", range.start(), range.end())));
    }
    *field(&mut state(args.lua).json) = value as usize;
    Ok(Value::Integer(value))
}

/// Like [`limit`], for a setting that is on, off or `null`.
fn switch(args: &Args<'_>, field: fn(&mut Settings) -> &mut Switch) -> Result<Value> {
    let value = match args.get(0) {
        Value::Nil => *field(&mut state(args.lua).json),
        Value::Boolean(true) => Switch::On,
        Value::Boolean(false) => Switch::Off,
        _ => match &*args.bytes(0)? {
            b"on" => Switch::On,
            b"off" => Switch::Off,
            b"null" => Switch::Null,
            _ => return Err(args.invalid(0, "invalid option")),
        },
    };
    *field(&mut state(args.lua).json) = value;
    if value == Switch::Null { string(args.lua, b"null") } else { Ok(Value::Boolean(value == Switch::On)) }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            encode_depth_max: NESTING_MAX,
            decode_depth_max: NESTING_MAX,
            digits: 14,
            encodes_invalid: Switch::Off,
            decodes_invalid: Switch::On,
            keeps_buffer: Switch::On,
            converts_sparse: Switch::Off,
            sparse_ratio: 2,
            sparse_len_safe: 10,
        }
    }
}

/// The letter after a backslash, and the byte that it represents.
const ESCAPES: [(u8, u8); 8] =
    [(b'"', b'"'), (b'\\', b'\\'), (b'/', b'/'), (b'b', 8), (b't', 9), (b'n', 10), (b'f', 12), (b'r', 13)];
const POSITIVE: RangeInclusive<i32> = 1..=i32::MAX;
const NUMBER_BYTES_MAX: usize = 1100;
