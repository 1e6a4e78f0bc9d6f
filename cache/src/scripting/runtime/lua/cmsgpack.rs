//! The library `cmsgpack`: MessagePack as in lua-cmsgpack 0.4, without the binary and extension types.
//!
//! Each value begins with a tag byte, which the MessagePack specification lists. Small integers and short lengths are
//! part of the tag. A table with the keys 1 to n becomes an array, and any other a map.

use mlua::{Lua, MultiValue, Result, Table, Value};

use super::args::{Args, Native, for_each, one, shape};
use super::{NESTING_MAX, RESULTS_MAX, check_buffer, string, with_heap_reserved};

pub(super) const FUNCTIONS: &[Native] = &[
    ("pack", pack),
    ("unpack", |args| unpack(&args, 0, 0)),
    ("unpack_one", |args| unpack(&args, 1, args.integer_or(1, 0)?)),
    ("unpack_limit", |args| unpack(&args, args.number(1)? as i64, args.integer_or(2, 0)?)),
];

struct Encoder<'a> {
    lua: &'a Lua,
    out: Vec<u8>,
}

struct Decoder<'a> {
    args: &'a Args<'a>,
    rest: &'a [u8],
}

fn pack(args: Args<'_>) -> Result<MultiValue> {
    if args.values.is_empty() {
        return Err(args.error("bad argument #0 to 'pack' (MessagePack pack needs input.)"));
    }
    let mut encoder = Encoder { lua: args.lua, out: Vec::new() };
    for value in &args.values {
        encoder.value(value, 0)?;
    }
    one(string(args.lua, &encoder.out)?)
}

/// Decodes values from `offset` on: all of them, or up to `limit`. With a limit or an offset, the first result is the
/// offset of the next value, or -1.
fn unpack(args: &Args<'_>, limit: i64, offset: i64) -> Result<MultiValue> {
    let input = args.bytes(0)?;
    let takes_all = (limit, offset) == (0, 0);
    if limit < 0 || offset < 0 {
        return Err(args.error(&format!("Invalid request to unpack with offset of {offset} and limit of {limit}.")));
    }
    let beyond = || args.error(&format!("Start offset {offset} greater than input length {}.", input.len()));
    let mut decoder = Decoder { args, rest: input.get(offset as usize..).ok_or_else(beyond)? };
    let mut values = MultiValue::new();
    while !decoder.rest.is_empty() && (takes_all || values.len() < limit as usize) {
        if values.len() == RESULTS_MAX {
            return Err(args.error("too many return values at once; use unpack_one or unpack_limit instead."));
        }
        values.push_back(with_heap_reserved(args.lua, decoder.rest.len(), || decoder.value(0))?);
    }
    if !takes_all {
        let next = if decoder.rest.is_empty() { -1.0 } else { (input.len() - decoder.rest.len()) as f64 };
        values.push_front(Value::Number(next));
    }
    Ok(values)
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match *value {
            Value::Boolean(flag) => self.out.push(0xc2 + u8::from(flag)),
            Value::Integer(number) => self.integer(number),
            Value::Number(0.0) => self.integer(0),
            Value::Number(number) if f64::from(number as f32) == number => {
                self.put(0xca, (number as f32).to_bits().into(), 4);
            }
            Value::Number(number) => self.put(0xcb, number.to_bits(), 8),
            Value::String(ref text) => {
                match text.as_bytes().len() {
                    len @ ..32 => self.out.push(0xa0 | len as u8),
                    len @ ..256 => self.put(0xd9, len as u64, 1),
                    len => self.header(0xa0, 0xda, len),
                }
                self.out.extend_from_slice(&text.as_bytes());
            }
            Value::Table(ref table) if depth < ENCODED_DEPTH_MAX => self.table(table, depth + 1)?,
            _ => self.out.push(0xc0),
        }
        check_buffer(self.lua, self.out.len())
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let (count, highest) = shape(table)?;
        if highest == Some(count) {
            self.header(0x90, 0xdc, count);
            for index in 1..=count {
                self.value(&table.raw_get(index)?, depth)?;
            }
            return Ok(());
        }
        self.header(0x80, 0xde, count);
        for_each(table, &mut |key, value| {
            self.value(&key, depth)?;
            self.value(&value, depth)
        })
    }

    /// Writes an integer in the fewest of 1, 2, 4 or 8 bytes.
    fn integer(&mut self, number: i64) {
        if (-32..128).contains(&number) {
            return self.out.push(number as u8);
        }
        let (first_tag, magnitude) = if number < 0 { (0xd0, (!number as u64) << 1) } else { (0xcc, number as u64) };
        let width = (0..3).find(|width| magnitude >> (8 << width) == 0).unwrap_or(3);
        self.put(first_tag + width, number as u64, 1 << width);
    }

    /// Writes a length: inside `short_tag` if it is below 16, and otherwise after `long_tag` or the tag after that.
    fn header(&mut self, short_tag: u8, long_tag: u8, len: usize) {
        match len {
            ..16 => self.out.push(short_tag | len as u8),
            16..0x1_0000 => self.put(long_tag, len as u64, 2),
            _ => self.put(long_tag + 1, len as u64, 4),
        }
    }

    fn put(&mut self, tag: u8, bits: u64, size: usize) {
        self.out.push(tag);
        self.out.extend_from_slice(bits.to_be_bytes().split_at(8 - size).1);
    }
}

