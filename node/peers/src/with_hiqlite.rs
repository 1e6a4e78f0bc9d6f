//! The cache and the lock against hiqlite's, which runs once with a sync before each acknowledgement and once without.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use futures_util::future::{join_all, try_join_all};
use hiqlite::{CacheVariants, Client, LogSync, Node, NodeConfig};
use tempfile::TempDir;

use crate::measure::{self, Order, free_addr, operation};
use crate::triune::{self, Cluster};

pub async fn compare() -> Result<()> {
    let cluster = Cluster::start().await?;
    let db = cluster.leader().await?.node.client();
    for sync in [LogSync::Immediate, NodeConfig::default().wal_sync] {
        let dir = TempDir::new()?;
        let members = start(dir.path(), &sync).await?;
        let peer = leader(&members).await?;
        let cache = db.cache("order:");
        measure::print_header(&format!("hiqlite with {sync:?}"));
        measure::compare("cache set", operation(&cache, triune::cache_set), operation(peer, set)).await?;
        measure::compare("cache get", operation(&cache, triune::cache_get), operation(peer, get)).await?;
        measure::compare("lock", operation(&db, triune::lock), operation(peer, lock)).await?;
        let _without_quorum = join_all(members.iter().map(Client::shutdown)).await;
    }
    cluster.stop().await
}

#[derive(Debug)]
struct Orders;

impl CacheVariants for Orders {
    fn hiqlite_cache_index(&self) -> usize {
        0
    }

    fn hiqlite_cache_variants() -> &'static [(usize, &'static str)] {
        &[(0, "Orders")]
    }
}

async fn start(dir: &Path, sync: &LogSync) -> Result<Vec<Client>> {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(Node { id, addr_raft: free_addr()?.to_string(), addr_api: free_addr()?.to_string() });
    }
    let config = |node: &Node| NodeConfig {
        node_id: node.id,
        nodes: nodes.clone(),
        listen_addr_api: "127.0.0.1".into(),
        listen_addr_raft: "127.0.0.1".into(),
        data_dir: format!("{}/{}", dir.display(), node.id).into(),
        wal_sync: sync.clone(),
        secret_raft: "only for this benchmark".into(),
        secret_api: "only for this benchmark".into(),
        ..NodeConfig::default()
    };
    let members = try_join_all(nodes.iter().map(config).map(hiqlite::start_node_with_cache::<Orders>)).await?;
    join_all(members.iter().map(Client::wait_until_healthy_cache)).await;
    Ok(members)
}

async fn leader(members: &[Client]) -> Result<&Client> {
    for member in members {
        if member.is_leader_cache().await {
            return Ok(member);
        }
    }
    bail!("hiqlite has no leader")
}

async fn set(client: Client, key: usize) -> Result<()> {
    Ok(client.put(Orders, format!("order:{key}"), &Order::sample(), None).await?)
}

async fn get(client: Client, key: usize) -> Result<()> {
    let _order: Order = client.get(Orders, format!("order:{key}")).await?.context("the key is missing")?;
    Ok(())
}

async fn lock(client: Client, key: usize) -> Result<()> {
    drop(client.lock(format!("lock{key}")).await?);
    Ok(())
}
