//! What a role's permissions allow.
//!
//! | key of the permission        | resource                                                  |
//! |------------------------------|-----------------------------------------------------------|
//! | `.triune/<namespace>/<name>` | one [named](Resource::Named) resource, or a prefix of names |
//! | any other                    | a range of [keys](Resource::Keys)                         |
//!
//! Each store chooses its namespaces. A range that merely contains such keys grants no names, so a role that was
//! imported from etcd gains no permissions.

use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;

use super::records::{Permission, Role};
use crate::error::{AuthError, RequestError};

/// What a user wants to do. Neither kind of access implies the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Access {
    Read,
    Write,
}

/// Something that a permission can cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    /// A key and a range end, as in a [`Permission`].
    Keys(&'a [u8], &'a [u8]),
    /// A store's namespace, and a name in it.
    Named(&'a str, &'a str),
}

/// What one permission grants in a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Names {
    namespace: Vec<u8>,
    /// The rest of the permission's key.
    pub name: Vec<u8>,
    /// Whether all names that begin with `name` are granted too.
    pub is_prefix: bool,
}

/// A role, prepared for checks.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RolePermissions {
    pub(crate) role: Role,
    read: Grants,
    write: Grants,
}

/// What one role grants for one kind of access.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Grants {
    /// The ranges of keys, sorted and disjoint, each as its first key and its end.
    ranges: Vec<(Vec<u8>, RangeEnd<Vec<u8>>)>,
    names: Vec<Names>,
}

/// The exclusive end of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RangeEnd<K> {
    Before(K),
    Unbounded,
}

impl RolePermissions {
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
            match Names::of(permission) {
                Ok(None) => grants.add_range(permission),
                Ok(Some(names)) => grants.names.push(names),
                // Only an imported role can have an invalid permission. It grants nothing.
                Err(_) => {}
            }
        }
        grants
    }

    pub(crate) fn names(&self, namespace: &str) -> impl Iterator<Item = &Names> {
        self.names.iter().filter(move |names| names.namespace == namespace.as_bytes())
    }

    /// Adds a range that begins at or after all earlier ones. It is merged with the last if they touch.
    fn add_range(&mut self, Permission { key, range_end, .. }: &Permission) {
        let end = match range_end[..] {
            [] => RangeEnd::Before([&key[..], &[0]].concat()),
            [0] => RangeEnd::Unbounded,
            _ => RangeEnd::Before(range_end.clone()),
        };
        match self.ranges.last_mut() {
            Some((_, last)) if last.as_ref() >= RangeEnd::Before(&key[..]) => *last = end.max(last.clone()),
            _ => self.ranges.push((key.clone(), end)),
        }
    }

    /// Returns the end of the range that contains `key`.
    fn reach(&self, key: &[u8]) -> Option<RangeEnd<&[u8]>> {
        let at = self.ranges.partition_point(|(start, _)| start[..] <= *key).checked_sub(1)?;
        Some(self.ranges.get(at)?.1.as_ref()).filter(|end| *end > RangeEnd::Before(key))
    }
}

impl RangeEnd<Vec<u8>> {
    fn as_ref(&self) -> RangeEnd<&[u8]> {
        match self {
            Self::Before(key) => RangeEnd::Before(key),
            Self::Unbounded => RangeEnd::Unbounded,
        }
    }
}

/// Whether the grants together cover the range without a gap.
pub(crate) fn cover<'a>(grants: impl Iterator<Item = &'a Grants> + Clone, key: &'a [u8], range_end: &[u8]) -> bool {
    // An empty `range_end` requests one key. Every end is beyond it, so the first range that contains the key is
    // enough.
    let wanted = if range_end == [0] { RangeEnd::Unbounded } else { RangeEnd::Before(range_end) };
    // No key is empty, so a watch from the empty key starts here.
    let mut from = key.max(&[0]);
    // Each round jumps to the furthest end of a range that contains `from`.
    loop {
        match grants.clone().filter_map(|grants| grants.reach(from)).max() {
            Some(RangeEnd::Before(next)) if RangeEnd::Before(next) < wanted => from = next,
            reach => return reach.is_some(),
        }
    }
}

/// Whether the grants contain each key. One step skips all the keys in one granted range.
pub(crate) fn contain<'a>(grants: impl Iterator<Item = &'a Grants> + Clone, keys: &BTreeSet<Bytes>) -> bool {
    let mut from: &[u8] = &[];
    while let Some(key) = keys.range::<[u8], _>((Included(from), Unbounded)).next() {
        match grants.clone().filter_map(|grants| grants.reach(key)).max() {
            Some(RangeEnd::Before(next)) => from = next,
            reach => return reach.is_some(),
        }
    }
    true
}

impl Names {
    /// Validates a permission. Returns `None` if it is a range of keys.
    pub(crate) fn of(Permission { kind, key, range_end }: &Permission) -> Result<Option<Self>, RequestError> {
        let is_range = matches!(range_end[..], [] | [0]) || key < range_end;
        if key.is_empty() || !is_range || !(Permission::READ..=Permission::READ_WRITE).contains(kind) {
            return Err(AuthError::InvalidChange.into());
        }
        let Some(rest) = key.strip_prefix(b".triune/") else { return Ok(None) };
        let mut parts = rest.splitn(2, |byte| *byte == b'/');
        let (Some(namespace), Some(name)) = (parts.next(), parts.next()) else {
            return Err(RequestError::Invalid("expected <namespace>/<name> after .triune/".into()));
        };
        // A prefix is the range up to the key whose last byte is one higher.
        let successor = key.split_last().and_then(|(last, rest)| Some([rest, &[last.checked_add(1)?]].concat()));
        let is_prefix = !range_end.is_empty();
        if is_prefix && successor.as_ref() != Some(range_end) {
            return Err(RequestError::Invalid(
                "a permission under .triune/ has one name or a prefix, not a range".into(),
            ));
        }
        Ok(Some(Self { namespace: namespace.into(), name: name.into(), is_prefix }))
    }

    pub(crate) fn contain(&self, name: &[u8]) -> bool {
        if self.is_prefix { name.starts_with(&self.name) } else { name == self.name }
    }
}
