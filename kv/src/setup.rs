//! Adds the key-value store to a member, and opens its port.

use std::net::SocketAddr;

use triune_listener::{HostPort, Listeners, ServeError};
use triune_member::host::Host;

use crate::api::{self, EtcdApi, EtcdConfig};
use crate::client::Client;
use crate::config::Settings;

/// Adds the key-value store to `host`, and returns its client. All members of a cluster must add it.
///
/// This opens no port; see [`listen`]. Calls that are made before the member runs wait for it, up to their timeout.
///
/// # Errors
/// If a setting is invalid, or `host` has the store already.
pub fn add(host: &mut Host, listeners: &Listeners, settings: &Settings) -> Result<Client, ServeError> {
    let request_bytes_max = settings.request_bytes_max;
    let config = EtcdConfig { request_bytes_max, peer_scheme: listeners.peer_scheme(), ..EtcdConfig::default() };
    add_with(host, listeners, settings, config)
}

/// Like [`add`], for a member with all stores. Its API also tells clients about the other ports.
pub fn add_with(
    host: &mut Host,
    listeners: &Listeners,
    settings: &Settings,
    config: EtcdConfig,
) -> Result<Client, ServeError> {
    api::add_store(host, listeners, settings)?;
    Ok(Client::new(host, &EtcdApi::register(listeners, config), listeners.local_session()))
}

/// Serves the store of `client` to etcd's clients on `addr`, until the member stops. They log in as their own users.
///
/// # Errors
/// If the port cannot be bound, or `addr` has port 0. For `0.0.0.0`, use [`listen_advertising`].
pub async fn listen(
    host: &mut Host,
    listeners: &Listeners,
    client: &Client,
    addr: SocketAddr,
) -> Result<(), ServeError> {
    let advertise = HostPort::advertising(addr)?;
    listen_advertising(host, listeners, client, addr, &advertise).await
}

/// Like [`listen`], but the member list sends clients to `advertise`.
///
/// # Errors
/// If the port cannot be bound.
pub async fn listen_advertising(
    host: &mut Host,
    listeners: &Listeners,
    client: &Client,
    addr: SocketAddr,
    advertise: &HostPort,
) -> Result<(), ServeError> {
    Ok(api::listen(host, listeners, addr, advertise, client.api(), listeners.exporter().routes()).await?)
}
