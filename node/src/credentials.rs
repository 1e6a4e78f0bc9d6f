//! The TLS and login options that all client commands share.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use anyhow::{Context as _, ensure};
use clap::Args;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use triune_listener::tls::{Files, client_config};
use triune_transport::tcp::Stream;

// A doc comment here would become the description of the commands.
#[derive(Clone, Args)]
pub(crate) struct Credentials {
    /// Use TLS, and verify servers against the CA certificates in this PEM file
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "TRIUNE_CACERT")]
    cacert: Option<PathBuf>,
    /// Client certificate, in PEM format
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "TRIUNE_CERT")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE", env = "TRIUNE_KEY")]
    key: Option<PathBuf>,
    /// Log in as this user
    #[arg(long, global = true, help_heading = HEADING, value_name = "NAME[:PASSWORD]")]
    #[arg(env = "TRIUNE_USER", hide_env_values = true)]
    user: Option<String>,
    /// Password of --user. Prefer the variable: other local users can see command lines
    #[arg(long, global = true, help_heading = HEADING, env = "TRIUNE_PASSWORD", hide_env_values = true)]
    password: Option<String>,
}

impl Credentials {
    /// The user's name and password. As in etcdctl, a name may contain a colon if the password is given separately.
    pub(crate) fn login(&self) -> anyhow::Result<Option<(&str, &str)>> {
        let Some(user) = self.user.as_deref() else { return Ok(None) };
        let login = self.password.as_deref().map(|password| (user, password)).or_else(|| user.split_once(':'));
        login.context("--user needs a password; set TRIUNE_PASSWORD or pass --password").map(Some)
    }

    /// Reads the files. Returns `None` for plain connections.
    pub(crate) fn tls(&self) -> anyhow::Result<Option<ClientConfig>> {
        let Self { cacert, cert, key, .. } = self;
        ensure!(cert.is_some() == key.is_some(), "--cert and --key must be used together");
        ensure!(cert.is_none() || cacert.is_some(), "--cert requires --cacert");
        let Some(ca) = cacert else { return Ok(None) };
        let files = Files::read([cacert, cert, key].into_iter().filter_map(Option::as_deref).collect());
        let identity = cert.as_ref().zip(key.as_ref()).map(|(cert, key)| files.identity(cert, key)).transpose()?;
        Ok(Some(client_config(files.roots(ca)?, identity)?))
    }

    /// `endpoint` is `host:port` or a URL.
    pub(crate) fn dialer(&self, endpoint: &str) -> anyhow::Result<Dialer> {
        let tls = self.tls()?.map(|mut config| {
            config.alpn_protocols = vec![b"h2".into()];
            Arc::new(config)
        });
        let secure = endpoint.strip_prefix("https://");
        ensure!(secure.is_none() || tls.is_some(), "{endpoint} uses TLS; pass its CA certificate with --cacert");
        let addr = secure.or_else(|| endpoint.strip_prefix("http://")).unwrap_or(endpoint);
        Ok(Dialer { addr: addr.trim_end_matches('/').to_owned(), tls })
    }
}

/// Omits the password.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// Opens connections to one etcd endpoint.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) addr: String,
    tls: Option<Arc<ClientConfig>>,
}

impl Dialer {
    pub(crate) fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    pub(crate) async fn dial(&self) -> io::Result<Stream> {
        let socket = TcpStream::connect(&self.addr).await?;
        socket.set_nodelay(true)?;
        let Some(config) = self.tls.clone() else { return Ok(socket.into()) };
        Stream::connect_tls(socket, config, &self.addr).await.map_err(handshake_failed)
    }
}

pub(crate) fn handshake_failed(error: io::Error) -> io::Error {
    let advice = match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(_)) => "check --cacert and the server's certificate",
        Some(rustls::Error::AlertReceived(_)) => "check the port, --cert and --key",
        _ => "check that this port uses TLS",
    };
    io::Error::new(io::ErrorKind::InvalidData, format!("TLS handshake failed: {error}; {advice}"))
}

const HEADING: &str = "TLS and login";
