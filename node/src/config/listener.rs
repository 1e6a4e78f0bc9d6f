//! The ports of a member: their names, settings and default numbers.

use std::net::{SocketAddr, ToSocketAddrs as _};

use triune_listener::HostPort;
use triune_member::settings::{Key, Parsed, keyword, list, local};

/// Where a port listens, and where others reach it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Port {
    /// The address to bind.
    pub(crate) addr: SocketAddr,
    /// The address that others connect to. By default it is `addr` as written, so a host name stays a name and peers resolve it each time they connect.
    pub(crate) advertise: HostPort,
}

/// A client protocol that `--listeners` can enable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Api {
    /// The key-value store and transactions, over the etcd v3 API.
    Etcd,
    /// The cache, on two ports.
    Redis,
    /// The message queue.
    Kafka,
    /// The admin API, the console, metrics and health checks, over HTTP.
    Admin,
}

impl Api {
    /// The default of `--listeners`.
    pub(crate) const ALL_NAMES: &str = "etcd,redis,kafka,admin";

    /// Parses the value of `--listeners`.
    pub(crate) fn parse_list(text: &str) -> Parsed<Vec<Self>> {
        let names = [("etcd", Self::Etcd), ("redis", Self::Redis), ("kafka", Self::Kafka), ("admin", Self::Admin)];
        let apis = list(text).map(|name| keyword(name, &names));
        apis.collect::<Option<_>>().ok_or("a comma-separated list of: etcd, redis, kafka, admin")
    }
}

/// A port that a member listens on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Listener {
    /// For the other members. Always open.
    Peer,
    /// gRPC, and etcd's HTTP pages.
    Etcd,
    /// Behaves like a single Redis server.
    Redis,
    /// Behaves like a node of Redis Cluster.
    RedisCluster,
    /// Behaves like a Kafka broker.
    Kafka,
    /// The admin API, the console, metrics and health checks.
    Admin,
}

impl Listener {
    pub(crate) const ALL: [Self; 6] =
        [Self::Peer, Self::Etcd, Self::Redis, Self::RedisCluster, Self::Kafka, Self::Admin];

    /// The `X` in the flags `--X-addr` and `--X-advertise`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Peer => "peer",
            Self::Etcd => "etcd",
            Self::Redis => "redis",
            Self::RedisCluster => "redis-cluster",
            Self::Kafka => "kafka",
            Self::Admin => "admin",
        }
    }

    pub(crate) fn is_open(self, listeners: &[Api]) -> bool {
        listeners.contains(&match self {
            Self::Peer => return true,
            Self::Etcd => Api::Etcd,
            Self::Redis | Self::RedisCluster => Api::Redis,
            Self::Kafka => Api::Kafka,
            Self::Admin => Api::Admin,
        })
    }

    pub(crate) fn default_port(self) -> u16 {
        self.addr_key().default.parse::<SocketAddr>().expect("the default is an address").port()
    }

    /// The distance between the ports of consecutive members of `triune dev`.
    pub(super) fn dev_step(self) -> u16 {
        match self {
            Self::Redis | Self::RedisCluster | Self::Kafka => 1,
            Self::Peer | Self::Etcd | Self::Admin => 100,
        }
    }

    /// Returns the setting of the address to listen on.
    pub(super) fn addr_key(self) -> Key {
        let (path, flag, default, help) = match self {
            Self::Peer => ("peer.addr", "peer-addr", "127.0.0.1:2380", "Address to listen on for peer traffic"),
            Self::Etcd => ("etcd.addr", "etcd-addr", "127.0.0.1:2379", "Address to listen on for etcd clients"),
            Self::Redis => ("redis.addr", "redis-addr", "127.0.0.1:6379", "Address to listen on for Redis clients"),
            Self::RedisCluster => (
                "redis.cluster_addr",
                "redis-cluster-addr",
                "127.0.0.1:7000",
                "Address to listen on for Redis Cluster clients",
            ),
            Self::Kafka => ("kafka.addr", "kafka-addr", "127.0.0.1:9092", "Address to listen on for Kafka clients"),
            Self::Admin => (
                "admin.addr",
                "admin-addr",
                "127.0.0.1:8379",
                "Address to listen on for the admin API, the console, metrics and health checks",
            ),
        };
        Key { help, ..local(path, flag, default).named("HOST:PORT").per_member() }
    }

    /// Returns the setting of the address that others connect to.
    ///
    /// The admin port has no such setting: commands combine the host of their endpoint with its port number.
    pub(crate) fn advertise_key(self) -> Option<Key> {
        let (path, flag, help) = match self {
            Self::Peer => ("peer.advertise", "peer-advertise", "Address to advertise to peers [default: --peer-addr]"),
            Self::Etcd => {
                ("etcd.advertise", "etcd-advertise", "Address to advertise to etcd clients [default: --etcd-addr]")
            }
            Self::Redis => {
                ("redis.advertise", "redis-advertise", "Address to advertise to Redis clients [default: --redis-addr]")
            }
            Self::RedisCluster => (
                "redis.cluster_advertise",
                "redis-cluster-advertise",
                "Address to advertise to Redis Cluster clients [default: --redis-cluster-addr]",
            ),
            Self::Kafka => {
                ("kafka.advertise", "kafka-advertise", "Address to advertise to Kafka clients [default: --kafka-addr]")
            }
            Self::Admin => return None,
        };
        let key = Key { help, ..local(path, flag, "").named("HOST:PORT") };
        // With one member, `triune dev` accepts those of the client ports, which a container may publish elsewhere.
        Some(if self == Self::Peer { key.per_member() } else { key })
    }
}

