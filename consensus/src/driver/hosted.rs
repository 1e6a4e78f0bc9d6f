//! A complete replica of an [`App`]: a log on disk, snapshots, compaction, restart and membership changes.
//!
//! ```text
//!  calls ──────▶ driver, with the Replica ──▶ Router ─┬─ responses ──▶ calls
//!  transport ──▶    ▲                                 └─ Save, Serialize ──▶ saver thread ──▶ snapshot file
//!                   └───────────────────── Saved, Serialized ───────────────────┘
//! ```
//!
//! 1. Each call completes, even if the driver exits while it waits.
//! 2. A write that was submitted and got no response is reported as [`CallError::Unknown`].
//! 3. The driver, the saver and the transport end together. The exit is reported after all three have ended.

mod calls;
mod config;
mod directory;
mod error;
mod leader;
mod saver;

use std::fmt;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Sleep, sleep};
use triune_storage::{Disk, FileDisk, Wal};
use triune_transport::{NodeId, Transport};

use self::calls::Calls;
pub use self::config::{HostedConfig, Start};
use self::directory::{Directory, random};
pub use self::error::{CallError, ExitError, OpenError};
pub use self::leader::LeaderWatch;
use self::saver::{Job, Saver};
use super::{Driver, DriverExit, DriverHandle, DriverStats, OutputSink};
use crate::replica::{App, OutputOf, Replica, ReplicaOutput, ReplicaRequest, Token};
use crate::{AdminError, AdminOp, Config, ConfigChange, Protocol, RoleChange, View};

/// A running replica of the application `A`, with the protocol `P`. Clones share it, and dropping the last one stops it.
///
/// It neither forwards commands to the leader nor distributes addresses: give each transport the addresses of all
/// other replicas, with [`Transport::set_peer`]. `triune-member` does both.
///
/// The methods of [`App`] run on the replica's own thread. Each must take much less than an election timeout. The
/// function that [`App::snapshot`] returns runs on another thread, and may take longer.
///
/// # Cancel safety
/// Every call can be dropped. A dropped write takes effect once or not at all, as after [`CallError::Unknown`].
pub struct Hosted<P: Protocol, A: App> {
    driver: Arc<StopOnDrop<ReplicaRequest<A::Query>>>,
    calls: Arc<Calls<OutputOf<P, A>>>,
    /// `None` once the replica has stopped.
    role: watch::Receiver<Option<RoleChange>>,
    exit: watch::Receiver<Option<Result<(), ExitError>>>,
    timeout: Duration,
    command_bytes_max: usize,
}

