//! Commands that treat a string as a number. They keep the key's expiry.
//!
//! Each function gets the arguments after the command's name. A missing key counts as 0.

use super::args::{exactly, int};
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::keyspace::View;
use crate::model::number::{Digits, Operand};

/// `INCR` and `DECR`, and the work of `INCRBY` and `DECRBY`.
pub(crate) fn step(cx: &mut Context, args: Args, increment: i64) -> Result {
    let [key] = exactly(args)?;
    let (text, deadline) = current(&mut cx.db, key)?;
    let sum = int(text)?.checked_add(increment).ok_or(Error::OVERFLOW)?;
    cx.db.set(key, &Digits::new(sum), deadline);
    cx.out.int(sum);
    Ok(())
}

pub(crate) fn incrby(cx: &mut Context, args: Args) -> Result {
    let [key, increment] = exactly(args)?;
    step(cx, &[key], int(increment)?)
}

pub(crate) fn decrby(cx: &mut Context, args: Args) -> Result {
    let [key, decrement] = exactly(args)?;
    step(cx, &[key], int(decrement)?.checked_neg().ok_or(Error::new("ERR decrement would overflow"))?)
}

pub(crate) fn incrbyfloat(cx: &mut Context, args: Args) -> Result {
    let [key, increment] = exactly(args)?;
    let (text, deadline) = current(&mut cx.db, key)?;
    let (value, increment) = Operand::parse(text).zip(Operand::parse(increment)).ok_or(Error::NOT_FLOAT)?;
    let sum = value.add(increment).ok_or(Error::NOT_FINITE)?;
    cx.db.set(key, sum.as_bytes(), deadline);
    cx.out.bulk(sum.as_bytes());
    Ok(())
}

/// Returns the key's string and its deadline.
fn current<'a>(db: &'a mut View, key: &[u8]) -> Result<(&'a [u8], Option<u64>)> {
    db.entry(key).map_or(Ok((b"0", None)), |entry| Ok((entry.string()?, entry.deadline())))
}
