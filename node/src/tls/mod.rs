//! Certificates: reading, checking and reloading them. The connections are [`triune_transport::tcp::Stream`]s.
//!
//! 1. The client ports share one certificate. The peer port has its own settings and always verifies both ends.
//! 2. A certificate belongs to a member only if the peer CA signed it and it contains `tls.peer_name`. One CA can
//!    therefore sign for both members and clients.
//! 3. Sessions are never resumed, so every new connection is checked against the current files and the current time.

mod clients;
mod peers;
mod pem;
mod reload;
mod subject;
mod throwaway;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use prometheus_client::metrics::counter::Counter;
use triune_transport::tcp::Security;

pub use self::clients::PortTls;
pub(crate) use self::pem::{Files, client_config};
use self::reload::Reloading;
pub use self::subject::common_name;
pub(crate) use self::subject::public_key;
pub(crate) use self::throwaway::Throwaway;
use crate::config::{Listener, Resolved};

/// The certificates of one member.
#[derive(Debug)]
pub(crate) struct Certificates {
    clients: Option<Arc<Reloading<clients::Settings>>>,
    peers: Option<Arc<Reloading<peers::Settings>>>,
    /// Of the client ports. The transport counts those of the peer port.
    pub(crate) failed_handshakes: Counter,
}

impl Certificates {
    pub(crate) fn load(config: &Resolved) -> anyhow::Result<Self> {
        let clients = config.tls.clients.clone().map(|tls| Reloading::new(clients::Settings(tls)));
        let advertise = config.peer.advertise.clone();
        let peers = config.tls.peers.clone().map(|tls| Reloading::new(peers::Settings { tls, advertise }));
        Ok(Self {
            clients: clients.transpose().context("TLS for clients")?,
            peers: peers.transpose().context("TLS between members")?,
            failed_handshakes: Counter::default(),
        })
    }

    pub(crate) fn for_port(&self, listener: Listener) -> Option<Arc<PortTls>> {
        Some(Arc::new(PortTls::new(self.clients.clone()?, listener, self.failed_handshakes.clone())))
    }

    pub(crate) fn for_peers(&self) -> Security {
        self.peers.clone().map_or(Security::Plain, |peers| Security::Tls(peers))
    }

    /// Whether files have changed but cannot be used.
    pub(crate) fn is_stale(&self) -> bool {
        self.clients.as_deref().is_some_and(Reloading::is_stale)
            || self.peers.as_deref().is_some_and(Reloading::is_stale)
    }

    /// Reloads changed files until the future is dropped.
    pub(crate) async fn watch(self: Arc<Self>) {
        while self.clients.is_some() || self.peers.is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let this = Arc::clone(&self);
            let polling = tokio::task::spawn_blocking(move || {
                this.clients.iter().for_each(|clients| clients.poll());
                this.peers.iter().for_each(|peers| peers.poll());
            });
            let _cancelled = polling.await;
        }
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(500);
