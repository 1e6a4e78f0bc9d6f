//! Assembles a member: its stores, the ports that `--listeners` selects, and the network between members.
//!
//! `triune start` and `triune dev` call `run_member`. It opens the data directory as a `Host`, which is what runs a
//! member on threads, files and a network. It then adds the stores, binds the ports, and runs the host.

use std::sync::Arc;

use tokio::sync::watch;
use triune_cache::Mode;
use triune_kv::api::EtcdConfig;
use triune_listener::tls::Certificates;
use triune_listener::{Listeners, Protocol, http};
use triune_member::host::{End, Host};
use triune_transport::grpc::GrpcNetwork;
use triune_transport::tcp::TcpNetwork;
use triune_transport::{ClusterId, Network};

use super::open_files::OpenFiles;
use super::{phases, settings};
use crate::admin::metrics::Exporter;
use crate::admin::pages;
use crate::config::{Listener, PeerTransport, Resolved};
use crate::traces::TraceExporter;
use crate::{all_stores, read_through};

/// Whether the terminal shows the progress of the member's long phases.
pub(super) enum ProgressDisplay {
    Shown,
    Hidden,
}

/// Runs the member until `stop` or a fatal error. Calls `ready` once, when the member starts serving.
pub(super) async fn run_member(
    config: &Resolved,
    files: OpenFiles,
    stop: watch::Receiver<bool>,
    progress: ProgressDisplay,
    ready: impl FnOnce(ClusterId) + Send + 'static,
) -> End {
    let (host, certificates) = match assemble(config, files.for_clients(config), &stop).await {
        Ok(assembled) => assembled,
        Err(end) => return end,
    };
    let listen = config.peer_port().addr;
    let security = certificates.for_peers();
    let inbound_max = files.for_peers();
    let network: Box<dyn Network> = match config.peer.transport {
        PeerTransport::Tcp => Box::new(TcpNetwork { listen, security, inbound_max }),
        PeerTransport::Grpc => Box::new(GrpcNetwork { listen, security, inbound_max }),
    };
    let member_client = Arc::clone(host.member_client());
    let metrics = Arc::clone(host.metrics());
    let running = host.run(&*network, stop.clone(), ready);
    match progress {
        ProgressDisplay::Shown => phases::show_during(member_client, metrics, stop, running).await,
        ProgressDisplay::Hidden => running.await,
    }
}

/// Locks the data directory, adds the stores and opens the client ports. The caller chooses the network.
///
/// # Errors
/// If a file or a port cannot be used, or `stop` becomes true while another process has the directory.
pub(crate) async fn assemble(
    config: &Resolved,
    connections_max: usize,
    stop: &watch::Receiver<bool>,
) -> Result<(Host, Arc<Certificates>), End> {
    let mut listeners = settings::listeners(config, connections_max).map_err(End::rejected)?;
    let trace_exporter = TraceExporter::of_environment(&config.node.name).map_err(End::rejected)?;
    listeners.traces = trace_exporter.as_ref().map(TraceExporter::traces);
    let certificates = Arc::clone(&listeners.certificates);
    let mut host = Host::open_until(settings::member(config), stop).await?;
    host.is_read_only = config.is_read_only;
    if let Some(backup) = host.restored_from()? {
        crate::backup::restore::check_groups(&backup, config.node.groups)?;
    }
    if let Some(exporter) = trace_exporter {
        host.serve(exporter.run(host.closing()));
    }
    match add_parts(&mut host, config, listeners).await {
        Ok(()) => Ok((host, certificates)),
        Err(error) => {
            // `add_parts` may have started services and opened ports. Wait until they are closed and the directory is
            // unlocked. The returns above come before any of that.
            host.abandon().await;
            Err(End::rejected(error))
        }
    }
}

/// Adds the stores and opens their ports. A member has all stores, whichever ports it opens.
async fn add_parts(host: &mut Host, config: &Resolved, shared: triune_listener::Settings) -> anyhow::Result<()> {
    host.archive = settings::archive(config)?;
    let certificates = Arc::clone(&shared.certificates);
    let listeners = &Listeners::new(host, shared);
    let exporter = Exporter::new(host, listeners, certificates);
    let kv = add_kv(host, listeners, config)?;
    add_queue(host, listeners, config).await?;
    let cache = add_cache(host, listeners, config).await?;
    // `etcd_extension` adds cross-store transactions and backups to the etcd port.
    let all_stores::AllStores { etcd_extension, admin } =
        all_stores::connect(host, listeners, config, cache.service().clone());
    kv.api().set_extension(host, etcd_extension);
    all_stores::audit_first_start(host, listeners)?;

    if let Some(port) = config.port(Listener::Etcd) {
        let pages = exporter.routes().merge(admin.etcd_port_routes());
        triune_kv::api::listen(host, listeners, port.addr, &port.advertise, kv.api(), pages).await?;
    }
    if let Some(port) = config.port(Listener::Admin) {
        let acceptor = listeners.bind(port.addr, ADMIN, listeners.fixed_limit(ADMIN_CONNECTIONS_MAX, ADMIN)).await?;
        let routes = pages::routes(listeners.logins().clone())
            .merge(exporter.routes())
            .merge(admin.routes())
            .merge(admin.console.routes());
        host.serve(http::serve(acceptor, routes, host.closing()));
    }
    Ok(())
}

fn add_kv(host: &mut Host, listeners: &Listeners, config: &Resolved) -> anyhow::Result<triune_kv::Client> {
    // With `cache.bind`, the cache keeps copies of keys with these prefixes. The key-value store reports their changes,
    // so that the cache can drop stale copies.
    let followed = config.cache.bind.source_prefixes();
    let port = |listener: Listener| Some(format!("{}={}", listener.name(), config.port(listener)?.advertise));
    // Commands learn `ports` and `shared_settings` through the etcd port: the first to find the other ports, the second
    // to print the start command of a new member.
    let api = EtcdConfig {
        ports: [Listener::Redis, Listener::Kafka].into_iter().filter_map(port).collect(),
        request_bytes_max: config.kv.request_bytes_max,
        shared_settings: config.shared_settings().into(),
        peer_scheme: listeners.peer_scheme(),
    };
    Ok(triune_kv::add_with(host, listeners, &config.kv, followed, api)?)
}

async fn add_queue(host: &mut Host, listeners: &Listeners, config: &Resolved) -> anyhow::Result<triune_mq::Client> {
    let queue = triune_mq::add(host, listeners, &config.mq)?;
    if let Some(port) = config.port(Listener::Kafka) {
        triune_mq::listen_advertising(host, listeners, &queue, port.addr, &port.advertise).await?;
    }
    Ok(queue)
}

async fn add_cache(host: &mut Host, listeners: &Listeners, config: &Resolved) -> anyhow::Result<triune_cache::Client> {
    let source = Some(Arc::new(read_through::KvSource) as _);
    let cache = triune_cache::add_with_source(host, listeners, &config.cache, source)?;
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
