//! HyperLogLog (Flajolet et al., 2007): counts distinct elements in 12 KiB, with a standard error of 0.81 %.
//!
//! An element's hash selects one of the registers, and the position of its next set bit is its rank. Each register
//! keeps the highest rank that it has seen, and the count is estimated from those.
//!
//! A counter is a string in Redis' format, so `GET` and `SET` move it between the two servers:
//!
//! | bytes | contents |
//! |---|---|
//! | 0 to 3 | `HYLL` |
//! | 4 | 0 for dense, 1 for sparse |
//! | 8 to 15 | a cached count. It is never used here, and its highest bit tells Redis that it is stale |
//! | dense | 16,384 registers of 6 bits, lowest bit first |
//! | sparse | runs: `00llllll` and `01llllll llllllll` are l + 1 zeros, `1vvvvvll` is l + 1 times the value v + 1 |

#![expect(clippy::indexing_slicing, reason = "an index has 14 bits, a value has 6, and dense strings are validated")]

use super::args::leading;
use super::common::limit_repeats;
use super::{Args, Context};
use crate::model::error::{Error, Result};
use crate::model::keyspace::{Entry, View};
use crate::model::resp::Writer;

/// An index, and the highest rank of an element that was hashed to it.
type Register = (usize, u8);

enum Counter<'a> {
    Dense(&'a [u8]),
    /// The registers that are not 0, in order.
    Sparse(Vec<Register>),
}

pub(crate) fn pfadd(cx: &mut Context, args: Args) -> Result {
    let ([key], elements) = leading(args)?;
    let string = cx.db.string(key)?;
    let counter = Counter::parse(string)?;
    let hashed = elements.0.iter().map(|element| register_of(element));
    let mut raised: Vec<_> = hashed.filter(|(index, rank)| *rank > counter.get(*index)).collect();
    let changes = string.is_none() || !raised.is_empty();
    cx.out.int(changes.into());
    if !changes {
        return Ok(());
    }

    // A sparse counter is encoded again whole. Keep the highest rank of each register.
    if let Counter::Sparse(old) = &counter {
        raised.extend(old);
    }
    raised.sort_by_key(|&(index, rank)| (index, std::cmp::Reverse(rank)));
    raised.dedup_by_key(|(index, _)| *index);
    if let Counter::Dense(body) = counter {
        // The length stays, and a write in place saves only the parts that differ.
        let string = encode_dense(body, &raised);
        cx.db.write_at(key, 0, &string);
    } else {
        store(&mut cx.db, key, &encode(&raised));
    }
    Ok(())
}

pub(crate) fn pfcount(cx: &mut Context, keys: Args) -> Result {
    cx.out.int(estimate(&union(&mut cx.db, keys)?));
    Ok(())
}

pub(crate) fn pfmerge(cx: &mut Context, keys: Args) -> Result {
    let ([destination], _) = leading(keys)?;
    let registers: Vec<_> = union(&mut cx.db, keys)?.into_iter().enumerate().filter(|(_, rank)| *rank > 0).collect();
    store(&mut cx.db, destination, &encode(&registers));
    cx.reply(Writer::ok)
}

impl<'a> Counter<'a> {
    fn parse(string: Option<&'a [u8]>) -> Result<Self> {
        let Some(string) = string else { return Ok(Self::Sparse(Vec::new())) };
        match string.split_at_checked(HEADER_BYTES).filter(|_| string.starts_with(b"HYLL")) {
            Some((header, body)) if header[4] == 0 && body.len() == DENSE_BYTES => Ok(Self::Dense(body)),
            Some((header, body)) if header[4] == 1 => decode_sparse(body).map(Self::Sparse).ok_or(CORRUPT),
            _ => Err(Error::new("WRONGTYPE Key is not a valid HyperLogLog string value.")),
        }
    }

    fn get(&self, index: usize) -> u8 {
        match self {
            Self::Dense(body) => (dense_group(body, index) >> (index % 4 * 6)) as u8 & 63,
            Self::Sparse(list) => list.binary_search_by_key(&index, |(index, _)| *index).map_or(0, |at| list[at].1),
        }
    }
}

/// Returns the highest rank of each register among these counters.
fn union(db: &mut View, keys: Args) -> Result<Vec<u8>> {
    let mut ranks = vec![0; REGISTERS];
    for key in limit_repeats(keys)? {
        let mut raise = |(index, rank): Register| ranks[index] = rank.max(ranks[index]);
        match Counter::parse(db.string(key)?)? {
            Counter::Sparse(list) => {
                for register in list {
                    raise(register);
                }
            }
            dense => {
                for index in 0..REGISTERS {
                    raise((index, dense.get(index)));
                }
            }
        }
    }
    Ok(ranks)
}

/// Stores a counter, and keeps the key's expiry.
fn store(db: &mut View, key: &[u8], string: &[u8]) {
    db.set(key, string, db.peek(key).and_then(Entry::deadline));
}

fn encode(registers: &[Register]) -> Vec<u8> {
    encode_sparse(registers).unwrap_or_else(|| encode_dense(&[0; DENSE_BYTES], registers))
}

