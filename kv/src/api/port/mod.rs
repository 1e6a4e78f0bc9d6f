//! The etcd port below its services: connections, HTTP/2, the pages beside gRPC, and the metrics of calls.

mod authority;
mod calls;
mod connection;
pub mod fuzz;
mod health;
mod listen;
mod metrics;
mod pacing;
mod pages;

use std::net::SocketAddr;
use std::sync::Arc;

use triune_listener::{Listeners, Protocol};
use triune_member::host::Host;

pub use self::metrics::GrpcMetrics;
use self::metrics::Measured;
use super::EtcdApi;
use crate::store::limits;

/// Serves `etcd` on `addr` until the member ends. `pages` are served beside etcd's own.
///
/// # Errors
/// If the port cannot be bound.
pub async fn listen(
    host: &mut Host,
    listeners: &Listeners,
    addr: SocketAddr,
    etcd: &EtcdApi,
    (metrics, pages): (Arc<GrpcMetrics>, axum::Router),
) -> anyhow::Result<()> {
    let acceptor = listeners.bind(addr, PROTOCOL, listeners.limit(limits::CONNECTIONS, PROTOCOL)).await?;
    let routes = Measured::new(pages::beside(etcd, pages, Arc::clone(&metrics)), metrics);
    host.serve(listen::serve_grpc(acceptor, routes, listeners.logins().subscribe(), host.closing()));
    Ok(())
}

const PROTOCOL: Protocol = Protocol::http("etcd", &["h2", "http/1.1"]);
