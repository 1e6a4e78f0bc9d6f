//! Puts a member together: the three stores, the ports that `--listeners` selects, and the network between members.

use std::sync::Arc;

use tokio::sync::watch;
use triune_cache::server::Mode;
use triune_cache::service::{self as cache, CacheService};
use triune_kv::api::{self as etcd, EtcdApi};
use triune_listener::tls::Certificates;
use triune_listener::{Listeners, Protocol, http};
use triune_member::host::{End, Host};
use triune_transport::grpc::GrpcNetwork;
use triune_transport::tcp::TcpNetwork;
use triune_transport::{ClusterId, Network};

use super::open_files::OpenFiles;
use super::settings;
use crate::across::AllStores;
use crate::across::read_through::SourceChanges;
use crate::admin::metrics::Exporter;
use crate::admin::pages;
use crate::backup::restore;
use crate::config::{Listener, PeerTransport, Resolved};

/// Runs the member until `stop` or a fatal error. Calls `ready` once, when the member starts serving.
pub(super) async fn run_member(
    config: &Resolved,
    files: OpenFiles,
    stop: watch::Receiver<bool>,
    ready: impl FnOnce(ClusterId) + Send + 'static,
) -> End {
    let (host, certificates) = match assemble(config, files.for_clients(config), &stop).await {
        Ok(assembled) => assembled,
        Err(end) => return end,
    };
    let (listen, security, inbound_max) = (config.peer.addr, certificates.for_peers(), files.for_peers());
    let network: Box<dyn Network> = match config.peer.transport {
        PeerTransport::Tcp => Box::new(TcpNetwork { listen, security, inbound_max }),
        PeerTransport::Grpc => Box::new(GrpcNetwork { listen, security, inbound_max }),
    };
    host.run(&*network, stop, ready).await
}

/// Locks the data directory, adds the stores and opens the client ports. The caller chooses the network.
///
/// # Errors
/// If a file or a port cannot be used, or `stop` becomes true while another process has the directory.
pub async fn assemble(
    config: &Resolved,
    connections_max: usize,
    stop: &watch::Receiver<bool>,
) -> Result<(Host, Arc<Certificates>), End> {
    let listeners = settings::listeners(config, connections_max).map_err(End::Refused)?;
    let certificates = Arc::clone(&listeners.certificates);
    let mut host = Host::open_until(settings::member(config), stop).await?;
    host.restored_from()?.map_or(Ok(()), |backup| restore::check_groups(&backup, config.node.groups))?;
    match add_parts(&mut host, config, listeners).await {
        Ok(()) => Ok((host, certificates)),
        Err(error) => {
            host.abandon().await;
            Err(End::Refused(error))
        }
    }
}

/// Every member has every store, whichever ports it opens.
async fn add_parts(host: &mut Host, config: &Resolved, shared: triune_listener::Settings) -> anyhow::Result<()> {
    let certificates = Arc::clone(&shared.certificates);
    let listeners = &Listeners::new(host, shared);

    etcd::add_store(host, settings::kv(config), config.etcd.auto_compaction.keep());
    let (_, repair) = triune_mq::tasks::add_store(host, settings::queue(config));
    let cache = cache::add_store(host, listeners, settings::cache(config))?;
    if !config.cache.bind.is_empty() {
        host.bridge().observe(Arc::new(SourceChanges(cache.clone())));
    }
    let exporter = Exporter::new(host, listeners.logins().clone(), certificates, cache.clone(), repair);

    if let Some(addr) = config.bind_addr(Listener::Etcd) {
        let api = EtcdApi::new(listeners.logins().clone(), settings::etcd(config));
        let api = api.with_extension(Arc::new(AllStores::new(config, &cache)));
        etcd::listen(host, listeners, addr, &api, (Arc::clone(&exporter.grpc), exporter.routes())).await?;
        host.client_urls = vec![format!("{}://{}", listeners.scheme(), config.etcd.advertise)];
    }
    if let Some(addr) = config.bind_addr(Listener::Kafka) {
        triune_mq::api::listen(host, listeners, addr, settings::kafka(config), Arc::clone(&exporter.kafka)).await?;
    }
    open_redis(host, listeners, config, &cache).await?;
    if let Some(addr) = config.bind_addr(Listener::Admin) {
        let acceptor = listeners.bind(addr, ADMIN, listeners.fixed_limit(ADMIN_CONNECTIONS_MAX, ADMIN)).await?;
        let routes = pages::routes(listeners.logins().clone()).merge(exporter.routes());
        host.serve(http::serve(acceptor, routes, host.closing()));
    }
    Ok(())
}

async fn open_redis(
    host: &mut Host,
    listeners: &Listeners,
    config: &Resolved,
    cache: &CacheService,
) -> anyhow::Result<()> {
    let port = |(listener, mode)| Some((mode, config.bind_addr(listener)?, config.advertised(listener)?.clone()));
    let modes = [(Listener::Redis, Mode::Standalone), (Listener::RedisCluster, Mode::Cluster)];
    cache::listen(host, listeners, cache, &Vec::from_iter(modes.into_iter().filter_map(port))).await
}

const ADMIN: Protocol = Protocol::http("admin", &["http/1.1"]);
/// A metrics scraper needs one.
const ADMIN_CONNECTIONS_MAX: usize = 64;