/// Returns a dense string in which `registers` replace those of `body`.
fn encode_dense(body: &[u8], registers: &[Register]) -> Vec<u8> {
    let mut string = [&header(0), body].concat();
    let body = &mut string[HEADER_BYTES..];
    for &(index, rank) in registers {
        let shift = index % 4 * 6;
        let group = dense_group(body, index) & !(63 << shift) | u32::from(rank) << shift;
        body[index / 4 * 3..][..3].copy_from_slice(&group.to_le_bytes()[..3]);
    }
    string
}

/// Returns the three bytes that contain this register and three others.
fn dense_group(body: &[u8], index: usize) -> u32 {
    let [low, middle, high] = body.as_chunks().0[index / 4];
    u32::from_le_bytes([low, middle, high, 0])
}

/// Returns `None` if a rank or the whole string is too large for the sparse form.
fn encode_sparse(registers: &[Register]) -> Option<Vec<u8>> {
    let push_zeros = |string: &mut Vec<u8>, count: usize| match count {
        0 => {}
        1..=64 => string.push(count as u8 - 1),
        _ => string.extend((0x4000 | (count as u16 - 1)).to_be_bytes()),
    };
    let mut string = header(1).to_vec();
    let mut next = 0;
    for run in registers.chunk_by(|a, b| (a.0 + 1, a.1) == *b).flat_map(|run| run.chunks(4)) {
        let (index, rank @ 1..=32) = run[0] else { return None };
        push_zeros(&mut string, index - next);
        string.push(0x80 | (rank - 1) << 2 | (run.len() as u8 - 1));
        next = index + run.len();
    }
    push_zeros(&mut string, REGISTERS - next);
    (string.len() <= SPARSE_BYTES_MAX).then_some(string)
}

/// Returns `None` unless the runs cover exactly all registers.
fn decode_sparse(mut body: &[u8]) -> Option<Vec<Register>> {
    let mut registers = Vec::new();
    let mut next = 0;
    while next < REGISTERS {
        next += match *body.split_off_first()? {
            code @ ..0x40 => usize::from(code) + 1,
            code @ 0x40..0x80 => usize::from(u16::from_be_bytes([code & 0x3f, *body.split_off_first()?])) + 1,
            code => {
                let len = usize::from(code & 3) + 1;
                registers.extend((next..next + len).map(|index| (index, (code >> 2 & 31) + 1)));
                len
            }
        };
    }
    (next == REGISTERS && body.is_empty()).then_some(registers)
}

fn header(encoding: u8) -> [u8; HEADER_BYTES] {
    [b'H', b'Y', b'L', b'L', encoding, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x80]
}

fn register_of(element: &[u8]) -> Register {
    let hash = murmur64a(element);
    (hash as usize % REGISTERS, ((hash / REGISTERS as u64) | (1 << RANK_BITS)).trailing_zeros() as u8 + 1)
}

/// Appleby's MurmurHash64A, with the seed that Redis uses.
fn murmur64a(bytes: &[u8]) -> u64 {
    let multiply = |value: u64| value.wrapping_mul(0xc6a4a7935bd1e995);
    let fold = |value: u64| value ^ value >> 47;
    let (words, tail) = bytes.as_chunks();
    let mut hash = 0xadc83b19 ^ multiply(bytes.len() as u64);
    for word in words {
        hash = multiply(hash ^ multiply(fold(multiply(u64::from_le_bytes(*word)))));
    }
    if !tail.is_empty() {
        hash = multiply(hash ^ tail.iter().rfold(0, |word, &byte| word << 8 | u64::from(byte)));
    }
    fold(multiply(fold(hash)))
}

/// The improved raw estimator of Ertl, "New cardinality estimation algorithms for HyperLogLog sketches", 2017.
fn estimate(ranks: &[u8]) -> i64 {
    let m = REGISTERS as f64;
    let mut counts = [0u32; 64];
    for rank in ranks.iter() {
        counts[usize::from(*rank)] += 1;
    }
    let counts = counts.map(f64::from);
    let z = counts[1..=RANK_BITS].iter().rfold(m * tau(1.0 - counts[RANK_BITS + 1] / m), |z, count| (z + count) / 2.0);
    (m * m / (2.0 * std::f64::consts::LN_2) / (z + m * sigma(counts[0] / m))).round() as i64
}

/// Corrects for registers that are still 0. With 64 terms, an empty counter rounds to 0.
fn sigma(x: f64) -> f64 {
    let terms = std::iter::successors(Some((x * x, 1.0)), |(power, weight)| Some((power * power, weight * 2.0)));
    terms.take(64).fold(x, |sum, (power, weight)| sum + power * weight)
}

/// Corrects for registers that are saturated.
fn tau(x: f64) -> f64 {
    let terms = std::iter::successors(Some((x.sqrt(), 0.5)), |(root, weight)| Some((root.sqrt(), weight / 2.0)));
    terms.take(64).fold(1.0 - x, |sum, (root, weight)| sum - (1.0 - root) * (1.0 - root) * weight) / 3.0
}

const REGISTERS: usize = 1 << 14;
const RANK_BITS: usize = 50;
const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = REGISTERS * 6 / 8;
/// Redis' default `hll-sparse-max-bytes`.
const SPARSE_BYTES_MAX: usize = 3000;
const CORRUPT: Error = Error::new("INVALIDOBJ Corrupted HLL object detected");
