//! The driver: runs the machines of one node for any [`Protocol`], over a transport, a log and a resource.
//!
//! ```text
//!  clients ──┐                    ┌── Persist ──▶ log: all that waits, one append, one sync ─────────────┐
//!  frames ───┼▶ thread ▶ machines ┼── Send ─────▶ transport (never waits), or a machine here             │
//!  deadline ─┘   ▲      of a node ├── Resource ─▶ polled once here, the rest as a task of its own        │
//!                │                └── Reply ────▶ the waiting clients                                    │
//!                └────────────────────────── Persisted, resource response ◀──────────────────────────────┘
//! ```
//!
//! It contains no protocol logic. One thread owns the node's machines and their log. Each turn steps all queued inputs
//! and writes the results with one sync.
//!
//! 1. An effect is executed only when the write it waits for is durable ([`Gate`](crate::commit::Gate)).
//! 2. Operations on one transaction reach the resource one at a time. A panic or error there affects only that
//!    transaction.
//! 3. After a failed write, clients get [`CommitError::Stopped`] and the driver stops without writing again.
//! 4. Every queue is bounded ([`DriverConfig`]). When [`Limits::redo_bytes_max`](crate::commit::Limits) bytes are
//!    waiting for a full disk, the node votes no. At twice that, it stops processing messages until space is available.

mod closures;
mod handle;
mod kv;
mod log;
mod resource;
mod site;
mod wal_log;

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use tokio::sync::{mpsc, oneshot, watch};
use triune_transport::{Nanos, Transport};

use crate::commit::{Advice, CommitError, Config, Effects, Event, Protocol, RecoverError, Role, TxnId};

pub use closures::Closures;
pub use handle::{CommitFailure, DriverExit, DriverHandle, HandleError};
pub use kv::{KvOp, KvStore, KvWork};
pub use log::{DecisionLog, LogError, MemLog};
pub use resource::{Promise, Resource, ResourceError};
pub use wal_log::WalLog;

/// Receives events for the operator. Must not block.
pub type EventFn = Arc<dyn Fn(Role, &Event) + Send + Sync>;
/// Reads a monotonic clock.
pub type ClockFn = Arc<dyn Fn() -> Nanos + Send + Sync>;

/// What a driver runs, and its limits.
#[derive(Clone)]
pub struct DriverConfig {
    /// The machines' configuration.
    pub machine: Arc<Config>,
    /// The roles hosted at this node. Default: coordinator and participant.
    pub roles: Vec<Role>,
    /// Requests that wait for the machines; more are rejected with [`HandleError::Busy`]. Default 16,384.
    pub requests_max: usize,
    /// How long to delay a record that only an acknowledgement depends on, so that it can share a sync. Keep it well
    /// below `Config::resend`. Default 2 ms.
    pub ack_delay: Nanos,
    /// How long an unforced record may stay unwritten. Default 20 ms.
    pub lazy_flush: Nanos,
    /// Receives [`Event`]s. The default logs them at `warn`.
    pub on_event: EventFn,
    /// The machines' clock. Default: time since this configuration was made.
    pub clock: ClockFn,
}

impl DriverConfig {
    /// Creates a default configuration for the given machine settings.
    pub fn new(machine: Config) -> Self {
        let origin = Instant::now();
        Self {
            machine: Arc::new(machine),
            roles: vec![Role::Coordinator, Role::Participant],
            requests_max: 16_384,
            ack_delay: Nanos::from_millis(2),
            lazy_flush: Nanos::from_millis(20),
            on_event: Arc::new(|role, event| tracing::warn!(?role, ?event, "atomic commit")),
            clock: Arc::new(move || Nanos::from(origin.elapsed())),
        }
    }
}

impl fmt::Debug for DriverConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DriverConfig").field("roles", &self.roles).finish_non_exhaustive()
    }
}

