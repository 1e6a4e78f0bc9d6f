//! The settings of the binary itself, one struct for each section of the configuration file.
//!
//! Each row of `settings!` has the text of `--help`, the field, its parser, and its key: the path in the file, the flag
//! and the default. `triune status` compares a `shared` setting between the members, but not a `local` one. A
//! `per_member` setting is rejected by `triune dev`, which chooses it for each of its members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::time::Duration;

use rustls::pki_types::ServerName;
use triune_listener::HostPort;
use triune_listener::tls::{ClientAuth, ClientTls, PeerTls};
use triune_member::limits::memory::MemoryBudget;
use triune_member::settings;
use triune_member::settings::{
    Invalid, Parsed, boolean, duration, duration_from_1s, keyword, list, local, number, pair, positive_size, shared,
    size,
};

use super::listener::{Api, connectable};
use crate::stores;

settings! {
    /// The section `node`.
    pub struct Node {
        /// Member name, unique in the cluster [default: that of the existing data; else the host name, or m1 on macOS]
        name: String = parse_name, local("node.name", "name", "").named("NAME").per_member();
        /// Data directory [default: ./triune-data/<name>; dev: ./triune-dev]
        data_dir: PathBuf = |text| file(text)?.ok_or("a path"), local("node.data_dir", "data-dir", "").named("DIR");
        /// Comma-separated client listeners to enable: etcd, redis, kafka, admin [default: all]
        listeners: Vec<Api> = Api::parse_list, shared("node.listeners", "listeners", "").named("LISTENERS");
        /// Host name or IP address to listen on. Applies to each listener without an address of its own; 0.0.0.0 or ::
        /// binds all interfaces
        listen_host: String = host, local("node.listen_host", "listen-host", "127.0.0.1").named("HOST");
        /// Host name or IP address to advertise to clients and peers [default: the listen address]
        advertise_host: Option<String> = advertised_host,
            local("node.advertise_host", "advertise-host", "").named("HOST");
        /// Offset added to every default port number
        port_offset: u16 = number, local("node.port_offset", "port-offset", "0").named("N");
        /// Members of a new cluster, with their peer addresses. If one of them already belongs to a cluster, this
        /// member joins it. Ignored after bootstrap [default: this member only]
        initial_cluster: Vec<InitialMember> = parse_members,
            local("node.initial_cluster", "initial-cluster", "").named("NAME=HOST:PORT,...").per_member();
        /// Peer addresses of the cluster to join after `triune member add`. With --initial-cluster, a new cluster is
        /// bootstrapped only after all of them report that they have none. Ignored after bootstrap
        join: Vec<HostPort> = peers, local("node.join", "join", "").named("HOST:PORT,...").per_member();
        /// Memory budget of the process. Writes that add data are rejected near it, and internal limits are derived
        /// from it [default: the cgroup limit or physical memory]
        memory: MemoryBudget = memory_budget, shared("node.memory_budget", "memory-budget", "").named("SIZE");
        /// Allow listening on non-loopback addresses without TLS or authentication
        insecure: bool = boolean, local("node.insecure", "insecure", "false");
        /// Log format: text or json
        log: LogFormat = log_format, local("node.log_format", "log-format", "text").named("FORMAT");
        /// Log level: error, warn, info, debug or trace. Also accepts comma-separated target=level pairs [default:
        /// info; dev: warn]
        log_level: String = log_level, local("node.log_level", "log-level", "").named("LEVEL");
        /// Latency at which a request is recorded in the slow log (`triune slow`); 0 records every request
        slow_request_threshold: Duration = duration,
            shared("node.slow_request_threshold", "slow-request-threshold", "100ms").named("DURATION");
        /// Override an internal limit, for testing or as a last resort. NAME is its label in the metric
        /// triune_limit_max. Can be repeated; an array of strings in TOML
        limit_overrides: BTreeMap<&'static str, u64> = limit_overrides,
            shared("node.limit_overrides", "limit-override", "").named("NAME=VALUE");
    }
}

settings! {
    /// The section `peer`, without its addresses.
    pub struct Peer {
        /// Peer transport: tcp, or grpc for networks that carry only HTTP/2
        transport: PeerTransport = transport, shared("peer.transport", "peer-transport", "tcp").named("PROTOCOL");
    }
}

