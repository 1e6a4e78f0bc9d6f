//! The `triune start` command that `triune member add` prints. It must run unchanged on the new member's machine.
//!
//! The cluster reports its `settings` as texts: `key=value` for each setting that all members share, and `exposed=PORT`
//! for each port that other machines can reach. The new member copies the first, and opens the same ports.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use clap::Args;
use triune_kv::pb::etcdserverpb::Member;
use triune_listener::HostPort;

use crate::config::{self, Api, Listener, keys, parse_bind, parse_name};
use crate::shell::shell_quote;

/// What the operator specifies about the member to add.
#[derive(Debug, Args)]
pub(super) struct NewMember {
    /// Name of the new member
    #[arg(value_parser = |text: &str| parse_name(text).map_err(|expected| format!("expected {expected}")))]
    pub(super) name: String,
    /// Address to advertise to peers
    #[arg(long, value_name = "HOST:PORT", value_parser = connectable)]
    pub(super) peer_addr: HostPort,
    /// Address for etcd clients [default: port 2379, shifted by the peer port's offset from 2380]
    #[arg(long, value_name = "HOST:PORT", value_parser = connectable)]
    etcd_addr: Option<HostPort>,
    /// Address for Redis clients [default: port 6379, shifted in the same way]
    #[arg(long, value_name = "HOST:PORT", value_parser = connectable)]
    redis_addr: Option<HostPort>,
    /// Address for Redis Cluster clients [default: port 7000, shifted in the same way]
    #[arg(long, value_name = "HOST:PORT", value_parser = connectable)]
    redis_cluster_addr: Option<HostPort>,
    /// Address for Kafka clients [default: port 9092, shifted in the same way]
    #[arg(long, value_name = "HOST:PORT", value_parser = connectable)]
    kafka_addr: Option<HostPort>,
    /// Address for the admin API, the console, metrics and health checks [default: 127.0.0.1:8379, shifted in the same
    /// way]
    #[arg(long, value_name = "HOST:PORT", value_parser = connectable)]
    admin_addr: Option<HostPort>,
    /// Availability zone or rack. Voters are spread across zones
    #[arg(long, value_name = "NAME")]
    pub(super) zone: Option<String>,
}

/// Displays as one line for a POSIX shell.
pub(super) struct StartCommand {
    /// Each flag without its dashes, and its value.
    flags: Vec<(String, String)>,
    /// Whether the member will open an unprotected port to other machines.
    pub(super) insecure: bool,
}

impl StartCommand {
    /// Builds the command from the existing `members` and the `key=value` settings that the cluster reported.
    pub(super) fn new(new: &NewMember, members: &[Member], settings: &[&str]) -> Self {
        let addrs = new.addrs(members, settings);
        let started = members.iter().filter(|member| !member.name.is_empty());
        let join: Vec<_> = started.flat_map(|member| &member.peer_ur_ls).map(|url| host_port(url)).collect();
        let mut flags =
            vec![("name".to_owned(), new.name.clone()), ("data-dir".to_owned(), format!("./triune-data/{}", new.name))];
        flags.extend(addrs.iter().map(|(listener, addr)| (format!("{}-addr", listener.name()), addr.to_string())));
        flags.push(("join".to_owned(), join.join(",")));
        if let Some(zone) = &new.zone {
            flags.push(("zone".to_owned(), zone.clone()));
        }
        for (path, value) in settings.iter().filter_map(|setting| setting.split_once('=')) {
            if let Some(key) = keys::find(path).filter(|key| key.is_shared) {
                flags.push((key.flag.to_owned(), value.to_owned()));
            }
        }
        let insecure = addrs.iter().any(|(listener, addr)| !addr.is_loopback() && !is_protected(*listener, settings));
        Self { flags, insecure }
    }
}

impl fmt::Display for StartCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("triune start")?;
        for (flag, value) in &self.flags {
            // A switch takes a value only after `=`.
            let is_switch = keys::KEYS.iter().any(|key| key.flag == flag && key.default == "false");
            let separator = if is_switch || value.starts_with('-') { '=' } else { ' ' };
            write!(f, " --{flag}{separator}{}", shell_quote(value))?;
        }
        f.write_str(if self.insecure { " --insecure" } else { "" })
    }
}