/// Why a driver did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum StartError {
    /// A machine could not be rebuilt from its log. Restore the log or correct the configuration.
    #[error("{role:?}: {source}")]
    Recover { role: Role, source: RecoverError },
    /// The log cannot be read.
    #[error("{role:?}: {source}")]
    Log { role: Role, source: LogError },
    /// A participant needs a resource. Supply one, or omit the role.
    #[error("a participant needs a resource")]
    NoResource,
    /// The resource could not confirm a prepared branch. Start again when it is healthy; running without the branch's
    /// locks would be unsafe.
    #[error("the resource could not restore {txn}: {source}")]
    Resource { txn: TxnId, source: ResourceError },
    /// A thread could not be spawned.
    #[error("cannot start the driver thread")]
    Thread(#[from] std::io::Error),
}

impl StartError {
    /// Returns whether and when to retry.
    pub const fn advice(&self) -> Advice {
        match self {
            Self::Resource { .. } | Self::Thread(_) => Advice::Wait,
            Self::Log { source, .. } => source.advice(),
            Self::Recover { .. } | Self::NoResource => Advice::DoNotRetry,
        }
    }
}

/// Counters since the driver started.
#[derive(Debug, Default)]
pub struct DriverStats {
    syncs: AtomicU64,
    writes: AtomicU64,
    sends: AtomicU64,
}

impl DriverStats {
    /// Syncs of the log.
    pub fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }

    /// Writes of machines; several share a sync.
    pub fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Messages to other nodes.
    pub fn sends(&self) -> u64 {
        self.sends.load(Ordering::Relaxed)
    }
}

/// Recovers one node's machines from the log and starts them on a new thread. On return, the resource has restored its
/// prepared branches and unfinished transactions are resuming.
///
/// The driver runs until it is stopped or every [`DriverHandle`] is dropped. [`Role::Participant`] requires `resource`;
/// its futures are polled on that thread, in a dedicated tokio runtime.
///
/// # Errors
/// If the log is corrupt or invalid, or the resource cannot restore a prepared branch. See [`StartError::advice`].
pub async fn spawn<P>(
    config: DriverConfig,
    mut log: Box<dyn DecisionLog>,
    resource: Option<Arc<dyn Resource>>,
    transport: Arc<dyn Transport>,
) -> Result<DriverHandle, StartError>
where
    P: Protocol + Send + 'static,
    P::Msg: Send,
{
    if resource.is_none() && config.roles.contains(&Role::Participant) {
        return Err(StartError::NoResource);
    }

    let now = (config.clock)();
    let mut hosts = BTreeMap::new();
    let mut boot = None;
    for role in config.roles.iter().copied() {
        let recovered = log.recover(role).map_err(|source| StartError::Log { role, source })?;
        if role == Role::Coordinator {
            boot = Some(recovered.boot);
        }
        let last = recovered.last_seq;
        let mut out = Effects::default();
        let machine = P::recover(role, Arc::clone(&config.machine), now, recovered, &mut out);
        let machine = machine.map_err(|source| StartError::Recover { role, source })?;
        hosts.insert(role, site::Host::new(machine, last, out));
    }

    let stats = Arc::new(DriverStats::default());
    let (requests, commands) = mpsc::channel(config.requests_max);
    let (exit, exited) = watch::channel(None);
    let (answered, answers) = mpsc::unbounded_channel();
    let (started, has_started) = oneshot::channel();
    let coordinator = boot.map(|boot| (config.machine.node, boot));
    let name = format!("txn-{}", config.machine.node);
    let mut site = site::Site::<P>::new(config, hosts, log, resource, transport, answered, Arc::clone(&stats));

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new().name(name).spawn(move || {
        let run = || {
            runtime.block_on(async move {
                let recovered = site.recover().await;
                let is_ready = recovered.is_ok();
                let _ = started.send(recovered);
                if is_ready { site.run(commands, answers).await } else { DriverExit::Stopped }
            })
        };
        // A panic drops the machines, so their partial state is never observed.
        let how = catch_unwind(AssertUnwindSafe(run)).unwrap_or(DriverExit::Panicked);
        exit.send_replace(Some(how));
    })?;

    // A panic during startup is reported by the handle's `exit`.
    if let Ok(Err(error)) = has_started.await {
        return Err(error);
    }
    Ok(DriverHandle::new(requests, exited, coordinator, stats))
}

impl From<CommitError> for CommitFailure {
    fn from(error: CommitError) -> Self {
        Self::Rejected(error)
    }
}
