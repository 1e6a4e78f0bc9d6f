//! The complete settings of a member. An invalid configuration is rejected here, before a file or socket is opened.

use std::net::SocketAddr;

use triune_member::host::{ConsensusSettings, StorageSettings};
use triune_member::limits::LimitValues;

use super::keys::{self, Scope};
use super::machine::Machine;
use super::reader::Reader;
use super::{
    Admin, Auth, Cache, ConfigError, Etcd, HostPort, InitialClusterProblem, Kafka, Layers, Listener, Mq, Node, Origin,
    Peer, Redis, Throwaway, Tls,
};

/// All settings of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "each field is a section of the configuration file")]
pub struct Resolved {
    pub node: Node,
    pub peer: Peer,
    pub etcd: Etcd,
    pub redis: Redis,
    pub cache: Cache,
    pub kafka: Kafka,
    pub mq: Mq,
    pub admin: Admin,
    pub storage: StorageSettings,
    pub consensus: ConsensusSettings,
    pub tls: Tls,
    pub auth: Auth,
    pub limits: LimitValues,
    pub(super) settings: Vec<Setting>,
}

/// One line of the configuration, as printed at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// In the form `section.name`.
    pub key: &'static str,
    /// The text that was parsed.
    pub value: String,
    /// The layer that supplied the value.
    pub origin: Origin,
}

/// The settings of `triune dev`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dev {
    /// Whether to empty the data directories first.
    pub fresh: bool,
    /// The directory that holds one subdirectory for each member.
    pub root: String,
    /// Named m1, m2 and so on.
    pub members: Vec<Resolved>,
}

impl Resolved {
    /// Resolves the settings of `triune start`.
    ///
    /// # Errors
    /// Reports the first invalid setting.
    pub fn start(layers: &Layers) -> Result<Self, ConfigError> {
        Self::of_member(layers, &Machine::detect(), 0, Vec::new())
    }

    /// The effective settings, in the order of [`keys::KEYS`].
    #[must_use]
    pub fn settings(&self) -> &[Setting] {
        &self.settings
    }

    /// What `triune member add` needs to know, each as `key=value`: the [shared](keys::is_shared) settings that were set
    /// explicitly, and `exposed=NAME` for each port that is advertised to other machines.
    #[must_use]
    pub fn shared_settings(&self) -> Vec<String> {
        let is_shared = |setting: &&Setting| setting.origin != Origin::Default && keys::is_shared(setting.key);
        let is_exposed = |listener: &Listener| self.advertised(*listener).is_some_and(|addr| !addr.is_loopback());
        let shared = self.settings.iter().filter(is_shared).map(|setting| format!("{}={}", setting.key, setting.value));
        let exposed = Listener::ALL.into_iter().filter(is_exposed);
        shared.chain(exposed.map(|listener| format!("exposed={}", listener.name()))).collect()
    }

    /// The address to listen on, or `None` if the port is disabled.
    #[must_use]
    pub fn bind_addr(&self, listener: Listener) -> Option<SocketAddr> {
        listener.is_open(&self.node.listeners).then_some(match listener {
            Listener::Peer => self.peer.addr,
            Listener::Etcd => self.etcd.addr,
            Listener::Redis => self.redis.addr,
            Listener::RedisCluster => self.redis.cluster_addr,
            Listener::Kafka => self.kafka.addr,
            Listener::Admin => self.admin.addr,
        })
    }

    /// The address that others connect to. `None` if the port is disabled, and for the admin port.
    #[must_use]
    pub fn advertised(&self, listener: Listener) -> Option<&HostPort> {
        listener.is_open(&self.node.listeners).then_some(match listener {
            Listener::Peer => &self.peer.advertise,
            Listener::Etcd => &self.etcd.advertise,
            Listener::Redis => &self.redis.advertise,
            Listener::RedisCluster => &self.redis.cluster_advertise,
            Listener::Kafka => &self.kafka.advertise,
            Listener::Admin => return None,
        })
    }

