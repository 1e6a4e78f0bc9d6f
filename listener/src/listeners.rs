//! The client ports of one member, and what they share: logins, certificates, the limit on connections, and metrics.
//!
//! An application creates one [`Listeners`] for its member. Each store's crate then binds its ports through it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use triune_member::Watchdog;
use triune_member::host::Host;
use triune_member::limits::Limit;
use triune_transport::tcp::Security;

use crate::accept::Acceptor;
use crate::connections::{ConnectionLimit, Connections};
use crate::error::BindError;
use crate::exporter::{Exporter, warn_near_limits};
use crate::local::LocalSession;
use crate::login::{AuthSettings, Logins};
use crate::metrics::Collectors;
use crate::protocol::Protocol;
use crate::requests::{Requests, Traces};
use crate::tls::Certificates;

/// The settings of all client ports. The default has no TLS, and requires no login.
#[derive(Debug)]
pub struct Settings {
    /// How clients log in.
    pub auth: AuthSettings,
    /// The TLS certificates. They are reloaded when their files change.
    pub certificates: Arc<Certificates>,
    /// The maximum number of connections on all ports together. Keep it well below the limit on open files.
    /// Default 500.
    pub connections_max: usize,
    /// The latency threshold of the slow request log. Default 100 ms.
    pub slow_after: Duration,
    /// Where traced requests wait for the application's exporter. By default, none is traced.
    pub traces: Option<Traces>,
    /// Names the setting that raises a limit, for the warning when 80% of it is in use. Default: the limit's own name.
    pub setting_of_limit: fn(&str) -> String,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            auth: AuthSettings::default(),
            certificates: Arc::default(),
            connections_max: 500,
            slow_after: Requests::SLOW_AFTER,
            traces: None,
            setting_of_limit: str::to_owned,
        }
    }
}

/// Opens the client ports of one member. They share its logins, its certificates and its open files.
#[derive(Debug)]
pub struct Listeners {
    logins: Logins,
    connections: Connections,
    collectors: Collectors,
    exporter: Exporter,
    requests: Requests,
    local_session: LocalSession,
    certificates: Arc<Certificates>,
}

impl Listeners {
    /// Adds the logins, the audit log, the metrics and the reloading of certificates to `host`.
    ///
    /// The audit log is a store, so all members of a cluster must do this, or none.
    pub fn new(host: &mut Host, settings: Settings) -> Self {
        let Settings { auth, certificates, connections_max, slow_after, traces, setting_of_limit } = settings;
        let logins = Logins::new(Arc::clone(host.member_client()), auth);
        let connections = Connections::new(connections_max);
        let measured = connections.clone();
        host.member_client().gauges().measure_other("open_files", connections_max as u64, move || measured.open());
        host.spawn(logins.clone().run());
        host.spawn(logins.clone().follow_issuer());
        host.spawn(warn_near_limits(Arc::clone(host.member_client()), setting_of_limit));
        logins.audit_log().start(host);

        // Reload from now on, not only while the member runs: it may need a new certificate to join its cluster.
        let watched = Arc::clone(&certificates);
        let mut closing = host.closing();
        host.serve(async move {
            tokio::select! {
                () = watched.watch() => {}
                _ = closing.wait_for(|closing| *closing) => {}
            }
        });
        // The first task ends when the ports close. A second one takes over, because the member may then hand over its
        // data for minutes, and needs a valid certificate for its peers.
        let watched = Arc::clone(&certificates);
        let mut closing = host.closing();
        host.spawn(async move {
            let _ended = closing.wait_for(|closing| *closing).await.is_err();
            watched.watch().await;
        });

        let requests = Requests::new(slow_after, logins.audit_log().clone(), traces);
        let collectors = Collectors::default();
        collectors.add(Arc::new(requests.clone()));
        let exporter = Exporter::new(host, collectors.clone(), logins.clone(), Arc::clone(&certificates));
        let local_session = LocalSession::new(host.closing());
        Self { logins, connections, collectors, exporter, requests, local_session, certificates }
    }

    /// Returns the session with which the typed client of each store begins.
    pub const fn local_session(&self) -> &LocalSession {
        &self.local_session
    }

    /// Returns the service that checks passwords and permissions.
    pub const fn logins(&self) -> &Logins {
        &self.logins
    }

    /// Returns the metrics of the stores and ports that were added so far.
    pub const fn collectors(&self) -> &Collectors {
        &self.collectors
    }

    /// Returns the metrics of the member together with those of all [collectors](Self::collectors).
    pub const fn exporter(&self) -> &Exporter {
        &self.exporter
    }

    /// Returns the records of the requests on all ports.
    pub const fn requests(&self) -> &Requests {
        &self.requests
    }

    /// Returns the certificates of all ports.
    pub const fn certificates(&self) -> &Arc<Certificates> {
        &self.certificates
    }

    /// Returns `https` if the ports use TLS, and otherwise `http`.
    pub fn scheme(&self) -> &'static str {
        if self.certificates.covers_clients() { "https" } else { "http" }
    }

    /// Returns `https` if the port between members uses TLS, and otherwise `http`.
    pub fn peer_scheme(&self) -> &'static str {
        if matches!(self.certificates.for_peers(), Security::Plain) { "http" } else { "https" }
    }

    /// Creates a limit on the connections of one or more ports, and reports its use under the name of `setting`.
    pub fn limit(&self, setting: Limit, protocol: Protocol) -> ConnectionLimit {
        let gauges = self.logins.member_client().gauges();
        let limit = self.fixed_limit(gauges.max(setting), protocol);
        let measured = limit.clone();
        gauges.measure(setting, move || measured.open());
        limit
    }

    /// Creates a limit on the connections of one or more ports, without a setting and a metric.
    pub fn fixed_limit(&self, connections_max: usize, protocol: Protocol) -> ConnectionLimit {
        self.connections.limit(connections_max, protocol.rejection)
    }

    /// Binds a port. From now on, the member is ready only while the port accepts connections.
    ///
    /// # Errors
    /// If the address is in use, or is not one of this machine's.
    pub async fn bind(
        &self,
        addr: SocketAddr,
        protocol: Protocol,
        limit: ConnectionLimit,
    ) -> Result<Acceptor, BindError> {
        bind(addr, protocol, limit, &self.certificates, self.logins.member_client().watchdog()).await
    }
}

/// Binds a port of a process in which no member runs yet, such as a standby. The caller reloads the certificates.
///
/// # Errors
/// As [`Listeners::bind`].
pub async fn bind_without_member(
    addr: SocketAddr,
    protocol: Protocol,
    connections_max: usize,
    certificates: &Certificates,
) -> Result<Acceptor, BindError> {
    let limit = Connections::new(connections_max).limit(connections_max, protocol.rejection);
    bind(addr, protocol, limit, certificates, &Watchdog::default()).await
}

async fn bind(
    addr: SocketAddr,
    protocol: Protocol,
    limit: ConnectionLimit,
    certificates: &Certificates,
    watchdog: &Watchdog,
) -> Result<Acceptor, BindError> {
    let name = protocol.name;
    let socket = TcpListener::bind(addr).await.map_err(|source| BindError { port: name, addr, source })?;
    Ok(Acceptor::new(socket, limit, certificates.for_port(protocol), watchdog.watch(format!("the {name} port"))))
}
