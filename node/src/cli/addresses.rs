//! The addresses that commands take from the operator and from etcd's member list.

use triune_listener::HostPort;

use crate::config;

/// Removes the scheme and a final slash from a URL.
pub(super) fn host_port(url: &str) -> String {
    url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/').to_owned()
}

pub(super) fn connectable(text: &str) -> Result<HostPort, String> {
    config::connectable(text).map_err(|expected| format!("expected {expected}"))
}
