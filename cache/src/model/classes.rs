//! Which databases are durable, and the two that clients cannot see.
//!
//! Each of the 16 databases has a [`Class`]: its keys are either replicated through the log or only in the memory of
//! one member. Two more durable databases keep Redis' functions, and the outcome of each connection's last script.

use std::fmt;
use std::str::FromStr;

/// Databases are numbered from 0 to 15.
pub const DATABASES: u8 = 16;
/// The hidden database with the functions.
pub(crate) const CATALOG_DB: u8 = DATABASES;
/// The key in [`CATALOG_DB`] that holds the function libraries.
pub(crate) const CATALOG_KEY: &[u8] = b"functions";
/// The hidden database with the outcome of each connection's last script.
pub(crate) const RECEIPTS_DB: u8 = DATABASES + 1;
/// The clients' databases and the two above.
pub(crate) const TABLES: u8 = DATABASES + 2;

/// How a database keeps its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// In the memory of one member, and lost if it fails.
    Memory,
    /// Replicated through the log.
    Durable,
}

/// The class of every database. As text it is the list of the memory databases, such as `1,8-15` or `none`.
///
/// By default, and wherever a message does not state the classes, 0 to 7 are memory databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Classes {
    /// One bit for each database, set if it is a memory database.
    memory: u16,
}

impl Classes {
    /// The split of a new cluster that names no memory database.
    pub const ALL_DURABLE: Self = Self { memory: 0 };

    /// Returns the class of a database. Numbers above 15 count as durable.
    #[inline]
    pub fn of(self, db: u8) -> Class {
        if db < DATABASES && self.memory >> db & 1 == 1 { Class::Memory } else { Class::Durable }
    }

    /// Iterates over the databases of one class, in ascending order.
    pub(crate) fn databases(self, class: Class) -> impl Iterator<Item = u8> {
        (0..DATABASES).filter(move |db| self.of(*db) == class)
    }

    /// Whether any database has this class.
    pub fn has(self, class: Class) -> bool {
        self.databases(class).next().is_some()
    }

    /// Returns `wanted`, except that the databases with keys keep their class.
    pub(crate) fn changed_to(self, wanted: Self, has_keys: impl Fn(u8) -> bool) -> Self {
        let kept = (0..DATABASES).filter(|db| has_keys(*db)).fold(0, |bits, db| bits | 1 << db);
        Self { memory: self.memory & kept | wanted.memory & !kept }
    }

    /// Reads the classes from a field of a logged message. [`Self::to_field`] writes it.
    pub(crate) fn from_field(field: Option<u32>) -> Self {
        field.map_or_else(Self::default, |bits| Self { memory: bits as u16 })
    }

    pub(crate) fn to_field(self) -> Option<u32> {
        Some(self.memory.into())
    }
}

impl Default for Classes {
    fn default() -> Self {
        Self { memory: 0xff }
    }
}

impl FromStr for Classes {
    /// Describes what was expected.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut classes = Self::ALL_DURABLE;
        if text == "none" {
            return Ok(classes);
        }
        for range in text.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            match (first.parse::<u8>(), last.parse()) {
                (Ok(first), Ok(last @ ..DATABASES)) if first <= last => {
                    for db in first..=last {
                        classes.memory |= 1 << db;
                    }
                }
                _ => return Err("databases from 0 to 15, such as 8-15 or 1,4-7, or none"),
            }
        }
        Ok(classes)
    }
}

impl fmt::Display for Classes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let databases: Vec<_> = self.databases(Class::Memory).collect();
        let ranges = databases.chunk_by(|db, next| db + 1 == *next).map(|range| match range {
            [first, .., last] => format!("{first}-{last}"),
            one => one.iter().map(u8::to_string).collect(),
        });
        f.write_str(&if databases.is_empty() { "none".into() } else { ranges.collect::<Vec<_>>().join(",") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_databases_is_printed_as_it_is_written() {
        for text in ["none", "0", "8-15", "1,4-7,15", "0-15"] {
            assert_eq!(text.parse::<Classes>().unwrap().to_string(), text);
        }
        assert!(["", "16", "3-2", "8-", "1,,2", "none,1"].iter().all(|text| text.parse::<Classes>().is_err()));
    }
}
