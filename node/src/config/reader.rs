//! Parses and validates the settings, one section at a time.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use triune_cache::{Bindings, Class, Classes};
use triune_consensus::ReadMode;
use triune_member::Protocols;
use triune_member::host::{ConsensusSettings, StorageSettings};
use triune_member::limits::LimitValues;
use triune_member::sizes::REQUEST_BYTES_CEILING;

use super::keys::{self, KEYS};
use super::machine::Machine;
use super::value::{parse_disk_mode, parse_log_level, parse_memory};
use super::{
    Admin, Api, Auth, AutoCompaction, Cache, ClientAuth, ClientTls, ConfigError, Etcd, HostPort, InitialClusterProblem,
    InitialMember, Kafka, Layers, Listener, Mq, Node, Origin, Peer, PeerTls, Redis, Resolved, Setting, Tls, parse_bind,
    parse_bytes, parse_name,
};
use crate::stores::LIMITS;

/// Reads the settings of one member and records the origin of each.
pub(super) struct Reader<'a> {
    layers: &'a Layers,
    /// Defaults that replace those in the table of keys.
    defaults: &'a [(&'static str, String)],
    settings: Vec<Setting>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(layers: &'a Layers, defaults: &'a [(&'static str, String)]) -> Self {
        Self { layers, defaults, settings: Vec::new() }
    }

    pub(super) fn read_all(mut self, machine: &Machine) -> Result<Resolved, ConfigError> {
        // The offset is already part of the default addresses. Reading it adds it to the printed settings.
        self.port_offset()?;
        let peer = self.peer()?;
        let node = self.node(machine, &peer)?;
        let mut resolved = Resolved {
            etcd: self.etcd()?,
            redis: self.redis()?,
            cache: self.cache(machine)?,
            kafka: self.kafka()?,
            mq: self.mq()?,
            admin: Admin { addr: self.value("admin.addr", "", parse_bind)? },
            storage: self.storage()?,
            consensus: self.consensus(node.groups)?,
            tls: self.tls()?,
            auth: self.auth()?,
            limits: self.limits()?,
            node,
            peer,
            settings: self.settings,
        };
        resolved.settings.sort_by_key(|setting| KEYS.iter().position(|key| key.path == setting.key));
        Ok(resolved)
    }

    pub(super) fn port_offset(&mut self) -> Result<u16, ConfigError> {
        self.number("node.port_offset", 0)
    }

    /// Parses one setting. `computed` is the default if the table of keys has none.
    fn value<T>(
        &mut self,
        path: &'static str,
        computed: &str,
        parse: impl FnOnce(&str) -> Result<T, &'static str>,
    ) -> Result<T, ConfigError> {
        let key = keys::find(path);
        debug_assert!(key.is_some(), "{path} is in the table of settings");
        let (text, origin) = match self.layers.find(path) {
            Some(written) => (written.text.clone(), written.origin.clone()),
            None => {
                let chosen = self.defaults.iter().find(|(chosen, _)| *chosen == path).map(|(_, text)| text.as_str());
                let default = key.and_then(|key| key.default).unwrap_or(computed);
                (chosen.unwrap_or(default).to_owned(), Origin::Default)
            }
        };
        let value = parse(&text).map_err(|expected| ConfigError::BadValue {
            key: path,
            value: text.clone(),
            origin: origin.clone(),
            expected,
        })?;
        self.settings.push(Setting { key: path, value: text, origin });
        Ok(value)
    }

    fn parsed<T: FromStr<Err = &'static str>>(&mut self, path: &'static str) -> Result<T, ConfigError> {
        self.value(path, "", str::parse)
    }

    fn number<T: TryFrom<u64>>(&mut self, path: &'static str, min: u64) -> Result<T, ConfigError> {
        let expected = if min == 0 { "a non-negative integer" } else { "a positive integer" };
        self.value(path, "", |text| {
            let number: u64 = text.parse().map_err(|_| expected)?;
            if number < min { Err(expected) } else { T::try_from(number).map_err(|_| "a smaller number") }
        })
    }

    fn positive_size(&mut self, path: &'static str) -> Result<u64, ConfigError> {
        self.value(path, "", |text| Some(parse_bytes(text)?).filter(|bytes| *bytes > 0).ok_or("a size above 0"))
    }

    /// An empty value means no file.
    fn file(&mut self, path: &'static str, default: Option<&PathBuf>) -> Result<Option<PathBuf>, ConfigError> {
        let default = default.map(|file| file.to_string_lossy()).unwrap_or_default();
        self.value(path, &default, |text| Ok((!text.is_empty()).then(|| text.into())))
    }

    fn node(&mut self, machine: &Machine, peer: &Peer) -> Result<Node, ConfigError> {
        let name = self.value("node.name", &machine.host_name, parse_name)?;
        Ok(Node {
            data_dir: self.value("node.data_dir", &format!("./triune-data/{name}"), |text| match text {
                "" => Err("a path"),
                path => Ok(PathBuf::from(path)),
            })?,
            listeners: self.value("node.listeners", "", Api::parse_list)?,
            groups: self.value("node.groups", "", |text| match text.parse() {
                Ok(count @ 1..=1024) => Ok(count),
                _ => Err("an integer from 1 to 1024"),
            })?,
            insecure: self.value("node.insecure", "", |text| text.parse().map_err(|_| "true or false"))?,
            log: self.parsed("node.log")?,
            log_level: self.value("node.log_level", "info", parse_log_level)?,
            join: self.join(&peer.advertise)?,
            initial_cluster: self.initial_cluster(&name, &peer.advertise)?,
            name,
        })
    }

    /// Reads the address to listen on and the address to advertise. The second defaults to the first as written, so
    /// a host name stays a name and peers resolve it each time they connect.
    fn addresses(
        &mut self,
        listener: Listener,
        advertise_key: &'static str,
    ) -> Result<(SocketAddr, HostPort), ConfigError> {
        let (addr, written) = self.value(listener.addr_key(), "", |text| Ok((parse_bind(text)?, text.to_owned())))?;
        if addr.ip().is_unspecified() && self.layers.find(advertise_key).is_none() {
            return Err(ConfigError::AdvertiseNeeded { listener, addr });
        }
        let advertise = self.value(advertise_key, &written, |text| match HostPort::from_str(text)? {
            wildcard if wildcard.ip().is_some_and(|ip| ip.is_unspecified()) => {
                Err("expected the address that others connect to, not a wildcard address")
            }
            advertise => Ok(advertise),
        })?;
        Ok((addr, advertise))
    }

    fn peer(&mut self) -> Result<Peer, ConfigError> {
        let (addr, advertise) = self.addresses(Listener::Peer, "peer.advertise")?;
        Ok(Peer { transport: self.parsed("peer.transport")?, addr, advertise })
    }

    fn initial_cluster(&mut self, name: &str, own: &HostPort) -> Result<Vec<InitialMember>, ConfigError> {
        let mut members = self.value("node.initial_cluster", &format!("{name}={own}"), |text| {
            text.split(',')
                .map(parse_member)
                .collect::<Option<Vec<_>>>()
                .ok_or("a comma-separated list of name=host:port")
        })?;
        members.sort();
        check_members(&members, name, own)?;
        Ok(members)
    }

    fn join(&mut self, own: &HostPort) -> Result<Vec<HostPort>, ConfigError> {
        if let (Some(join), Some(initial)) = (self.layers.find("node.join"), self.layers.find("node.initial_cluster")) {
            let (join, initial) = (join.origin.clone(), initial.origin.clone());
            return Err(ConfigError::JoinAndForm { join, initial });
        }
        let mut peers = self.value("node.join", "", |text| {
            let peers = text.split(',').filter(|peer| !peer.is_empty()).map(str::parse);
            peers.collect::<Result<Vec<HostPort>, _>>().map_err(|_| "a comma-separated list of host:port")
        })?;
        if peers.contains(own) {
            return Err(ConfigError::JoinSelf { own: own.to_string() });
        }
        peers.sort();
        peers.dedup();
        Ok(peers)
    }

    fn auto_compaction(&mut self) -> Result<AutoCompaction, ConfigError> {
        let mode = self.value("etcd.auto_compaction_mode", "", |text| match text {
            "periodic" | "revision" => Ok(text.to_owned()),
            _ => Err("periodic or revision"),
        })?;
        self.value("etcd.auto_compaction_retention", "", |text| AutoCompaction::parse(&mode, text))
    }

    fn etcd(&mut self) -> Result<Etcd, ConfigError> {
        let (addr, advertise) = self.addresses(Listener::Etcd, "etcd.advertise")?;
        let request_bytes_max = self.value("etcd.request_bytes_max", "", |text| match parse_bytes(text)? {
            bytes @ 1024..=REQUEST_BYTES_LIMIT => usize::try_from(bytes).map_err(|_| "a smaller size"),
            _ => Err("a size from 1KiB to 64MiB"),
        })?;
        Ok(Etcd {
            addr,
            advertise,
            request_bytes_max,
            txn_ops_max: self.number("etcd.txn_ops_max", 1)?,
            quota_bytes: self.positive_size("etcd.quota_bytes")?,
            lease_ttl_s_min: self.number("etcd.lease_ttl_s_min", 1)?,
            watch_progress_s: self.number("etcd.watch_progress_s", 1)?,
            auto_compaction: self.auto_compaction()?,
        })
    }

    fn redis(&mut self) -> Result<Redis, ConfigError> {
        let (addr, advertise) = self.addresses(Listener::Redis, "redis.advertise")?;
        let (cluster_addr, cluster_advertise) = self.addresses(Listener::RedisCluster, "redis.cluster_advertise")?;
        let cluster_database = self.value("redis.cluster_database", "", |text| {
            text.parse().ok().filter(|db| *db < triune_cache::DATABASES).ok_or("a database from 0 to 15")
        })?;
        Ok(Redis { addr, advertise, cluster_addr, cluster_advertise, cluster_database })
    }

    fn cache(&mut self, machine: &Machine) -> Result<Cache, ConfigError> {
        const POLICIES: &str = "noeviction, allkeys-lru, allkeys-lfu, allkeys-random, volatile-lru, volatile-lfu, \
                                volatile-random, volatile-ttl";
        let memory_databases: Option<Classes> =
            self.value(
                "cache.memory_databases",
                "",
                |text| {
                    if text.is_empty() { Ok(None) } else { text.parse().map(Some) }
                },
            )?;
        let bind = self.value("cache.bind", "", |text| {
            let bindings: Bindings = text.parse()?;
            let is_named = |db| memory_databases.is_some_and(|classes| classes.of(db) == Class::Memory);
            if bindings.databases().all(is_named) {
                Ok(bindings)
            } else {
                Err("only databases that --cache-memory-databases names")
            }
        })?;
        Ok(Cache {
            memory_databases,
            maxmemory: self.value("cache.maxmemory", "", |text| parse_memory(text, machine.memory_bytes))?,
            maxmemory_policy: self.value("cache.maxmemory_policy", "", |text| text.parse().or(Err(POLICIES)))?,
            durable_policy: self.value("cache.durable_policy", "", |text| text.parse().or(Err(POLICIES)))?,
            notify_keyspace_events: self.value("cache.notify_keyspace_events", "", |text| {
                text.parse().or(Err("letters from Ag$lshzxeKEtmdn"))
            })?,
            bind,
        })
    }

    fn kafka(&mut self) -> Result<Kafka, ConfigError> {
        let (addr, advertise) = self.addresses(Listener::Kafka, "kafka.advertise")?;
        Ok(Kafka { addr, advertise })
    }

    fn mq(&mut self) -> Result<Mq, ConfigError> {
        let partitions_default = self.value("mq.partitions_default", "", |text| match text.parse() {
            Ok(count @ 1..=10_000) => Ok(count),
            _ => Err("an integer from 1 to 10000"),
        })?;
        let quota_bytes = Some(self.value("mq.quota_bytes", "", parse_bytes)?).filter(|bytes| *bytes > 0);
        let rack =
            self.value(
                "mq.rack",
                "",
                |text| if text.len() <= 255 { Ok(text.to_owned()) } else { Err("at most 255 bytes") },
            )?;
        Ok(Mq {
            rack: Some(rack).filter(|rack| !rack.is_empty()),
            auto_create_topics: self
                .value("mq.auto_create_topics", "", |text| text.parse().map_err(|_| "true or false"))?,
            initial_rebalance_delay_ms: self.value("mq.initial_rebalance_delay_ms", "", |text| {
                text.parse().map_err(|_| "an integer from 0 to 65535")
            })?,
            partitions_default,
            retention_ms: self.value("mq.retention_ms", "", |text| match text.parse::<i64>() {
                // Kafka writes -1.
                Ok(-1 | 0) => Ok(None),
                Ok(ms @ 1..) => Ok(Some(ms)),
                _ => Err("a time in ms, or 0 for no limit"),
            })?,
            quota_bytes,
            disk_free_bytes_min: self.value("mq.disk_free_bytes_min", "", parse_bytes)?,
            cleanup_interval_ms: self.number("mq.cleanup_interval_ms", 1)?,
            scrub_interval_ms: self.number("mq.scrub_interval_ms", 0)?,
        })
    }

    fn tls(&mut self) -> Result<Tls, ConfigError> {
        let requires = |key, required| Err(ConfigError::Requires { key, required });
        let (cert, key, ca) = (self.file("tls.cert", None)?, self.file("tls.key", None)?, self.file("tls.ca", None)?);
        let client_auth = self.value("tls.client_auth", "", |text| match (text, ca.clone()) {
            ("false", _) => Ok(ClientAuth::Off),
            ("optional", Some(ca)) => Ok(ClientAuth::Optional { ca }),
            ("true", Some(ca)) => Ok(ClientAuth::Required { ca }),
            (_, Some(_)) => Err("true, false or optional"),
            (_, None) => Err("false, because tls.ca is not set"),
        })?;
        let clients = match (cert, key) {
            (Some(cert), Some(key)) => Some(ClientTls { cert, key, client_auth }),
            (Some(_), None) => return requires("tls.cert", "tls.key"),
            (None, Some(_)) => return requires("tls.key", "tls.cert"),
            (None, None) if ca.is_some() => return requires("tls.ca", "tls.cert"),
            (None, None) => None,
        };
        Ok(Tls { peers: self.peer_tls(clients.as_ref(), ca)?, clients })
    }

    fn peer_tls(
        &mut self,
        clients: Option<&ClientTls>,
        client_ca: Option<PathBuf>,
    ) -> Result<Option<PeerTls>, ConfigError> {
        let requires = |key, required| Err(ConfigError::Requires { key, required });
        let ca = self.file("tls.peer_ca", client_ca.as_ref())?;
        let defaults = clients.filter(|_| ca.is_some());
        let cert = self.file("tls.peer_cert", defaults.map(|tls| &tls.cert))?;
        let key = self.file("tls.peer_key", defaults.map(|tls| &tls.key))?;
        let name = self.value("tls.peer_name", "", |text| {
            (!text.is_empty()).then(|| text.to_owned().try_into().or(Err("a DNS name"))).transpose()
        })?;
        match (ca, cert, key) {
            (Some(ca), Some(cert), Some(key)) => Ok(Some(PeerTls { ca, cert, key, name, client_ca })),
            (None, None, None) => Ok(None),
            (Some(_), None, _) => requires("tls.peer_ca", "tls.peer_cert"),
            (_, Some(_), None) => requires("tls.peer_cert", "tls.peer_key"),
            (None, _, Some(_)) => requires("tls.peer_key", "tls.peer_ca"),
        }
    }

    fn auth(&mut self) -> Result<Auth, ConfigError> {
        let jwt_key = self.file("auth.jwt_key", None)?;
        if jwt_key.is_none() && self.layers.find("auth.jwt_method").is_some() {
            return Err(ConfigError::Requires { key: "auth.jwt_method", required: "auth.jwt_key" });
        }
        Ok(Auth {
            root_password_file: self.file("auth.root_password_file", None)?,
            token_ttl_s: self.number("auth.token_ttl_s", 1)?,
            jwt_key,
            jwt_method: self.value("auth.jwt_method", "", |text| Ok(text.to_owned()))?,
        })
    }

    fn limits(&mut self) -> Result<LimitValues, ConfigError> {
        let mut values = LimitValues::default();
        for limit in LIMITS {
            let path = limit.setting;
            values.set(*limit, if path.contains("bytes") { self.positive_size(path)? } else { self.number(path, 1)? });
        }
        Ok(values)
    }

    fn storage(&mut self) -> Result<StorageSettings, ConfigError> {
        let disk = self.value("storage.disk", "", parse_disk_mode)?;
        let segment_bytes = self.value("storage.segment_bytes", "", |text| match parse_bytes(text)? {
            bytes @ SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX => Ok(bytes),
            _ => Err("a size from 1MiB to 1GiB"),
        })?;
        let direct_io = self.value("storage.direct_io", "", |text| text.parse().map_err(|_| "true or false"))?;
        Ok(StorageSettings { disk, segment_bytes, direct_io })
    }

    fn consensus(&mut self, groups: u32) -> Result<ConsensusSettings, ConfigError> {
        let protocols: Protocols = self.parsed("consensus.protocol")?;
        if let Some(group) = protocols.group_max().filter(|group| group.0 >= groups) {
            return Err(ConfigError::Contradiction {
                left: format!("group {} of consensus.protocol = {protocols}", group.0),
                relation: "less than",
                right: format!("node.groups = {groups}"),
            });
        }
        let read = self.value("consensus.read", "", |text| match text {
            "read-index" => Ok(ReadMode::ReadIndex),
            "lease" => Ok(ReadMode::Lease),
            _ => Err("read-index or lease"),
        })?;
        let drift_ppm = self.value("consensus.drift_ppm", "", |text| match text.parse() {
            Ok(ppm @ 0..=DRIFT_PPM_MAX) => Ok(ppm),
            _ => Err("an integer from 0 to 400000"),
        })?;
        let heartbeat_ms: u32 = self.number("consensus.heartbeat_ms", 1)?;
        let election_ms_min: u32 = self.number("consensus.election_ms_min", 1)?;
        let election_ms_max: u32 = self.number("consensus.election_ms_max", 1)?;
        if u64::from(election_ms_min) <= 2 * u64::from(heartbeat_ms) {
            return Err(ConfigError::Contradiction {
                left: format!("consensus.election_ms_min = {election_ms_min}"),
                relation: "more than twice",
                right: format!("consensus.heartbeat_ms = {heartbeat_ms}"),
            });
        }
        if election_ms_max <= election_ms_min {
            return Err(ConfigError::Contradiction {
                left: format!("consensus.election_ms_max = {election_ms_max}"),
                relation: "more than",
                right: format!("consensus.election_ms_min = {election_ms_min}"),
            });
        }
        Ok(ConsensusSettings {
            heartbeat_ms,
            election_ms_min,
            election_ms_max,
            priority: self
                .value("consensus.priority", "", |text| text.parse().map_err(|_| "an integer from 0 to 255"))?,
            member_stable_s: self.number("consensus.member_stable_s", 0)?,
            snapshot_entries: self.number("consensus.snapshot_entries", 1)?,
            log_bytes_max: self.value("consensus.log_bytes_max", "", parse_bytes)?,
            snapshot_bytes_per_s: self.value("consensus.snapshot_bytes_per_s", "", parse_bytes)?,
            read,
            drift_ppm,
            protocols,
        })
    }
}

