//! The settings of a member that an application embeds. They are resolved and checked like those of `triune start`.

use std::fmt::{self, Display};
use std::path::Path;

use triune_listener::HostPort;
use triune_member::{Error, ErrorKind};

use super::error::ConfigError;
use super::layers::Layers;
use super::listener::Listener;
use super::origin::Origin;
use super::resolve::Resolved;
use super::sections::parse_members;

/// The settings of a [`Node`](crate::Node): those of `triune start`, with the same names, defaults and checks.
///
/// ```
/// use triune_node::Config;
///
/// let config = Config::new("a", "data/a")
///     .peers([("a", "127.0.0.1:7401"), ("b", "127.0.0.1:7402"), ("c", "127.0.0.1:7403")])
///     .redis_addr("127.0.0.1:6379")
///     .set("node.memory_budget", "2GiB");
/// ```
///
/// A wrong setting is reported when the node starts. These things differ from the binary:
///
/// - A client port is opened only if its address is set. If `node.listeners` is set, that selects the ports instead.
/// - The `TRIUNE_*` variables are not read.
/// - The log goes to the application's `tracing` subscriber, so `node.log_level` and `node.log_format` are errors.
/// - `node.memory_budget` counts the whole process, including the application's own memory. See
///   [`CountingAllocator`](crate::CountingAllocator).
#[derive(Clone)]
#[must_use]
pub struct Config {
    layers: Layers,
    /// The first error of a setter.
    error: Option<Error>,
}

impl Config {
    /// Returns the settings for a cluster of one member. `name` must be unique in the cluster, and `data_dir` is
    /// created if necessary.
    pub fn new(name: &str, data_dir: impl AsRef<Path>) -> Self {
        let config = Self { layers: Layers::default(), error: None };
        config.set("node.name", name).set_path("node.data_dir", data_dir.as_ref())
    }

    /// Parses the text of a configuration file.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if the text is not TOML, or has an unknown setting.
    pub fn from_toml(text: &str) -> Result<Self, Error> {
        let mut layers = Layers::default();
        layers.read_toml(text, Origin::Program).map_err(rejected)?;
        Ok(Self { layers, error: None })
    }

