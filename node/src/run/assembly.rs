//! Assembles a member: its stores, the ports that `--listeners` selects, and the network between members.
//!
//! [`assemble`] opens the data directory as a `Host`, which is what runs a member on threads, files and a network. It
//! then adds the stores and binds the ports. `node/launch.rs` runs the result.

use std::sync::Arc;

use tokio::sync::watch;
use triune_cache::Mode;
use triune_kv::internal::api::EtcdConfig;
use triune_kv::internal::api_of;
use triune_listener::tls::Certificates;
use triune_listener::{Exporter, Listeners, LocalSession, Protocol, http};
use triune_member::host::{self, End, Host};
use triune_member::recovery::backup::Backups;
use triune_transport::Network;
use triune_transport::grpc::GrpcNetwork;
use triune_transport::mem::MemNetwork;
use triune_transport::tcp::TcpNetwork;

use super::open_files::OpenFiles;
use super::settings;
use crate::admin;
use crate::admin::api::AdminApi;
use crate::admin::metrics::ProcessMetrics;
use crate::all_stores::{self, AllStores};
use crate::client::Client;
use crate::config::{Listener, PeerTransport, Resolved};
use crate::stores::Stores;
use crate::traces::TraceExporter;

/// All that a member is assembled from.
#[derive(Clone)]
pub(crate) struct Plan {
    pub(super) config: Resolved,
    /// The part of `config` that the host reads.
    pub(super) member: host::Settings,
    pub(super) stores: Stores,
    /// `None` within an application, which shares its files with the member.
    pub(super) files: Option<OpenFiles>,
}

impl Plan {
    pub(crate) fn new(config: Resolved) -> Self {
        Self { member: settings::member(&config), config, stores: Stores::default(), files: None }
    }
}

/// A member that has its directory and its client ports, and does not run yet.
pub(crate) struct Assembled {
    pub(crate) host: Host,
    pub(super) network: Box<dyn Network>,
    pub(super) services: Services,
}

/// What a member offers to its own process. None of it keeps the data directory locked.
#[derive(Clone)]
pub(super) struct Services {
    pub(super) client: Client,
    pub(super) session: LocalSession,
    pub(super) admin: AdminApi,
    pub(super) exporter: Exporter,
    pub(super) backups: Backups,
    /// Whether the member has no port for peers.
    pub(super) is_standalone: bool,
}

/// Locks the data directory, adds the stores and opens the client ports.
///
/// # Errors
/// If a file or a port cannot be used, or `stop` becomes true while another process has the directory.
pub(crate) async fn assemble(plan: &Plan, stop: &watch::Receiver<bool>) -> Result<Assembled, End> {
    let config = &plan.config;
    let mut listeners = settings::listeners(config).map_err(End::rejected)?;
    let trace_exporter = TraceExporter::of_environment(&config.node.name);
    listeners.traces = trace_exporter.as_ref().map(TraceExporter::traces);
    let mut host = Host::open_until(plan.member.clone(), stop).await?;
    host.is_read_only = config.is_read_only;
    if let Some(exporter) = trace_exporter {
        host.serve(exporter.run(host.closing()));
    }

    let files = plan.files.unwrap_or_else(OpenFiles::embedded);
    listeners.connections_max = files.for_clients(config);
    let network = network(config, &listeners.certificates, files);
    plan.stores.add_own(&mut host);
    match add_parts(&mut host, config, listeners).await {
        Ok(services) => Ok(Assembled { host, network, services }),
        Err(error) => {
            // `add_parts` may have started services and opened ports. Wait until they are closed and the directory is
            // unlocked. The returns above come before any of that.
            host.abandon().await;
            Err(End::rejected(error))
        }
    }
}

pub(super) fn network(config: &Resolved, certificates: &Certificates, files: OpenFiles) -> Box<dyn Network> {
    if config.is_standalone() {
        return Box::new(MemNetwork::default());
    }
    let listen = config.peer_port().addr;
    let security = certificates.for_peers();
    let inbound_max = files.for_peers();
    match config.peer.transport {
        PeerTransport::Tcp => Box::new(TcpNetwork { listen, security, inbound_max }),
        PeerTransport::Grpc => Box::new(GrpcNetwork { listen, security, inbound_max }),
    }
}

