//! The other end of a port, for the commands and load generators that speak gRPC to it.

use std::io;
use std::sync::Arc;

use anyhow::ensure;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use triune_transport::tcp::Stream;

/// Opens connections for HTTP/2 to one endpoint.
#[derive(Clone, Debug)]
pub struct Dialer {
    /// `host:port`.
    pub addr: String,
    tls: Option<Arc<ClientConfig>>,
}

impl Dialer {
    /// `endpoint` is `host:port` or a URL. Without `tls`, connections are plain.
    ///
    /// # Errors
    /// If the URL needs TLS, and there is none.
    pub fn new(endpoint: &str, tls: Option<ClientConfig>) -> anyhow::Result<Self> {
        let tls = tls.map(|mut config| {
            config.alpn_protocols = vec![b"h2".into()];
            Arc::new(config)
        });
        let secure = endpoint.strip_prefix("https://");
        ensure!(secure.is_none() || tls.is_some(), "{endpoint} uses TLS; pass its CA certificate with --cacert");
        let addr = secure.or_else(|| endpoint.strip_prefix("http://")).unwrap_or(endpoint);
        Ok(Self { addr: addr.trim_end_matches('/').to_owned(), tls })
    }

    /// Returns `https` or `http`.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Connects.
    ///
    /// # Errors
    /// Of kind `InvalidData` if the TLS handshake fails.
    pub async fn dial(&self) -> io::Result<Stream> {
        let socket = TcpStream::connect(&self.addr).await?;
        socket.set_nodelay(true)?;
        let Some(config) = self.tls.clone() else { return Ok(socket.into()) };
        Stream::connect_tls(socket, config, &self.addr).await.map_err(handshake_failed)
    }
}

/// Adds advice to the error of a TLS handshake.
pub fn handshake_failed(error: io::Error) -> io::Error {
    let advice = match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(_)) => "check --cacert and the server's certificate",
        Some(rustls::Error::AlertReceived(_)) => "check the port, --cert and --key",
        _ => "check that this port uses TLS",
    };
    io::Error::new(io::ErrorKind::InvalidData, format!("TLS handshake failed: {error}; {advice}"))
}
