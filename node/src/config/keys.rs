//! The list of all settings of this binary. A key's path is its name in the configuration file, such as `etcd.addr`.
//!
//! Flags, environment variables, TOML keys, `--help` and "did you mean" are all derived from this list.

use std::sync::LazyLock;

use triune_member::host::{ConsensusSettings, StorageSettings};
use triune_member::settings::{Key, Section as _};

use super::listener::Listener;
use super::sections::{Auth, Node, Oidc, Peer, Tls};
use crate::stores;

/// All settings, in the order of `--help`.
pub(crate) static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
    let port = |listener: Listener| Vec::from_iter([listener.addr_key()].into_iter().chain(listener.advertise_key()));
    let lists: &[&[Key]] = &[
        Node::KEYS,
        &port(Listener::Peer),
        Peer::KEYS,
        &port(Listener::Etcd),
        triune_kv::config::Settings::KEYS,
        &port(Listener::Redis),
        &port(Listener::RedisCluster),
        triune_cache::config::Settings::KEYS,
        &port(Listener::Kafka),
        triune_mq::config::Settings::KEYS,
        &[super::sources::KEY],
        super::sources::SourceHistory::KEYS,
        super::archive::ArchiveSection::KEYS,
        super::archive::StandbySection::KEYS,
        &port(Listener::Admin),
        StorageSettings::KEYS,
        ConsensusSettings::KEYS,
        Tls::KEYS,
        Auth::KEYS,
        Oidc::KEYS,
        &Vec::from_iter(stores::limits().filter_map(|limit| limit.key())),
    ];
    lists.concat()
});

/// Finds a key by its TOML path.
pub(crate) fn find(path: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.path == path)
}

/// The environment variable of a key.
#[cfg(feature = "cli")]
pub(crate) fn variable(key: &Key) -> String {
    format!("TRIUNE_{}", key.flag.replace('-', "_").to_uppercase())
}

/// What `--help` calls the value of a key.
#[cfg(any(feature = "cli", feature = "testing"))]
pub(crate) fn value_name(key: &Key) -> &'static str {
    match (key.value_name, key.default) {
        ("", "true" | "false") => "BOOL",
        ("", _) => "COUNT",
        (name, _) => name,
    }
}

/// The heading under which `--help` lists a key.
#[cfg(any(feature = "cli", feature = "testing"))]
pub(crate) fn heading(key: &Key) -> &'static str {
    match key.path.split('.').next() {
        Some("etcd") => "Key-value store",
        Some("redis" | "cache") => "Cache",
        Some("kafka" | "mq") => "Queue",
        Some("source") => "SQL sources",
        Some("archive" | "standby") => "Archive and standby",
        Some("storage" | "consensus") => "Storage and replication",
        Some("tls" | "auth" | "oidc") => "Security",
        _ => "Member",
    }
}

/// The path most similar to `written`, if it only lacks its section or is close enough to be a typo.
pub(crate) fn nearest(written: &str) -> Option<&'static str> {
    if let Some(key) = KEYS.iter().find(|key| key.name() == written) {
        return Some(key.path);
    }
    let (distance, path) = KEYS.iter().map(|key| (strsim::levenshtein(written, key.path), key.path)).min()?;
    (distance <= path.len().max(written.len()) / 2).then_some(path)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn keys_and_flags_are_unique() {
        let paths: BTreeSet<_> = KEYS.iter().map(|key| key.path).collect();
        let flags: BTreeSet<_> = KEYS.iter().map(|key| key.flag).collect();
        assert_eq!((paths.len(), flags.len()), (KEYS.len(), KEYS.len()));
    }

    #[test]
    fn values_are_named_by_what_they_are() {
        for (path, name) in [
            ("node.data_dir", "DIR"),
            ("etcd.addr", "HOST:PORT"),
            ("etcd.request_size_max", "SIZE"),
            ("node.insecure", "BOOL"),
            ("etcd.watch_progress_interval", "DURATION"),
            ("etcd.txn_ops_max", "COUNT"),
            ("etcd.connections_max", "COUNT"),
            ("consensus.election_timeout", "DURATION"),
        ] {
            assert_eq!(find(path).map(value_name), Some(name), "{path}");
        }
    }

    #[test]
    fn no_name_contains_a_unit() {
        for name in KEYS.iter().flat_map(|key| [key.path, key.flag]) {
            let unit = name.split(['.', '_', '-']).find(|word| ["ms", "s", "seconds", "bytes", "ppm"].contains(word));
            assert_eq!(unit, None, "{name}");
        }
    }

    #[test]
    fn a_flag_names_its_variable() {
        assert_eq!(find("etcd.addr").map(variable).as_deref(), Some("TRIUNE_ETCD_ADDR"));
        assert_eq!(find("node.data_dir").map(variable).as_deref(), Some("TRIUNE_DATA_DIR"));
    }

    #[test]
    fn nearest_names_only_what_may_have_been_meant() {
        assert_eq!(nearest("etcd.adr"), Some("etcd.addr"));
        assert_eq!(nearest("zzzzzzzzzzzzzzzz"), None);
    }
}
