//! Which keys of database 0 show keys of another store, called the source.

use std::str::FromStr;

use bytes::Bytes;

/// Pairs of a cache key prefix and a source key prefix, written as `CACHE=SOURCE,...`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bindings(Vec<(Bytes, Bytes)>);

impl Bindings {
    /// Without bindings, read-through is off.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the source supplies the value of this cache key.
    pub fn binds(&self, db: u8, key: &[u8]) -> bool {
        db == 0 && self.0.iter().any(|(prefix, _)| key.starts_with(prefix))
    }

    /// Whether a cache key shows one of these source keys. As in etcd, an empty `end` selects only `key`, and a zero
    /// byte selects all keys from `key` on.
    pub fn covers_source(&self, key: &[u8], end: &[u8]) -> bool {
        self.0
            .iter()
            .any(|(_, prefix)| key.starts_with(prefix) || key < &prefix[..] && (end == [0] || end > &prefix[..]))
    }

    pub(crate) fn source_key(&self, key: &[u8]) -> Option<Bytes> {
        self.0.iter().find_map(|(cache, source)| replace_prefix(key, cache, source))
    }

    pub(crate) fn cache_keys(&self, source_key: &[u8]) -> Vec<Bytes> {
        self.0.iter().filter_map(|(cache, source)| replace_prefix(source_key, source, cache)).collect()
    }
}

impl FromStr for Bindings {
    /// Describes what was expected.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut pairs: Vec<(Bytes, Bytes)> = Vec::new();
        for pair in text.split_terminator(',') {
            let prefixes: Vec<_> = pair.split('=').map(str::as_bytes).collect();
            let [cache @ [_, ..], source @ [_, ..]] = *prefixes else {
                return Err(
                    "CACHE_PREFIX=KEY_PREFIX,... with prefixes that are not empty and contain neither = nor a comma",
                );
            };
            if pairs.iter().any(|(other, _)| other.starts_with(cache) || cache.starts_with(other)) {
                return Err("cache prefixes that do not overlap");
            }
            pairs.push((Bytes::copy_from_slice(cache), Bytes::copy_from_slice(source)));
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
        let bindings: Bindings = "u:=m/".parse().unwrap();
        let covers = |(key, end): (&str, &str)| bindings.covers_source(key.as_bytes(), end.as_bytes());
        assert!(
            [("m/", ""), ("m/1", ""), ("a", "m/0"), ("a", "z"), ("\0", "\0"), ("m/5", "z")].into_iter().all(covers)
        );
        assert!(![("m", ""), ("a", "m/"), ("m0", "z"), ("m0", "\0")].into_iter().any(covers));
    }

    #[test]
    fn ambiguous_bindings_are_rejected() {
        assert!(["a", "a=", "=a", "a=b=c", "a=x,ab=y"].iter().all(|text| text.parse::<Bindings>().is_err()));
    }
}
