//! The transport of the etcd port: connections, HTTP/2, plain HTTP endpoints, and gRPC metrics.

mod authority;
mod calls;
mod connection;
#[cfg(feature = "testing")]
pub(super) mod fuzz;
mod health;
mod listen;
mod metrics;
mod pacing;
mod pages;

use std::net::SocketAddr;
use std::sync::Arc;

use triune_listener::{Acceptor, BindError, HostPort, Listeners, Protocol};
use triune_member::host::Host;

pub(super) use self::metrics::{GrpcMetrics, Measured};
use super::EtcdApi;
use crate::store::limits;

/// Serves `etcd` on `addr` until the member stops, and advertises `advertise`. `pages` are served in addition to etcd's
/// HTTP endpoints.
///
/// # Errors
/// If the port cannot be bound.
pub async fn listen(
    host: &mut Host,
    listeners: &Listeners,
    addr: SocketAddr,
    advertise: &HostPort,
    etcd: &EtcdApi,
    pages: axum::Router,
) -> Result<(), BindError> {
    let acceptor = listeners.bind(addr, PROTOCOL, listeners.limit(limits::CONNECTIONS, PROTOCOL)).await?;
    host.client_urls = vec![format!("{}://{advertise}", listeners.scheme())];
    serve(host, listeners, acceptor, etcd, pages);
    Ok(())
}

/// Starts to serve. This is not part of [`listen`], whose future is compiled in each crate that calls it, with all
/// that it spawns.
fn serve(host: &mut Host, listeners: &Listeners, acceptor: Acceptor, etcd: &EtcdApi, pages: axum::Router) {
    let routes = Measured::new(pages::with_grpc(etcd, pages), Arc::clone(&etcd.metrics));
    let acceptor = acceptor.with_probes(health::routes(Arc::clone(&etcd.member_client)));
    let header_bytes_max = listeners.logins().login_bytes_max() as u32;
    let limits = listen::ConnectionLimits { header_bytes_max, responses: etcd.member_client.responses().clone() };
    host.serve(listen::serve_grpc(acceptor, routes, listeners.logins().subscribe(), limits, host.closing()));
}

pub(super) const PROTOCOL: Protocol = Protocol::http(super::response_memory::PORT, &["h2", "http/1.1"]);
