//! The `triune start` command that `triune member add` prints. It must run unchanged on the new member's machine.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use clap::Args;

use crate::config::{HostPort, keys, parse_bind, parse_name};
use crate::pb::etcdserverpb::Member;

use super::member::{connectable, host_port};

/// What the operator specifies about the member to add.
#[derive(Debug, Args)]
pub(super) struct NewMember {
    /// Name of the new member
    #[arg(value_parser = |text: &str| parse_name(text).map_err(|expected| format!("expected {expected}")))]
    pub(super) name: String,
    /// Address at which the other members will reach it
    #[arg(long, value_name = "HOST:PORT", value_parser = connectable)]
    pub(super) peer_addr: HostPort,
    /// Its address for etcd clients [default: port 2379 for peer port 2380; other peer ports shift it equally]
    #[arg(long, value_name = "HOST:PORT", value_parser = connectable)]
    etcd_addr: Option<HostPort>,
    /// Its address for metrics and health checks [default: 127.0.0.1:8379, shifted in the same way]
    #[arg(long, value_name = "HOST:PORT", value_parser = connectable)]
    admin_addr: Option<HostPort>,
}

/// Displays as one line for a POSIX shell.
pub(super) struct StartCommand {
    flags: Vec<(&'static str, String)>,
    /// Whether the member will listen on an address that other machines can reach.
    pub(super) insecure: bool,
}

impl StartCommand {
    /// Builds the command from the existing `members` and the `key=value` settings that the cluster reported.
    pub(super) fn new(new: &NewMember, members: &[Member], settings: &[&str]) -> Self {
        let (etcd_addr, admin_addr) = new.door_addrs(members);
        let started = members.iter().filter(|member| !member.name.is_empty());
        let join: Vec<_> = started.flat_map(|member| &member.peer_ur_ls).map(|url| host_port(url)).collect();
        let mut flags = vec![
            ("name", new.name.clone()),
            ("data-dir", format!("./triune-data/{}", new.name)),
            ("peer-addr", new.peer_addr.to_string()),
            ("etcd-addr", etcd_addr.to_string()),
            ("admin-addr", admin_addr.to_string()),
            ("join", join.join(",")),
        ];
        flags.extend(settings.iter().filter_map(|setting| {
            let (path, value) = setting.split_once('=').filter(|(path, _)| keys::SHARED.contains(path))?;
            Some((keys::find(path)?.flag, value.to_owned()))
        }));
        Self { flags, insecure: ![&new.peer_addr, &etcd_addr, &admin_addr].into_iter().all(HostPort::is_loopback) }
    }
}

impl fmt::Display for StartCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("triune start")?;
        for (flag, value) in &self.flags {
            let separator = if value.starts_with('-') { '=' } else { ' ' };
            write!(f, " --{flag}{separator}{}", shell_quote(value))?;
        }
        f.write_str(if self.insecure { " --insecure" } else { "" })
    }
}

impl NewMember {
    /// Returns the etcd and admin addresses. Chosen ports follow the peer port, so members can share a machine. They
    /// skip the ports of other members on that host and, if the host is this machine, all ports in use.
    fn door_addrs(&self, members: &[Member]) -> (HostPort, HostPort) {
        let peer = &self.peer_addr;
        let parse = |url: &String| host_port(url).parse::<HostPort>().ok();
        let clients: Vec<_> = members.iter().flat_map(|member| &member.client_ur_ls).filter_map(parse).collect();
        let peers: Vec<_> = members.iter().flat_map(|member| &member.peer_ur_ls).filter_map(parse).collect();
        let same_host = |addr: &&HostPort| addr.host() == peer.host() || (addr.is_loopback() && peer.is_loopback());
        let known = clients.iter().chain(&peers).filter(same_host);
        let mut taken: Vec<_> =
            known.chain([peer]).chain(&self.etcd_addr).chain(&self.admin_addr).map(HostPort::port).collect();

        let is_local = can_listen(peer);
        let mut choose = |host: &HostPort, default_port: u16| {
            let shifted = i32::from(default_port) + i32::from(peer.port()) - PEER_PORT;
            let first = u16::try_from(shifted).ok().filter(|port| *port > 0).unwrap_or(default_port);
            let is_free = |port: &u16| !taken.contains(port) && (!is_local || can_listen(&host.with_port(*port)));
            let port = (first..=u16::MAX).find(is_free).unwrap_or(default_port);
            taken.push(port);
            host.with_port(port)
        };
        let loopback = HostPort::from(SocketAddr::from((Ipv4Addr::LOCALHOST, ADMIN_PORT)));
        // A cluster that serves only local clients must not be opened to the network by adding a member.
        let etcd_host = if clients.iter().all(HostPort::is_loopback) { &loopback } else { peer };
        let etcd_addr = self.etcd_addr.clone().unwrap_or_else(|| choose(etcd_host, ETCD_PORT));
        (etcd_addr, self.admin_addr.clone().unwrap_or_else(|| choose(&loopback, ADMIN_PORT)))
    }
}

