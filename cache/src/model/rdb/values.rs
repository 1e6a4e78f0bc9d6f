//! Values in a payload: a byte for the type, then the body. `DUMP` encodes them, and `RESTORE` and imports decode them.
//!
//! The encoder uses the plain form of each type, which Redis converts while it loads. The decoder also reads the
//! compact forms (`packed.rs`), and checks the [`Limits`] after every element.

use self::tag::*;
use super::packed::{Packed, Packing};
use super::{Decoded, Decoder, Encoder, Malformed, REDIS_7_0, VALKEY_9, narrow, require};
use crate::model::hash::Hasher;
use crate::model::keyspace::{Entry, Keyspace};
use crate::model::number::parse_lenient_float;
use crate::model::value::{Collection, Edit, Element, Hash, Side, Value, Variant};

/// The most that a payload may expand to. Compression and shared field names let a short one describe a huge value.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// For all compressed strings together, and for each entry of a stream.
    pub(crate) string_bytes: usize,
    /// For a collection, as [`Collection::expanded_bytes`] counts it.
    pub(crate) value_bytes: usize,
}

/// The keyspace that a value is decoded for.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    /// Converts a wall-clock time in the payload to a deadline.
    pub(crate) clocks: &'a Keyspace,
    pub(crate) hasher: Hasher,
    pub(crate) limits: Limits,
    /// How listpacks are read.
    pub(crate) listpacks: Packing,
}

impl Encoder {
    /// Writes a value. Like Redis, it includes fields that have expired but are not removed yet.
    pub(crate) fn value(&mut self, entry: &Entry, clocks: &Keyspace) {
        match entry.value() {
            None | Some(Value::String(_)) => {
                self.byte(STRING);
                self.string(entry.string().unwrap_or_default());
            }
            Some(Value::List(list)) => {
                self.begin(LIST, list);
                for element in list.range(0..list.len()) {
                    self.string(element);
                }
            }
            Some(Value::Set(set)) => {
                self.begin(SET, set);
                for member in set.iter() {
                    self.string(member);
                }
            }
            Some(Value::Hash(hash)) if hash.first_deadlines() != [None; 2] => self.expiring_hash(hash, clocks),
            Some(Value::Hash(hash)) => {
                self.begin(HASH, hash);
                for field in hash.ordered() {
                    self.string(field.name());
                    self.string(field.value());
                }
            }
            Some(Value::SortedSet(set)) => {
                self.begin(ZSET, set);
                for member in set.iter().rev() {
                    self.string(member.name());
                    self.bytes.extend(member.score.to_le_bytes());
                }
            }
            Some(Value::Stream(stream)) => {
                self.byte(STREAM);
                self.stream(stream, clocks);
            }
        }
    }

    /// Writes a hash with deadlines. Each is 1 more than its distance from the earliest, and 0 represents none.
    fn expiring_hash(&mut self, hash: &Hash, clocks: &Keyspace) {
        let base_ms = hash.first_deadlines().into_iter().flatten().map(|at| clocks.wall_time_ms(at)).min().unwrap_or(0);
        self.has_field_deadlines = true;
        self.byte(EXPIRING_HASH);
        self.bytes.extend(base_ms.to_le_bytes());
        self.length(hash.len() as u64);
        for field in hash.ordered() {
            self.length(field.deadline().map_or(0, |at| clocks.wall_time_ms(at) - base_ms + 1));
            self.string(field.name());
            self.string(field.value());
        }
    }

    fn begin(&mut self, tag: u8, collection: &dyn Collection) {
        self.byte(tag);
        self.length(collection.len() as u64);
    }
}

