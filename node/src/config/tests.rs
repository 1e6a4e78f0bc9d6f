//! Tests of resolving: defaults, ports and the messages for invalid settings.

use std::path::PathBuf;

use triune_cache::config::MemoryLimit;
use triune_kv::testing::{CompactionPolicy, history};
use triune_listener::HostPort;
use triune_member::limits::memory::MemoryBudget;
use triune_transport::Nanos;

use super::keys::{KEYS, find};
use super::*;

fn layers(written: &[(&str, &str)]) -> Result<Layers, ConfigError> {
    let flags = written.iter().map(|(path, text)| (find(path).expect("a key of the table"), (*text).to_owned()));
    Layers::read(None, std::iter::empty(), flags)
}

fn start(written: &[(&str, &str)]) -> Result<Resolved, ConfigError> {
    Resolved::start(&layers(&[&[("node.name", "here")], written].concat())?)
}

/// The message must say what is wrong and how to fix it.
fn rejected(written: &[(&str, &str)], what: &str, fix: &str) {
    let message = start(written).unwrap_err().to_string();
    assert!(message.contains(what) && message.contains(fix), "{written:?}: {message}");
}

#[test]
fn the_default_is_one_member_on_loopback() {
    let resolved = start(&[]).expect("defaults hold");
    assert_eq!(resolved.node.name, "here");
    assert_eq!(resolved.node.data_dir, PathBuf::from("./triune-data/here"));
    assert_eq!(resolved.node.listeners, [Api::Etcd, Api::Redis, Api::Kafka, Api::Admin]);
    assert_eq!(resolved.cache.maxmemory, MemoryLimit::Percent(25));
    for (listener, addr) in resolved.listeners() {
        assert_eq!(listener.addr_key().default, addr.to_string(), "the default in --help");
    }
    assert_eq!(resolved.node.initial_cluster.len(), 1);
    assert_eq!(resolved.kv.request_bytes_max, 1_572_864);
    assert_eq!(resolved.mq.retention_ms, Some(7 * 24 * 3_600_000));
    assert_eq!(resolved.kv.txn_ops_max, 128);
    assert_eq!(resolved.consensus.read, triune_consensus::ReadMode::ReadIndex, "no read depends on a clock");
    assert!(resolved.settings().iter().all(|it| it.origin == Origin::Default || it.key == "node.name"));
    let all = KEYS.iter().map(|key| key.path);
    let printed = resolved.settings().iter().map(|setting| setting.key);
    assert!(printed.eq(all), "every setting is resolved and printed, in the order of the table");
}

#[test]
fn the_defaults_of_the_stores_follow_from_the_memory_budget() {
    let stats = |written: &[(&str, &str)]| {
        let Resolved { kv, limits, .. } = start(written).unwrap();
        [
            kv.quota_bytes,
            limits.get(triune_kv::internal::store::limits::BUFFER_BYTES),
            limits.get(triune_mq::internal::store::limits::PARTITIONS),
        ]
    };
    assert_eq!(stats(&[("node.memory_budget", "64GiB")]), [2 << 30, 512 << 20, 100_000]);
    assert_eq!(stats(&[("node.memory_budget", "2GiB")]), [256 << 20, 256 << 20, 50_000]);
    assert_eq!(stats(&[("node.memory_budget", "2GiB"), ("etcd.quota", "8GiB")]), [8 << 30, 256 << 20, 50_000]);
    rejected(&[("node.memory_budget", "2MiB")], "node.memory_budget", "at least 256MiB");
    rejected(&[("node.memory_budget", "4G")], "node.memory_budget", "1000s or in 1024s");
}

#[test]
fn only_an_internal_limit_can_be_overridden() {
    let key = "node.limit_overrides";
    let limits = start(&[(key, "etcd.calls_max=7,etcd.buffer_bytes_max=1GiB")]).unwrap().limits;
    assert_eq!(limits.get(triune_kv::internal::store::limits::CALLS), 7);
    assert_eq!(limits.get(triune_kv::internal::store::limits::BUFFER_BYTES), 1 << 30);
    rejected(&[(key, "etcd.calls_max")], key, "NAME=VALUE");
    rejected(&[(key, "etcd.calls_max=0")], key, "positive");
    rejected(&[(key, "etcd.calls=7")], key, "an internal limit");
    rejected(&[(key, "etcd.connections_max=7")], key, "no setting of its own");
}

