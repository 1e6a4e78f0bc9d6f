//! The commands' gRPC client of the etcd port, and what all client commands share: their [`Target`] and their runtime.
//!
//! A connection is first probed, so that a wrong port gets a clear error. With `--user`, it then logs in and adds the
//! token to each call.

use std::io;
use std::process::ExitCode;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::codegen::{BoxFuture, InterceptedService, Service};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::transport::{Endpoint, Uri};
use tonic::{Code, Request, Status};
use triune_kv::internal::api::is_status_of;
use triune_kv::pb::etcdserverpb::AuthenticateRequest;
use triune_kv::pb::etcdserverpb::auth_client::AuthClient;
use triune_listener::{Dialer, handshake_failed};
use triune_member::api::AuthError;
use triune_member::settings::positive_duration;
use triune_transport::tcp::Stream;

use super::credentials::Credentials;
use crate::cli::output::print_error;

/// A connection to an etcd port, with its login.
pub(super) type Channel = InterceptedService<tonic::transport::Channel, Token>;

/// Adds the result of a login to each call.
#[derive(Clone)]
pub(super) struct Token(Option<AsciiMetadataValue>);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// The servers that a command connects to.
#[derive(Debug, Clone, Args)]
pub(super) struct Target {
    /// Comma-separated etcd addresses (host:port) of one or more members. Commands that use only the admin API also
    /// accept admin addresses
    #[arg(long, value_name = "ADDRESSES", default_value = "127.0.0.1:2379")]
    #[arg(value_delimiter = ',', value_parser = crate::cli::trimmed)]
    #[arg(env = "TRIUNE_ENDPOINTS")]
    endpoints: Vec<String>,
    /// Request timeout
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_timeout)]
    timeout: Duration,
    #[command(flatten)]
    credentials: Credentials,
}

/// Parses the value of a `--timeout` flag.
pub(super) fn parse_timeout(text: &str) -> Result<Duration, String> {
    positive_duration(text).map_err(|expected| format!("expected {expected}"))
}

impl Target {
    pub(super) const fn new(endpoints: Vec<String>, timeout: Duration, credentials: Credentials) -> Self {
        Self { endpoints, timeout, credentials }
    }

    pub(super) fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    pub(super) const fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Returns how long to wait for each response.
    pub(super) const fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(super) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Connects to one endpoint, and logs in.
    pub(super) async fn connect(&self, endpoint: &str) -> anyhow::Result<Channel> {
        let dialer = Dialer::new(endpoint, self.credentials.tls()?)?;
        let timeout = self.timeout;
        let invalid = || format!("{endpoint} is not a valid host:port");
        // The dialer does the TLS. With `https` here, tonic would want to do it too, so only the requests get that scheme.
        let built = Endpoint::from_shared(format!("http://{}", dialer.addr)).with_context(invalid)?;
        let built = built.origin(format!("{}://{}", dialer.scheme(), dialer.addr).parse().with_context(invalid)?);

        let probed = tokio::time::timeout(timeout, wrong_protocol(&dialer)).await;
        match probed.ok().with_context(|| format!("{endpoint} did not respond within {timeout:?}"))? {
            Ok(None) => {}
            Ok(Some(hint)) => {
                bail!("{endpoint} {hint}. Pass a member's etcd address (--etcd-addr, port 2379 by default)")
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => bail!("cannot connect to {endpoint}: {error}"),
            Err(error) => bail!(
                "cannot connect to {endpoint}: {error}; check that a member is running there, or name another with --endpoints"
            ),
        }

        let connected = built.connect_timeout(timeout).timeout(timeout).connect_with_connector(Connector(dialer)).await;
        let channel = connected.with_context(|| format!("cannot connect to {endpoint}"))?;
        let token = self.log_in(Channel::new(channel.clone(), Token(None))).await?;
        Ok(Channel::new(channel, token))
    }

    /// Connects to the first reachable endpoint, and returns it too.
    pub(super) async fn connect_any(&self) -> anyhow::Result<(&str, Channel)> {
        let mut failure = anyhow::anyhow!("--endpoints is empty");
        for endpoint in &self.endpoints {
            match self.connect(endpoint).await {
                Ok(channel) => return Ok((endpoint, channel)),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    pub(super) fn with_endpoints(&self, endpoints: Vec<String>) -> Self {
        Self { endpoints, ..self.clone() }
    }

    async fn log_in(&self, channel: Channel) -> anyhow::Result<Token> {
        let Some((user, password)) = self.credentials.login()? else { return Ok(Token(None)) };
        let request = AuthenticateRequest { name: user.clone(), password };
        match AuthClient::new(channel).authenticate(request).await {
            Ok(response) => Ok(Token(Some(response.get_ref().token.parse()?))),
            // As with etcdctl, a script works both before and after authentication is enabled.
            Err(status) if is_status_of(&status, AuthError::NotEnabled) => Ok(Token(None)),
            // What follows a colon is probably a password.
            Err(_) if user.contains(':') => bail!("cannot log in; with --user NAME:PASSWORD, unset TRIUNE_PASSWORD"),
            Err(status) => bail!("cannot log in as {user}: {}", status.message()),
        }
    }
}

/// Makes gRPC's channel connect through a [`Dialer`], which has the TLS settings.
struct Connector(Dialer);

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let dialer = self.0.clone();
        Box::pin(async move { dialer.dial().await.map(TokioIo::new) })
    }
}

/// Runs a client command to completion on this thread.
pub(super) fn run(command: impl Future<Output = anyhow::Result<ExitCode>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.context("cannot start the runtime").and_then(|runtime| runtime.block_on(command)) {
        Ok(code) => code,
        Err(error) => {
            print_error(&error);
            ExitCode::FAILURE
        }
    }
}

/// Starts an HTTP/2 handshake and describes the server if it speaks another protocol. A member has six ports, and
/// gRPC reports only "transport error" for five of them.
async fn wrong_protocol(dialer: &Dialer) -> io::Result<Option<&'static str>> {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const SETTINGS_FRAME: u8 = 4;
    let mut stream = dialer.dial().await?;
    // If the server has closed the connection, the read finds the reason.
    let _ = stream.write_all(PREFACE_AND_SETTINGS).await;
    let _ = stream.flush().await;

    // Four bytes reach the type of the first frame.
    let mut reply = Vec::with_capacity(256);
    while reply.len() < 4 {
        match stream.read_buf(&mut reply).await {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(handshake_failed(error)),
            Ok(0) | Err(_) => break,
            Ok(_) => {}
        }
    }
    if reply.ends_with(b"HTTPS server.\n") {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the port uses TLS; pass --cacert"));
    }
    Ok(match reply.as_slice() {
        [0, _, _, SETTINGS_FRAME, ..] => None,
        [b'-', ..] => Some("speaks the Redis protocol"),
        _ => {
            Some("did not accept a gRPC connection; it may be a Kafka, peer or admin port, or at its connection limit")
        }
    })
}

/// Turns the status of a failed call into an error with advice.
pub(super) fn rejected(endpoint: &str, status: &Status) -> anyhow::Error {
    let advice = match status.code() {
        _ if is_status_of(status, AuthError::UserEmpty) => "; log in with --user",
        Code::PermissionDenied => "; this command requires the root role",
        Code::InvalidArgument => {
            return anyhow::anyhow!("{}", status.message().trim_start_matches("etcdserver: "));
        }
        // The client's own timeout expired.
        Code::Cancelled => "; the cluster may have no leader. Check `triune status`, or increase --timeout",
        _ => "",
    };
    anyhow::anyhow!("{endpoint} returned {:?}: {}{advice}", status.code(), status.message())
}
