//! The built-in stores, and those that an application adds. A running member gets them in `run::assembly`; these lists
//! serve what needs no running member, such as a restore and `--help`.

use std::any::type_name;
use std::collections::BTreeMap;

use triune_listener::requests::AuditStore;
use triune_member::host::Host;
use triune_member::limits::Limit;
use triune_member::store::PlainStore;
use triune_member::{Error, ErrorKind, StoreList};

/// The stores that an application adds to one member.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stores {
    /// By [`PlainStore::ID`], the function that adds each.
    adders: BTreeMap<u8, fn(&mut Host)>,
}

impl Stores {
    /// Adds a store of the application, unless its ID is taken.
    pub(crate) fn with<S: PlainStore>(mut self) -> Result<Self, Error> {
        if S::ID == AuditStore::ID || self.adders.contains_key(&S::ID) {
            let name = type_name::<S>();
            let message = format!("the ID {} of the store {name} is taken; choose another PlainStore::ID", S::ID);
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        self.adders.insert(S::ID, |host| {
            host.add_plain_store::<S>();
        });
        Ok(self)
    }

    /// Adds the application's stores to `host`.
    pub(crate) fn add_own(&self, host: &mut Host) {
        for add in self.adders.values() {
            add(host);
        }
    }
}

/// Returns the built-in stores with default settings, which is enough to read the rows of a member that does not run.
pub(crate) fn list() -> StoreList {
    StoreList::default()
        .with::<triune_kv::internal::store::KvStore>(Default::default())
        .with::<triune_mq::internal::store::MqStore>(Default::default())
        .with::<triune_cache::internal::store::CacheStore>(Default::default())
        .with::<triune_cache::internal::store::CacheDecisions>(())
        .with::<triune_txn::global::Cursors>(())
        .with::<triune_txn::source::SourceStore>(())
}

/// Returns the limits that all clients share, in the order of `--help`.
pub(crate) fn limits() -> impl Iterator<Item = &'static Limit> {
    let lists = [
        triune_member::limits::ALL,
        triune_listener::limits::ALL,
        triune_kv::internal::store::limits::ALL,
        triune_cache::internal::store::limits::ALL,
        triune_mq::internal::store::limits::ALL,
        triune_txn::global::limits::ALL,
    ];
    lists.into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn numbers_are_unique() {
        let mut numbers = BTreeSet::new();
        assert!(limits().filter_map(|limit| limit.number).all(|number| numbers.insert(number)));
    }

    #[test]
    fn the_book_lists_every_limit_with_its_default() {
        let page = include_str!("../../docs/reference/limits.md");
        for Limit { name, flag, default_text, .. } in limits() {
            let name = flag.map_or_else(|| format!("`{name}`"), |flag| format!("`--{flag}`"));
            let line = page.lines().find(|line| line.starts_with('|') && line.contains(&name));
            let cell = format!("|{default_text}|");
            assert!(line.is_some_and(|line| line.replace([',', ' '], "").contains(&cell)), "{name}");
        }
    }
}