#[test]
fn a_budget_that_cannot_hold_is_warned_of() {
    let check = |written: &[(&str, &str)], available_mib: u64, expected: &[&str]| {
        let warnings = memory_warnings(&start(written).unwrap(), MemoryBudget(available_mib << 20));
        assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
        assert!(warnings.iter().zip(expected).all(|(warning, words)| warning.contains(words)), "{warnings:?}");
    };
    let budget = ("node.memory_budget", "1GiB");
    check(&[budget], 1_024, &[]);
    check(&[budget], 512, &["lower --memory-budget"]);
    check(&[("node.memory_budget", "256MiB")], 64, &["give it more memory"]);
    check(&[budget, ("cache.maxmemory", "50%")], 1_024, &[]);
    check(&[budget, ("cache.maxmemory", "100%")], 1_024, &["allow 1152 MiB"]);
    check(&[budget, ("etcd.quota", "1GiB")], 1_024, &["allow 1280 MiB"]);
}

#[test]
fn the_initial_cluster_is_sorted_by_name() {
    let resolved = start(&[
        ("node.name", "m0"),
        ("node.data_dir", "D"),
        ("peer.addr", "127.0.0.1:7001"),
        ("node.listeners", "etcd"),
        ("etcd.addr", "127.0.0.1:7002"),
        ("node.initial_cluster", "m2=127.0.0.1:7201,m0=127.0.0.1:7001,m1=127.0.0.1:7101"),
    ])
    .unwrap();
    let names: Vec<_> = resolved.node.initial_cluster.iter().map(|member| member.name.as_str()).collect();
    assert_eq!(names, ["m0", "m1", "m2"]);
    assert_eq!(resolved.node.listeners, [Api::Etcd]);
    assert_eq!(resolved.port(Listener::Etcd).unwrap().advertise.as_str(), "127.0.0.1:7002");
}

#[test]
fn invalid_settings_are_rejected_with_advice() {
    rejected(&[("peer.addr", "0.0.0.0:2380")], "peer.addr", "--peer-advertise");
    rejected(&[("etcd.addr", "10.1.2.3:2379")], "10.1.2.3:2379", "--insecure");
    rejected(&[("node.initial_cluster", "m9=127.0.0.1:2380")], "here", "--name");
    rejected(&[("node.initial_cluster", "here=127.0.0.1:9")], "127.0.0.1:2380", "--peer-advertise");
    rejected(&[("node.initial_cluster", "here=127.0.0.1:2380,here=127.0.0.1:1")], "twice", "here");
    rejected(&[("node.initial_cluster", "here")], "initial_cluster", "name=host:port");
    rejected(&[("consensus.election_timeout", "200ms")], "election_timeout = \"200ms\"", "more than twice");
    rejected(&[("consensus.election_timeout", "1000")], "election_timeout = \"1000\"", "with a unit");
    rejected(&[("consensus.election_timeout", "2h")], "election_timeout", "at most 1h");
    rejected(&[("node.listeners", "etcd,http")], "http", "etcd, redis, kafka, admin");
    for key in ["redis.addr", "redis.cluster_addr", "kafka.addr"] {
        rejected(&[(key, "10.1.2.3:1")], key, "--insecure");
    }
    rejected(&[("redis.cluster_addr", "0.0.0.0:1")], "wildcard", "--redis-cluster-advertise");
    rejected(&[("redis.addr", "127.0.0.1:0")], "redis.addr", "other than 0");
    rejected(&[("kafka.advertise", "0.0.0.0:1")], "wildcard", "kafka.advertise");
    rejected(&[("peer.addr", "127.0.0.1:7000")], "--peer-addr", "--redis-cluster-addr");
    rejected(&[("node.port_offset", "60000")], "66379", "--port-offset");
    rejected(&[("cache.maxmemory", "101%")], "cache.maxmemory", "1% to 100%");
    rejected(&[("cache.maxmemory_policy", "lru")], "maxmemory_policy", "allkeys-lru");
    rejected(&[("mq.partitions_default", "0")], "partitions_default", "from 1");
    rejected(&[("etcd.txn_ops_max", "0")], "txn_ops_max", "positive");
    rejected(&[("consensus.protocol", "zap")], "consensus.protocol", "raft, paxos or zab");
    rejected(&[("consensus.protocol", "raft,3000=zab")], "raft,3000=zab", "from 2000 to 2255");
    rejected(&[("node.insecure", "maybe")], "node.insecure", "true or false");
    rejected(&[("node.join", "127.0.0.1:2380")], "127.0.0.1:2380", "running members");
    rejected(&[("node.listen_host", "0.0.0.0")], "wildcard", "--advertise-host");
    rejected(&[("node.listen_host", "db1:2380")], "node.listen_host", "without a port");
    rejected(&[("node.advertise_host", "::")], "node.advertise_host", "wildcard");
    rejected(&[("node.listen_host", "0.0.0.0"), ("node.advertise_host", "db1")], "peer.addr", "--insecure");
    rejected(&[("node.join", "127.0.0.1")], "node.join", "host:port");
    rejected(
        &[("archive.url", "/archive"), ("consensus.log_retention_size", "0")],
        "consensus.log_retention_size",
        "1MiB",
    );
    rejected(&[("consensus.read", "index")], "consensus.read", "read-index, cache-lease or lease");
    rejected(&[("consensus.clock_drift_max", "50%")], "clock_drift_max", "40%");
    rejected(&[("consensus.priority", "256")], "consensus.priority", "0 to 255");
    rejected(&[("etcd.auto_compaction_mode", "weekly")], "weekly", "periodic or revision");
    rejected(&[("etcd.auto_compaction_retention", "5x")], "5x", "30m");
    let count = [("etcd.auto_compaction_mode", "revision"), ("etcd.auto_compaction_retention", "5m")];
    rejected(&count, "5m", "number of revisions");
}