impl NewMember {
    /// Returns an address for each port that the member opens. Chosen ports follow the peer port, so members can share
    /// a machine. They skip the known ports of that host and, if the host is this machine, all ports in use.
    fn addrs(&self, members: &[Member], settings: &[&str]) -> Vec<(Listener, HostPort)> {
        let peer = &self.peer_addr;
        let loopback = HostPort::from(SocketAddr::from((Ipv4Addr::LOCALHOST, peer.port())));
        let shift = i32::from(peer.port()) - i32::from(Listener::Peer.default_port());
        // If this process can bind the peer address, the new member will run on this machine.
        let is_local = can_listen(peer);
        let mut taken = self.known_ports(members);
        let mut choose = |listener: Listener| {
            // Adding a member must not open a port to the network that the cluster keeps on loopback.
            let is_exposed = settings.iter().any(|setting| setting.strip_prefix("exposed=") == Some(listener.name()));
            let host = if is_exposed { peer } else { &loopback };
            let default = listener.default_port();
            let first = u16::try_from(i32::from(default) + shift).ok().filter(|port| *port > 0).unwrap_or(default);
            let is_free = |port: &u16| !taken.contains(port) && (!is_local || can_listen(&host.with_port(*port)));
            let port = (first..=u16::MAX).find(is_free).unwrap_or(default);
            taken.push(port);
            host.with_port(port)
        };
        let listeners = settings.iter().find_map(|setting| setting.strip_prefix("node.listeners="));
        let listeners = listeners.and_then(|list| Api::parse_list(list).ok());
        let is_open = |listener: Listener| listeners.as_ref().is_none_or(|open| listener.is_open(open));

        let mut addrs = Vec::new();
        for listener in Listener::ALL {
            if let Some(given) = self.given(listener) {
                addrs.push((listener, given.clone()));
            } else if is_open(listener) {
                addrs.push((listener, choose(listener)));
            }
        }
        addrs
    }

    fn given(&self, listener: Listener) -> Option<&HostPort> {
        match listener {
            Listener::Peer => Some(&self.peer_addr),
            Listener::Etcd => self.etcd_addr.as_ref(),
            Listener::Redis => self.redis_addr.as_ref(),
            Listener::RedisCluster => self.redis_cluster_addr.as_ref(),
            Listener::Kafka => self.kafka_addr.as_ref(),
            Listener::Admin => self.admin_addr.as_ref(),
        }
    }

    /// The ports given for this member, and the peer and etcd ports of other members on its host.
    fn known_ports(&self, members: &[Member]) -> Vec<u16> {
        let peer = &self.peer_addr;
        let same_host = |addr: &HostPort| addr.host() == peer.host() || (addr.is_loopback() && peer.is_loopback());
        let urls = members.iter().flat_map(|member| member.client_ur_ls.iter().chain(&member.peer_ur_ls));
        let others = urls.filter_map(|url| host_port(url).parse().ok()).filter(same_host);
        let given = Listener::ALL.into_iter().filter_map(|listener| self.given(listener).cloned());
        others.chain(given).map(|addr| addr.port()).collect()
    }
}

/// Whether the settings give the port what `triune start` requires before other machines may reach it.
fn is_protected(listener: Listener, settings: &[&str]) -> bool {
    // `None` if the setting is missing, and false if it is empty. An empty `tls.peer_ca` turns off what `tls.ca` implies.
    let is_set = |key: &str| Some(!settings.iter().find_map(|setting| setting.strip_prefix(key))?.is_empty());
    match listener {
        Listener::Peer => is_set("tls.peer_ca=").or_else(|| is_set("tls.ca=")) == Some(true),
        _ => [is_set("tls.cert="), is_set("auth.root_password_file=")] == [Some(true); 2],
    }
}

fn can_listen(addr: &HostPort) -> bool {
    parse_bind(addr.as_str()).is_ok_and(|addr| TcpListener::bind(addr).is_ok())
}

