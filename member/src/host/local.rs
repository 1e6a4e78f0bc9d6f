//! A whole cluster in one process, with crashes and network partitions, for the tests of an application.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs};

use async_trait::async_trait;
use futures_util::future::{LocalBoxFuture, join_all, try_join_all};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use triune_transport::NodeId;
use triune_transport::mem::MemNetwork;

use super::end::End;
use super::running::Running;
use super::settings::Settings;
use super::setup::{Departure, Host, HostedService};
use crate::error::BoxError;
use crate::handle::MemberClient;
use crate::random::random_id;

/// Members on an in-memory network, with real files in a temporary directory. Dropping it removes the files.
///
/// `T` is what the setup closure returns for each member, usually a client. Members are numbered from 0 and named `a`,
/// `b`, `c` and so on. They use threads and the system's clock, so do not pause tokio's time.
///
/// ```
/// # use triune_member::host::{End, LocalCluster};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), End> {
/// let mut cluster = LocalCluster::start(async |_host| Ok(())).await?;
/// let leader = cluster.leader().await;
/// cluster.crash(leader).await;
/// assert_ne!(cluster.leader().await, leader);
/// cluster.restart(leader).await?;
/// # cluster.stop().await;
/// # Ok(()) }
/// ```
///
/// # Panics
/// Like a slice, each method panics for the index of a member that does not exist.
pub struct LocalCluster<T> {
    members: Vec<LocalMember<T>>,
    network: MemNetwork,
    setup: Box<dyn Setup<T>>,
    dir: TempDir,
}

struct LocalMember<T> {
    settings: Settings,
    node: NodeId,
    client: T,
    member_client: Arc<MemberClient>,
    /// `None` while the member is down.
    running: Option<Running>,
    kill_switch: KillSwitch,
    /// Two members reach each other if this is equal.
    side: usize,
}