#[test]
fn history_is_compacted_after_an_hour_unless_configured() {
    let kept = |written: &[(&str, &str)]| history(&start(written).unwrap().kv).unwrap();
    let hours = |n: u64| Some(CompactionPolicy::Time(Nanos::from_secs(n * 3_600)));
    let (mode, retention) = ("etcd.auto_compaction_mode", "etcd.auto_compaction_retention");
    assert_eq!(kept(&[]), hours(1));
    assert_eq!(kept(&[(retention, "0")]), None);
    assert_eq!(kept(&[(retention, "72h")]), hours(72));
    assert_eq!(kept(&[(retention, "90m")]), Some(CompactionPolicy::Time(Nanos::from_secs(5_400))));
    assert_eq!(kept(&[(mode, "revision"), (retention, "1000")]), Some(CompactionPolicy::Revisions(1_000)));
    assert_eq!(kept(&[(mode, "revision"), (retention, "0")]), None);
    rejected(&[(mode, "revision")], retention, "number of revisions");
    rejected(&[(retention, "72")], retention, "with a unit");
}

#[test]
fn a_member_joins_by_the_addresses_of_others() {
    let joins = start(&[("node.join", "b:2,a:1,b:2")]).unwrap().node.join;
    assert_eq!(joins.iter().map(HostPort::as_str).collect::<Vec<_>>(), ["a:1", "b:2"]);
    assert!(start(&[]).unwrap().node.join.is_empty());
}

#[test]
fn a_host_name_is_resolved_for_listening_and_advertised_as_a_name() {
    let resolved = start(&[("peer.addr", "localhost:7"), ("node.initial_cluster", "here=localhost:7")]).unwrap();
    let peer = resolved.peer_port();
    assert_eq!((peer.addr.to_string().as_str(), peer.advertise.as_str()), ("127.0.0.1:7", "localhost:7"));
}

#[test]
fn one_host_is_advertised_for_all_ports_that_have_no_address_of_their_own() {
    let hosts = [("node.listen_host", "::"), ("node.advertise_host", "db1"), ("node.insecure", "true")];
    let resolved =
        start(&[&hosts[..], &[("etcd.addr", "0.0.0.0:7"), ("kafka.advertise", "proxy:8")]].concat()).unwrap();
    let port = |listener| resolved.port(listener).map(|port| format!("{} {}", port.addr, port.advertise)).unwrap();
    assert_eq!(port(Listener::Peer), "[::]:2380 db1:2380");
    assert_eq!(port(Listener::RedisCluster), "[::]:7000 db1:7000");
    assert_eq!(port(Listener::Etcd), "0.0.0.0:7 db1:7");
    assert_eq!(port(Listener::Kafka), "[::]:9092 proxy:8");
    assert_eq!(resolved.port(Listener::Admin).unwrap().addr.to_string(), "[::]:8379");
    assert_eq!(resolved.node.initial_cluster.first().unwrap().peer.as_str(), "db1:2380");
}

#[test]
fn a_closed_port_exposes_nothing() {
    let quiet = [("node.listeners", "etcd"), ("admin.addr", "10.0.0.1:1")];
    assert!(start(&quiet).is_ok());
    assert!(start(&[("etcd.addr", "10.0.0.1:1"), ("node.insecure", "true")]).is_ok());
}

#[test]
fn dev_gives_each_member_its_own_ports_and_directory() {
    let dev =
        Dev::resolve(&layers(&[("node.data_dir", "d"), ("node.port_offset", "10000")]).unwrap(), 3, false).unwrap();
    let third = dev.members.last().unwrap();
    let ports: Vec<_> = third.listeners().map(|(_, addr)| addr.port()).collect();
    assert_eq!(ports, [12580, 12579, 16381, 17002, 19094, 18579]);
    assert_eq!((third.node.name.as_str(), third.node.data_dir.as_path()), ("m3", "d/m3".as_ref()));
    assert!(dev.members.iter().all(|m| m.node.initial_cluster == third.node.initial_cluster));
}

