//! The complete settings of a member. An invalid configuration is rejected here, before a file or socket is opened.
//!
//! ```text
//! Layers: what the operator wrote ─ Texts: with defaults for the rest ─ parse each section ─ check the whole ─ Resolved
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
#[cfg(feature = "cli")]
use std::path::{Path, PathBuf};

use triune_listener::HostPort;
use triune_member::host::{ConsensusSettings, StorageSettings};
use triune_member::limits::LimitValues;
use triune_member::settings::{Invalid, Key, Parsed, Section, TextOf, duration, number, positive};
use triune_mq::internal::store::limits::PARTITIONS;

use super::archive::{ArchiveSection, StandbySection};
#[cfg(feature = "cli")]
use super::dev_certificates::DevCertificates;
use super::error::{ConfigError, InitialClusterProblem};
use super::keys::{self, KEYS};
use super::layers::Layers;
use super::listener::{Api, Listener, Port, UNRESOLVED, connectable, parse_bind};
use super::memory;
use super::name::{DATA_ROOT, default_name};
use super::normal_form::normal_form;
use super::origin::Origin;
use super::sections::{Auth, InitialMember, Node, Oidc, Peer, Tls, advertised_host, host, memory_budget};
use super::sources::{self, SourceHistory, SourceUrls};
use crate::stores;

/// All settings of one member. Most public fields are a section of the configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Resolved {
    pub(crate) node: Node,
    pub(crate) peer: Peer,
    pub(crate) kv: triune_kv::config::Settings,
    pub(crate) cache: triune_cache::config::Settings,
    pub(crate) mq: triune_mq::config::Settings,
    pub(crate) sources: SourceUrls,
    pub(crate) source_history: SourceHistory,
    pub(crate) archive: ArchiveSection,
    pub(crate) standby: StandbySection,
    pub(crate) storage: StorageSettings,
    pub(crate) consensus: ConsensusSettings,
    pub(crate) tls: Tls,
    pub(crate) auth: Auth,
    pub(crate) oidc: Oidc,
    pub(crate) limits: LimitValues,
    /// Whether the member belongs to a read-only copy. It is not a setting: only `triune dev --from` sets it.
    pub(crate) is_read_only: bool,
    /// Whether the member runs within an application, which owns the process and its environment.
    pub(crate) is_embedded: bool,
    /// Whether the advertised Kafka address depends on the client, as for `triune dev` in a container.
    pub(crate) is_dev_container: bool,
    /// The ports that `--listeners` can open.
    ports: BTreeMap<Listener, Port>,
    settings: Vec<Setting>,
}

/// One line of the configuration, as printed at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Setting {
    /// The setting's path, in the form `section.name`.
    pub(crate) key: &'static str,
    /// The text that was parsed, without passwords.
    pub(crate) value: String,
    /// The layer that supplied the value.
    pub(crate) origin: Origin,
}

/// The settings of `triune dev`.
#[cfg(feature = "cli")]
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Dev {
    /// Whether to empty the data directories first.
    pub(crate) fresh: bool,
    /// The directory that holds one subdirectory for each member.
    pub(crate) root: String,
    /// The members, named m1, m2 and so on.
    pub(crate) members: Vec<Resolved>,
}

impl Resolved {
    /// Resolves the settings of `triune start`.
    ///
    /// # Errors
    /// Reports the first invalid setting.
    #[cfg(feature = "cli")]
    pub(crate) fn start(layers: &Layers) -> Result<Self, ConfigError> {
        Self::of_member(Texts { layers, defaults: Vec::new() }, &Listener::ALL)
    }

