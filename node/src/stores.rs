//! The three stores of the binary.

use triune_cache::store::{self as cache, CacheStore};
use triune_kv::store::{self as kv, KvStore};
use triune_member::StoreList;
use triune_member::limits::Limit;
use triune_mq::store::{self as mq, MqStore};

/// Returns them with default settings, which is enough to read the rows of a member that does not run.
pub fn list() -> StoreList {
    StoreList::default()
        .with::<KvStore>(kv::Limits::default())
        .with::<MqStore>(mq::Limits::default())
        .with::<CacheStore>(cache::Limits::default())
}

/// The limits that all clients share, in the order of `--help`.
#[expect(clippy::indexing_slicing, reason = "evaluated by the compiler")]
pub const LIMITS: &[Limit] = &{
    const LISTS: [&[Limit]; 5] = [
        triune_member::limits::ALL,
        triune_listener::limits::ALL,
        kv::limits::ALL,
        cache::limits::ALL,
        mq::limits::ALL,
    ];
    let mut all = [LISTS[0][0]; LISTS[0].len() + LISTS[1].len() + LISTS[2].len() + LISTS[3].len() + LISTS[4].len()];
    let (mut list, mut rest) = (0, all.as_mut_slice());
    while list < LISTS.len() {
        let (part, after) = rest.split_at_mut(LISTS[list].len());
        part.copy_from_slice(LISTS[list]);
        (list, rest) = (list + 1, after);
    }
    all
};

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn numbers_are_unique() {
        let mut numbers = BTreeSet::new();
        assert!(LIMITS.iter().filter_map(|limit| limit.number).all(|number| numbers.insert(number)));
    }

    #[test]
    fn the_book_lists_every_limit_with_its_default() {
        let page = include_str!("../../docs/operating/limits.md");
        for Limit { flag, default_text, .. } in LIMITS {
            let line = page.lines().find(|line| line.starts_with('|') && line.contains(&format!("`--{flag}`")));
            let cell = format!("|{default_text}|");
            assert!(line.is_some_and(|line| line.replace([',', ' '], "").contains(&cell)), "--{flag}");
        }
    }
}