impl<T: 'static> LocalCluster<T> {
    /// Starts three members, and waits until all serve. `add` gives a member its stores, at each start and restart.
    ///
    /// # Errors
    /// If `add` or a member fails.
    pub async fn start(
        add: impl AsyncFnMut(&mut Host) -> Result<T, BoxError> + Send + Sync + 'static,
    ) -> Result<Self, End> {
        Self::start_with(3, |_| {}, add).await
    }

    /// Like [`Self::start`], for 1 to 26 members whose settings `configure` may change.
    ///
    /// # Errors
    /// Also if the number or the settings are invalid.
    pub async fn start_with(
        members: usize,
        mut configure: impl FnMut(&mut Settings) + Send + Sync + 'static,
        mut add: impl AsyncFnMut(&mut Host) -> Result<T, BoxError> + Send + Sync + 'static,
    ) -> Result<Self, End> {
        let setup = async move |mut settings| {
            configure(&mut settings);
            let mut host = Host::open(settings).await?;
            match add(&mut host).await {
                Ok(client) => Ok((host, client)),
                Err(error) => {
                    host.abandon().await;
                    Err(End::rejected(error))
                }
            }
        };
        Self::start_custom(members, setup).await
    }

    /// Like [`Self::start_with`], but `setup` opens the host itself. It must keep the names, the addresses and the
    /// directory of the settings that it gets.
    ///
    /// # Errors
    /// If the number is invalid, or `setup` or a member fails.
    pub async fn start_custom(
        members: usize,
        setup: impl AsyncFnMut(Settings) -> Result<(Host, T), End> + Send + Sync + 'static,
    ) -> Result<Self, End> {
        Self::start_boxed(members, Box::new(setup)).await
    }

    async fn start_boxed(members: usize, setup: Box<dyn Setup<T>>) -> Result<Self, End> {
        let names: Vec<_> = ('a'..='z').take(members).map(String::from).collect();
        if members == 0 || names.len() < members {
            return Err(End::rejected(format!("a local cluster has 1 to 26 members, not {members}")));
        }
        // On this network, a member's name is also its address.
        let peers: Vec<_> = names.iter().map(|name| (name.as_str(), name.as_str())).collect();
        let dir = TempDir(std::env::temp_dir().join(format!("triune-{:016x}", random_id().map_err(End::rejected)?)));
        let mut cluster = Self { members: Vec::new(), network: MemNetwork::default(), setup, dir };
        for name in &names {
            let member = cluster.launch(Settings::new(name, cluster.dir.0.join(name), &peers)).await?;
            cluster.members.push(member);
        }
        try_join_all(cluster.members.iter_mut().map(LocalMember::ready)).await?;
        Ok(cluster)
    }

    /// Returns what the setup has returned for a member. After a restart, get it again: the earlier one stays stopped.
    pub fn client(&self, index: usize) -> T
    where
        T: Clone,
    {
        self.member(index).client.clone()
    }

    /// Returns the interface to the member itself, for example to read its status.
    pub fn member_client(&self, index: usize) -> &Arc<MemberClient> {
        &self.member(index).member_client
    }

    /// Waits until a majority follows one leader of group 0, and returns its index.
    ///
    /// # Panics
    /// If there is none for a minute, as when a majority is down.
    pub async fn leader(&self) -> usize {
        let elected = async {
            loop {
                if let Some(index) = self.members.iter().position(|member| self.is_leader(member)) {
                    return index;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(LEADER_TIMEOUT, elected).await.expect("no leader was elected; is a majority running and connected?")
    }

    /// Stops a member as `kill -9` does: it transfers no leadership, flushes nothing, and releases no lock or job.
    pub async fn crash(&mut self, index: usize) {
        // What the member's tasks do as they end must not reach the others.
        let member = self.member(index);
        for other in &self.members {
            self.network.cut(member.node, other.node);
        }
        member.kill_switch.0.notify_one();
        self.stop_member(index).await;
    }

    /// Stops a member gracefully, as `SIGTERM` does.
    pub async fn stop_member(&mut self, index: usize) {
        if let Some(running) = self.member_mut(index).running.take() {
            running.stop().await;
        }
    }

    /// Starts a member again from its files; one that runs is first stopped gracefully. If it reaches a majority, this
    /// waits until all members that it reaches serve.
    ///
    /// # Errors
    /// If the setup or a member fails.
    pub async fn restart(&mut self, index: usize) -> Result<(), End> {
        self.stop_member(index).await;
        self.update_links();
        let side = self.member(index).side;
        let member = self.launch(self.member(index).settings.clone()).await?;
        *self.member_mut(index) = LocalMember { side, ..member };
        if self.is_majority(self.running_on(side).count()) {
            let reachable = self.members.iter_mut().filter(|member| member.side == side);
            try_join_all(reachable.map(LocalMember::ready)).await?;
        }
        Ok(())
    }

    /// Disconnects a member from all others until [`Self::heal`]. It keeps running.
    pub fn isolate(&mut self, index: usize) {
        self.partition(&[index]);
    }

    /// Lets these members reach only each other until [`Self::heal`], also after a restart.
    pub fn partition(&mut self, indexes: &[usize]) {
        let new_side = self.members.iter().map(|member| member.side + 1).max().unwrap_or_default();
        for &index in indexes {
            self.member_mut(index).side = new_side;
        }
        self.update_links();
    }

    /// Ends all partitions.
    pub fn heal(&mut self) {
        for member in &mut self.members {
            member.side = 0;
        }
        self.update_links();
    }

    /// Stops all members, then removes their files.
    pub async fn stop(mut self) {
        join_all(self.members.iter_mut().filter_map(|member| member.running.take()).map(Running::stop)).await;
    }

    async fn launch(&mut self, settings: Settings) -> Result<LocalMember<T>, End> {
        let (mut host, client) = self.setup.open(settings.clone()).await?;
        let kill_switch = KillSwitch::default();
        host.add_service(Box::new(kill_switch.clone()));
        let node = host.node();
        let member_client = Arc::clone(host.member_client());
        let running = Some(host.start(self.network.clone()));
        Ok(LocalMember { settings, node, client, member_client, running, kill_switch, side: 0 })
    }

    fn update_links(&self) {
        for (index, member) in self.members.iter().enumerate() {
            for other in self.members.iter().take(index) {
                if member.side == other.side {
                    self.network.heal(member.node, other.node);
                } else {
                    self.network.cut(member.node, other.node);
                }
            }
        }
    }

    /// A member's own view is not enough: one that was isolated believes for a while that it still leads.
    fn is_leader(&self, candidate: &LocalMember<T>) -> bool {
        let followers = self.running_on(candidate.side).filter(|member| member.follows(candidate.node));
        candidate.running.is_some() && candidate.follows(candidate.node) && self.is_majority(followers.count())
    }

    fn running_on(&self, side: usize) -> impl Iterator<Item = &LocalMember<T>> {
        self.members.iter().filter(move |member| member.running.is_some() && member.side == side)
    }

    const fn is_majority(&self, count: usize) -> bool {
        2 * count > self.members.len()
    }

    fn member(&self, index: usize) -> &LocalMember<T> {
        self.members.get(index).expect("the index is below the number of members")
    }

    fn member_mut(&mut self, index: usize) -> &mut LocalMember<T> {
        self.members.get_mut(index).expect("the index is below the number of members")
    }
}

impl<T> fmt::Debug for LocalCluster<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalCluster").field("dir", &self.dir.0).finish_non_exhaustive()
    }
}

impl<T> LocalMember<T> {
    async fn ready(&mut self) -> Result<(), End> {
        if let Some(running) = &mut self.running
            && !running.becomes_ready().await
            && let Some(stopped) = self.running.take()
        {
            return Err(stopped.ended().await);
        }
        Ok(())
    }

    fn follows(&self, leader: NodeId) -> bool {
        self.member_client.topology().borrow().leader == Some(leader)
    }
}

