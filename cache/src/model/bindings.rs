//! Read-through bindings: which cache keys mirror keys of another store, the source.
//!
//! The setting `cache.bind` maps a prefix of cache keys to a prefix of the source's keys. A miss of such a bound key
//! reads through to the source, and clients cannot write it in the cache.

use std::str::FromStr;

use bytes::Bytes;

use crate::DATABASES;

/// The bound prefixes. They are written as `DATABASE/CACHE=SOURCE,...`.
///
/// Cache prefixes do not overlap, even in different databases, so a name is bound at most once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bindings(Vec<Binding>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Binding {
    db: u8,
    cache_prefix: Bytes,
    source_prefix: Bytes,
}

impl Bindings {
    /// Whether there is no binding, so that read-through is off.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Lists the prefixes of the source's keys that the cache mirrors.
    pub fn source_prefixes(&self) -> Vec<Bytes> {
        self.0.iter().map(|binding| binding.source_prefix.clone()).collect()
    }

    /// Whether the source supplies the value of this cache key.
    pub fn binds(&self, db: u8, key: &[u8]) -> bool {
        self.0.iter().any(|binding| binding.db == db && key.starts_with(&binding.cache_prefix))
    }

    /// The database of each binding.
    pub(crate) fn databases(&self) -> impl Iterator<Item = u8> {
        self.0.iter().map(|binding| binding.db)
    }

    /// Whether a cache key mirrors one of these source keys. As in etcd, an empty `end` selects only `key`, and a zero
    /// byte selects all keys from `key` on.
    pub fn covers_source(&self, key: &[u8], end: &[u8]) -> bool {
        self.0.iter().any(|Binding { source_prefix: prefix, .. }| {
            let spans_prefix = key < &prefix[..] && (end == [0] || end > &prefix[..]);
            key.starts_with(prefix) || spans_prefix
        })
    }

    /// The database in which the key is bound, or 0 if it is not.
    pub(crate) fn database(&self, key: &[u8]) -> u8 {
        self.0.iter().find(|binding| key.starts_with(&binding.cache_prefix)).map_or(0, |binding| binding.db)
    }

    pub(crate) fn source_key(&self, key: &[u8]) -> Option<Bytes> {
        self.0.iter().find_map(|binding| replace_prefix(key, &binding.cache_prefix, &binding.source_prefix))
    }

    /// Returns the cache keys that mirror this key of the source. Several bindings can have the same source.
    pub(crate) fn cache_keys(&self, source_key: &[u8]) -> Vec<Bytes> {
        self.0
            .iter()
            .filter_map(|binding| replace_prefix(source_key, &binding.source_prefix, &binding.cache_prefix))
            .collect()
    }
}

impl FromStr for Bindings {
    /// Describes what was expected.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut bindings: Vec<Binding> = Vec::new();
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
            if bindings
                .iter()
                .any(|Binding { cache_prefix: other, .. }| other.starts_with(cache) || cache.starts_with(other))
            {
                return Err("cache prefixes that do not overlap");
            }
            bindings.push(Binding {
                db,
                cache_prefix: Bytes::copy_from_slice(cache),
                source_prefix: Bytes::copy_from_slice(source),
            });
        }
        Ok(Self(bindings))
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