impl Decoder<'_> {
    /// Reads any value that Redis 4.0 to 8.8 or Valkey 9 writes, except arrays and those of modules.
    pub(crate) fn value(mut self, target: Target<'_>) -> Decoded<Value> {
        self.capacity = target.limits.string_bytes;
        let tag = self.byte()?;
        // A payload must not have a type that is newer than its version.
        let last_tag = match self.version {
            ..=REDIS_7_0 => STREAM,
            VALKEY_9 => VALKEY_EXPIRING_HASH,
            _ => STREAM_WITH_NACKS,
        };
        require(tag <= last_tag)?;
        let (type_name, packing) = match tag {
            STRING => return Ok(Value::String(self.string()?.into_owned().into())),
            OLD_STREAM | STREAM | STREAM_WITH_ACTIVITY | STREAM_WITH_PRODUCERS | STREAM_WITH_NACKS => {
                return self.stream(tag, target).map(Box::new).map(Value::Stream);
            }
            VALKEY_EXPIRING_HASH if self.version == VALKEY_9 => return self.expiring_hash(tag, target),
            EXPIRING_HASH | EXPIRING_HASH_LISTPACK => return self.expiring_hash(tag, target),
            SET_LISTPACK => ("set", Some(target.listpacks)),
            LIST => ("list", None),
            SET => ("set", None),
            HASH => ("hash", None),
            ZSET => ("zset", None),
            SET_INTEGERS => ("set", Some(Packing::Integers)),
            ZSET_ZIPLIST => ("zset", Some(Packing::Ziplist)),
            HASH_ZIPLIST => ("hash", Some(Packing::Ziplist)),
            LIST_ZIPLISTS => ("list", Some(Packing::Ziplist)),
            HASH_LISTPACK => ("hash", Some(target.listpacks)),
            ZSET_LISTPACK => ("zset", Some(target.listpacks)),
            LIST_LISTPACKS => ("list", Some(target.listpacks)),
            _ => return Err(Malformed),
        };
        // A plain collection is a count of elements, and a packed list a count of nodes. Any other is one packed
        // string.
        let parts = if packing.is_none() || type_name == "list" { self.length()? } else { 1 };
        let mut value = Value::empty_collection(type_name).ok_or(Malformed)?;
        for _ in 0..parts {
            let is_plain = tag == LIST_LISTPACKS && self.length()? == PLAIN_NODE;
            match packing.filter(|_| !is_plain) {
                Some(packing) => unpack(&mut value, Packed::open(&self.string()?, packing)?, target)?,
                None => {
                    let name = self.string()?;
                    let text = if tag == HASH { self.string()? } else { Vec::new().into() };
                    let score = if tag == ZSET { f64::from_le_bytes(self.array()?) } else { 0.0 };
                    add(&mut value, &name, &text, score, target)?;
                }
            }
        }
        require(len(&value) > 0)?;
        Ok(value)
    }

    /// Reads a hash whose fields can have deadlines, which are wall-clock times. Fields that have expired are kept. The
    /// keyspace hides them, and removes them later.
    fn expiring_hash(&mut self, tag: u8, Target { clocks, hasher, limits, listpacks }: Target<'_>) -> Decoded<Value> {
        let mut value = Hash::empty();
        let hash = &mut Edit::unrecorded(Hash::of_mut(&mut value).ok_or(Malformed)?, hasher);
        let mut add = |name: &[u8], text: &[u8], wall_time_ms: Option<i64>| {
            let deadline = wall_time_ms.map(|ms| clocks.absolute(ms.max(0).cast_unsigned()));
            require(name.len() + text.len() <= limits.string_bytes)?;
            let is_new = hash.insert(name, text, deadline);
            require(is_new && hash.expanded_bytes() <= limits.value_bytes)
        };
        if tag == VALKEY_EXPIRING_HASH {
            for _ in 0..self.length()? {
                add(&self.string()?, &self.string()?, Some(i64::from_le_bytes(self.array()?)).filter(|ms| *ms != -1))?;
            }
        } else if tag == EXPIRING_HASH {
            let base_ms = u64::from_le_bytes(self.array()?);
            for _ in 0..self.length()? {
                let wall_time_ms = match self.length()? {
                    0 => None,
                    after => Some(narrow(base_ms.checked_add(after - 1).ok_or(Malformed)?)?),
                };
                add(&self.string()?, &self.string()?, wall_time_ms)?;
            }
        } else {
            // The first number should be the earliest deadline, but Redis 8.8 does not keep it up to date.
            self.array::<8>()?;
            let bytes = self.string()?;
            let mut packed = Packed::open(&bytes, listpacks)?;
            while !packed.is_empty() {
                add(&packed.string()?, &packed.string()?, Some(packed.int()?).filter(|ms| *ms != 0))?;
            }
        }
        require(len(&value) > 0)?;
        Ok(value)
    }
}

/// Adds all elements of a packed array to the collection.
fn unpack(value: &mut Value, mut packed: Packed<'_>, target: Target<'_>) -> Decoded {
    while !packed.is_empty() {
        let name = packed.string()?;
        match value {
            Value::Hash(_) => add(value, &name, &packed.string()?, 0.0, target)?,
            Value::SortedSet(_) => {
                add(value, &name, b"", parse_lenient_float(&packed.string()?).ok_or(Malformed)?, target)?
            }
            _ => add(value, &name, b"", 0.0, target)?,
        }
    }
    Ok(())
}

