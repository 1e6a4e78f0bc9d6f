//! What `triune status` learns of a member's configuration: the values to compare with those of the other members.

use std::sync::Arc;

use triune_console::{Configuration, SharedSetting, SharedSettings};
use triune_listener::HostPort;
use triune_member::limits::memory::SETTING as MEMORY_BUDGET;

use super::listener::Listener;
use super::normal_form::normal_form;
use super::origin::Origin;
use super::resolve::{Resolved, Setting};
use super::start_files::Files;
use super::{keys, memory, sources};

pub(crate) fn for_console(config: &Resolved) -> Configuration {
    let mut configuration = Configuration { shared: SharedSettings::new(), files: Arc::new(Files::of(config)) };
    for Setting { key: path, value, origin } in config.settings() {
        let Some(key) = keys::find(path) else { continue };
        let value = if *path == sources::KEY.path {
            // Each member may have its own route to a database.
            Vec::from_iter(config.sources.keys().cloned()).join(",")
        } else if key.is_shared && *path != MEMORY_BUDGET {
            normal_form(key, value)
        } else {
            continue;
        };
        let value = if value.is_empty() { "unset".to_owned() } else { value };
        let is_derived = *origin == Origin::Default && (memory::is_scaled(path) || DERIVED.contains(path));
        configuration.shared.insert(format!("--{}", key.flag), SharedSetting { value, is_derived });
    }
    configuration
}

/// Returns the address at which a browser reaches the console, if the admin port is open.
pub(crate) fn console_addr(member: &Resolved) -> Option<HostPort> {
    let port = member.port(Listener::Admin)?;
    match &member.node.advertise_host {
        Some(host) => format!("{host}:{}", port.addr.port()).parse().ok(),
        None => Some(port.advertise.clone()),
    }
}

/// The defaults that follow from another shared setting, whose difference is reported in their place.
const DERIVED: [&str; 5] =
    ["source.retention", "mq.bucket_delete_delay", "tls.peer_ca", "tls.peer_cert", "tls.peer_key"];
