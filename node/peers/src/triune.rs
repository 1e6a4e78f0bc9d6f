//! Three embedded members with default settings, and the operations of their typed clients.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail};
use futures_util::future::try_join_all;
use tempfile::TempDir;
use triune_node::{Cache, Client, Config, Kv, Node, Topic};

use crate::measure::{Order, free_addr};

pub struct Cluster {
    members: Vec<Member>,
    _dir: TempDir,
}

pub struct Member {
    pub node: Node,
    pub etcd: SocketAddr,
    pub redis: SocketAddr,
    pub kafka: SocketAddr,
}

impl Cluster {
    pub async fn start() -> Result<Self> {
        let dir = TempDir::new()?;
        let peers = [("a", free_addr()?), ("b", free_addr()?), ("c", free_addr()?)];
        let configs = peers.map(|(name, _)| Config::new(name, dir.path().join(name)).peers(peers));
        Ok(Self { members: try_join_all(configs.map(Member::start)).await?, _dir: dir })
    }

    pub async fn leader(&self) -> Result<&Member> {
        for member in &self.members {
            if member.node.metrics().await.lines().any(|line| line == "etcd_server_is_leader 1") {
                return Ok(member);
            }
        }
        bail!("Triune has no leader")
    }

    pub async fn stop(self) -> Result<()> {
        try_join_all(self.members.iter().map(|member| member.node.shutdown())).await?;
        Ok(())
    }
}

impl Member {
    async fn start(config: Config) -> Result<Self> {
        let etcd = free_addr()?;
        let redis = free_addr()?;
        let kafka = free_addr()?;
        let config = config.etcd_addr(etcd).redis_addr(redis).kafka_addr(kafka);
        let node = Node::builder(config).start().await?;
        Ok(Self { node, etcd, redis, kafka })
    }
}

pub async fn kv_put(kv: Kv<Order>, key: usize) -> Result<()> {
    kv.put(key, &Order::sample()).await?;
    Ok(())
}

pub async fn kv_get(kv: Kv<Order>, key: usize) -> Result<()> {
    kv.get(key).await?.context("the key is missing")?;
    Ok(())
}

pub async fn cache_set(cache: Cache<Order>, key: usize) -> Result<()> {
    Ok(cache.set(key, &Order::sample()).await?)
}

pub async fn cache_get(cache: Cache<Order>, key: usize) -> Result<()> {
    cache.get(key).await?.context("the key is missing")?;
    Ok(())
}

pub async fn send(topic: Topic<Order>, key: usize) -> Result<()> {
    topic.send(&Order::sample()).key(key).await?;
    Ok(())
}

/// The guard is dropped, because hiqlite's has no other way to unlock. The next call waits for that release.
pub async fn lock(db: Client, key: usize) -> Result<()> {
    drop(db.lock(&format!("lock{key}")).await?);
    Ok(())
}
