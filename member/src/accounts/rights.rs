//! What a role's permissions allow.
//!
//! | key of the permission            | resource                                       |
//! |----------------------------------|------------------------------------------------|
//! | `.triune/cache/*/<pattern>`      | cache keys that match, in every database       |
//! | `.triune/channel/<pattern>`      | Redis channels that match                      |
//! | `.triune/mq/<topic>`             | a topic                                        |
//! | `.triune/group/<name>`           | a consumer group                               |
//! | `.triune/transaction/<id>`       | a Kafka transactional id                       |
//! | any other                        | a range of the key-value store                 |
//!
//! The first five name one resource or a prefix. A range that merely contains such keys grants nothing in the other
//! stores, so a role that was imported from etcd gains no rights.

use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;

use super::records::{Permission, Role};
use crate::error::{AuthError, Refusal};

/// Neither kind of access implies the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Access {
    Read,
    Write,
}

/// Something that a permission can cover. The other namespaces have only [patterns](super::Account::patterns).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each holds a name")]
pub enum Resource<'a> {
    /// A key and a range end, as in etcd's requests.
    Keys(&'a [u8], &'a [u8]),
    Topic(&'a str),
    Group(&'a str),
    TransactionalId(&'a str),
}

/// The kinds of resources outside the key-value store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "see `Resource`")]
pub enum Namespace {
    Cache,
    Channel,
    Topic,
    Group,
    TransactionalId,
}

/// A role, prepared for checks.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rights {
    pub(crate) role: Role,
    read: Grants,
    write: Grants,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Grants {
    /// Sorted and disjoint.
    ranges: Vec<(Vec<u8>, End<Vec<u8>>)>,
    /// In the syntax of Redis' patterns.
    pub(crate) patterns: Vec<(Namespace, Vec<u8>)>,
}

/// The exclusive end of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End<K> {
    Before(K),
    Unbounded,
}

impl Rights {
    pub(crate) fn new(role: Role) -> Self {
        let grants = |kind| {
            Grants::new(role.permissions.iter().filter(|p| [kind, Permission::READ_WRITE].contains(&p.kind)).collect())
        };
        Self { read: grants(Permission::READ), write: grants(Permission::WRITE), role }
    }

    pub(crate) const fn grants(&self, access: Access) -> &Grants {
        match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        }
    }
}

impl Grants {
    fn new(mut permissions: Vec<&Permission>) -> Self {
        permissions.sort_by_key(|permission| &permission.key);
        let mut grants = Self::default();
        for permission in permissions {
            match pattern_of(permission) {
                Ok(None) => grants.add_range(permission),
                Ok(Some(pattern)) => grants.patterns.push(pattern),
                // Only an imported role can have an invalid permission. It grants nothing.
                Err(_) => {}
            }
        }
        grants
    }

    fn add_range(&mut self, Permission { key, range_end, .. }: &Permission) {
        let end = match range_end[..] {
            [] => End::Before([&key[..], &[0]].concat()),
            [0] => End::Unbounded,
            _ => End::Before(range_end.clone()),
        };
        match self.ranges.last_mut() {
            Some((_, last)) if last.as_ref() >= End::Before(&key[..]) => *last = end.max(last.clone()),
            _ => self.ranges.push((key.clone(), end)),
        }
    }

    /// Returns the end of the range that contains `key`.
    fn reach(&self, key: &[u8]) -> Option<End<&[u8]>> {
        let at = self.ranges.partition_point(|(start, _)| start[..] <= *key).checked_sub(1)?;
        Some(self.ranges.get(at)?.1.as_ref()).filter(|end| *end > End::Before(key))
    }
}

impl End<Vec<u8>> {
    fn as_ref(&self) -> End<&[u8]> {
        match self {
            Self::Before(key) => End::Before(key),
            Self::Unbounded => End::Unbounded,
        }
    }
}