/// Adds the built-in stores and opens their ports. A member has all stores, whichever ports it opens.
async fn add_parts(host: &mut Host, config: &Resolved, shared: triune_listener::Settings) -> anyhow::Result<Services> {
    host.archive = settings::archive(config)?;
    if let Some(url) = &config.standby.url {
        host.report_promotion(url.connect("--standby")?);
    }
    let listeners = &Listeners::new(host, shared);
    listeners.collectors().add(Arc::new(ProcessMetrics));
    let kv = add_kv(host, listeners, config)?;
    let mq = add_queue(host, listeners, config).await?;
    let cache = add_cache(host, listeners, config).await?;
    let AllStores { etcd_extension, admin, commits } =
        all_stores::connect(host, listeners, config, triune_cache::internal::service_of(&cache).clone());
    api_of(&kv).set_extension(host, etcd_extension);
    all_stores::audit_first_start(host, listeners)?;

    let exporter = listeners.exporter().clone();
    if let Some(port) = config.port(Listener::Etcd) {
        let pages = exporter.routes().merge(admin.etcd_port_routes());
        triune_kv::internal::api::listen(host, listeners, port.addr, &port.advertise, api_of(&kv), pages).await?;
    }
    if let Some(port) = config.port(Listener::Admin) {
        let acceptor = listeners.bind(port.addr, ADMIN, listeners.fixed_limit(ADMIN_CONNECTIONS_MAX, ADMIN)).await?;
        let routes = admin::routes(&admin, &exporter).fallback(triune_console::not_found);
        host.serve(http::serve(acceptor, routes, host.closing()));
    }
    if let Some(addr) = crate::config::console_addr(config) {
        admin.console.advertise(format!("{}://{addr}/", listeners.scheme()));
    }
    let client = Client::new(listeners, kv, cache, mq, commits);
    let session = listeners.local_session().clone();
    Ok(Services { client, session, admin, exporter, backups: host.backups(), is_standalone: config.is_standalone() })
}

fn add_kv(host: &mut Host, listeners: &Listeners, config: &Resolved) -> anyhow::Result<triune_kv::Client> {
    let port = |listener: Listener| Some(format!("{}={}", listener.name(), config.port(listener)?.advertise));
    // Commands find the other ports through the etcd port.
    let api = EtcdConfig {
        ports: [Listener::Redis, Listener::Kafka].into_iter().filter_map(port).collect(),
        request_bytes_max: config.kv.request_bytes_max,
        peer_scheme: listeners.peer_scheme(),
    };
    Ok(triune_kv::internal::add_with(host, listeners, &config.kv, api)?)
}

async fn add_queue(host: &mut Host, listeners: &Listeners, config: &Resolved) -> anyhow::Result<triune_mq::Client> {
    let queue = triune_mq::add(host, listeners, &config.mq)?;
    if let Some(port) = config.port(Listener::Kafka) {
        if config.is_dev_container {
            triune_mq::advertise_from_container(&queue);
        }
        triune_mq::listen_advertising(host, listeners, &queue, port.addr, &port.advertise).await?;
    }
    Ok(queue)
}

async fn add_cache(host: &mut Host, listeners: &Listeners, config: &Resolved) -> anyhow::Result<triune_cache::Client> {
    let cache = triune_cache::add(host, listeners, &config.cache)?;
    let port = |(listener, mode)| {
        config.port(listener).map(|port| triune_cache::Port {
            mode,
            addr: port.addr,
            advertise: port.advertise.clone(),
        })
    };
    let modes = [(Listener::Redis, Mode::Standalone), (Listener::RedisCluster, Mode::Cluster)];
    triune_cache::listen_on(host, listeners, &cache, &Vec::from_iter(modes.into_iter().filter_map(port))).await?;
    Ok(cache)
}

pub(super) const ADMIN: Protocol = Protocol::http("admin", &["http/1.1"]);
/// The maximum number of connections on the admin port. A metrics scraper or a command needs one, and a browser up to
/// six.
pub(super) const ADMIN_CONNECTIONS_MAX: usize = 64;