    /// Reads a configuration file, as `triune start --config` does.
    ///
    /// # Errors
    /// As [`Self::from_toml`], and if the file cannot be read.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, Error> {
        let mut layers = Layers::default();
        layers.read_file(path.as_ref().to_owned()).map_err(rejected)?;
        Ok(Self { layers, error: None })
    }

    /// Lists the name and the `host:port` of each member of a new cluster, including this one. All members need the
    /// same list. It is the setting `node.initial_cluster`.
    pub fn peers(self, members: impl IntoIterator<Item = (impl Display, impl Display)>) -> Self {
        let members = Vec::from_iter(members.into_iter().map(|(name, addr)| format!("{name}={addr}")));
        self.set("node.initial_cluster", members.join(","))
    }

    /// Joins a running cluster through these peer addresses, after [`Node::add_member`](crate::Node::add_member).
    pub fn join(self, addrs: impl IntoIterator<Item = impl Display>) -> Self {
        let addrs = Vec::from_iter(addrs.into_iter().map(|addr| addr.to_string()));
        if addrs.is_empty() {
            // The member would form a cluster of its own.
            return self.fail(Error::new(ErrorKind::Invalid, "node.join: expected at least one peer address"));
        }
        self.set("node.join", addrs.join(","))
    }

    /// Sets the `host:port` to listen on for other members. Default: this member's entry in [`Self::peers`]. A member
    /// without peers opens no such port. To let its cluster grow, set this from any later start on.
    pub fn peer_addr(self, addr: impl Display) -> Self {
        self.set("peer.addr", addr)
    }

    /// Opens a port for etcd clients.
    pub fn etcd_addr(self, addr: impl Display) -> Self {
        self.open(Listener::Etcd, &addr)
    }

    /// Opens a port for Redis clients. For Redis Cluster clients, set `redis.cluster_addr`.
    pub fn redis_addr(self, addr: impl Display) -> Self {
        self.open(Listener::Redis, &addr)
    }

    /// Opens a port for Kafka clients.
    pub fn kafka_addr(self, addr: impl Display) -> Self {
        self.open(Listener::Kafka, &addr)
    }

    /// Opens a port for the console, the metrics, the health checks and the admin API.
    pub fn admin_addr(self, addr: impl Display) -> Self {
        self.open(Listener::Admin, &addr)
    }

    /// Enables authentication. The file has the initial password of the user `root`.
    pub fn root_password_file(self, path: impl AsRef<Path>) -> Self {
        self.set_path("auth.root_password_file", path.as_ref())
    }

    /// Allows ports that other machines can reach without TLS or authentication, as `--insecure` does. Anyone on the
    /// network can then read and change all data.
    pub fn insecure(self) -> Self {
        self.set("node.insecure", "true")
    }

    /// Changes any setting. `key` is its name in the configuration file, such as `tls.cert`, and `value` is written as
    /// on the command line.
    pub fn set(mut self, key: &str, value: impl Display) -> Self {
        match self.layers.set(key, value.to_string()) {
            Ok(()) => self,
            Err(error) => self.fail(rejected(error)),
        }
    }

    /// Checks all settings. It blocks its thread while it resolves host names.
    pub(crate) fn resolve(mut self) -> Result<Resolved, Error> {
        let has_peer_addr =
            ["peer.addr", "node.listen_host", "node.port_offset"].into_iter().any(|key| self.text(key).is_some());
        if !has_peer_addr && let Some(addr) = self.listed_addr() {
            self = self.peer_addr(addr);
        }
        match self.error {
            Some(error) => Err(error),
            None => Resolved::embedded(&self.layers).map_err(rejected),
        }
    }

    /// Returns this member's address in `node.initial_cluster`.
    fn listed_addr(&self) -> Option<HostPort> {
        let name = self.text("node.name")?;
        let members = parse_members(self.text("node.initial_cluster")?).ok()?;
        members.into_iter().find(|member| member.name == name).map(|member| member.peer)
    }

    fn open(mut self, listener: Listener, addr: &dyn Display) -> Self {
        if let Some(listed) = self.text("node.listeners") {
            let listeners = format!("{listed},{}", listener.name());
            self = self.set("node.listeners", listeners);
        }
        self.set(listener.addr_key().path, addr)
    }

    /// An empty path is an error, because the setting would take it for "no file".
    fn set_path(self, key: &str, path: &Path) -> Self {
        match path.to_str().filter(|text| !text.is_empty()) {
            Some(text) => self.set(key, text),
            None => self.fail(Error::new(ErrorKind::Invalid, format!("{key} = {path:?}: expected a path in UTF-8"))),
        }
    }

    fn text(&self, key: &str) -> Option<&str> {
        self.layers.find(key).map(|written| written.text.as_str())
    }

    fn fail(self, error: Error) -> Self {
        Self { error: self.error.or(Some(error)), layers: self.layers }
    }
}

impl fmt::Debug for Config {
    /// Leaves out the values, because the URL of a SQL source can have a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = Vec::from_iter(self.layers.keys().map(|key| key.path));
        f.debug_struct("Config").field("keys", &keys).finish_non_exhaustive()
    }
}

fn rejected(error: ConfigError) -> Error {
    let kind = match error {
        // The name of a new machine may not be in DNS yet.
        ConfigError::Unresolved { .. } => ErrorKind::Unavailable,
        _ => ErrorKind::Invalid,
    };
    Error::new(kind, format!("{:#}", anyhow::Error::new(error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(config: Config) -> String {
        let resolved = config.resolve().unwrap();
        Vec::from_iter(resolved.listeners().map(|(listener, addr)| format!("{}={}", listener.name(), addr.port())))
            .join(" ")
    }

    #[test]
    fn a_setting_without_effect_is_an_error() {
        for (key, value, advice) in [
            ("node.log_level", "debug", "subscriber"),
            ("kafka.advertise", "proxy:9092", "without kafka.addr"),
            ("archive.retention", "30d", "without archive.url"),
        ] {
            let error = Config::new("a", "data").set(key, value).resolve().unwrap_err();
            assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(advice), "{error}");
        }
    }

    #[test]
    fn only_the_requested_ports_are_opened() {
        let config = Config::new("b", "data").peers([("a", "127.0.0.1:1"), ("b", "127.0.0.1:2")]);
        assert_eq!(ports(config.clone()), "peer=2");
        assert_eq!(ports(config.clone().redis_addr("127.0.0.1:3")), "peer=2 redis=3");
        assert_eq!(ports(config.set("node.listeners", "etcd").admin_addr("127.0.0.1:4")), "peer=2 etcd=2379 admin=4");
        let file = Config::from_toml("kafka.addr = '127.0.0.1:5'").unwrap();
        assert_eq!(ports(file.peer_addr("127.0.0.1:2")), "peer=2 kafka=5");
    }
}
