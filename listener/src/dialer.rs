//! The client's end of a port, for the commands and the load generator: a TCP connection, with TLS if they have a CA.

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use tokio::net::TcpStream;
use triune_transport::tcp::Stream;
use triune_transport::tls_errors::Explained;

/// Opens connections to one endpoint, by default for HTTP/2.
#[derive(Clone, Debug)]
pub struct Dialer {
    /// The endpoint, as `host:port`.
    pub addr: String,
    tls: Option<Arc<ClientConfig>>,
}

/// An `https` endpoint was given without a TLS configuration.
#[derive(Debug, thiserror::Error)]
#[error("{endpoint} uses TLS; pass its CA certificate with --cacert")]
pub struct TlsRequired {
    endpoint: String,
}

impl Dialer {
    /// Creates a dialer for `endpoint`, which is `host:port` or a URL. Without `tls`, connections are plaintext.
    ///
    /// # Errors
    /// If the URL needs TLS, and there is none.
    pub fn new(endpoint: &str, mut tls: Option<ClientConfig>) -> Result<Self, TlsRequired> {
        if let Some(config) = &mut tls {
            config.alpn_protocols = vec![b"h2".into()];
        }
        let tls = tls.map(Arc::new);
        let secure = endpoint.strip_prefix("https://");
        if secure.is_some() && tls.is_none() {
            return Err(TlsRequired { endpoint: endpoint.to_owned() });
        }
        let addr = secure.or_else(|| endpoint.strip_prefix("http://")).unwrap_or(endpoint);
        Ok(Self { addr: addr.trim_end_matches('/').to_owned(), tls })
    }

    /// Makes the TLS handshake request HTTP/1.
    #[must_use]
    pub fn for_http1(mut self) -> Self {
        if let Some(config) = &mut self.tls {
            Arc::make_mut(config).alpn_protocols = vec![b"http/1.1".into()];
        }
        self
    }

    /// Returns `https` or `http`.
    pub fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Connects to the endpoint.
    ///
    /// # Errors
    /// Of kind `InvalidData` if the TLS handshake fails.
    pub async fn dial(&self) -> io::Result<Stream> {
        self.handshake(TcpStream::connect(&self.addr).await?).await
    }

    /// Like [`Self::dial`], on a connection to any port of the same server. The certificate must name the endpoint's host.
    ///
    /// # Errors
    /// Of kind `InvalidData` if the TLS handshake fails.
    pub async fn handshake(&self, socket: TcpStream) -> io::Result<Stream> {
        socket.set_nodelay(true)?;
        let Some(config) = self.tls.clone() else { return Ok(socket.into()) };
        Stream::connect_tls(socket, config, &self.addr).await.map_err(handshake_failed)
    }
}

/// Adds advice to the error of a TLS handshake.
pub fn handshake_failed(error: io::Error) -> io::Error {
    let reason = match Explained::find(&error) {
        Some(explained @ Explained(rustls::Error::InvalidCertificate(_))) => {
            format!("{explained} (the server's certificate, checked with --cacert)")
        }
        Some(explained @ Explained(rustls::Error::AlertReceived(_))) => format!("{explained} (see --cert and --key)"),
        Some(explained) => explained.to_string(),
        None => format!("{error}; check that this port uses TLS"),
    };
    io::Error::new(io::ErrorKind::InvalidData, format!("TLS handshake failed: {reason}"))
}