    /// Like [`Self::start`], for a member within an application. Unless `node.listeners` is set, only the client ports
    /// whose addresses are set are opened.
    pub(super) fn embedded(layers: &Layers) -> Result<Self, ConfigError> {
        let mut listeners = Listener::ALL.to_vec();
        if layers.find("node.listeners").is_none() {
            listeners.retain(|it| *it == Listener::Peer || layers.find(it.addr_key().path).is_some());
        }
        if let Some((key, origin)) = layers.first_of(["node.log_level", "node.log_format"]) {
            return Err(ConfigError::NotEmbedded { key, origin });
        }
        for closed in Listener::ALL.into_iter().filter(|listener| !listeners.contains(listener)) {
            if let Some((key, origin)) = layers.first_of(closed.advertise_key().map(|key| key.path)) {
                return Err(ConfigError::NoEffect { key, origin, required: closed.addr_key().path });
            }
        }
        let resolved = Self::of_member(Texts { layers, defaults: Vec::new() }, &listeners)?;
        Ok(Self { is_embedded: true, ..resolved })
    }

    /// The effective settings, in the order of [`keys::KEYS`].
    pub(crate) fn settings(&self) -> &[Setting] {
        &self.settings
    }

    /// Whether the operator has set `key`, which has the form `section.name`.
    pub(crate) fn is_set(&self, key: &str) -> bool {
        self.settings.iter().any(|setting| setting.key == key && setting.origin != Origin::Default)
    }

    /// Returns a port's addresses, or `None` if the port is closed.
    pub(crate) fn port(&self, listener: Listener) -> Option<&Port> {
        self.ports.get(&listener).filter(|_| listener.is_open(&self.node.listeners))
    }

    /// The port for the other members.
    pub(crate) fn peer_port(&self) -> &Port {
        self.port(Listener::Peer).expect("it is always open")
    }

    /// Whether the member is embedded, and no setting mentions peers. It then does not bind [`Self::peer_port`].
    pub(crate) fn is_standalone(&self) -> bool {
        const PEER_KEYS: [&str; 7] = [
            "peer.addr",
            "peer.advertise",
            "node.initial_cluster",
            "node.join",
            "node.listen_host",
            "node.advertise_host",
            "node.port_offset",
        ];
        self.is_embedded && !PEER_KEYS.into_iter().any(|key| self.is_set(key))
    }

    /// The ports that this member opens.
    pub(crate) fn listeners(&self) -> impl Iterator<Item = (Listener, SocketAddr)> {
        Listener::ALL.into_iter().filter_map(|listener| Some((listener, self.port(listener)?.addr)))
    }

    /// Whether the admin port is exposed without TLS and authentication, which `--insecure` allows.
    pub(crate) fn is_admin_port_unprotected(&self) -> bool {
        self.missing_protection(Listener::Admin).is_some()
    }

    /// Parses and checks the settings of one member.
    fn of_member(mut texts: Texts<'_>, listeners: &[Listener]) -> Result<Self, ConfigError> {
        texts.compute_defaults()?;
        texts.check_pairs()?;
        texts.check_effects()?;
        let ports = listeners.iter().map(|&it| Ok((it, texts.port(it)?))).collect::<Result<_, ConfigError>>()?;
        let node = texts.section()?;
        let limits = texts.limits(&node)?;
        let resolved = Self {
            ports,
            node,
            peer: texts.section()?,
            kv: texts.section()?,
            cache: texts.section()?,
            mq: texts.section()?,
            sources: texts.sources()?,
            source_history: texts.section()?,
            archive: texts.section()?,
            standby: texts.section()?,
            storage: texts.section()?,
            consensus: texts.section()?,
            tls: texts.section()?,
            auth: texts.section()?,
            oidc: texts.section()?,
            limits,
            is_read_only: false,
            is_embedded: false,
            is_dev_container: false,
            settings: KEYS.iter().map(|key| texts.setting(key.path)).collect(),
        };

        resolved.check_archive().map_err(|invalid| texts.reject(invalid))?;
        resolved.check_partitions().map_err(|invalid| texts.reject(invalid))?;
        let own = &resolved.peer_port().advertise;
        // With `--initial-cluster`, the member may bootstrap a cluster instead of joining one, so it can list only
        // itself.
        if !resolved.is_set("node.initial_cluster") && resolved.node.join == [own.clone()] {
            return Err(ConfigError::JoinSelf { own: own.to_string() });
        }
        check_members(&resolved.node, own)?;
        resolved.check_listeners()?;
        Ok(resolved)
    }