impl<P: Protocol<Msg: Send, Detail: Send> + Send + 'static, A: App> Hosted<P, A> {
    /// Locks `dir`, recovers or creates the replica in it, and starts it. It does not wait for a leader.
    ///
    /// `app` must be in its initial state, also at a restart. The replica receives all events of `transport`, and
    /// shuts it down when it stops.
    ///
    /// # Errors
    /// See [`OpenError`].
    ///
    /// # Panics
    /// Outside a tokio runtime.
    ///
    /// # Cancel safety
    /// A dropped call starts nothing, but may create the replica. It unlocks the directory in the background.
    pub async fn open(
        dir: impl AsRef<Path>,
        config: HostedConfig,
        app: A,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, OpenError> {
        let dir = dir.as_ref().to_owned();
        let disk = spawn_blocking(|| FileDisk::open(dir)).await.map_err(std::io::Error::from)??;
        Self::open_on(Arc::new(disk), config, app, transport).await
    }

    /// Like [`Hosted::open`], on any disk. Tests can use a [`triune_storage::MemDisk`].
    ///
    /// # Errors
    /// See [`OpenError`].
    pub async fn open_on(
        disk: Arc<dyn Disk>,
        config: HostedConfig,
        app: A,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, OpenError> {
        config.validate(transport.local())?;
        let opened = spawn_blocking(|| Opened::recover(disk, config, app)).await.map_err(std::io::Error::from)??;
        Ok(Self::start(opened, transport)?)
    }

    /// Replicates a command, applies it locally and returns the response. Call it on the leader. While no leader is
    /// known, it waits.
    ///
    /// # Errors
    /// After [`CallError::Unknown`], the command may be applied. After any other error, it never is.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<A::Response, CallError> {
        let head = command.into();
        if head.len() > self.command_bytes_max {
            return Err(CallError::TooLarge { bytes_max: self.command_bytes_max });
        }
        let request = |token| ReplicaRequest::Propose { token, head, sections: Vec::new() };
        let mut deadline = pin!(sleep(self.timeout));
        before(deadline.as_mut(), self.leader()).await?;
        match self.call(deadline, request).await? {
            ReplicaOutput::Applied { response, .. } => Ok(response),
            ReplicaOutput::Rejected { error, .. } => Err(error.into()),
            ReplicaOutput::Lost { .. } => Err(CallError::Lost),
            _ => Err(CallError::Unknown),
        }
    }

    /// Runs a linearizable query. Works on any replica. While no leader is known, it waits.
    ///
    /// # Errors
    /// If no leader confirms the read. A retry is always safe.
    pub async fn read(&self, query: A::Query) -> Result<A::QueryResult, CallError> {
        let mut deadline = pin!(sleep(self.timeout));
        before(deadline.as_mut(), self.leader()).await?;
        match self.call(deadline, |token| ReplicaRequest::Read { token, query }).await? {
            ReplicaOutput::QueryResult { answer, .. } => Ok(answer?),
            _ => unreachable!("a read gets a query result"),
        }
    }

    /// Changes the membership, and waits for the commit. Call it on the leader. Until the timeout, it waits for an
    /// earlier change to end, and for a learner to catch up.
    ///
    /// To add a voter, open it with [`Start::Join`], add it as a learner, and promote it. A removed replica runs until
    /// you stop it.
    ///
    /// # Errors
    /// After [`CallError::Unknown`], the change may be made; [`Hosted::view`] shows the membership.
    pub async fn change(&self, change: ConfigChange) -> Result<(), CallError> {
        use AdminError::{InProgress, LearnerLags, NotReady};

        let op = AdminOp::Change { change, context: Bytes::new() };
        let mut deadline = pin!(sleep(self.timeout));
        before(deadline.as_mut(), self.leader()).await?;
        loop {
            let result = self.admin_before(deadline.as_mut(), op.clone()).await;
            if !matches!(result, Err(CallError::Admin(InProgress | LearnerLags | NotReady))) {
                return result;
            }
            tokio::select! {
                biased;
                () = &mut deadline => return result,
                () = sleep(CHANGE_RETRY) => {}
            }
        }
    }

    /// Makes one attempt at an administrative operation, such as a transfer of leadership.
    ///
    /// # Errors
    /// If the request was rejected, or its outcome is unknown.
    pub async fn admin(&self, op: AdminOp) -> Result<(), CallError> {
        self.admin_before(pin!(sleep(self.timeout)), op).await
    }

    /// Returns this replica's role, membership and log positions. It needs no leader, and may be stale.
    ///
    /// # Errors
    /// If the replica has stopped or is overloaded.
    pub async fn view(&self) -> Result<View<P::Detail>, CallError> {
        match self.call(pin!(sleep(self.timeout)), |token| ReplicaRequest::View { token }).await? {
            ReplicaOutput::View { view, .. } => Ok(view),
            _ => unreachable!("a request for the view gets the view"),
        }
    }

    /// Waits, without a timeout, until this replica knows a leader. The leader can change at any time afterwards.
    ///
    /// # Errors
    /// [`CallError::Stopped`].
    pub async fn leader(&self) -> Result<NodeId, CallError> {
        let mut watch = self.watch_leader();
        while let Some(change) = watch.next().await {
            if let Some(leader) = change.leader {
                return Ok(leader);
            }
        }
        Err(CallError::Stopped)
    }

    /// Returns a watch that reports the current leader, and then its changes.
    pub fn watch_leader(&self) -> LeaderWatch {
        LeaderWatch::new(self.role.clone())
    }

    /// Returns the driver's counters.
    pub fn stats(&self) -> DriverStats {
        self.driver.0.stats()
    }

    /// Finishes the writes to the disk, including a snapshot in progress, and stops the replica. Then it returns as
    /// [`Hosted::stopped`] does. Commands that still wait for other replicas get [`CallError::Unknown`].
    ///
    /// # Errors
    /// If the replica has failed.
    pub async fn stop(&self) -> Result<(), ExitError> {
        self.driver.0.stop();
        self.stopped().await
    }

    /// Waits until the replica has stopped, its directory is unlocked, and its transport is shut down.
    ///
    /// # Errors
    /// If the replica has failed.
    pub async fn stopped(&self) -> Result<(), ExitError> {
        let mut exit = self.exit.clone();
        let reported = exit.wait_for(Option::is_some).await.ok().and_then(|exit| exit.clone());
        reported.unwrap_or_else(|| Err(ExitError::Panicked("its transport panicked, or its runtime ended".to_owned())))
    }

    fn start(opened: Opened<P, A>, transport: Arc<dyn Transport>) -> std::io::Result<Self> {
        let Opened { config, directory, wal, replica } = opened;
        let calls = Arc::new(Calls::new());
        let View { role, leader, epoch, .. } = replica.view();
        let (report_role, role) = watch::channel(Some(RoleChange { role, leader, epoch }));
        let (submit_job, jobs) = mpsc::channel();
        let directory = Arc::new(directory);
        let router = Router::<P, A> {
            calls: Arc::clone(&calls),
            role: report_role,
            directory: Arc::downgrade(&directory),
            jobs: submit_job,
        };
        let handle = Driver::new(config.driver.clone()).start(replica, wal.into(), Arc::clone(&transport), router)?;
        let driver = Arc::new(StopOnDrop(handle.clone()));

        let saver = Saver { directory, jobs, driver: handle.clone(), space_retry: config.driver.space_retry.into() };
        let saver = saver.spawn(format!("{}-snapshot", config.driver.name))?;
        let (report_exit, exit) = watch::channel(None);
        tokio::spawn(supervise(StopOnDrop(handle), saver, transport, report_exit));
        Ok(Self { driver, calls, role, exit, timeout: config.timeout, command_bytes_max: config.command_bytes_max })
    }

    async fn admin_before(&self, deadline: Pin<&mut Sleep>, op: AdminOp) -> Result<(), CallError> {
        match self.call(deadline, |token| ReplicaRequest::Admin { token, op }).await? {
            ReplicaOutput::Admin { outcome, .. } => Ok(outcome?),
            _ => unreachable!("an administrative request gets its outcome"),
        }
    }

    /// Submits a request, and returns the output with its token.
    async fn call(
        &self,
        mut deadline: Pin<&mut Sleep>,
        request: impl FnOnce(Token) -> ReplicaRequest<A::Query>,
    ) -> Result<OutputOf<P, A>, CallError> {
        let mut call = self.calls.register();
        let request = request(call.token);
        let is_write = matches!(request, ReplicaRequest::Propose { .. } | ReplicaRequest::Admin { .. });
        let submit = async { self.driver.0.request_wait(request).await.map_err(|_| CallError::Stopped) };
        before(deadline.as_mut(), submit).await?;

        let response = async { (&mut call.response).await.map_err(|_| CallError::Stopped) };
        match before(deadline, response).await {
            Err(_) if is_write => Err(CallError::Unknown),
            result => result,
        }
    }
}

