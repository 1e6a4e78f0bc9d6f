//! What can be wrong with a configuration. Each message says what was written, where, and how to fix it.

use std::path::PathBuf;

use super::layers::Origin;

/// Why a configuration is refused. The caller prints it and exits 64: nothing was started or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// Give the path of a file that can be read.
    #[error("cannot read the configuration file {}", path.display())]
    FileUnreadable {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// Fix the syntax error that the source describes.
    #[error("{} is not valid TOML", path.display())]
    FileMalformed {
        /// The file.
        path: PathBuf,
        /// Where and why.
        source: Box<toml::de::Error>,
    },
    /// Fix the spelling.
    #[error("unknown setting {key} ({origin}){}", nearest.map(|n| format!("; did you mean {n}?")).unwrap_or_default())]
    UnknownKey {
        /// As written.
        key: String,
        /// Where.
        origin: Origin,
        /// The setting that is spelled most like it.
        nearest: Option<&'static str>,
    },
    /// Remove the setting: it would have no effect.
    #[error("{key} ({origin}) belongs to a feature that is not implemented yet; remove it")]
    NotBuilt {
        /// The key, section or door.
        key: String,
        /// Where.
        origin: Origin,
    },
    /// Write a string, an integer, a boolean or a list of strings.
    #[error("{key} ({origin}) must be a string, an integer, a boolean or a list of strings")]
    BadForm {
        /// The key.
        key: String,
        /// Where.
        origin: Origin,
    },
    /// Write what is expected.
    #[error("{key} = {value:?} ({origin}): expected {expected}")]
    BadValue {
        /// The key.
        key: &'static str,
        /// As written.
        value: String,
        /// Where.
        origin: Origin,
        /// A description of the valid values.
        expected: &'static str,
    },
    /// Leave it out, or use `start`: `dev` chooses it for each of its members.
    #[error("{key} ({origin}) applies only to `triune start`; `triune dev` sets it for each member")]
    NotInDev {
        /// The key.
        key: &'static str,
        /// Where.
        origin: Origin,
    },
    /// Change one of the two conflicting settings.
    #[error("{left} must be {relation} {right}")]
    Contradiction {
        /// One key with its value.
        left: String,
        /// How they must relate.
        relation: &'static str,
        /// The other.
        right: String,
    },
    /// Bind loopback, or say that the network is trusted.
    #[error(
        "{key} = {addr} is reachable from other machines without TLS or authentication; listen on 127.0.0.1, or add \
         --insecure to give everyone who can reach it full access"
    )]
    Exposed {
        /// The key.
        key: &'static str,
        /// The address.
        addr: std::net::SocketAddr,
    },
    /// Set the advertised address: others cannot connect to a wildcard address.
    #[error("{key} = {addr} is a wildcard address; set --{flag} to the host:port that others connect to")]
    AdvertiseNeeded {
        /// The key.
        key: &'static str,
        /// The address.
        addr: std::net::SocketAddr,
        /// The flag to give.
        flag: &'static str,
    },
    /// The list of members and this member disagree.
    #[error("--initial-cluster {problem}")]
    InitialCluster {
        /// What is wrong with it.
        problem: InitialClusterProblem,
    },
    /// Keep `--join` for a member that was added, `--initial-cluster` for one that forms the cluster with the others.
    #[error(
        "--join ({join}) and --initial-cluster ({initial}) cannot be used together; use --join for an existing \
         cluster and --initial-cluster for a new one"
    )]
    JoinAndForm {
        /// Where the one was written.
        join: Origin,
        /// Where the other.
        initial: Origin,
    },
    /// A member cannot join itself.
    #[error("--join lists {own}, which is this member's own peer address; list only running members")]
    JoinSelf {
        /// The address.
        own: String,
    },
    /// Choose a smaller `--port-offset` or fewer members.
    #[error("member {member} would need port {port}, which is above 65535; choose a smaller --port-offset")]
    PortTooHigh {
        /// The member, from 1.
        member: u16,
        /// The port that does not exist.
        port: u32,
    },
}

/// What is wrong with `--initial-cluster`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InitialClusterProblem {
    /// A name appears twice.
    #[error("lists the name {0} twice")]
    NameTwice(String),
    /// An address appears twice.
    #[error("gives the address {0} to two members")]
    AddressTwice(String),
    /// This member is not in it.
    #[error("does not list this member, {0}; add {0}=host:port, or set --name")]
    SelfMissing(String),
    /// This member is listed under another address than the one it has.
    #[error("lists this member at {listed}, but --peer-advertise (default: --peer-addr) is {own}")]
    SelfElsewhere {
        /// The address in the list.
        listed: String,
        /// The address of this member.
        own: String,
    },
    /// More than five voters.
    #[error("lists {0} members; a cluster has 1 to 5 voters")]
    Count(usize),
}