fn can_listen(addr: &HostPort) -> bool {
    parse_bind(addr.as_str()).is_ok_and(|addr| TcpListener::bind(addr).is_ok())
}

/// IPv6 addresses look like file patterns to a shell, and values that come from the server could contain anything.
fn shell_quote(value: &str) -> String {
    let is_plain = !value.is_empty() && value.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-/:,=".contains(&b));
    if is_plain { value.to_owned() } else { format!("'{}'", value.replace('\'', r"'\''")) }
}

const ETCD_PORT: u16 = 2379;
const PEER_PORT: i32 = 2380;
const ADMIN_PORT: u16 = 8379;

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::{Cli, Face};
    use crate::config::{Layers, Resolved};

    /// The command for a member at `peer_addr`, in a cluster whose only member serves clients at `client_addr`.
    fn command(peer_addr: &str, client_addr: &str, settings: &[&str]) -> String {
        let new =
            NewMember { name: "m2".into(), peer_addr: peer_addr.parse().unwrap(), etcd_addr: None, admin_addr: None };
        let existing = Member {
            name: "m1".into(),
            peer_ur_ls: vec!["http://203.0.113.1:2380".into()],
            client_ur_ls: vec![format!("http://{client_addr}")],
            ..Member::default()
        };
        StartCommand::new(&new, &[existing], settings).to_string()
    }

    fn resolve(line: &str) -> Resolved {
        let Face::Start(settings) = Cli::try_parse_from(line.split(' ')).unwrap().command else { panic!("{line}") };
        Resolved::start(&Layers::read(None, std::iter::empty(), settings.flags).unwrap()).unwrap()
    }

    #[test]
    fn start_accepts_the_command_for_another_machine() {
        let settings = ["node.groups=4", "consensus.protocol=raft,3=zab"];
        let resolved = resolve(&command("203.0.113.2:2380", "203.0.113.1:2379", &settings));
        assert_eq!(resolved.shared_settings(), settings);
        assert_eq!(resolved.etcd.advertise.as_str(), "203.0.113.2:2379");
        assert_eq!(resolved.admin.addr.to_string(), "127.0.0.1:8379");
    }

    #[test]
    fn ports_of_other_members_on_the_host_are_skipped() {
        let resolved = resolve(&command("203.0.113.1:2381", "203.0.113.1:2379", &[]));
        assert_eq!((resolved.etcd.addr.port(), resolved.admin.addr.port()), (2382, 8380));
    }

    #[test]
    fn clients_stay_on_loopback_if_the_cluster_keeps_them_there() {
        assert!(resolve(&command("203.0.113.2:2380", "127.0.0.1:2379", &[])).etcd.addr.ip().is_loopback());
    }

    #[test]
    fn values_are_quoted_and_only_shared_settings_are_copied() {
        let line = command("[2001:db8::2]:2380", "h:1", &["etcd.quota_bytes=8 GiB", "storage.disk=lossy"]);
        assert!(line.contains("--peer-addr '[2001:db8::2]:2380'"), "{line}");
        assert!(line.ends_with("--etcd-quota-bytes '8 GiB' --insecure"), "{line}");
        assert_eq!(shell_quote("it's"), r"'it'\''s'");
    }
}
