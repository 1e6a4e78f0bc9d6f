//! TLS on the client ports: builds their shared configuration from files, and performs each port's handshakes.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use tokio::net::TcpStream;
use tokio::time::timeout;
use triune_transport::tcp::Stream;

use super::error::TlsError;
use super::pem::{Files, provider, server_config};
use super::reload::{Reloading, Source};
use super::settings::{ClientAuth, ClientTls};
use super::subject::Validity;
use crate::protocol::Protocol;

/// Performs the handshakes of one client port.
#[derive(Debug)]
pub struct PortTls {
    config: Arc<Reloading<Settings>>,
    protocol: Protocol,
    failures: Counter,
    warned_at: Mutex<Option<Instant>>,
}

impl PortTls {
    pub(super) fn new(config: Arc<Reloading<Settings>>, protocol: Protocol, failures: Counter) -> Self {
        Self { config, protocol, failures, warned_at: Mutex::default() }
    }

    /// Whether the client of this stream has completed its handshake without the certificate that it needs.
    pub(crate) fn lacks_certificate(&self, stream: &Stream) -> bool {
        self.config.current().for_probes.is_some() && stream.peer_certificate().is_none()
    }

    /// Performs a handshake. Returns `None` after a failure, which is counted and logged.
    ///
    /// A port that `admits_probes` requires no certificate here, so the caller must check [`Self::lacks_certificate`].
    pub(crate) async fn accept(&self, socket: TcpStream, remote: SocketAddr, admits_probes: bool) -> Option<Stream> {
        let Protocol { alpn, plain_reply, .. } = self.protocol;
        let configs = self.config.current();
        let mut config = configs.for_probes.as_ref().filter(|_| admits_probes).unwrap_or(&configs.strict).clone();
        // All ports share the certificate, but each offers its own protocols.
        config.alpn_protocols = alpn.iter().map(|&name| name.into()).collect();
        let accepted = timeout(HANDSHAKE_TIMEOUT, Stream::accept_tls(socket, Arc::new(config), plain_reply)).await;
        match accepted.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(stream) => Some(stream),
            Err(error) => {
                self.report(remote, &error);
                None
            }
        }
    }

    fn report(&self, remote: SocketAddr, error: &io::Error) {
        // Load balancers check a port by connecting and disconnecting.
        let hung_up = matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset);
        if !hung_up {
            self.failures.inc();
        }

        let port = self.protocol.name;
        let mut warned_at = self.warned_at.lock();
        if !hung_up && warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(port, %remote, %error, "TLS handshake failed");
        } else {
            tracing::debug!(port, %remote, %error, "TLS handshake failed");
        }
    }
}

pub(super) struct Settings(pub(super) ClientTls);

pub(super) struct Configs {
    strict: ServerConfig,
    /// If certificates are required, the same without that requirement.
    for_probes: Option<ServerConfig>,
}

impl Source for Settings {
    type Config = Configs;
    const PORTS: &str = "client";

    fn paths(&self) -> Vec<&Path> {
        let ClientTls { cert, key, client_auth } = &self.0;
        match client_auth {
            ClientAuth::Off => vec![cert, key],
            ClientAuth::Optional { ca } | ClientAuth::Required { ca } => vec![cert, key, ca],
        }
    }

    fn build(&self, files: &Files) -> Result<Configs, TlsError> {
        let ClientTls { cert, key, client_auth } = &self.0;
        let signed_by =
            |ca| files.roots(ca).map(|roots| WebPkiClientVerifier::builder_with_provider(roots, provider()));
        let verifier = match client_auth {
            ClientAuth::Off => WebPkiClientVerifier::no_client_auth(),
            ClientAuth::Optional { ca } => signed_by(ca)?.allow_unauthenticated().build()?,
            ClientAuth::Required { ca } => signed_by(ca)?.build()?,
        };
        let identity = files.identity(cert, key)?;
        let for_probes = match client_auth {
            ClientAuth::Required { ca } => {
                Some(server_config(Arc::clone(&identity), signed_by(ca)?.allow_unauthenticated().build()?)?)
            }
            ClientAuth::Off | ClientAuth::Optional { .. } => None,
        };
        Ok(Configs { strict: server_config(identity, verifier)?, for_probes })
    }

    fn validities(&self, files: &Files) -> [(&'static str, Option<Validity>); 2] {
        let ca = match &self.0.client_auth {
            ClientAuth::Off => None,
            ClientAuth::Optional { ca } | ClientAuth::Required { ca } => files.ca_validity(ca),
        };
        [("cert", files.chain_validity(&self.0.cert)), ("ca", ca)]
    }
}

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Keeps clients that reconnect in a loop from flooding the log.
const WARN_INTERVAL: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_handshake_may_stall_for_10_seconds() {
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::default().self_signed(&key).unwrap();
        let path = std::env::temp_dir().join(format!("triune-handshake-{}.pem", std::process::id()));
        std::fs::write(&path, [certificate.pem(), key.serialize_pem()].concat()).unwrap();
        let settings = ClientTls { cert: path.clone(), key: path.clone(), client_auth: ClientAuth::Off };
        let config = Reloading::new(Settings(settings)).unwrap();
        std::fs::remove_file(path).unwrap();
        let tls = PortTls::new(config, Protocol::binary("test"), Counter::default());

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, remote) = listener.accept().await.unwrap();
        let began = tokio::time::Instant::now();
        assert!(tls.accept(socket, remote, false).await.is_none());
        assert_eq!(began.elapsed().as_secs(), 10);
    }
}