settings! {
    /// The section `tls`.
    pub struct Tls {
        /// Certificate chain in PEM format; enables TLS on all client ports
        cert: Option<PathBuf> = file, shared("tls.cert", "tls-cert", "").named("FILE").per_member();
        /// Private key of --tls-cert
        key: Option<PathBuf> = file, shared("tls.key", "tls-key", "").named("FILE").per_member();
        /// CA bundle for verifying client and peer certificates
        ca: Option<PathBuf> = file, shared("tls.ca", "tls-ca", "").named("FILE").per_member();
        /// Require client certificates signed by --tls-ca: true, false or optional. The common name is the user name
        client_auth: Option<bool> = true_false_or_optional,
            shared("tls.client_auth", "tls-client-auth", "false").named("MODE");
        /// CA bundle for mutual TLS between peers; empty disables it [default: --tls-ca]
        peer_ca: Option<PathBuf> = file, shared("tls.peer_ca", "tls-peer-ca", "").named("FILE").per_member();
        /// Certificate chain presented to peers [default: --tls-cert]
        peer_cert: Option<PathBuf> = file, shared("tls.peer_cert", "tls-peer-cert", "").named("FILE").per_member();
        /// Private key of --tls-peer-cert [default: --tls-key]
        peer_key: Option<PathBuf> = file, shared("tls.peer_key", "tls-peer-key", "").named("FILE").per_member();
        /// DNS subject alternative name required in peer certificates; may be empty if --tls-peer-ca signs only peer
        /// certificates
        peer_name: Option<ServerName<'static>> = dns_name,
            shared("tls.peer_name", "tls-peer-name", PEER_NAME).named("NAME").per_member();
    }
    check = Tls::check;
}

settings! {
    /// The section `auth`.
    pub struct Auth {
        /// File with the initial root password; enables authentication on all client ports
        root_password_file: Option<PathBuf> = file,
            shared("auth.root_password_file", "root-password-file", "").named("FILE");
        /// TTL of etcd auth tokens; each use renews a simple token
        token_ttl: Duration = duration_from_1s, shared("auth.token_ttl", "auth-token-ttl", "5m").named("DURATION");
        /// Private key or HMAC secret for issuing JWTs instead of simple tokens to etcd clients. A public key only
        /// verifies them
        jwt_key: Option<PathBuf> = file, shared("auth.jwt_key", "auth-jwt-key", "").named("FILE");
        /// JWT signing algorithm: RS256, RS384, RS512, PS256, PS384, PS512, HS256, HS384, HS512, ES256, ES384 or EdDSA
        jwt_method: String = |text| Ok(text.to_owned()),
            shared("auth.jwt_method", "auth-jwt-method", "RS256").named("METHOD");
    }
}

settings! {
    /// The section `oidc`.
    pub struct Oidc {
        /// OpenID Connect issuer URL, which must match the iss claim; enables single sign-on on all client ports
        issuer: Option<String> = optional_text, shared("oidc.issuer", "oidc-issuer", "").named("URL");
        /// Expected aud claim; required with --oidc-issuer
        audience: Option<String> = optional_text, shared("oidc.audience", "oidc-audience", "").named("TEXT");
        /// URL of the issuer's JSON Web Key Set [default: from its discovery document]
        jwks_url: Option<String> = optional_text, shared("oidc.jwks_url", "oidc-jwks-url", "").named("URL");
        /// CA bundle for verifying the issuer's certificate [default: the system trust store]
        ca: Option<PathBuf> = file, shared("oidc.ca", "oidc-ca", "").named("FILE");
        /// File with a bearer token for discovery and JWKS requests, as Kubernetes requires
        bearer_file: Option<PathBuf> = file, shared("oidc.bearer_file", "oidc-bearer-file", "").named("FILE");
        /// Claim to use as the user name, which gets the prefix oidc:. Write a nested claim as /outer/inner
        subject_claim: String = |text| optional_text(text)?.ok_or("the name of a claim"),
            shared("oidc.subject_claim", "oidc-subject-claim", "sub").named("CLAIM");
        /// Claim that lists the user's roles, such as groups or /realm_access/roles [default: none]
        roles_claim: Option<String> = optional_text, shared("oidc.roles_claim", "oidc-roles-claim", "").named("CLAIM");
        /// Use only the values of --oidc-roles-claim with this prefix, and strip it. Required with that flag; if it is
        /// empty, any value names a role, except monitor and auditor
        role_prefix: String = |text| Ok(text.to_owned()),
            shared("oidc.role_prefix", "oidc-role-prefix", "").named("TEXT");
        /// Allow OIDC users to have the root role
        allow_root: bool = boolean, shared("oidc.allow_root", "oidc-allow-root", "false");
        /// How long subscriptions and watches continue after their token expires
        grace_period: Duration = duration, shared("oidc.grace_period", "oidc-grace-period", "5m").named("DURATION");
    }
}

