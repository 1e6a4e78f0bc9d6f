//! Looks ahead in a pipeline, so that the CPU loads the memory of many keys concurrently.
//!
//! In a large keyspace a lookup misses the CPU caches twice, in the hash table and at the string. Sequentially, those
//! misses take more time than all the rest of a `GET`.
//!
//! The caller passes the input that it has not run yet, and calls again once it has run the commands that were covered.

use crate::model::command::Command;
use crate::model::keyspace::Keyspace;
use crate::model::resp::Parser;

impl Keyspace {
    /// Brings the first key of each of the next commands into the CPU caches. Returns how many bytes of `input` that
    /// covers. A small database needs no prefetching, so all of `input` counts as covered.
    pub(crate) fn prefetch_requests(&self, db: u8, input: &[u8]) -> usize {
        if !self.is_large(db) {
            return input.len();
        }
        let mut parser = Parser::default();
        let mut hashes = [0; Self::PREFETCH_KEYS];
        let mut count = 0;
        let mut consumed = 0;
        let mut has_writes = false;
        let input = input.get(..WINDOW_BYTES).unwrap_or(input);
        while let Some(hash) = hashes.get_mut(count)
            && let Ok(Some(request)) = parser.parse(input.split_at(consumed).1)
            && let [name, key, ..] = *request
            && let Some(command) = Command::find(name).filter(|command| command.is_data())
        {
            *hash = self.hash(key);
            count += 1;
            has_writes |= command.is_write();
            consumed += request.consumed;
        }
        let hashes = hashes.split_at(count).0;
        self.prefetch(db, hashes);
        if has_writes {
            self.prefetch_for_writes(db, hashes);
        }
        consumed
    }
}

/// Bounds the work that is repeated for large requests.
const WINDOW_BYTES: usize = 16 << 10;
