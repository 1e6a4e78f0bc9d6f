//! The ports of a member: their names, settings and default numbers.

/// A client protocol that `--listeners` can enable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Api {
    /// The key-value store and transactions, over the etcd v3 API.
    Etcd,
    /// The cache, on two ports.
    Redis,
    /// The message queue.
    Kafka,
    /// Metrics and health checks over HTTP.
    Admin,
}

impl Api {
    /// Parses the value of `--listeners`.
    pub(crate) fn parse_list(text: &str) -> Result<Vec<Self>, &'static str> {
        let parse = |name| match name {
            "etcd" => Ok(Self::Etcd),
            "redis" => Ok(Self::Redis),
            "kafka" => Ok(Self::Kafka),
            "admin" => Ok(Self::Admin),
            _ => Err("a comma-separated list of: etcd, redis, kafka, admin"),
        };
        text.split(',').filter(|name| !name.is_empty()).map(parse).collect()
    }
}

/// A port that a member listens on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listener {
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
    /// Metrics and health checks.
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
        match self {
            Self::Peer => 2380,
            Self::Etcd => 2379,
            Self::Redis => 6379,
            Self::RedisCluster => 7000,
            Self::Kafka => 9092,
            Self::Admin => 8379,
        }
    }

    /// The distance between the ports of consecutive members of `triune dev`.
    pub(super) fn dev_step(self) -> u16 {
        match self {
            Self::Redis | Self::RedisCluster | Self::Kafka => 1,
            Self::Peer | Self::Etcd | Self::Admin => 100,
        }
    }

    pub(super) fn addr_key(self) -> &'static str {
        match self {
            Self::Peer => "peer.addr",
            Self::Etcd => "etcd.addr",
            Self::Redis => "redis.addr",
            Self::RedisCluster => "redis.cluster_addr",
            Self::Kafka => "kafka.addr",
            Self::Admin => "admin.addr",
        }
    }
}