#[test]
fn a_default_topic_must_fit_into_the_limit_of_partitions() {
    let settings = [("mq.partitions_default", "10"), ("mq.partitions_max", "5")];
    rejected(&settings, "mq.partitions_default", "at most mq.partitions_max");
}

#[test]
fn the_history_of_a_source_lasts_as_long_as_the_archive() {
    let hours = |written: &[(&str, &str)]| {
        let written = [&[("source.urls", "shop=postgres://triune@localhost/shop")], written].concat();
        start(&written).unwrap().source_history.retention.as_secs() / 3600
    };
    let archive = ("archive.url", "/archive");
    assert_eq!(hours(&[]), 24);
    assert_eq!(hours(&[archive]), 7 * 24);
    assert_eq!(hours(&[archive, ("archive.retention", "30d")]), 30 * 24);
    assert_eq!(hours(&[archive, ("archive.retention", "2h")]), 24);
    assert_eq!(hours(&[archive, ("source.retention", "3h")]), 3);
}

#[test]
fn a_setting_of_a_feature_that_is_off_is_rejected() {
    for (key, value, feature) in [
        ("archive.retention", "30d", "archive.url"),
        ("archive.allow_standby", "true", "archive.url"),
        ("standby.identity", "key", "standby.url"),
        ("mq.bucket_delete_delay", "2d", "mq.bucket"),
        ("source.retention", "2d", "source.urls"),
        ("tls.peer_name", "member", "tls.peer_ca"),
        ("auth.jwt_method", "HS256", "auth.jwt_key"),
        ("oidc.allow_root", "true", "oidc.issuer"),
    ] {
        rejected(&[(key, value)], key, &format!("has no effect without {feature}"));
    }
    for default in [("archive.allow_standby", "false"), ("archive.retention", "168h"), ("source.retention", "24h")] {
        start(&[default]).expect("a default changes nothing");
    }
}

#[test]
fn dev_on_all_interfaces_infers_kafka_addresses_unless_a_proxy_is_named() {
    let infers = |advertise| {
        let flags = [("node.listen_host", "0.0.0.0"), ("node.insecure", "true"), ("kafka.advertise", advertise)];
        Dev::resolve(&layers(&flags).unwrap(), 1, false).unwrap().members[0].is_dev_container
    };
    assert!(infers("127.0.0.1:19092"));
    assert!(!infers("proxy:9092"));
}

#[test]
fn dev_rejects_what_it_chooses_itself() {
    let named = layers(&[("node.name", "x")]).expect("read");
    let Err(error) = Dev::resolve(&named, 3, false) else { panic!("dev accepted a name") };
    assert!(matches!(error, ConfigError::NotInDev { key: "node.name", .. }));
    assert!(error.to_string().ends_with("`triune dev` configures its members itself"), "{error}");
    let none = layers(&[]).expect("read");
    assert!(Dev::resolve(&none, 0, false).is_err());
    assert!(Dev::resolve(&none, 6, false).is_err());
}

#[test]
fn a_crate_reads_its_section_of_a_file_by_itself() {
    let read: triune_mq::config::Settings = toml::from_str("quota = '1GiB'\nretention = -1").unwrap();
    assert_eq!(read, start(&[("mq.quota", "1GiB"), ("mq.retention", "0")]).unwrap().mq);
}

#[test]
fn the_password_of_a_source_is_never_shown() {
    let resolved = start(&[("source.urls", "b=postgres://me:secret@db1,db2/b,a=postgresql://db/a?password=secret")]);
    let resolved = resolved.unwrap();
    let shown = resolved.settings().iter().find(|setting| setting.key == "source.urls").unwrap();
    assert_eq!(shown.value, "a=postgres://triune@db:5432/a,b=postgres://me@db1:5432,db2:5432/b");
    assert!(!format!("{resolved:?} {:?}", for_console(&resolved)).contains("secret"));
    for (text, advice) in [
        ("postgres://me:secret@db/a", "expected NAME=postgres://"),
        ("postgres://me:secret@db/a?b=postgres://", "the name of a source"),
        ("a=oracle://me:secret@db/a", "expected NAME=postgres://"),
        (
            "a=mysql://me:secret@db/a",
            if cfg!(feature = "mariadb") { "leave out the database" } else { "--features mariadb" },
        ),
        ("a=postgres://me:secret@db/a?sslmode=on", "the URL of a: "),
        ("a=postgres://me:secret@db/a,a=postgres://db/b", "two sources are named a"),
    ] {
        let error = start(&[("source.urls", text)]).unwrap_err();
        assert!(error.to_string().contains(advice) && !format!("{error} {error:?}").contains("secret"), "{error}");
    }
}
