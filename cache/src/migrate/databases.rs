//! Decides which of Triune's databases gets the keys of each database of the source.

use std::collections::{BTreeMap, BTreeSet};

use super::{Error, Sink};
use crate::model::classes::{Class, Classes, DATABASES};

/// What to do with a destination that has keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Existing {
    /// End with [`Error::NotEmpty`].
    #[default]
    Refuse,
    /// Empty the database first.
    Replace,
    /// Overwrite keys of the same name and keep the others, as for the shards of a Redis Cluster.
    Merge,
}

#[derive(Clone)]
pub(super) struct Databases {
    /// If it is empty, each database keeps its number.
    pub(super) chosen: BTreeMap<u64, u8>,
    pub(super) existing: Existing,
    /// Triune's classes, and its databases that had keys at the start.
    pub(super) classes: Classes,
    pub(super) occupied: BTreeSet<u8>,
    /// The destinations so far.
    pub(super) opened: BTreeSet<u8>,
}

impl Databases {
    /// Opens all chosen destinations, so that [`Existing::Replace`] also empties those for which the source has no keys.
    pub(super) fn open_chosen(&mut self, sink: &mut dyn Sink) -> Result<(), Error> {
        let mut seen = BTreeSet::new();
        if let Some(wrong) = self.chosen.values().find(|database| **database >= DATABASES || !seen.insert(**database)) {
            return Err(Error::Destination(*wrong));
        }
        self.chosen.clone().into_keys().try_for_each(|source| self.open(source, sink).map(drop))
    }

    pub(super) fn includes(&self, source: u64) -> bool {
        self.chosen.is_empty() || self.chosen.contains_key(&source)
    }

    /// Returns the destination, or `None` if this database of the source is left out.
    pub(super) fn open(&mut self, source: u64, sink: &mut dyn Sink) -> Result<Option<u8>, Error> {
        let is_durable = |database: &u8| *database < DATABASES && self.classes.of(*database) == Class::Durable;
        let database = match self.chosen.get(&source) {
            Some(database) => *database,
            None if self.chosen.is_empty() => {
                source.try_into().ok().filter(is_durable).ok_or(Error::NotDurable(source))?
            }
            None => return Ok(None),
        };
        if self.opened.insert(database) && self.occupied.contains(&database) {
            match self.existing {
                Existing::Refuse => return Err(Error::NotEmpty(database)),
                Existing::Replace => sink.send(database, b"FLUSHDB", &[b"FLUSHDB"])?,
                Existing::Merge => {}
            }
        }
        Ok(Some(database))
    }
}