    /// The scheme of the port's URL in etcd's member list.
    #[must_use]
    pub fn scheme(&self, listener: Listener) -> &'static str {
        if self.has_tls(listener) { "https" } else { "http" }
    }

    /// The ports that this member opens.
    pub fn listeners(&self) -> impl Iterator<Item = (Listener, SocketAddr)> {
        Listener::ALL.into_iter().filter_map(|listener| Some((listener, self.bind_addr(listener)?)))
    }

    /// `index` counts the members of `triune dev` from 0 and selects their default ports.
    pub(super) fn of_member(
        layers: &Layers,
        machine: &Machine,
        index: u16,
        mut defaults: Vec<(&'static str, String)>,
    ) -> Result<Self, ConfigError> {
        for listener in Listener::ALL {
            defaults.push((listener.addr_key(), default_addr(layers, listener, index)?));
        }
        let resolved = Reader::new(layers, &defaults).read_all(machine)?;
        resolved.check_listeners()?;
        Ok(resolved)
    }

    fn has_tls(&self, listener: Listener) -> bool {
        if listener == Listener::Peer { self.tls.peers.is_some() } else { self.tls.clients.is_some() }
    }

    /// What the port needs before other machines may reach it.
    fn missing_protection(&self, listener: Listener) -> Option<&'static str> {
        match (listener, self.has_tls(listener), self.auth.root_password_file.is_some()) {
            (Listener::Peer, true, _) | (_, true, true) => None,
            (Listener::Peer, false, _) => Some("mutual TLS (--tls-ca, --tls-cert, --tls-key)"),
            (_, false, false) => Some("TLS (--tls-cert, --tls-key) and users (--root-password-file)"),
            (_, false, true) => Some("TLS (--tls-cert, --tls-key)"),
            (_, true, false) => Some("users (--root-password-file)"),
        }
    }

    fn check_listeners(&self) -> Result<(), ConfigError> {
        for (index, (listener, addr)) in self.listeners().enumerate() {
            if !addr.ip().is_loopback()
                && !self.node.insecure
                && let Some(missing) = self.missing_protection(listener)
            {
                return Err(ConfigError::Exposed { listener, addr, missing });
            }
            if let Some((first, _)) = self.listeners().take(index).find(|(_, other)| *other == addr) {
                return Err(ConfigError::SameAddress { first, second: listener, addr });
            }
        }
        Ok(())
    }
}

impl Dev {
    /// All members of `dev` vote, and a cluster has at most five voters.
    pub const MEMBERS_MAX: u16 = 5;

    /// Resolves `count` members on loopback. Member n adds n-1 to the Redis and Kafka ports and 100·(n-1) to the rest.
    /// With `tls`, they use throwaway certificates, which the caller must create.
    ///
    /// # Errors
    /// Reports the first invalid setting.
    pub fn resolve(layers: &Layers, fresh: bool, count: u16, tls: bool) -> Result<Self, ConfigError> {
        if !(1..=Self::MEMBERS_MAX).contains(&count) {
            return Err(InitialClusterProblem::Count(count.into()).into());
        }
        if let Some(key) = layers.keys().find(|key| key.scope == Scope::Start) {
            let origin = layers.find(key.path).map_or(Origin::Default, |written| written.origin.clone());
            return Err(ConfigError::NotInDev { key: key.path, origin });
        }
        let root = layers.find("node.data_dir").map_or("./triune-dev", |written| &written.text);
        let peer = |index| Ok(format!("m{}={}", index + 1, default_addr(layers, Listener::Peer, index)?));
        let cluster = (0..count).map(peer).collect::<Result<Vec<_>, ConfigError>>()?.join(",");
        let machine = Machine::detect();
        let members = (0..count).map(|index| {
            let name = format!("m{}", index + 1);
            let data_dir = format!("{root}/{name}");
            let mut layers = layers.clone();
            layers.replace_text("node.data_dir", &data_dir);
            if tls {
                for (key, file) in [("tls.ca", "ca"), ("tls.cert", "member"), ("tls.key", "member-key")] {
                    layers.set_flag(key, Throwaway::under(root).path(file));
                }
            }
            let defaults = vec![
                ("node.name", name),
                ("node.data_dir", data_dir),
                ("node.initial_cluster", cluster.clone()),
                ("cache.memory_databases", "8-15".to_owned()),
                // Members start and stop at slightly different times, so a refused peer connection is normal.
                ("node.log_level", "warn,triune_transport=error".to_owned()),
            ];
            Resolved::of_member(&layers, &machine, index, defaults)
        });
        Ok(Self { fresh, root: root.to_owned(), members: members.collect::<Result<_, _>>()? })
    }
}

fn default_addr(layers: &Layers, listener: Listener, index: u16) -> Result<String, ConfigError> {
    let offset = Reader::new(layers, &[]).port_offset()?;
    let port = u32::from(listener.default_port() + listener.dev_step() * index) + u32::from(offset);
    let port = u16::try_from(port).map_err(|_| ConfigError::PortTooHigh { listener, port })?;
    Ok(format!("127.0.0.1:{port}"))
}