/// Parses an address to listen on. A host name is resolved now, which can block; `localhost` always means 127.0.0.1.
///
/// Of several addresses, one that other machines can reach is preferred, then IPv4. Peers try all of them.
///
/// # Errors
/// Describes the valid values.
pub(crate) fn parse_bind(text: &str) -> Parsed<SocketAddr> {
    let numeric = text.strip_prefix("localhost:").map(|port| format!("127.0.0.1:{port}"));
    if let Ok(addr) = numeric.as_deref().unwrap_or(text).parse() {
        return Ok(addr);
    }
    let addrs = text.parse::<HostPort>()?.as_str().to_socket_addrs().into_iter().flatten();
    let best = addrs.min_by_key(|addr| (addr.ip().is_loopback(), addr.is_ipv6()));
    best.ok_or(UNRESOLVED)
}

/// What [`parse_bind`] expects of a well-formed name that is not in DNS.
pub(super) const UNRESOLVED: &str = "an IP address or a host name that resolves on this machine";

/// Parses an address that others connect to.
///
/// # Errors
/// Describes the valid values.
pub(crate) fn connectable(text: &str) -> Parsed<HostPort> {
    let addr: HostPort = text.parse()?;
    let is_wildcard = addr.ip().is_some_and(|ip| ip.is_unspecified());
    if is_wildcard { Err("the machine's host name or IP address, not a wildcard address") } else { Ok(addr) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_host_and_port() {
        for text in ["127.0.0.1:1", "[::1]:2380", "m1.triune.svc:2380"] {
            assert_eq!(text.parse::<HostPort>().map(|a| a.to_string()).as_deref(), Ok(text));
        }
        for text in ["", ":1", "host", "host:", "host:0", "host:65536", "http://host:1", "::1:2380", "a b:1"] {
            assert!(text.parse::<HostPort>().is_err(), "{text}");
        }
        assert_eq!(parse_bind("localhost:80"), Ok(SocketAddr::from(([127, 0, 0, 1], 80))));
        // In capitals the name goes through the system's resolver.
        assert_eq!(parse_bind("LOCALHOST:80"), Ok(SocketAddr::from(([127, 0, 0, 1], 80))));
        assert_eq!(parse_bind("http://host:80"), Err("host:port"));
    }
}
