//! Maps the source's databases to Triune's.
//!
//! A destination is opened when it is first used. That is when the import rejects it, empties it or merges into it, if
//! it already has keys.

use std::collections::{BTreeMap, BTreeSet};

use super::{Error, Sink};
use crate::model::databases::DATABASES;

/// What to do with a destination that has keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Existing {
    /// Fail with [`Error::NotEmpty`].
    #[default]
    Reject,
    /// Empty the database first.
    Replace,
    /// Overwrite keys of the same name and keep the others, as for the shards of a Redis Cluster.
    Merge,
}

#[derive(Clone)]
pub(super) struct Databases {
    /// The destination of each database of the source. If it is empty, each database keeps its number.
    pub(super) chosen: BTreeMap<u64, u8>,
    pub(super) existing: Existing,
    /// Triune's databases that had keys at the start.
    pub(super) occupied: BTreeSet<u8>,
    /// The destinations so far.
    pub(super) opened: BTreeSet<u8>,
}

impl Databases {
    /// Opens all chosen destinations, so that [`Existing::Replace`] also empties those for which the source has no keys.
    pub(super) fn open_chosen(&mut self, sink: &mut dyn Sink) -> Result<(), Error> {
        let mut seen = BTreeSet::new();
        for &database in self.chosen.values() {
            if database >= DATABASES || !seen.insert(database) {
                return Err(Error::Destination(database));
            }
        }
        for source_db in self.chosen.clone().into_keys() {
            self.open(source_db, sink)?;
        }
        Ok(())
    }

    pub(super) fn includes(&self, source_db: u64) -> bool {
        self.chosen.is_empty() || self.chosen.contains_key(&source_db)
    }

    /// Returns the destination, or `None` if this database of the source is left out.
    pub(super) fn open(&mut self, source_db: u64, sink: &mut dyn Sink) -> Result<Option<u8>, Error> {
        let database = match self.chosen.get(&source_db) {
            Some(database) => *database,
            None if self.chosen.is_empty() => source_db
                .try_into()
                .ok()
                .filter(|database| *database < DATABASES)
                .ok_or(Error::NoSuchDatabase(source_db))?,
            None => return Ok(None),
        };
        let is_new = self.opened.insert(database);
        if is_new && self.occupied.contains(&database) {
            match self.existing {
                Existing::Reject => return Err(Error::NotEmpty(database)),
                Existing::Replace => sink.send(database, b"FLUSHDB", &[b"FLUSHDB"])?,
                Existing::Merge => {}
            }
        }
        Ok(Some(database))
    }
}