    /// Checks the archive and the standby against the other sections.
    fn check_archive(&self) -> Result<(), Invalid> {
        let has_both_buckets = self.is_set("archive.url") && self.archive.url.is_some() && self.mq.bucket.is_some();
        if has_both_buckets && self.mq.bucket_delete_delay < self.archive.retention {
            let expected = "at least archive.retention, because a restore needs the tiered objects of its time";
            return Err(Invalid { path: "mq.bucket_delete_delay", expected });
        }
        if self.archive.url.is_some() && self.consensus.log_bytes_max < 1 << 20 {
            let expected = "at least 1MiB, because the archive is read from the retained log";
            return Err(Invalid { path: "consensus.log_retention_size", expected });
        }
        if self.standby.url.is_some() && !self.node.initial_cluster.iter().any(|it| it.name == self.node.name) {
            return Err(Invalid {
                path: "standby.url",
                expected: "none, because this member is not in node.initial_cluster",
            });
        }
        Ok(())
    }

    /// Checks that a topic with the default number of partitions can be created.
    fn check_partitions(&self) -> Result<(), Invalid> {
        if u64::from(self.mq.partitions_default.unsigned_abs()) > self.limits.get(PARTITIONS) {
            return Err(Invalid { path: "mq.partitions_default", expected: "at most mq.partitions_max" });
        }
        Ok(())
    }

    fn has_tls(&self, listener: Listener) -> bool {
        if listener == Listener::Peer { self.tls.peer_ca.is_some() } else { self.tls.cert.is_some() }
    }

    /// What the port needs before other machines may reach it.
    fn missing_protection(&self, listener: Listener) -> Option<&'static str> {
        match (listener, self.has_tls(listener), self.auth.root_password_file.is_some()) {
            (Listener::Peer, true, _) | (_, true, true) => None,
            (Listener::Peer, false, _) => Some("mutual TLS (--tls-ca, --tls-cert, --tls-key)"),
            (_, false, false) => Some("TLS (--tls-cert, --tls-key) and authentication (--root-password-file)"),
            (_, false, true) => Some("TLS (--tls-cert, --tls-key)"),
            (_, true, false) => Some("users (--root-password-file)"),
        }
    }

    /// Fails if an unprotected port is exposed without `--insecure`, or two ports have the same address.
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

#[cfg(feature = "cli")]
impl Dev {
    /// All members of `dev` vote, and a cluster has at most five voters.
    pub(crate) const MEMBERS_MAX: u16 = 5;
    /// The settings for which a directory under the root stands in for object storage by default, and the directories'
    /// names.
    pub(crate) const DIRS: [(&str, &str); 2] = [("mq.bucket", "bucket"), ("archive.url", "archive")];

    /// Resolves `count` members. Member n adds n-1 to the Redis and Kafka ports and 100·(n-1) to the rest. With `tls`,
    /// they use throwaway certificates, which the caller must create.
    ///
    /// # Errors
    /// Reports the first invalid setting.
    pub(crate) fn resolve(layers: &Layers, count: u16, tls: bool) -> Result<Self, ConfigError> {
        Self::resolve_on(layers, count, tls, &BTreeMap::new())
    }

