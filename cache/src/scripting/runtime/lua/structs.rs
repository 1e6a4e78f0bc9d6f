//! The library `struct`: packs values into C structures, as Roberto Ierusalimschy's does on a 64-bit little-endian machine.
//!
//! A [`Format`] is a string with one letter for each field: `b`, `h`, `i`, `l` and their capitals for integers, `f` and
//! `d` for floats, `s` for a string with a final zero, `c` for a fixed string and `x` for padding. `<`, `>` and `!` set
//! the byte order and the alignment.

use mlua::{MultiValue, Result, Value};

use super::args::{Args, Native, one};
use super::{RESULTS_MAX, check_buffer, string};

pub(super) const FUNCTIONS: &[Native] = &[("pack", pack), ("unpack", unpack), ("size", size)];

struct Format<'a> {
    args: &'a Args<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

struct Field {
    letter: u8,
    start: usize,
    /// The size in bytes, or 0 if it depends on the value.
    size: usize,
}

fn pack(args: Args<'_>) -> Result<MultiValue> {
    let text = args.bytes(0)?;
    let mut format = Format::new(&args, &text);
    let mut out = Vec::new();
    let mut at = 0;
    while let Some(Field { letter, start, size }) = format.next(out.len())? {
        out.resize(start, 0);
        at += usize::from(letter != b'x');
        match letter {
            b'x' => out.push(0),
            b's' => out.extend(args.bytes(at)?.iter().chain(&[0])),
            b'c' if size == 0 => out.extend_from_slice(&args.bytes(at)?),
            b'c' => out.extend(args.bytes(at)?.get(..size).ok_or_else(|| args.invalid(at + 1, "string too short"))?),
            _ => {
                let bits = match (letter, args.number(at)?) {
                    (b'f', number) => (number as f32).to_bits().into(),
                    (b'd', number) => number.to_bits(),
                    (_, number) => number as i128 as u64,
                };
                out.extend(bits.to_le_bytes());
                out.resize(start + size, 0);
                if format.is_big_endian {
                    out.split_at_mut(start).1.reverse();
                }
            }
        }
        check_buffer(args.lua, out.len())?;
    }
    one(string(args.lua, &out)?)
}

fn unpack(args: Args<'_>) -> Result<MultiValue> {
    let text = args.bytes(0)?;
    let input = args.bytes(1)?;
    let first = usize::try_from(args.integer_or(2, 1)?.saturating_sub(1));
    let mut offset = first.map_err(|_| args.invalid(2, "offset must be 1 or greater"))?;
    let mut format = Format::new(&args, &text);
    let mut values = MultiValue::new();
    let too_short = || args.invalid(1, "data string too short");
    while let Some(Field { letter, start, size }) = format.next(offset)? {
        let rest = input.get(start..).ok_or_else(too_short)?;
        let size = match (letter, size) {
            (b's', _) => {
                rest.iter().position(|byte| *byte == 0).ok_or_else(|| args.error("unfinished string in data"))?
            }
            (b'c', 0) => {
                let previous = args.lua.coerce_number(values.pop_back().unwrap_or_default())?;
                previous.ok_or_else(|| args.error("format 'c0' needs a previous size"))? as i64 as usize
            }
            _ => size,
        };
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        match letter {
            _ if values.len() > RESULTS_MAX => return Err(args.error("stack overflow (too many results)")),
            b'x' => {}
            b'c' | b's' => values.push_back(string(args.lua, bytes)?),
            _ => values.push_back(Value::Number(format.number(letter, bytes))),
        }
        offset = start + size + usize::from(letter == b's');
    }
    values.push_back(Value::Number(offset as f64 + 1.0));
    Ok(values)
}

fn size(args: Args<'_>) -> Result<MultiValue> {
    let text = args.bytes(0)?;
    let mut format = Format::new(&args, &text);
    let mut end = 0;
    while let Some(Field { letter, start, size }) = format.next(end)? {
        end = match (letter, size) {
            (b's', _) => return Err(args.invalid(0, "option 's' has no fixed size")),
            (b'c', 0) => return Err(args.invalid(0, "option 'c0' has no fixed size")),
            _ => start + size,
        };
    }
    one(Value::Number(end as f64))
}

impl<'a> Format<'a> {
    fn new(args: &'a Args<'a>, rest: &'a [u8]) -> Self {
        Self { args, rest, is_big_endian: false, alignment: 1 }
    }

    /// Returns the next field, aligned after `offset`, which is the end of the previous one.
    fn next(&mut self, offset: usize) -> Result<Option<Field>> {
        while let Some(&letter) = self.rest.split_off_first() {
            let size = match letter {
                b's' => 0,
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'f' => 4,
                b'l' | b'L' | b'T' | b'd' => 8,
                b'c' => self.count_or(1)?,
                b'i' | b'I' => match self.count_or(4)? {
                    size @ ..=32 => size,
                    size => return Err(self.args.error(&format!("integral size {size} is larger than limit of 32"))),
                },
                _ => {
                    self.set_option(letter)?;
                    continue;
                }
            };
            let unit = if letter == b'c' { 1 } else { size.clamp(1, self.alignment) };
            return Ok(Some(Field { letter, start: offset + ((unit - (offset & (unit - 1))) & (unit - 1)), size }));
        }
        Ok(None)
    }

    fn set_option(&mut self, letter: u8) -> Result<()> {
        match letter {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = letter == b'>',
            b'!' => match self.count_or(8)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                alignment => return Err(self.args.error(&format!("alignment {alignment} is not a power of 2"))),
            },
            _ => return Err(self.args.invalid(0, &format!("invalid format option '{}'", char::from(letter)))),
        }
        Ok(())
    }

    fn count_or(&mut self, default: usize) -> Result<usize> {
        let (digits, rest) = self.rest.split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        self.rest = rest;
        match String::from_utf8_lossy(digits).parse::<i32>() {
            Ok(count) => Ok(count as usize),
            Err(_) if digits.is_empty() => Ok(default),
            Err(_) => Err(self.args.error("integral size overflow")),
        }
    }

    /// Decodes a field. A lower-case letter represents a signed integer.
    fn number(&self, letter: u8, bytes: &[u8]) -> f64 {
        let append = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
        let bits = if self.is_big_endian { bytes.iter().fold(0, append) } else { bytes.iter().rfold(0, append) };
        let unused = 64 - 8 * bytes.len().clamp(1, 8);
        match letter {
            b'f' => f32::from_bits(bits as u32).into(),
            b'd' => f64::from_bits(bits),
            b'a'.. => ((bits << unused) as i64 >> unused) as f64,
            _ => bits as f64,
        }
    }
}
