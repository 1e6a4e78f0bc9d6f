//! The stores of the binary. A running member gets them in `run::assembly`; these lists serve
//! what needs no running member, such as backups and `--help`.

use triune_member::StoreList;
use triune_member::limits::Limit;

/// Returns the stores with default settings, which is enough to read the rows of a member that does not run.
pub(crate) fn list() -> StoreList {
    StoreList::default()
        .with::<triune_kv::store::KvStore>(Default::default())
        .with::<triune_mq::store::MqStore>(Default::default())
        .with::<triune_cache::store::CacheStore>(Default::default())
        .with::<triune_cache::store::CacheDecisions>(())
        .with::<triune_txn::global::Cursors>(())
        .with::<triune_txn::source::SourceStore>(())
        .with::<triune_member::store::Plain<triune_listener::requests::AuditStore>>(())
}

/// Returns the limits that all clients share, in the order of `--help`.
pub(crate) fn limits() -> impl Iterator<Item = &'static Limit> {
    let lists = [
        triune_member::limits::ALL,
        triune_listener::limits::ALL,
        triune_kv::store::limits::ALL,
        triune_cache::store::limits::ALL,
        triune_mq::store::limits::ALL,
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
        let page = include_str!("../../docs/operating/limits.md");
        for Limit { name, flag, default_text, .. } in limits() {
            let name = flag.map_or_else(|| format!("`{name}`"), |flag| format!("`--{flag}`"));
            let line = page.lines().find(|line| line.starts_with('|') && line.contains(&name));
            let cell = format!("|{default_text}|");
            assert!(line.is_some_and(|line| line.replace([',', ' '], "").contains(&cell)), "{name}");
        }
    }
}