    /// Like [`Self::resolve`], but `ports` replaces the default port of a member's index and listener.
    pub(crate) fn resolve_on(
        layers: &Layers,
        count: u16,
        tls: bool,
        ports: &BTreeMap<(u16, Listener), u16>,
    ) -> Result<Self, ConfigError> {
        Self::check_keys(layers, count)?;
        let root = Self::root_in(layers);
        let listen_host = Texts { layers, defaults: Vec::new() }.value(known("node.listen_host"), host)?;
        let is_wildcard = parse_bind(&format!("{listen_host}:0")).is_ok_and(|addr| addr.ip().is_unspecified());
        let addr = |index: u16, listener: Listener| {
            let port =
                ports.get(&(index, listener)).map_or_else(|| default_port(layers, listener, index), |it| Ok(*it));
            // The peers are all in this process.
            let host = if listener == Listener::Peer { LOOPBACK } else { listen_host.as_str() };
            port.map(|port| format!("{host}:{port}"))
        };
        let peer = |index| Ok(format!("m{}={}", index + 1, addr(index, Listener::Peer)?));
        let cluster = (0..count).map(peer).collect::<Result<Vec<_>, ConfigError>>()?.join(",");
        let members = (0..count).map(|index| {
            let name = format!("m{}", index + 1);
            let data_dir = format!("{root}/{name}");
            let mut layers = layers.clone();
            layers.replace_text("node.data_dir", &data_dir);
            if tls {
                for (key, file) in [("tls.ca", "ca"), ("tls.cert", "member"), ("tls.key", "member-key")] {
                    layers.set_flag(key, DevCertificates::under(root).path(file));
                }
            }
            let mut defaults = vec![
                ("node.name", name),
                ("node.data_dir", data_dir),
                ("node.initial_cluster", cluster.clone()),
                ("archive.retention", "1h".to_owned()),
                ("archive.allow_standby", "true".to_owned()),
                // The usual default reserves gigabytes, and the disk of a CI runner is often fuller than that.
                ("mq.disk_free_min", "64MiB".to_owned()),
                // Members start and stop at slightly different times, so a refused peer connection is normal.
                ("node.log_level", "warn,triune_transport=error".to_owned()),
            ];
            defaults.extend(Self::DIRS.map(|(key, name)| (key, Self::dir_under(root, name).display().to_string())));
            for listener in Listener::ALL {
                defaults.push((listener.addr_key().path, addr(index, listener)?));
            }
            defaults.push(("peer.advertise", addr(index, Listener::Peer)?));
            if is_wildcard {
                // A container's ports are usually published there.
                defaults.push(("node.advertise_host", LOOPBACK.to_owned()));
            }
            let member = Resolved::of_member(Texts { layers: &layers, defaults }, &Listener::ALL);
            let mut member = member.map_err(with_flags_of_dev)?;
            // Clients must not bypass a proxy that the operator has named.
            let has_proxy = member.is_set("kafka.advertise")
                && member.port(Listener::Kafka).is_some_and(|port| !port.advertise.is_loopback());
            // In that mode a request without a login can change the advertised Kafka port.
            member.is_dev_container = is_wildcard && member.node.insecure && !has_proxy;
            sources::shorten_connections(&mut member.sources);
            Ok::<_, ConfigError>(member)
        });
        Ok(Self { fresh: false, root: root.to_owned(), members: members.collect::<Result<_, _>>()? })
    }

    /// Rejects the settings that `dev` chooses for each of its `count` members.
    fn check_keys(layers: &Layers, count: u16) -> Result<(), ConfigError> {
        if !(1..=Self::MEMBERS_MAX).contains(&count) {
            return Err(InitialClusterProblem::Count(count.into()).into());
        }
        if let Some((key, origin)) = layers.first_of(layers.keys().filter(|key| key.is_per_member).map(|key| key.path))
        {
            return Err(ConfigError::NotInDev { key, origin });
        }
        let advertised = Listener::ALL.into_iter().filter_map(Listener::advertise_key).map(|key| key.path);
        match layers.first_of(advertised) {
            Some((key, origin)) if count > 1 => Err(ConfigError::NeedsOneMember { key, origin }),
            _ => Ok(()),
        }
    }

    /// Returns the [`Self::root`] that these layers select.
    pub(crate) fn root_in(layers: &Layers) -> &str {
        layers.find("node.data_dir").map_or("./triune-dev", |written| &written.text)
    }

    /// Returns the path of one of the [`Self::DIRS`].
    pub(crate) fn dir_under(root: &str, name: &str) -> PathBuf {
        std::path::absolute(Path::new(root).join(name)).unwrap_or_default()
    }
}

