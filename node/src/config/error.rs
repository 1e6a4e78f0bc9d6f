//! What can be wrong with a configuration. Each message says what was written, where, and how to fix it.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::listener::Listener;
use super::origin::Origin;

/// Why a configuration is rejected. The caller prints it and exits 64: nothing was started or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum ConfigError {
    /// Give the path of a file that can be read.
    #[error("cannot read the configuration file {}", path.display())]
    FileUnreadable { path: PathBuf, source: std::io::Error },
    /// Fix the syntax error. The line is not quoted, because it may have a password.
    #[error("{origin} is not valid TOML: line {line}{}: {reason}", key.map(|key| format!(", near {key}")).unwrap_or_default())]
    Malformed { origin: Origin, line: usize, key: Option<&'static str>, reason: String },
    /// Fix the spelling.
    #[error("unknown setting {key} ({origin}){}", nearest.map(|n| format!("; did you mean {n}?")).unwrap_or_default())]
    UnknownKey { key: String, origin: Origin, nearest: Option<&'static str> },
    /// Fix the spelling. The value is not shown, because it may be a password.
    #[error("unknown variable {name}; did you mean {nearest}? Otherwise unset it")]
    #[cfg(feature = "cli")]
    UnknownVariable { name: String, nearest: String },
    /// Add the second setting, or remove the first.
    #[error("{key} ({origin}) has no effect without {required}; set that too, or remove it")]
    NoEffect { key: &'static str, origin: Origin, required: &'static str },
    /// Leave it out.
    #[error("{key} ({origin}) has no effect on an embedded member; configure the application's `tracing` subscriber")]
    NotEmbedded { key: &'static str, origin: Origin },
    /// Add the second setting, or remove the first.
    #[error("{key} requires {required}; set both or neither")]
    Requires { key: &'static str, required: &'static str },
    /// Choose a prefix, or confirm that all of the issuer's names may be roles.
    #[error(
        "oidc.roles_claim requires oidc.role_prefix, such as triune-. If you set it to an empty text, anyone who can \
         create a group at the issuer can assume a role"
    )]
    RolePrefixNeeded,
    /// Name the member to start.
    #[error("{dir} has the data of the members {}, and none is named like this host; choose one with --name", names.join(", "))]
    NameNeeded { dir: &'static str, names: Vec<String> },
    /// Name the directory of one member.
    #[error("{dir} is not a member's data directory, but has some; did you mean --data-dir {dir}/{name}?")]
    DataBelow { dir: String, name: String },
    /// Write the value as `--help` describes it.
    #[error("{key} ({origin}) has the wrong type; `triune start --help` describes its values")]
    BadForm { key: String, origin: Origin },
    /// Write what is expected.
    #[error("{key} = {value:?} ({origin}): expected {expected}")]
    BadValue { key: &'static str, value: String, origin: Origin, expected: &'static str },
    /// Correct the source. Its text is not shown, because it may have a password.
    #[error("source.urls ({origin}): {reason}")]
    BadSource { origin: Origin, reason: String },
    /// Leave it out, or use `start`: `dev` chooses it for each of its members.
    #[error("{key} ({origin}) applies only to `triune start`; `triune dev` configures its members itself")]
    #[cfg(feature = "cli")]
    NotInDev { key: &'static str, origin: Origin },
    /// Name a command, or leave out the `--`.
    #[error("a command must follow `--`, as in `triune dev -- pytest`")]
    #[cfg(feature = "cli")]
    NoCommand,
    /// Leave it out, or run one member.
    #[error("{key} ({origin}) is the address of one member; add --members 1")]
    #[cfg(feature = "cli")]
    NeedsOneMember { key: &'static str, origin: Origin },
    /// Leave it out, or run `dev` without a command and without `--free-ports`.
    #[error(
        "{key} ({origin}) cannot be used with a command or --free-ports, which use free ports on 127.0.0.1 and a \
         directory in TMPDIR"
    )]
    #[cfg(feature = "cli")]
    NotInThrowaway { key: &'static str, origin: Origin },
    /// Protect the port, listen on loopback, or confirm that the network is trusted.
    #[error(
        "{} = {addr} is reachable from other machines and needs {missing}. Alternatively, listen on 127.0.0.1, or add \
         --insecure if you trust everyone on the network",
        listener.addr_key().path
    )]
    Exposed { listener: Listener, addr: SocketAddr, missing: &'static str },
    /// Set the advertised address: others cannot connect to a wildcard address.
    #[error(
        "{} = {addr} is a wildcard address; set --advertise-host to the host that others connect to, or \
         --{}-advertise for this port only",
        listener.addr_key().path, listener.name()
    )]
    AdvertiseNeeded { listener: Listener, addr: SocketAddr },
    /// Move one of the two ports, or disable its port.
    #[error("--{}-addr and --{}-addr are both {addr}; change one of them", first.name(), second.name())]
    SameAddress { first: Listener, second: Listener, addr: SocketAddr },
    /// The list of members and this member disagree.
    #[error("--initial-cluster {problem}")]
    InitialCluster { problem: InitialClusterProblem },
    /// Retry: the name of a new machine or pod may not be in DNS yet.
    #[error("cannot listen on {value} ({key}), because the name does not resolve")]
    Unresolved { key: &'static str, value: String },
    /// A member cannot join itself.
    #[error("--join lists only {own}, which is this member's own peer address; list running members")]
    JoinSelf { own: String },
    /// Choose a smaller `--port-offset` or fewer members.
    #[error("the {} port would be {port}, which is above 65535; choose a smaller --port-offset", listener.name())]
    PortTooHigh { listener: Listener, port: u32 },
}

impl From<InitialClusterProblem> for ConfigError {
    fn from(problem: InitialClusterProblem) -> Self {
        Self::InitialCluster { problem }
    }
}

/// What is wrong with `--initial-cluster`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum InitialClusterProblem {
    /// A name appears twice.
    #[error("lists the name {0} twice")]
    NameTwice(String),
    /// An address appears twice.
    #[error("gives the address {0} to two members")]
    AddressTwice(String),
    /// The list lacks this member.
    #[error("does not list this member, {0}; add {0}=host:port, set --name, or use --join")]
    SelfMissing(String),
    /// This member is listed under another address than the one it has.
    #[error("lists this member at {listed}, but --peer-advertise (default: --peer-addr) is {own}")]
    SelfElsewhere { listed: String, own: String },
    /// The list is empty, or has more than five voters.
    #[error("lists {0} members; a cluster has 1 to 5 voters")]
    Count(usize),
}
