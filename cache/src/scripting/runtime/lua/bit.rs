//! The library `bit`: operations on 32-bit integers, as in Lua BitOp 1.0.2.
//!
//! Lua 5.1 has only floats. Each argument is reduced to 32 bits, and each result is a signed number.

use mlua::{MultiValue, Result, Value};

use super::args::{Args, Native, one};
use super::string;

pub(super) const FUNCTIONS: &[Native] = &[
    ("tobit", |args| signed(bits(&args, 0)?)),
    ("bnot", |args| signed(!bits(&args, 0)?)),
    ("bswap", |args| signed(bits(&args, 0)?.swap_bytes())),
    ("band", |args| fold(&args, |a, b| a & b)),
    ("bor", |args| fold(&args, |a, b| a | b)),
    ("bxor", |args| fold(&args, |a, b| a ^ b)),
    ("lshift", |args| shift(&args, u32::wrapping_shl)),
    ("rshift", |args| shift(&args, u32::wrapping_shr)),
    ("arshift", |args| shift(&args, |value, by| (value as i32).wrapping_shr(by) as u32)),
    ("rol", |args| shift(&args, u32::rotate_left)),
    ("ror", |args| shift(&args, u32::rotate_right)),
    ("tohex", to_hex),
];

fn fold(args: &Args<'_>, combine: fn(u32, u32) -> u32) -> Result<MultiValue> {
    signed((1..args.values.len()).try_fold(bits(args, 0)?, |sum, at| bits(args, at).map(|next| combine(sum, next)))?)
}

fn shift(args: &Args<'_>, apply: fn(u32, u32) -> u32) -> Result<MultiValue> {
    signed(apply(bits(args, 0)?, bits(args, 1)?))
}

/// `bit.tohex(value, digits)`. A negative number of digits requests upper case.
fn to_hex(args: Args<'_>) -> Result<MultiValue> {
    let value = bits(&args, 0)?;
    let digits = args.integer_or(1, 8)?;
    let text = if digits < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    one(string(args.lua, text.as_bytes().split_at(8 - digits.unsigned_abs().min(8) as usize).1)?)
}

/// Converts an argument to 32 bits. Adding 2⁵² + 2⁵¹ rounds the number and leaves it modulo 2³² in the lowest bits.
fn bits(args: &Args<'_>, at: usize) -> Result<u32> {
    Ok((args.number(at)? + 6_755_399_441_055_744.0).to_bits() as u32)
}

fn signed(bits: u32) -> Result<MultiValue> {
    one(Value::Number((bits as i32).into()))
}