/// The text of each setting: what the operator wrote, or else a default.
struct Texts<'a> {
    layers: &'a Layers,
    /// The defaults that depend on the machine or on other settings. The first for a key counts.
    defaults: Vec<(&'static str, String)>,
}

impl Texts<'_> {
    /// Fills `defaults`. The order matters: later ones are built from the texts of earlier ones.
    fn compute_defaults(&mut self) -> Result<(), ConfigError> {
        let advertised = self.value(known("node.advertise_host"), advertised_host)?;
        for listener in Listener::ALL {
            let addr = listener.addr_key().path;
            self.defaults.push((addr, default_addr(self.layers, listener)?));
            let addr = self.text(addr);
            let advertise = match (&advertised, addr.rsplit_once(':')) {
                (Some(host), Some((_, port))) => format!("{host}:{port}"),
                _ => addr,
            };
            if let Some(key) = listener.advertise_key() {
                self.defaults.push((key.path, advertise));
            }
        }

        if self.layers.find("node.name").is_none() && self.text("node.name").is_empty() {
            let name = default_name(self.layers)?;
            self.defaults.push(("node.name", name));
        }
        let name = self.text("node.name");
        self.defaults.extend([
            ("node.data_dir", format!("{DATA_ROOT}/{name}")),
            ("node.listeners", Api::ALL_NAMES.to_owned()),
            ("node.initial_cluster", format!("{name}={}", self.text("peer.advertise"))),
            ("node.log_level", "info".to_owned()),
            ("tls.peer_ca", self.text("tls.ca")),
            ("archive.retention", "7d".to_owned()),
        ]);
        // A restore needs the tiered objects of its time.
        if !self.text("archive.url").is_empty()
            && let Ok(retention) = duration(&self.text("archive.retention"))
            && retention > triune_mq::config::Settings::default().bucket_delete_delay
        {
            self.defaults.push(("mq.bucket_delete_delay", self.text("archive.retention")));
        }
        // It also needs the calls that the sources have applied since then.
        if !self.text("archive.url").is_empty()
            && let Ok(retention) = duration(&self.text("archive.retention"))
            && duration(known("source.retention").default).is_ok_and(|least| retention > least)
        {
            self.defaults.push(("source.retention", self.text("archive.retention")));
        }
        if !self.text("tls.peer_ca").is_empty() {
            self.defaults.extend([("tls.peer_cert", self.text("tls.cert")), ("tls.peer_key", self.text("tls.key"))]);
        }

        let budget = known("node.memory_budget");
        let budget = self.layers.find(budget.path).map(|_| self.value(budget, memory_budget)).transpose()?;
        self.defaults.extend(memory::defaults(budget));
        Ok(())
    }

    /// Checks the settings that need or exclude each other.
    fn check_pairs(&self) -> Result<(), ConfigError> {
        const REQUIRES: [(&str, &str); 14] = [
            ("tls.cert", "tls.key"),
            ("tls.key", "tls.cert"),
            ("tls.ca", "tls.cert"),
            ("tls.peer_ca", "tls.peer_cert"),
            ("tls.peer_cert", "tls.peer_key"),
            ("tls.peer_key", "tls.peer_ca"),
            ("oidc.issuer", "oidc.audience"),
            // Without authentication, a client would need no token.
            ("oidc.issuer", "auth.root_password_file"),
            ("oidc.audience", "oidc.issuer"),
            ("oidc.jwks_url", "oidc.issuer"),
            ("oidc.ca", "oidc.issuer"),
            ("oidc.bearer_file", "oidc.issuer"),
            ("oidc.roles_claim", "oidc.issuer"),
            ("oidc.role_prefix", "oidc.roles_claim"),
        ];
        let is_broken = |(key, required): &(&str, &str)| !self.text(key).is_empty() && self.text(required).is_empty();
        if let Some((key, required)) = REQUIRES.into_iter().find(is_broken) {
            return Err(ConfigError::Requires { key, required });
        }
        if !self.text("oidc.roles_claim").is_empty() && self.layers.find("oidc.role_prefix").is_none() {
            return Err(ConfigError::RolePrefixNeeded);
        }
        Ok(())
    }

    /// Rejects a setting that changes a feature which is off. Writing its default changes nothing, and is accepted. So is
    /// turning the feature off with an empty value, as a flag may do to override a file.
    fn check_effects(&self) -> Result<(), ConfigError> {
        const FEATURES: [(&str, &[&str]); 7] = [
            ("archive.url", &["archive.retention", "archive.allow_standby"]),
            ("standby.url", &["standby.identity"]),
            ("mq.bucket", &["mq.bucket_delete_delay"]),
            ("source.urls", &["source.retention", "source.retention_size"]),
            ("tls.peer_ca", &["tls.peer_name"]),
            ("auth.jwt_key", &["auth.jwt_method"]),
            ("oidc.issuer", &["oidc.subject_claim", "oidc.allow_root", "oidc.grace_period"]),
        ];
        let is_changed = |path: &&'static str| {
            let key = known(path);
            normal_form(key, &self.text(path)) != normal_form(key, self.default_text(path))
        };
        let is_missing = |path| self.text(path).is_empty() && self.layers.find(path).is_none();
        for (required, paths) in FEATURES.into_iter().filter(|(required, _)| is_missing(required)) {
            if let Some((key, origin)) = self.layers.first_of(paths.iter().copied().filter(is_changed)) {
                return Err(ConfigError::NoEffect { key, origin, required });
            }
        }
        Ok(())
    }

    fn port(&self, listener: Listener) -> Result<Port, ConfigError> {
        let addr = self.value(&listener.addr_key(), parse_bind).map_err(|error| match error {
            ConfigError::BadValue { key, value, expected: UNRESOLVED, .. } => ConfigError::Unresolved { key, value },
            error => error,
        })?;
        let Some(key) = listener.advertise_key() else { return Ok(Port { addr, advertise: addr.into() }) };
        if addr.port() == 0 && self.layers.find(key.path).is_none() {
            // The advertised address inherits this port, but the error must name the setting that the user wrote.
            return self.value(&listener.addr_key(), |_| Err("a port other than 0, because it is advertised"));
        }
        let is_advertised = self.layers.find(key.path).is_some() || !self.text("node.advertise_host").is_empty();
        if addr.ip().is_unspecified() && !is_advertised {
            return Err(ConfigError::AdvertiseNeeded { listener, addr });
        }
        Ok(Port { addr, advertise: self.value(&key, connectable)? })
    }

    fn sources(&self) -> Result<SourceUrls, ConfigError> {
        let reject = |reason| ConfigError::BadSource { origin: self.setting(sources::KEY.path).origin, reason };
        sources::parse(&self.text(sources::KEY.path)).map_err(reject)
    }

    fn limits(&self, node: &Node) -> Result<LimitValues, ConfigError> {
        let mut limits = LimitValues::default();
        for limit in stores::limits() {
            let value = match (limit.key(), node.limit_overrides.get(limit.name)) {
                (Some(key), _) => self.value(&key, positive::<u64>)?,
                (None, Some(value)) => *value,
                (None, None) => memory::internal_limit(limit, node.memory),
            };
            limits.set(*limit, value);
        }
        Ok(limits)
    }

    fn section<S: Section>(&self) -> Result<S, ConfigError> {
        self.read(S::parse)
    }

    fn value<T>(&self, key: &Key, parse: fn(&str) -> Parsed<T>) -> Result<T, ConfigError> {
        self.read(|text_of| key.read(text_of, parse))
    }

    fn read<T>(&self, read: impl FnOnce(&TextOf<'_>) -> Result<T, Invalid>) -> Result<T, ConfigError> {
        read(&|path| Some(self.text(path))).map_err(|invalid| self.reject(invalid))
    }

    fn reject(&self, Invalid { path, expected }: Invalid) -> ConfigError {
        let Setting { key, value, origin } = self.setting(path);
        ConfigError::BadValue { key, value, origin, expected }
    }

    fn setting(&self, key: &'static str) -> Setting {
        let origin = self.layers.find(key).map_or(Origin::Default, |written| written.origin.clone());
        let value = self.text(key);
        let value = if key == sources::KEY.path {
            sources::without_passwords(&value)
        } else if may_have_secret(&value) {
            "(hidden)".to_owned()
        } else {
            value
        };
        Setting { key, value, origin }
    }

    fn text(&self, path: &str) -> String {
        self.layers.find(path).map_or(self.default_text(path), |written| &written.text).to_owned()
    }

    fn default_text(&self, path: &str) -> &str {
        let computed = self.defaults.iter().find(|(key, _)| *key == path).map(|(_, text)| text.as_str());
        computed.or(keys::find(path).map(|key| key.default)).unwrap_or_default()
    }
}