/// The setup closure as a trait object, which `AsyncFnMut` itself cannot be.
trait Setup<T>: Send + Sync {
    fn open(&mut self, settings: Settings) -> LocalBoxFuture<'_, Result<(Host, T), End>>;
}

impl<T: 'static, F: AsyncFnMut(Settings) -> Result<(Host, T), End> + Send + Sync> Setup<T> for F {
    fn open(&mut self, settings: Settings) -> LocalBoxFuture<'_, Result<(Host, T), End>> {
        Box::pin(self(settings))
    }
}

/// A service that fails on request. The member then stops as after a panic, and writes nothing more.
#[derive(Clone, Default)]
struct KillSwitch(Arc<Notify>);

#[async_trait]
impl HostedService for KillSwitch {
    async fn failure(&self) -> String {
        self.0.notified().await;
        "an injected crash".into()
    }

    fn begin_stop(&self) {}

    async fn departure(&self) -> Departure {
        Departure::Idle
    }

    async fn close(&mut self) {}
}

struct TempDir(PathBuf);

impl Drop for TempDir {
    fn drop(&mut self) {
        let _missing = fs::remove_dir_all(&self.0);
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use triune_transport::Nanos;

    use super::*;
    use crate::api::{Call, Consistency};
    use crate::handle::Handle;
    use crate::handle::calls;
    use crate::system::UserStore;
    use crate::users::Op;

    async fn add_role(cluster: &LocalCluster<()>, name: &str) {
        let leader = Arc::clone(cluster.member_client(cluster.leader().await));
        Handle::<UserStore>::new(leader).write(Op::AddRole(name.into())).await.unwrap();
    }

    async fn has_role(member: &MemberClient, consistency: Consistency, name: &str) -> bool {
        let read = member.call(calls::accounts(consistency)).timeout(Nanos::from_secs(60));
        read.await.unwrap().1.role(name).is_some()
    }

    #[tokio::test]
    async fn a_crash_skips_the_shutdown_and_keeps_acknowledged_writes() {
        static SHUTDOWNS: AtomicUsize = AtomicUsize::new(0);
        let cluster = LocalCluster::start(async |host| {
            host.before_stop(async {
                SHUTDOWNS.fetch_add(1, Ordering::Relaxed);
            });
            Ok(())
        });
        let mut cluster = cluster.await.unwrap();
        add_role(&cluster, "before").await;
        for index in 0..3 {
            cluster.crash(index).await;
            assert!(cluster.member_client(index).call(Call::Health).await.is_err());
        }
        assert_eq!(SHUTDOWNS.load(Ordering::Relaxed), 0);
        for index in 0..3 {
            cluster.restart(index).await.unwrap();
        }
        assert!(has_role(cluster.member_client(0), Consistency::Linearizable, "before").await);
        cluster.stop().await;
        assert_eq!(SHUTDOWNS.load(Ordering::Relaxed), 3);
    }

    #[tokio::test]
    async fn an_isolated_leader_is_replaced_and_catches_up_when_healed() {
        let mut cluster = LocalCluster::start(async |_| Ok(())).await.unwrap();
        let isolated = cluster.leader().await;
        cluster.isolate(isolated);
        assert_ne!(cluster.leader().await, isolated);
        add_role(&cluster, "during").await;
        assert!(!has_role(cluster.member_client(isolated), Consistency::Local, "during").await);
        cluster.heal();
        assert!(has_role(cluster.member_client(isolated), Consistency::Linearizable, "during").await);
        cluster.stop().await;
    }

    #[tokio::test]
    async fn a_store_that_clashes_with_another_fails_the_start() {
        let started = LocalCluster::start_with(1, |_| {}, async |host| Ok(host.add_store::<UserStore>(())));
        let end = started.await.unwrap_err();
        assert!(matches!(end, End::Rejected(_)) && end.to_string().contains("is taken by"), "{end}");
    }

    #[tokio::test]
    async fn wrong_settings_are_errors() {
        let mistakes: [fn(&mut Settings); 9] = [
            |settings| *settings = Settings::new("unlisted", &settings.data_dir, &[("a", "a")]),
            |settings| settings.initial_cluster.push(("a".into(), "b".into())),
            |settings| settings.storage.segment_bytes = 0,
            |settings| settings.consensus.heartbeat_interval = Duration::ZERO,
            |settings| settings.consensus.heartbeat_interval = Duration::MAX,
            |settings| settings.consensus.drift_ppm = 500_000,
            |settings| settings.consensus.replace_after = Duration::from_millis(5),
            |settings| settings.storage.segment_bytes = 0,
            |settings| settings.storage.scrub_interval = Some(Duration::ZERO),
        ];
        for mistake in mistakes {
            let end = LocalCluster::start_with(1, mistake, async |_| Ok(())).await.unwrap_err();
            assert!(matches!(end, End::Rejected(_)), "{end}");
        }
    }
}