impl<P: Protocol, A: App> Clone for Hosted<P, A> {
    fn clone(&self) -> Self {
        Self {
            driver: Arc::clone(&self.driver),
            calls: Arc::clone(&self.calls),
            role: self.role.clone(),
            exit: self.exit.clone(),
            ..*self
        }
    }
}

impl<P: Protocol, A: App> fmt::Debug for Hosted<P, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hosted").field("role", &*self.role.borrow()).finish_non_exhaustive()
    }
}

/// A recovered replica that has not started.
struct Opened<P: Protocol, A: App> {
    config: HostedConfig,
    directory: Directory,
    wal: Wal,
    replica: Replica<P, A>,
}

impl<P: Protocol, A: App> Opened<P, A> {
    fn recover(disk: Arc<dyn Disk>, config: HostedConfig, app: A) -> Result<Self, OpenError> {
        let mut directory = Directory::open(disk, &config, P::NAME)?;
        let (wal, recovered) = directory.open_log(&config)?;
        let snapshot = directory.read_snapshot()?;
        let protocol = Config { boot: config.protocol.boot ^ random(), ..config.protocol.clone() };
        let now = (config.driver.clock)();
        let replica = Replica::recover(protocol, config.replica(), now, recovered, app, snapshot)?;
        Ok(Self { config, directory, wal, replica })
    }
}

/// Passes each output of the replica to its consumer.
struct Router<P: Protocol, A: App> {
    calls: Arc<Calls<OutputOf<P, A>>>,
    role: watch::Sender<Option<RoleChange>>,
    /// The saver owns it, so that its lock ends with that thread.
    directory: Weak<Directory>,
    /// Sending fails only after the saver has failed, which stops the replica.
    jobs: mpsc::Sender<Job>,
}

impl<P: Protocol, A: App> Router<P, A> {
    /// Records the loss of data, and stops the replica. The saver may be busy with the application's code for any time,
    /// and a crash meanwhile would let the replica vote again. So this write is not left to it.
    fn retire(&self) {
        if let Some(Err(error)) = self.directory.upgrade().map(|directory| directory.retire()) {
            tracing::error!(%error, "cannot record the loss of data; do not restart this replica");
        }
        drop(self.jobs.send(Job::DataLost));
    }
}