/// The default of `tls.peer_name`. It has no dot, so no wildcard matches it and no public CA issues it.
pub(super) const PEER_NAME: &str = "triune-member";

impl Tls {
    /// Returns the TLS settings of the client ports, or `None` if they are plaintext.
    pub(crate) fn clients(&self) -> Option<ClientTls> {
        let client_auth = match (self.client_auth, self.ca.clone()) {
            (Some(true), Some(ca)) => ClientAuth::Required { ca },
            // `None` is the value `optional`.
            (None, Some(ca)) => ClientAuth::Optional { ca },
            _ => ClientAuth::Off,
        };
        Some(ClientTls { cert: self.cert.clone()?, key: self.key.clone()?, client_auth })
    }

    /// Returns the TLS settings of the peer port, or `None` if it is plaintext.
    pub(crate) fn peers(&self, advertise: HostPort) -> Option<PeerTls> {
        let Self { peer_ca, peer_cert, peer_key, peer_name, ca, .. } = self.clone();
        Some(PeerTls { ca: peer_ca?, cert: peer_cert?, key: peer_key?, name: peer_name, client_ca: ca, advertise })
    }

    fn check(&self) -> Result<(), Invalid> {
        let invalid = Invalid { path: "tls.client_auth", expected: "false, because tls.ca is not set" };
        if self.ca.is_none() && self.client_auth != Some(false) { Err(invalid) } else { Ok(()) }
    }
}

/// One `name=host:port` of `--initial-cluster`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct InitialMember {
    /// Matches that member's `--name`.
    pub(crate) name: String,
    /// The member's peer address, as the others reach it.
    pub(crate) peer: HostPort,
}

/// What carries the frames between members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerTransport {
    /// Triune's own framing.
    Tcp,
    /// gRPC streams, for networks that carry only HTTP/2.
    Grpc,
}

/// How log events are written to stderr.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogFormat {
    /// Human-readable lines.
    Text,
    /// One JSON object per line.
    Json,
}

/// Checks that a member name is safe to use in a path, a list and a log line.
///
/// # Errors
/// Describes the valid values.
pub(crate) fn parse_name(text: &str) -> Parsed<String> {
    let text = text.trim();
    let fits = (1..=64).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
        && !text.starts_with('.');
    if fits { Ok(text.to_owned()) } else { Err("1 to 64 letters, digits, '.', '_' or '-', not starting with '.'") }
}

/// Validates a level or comma-separated `target=level` pairs. `tracing_subscriber` would take a misspelled level for
/// the name of a target and log nothing.
pub(crate) fn log_level(text: &str) -> Parsed<String> {
    let text = text.to_ascii_lowercase();
    let directive = |part| {
        let (prefix, level) = pair(part).map_or((String::new(), part), |(target, level)| (format!("{target}="), level));
        let level = if level == "warning" { "warn" } else { level };
        ["error", "warn", "info", "debug", "trace", "off"].contains(&level).then(|| prefix + level)
    };
    let directives = list(&text).map(directive).collect::<Option<Vec<_>>>().filter(|it| !it.is_empty());
    Ok(directives.ok_or("error, warn, info, debug, trace or off, or comma-separated target=level pairs")?.join(","))
}

/// The minimum memory budget. With less, snapshot buffers do not fit above the low-memory threshold.
pub(super) const BUDGET_MIN: MemoryBudget = MemoryBudget(256 << 20);

pub(super) fn memory_budget(text: &str) -> Parsed<MemoryBudget> {
    let bytes = Some(size(text)?).filter(|bytes| *bytes >= BUDGET_MIN.0);
    bytes.map(MemoryBudget).ok_or("a size of at least 256MiB, such as 2GiB")
}