/// Replaces advice to use `--tls-cert`, which `triune dev` does not have.
#[cfg(feature = "cli")]
fn with_flags_of_dev(mut error: ConfigError) -> ConfigError {
    if let ConfigError::Exposed { missing, .. } = &mut error {
        *missing = "both TLS (--tls) and authentication (--root-password-file)";
    }
    error
}

#[cfg(feature = "cli")]
const LOOPBACK: &str = "127.0.0.1";

fn default_addr(layers: &Layers, listener: Listener) -> Result<String, ConfigError> {
    let port = default_port(layers, listener, 0)?;
    let texts = Texts { layers, defaults: Vec::new() };
    Ok(format!("{}:{port}", texts.value(known("node.listen_host"), host)?))
}

/// `index` counts the members of `triune dev` from 0.
fn default_port(layers: &Layers, listener: Listener, index: u16) -> Result<u16, ConfigError> {
    let texts = Texts { layers, defaults: Vec::new() };
    let offset: u16 = texts.value(known("node.port_offset"), number)?;
    let port = u32::from(listener.default_port() + listener.dev_step() * index) + u32::from(offset);
    u16::try_from(port).map_err(|_| ConfigError::PortTooHigh { listener, port })
}

fn known(path: &str) -> &'static Key {
    keys::find(path).expect("it is a setting")
}

