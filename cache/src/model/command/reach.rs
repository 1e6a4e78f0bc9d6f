//! The databases that a request reaches. Most requests stay in the selected one. `MOVE`, `COPY`, `SWAPDB` and `FLUSHALL`
//! do not, so they can need both the sharded database and group 0.

use super::Command;
use crate::model::databases::DATABASES;
use crate::model::number::parse_int;

impl Command {
    /// Iterates over the keys of a request, each with its database. `db` is selected.
    pub(crate) fn keys_with_databases<'a, 'b>(
        &self,
        db: u8,
        args: &'b [&'a [u8]],
    ) -> impl Iterator<Item = (u8, &'a [u8])> + use<'a, 'b> {
        self.keys(args).map(move |key| (db, key)).chain(self.destination(args))
    }

    /// Returns the database that `MOVE` or `COPY` names, with the key that it writes there.
    pub(crate) fn destination<'a>(&self, args: &[&'a [u8]]) -> Option<(u8, &'a [u8])> {
        match (self.name, args) {
            ("move", [_, key, db]) => Some((database(db)?, key)),
            // The only option with a value is `DB`, and the last one counts.
            ("copy", [_, _, key, options @ ..]) => Some((options.iter().rev().find_map(|arg| database(arg))?, key)),
            _ => None,
        }
    }

    /// Whether the request can use keys of the database `other` that it does not name. `db` is selected.
    pub(crate) fn reaches_any_key_of(&self, other: u8, db: u8, args: &[&[u8]]) -> bool {
        match self.name {
            "flushall" => true,
            "swapdb" => swapped_databases(args).any(|swapped| swapped == other),
            _ => db == other && self.reaches_any_key(args),
        }
    }

    /// Fails if the request reaches a second database, which the cluster port does not expose.
    pub(crate) fn require_one_database(&self, args: &[&[u8]]) -> Result<(), &'static str> {
        match (self.name, args) {
            ("move", _) => Err("ERR MOVE is not allowed in cluster mode"),
            ("swapdb", _) => Err("ERR SWAPDB is not allowed in cluster mode"),
            ("copy", [_, _, _, options @ ..]) if options.windows(2).any(names_other_database) => {
                Err("ERR DB index is out of range")
            }
            _ => Ok(()),
        }
    }

    /// Returns a `COPY` without its options `DB 0`, or `None` if the request has none. On the cluster port, that number
    /// means the selected database.
    pub(crate) fn without_database_0<'a>(&self, args: &[&'a [u8]]) -> Option<Vec<&'a [u8]>> {
        let ("copy", [name, from, to, options @ ..]) = (self.name, args) else { return None };
        let mut kept = vec![*name, *from, *to];
        let mut rest = options;
        while let Some(first) = rest.first() {
            let words = if first.eq_ignore_ascii_case(b"db") { rest.len().min(2) } else { 1 };
            let (option, later) = rest.split_at(words);
            if !matches!(option, [_, db] if database(db) == Some(0)) {
                kept.extend(option);
            }
            rest = later;
        }
        (kept.len() < args.len()).then_some(kept)
    }
}

/// Iterates over the valid arguments of `SWAPDB`.
pub(super) fn swapped_databases(args: &[&[u8]]) -> impl Iterator<Item = u8> {
    args.iter().skip(1).filter_map(|arg| database(arg))
}

/// Whether two adjacent words are the option `DB` of `COPY`, with a number other than 0.
fn names_other_database(words: &[&[u8]]) -> bool {
    matches!(words, [name, db] if name.eq_ignore_ascii_case(b"db") && parse_int(db).is_some_and(|db| db != 0))
}

fn database(arg: &[u8]) -> Option<u8> {
    u8::try_from(parse_int(arg)?).ok().filter(|db| *db < DATABASES)
}