fn limit_overrides(text: &str) -> Parsed<BTreeMap<&'static str, u64>> {
    let mut overrides = BTreeMap::new();
    for item in list(text) {
        let (name, value) = pair(item).ok_or("NAME=VALUE")?;
        let limit = stores::limits().find(|limit| limit.name == name && limit.flag.is_none());
        let limit = limit.ok_or("an internal limit that has no setting of its own, such as etcd.calls_max")?;
        overrides.insert(limit.name, positive_size(value).or(Err("a positive count or size, such as 500 or 64MiB"))?);
    }
    Ok(overrides)
}

fn log_format(text: &str) -> Parsed<LogFormat> {
    keyword(text, &[("text", LogFormat::Text), ("json", LogFormat::Json)]).ok_or("text or json")
}

fn transport(text: &str) -> Parsed<PeerTransport> {
    keyword(text, &[("tcp", PeerTransport::Tcp), ("grpc", PeerTransport::Grpc)]).ok_or("tcp or grpc")
}

/// Returns a host in the form that `host:port` needs, so an IPv6 address gets brackets.
pub(super) fn host(text: &str) -> Parsed<String> {
    let text = text.trim();
    let host = if text.parse::<Ipv6Addr>().is_ok() { format!("[{text}]") } else { text.to_owned() };
    format!("{host}:1").parse::<HostPort>().or(Err("a host name or an IP address, without a port"))?;
    Ok(host)
}

pub(super) fn advertised_host(text: &str) -> Parsed<Option<String>> {
    if text.is_empty() {
        return Ok(None);
    }
    let host = host(text)?;
    connectable(&format!("{host}:1"))?;
    Ok(Some(host))
}

/// Parses a list of `name=host:port`, and sorts it by name.
///
/// # Errors
/// Describes the valid values.
pub(crate) fn parse_members(text: &str) -> Parsed<Vec<InitialMember>> {
    let parse_member = |text: &str| {
        let (name, peer) = pair(text)?;
        Some(InitialMember { name: parse_name(name).ok()?, peer: peer.parse().ok()? })
    };
    let members = list(text).map(parse_member).collect::<Option<Vec<_>>>().filter(|members| !members.is_empty());
    let mut members = members.ok_or("a comma-separated list of name=host:port")?;
    members.sort();
    Ok(members)
}

fn peers(text: &str) -> Parsed<Vec<HostPort>> {
    let peers = list(text).map(str::parse);
    Ok(Vec::from_iter(peers.collect::<Result<BTreeSet<_>, _>>().or(Err("a comma-separated list of host:port"))?))
}

/// An empty value means no file.
pub(super) fn file(text: &str) -> Parsed<Option<PathBuf>> {
    Ok((!text.is_empty()).then(|| text.into()))
}

/// An empty value means none.
fn optional_text(text: &str) -> Parsed<Option<String>> {
    Ok((!text.is_empty()).then(|| text.into()))
}

/// `optional` yields `None`.
fn true_false_or_optional(text: &str) -> Parsed<Option<bool>> {
    keyword(text, &[("optional", None)]).or_else(|| boolean(text).ok().map(Some)).ok_or("true, false or optional")
}

fn dns_name(text: &str) -> Parsed<Option<ServerName<'static>>> {
    if text.is_empty() { Ok(None) } else { text.to_owned().try_into().map(Some).or(Err("a DNS name")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_safe_in_paths() {
        for name in ["m0", "a.b-c_D", "x"] {
            assert_eq!(parse_name(name).as_deref(), Ok(name));
        }
        for name in ["", ".", "..", ".x", "a/b", "a=b", "a,b", "ä", &"x".repeat(65)] {
            assert!(parse_name(name).is_err(), "{name}");
        }
    }

    #[test]
    fn unknown_log_levels_are_rejected() {
        for good in ["info", "off", "warn,triune_node=debug"] {
            assert!(log_level(good).is_ok(), "{good}");
        }
        assert_eq!(log_level("WARNING, triune_node = Debug ").unwrap(), "warn,triune_node=debug");
        for bad in ["", "loud", "info,loud", "triune_node=loud"] {
            assert!(log_level(bad).is_err(), "{bad}");
        }
    }
}
