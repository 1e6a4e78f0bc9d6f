//! The commands' client of the admin API.
//!
//! `--endpoints` may name etcd ports or admin ports, so that one address serves all commands. Both serve `GET /api`:
//!
//! ```text
//! endpoint ─ GET /api ─┬─ "this is the admin port" ──────────────────────────────┬─ requests, with the login
//!                      └─ "it is port 8379" ─ GET /api there ─ the same cluster? ─┘
//! ```
//! 1. The password goes only to a port that has passed these steps. With TLS, that port's certificate must name the
//!    endpoint's host.
//! 2. A change is sent once. If its response is lost, the error says that the outcome is unknown.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use triune_listener::{Dialer, handshake_failed};
use triune_transport::tcp::Stream;

use super::client::Target;
use crate::admin::api::types::{ErrorBody, Location, path};

/// Sends requests to the admin port of the first endpoint that has one. After a failure, it searches again.
pub(super) struct AdminClient {
    target: Target,
    /// The port that served the last request.
    port: Option<HttpPort>,
}

impl AdminClient {
    /// Connects only at the first request.
    pub(super) fn new(target: &Target) -> Self {
        Self { target: target.clone(), port: None }
    }

    pub(super) async fn get<A: DeserializeOwned>(&mut self, path: &str) -> anyhow::Result<A> {
        self.send(path, None).await
    }

    /// Requests a change.
    pub(super) async fn post<A: DeserializeOwned>(&mut self, path: &str, body: &impl Serialize) -> anyhow::Result<A> {
        self.send(path, Some(&serde_json::to_string(body)?)).await
    }

    async fn send<A: DeserializeOwned>(&mut self, path: &str, change: Option<&str>) -> anyhow::Result<A> {
        let login = self.target.credentials().login()?;
        let login = login.as_ref().map(|(user, password)| (user.as_str(), password.as_str()));
        if login.is_some_and(|(user, _)| user.contains(':')) {
            // HTTP cannot carry such a name, and what follows the colon is probably a password.
            bail!("cannot log in; with --user NAME:PASSWORD, unset TRIUNE_PASSWORD");
        }
        let port = match self.port.take() {
            Some(port) => port,
            None => self.find_port().await?,
        };

        let mut connection = port.connect().await?;
        let response = match connection.exchange(&Request { path, login, change }).await {
            Ok(response) => response,
            Err(error) if change.is_some() => bail!("{error:#}; {OUTCOME_UNKNOWN}"),
            Err(error) => return Err(error),
        };
        if !response.is_success() {
            return Err(response.into_error(&port.addr, &Request { path, login, change }));
        }
        let answer = serde_json::from_slice(&response.body).with_context(|| {
            let outcome = if change.is_some() { "the change was made, but " } else { "" };
            format!("{outcome}the response from {} cannot be read", port.addr)
        })?;
        self.port = Some(port);
        Ok(answer)
    }

    async fn find_port(&self) -> anyhow::Result<HttpPort> {
        let mut failures = Vec::new();
        for endpoint in self.target.endpoints() {
            match HttpPort::of(&self.target, endpoint)?.find_admin_port().await {
                Ok(port) => return Ok(port),
                Err(error) => failures.push(format!("{error:#}")),
            }
        }
        ensure!(!failures.is_empty(), "--endpoints is empty");
        bail!(failures.join("\n"))
    }
}

/// Queries an endpoint for its cluster and its admin port. Returns `None` if the server has no admin API.
pub(super) async fn locate(target: &Target, endpoint: &str) -> anyhow::Result<Option<Location>> {
    HttpPort::of(target, endpoint)?.connect().await?.locate().await
}

/// An etcd port or an admin port.
#[derive(Clone)]
struct HttpPort {
    /// `host:port`.
    addr: String,
    /// Has the endpoint that the user gave, whose host the certificate must name.
    dialer: Dialer,
    timeout: Duration,
}

impl HttpPort {
    fn of(target: &Target, endpoint: &str) -> anyhow::Result<Self> {
        let dialer = Dialer::new(endpoint, target.credentials().tls()?)?.for_http1();
        Ok(Self { addr: dialer.addr.clone(), dialer, timeout: target.timeout() })
    }