impl<P: Protocol<Detail: Send> + 'static, A: App> OutputSink<OutputOf<P, A>> for Router<P, A> {
    fn output(&mut self, output: OutputOf<P, A>) {
        match output {
            ReplicaOutput::Applied { token, .. }
            | ReplicaOutput::Rejected { token, .. }
            | ReplicaOutput::Lost { token }
            | ReplicaOutput::Unknown { token }
            | ReplicaOutput::QueryResult { token, .. }
            | ReplicaOutput::Admin { token, .. }
            | ReplicaOutput::View { token, .. } => self.calls.respond(token, output),
            ReplicaOutput::Role(change) => {
                self.role.send_replace(Some(change));
            }
            ReplicaOutput::Save(snapshot) => drop(self.jobs.send(Job::Save(snapshot))),
            ReplicaOutput::Serialize(snapshot) => drop(self.jobs.send(Job::Serialize(snapshot))),
            ReplicaOutput::LogLost => self.retire(),
        }
    }
}

impl<P: Protocol, A: App> Drop for Router<P, A> {
    /// The driver has closed its inbox by now, so no later call can wait for a response.
    fn drop(&mut self) {
        self.role.send_replace(None);
        self.calls.fail_all();
    }
}

struct StopOnDrop<R: Send + 'static>(DriverHandle<R>);

impl<R: Send + 'static> Drop for StopOnDrop<R> {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// Feeds the driver from the transport. When either of them or the saver ends, it ends the others and reports the exit.
async fn supervise<R: Send + 'static>(
    driver: StopOnDrop<R>,
    mut saver: oneshot::Receiver<Result<(), ExitError>>,
    transport: Arc<dyn Transport>,
    exit: watch::Sender<Option<Result<(), ExitError>>>,
) {
    let saved = tokio::select! {
        () = driver.0.clone().pump(Arc::clone(&transport)) => {
            driver.0.stop();
            saver.await
        }
        saved = &mut saver => {
            driver.0.abort();
            saved
        }
    };
    let saved = saved.unwrap_or_else(|_| Err(ExitError::Panicked("while saving a snapshot".to_owned())));
    if let Err(error) = &saved {
        tracing::error!(%error, "stopping the replica");
    }
    let driven = match driver.0.exited().await {
        DriverExit::Stopped | DriverExit::StoppedEarly => Ok(()),
        DriverExit::Poisoned(error) => Err(ExitError::Log(error)),
        DriverExit::Panicked(message) => Err(ExitError::Panicked(message)),
    };
    transport.shutdown(TRANSPORT_DRAIN_MS).await;
    exit.send_replace(Some(saved.and(driven)));
}

/// Runs `work`, but returns [`CallError::Unavailable`] at the deadline.
async fn before<T>(
    deadline: Pin<&mut Sleep>,
    work: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    tokio::select! {
        biased;
        result = work => result,
        () = deadline => Err(CallError::Unavailable),
    }
}

/// The interval between attempts at a membership change that is not possible yet.
const CHANGE_RETRY: Duration = Duration::from_millis(20);
/// How long the last frames of a stopped replica may take to leave.
const TRANSPORT_DRAIN_MS: u64 = 1_000;

#[cfg(all(test, feature = "raft"))]
mod tests {
    use triune_storage::MemDisk;

    use super::*;
    use crate::Entry;
    use crate::raft::Raft;
    use crate::replica::AppError;

    struct Stateless;

    impl App for Stateless {
        type Response = ();
        type Query = ();
        type QueryResult = ();

        fn apply(&mut self, _: &Entry) {}

        fn query(&self, (): ()) {}

        fn snapshot(&self) -> impl FnOnce() -> Bytes + Send + 'static {
            Bytes::new
        }

        fn restore(&mut self, _: Bytes) -> Result<(), AppError> {
            Ok(())
        }
    }

    #[test]
    fn a_loss_of_data_is_recorded_while_the_saver_is_busy() {
        let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
        let config = |start| HostedConfig::new(NodeId(1), start);
        let opened = Opened::<Raft, _>::recover(Arc::clone(&disk), config(Start::Join), Stateless).unwrap();
        let directory = Arc::new(opened.directory);
        let (jobs, _never_read) = mpsc::channel();
        let calls = Arc::new(Calls::new());
        let role = watch::Sender::new(None);
        let mut router = Router::<Raft, Stateless> { calls, role, directory: Arc::downgrade(&directory), jobs };

        router.output(ReplicaOutput::LogLost);
        assert!(matches!(Directory::open(disk, &config(Start::Restart), Raft::NAME), Err(OpenError::DataLost(_))));
    }
}