/// Whether the grants together cover the range without a gap.
pub(crate) fn cover<'a>(grants: impl Iterator<Item = &'a Grants> + Clone, key: &'a [u8], range_end: &[u8]) -> bool {
    let wanted = if range_end == [0] { End::Unbounded } else { End::Before(range_end) };
    // No key is empty, so a watch from the empty key starts here.
    let mut from = key.max(&[0]);
    loop {
        match grants.clone().filter_map(|grants| grants.reach(from)).max() {
            Some(End::Before(next)) if End::Before(next) < wanted => from = next,
            reach => return reach.is_some(),
        }
    }
}

/// Whether the grants contain each key. One step skips all the keys in one granted range.
pub(crate) fn contain<'a>(grants: impl Iterator<Item = &'a Grants> + Clone, keys: &BTreeSet<Bytes>) -> bool {
    let mut from: &[u8] = &[];
    while let Some(key) = keys.range::<[u8], _>((Included(from), Unbounded)).next() {
        match grants.clone().filter_map(|grants| grants.reach(key)).max() {
            Some(End::Before(next)) => from = next,
            reach => return reach.is_some(),
        }
    }
    true
}

/// Matches a pattern that [`pattern_of`] has made from a name: each byte is escaped, and a prefix ends with `*`.
pub(crate) fn names(pattern: &[u8], name: &[u8]) -> bool {
    let (bytes, star) = pattern.as_chunks::<2>();
    let is_long_enough = if star.is_empty() { name.len() == bytes.len() } else { name.len() >= bytes.len() };
    is_long_enough && bytes.iter().zip(name).all(|([_, byte], own)| byte == own)
}

/// Validates a permission. Returns `None` if it concerns the key-value store.
pub(crate) fn pattern_of(permission: &Permission) -> Result<Option<(Namespace, Vec<u8>)>, Refusal> {
    let Permission { kind, key, range_end } = permission;
    let is_range = matches!(range_end[..], [] | [0]) || key < range_end;
    if key.is_empty() || !is_range || !(Permission::READ..=Permission::READ_WRITE).contains(kind) {
        return Err(AuthError::InvalidChange.into());
    }
    let named = PREFIXES.iter().find_map(|(space, prefix)| Some((*space, key.strip_prefix(prefix.as_bytes())?)));
    let invalid = |reason: &str| Refusal::Invalid(reason.into());
    let Some((namespace, name)) = named else {
        let unknown = || invalid("expected cache/, channel/, mq/, group/ or transaction/ after .triune/");
        return if key.starts_with(b".triune/") { Err(unknown()) } else { Ok(None) };
    };
    let mut pattern = match namespace {
        Namespace::Cache => name
            .strip_prefix(b"*/")
            .ok_or_else(|| invalid("rights in the cache apply to all databases: use .triune/cache/*/<pattern>"))?
            .to_vec(),
        Namespace::Channel => name.to_vec(),
        Namespace::Topic if name.contains(&b'/') || name.contains(&b'*') => {
            return Err(invalid("rights in the queue apply to whole topics: use .triune/mq/<topic>, or a prefix"));
        }
        _ => name.iter().flat_map(|byte| [b'\\', *byte]).collect(),
    };
    if !range_end.is_empty() {
        let successor = key.split_last().and_then(|(last, rest)| Some([rest, &[last.checked_add(1)?]].concat()));
        if successor.as_ref() != Some(range_end) {
            return Err(invalid("a permission for the cache or the queue has one name or a prefix, not a range"));
        }
        pattern.push(b'*');
    }
    Ok(Some((namespace, pattern)))
}

const PREFIXES: [(Namespace, &str); 5] = [
    (Namespace::Cache, ".triune/cache/"),
    (Namespace::Channel, ".triune/channel/"),
    (Namespace::Topic, ".triune/mq/"),
    (Namespace::Group, ".triune/group/"),
    (Namespace::TransactionalId, ".triune/transaction/"),
];
