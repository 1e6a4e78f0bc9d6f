//! Binds the client ports that `--doors` selects and starts a server on each.

use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use triune_cache::server::Mode;

use crate::config::{Listener, Resolved};
use crate::doors::etcd::{EtcdConfig, EtcdDoor};
use crate::doors::kafka::KafkaDoor;
use crate::doors::{Acceptor, Bridge, ConnectionLimit, Connections, redis};
use crate::member::limits::Limit;

use super::admin::Admin;
use super::metrics::{Exporter, Measured};
use super::{listen, pages};

/// What every door needs in order to start.
pub(super) struct Doors<'a> {
    pub(super) config: &'a Resolved,
    pub(super) bridge: &'a Arc<Bridge>,
    pub(super) exporter: Exporter,
    pub(super) connections: Connections,
    /// Becomes `true` when the doors must stop accepting connections and finish their requests.
    pub(super) closing: watch::Receiver<bool>,
    /// A graceful shutdown waits briefly for these tasks, then aborts them.
    pub(super) tasks: &'a mut JoinSet<()>,
}

impl Doors<'_> {
    pub(super) async fn open(mut self, admin: &Arc<Admin>) -> anyhow::Result<()> {
        self.etcd().await?;
        self.kafka().await?;
        self.redis().await?;
        self.admin(admin).await
    }

    async fn etcd(&mut self) -> anyhow::Result<()> {
        let Some(listener) = self.bind(Listener::Etcd).await? else { return Ok(()) };
        let door = EtcdConfig {
            request_bytes_max: self.config.etcd.request_bytes_max,
            txn_ops_max: self.config.etcd.txn_ops_max,
            shared_settings: self.config.shared_settings().into(),
            peer_scheme: self.config.scheme(Listener::Peer),
        };
        let (cache, bindings) = (self.exporter.cache.clone(), self.config.cache.bind.clone());
        let routes = EtcdDoor::new(Arc::clone(self.bridge), door).with_cache(cache, bindings).routes();
        let routes = Measured::new(pages::beside(routes, &self.exporter), Arc::clone(&self.exporter.metrics));
        let acceptor = self.acceptor(listener, Listener::Etcd, self.limit(Limit::EtcdConnections, b""));
        self.tasks.spawn(listen::serve_grpc(acceptor, routes, self.bridge.accounts(), self.closing.clone()));
        Ok(())
    }

    async fn kafka(&mut self) -> anyhow::Result<()> {
        let Some(listener) = self.bind(Listener::Kafka).await? else { return Ok(()) };
        let (settings, closing) = (&self.config.kafka, self.closing.clone());
        let (peers, metrics) = (self.exporter.transport.clone(), Arc::clone(&self.exporter.metrics.kafka));
        let door = Arc::new(KafkaDoor::new(
            Arc::clone(self.bridge),
            peers,
            settings.advertise.clone(),
            self.config.mq.clone(),
            metrics,
        ));
        let acceptor = self.acceptor(listener, Listener::Kafka, self.limit(Limit::KafkaConnections, b""));
        self.tasks.spawn(async move {
            let (server, stop) = (Arc::clone(&door), closing.clone());
            let serve = move |stream, client| server.serve(stream, client, stop);
            tokio::select! {
                () = acceptor.serve(closing, serve) => {}
                () = door.watch() => {}
            }
        });
        Ok(())
    }

    async fn redis(&self) -> anyhow::Result<()> {
        let limit = self.limit(Limit::RedisConnections, redis::TOO_MANY_CLIENTS);
        for (listener, mode) in [(Listener::Redis, Mode::Standalone), (Listener::RedisCluster, Mode::Cluster)] {
            let tls = self.exporter.certificates.for_port(listener);
            let Some(listener) = self.bind(listener).await? else { continue };
            let (listener, closing) = (listener.into_std()?, self.closing.clone());
            self.exporter.cache.listen(redis::Port { listener, mode, limit: limit.clone(), tls, closing });
        }
        Ok(())
    }

    async fn admin(&mut self, admin: &Arc<Admin>) -> anyhow::Result<()> {
        let Some(listener) = self.bind(Listener::Admin).await? else { return Ok(()) };
        let routes = Arc::clone(admin).routes().merge(self.exporter.routes());
        let acceptor = self.acceptor(listener, Listener::Admin, self.connections.limit(ADMIN_CONNECTIONS_MAX, b""));
        self.tasks.spawn(listen::serve_http(acceptor, routes, self.closing.clone()));
        Ok(())
    }

    fn limit(&self, setting: Limit, rejection: &'static [u8]) -> ConnectionLimit {
        let limit = self.connections.limit(self.config.limits.len(setting), rejection);
        let measured = limit.clone();
        self.bridge.gauges().measure(setting, move || measured.open());
        limit
    }

    fn acceptor(&self, socket: TcpListener, listener: Listener, limit: ConnectionLimit) -> Acceptor {
        Acceptor::new(socket, limit, self.exporter.certificates.for_port(listener))
    }

    /// Returns `None` if the listener's door is disabled.
    async fn bind(&self, listener: Listener) -> anyhow::Result<Option<TcpListener>> {
        let Some(addr) = self.config.bind_addr(listener) else { return Ok(None) };
        listen::bind(listener.name(), addr).await.map(Some)
    }
}

/// A metrics scraper needs one.
const ADMIN_CONNECTIONS_MAX: usize = 64;
