//! Hash templates, with which Redis 8.10 stores the field names of similar hashes only once.
//!
//! A file lists its templates first, and a hash refers to one by its ID. A `DUMP` has the names in the value instead.
//! Either way, the reader passes on a plain hash.

use std::io::{self, BufRead};

use super::{FileReader, Payload, invalid};
use crate::model::rdb::packed::{Packed, Packing};
use crate::model::rdb::values::tag::HASH;
use crate::model::rdb::{Decoded, Encoder, REDIS_7_0};

type Strings = Vec<Vec<u8>>;

impl<R: BufRead> FileReader<R> {
    /// Reads the record of a template.
    pub(super) fn template(&mut self) -> io::Result<()> {
        let id = self.length()?;
        let count = self.length()?;
        let names = self.texts(count)?;
        self.templates.insert(id, names);
        Ok(())
    }

    /// Reads a value of one of the types from [`FIRST_TYPE`] to [`LAST_TYPE`].
    pub(super) fn templated_hash(&mut self, tag: u8) -> io::Result<Payload> {
        let (names, values) = match tag {
            NAMES_AND_LISTPACK => (self.names()?, self.id_and_values()?.1),
            ID_IN_LISTPACK => {
                let (id, values) = self.id_and_values()?;
                (self.names_of(id)?, values)
            }
            _ => {
                let names = match tag {
                    NAMES_AND_STRINGS => self.names()?,
                    _ => self.length().and_then(|id| self.names_of(id))?,
                };
                let values = self.texts(names.len() as u64)?;
                (names, values)
            }
        };
        if names.len() != values.len() {
            return Err(malformed());
        }

        let mut hash = Encoder::default();
        hash.byte(HASH);
        hash.length(names.len() as u64);
        for (name, value) in names.iter().zip(&values) {
            hash.string(name);
            hash.string(value);
        }
        Ok(Payload { version: REDIS_7_0, plain_bytes: hash.bytes.len(), body: hash.bytes })
    }

    /// Reads the names that a value has itself: 0 and a listpack, or 1 and a count of strings.
    fn names(&mut self) -> io::Result<Strings> {
        match self.length()? {
            0 => self.listpack(),
            1 => self.length().and_then(|count| self.texts(count)),
            _ => Err(malformed()),
        }
    }

    fn names_of(&self, id: u64) -> io::Result<Strings> {
        self.templates.get(&id).cloned().ok_or_else(malformed)
    }

    /// Reads a listpack whose first element is the ID of a template.
    fn id_and_values(&mut self) -> io::Result<(u64, Strings)> {
        let mut elements = self.listpack()?.into_iter();
        let id = elements.next().and_then(|id| crate::parse_int(&id)).ok_or_else(malformed)?;
        Ok((id.cast_unsigned(), elements.collect()))
    }

    fn listpack(&mut self) -> io::Result<Strings> {
        elements(&self.text()?).map_err(|_| malformed())
    }

    fn texts(&mut self, count: u64) -> io::Result<Strings> {
        (0..count).map(|_| self.text()).collect()
    }
}

fn elements(listpack: &[u8]) -> Decoded<Strings> {
    let mut packed = Packed::open(listpack, Packing::ListpackOfRedis88)?;
    let mut elements = Vec::new();
    while !packed.is_empty() {
        elements.push(packed.string()?.into_owned());
    }
    Ok(elements)
}

fn malformed() -> io::Error {
    invalid("the hash does not match its template")
}

pub(super) const FIRST_TYPE: u8 = NAMES_AND_LISTPACK;
pub(super) const LAST_TYPE: u8 = ID_AND_STRINGS;

const NAMES_AND_LISTPACK: u8 = 29;
const ID_IN_LISTPACK: u8 = 30;
const NAMES_AND_STRINGS: u8 = 31;
const ID_AND_STRINGS: u8 = 32;