/// Checks `--initial-cluster`, and that it agrees with this member's name and its `own` peer address.
fn check_members(Node { name, initial_cluster, join, .. }: &Node, own: &HostPort) -> Result<(), ConfigError> {
    if !(1..=5).contains(&initial_cluster.len()) {
        return Err(InitialClusterProblem::Count(initial_cluster.len()).into());
    }
    check_distinct(initial_cluster)?;
    match initial_cluster.iter().find(|member| member.name == *name) {
        None if join.is_empty() => Err(InitialClusterProblem::SelfMissing(name.clone()).into()),
        Some(listed) if listed.peer != *own => {
            Err(InitialClusterProblem::SelfElsewhere { listed: listed.peer.to_string(), own: own.to_string() }.into())
        }
        _ => Ok(()),
    }
}

/// Fails if two members have the same name or address.
pub(crate) fn check_distinct(members: &[InitialMember]) -> Result<(), InitialClusterProblem> {
    let mut names = BTreeSet::new();
    let mut peers = BTreeSet::new();
    for member in members {
        if !names.insert(&member.name) {
            return Err(InitialClusterProblem::NameTwice(member.name.clone()));
        }
        if !peers.insert(&member.peer) {
            return Err(InitialClusterProblem::AddressTwice(member.peer.to_string()));
        }
    }
    Ok(())
}

/// Whether a value must not be shown: a login, a connection string in the wrong setting, or the private half of a key.
fn may_have_secret(value: &str) -> bool {
    let value = value.to_ascii_lowercase().replace(' ', "");
    ["@", "password=", "secret-key-"].iter().any(|mark| value.contains(mark))
}