impl<'a> Decoder<'a> {
    fn value(&mut self, depth: usize) -> Result<Value> {
        let tag = self.unsigned(1)? as u8;
        // The length or the bits of the number, which are in the tag or follow it.
        let operand = match tag {
            0x80..=0x9f => (tag & 0x0f).into(),
            0xa0..=0xbf => (tag & 0x1f).into(),
            0xca..=0xd3 => self.unsigned(1 << (tag & 3))?,
            0xd9..=0xdb => self.unsigned(1 << (tag - 0xd9))?,
            0xdc..=0xdf => self.unsigned(2 << (tag & 1))?,
            _ => 0,
        };
        Ok(match tag {
            ..=0x7f | 0xe0.. => Value::Number((tag as i8).into()),
            0xc0 => Value::Nil,
            0xc2 | 0xc3 => Value::Boolean(tag == 0xc3),
            0xca => Value::Number(f32::from_bits(operand as u32).into()),
            0xcb => Value::Number(f64::from_bits(operand)),
            0xcc..=0xcf => Value::Number(operand as i64 as f64),
            0xd0..=0xd3 => {
                let unused = 64 - (8 << (tag & 3));
                Value::Number(((operand << unused) as i64 >> unused) as f64)
            }
            0xa0..=0xbf | 0xd9..=0xdb => string(self.args.lua, self.take(operand as usize)?)?,
            0x90..=0x9f | 0xdc | 0xdd => self.table(operand, false, depth + 1)?,
            0x80..=0x8f | 0xde | 0xdf => self.table(operand, true, depth + 1)?,
            _ => return Err(self.args.error("Bad data format in input.")),
        })
    }

    fn table(&mut self, len: u64, has_keys: bool, depth: usize) -> Result<Value> {
        if depth > NESTING_MAX {
            return Err(self.args.error("Too many nested data structures in input."));
        }
        let table = self.args.lua.create_table()?;
        for index in 1..=len {
            let key = if has_keys { self.value(depth)? } else { Value::Number(index as f64) };
            table.raw_set(key, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }

    fn unsigned(&mut self, size: usize) -> Result<u64> {
        Ok(self.take(size)?.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte)))
    }

    fn take(&mut self, len: usize) -> Result<&'a [u8]> {
        self.rest.split_off(..len).ok_or_else(|| self.args.error("Missing bytes in input."))
    }
}

/// A deeper table is encoded as nil, which breaks cycles.
const ENCODED_DEPTH_MAX: usize = 16;
