//! A whole cluster in one process, for tests and benchmarks.

use std::fs;
use std::path::PathBuf;

use futures_util::future::join_all;
use triune_transport::mem::MemNetwork;

use super::end::End;
use super::running::Running;
use super::settings::Settings;
use super::setup::Host;
use crate::error::BoxError;
use crate::random::random_id;

/// Three members on an in-memory network, with real files in a temporary directory. Dropping it removes the files.
#[derive(Debug)]
pub struct LocalCluster<T> {
    /// Each member, with what was added to it. Remove one and [stop](Running::stop) it to test a failover.
    pub members: Vec<(Running, T)>,
    dir: TempDir,
}

impl<T> LocalCluster<T> {
    /// Lets `add` give each member its stores and ports, and waits until all serve.
    ///
    /// # Errors
    /// If `add` or a member fails.
    pub async fn start(mut add: impl AsyncFnMut(&mut Host) -> Result<T, BoxError>) -> Result<Self, End> {
        let dir = TempDir(std::env::temp_dir().join(format!("triune-{:016x}", random_id().map_err(End::rejected)?)));
        let network = MemNetwork::default();
        // On this network, a member's name is also its address.
        let names = ["a", "b", "c"].map(|name| (name, name));
        let mut running = Vec::new();
        let mut added = Vec::new();
        for (name, _) in names {
            let mut host = Host::open(Settings::new(name, dir.0.join(name), &names)).await?;
            added.push(add(&mut host).await.map_err(End::rejected)?);
            running.push(host.start(network.clone()));
        }
        let ready = Running::all_ready(running).await?;
        Ok(Self { members: ready.into_iter().zip(added).collect(), dir })
    }

    /// Returns the index of group 0's leader in [`Self::members`], if one of them knows that it leads.
    pub fn leader(&self) -> Option<usize> {
        self.members.iter().position(|(member, _)| {
            let topology = member.member_client().topology();
            let topology = topology.borrow();
            topology.leader == Some(topology.node)
        })
    }

    /// Stops all members, then removes their files.
    pub async fn stop(self) {
        join_all(self.members.into_iter().map(|(member, _)| member.stop())).await;
        drop(self.dir);
    }
}

#[derive(Debug)]
struct TempDir(PathBuf);

impl Drop for TempDir {
    fn drop(&mut self) {
        let _missing = fs::remove_dir_all(&self.0);
    }
}