/// Removes the scheme and a final slash from a URL.
pub(super) fn host_port(url: &str) -> String {
    url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/').to_owned()
}

pub(super) fn connectable(text: &str) -> Result<HostPort, String> {
    config::connectable(text).map_err(|expected| format!("expected {expected}"))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::{Action, Cli};
    use crate::config::{Layers, Resolved};

    /// The command for a member at `peer_addr`, in a cluster whose only member serves clients at `client_addr`.
    fn command(peer_addr: &str, client_addr: &str, settings: &[&str]) -> String {
        let new = NewMember {
            name: "m2".into(),
            peer_addr: peer_addr.parse().unwrap(),
            etcd_addr: None,
            redis_addr: None,
            redis_cluster_addr: None,
            kafka_addr: None,
            admin_addr: None,
            zone: None,
        };
        let existing = Member {
            name: "m1".into(),
            peer_ur_ls: vec!["http://203.0.113.1:2380".into()],
            client_ur_ls: vec![format!("http://{client_addr}")],
            ..Member::default()
        };
        StartCommand::new(&new, &[existing], settings).to_string()
    }

    fn resolve(line: &str) -> Resolved {
        let Action::Start(settings) = Cli::try_parse_from(line.split(' ')).unwrap().command else { panic!("{line}") };
        Resolved::start(&Layers::read(None, std::iter::empty(), settings.flags).unwrap()).unwrap()
    }

    #[test]
    fn start_accepts_the_command_for_another_machine() {
        let settings = ["consensus.protocol=raft,2000=zab", "exposed=peer", "exposed=etcd", "exposed=kafka"];
        let resolved = resolve(&command("203.0.113.2:2380", "203.0.113.1:2379", &settings));
        assert_eq!(resolved.shared_settings(), settings);
        assert_eq!(resolved.port(Listener::Etcd).unwrap().advertise.as_str(), "203.0.113.2:2379");
        assert_eq!(resolved.port(Listener::Kafka).unwrap().advertise.as_str(), "203.0.113.2:9092");
        assert_eq!(resolved.port(Listener::Redis).unwrap().advertise.as_str(), "127.0.0.1:6379");
        assert_eq!(resolved.port(Listener::Admin).unwrap().addr.to_string(), "127.0.0.1:8379");
    }

    #[test]
    fn insecure_is_added_only_for_an_unprotected_port() {
        let is_insecure = |more: &[&str]| {
            let settings = [&["tls.cert=c", "tls.key=k", "tls.ca=a", "tls.client_auth=optional"], more].concat();
            resolve(&command("203.0.113.2:2380", "h:1", &settings)).node.insecure
        };
        assert!(!is_insecure(&[]));
        assert!(is_insecure(&["exposed=etcd"]));
        assert!(!is_insecure(&["exposed=etcd", "auth.root_password_file=p"]));
    }

    #[test]
    fn ports_of_other_members_on_the_host_are_skipped() {
        let resolved = resolve(&command("203.0.113.1:2381", "203.0.113.1:2379", &[]));
        assert_eq!(
            (resolved.port(Listener::Etcd).unwrap().addr.port(), resolved.port(Listener::Admin).unwrap().addr.port()),
            (2382, 8380)
        );
    }

    #[test]
    fn clients_stay_on_loopback_if_the_cluster_keeps_them_there() {
        assert!(
            resolve(&command("203.0.113.2:2380", "127.0.0.1:2379", &[]))
                .port(Listener::Etcd)
                .unwrap()
                .addr
                .ip()
                .is_loopback()
        );
    }

    #[test]
    fn values_are_quoted_and_only_shared_settings_are_copied() {
        let line = command("[2001:db8::2]:2380", "h:1", &["etcd.quota=8 GiB", "storage.disk=lossy"]);
        assert!(line.contains("--peer-addr '[2001:db8::2]:2380'"), "{line}");
        assert!(line.ends_with("--etcd-quota '8 GiB' --insecure"), "{line}");
        assert_eq!(shell_quote("it's"), r"'it'\''s'");
    }
}
