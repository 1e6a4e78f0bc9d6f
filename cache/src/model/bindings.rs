//! Which cache keys show keys of another store, called the source.

use std::str::FromStr;

use bytes::Bytes;

use crate::DATABASES;

/// Each has a database, a cache key prefix and a source key prefix. They are written as `DATABASE/CACHE=SOURCE,...`.
///
/// Cache prefixes do not overlap, even in different databases, so a name is bound at most once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bindings(Vec<(u8, Bytes, Bytes)>);

impl Bindings {
    /// Without bindings, read-through is off.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Lists the prefixes of the source's keys that the cache shows.
    pub fn source_prefixes(&self) -> Vec<Bytes> {
        self.0.iter().map(|(.., prefix)| prefix.clone()).collect()
    }

    /// Whether the source supplies the value of this cache key.
    pub fn binds(&self, db: u8, key: &[u8]) -> bool {
        self.0.iter().any(|(bound, prefix, _)| *bound == db && key.starts_with(prefix))
    }

    /// The database of each binding.
    pub fn databases(&self) -> impl Iterator<Item = u8> {
        self.0.iter().map(|(db, ..)| *db)
    }

    /// Whether a cache key shows one of these source keys. As in etcd, an empty `end` selects only `key`, and a zero
    /// byte selects all keys from `key` on.
    pub fn covers_source(&self, key: &[u8], end: &[u8]) -> bool {
        self.0
            .iter()
            .any(|(.., prefix)| key.starts_with(prefix) || key < &prefix[..] && (end == [0] || end > &prefix[..]))
    }

    /// The database in which the key is bound, or 0 if it is not.
    pub(crate) fn database(&self, key: &[u8]) -> u8 {
        self.0.iter().find(|(_, prefix, _)| key.starts_with(prefix)).map_or(0, |(db, ..)| *db)
    }

    pub(crate) fn source_key(&self, key: &[u8]) -> Option<Bytes> {
        self.0.iter().find_map(|(_, cache, source)| replace_prefix(key, cache, source))
    }

    pub(crate) fn cache_keys(&self, source_key: &[u8]) -> Vec<Bytes> {
        self.0.iter().filter_map(|(_, cache, source)| replace_prefix(source_key, source, cache)).collect()
    }
}

impl FromStr for Bindings {
    /// Describes what was expected.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut pairs: Vec<(u8, Bytes, Bytes)> = Vec::new();
        for binding in text.split_terminator(',') {
            let Some((Ok(db @ ..DATABASES), pair)) = binding.split_once('/').map(|(db, pair)| (db.parse(), pair))
            else {
                return Err(
                    "DATABASE/CACHE_PREFIX=KEY_PREFIX,... with a database from 0 to 15, such as 8/user:=/users/",
                );
            };
            let prefixes: Vec<_> = pair.split('=').map(str::as_bytes).collect();
            let [cache @ [_, ..], source @ [_, ..]] = *prefixes else {
                return Err("prefixes that are not empty and contain neither = nor a comma");
            };
            if pairs.iter().any(|(_, other, _)| other.starts_with(cache) || cache.starts_with(other)) {
                return Err("cache prefixes that do not overlap");
            }
            pairs.push((db, Bytes::copy_from_slice(cache), Bytes::copy_from_slice(source)));
        }
        Ok(Self(pairs))
    }
}

fn replace_prefix(key: &[u8], old: &[u8], new: &[u8]) -> Option<Bytes> {
    Some([new, key.strip_prefix(old)?].concat().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_covered_exactly_if_it_can_hold_a_bound_key() {
        let bindings: Bindings = "8/u:=m/".parse().unwrap();
        let covers = |(key, end): (&str, &str)| bindings.covers_source(key.as_bytes(), end.as_bytes());
        assert!(
            [("m/", ""), ("m/1", ""), ("a", "m/0"), ("a", "z"), ("\0", "\0"), ("m/5", "z")].into_iter().all(covers)
        );
        assert!(![("m", ""), ("a", "m/"), ("m0", "z"), ("m0", "\0")].into_iter().any(covers));
    }

    #[test]
    fn ambiguous_bindings_are_rejected() {
        assert!(
            ["a=b", "a=/b", "16/a=b", "0/a", "0/a=", "0/=a", "0/a=b=c", "0/a=x,1/ab=y"]
                .iter()
                .all(|text| text.parse::<Bindings>().is_err())
        );
    }
}
