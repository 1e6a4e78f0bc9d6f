//! Adds the cache to a member, and opens its ports.

use std::net::SocketAddr;

use triune_listener::{HostPort, Listeners, ServeError};
use triune_member::host::Host;

use super::typed::Client;
use crate::api::config::Settings;
use crate::api::service::{self, Port};
use crate::messages::Mode;

/// Adds the cache to `host`, and returns its client. Call it on every member of the cluster.
///
/// The client works once the member has started. It needs no port; [`listen`] opens one for other programs.
///
/// # Errors
/// If a setting is invalid, or the cache's thread cannot start.
///
/// # Panics
/// Outside a Tokio runtime. The client's tasks run on the current one.
pub fn add(host: &mut Host, listeners: &Listeners, settings: &Settings) -> Result<Client, ServeError> {
    let service = service::start(host, listeners, settings)?;
    Ok(Client::new(service, listeners.local_session()))
}

/// Serves the cache on `addr` as one Redis server would, until the member stops.
///
/// # Errors
/// If the port cannot be bound, or clients cannot be sent to `addr`. For `0.0.0.0`, use [`listen_on`].
pub async fn listen(
    host: &mut Host,
    listeners: &Listeners,
    client: &Client,
    addr: SocketAddr,
) -> Result<(), ServeError> {
    let port = Port { mode: Mode::Standalone, addr, advertise: HostPort::advertising(addr)? };
    listen_on(host, listeners, client, &[port]).await
}

/// Like [`listen`], but can advertise another address and serve Redis Cluster clients. The ports share one limit on
/// connections.
///
/// # Errors
/// If a port cannot be bound.
pub async fn listen_on(
    host: &mut Host,
    listeners: &Listeners,
    client: &Client,
    ports: &[Port],
) -> Result<(), ServeError> {
    Ok(service::listen(host, listeners, client.service(), ports).await?)
}
