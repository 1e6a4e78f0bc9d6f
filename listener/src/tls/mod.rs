//! Certificates: reading, checking and reloading them. The connections are [`triune_transport::tcp::Stream`]s.
//!
//! 1. The client ports share one certificate. The peer port has its own settings and always verifies both ends.
//! 2. A certificate belongs to a member only if the peer CA signed it and it contains `tls.peer_name`. One CA can
//!    therefore sign for both members and clients.
//! 3. Sessions are never resumed, so every new connection is checked against the current files and the current time.

mod clients;
mod error;
mod peers;
mod pem;
mod reload;
mod settings;
mod subject;
mod trial;

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use triune_transport::tcp::Security;

pub use self::clients::PortTls;
pub use self::error::{LoadError, TlsError};
use self::pem::Files;
pub use self::pem::{ClientIdentity, read_client_config, system_client_config};
use self::reload::Reloading;
pub use self::settings::{ClientAuth, ClientTls, PeerTls};
pub(crate) use self::subject::public_key;
pub use self::subject::{Validity, common_name};
use self::trial::Trials;
use crate::protocol::Protocol;

/// The certificates of one member. The default has none.
#[derive(Debug, Default)]
pub struct Certificates {
    clients: Option<Arc<Reloading<clients::Settings>>>,
    peers: Option<Arc<Reloading<peers::Settings>>>,
    trials: Option<Trials>,
    /// Counts the failed handshakes of the client ports. The transport counts those of the peer port.
    pub failed_handshakes: Counter,
}

impl Certificates {
    /// Reads and checks the files.
    ///
    /// # Errors
    /// If a file cannot be read, or the other members would reject the certificate.
    pub fn load(clients: Option<ClientTls>, peers: Option<PeerTls>) -> Result<Self, LoadError> {
        let clients = clients.map(|tls| Reloading::new(clients::Settings(tls)));
        let clients = clients.transpose().map_err(LoadError::Clients)?;
        let peers = peers.map(|tls| Reloading::new(peers::Settings(tls))).transpose().map_err(LoadError::Peers)?;
        Ok(Self { clients, trials: peers.clone().map(Trials::new), peers, failed_handshakes: Counter::default() })
    }

    pub(crate) const fn covers_clients(&self) -> bool {
        self.clients.is_some()
    }

    pub(crate) fn for_port(&self, protocol: Protocol) -> Option<Arc<PortTls>> {
        Some(Arc::new(PortTls::new(self.clients.clone()?, protocol, self.failed_handshakes.clone())))
    }

    /// Returns what the transport between members must use.
    pub fn for_peers(&self) -> Security {
        self.peers.clone().map_or(Security::Plain, |peers| Security::Tls(peers))
    }

    /// Whether files have changed but cannot be used.
    pub fn is_stale(&self) -> bool {
        self.clients.as_deref().is_some_and(Reloading::is_stale)
            || self.peers.as_deref().is_some_and(Reloading::is_stale)
    }

    /// Reads the files, and says why they are unusable if they have changed. A start would fail with that error. This can
    /// block.
    pub fn error_of_files(&self) -> Option<String> {
        let of_clients = self.clients.as_deref().and_then(Reloading::error_of_files);
        let error = of_clients.or_else(|| self.peers.as_deref().and_then(Reloading::error_of_files))?;
        Some(format!("{:#}", anyhow::Error::new(error)))
    }

    /// Says why a member that starts with the present files could not connect to one of the peers at `addrs`.
    pub async fn error_with_peers(&self, addrs: &[String]) -> Option<String> {
        let (addr, error) = self.trials.as_ref()?.failure(addrs).await?;
        Some(format!(
            "a handshake with {addr} fails ({error}); every member must trust the old and the new CA before any renews"
        ))
    }

    /// Returns the dates of the certificates in use, each with the name of its setting in the section `tls`.
    pub fn validities(&self) -> Vec<(&'static str, Validity)> {
        let clients = self.clients.iter().flat_map(|clients| clients.validities());
        let peers = self.peers.iter().flat_map(|peers| peers.validities());
        clients.chain(peers).filter_map(|(setting, validity)| Some((setting, validity?))).collect()
    }

    /// Reloads changed files until the future is dropped. Without TLS, it returns immediately.
    pub async fn watch(self: Arc<Self>) {
        while self.clients.is_some() || self.peers.is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let this = Arc::clone(&self);
            let polling = tokio::task::spawn_blocking(move || {
                if let Some(clients) = &this.clients {
                    clients.poll();
                }
                if let Some(peers) = &this.peers {
                    peers.poll();
                }
            });
            let _cancelled = polling.await;
        }
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(500);
