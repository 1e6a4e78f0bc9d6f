//! The script cache: sources by SHA-1. Above a limit, the least recently used half is evicted.
//!
//! `EVALSHA` names a script only by its hash. A client whose script was dropped gets `NOSCRIPT` and resends it.

use std::collections::BTreeMap;

use bytes::Bytes;

#[derive(Debug, Default)]
pub(crate) struct Sources {
    /// Each source, with the value of `uses` at its last use.
    by_sha: BTreeMap<String, (Bytes, u64)>,
    /// Counts all uses, and so orders them.
    uses: u64,
    bytes: usize,
}

impl Sources {
    /// Turns a client's argument into a key of this table. One that is not a SHA-1 becomes the empty string, which is
    /// never found.
    pub(crate) fn name(sha: &[u8]) -> String {
        if sha.len() == 40 { String::from_utf8_lossy(sha).to_ascii_lowercase() } else { String::new() }
    }

    pub(crate) fn count(&self) -> usize {
        self.by_sha.len()
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn get(&mut self, sha: &str) -> Option<Bytes> {
        let (source, used) = self.by_sha.get_mut(sha)?;
        self.uses += 1;
        *used = self.uses;
        Some(source.clone())
    }

    /// Adds a script, and returns the hashes of those that were evicted.
    pub(crate) fn insert(&mut self, sha: &str, source: &[u8], bytes_max: usize) -> Vec<String> {
        let mut evicted = Vec::new();
        if self.get(sha).is_some() {
            return evicted;
        }
        if self.bytes + source.len() > bytes_max {
            let mut by_age: Vec<_> = self.by_sha.iter().map(|(sha, (_, used))| (*used, sha.clone())).collect();
            by_age.sort_unstable();
            for (_, sha) in by_age {
                if self.bytes > bytes_max / 2 {
                    let removed = self.by_sha.remove(&sha);
                    self.bytes -= removed.map_or(0, |(source, _)| source.len() + OVERHEAD);
                    evicted.push(sha);
                }
            }
        }
        self.bytes += source.len() + OVERHEAD;
        self.uses += 1;
        self.by_sha.insert(sha.to_owned(), (Bytes::copy_from_slice(source), self.uses));
        evicted
    }
}

const OVERHEAD: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_scripts_takes_bounded_memory_and_spares_one_that_is_in_use() {
        let mut sources = Sources::default();
        for number in 0..100 {
            sources.insert(&number.to_string(), &vec![0; 1 << 20], 32 << 20);
            assert!(sources.get("0").is_some() && sources.count() <= 32);
        }
    }
}