    /// Returns this port if it is an admin port, and otherwise the admin port of the same member.
    async fn find_admin_port(self) -> anyhow::Result<Self> {
        let endpoint = &self.addr;
        let mut connection = self.connect().await?;
        let location = connection.locate().await?;
        let location = location.with_context(|| format!("{endpoint} is not a Triune member, or is a standby"))?;
        if location.is_admin_port {
            return Ok(self);
        }
        let Some(number) = location.admin_port else {
            bail!(
                "the admin port of {endpoint} is disabled, and this command requires it; add admin to its --listeners"
            );
        };

        let addr = SocketAddr::new(location.admin_ip.unwrap_or(connection.remote.ip()), number);
        // From another machine, a loopback address would lead to whatever runs on this one.
        ensure!(
            !addr.ip().is_loopback() || connection.is_local,
            "the admin port of {endpoint} listens on {addr}, which only its own machine can reach; run the command \
             there, or start the member with another --admin-addr"
        );
        let admin = Self { addr: addr.to_string(), ..self.clone() };
        let checked = admin.check_same_cluster(&self, location).await;
        checked.with_context(|| {
            format!("cannot use the admin port of {endpoint} (through a tunnel, pass its address in --endpoints)")
        })?;
        Ok(admin)
    }

    /// Fails unless this port belongs to the cluster of the port `etcd`. If only the etcd port is forwarded to this
    /// machine, the admin port's number may belong to another cluster here.
    async fn check_same_cluster(&self, etcd: &Self, of_etcd: Location) -> anyhow::Result<()> {
        let own = self.connect().await?.locate().await?.filter(|location| location.is_admin_port);
        let own = own.with_context(|| format!("{} is not an admin port", self.addr))?;
        if own.cluster_id == of_etcd.cluster_id {
            return Ok(());
        }
        // The member may have joined its cluster between the two responses.
        let again = etcd.connect().await?.locate().await?;
        ensure!(again.is_some_and(|it| it.cluster_id == own.cluster_id), "{} belongs to another cluster", self.addr);
        Ok(())
    }

    async fn connect(&self) -> anyhow::Result<Connection<'_>> {
        let connecting = async {
            let socket = TcpStream::connect(&self.addr).await?;
            let remote = socket.peer_addr()?;
            let is_local = remote.ip().is_loopback() || remote.ip() == socket.local_addr()?.ip();
            io::Result::Ok(Connection { port: self, stream: self.dialer.handshake(socket).await?, remote, is_local })
        };
        let addr = &self.addr;
        match timeout(self.timeout, connecting).await {
            Ok(Ok(connection)) => Ok(connection),
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => bail!("cannot connect to {addr}: {error}"),
            Ok(Err(error)) => bail!(
                "cannot connect to {addr}: {error}; check that a member is running there, or name another with --endpoints"
            ),
            Err(_) => bail!("{addr} did not respond within {:?}", self.timeout),
        }
    }
}

/// A connection for one request. It uses HTTP/1.0, so the response has no chunks and ends with the connection.
struct Connection<'a> {
    port: &'a HttpPort,
    stream: Stream,
    remote: SocketAddr,
    /// Whether the other end is on this machine.
    is_local: bool,
}

struct Request<'a> {
    path: &'a str,
    /// The user's name and password.
    login: Option<(&'a str, &'a str)>,
    /// The JSON body of a `POST`, or `None` for a `GET`.
    change: Option<&'a str>,
}

