//! The addresses of `triune dev` for programs: the variables of its command, which `--json` prints.

use std::collections::BTreeMap;

use triune_listener::HostPort;
use triune_listener::tls::ClientAuth;

use crate::config::{Dev, DevCertificates, Listener, Resolved};

/// Returns the variables for the open ports of `members`. None of them has a password.
pub(super) fn of(dev: &Dev, members: &[&Resolved]) -> BTreeMap<&'static str, String> {
    let Some(first) = members.first() else { return BTreeMap::new() };
    let tls = first.tls.clients();
    let (http, redis) = if tls.is_some() { ("https://", "rediss://") } else { ("http://", "redis://") };
    let list = |members: &[&Resolved], scheme: &str, listener| {
        let ports = members.iter().filter_map(|member| member.port(listener));
        Vec::from_iter(ports.map(|port| format!("{scheme}{}", port.advertise))).join(",")
    };
    let etcd = list(members, http, Listener::Etcd);
    let mut variables = BTreeMap::from([
        // A Redis URL has one address.
        ("REDIS_URL", list(&[*first], redis, Listener::Redis)),
        ("KAFKA_BOOTSTRAP_SERVERS", list(members, "", Listener::Kafka)),
        ("ETCD_ENDPOINTS", etcd.clone()),
        ("ETCDCTL_ENDPOINTS", etcd.clone()),
        ("TRIUNE_ENDPOINTS", etcd),
        ("TRIUNE_CONSOLE_URL", console(first).map(|addr| format!("{http}{addr}/")).unwrap_or_default()),
    ]);
    variables.retain(|_, value| !value.is_empty());
    if let Some(port) = first.port(Listener::Redis) {
        variables.insert("REDIS_HOST", port.advertise.host().to_owned());
        variables.insert("REDIS_PORT", port.advertise.port().to_string());
    }

    if let Some(tls) = tls {
        let root = Dev::dir_under(&dev.root, "");
        let files = DevCertificates::under(&root.to_string_lossy());
        let mut add =
            |names: [&'static str; 2], file: &str| variables.extend(names.map(|name| (name, files.path(file))));
        add(["TRIUNE_CACERT", "ETCDCTL_CACERT"], "ca");
        if matches!(tls.client_auth, ClientAuth::Required { .. }) {
            add(["TRIUNE_CERT", "ETCDCTL_CERT"], "client");
            add(["TRIUNE_KEY", "ETCDCTL_KEY"], "client-key");
        }
    }
    variables
}

/// Lists the variables that a command must not inherit, because they are for other servers.
pub(super) fn stale(dev: &Dev) -> Vec<String> {
    let mut options = vec!["ENDPOINTS", "CACERT", "CERT", "KEY"];
    // With authentication, the caller has chosen the password, and may have put it into these variables.
    if dev.members.iter().all(|member| member.auth.root_password_file.is_none()) {
        options.extend(["USER", "PASSWORD", "TOKEN_FILE"]);
    }
    let of_tools = options.into_iter().flat_map(|option| [format!("TRIUNE_{option}"), format!("ETCDCTL_{option}")]);
    // Otherwise a test would use a real server in place of a port that `--listeners` has closed.
    let addresses =
        ["REDIS_URL", "REDIS_HOST", "REDIS_PORT", "KAFKA_BOOTSTRAP_SERVERS", "ETCD_ENDPOINTS", "TRIUNE_CONSOLE_URL"];
    of_tools.chain(addresses.map(str::to_owned)).collect()
}

/// Returns the address at which a browser reaches the console, if the admin port is open.
pub(super) fn console(member: &Resolved) -> Option<HostPort> {
    let port = member.port(Listener::Admin)?;
    match &member.node.advertise_host {
        Some(host) => format!("{host}:{}", port.addr.port()).parse().ok(),
        None => Some(port.advertise.clone()),
    }
}