/// Adds one element. Only a hash uses `text`, and only a sorted set `score`. Fails for a repeated name.
fn add(value: &mut Value, name: &[u8], text: &[u8], score: f64, Target { hasher, limits, .. }: Target<'_>) -> Decoded {
    let before = len(value);
    match value {
        Value::List(list) => Edit::unrecorded(list, hasher).push(Side::Right, name),
        Value::Set(set) => {
            Edit::unrecorded(set, hasher).insert(name);
        }
        Value::Hash(hash) => {
            Edit::unrecorded(hash, hasher).insert(name, text, None);
        }
        Value::SortedSet(set) if !score.is_nan() => Edit::unrecorded(set, hasher).insert(name, score),
        _ => {}
    }
    let fits = name.len() + text.len() <= limits.string_bytes && value.expanded_bytes() <= limits.value_bytes;
    require(fits && len(value) > before)
}

fn len(value: &Value) -> usize {
    value.collection().map_or(0, Collection::len)
}

/// The types of values.
pub(super) mod tag {
    pub(in crate::model::rdb) const STRING: u8 = 0;
    pub(in crate::model::rdb) const LIST: u8 = 1;
    pub(in crate::model::rdb) const SET: u8 = 2;
    pub(in crate::model::rdb) const HASH: u8 = 4;
    pub(in crate::model::rdb) const ZSET: u8 = 5;
    pub(in crate::model::rdb) const SET_INTEGERS: u8 = 11;
    pub(in crate::model::rdb) const ZSET_ZIPLIST: u8 = 12;
    pub(in crate::model::rdb) const HASH_ZIPLIST: u8 = 13;
    pub(in crate::model::rdb) const LIST_ZIPLISTS: u8 = 14;
    pub(in crate::model::rdb) const OLD_STREAM: u8 = 15;
    pub(in crate::model::rdb) const HASH_LISTPACK: u8 = 16;
    pub(in crate::model::rdb) const ZSET_LISTPACK: u8 = 17;
    pub(in crate::model::rdb) const LIST_LISTPACKS: u8 = 18;
    pub(in crate::model::rdb) const STREAM: u8 = 19;
    pub(in crate::model::rdb) const SET_LISTPACK: u8 = 20;
    pub(in crate::model::rdb) const STREAM_WITH_ACTIVITY: u8 = 21;
    pub(in crate::model::rdb) const VALKEY_EXPIRING_HASH: u8 = 22;
    pub(in crate::model::rdb) const EXPIRING_HASH: u8 = 24;
    pub(in crate::model::rdb) const EXPIRING_HASH_LISTPACK: u8 = 25;
    pub(in crate::model::rdb) const STREAM_WITH_PRODUCERS: u8 = 26;
    pub(in crate::model::rdb) const STREAM_WITH_NACKS: u8 = 27;
}

/// A node of a list that is one large element instead of a listpack.
const PLAIN_NODE: u64 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(rest: &[u8], string_bytes: usize, value_bytes: usize) -> Decoded<Value> {
        let limits = Limits { string_bytes, value_bytes };
        Decoder { rest, capacity: 0, version: REDIS_7_0 }.value(Target {
            clocks: &Keyspace::new(1),
            hasher: Hasher(1),
            limits,
            listpacks: Packing::Listpack,
        })
    }

    #[test]
    fn a_value_beyond_a_limit_is_rejected() {
        let list_of_20_bytes = b"\x01\x01\xc3\x05\x14\0a\xe0\x0a\0";
        assert!(decode(list_of_20_bytes, 20, 1000).is_ok());
        assert!(decode(list_of_20_bytes, 19, 1000).is_err());
        assert!(decode(list_of_20_bytes, 20, 19).is_err());
    }

    #[test]
    fn a_ziplist_of_redis_6_is_read() {
        let body = b"\x0d\x13\x13\0\0\0\x0d\0\0\0\x02\0\0\x01a\x03\xf0\0\0\xff\xff";
        let Ok(Value::Hash(hash)) = decode(body, 1000, 1000) else { panic!("not a hash") };
        assert_eq!(hash.get(b"a"), Some(b"-65536".as_slice()));
    }
}