impl Connection<'_> {
    /// Returns `None` if the server speaks HTTP, but has no admin API.
    async fn locate(&mut self) -> anyhow::Result<Option<Location>> {
        let addr = &self.port.addr;
        let response = self.exchange(&Request { path: path::LOCATION, login: None, change: None }).await?;
        ensure!(
            !response.body.ends_with(b"HTTPS server.\n"),
            "cannot connect to {addr}: the port uses TLS; pass --cacert"
        );
        ensure!(
            !response.body.ends_with(b"requires a client certificate\n"),
            "cannot connect to {addr}: the port requires a client certificate; pass --cert and --key"
        );
        if response.status == 404 {
            return Ok(None);
        }
        ensure!(response.is_success(), "{addr} returned HTTP status {}", response.status);
        Ok(serde_json::from_slice(&response.body).ok())
    }

    async fn exchange(&mut self, request: &Request<'_>) -> anyhow::Result<Response> {
        let HttpPort { addr, timeout: limit, .. } = self.port;
        let bytes = match timeout(*limit, self.write_and_read(request)).await {
            Ok(result) => result.with_context(|| format!("cannot connect to {addr}"))?,
            Err(_) => bail!(
                "{addr} did not respond within {limit:?}; the cluster may have no leader. Check `triune status`, or \
                 increase --timeout"
            ),
        };
        match Response::parse(&bytes) {
            Some(response) => Ok(response),
            None if request.path != path::LOCATION => bail!("{addr} closed the connection without a response"),
            None => bail!(
                "{addr} did not respond with HTTP; it may be a Redis, Kafka or peer port, or at its connection limit. {WRONG_PORT}"
            ),
        }
    }

    /// Returns all that the server sends. Fails only if TLS does.
    async fn write_and_read(&mut self, request: &Request<'_>) -> io::Result<Vec<u8>> {
        let text = request.encode(self.remote);
        // If the server has closed the connection, the read finds the reason.
        let _ = self.stream.write_all(text.as_bytes()).await;
        let _ = self.stream.flush().await;

        let mut bytes = Vec::with_capacity(4096);
        // A response begins with `HTTP`. A server of another protocol may keep the connection open, so any other first
        // byte ends the read.
        while bytes.first().is_none_or(|first| *first == b'H') && bytes.len() < RESPONSE_BYTES_MAX {
            match self.stream.read_buf(&mut bytes).await {
                // In TLS 1.3, a server rejects the client's certificate only after the handshake.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(handshake_failed(error)),
                Ok(0) | Err(_) => break,
                Ok(_) => {}
            }
        }
        Ok(bytes)
    }
}

impl Request<'_> {
    /// The host is an IP address, because a member without users rejects a host name as an attempt at DNS rebinding.
    fn encode(&self, host: SocketAddr) -> String {
        let method = if self.change.is_some() { "POST" } else { "GET" };
        let mut text = format!("{method} {} HTTP/1.0\r\nHost: {host}\r\n", self.path);
        if let Some((user, password)) = self.login {
            text += &format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(format!("{user}:{password}")));
        }
        if let Some(body) = self.change {
            text += &format!("Content-Type: application/json\r\nContent-Length: {}\r\n", body.len());
        }
        text + "\r\n" + self.change.unwrap_or_default()
    }
}

struct Response {
    status: u16,
    body: Vec<u8>,
}

impl Response {
    /// Returns `None` unless the bytes begin with a complete HTTP head.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let head_bytes = bytes.windows(4).position(|window| window == b"\r\n\r\n")? + 4;
        let (head, body) = bytes.split_at(head_bytes);
        let status = str::from_utf8(head).ok()?.strip_prefix("HTTP/")?.split(' ').nth(1)?.parse().ok()?;
        Some(Self { status, body: body.to_vec() })
    }

    fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    fn into_error(self, addr: &str, request: &Request<'_>) -> anyhow::Error {
        // Without the API's own body, for example from a proxy, the status proves nothing about a change.
        let ErrorBody { error, is_outcome_unknown } = serde_json::from_slice(&self.body).unwrap_or_else(|_| {
            ErrorBody { error: format!("HTTP status {}", self.status), is_outcome_unknown: request.change.is_some() }
        });
        match (self.status, request.login) {
            _ if is_outcome_unknown => anyhow!("{addr} returned: {error}; {OUTCOME_UNKNOWN}"),
            (401, Some((user, _))) => anyhow!("cannot log in as {user}: {error}"),
            (401, None) => anyhow!("{addr} returned: {error}; log in with --user"),
            // These concern the request and the cluster, so the member's address would only distract.
            (400 | 404 | 409, _) => anyhow!(error),
            _ => anyhow!("{addr} returned: {error}"),
        }
    }
}

const OUTCOME_UNKNOWN: &str = "the change may have taken effect, so check that before you retry";
const WRONG_PORT: &str = "Pass a member's etcd address (port 2379 by default) or its admin address (8379)";
const RESPONSE_BYTES_MAX: usize = 64 << 20;
