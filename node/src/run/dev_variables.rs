//! The addresses of `triune dev` for programs: the variables of its command, which `--json` prints.

use std::collections::BTreeMap;

use triune_listener::tls::ClientAuth;

use crate::config::{Dev, DevCertificates, Listener, Resolved, console_addr};

/// Returns the variables for the open ports of `members`. None of them has a password.
pub(super) fn of(dev: &Dev, members: &[&Resolved]) -> BTreeMap<&'static str, String> {
    all(dev, members).into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

/// Lists the variables that a command must not inherit, because they are for other servers.
pub(super) fn stale(dev: &Dev) -> Vec<String> {
    // Those without a value count too. Otherwise a test would use a real server in place of a port that `--listeners`
    // has closed.
    let mut names = Vec::from_iter(all(dev, &[]).into_iter().map(|(name, _)| name.to_owned()));
    // With authentication, the caller has chosen the password, and may have put it into these variables.
    if dev.members.iter().all(|member| member.auth.root_password_file.is_none()) {
        for option in ["USER", "PASSWORD", "TOKEN_FILE"] {
            names.extend([format!("TRIUNE_{option}"), format!("ETCDCTL_{option}")]);
        }
    }
    names
}

/// Lists every variable that `dev` can set, with its value if it applies to `members`.
fn all(dev: &Dev, members: &[&Resolved]) -> Vec<(&'static str, Option<String>)> {
    let first = members.first().copied();
    let tls = first.and_then(|member| member.tls.clients());
    let (http, redis_scheme) = if tls.is_some() { ("https://", "rediss://") } else { ("http://", "redis://") };
    let list = |scheme: &str, listener: Listener| {
        let ports = members.iter().filter_map(|member| member.port(listener));
        let addresses = Vec::from_iter(ports.map(|port| format!("{scheme}{}", port.advertise)));
        (!addresses.is_empty()).then(|| addresses.join(","))
    };
    let etcd = list(http, Listener::Etcd);
    // A Redis URL has one address.
    let redis = first.and_then(|member| member.port(Listener::Redis)).map(|port| &port.advertise);

    let files = DevCertificates::under(&Dev::dir_under(&dev.root, "").to_string_lossy());
    let ca = tls.is_some().then(|| files.path("ca"));
    let needs_cert = tls.is_some_and(|tls| matches!(tls.client_auth, ClientAuth::Required { .. }));
    let [cert, key] = ["client", "client-key"].map(|name| needs_cert.then(|| files.path(name)));
    vec![
        ("REDIS_URL", redis.map(|addr| format!("{redis_scheme}{addr}"))),
        ("REDIS_HOST", redis.map(|addr| addr.host().to_owned())),
        ("REDIS_PORT", redis.map(|addr| addr.port().to_string())),
        ("KAFKA_BOOTSTRAP_SERVERS", list("", Listener::Kafka)),
        ("ETCD_ENDPOINTS", etcd.clone()),
        ("ETCDCTL_ENDPOINTS", etcd.clone()),
        ("ETCDCTL_CACERT", ca.clone()),
        ("ETCDCTL_CERT", cert.clone()),
        ("ETCDCTL_KEY", key.clone()),
        ("TRIUNE_ENDPOINTS", etcd),
        ("TRIUNE_CACERT", ca),
        ("TRIUNE_CERT", cert),
        ("TRIUNE_KEY", key),
        ("TRIUNE_CONSOLE_URL", first.and_then(console_addr).map(|addr| format!("{http}{addr}/"))),
    ]
}
