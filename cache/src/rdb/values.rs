//! Values in a payload. The encoder uses the plain form of each type, which Redis converts while it loads.

use super::packed::{Packed, Packing};
use super::{Decoder, Encoder};
use crate::hash::Hasher;
use crate::keyspace::Entry;
use crate::number::parse_lenient_float;
use crate::table::Item;
use crate::value::{Collection, Edit, Side, Value};

/// Compression and shared field names let a short payload describe a huge value.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// For all compressed strings together, and for each entry of a stream.
    pub(crate) string_bytes: usize,
    /// For a collection, as `maxmemory` counts it.
    pub(crate) value_bytes: usize,
}

impl Encoder {
    pub(crate) fn value(&mut self, entry: &Entry) {
        match entry.value() {
            None | Some(Value::String(_)) => {
                self.byte(STRING);
                self.string(entry.string().unwrap_or_default());
            }
            Some(Value::List(list)) => {
                self.begin(LIST, list);
                list.range(0..list.len()).for_each(|element| self.string(element));
            }
            Some(Value::Set(set)) => {
                self.begin(SET, set);
                set.iter().for_each(|member| self.string(member));
            }
            Some(Value::Hash(hash)) => {
                self.begin(HASH, hash);
                hash.ordered()
                    .iter()
                    .flat_map(|field| [field.name(), field.value()])
                    .for_each(|part| self.string(part));
            }
            Some(Value::SortedSet(set)) => {
                self.begin(ZSET, set);
                for member in set.iter().rev() {
                    self.string(member.name());
                    self.0.extend(member.score.to_le_bytes());
                }
            }
            Some(Value::Stream(stream)) => {
                self.byte(STREAM);
                self.stream(stream);
            }
        }
    }

    fn begin(&mut self, tag: u8, collection: &dyn Collection) {
        self.byte(tag);
        self.length(collection.len() as u64);
    }
}

impl Decoder<'_> {
    /// Reads any value that Redis 4.0 to 7.0 writes, except those of modules.
    pub(crate) fn value(mut self, hasher: Hasher, limits: Limits) -> Option<Value> {
        self.room = limits.string_bytes;
        let tag = self.byte()?;
        let (type_name, packing) = match tag {
            STRING => return Some(Value::String(self.string()?.into_owned())),
            STREAM | OLD_STREAM => return self.stream(tag == STREAM, limits).map(Value::Stream),
            LIST => ("list", None),
            SET => ("set", None),
            HASH => ("hash", None),
            ZSET => ("zset", None),
            SET_INTEGERS => ("set", Some(Packing::Integers)),
            ZSET_ZIPLIST => ("zset", Some(Packing::Ziplist)),
            HASH_ZIPLIST => ("hash", Some(Packing::Ziplist)),
            LIST_ZIPLISTS => ("list", Some(Packing::Ziplist)),
            HASH_LISTPACK => ("hash", Some(Packing::Listpack)),
            ZSET_LISTPACK => ("zset", Some(Packing::Listpack)),
            LIST_LISTPACKS => ("list", Some(Packing::Listpack)),
            _ => return None,
        };
        let mut value = Value::empty_collection(type_name, hasher)?;
        for _ in 0..if packing.is_none() || type_name == "list" { self.length()? } else { 1 } {
            let is_plain = tag == LIST_LISTPACKS && self.length()? == PLAIN_NODE;
            match packing.filter(|_| !is_plain) {
                Some(packing) => unpack(&mut value, Packed::open(&self.string()?, packing)?, limits)?,
                None => {
                    let name = self.string()?;
                    let text = if tag == HASH { self.string()? } else { Vec::new().into() };
                    let score = if tag == ZSET { f64::from_le_bytes(self.array()?) } else { 0.0 };
                    add(&mut value, &name, &text, score, limits)?;
                }
            }
        }
        (value.collection()?.len() > 0).then_some(value)
    }
}

fn unpack(value: &mut Value, mut packed: Packed<'_>, limits: Limits) -> Option<()> {
    while !packed.is_empty() {
        let name = packed.string()?;
        match value {
            Value::Hash(_) => add(value, &name, &packed.string()?, 0.0, limits)?,
            Value::SortedSet(_) => add(value, &name, b"", parse_lenient_float(&packed.string()?)?, limits)?,
            _ => add(value, &name, b"", 0.0, limits)?,
        }
    }
    Some(())
}

/// Only a hash uses `text`, and only a sorted set `score`. Fails for a repeated name.
fn add(value: &mut Value, name: &[u8], text: &[u8], score: f64, limits: Limits) -> Option<()> {
    let before = value.collection()?.len();
    match value {
        Value::List(list) => Edit::new(list, false).push(Side::Right, name),
        Value::Set(set) => _ = Edit::new(set, false).insert(name),
        Value::Hash(hash) => _ = Edit::new(hash, false).insert(name, text),
        Value::SortedSet(set) if !score.is_nan() => Edit::new(set, false).insert(name, score),
        _ => {}
    }
    let fits = name.len() + text.len() <= limits.string_bytes && value.bytes() <= limits.value_bytes;
    (fits && value.collection()?.len() > before).then_some(())
}

const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const HASH: u8 = 4;
const ZSET: u8 = 5;
const SET_INTEGERS: u8 = 11;
const ZSET_ZIPLIST: u8 = 12;
const HASH_ZIPLIST: u8 = 13;
const LIST_ZIPLISTS: u8 = 14;
const OLD_STREAM: u8 = 15;
const HASH_LISTPACK: u8 = 16;
const ZSET_LISTPACK: u8 = 17;
const LIST_LISTPACKS: u8 = 18;
const STREAM: u8 = 19;
/// A node of a list that is one large element instead of a listpack.
const PLAIN_NODE: u64 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(rest: &[u8], string_bytes: usize, value_bytes: usize) -> Option<Value> {
        Decoder { rest, room: 0 }.value(Hasher(1), Limits { string_bytes, value_bytes })
    }

    #[test]
    fn a_value_beyond_a_limit_is_refused() {
        let list_of_20_bytes = b"\x01\x01\xc3\x05\x14\0a\xe0\x0a\0";
        assert!(decode(list_of_20_bytes, 20, 1000).is_some());
        assert!(decode(list_of_20_bytes, 19, 1000).is_none());
        assert!(decode(list_of_20_bytes, 20, 19).is_none());
    }

    #[test]
    fn a_ziplist_of_redis_6_is_read() {
        let body = b"\x0d\x13\x13\0\0\0\x0d\0\0\0\x02\0\0\x01a\x03\xf0\0\0\xff\xff";
        let Some(Value::Hash(hash)) = decode(body, 1000, 1000) else { panic!("not a hash") };
        assert_eq!(hash.get(b"a"), Some(b"-65536".as_slice()));
    }
}