fn parse_member(text: &str) -> Option<InitialMember> {
    let (name, peer) = text.split_once('=')?;
    Some(InitialMember { name: parse_name(name).ok()?, peer: peer.parse().ok()? })
}

fn check_members(members: &[InitialMember], name: &str, own: &HostPort) -> Result<(), InitialClusterProblem> {
    if !(1..=5).contains(&members.len()) {
        return Err(InitialClusterProblem::Count(members.len()));
    }
    let (mut names, mut peers) = (BTreeSet::new(), BTreeSet::new());
    for member in members {
        if !names.insert(&member.name) {
            return Err(InitialClusterProblem::NameTwice(member.name.clone()));
        }
        if !peers.insert(&member.peer) {
            return Err(InitialClusterProblem::AddressTwice(member.peer.to_string()));
        }
    }
    match members.iter().find(|member| member.name == name) {
        None => Err(InitialClusterProblem::SelfMissing(name.to_owned())),
        Some(listed) if listed.peer != *own => {
            Err(InitialClusterProblem::SelfElsewhere { listed: listed.peer.to_string(), own: own.to_string() })
        }
        Some(_) => Ok(()),
    }
}

const REQUEST_BYTES_LIMIT: u64 = REQUEST_BYTES_CEILING as u64;
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// Two clocks can drift in opposite directions, so at 50% a lease would have no duration left.
const DRIFT_PPM_MAX: u32 = 400_000;
