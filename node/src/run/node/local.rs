//! Starts a [`LocalCluster`] whose members have all that a [`Node`](super::Node) has.

use std::fmt;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use triune_member::Error;
use triune_member::host::{End, Host, LocalCluster, Settings};
use triune_member::store::PlainStore;

use super::error_of;
use crate::client::Client;
use crate::config::Config;
use crate::run::assembly::{Plan, assemble};
use crate::stores::Stores;

/// A cluster for a test, before its start. It has an in-memory network and a temporary directory, and opens no port.
///
/// ```no_run
/// # async fn test() -> Result<(), triune_node::Error> {
/// let mut cluster = triune_node::Node::local_cluster().start().await?;
/// cluster.client(0).kv::<u32>("stock/").put("tea", &3).await?;
/// cluster.crash(0).await;
/// assert!(cluster.client(1).kv::<u32>("stock/").get("tea").await?.is_some());
/// cluster.stop().await;
/// # Ok(()) }
/// ```
#[must_use]
pub struct LocalClusterBuilder {
    members: usize,
    stores: Result<Stores, Error>,
    changes: Vec<Configure>,
}

type Configure = Box<dyn Fn(usize, Config) -> Config + Send + Sync>;

impl LocalClusterBuilder {
    pub(super) fn new() -> Self {
        Self { members: 3, stores: Ok(Stores::default()), changes: Vec::new() }
    }

    /// Sets the number of members. Default 3.
    pub fn members(self, members: usize) -> Self {
        Self { members, ..self }
    }

    /// Adds a store of the application, as [`NodeBuilder::store`](super::NodeBuilder::store) does.
    pub fn store<S: PlainStore>(mut self) -> Self {
        self.stores = self.stores.and_then(Stores::with::<S>);
        self
    }

    /// Changes a setting of all members, as [`Config::set`] does.
    pub fn set(self, key: &str, value: impl fmt::Display) -> Self {
        let key = key.to_owned();
        let value = value.to_string();
        self.configure(move |_, config| config.set(&key, &value))
    }

    /// Changes the settings of each member by its index, for example to open a client port. The cluster chooses the
    /// names, the directories and the peers.
    pub fn configure(mut self, change: impl Fn(usize, Config) -> Config + Send + Sync + 'static) -> Self {
        self.changes.push(Box::new(change));
        self
    }

    /// Starts the members, and waits until all serve.
    ///
    /// # Errors
    /// As [`NodeBuilder::start`](super::NodeBuilder::start).
    pub async fn start(self) -> Result<LocalCluster<Client>, Error> {
        let members = self.members;
        let open = async move |settings: Settings| self.open(settings).await;
        LocalCluster::start_custom(members, open).await.map_err(error_of)
    }

    /// Boxed, so that the assembly is compiled in this crate and not in each test.
    fn open(&self, settings: Settings) -> BoxFuture<'static, Result<(Host, Client), End>> {
        let plan = self.plan(settings);
        Box::pin(async move {
            let plan = plan.map_err(End::rejected)?;
            let (_never_sent, stop) = watch::channel(false);
            let member = assemble(&plan, &stop).await?;
            Ok((member.host, member.services.client))
        })
    }

    fn plan(&self, settings: Settings) -> Result<Plan, Error> {
        let Settings { name, data_dir, peer_addr, initial_cluster, join, .. } = settings;
        let index = initial_cluster.iter().take_while(|(listed, _)| *listed != name).count();
        let mut config = Config::new(&name, &data_dir);
        for change in &self.changes {
            config = change(index, config);
        }
        let plan = Plan::new(config.resolve()?);
        // The addresses of the in-memory network are no `host:port`, so they cannot go through the `Config`.
        let member = Settings { name, data_dir, peer_addr, initial_cluster, join, ..plan.member };
        Ok(Plan { member, stores: self.stores.clone()?, ..plan })
    }
}

impl fmt::Debug for LocalClusterBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalClusterBuilder").field("members", &self.members).finish_non_exhaustive()
    }
}
