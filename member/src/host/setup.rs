//! A member before its start: its directory is locked, and its stores and ports are being added.
//!
//! An application calls `Host::open`, adds its stores, servers and services, and then starts the member.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use triune_storage::{Disk, Identity};
use triune_transport::{NodeId, Service, ServiceId};

use super::data_dir;
use super::end::End;
use super::metrics::Metrics;
use super::port::MemberPort;
use super::settings::Settings;
use crate::handle::{Handle, MemberClient, PlainHandle, Relay};
use crate::internal::process::raise_open_files_max;
use crate::limits::Limit;
use crate::machine::MemberLimits;
use crate::recovery::backup::Backups;
use crate::recovery::{ArchiveSettings, restore};
use crate::store::list::StoreList;
use crate::store::{Engine, PlainStore};
use crate::system::ClientAddrs;

/// A member that is about to start. Add its stores and ports, then call [`Host::start`] or [`Host::run`].
///
/// Until the member runs, calls fail with `RequestError::NoLeader`, as they do without a quorum.
pub struct Host {
    /// The URLs that the member table lists for this member.
    pub client_urls: Vec<String>,
    /// The member's addresses for the clients of other protocols.
    pub client_addrs: ClientAddrs,
    /// The largest write, not counting its payload sections. Default 1.5 MiB, as in etcd.
    pub request_bytes_max: usize,
    /// The size of the data under `Space::Quota` at which the NOSPACE alarm is raised. Default 2 GiB, as in etcd.
    pub quota_bytes: u64,
    /// Whether that alarm is cleared without an operator, when the data is below 90 % of the quota. Default false.
    pub clears_quota_alarm: bool,
    /// The disk space that `Space::Spare` leaves to other writes, up to a quarter of the disk. Default 4 GiB.
    pub free_bytes_min: u64,
    /// Makes the member a part of a frozen copy of restored data. Set it on all members, before the stores are added.
    /// Default false.
    ///
    /// 1. Log time and the wall-clock time are frozen at the last entry of the data, so nothing expires by them.
    /// 2. Only operations that [pass](crate::store::Operation::passes_read_only) are logged. So the stores' own timers
    ///    have no effect either.
    ///
    /// A store that acts outside the log, as on a bucket, must not start that work.
    pub is_read_only: bool,
    /// The archive of the logs. Default: none.
    pub archive: Option<ArchiveSettings>,
    /// See [`Self::reserve_request_bytes`].
    pub(super) reserved_request_bytes: usize,
    pub(super) settings: Settings,
    pub(super) stores: StoreList,
    /// Why a store could not be added. The member then does not start.
    pub(super) store_clash: Option<String>,
    /// The data directory. It stays locked while this exists.
    pub(super) disk: Arc<dyn Disk>,
    pub(super) identity: Identity,
    pub(super) member_client: Arc<MemberClient>,
    pub(super) port: MemberPort,
    pub(super) metrics: Arc<Metrics>,
    backups: Backups,
    /// Sending `true` closes the client ports.
    pub(super) closing: watch::Sender<bool>,
    /// The servers of the client ports.
    pub(super) servers: JoinSet<()>,
    /// The tasks to spawn when the member runs. The lock only lets a reference to the host cross threads.
    pub(super) tasks: Mutex<Vec<BoxFuture<'static, ()>>>,
    /// The tasks that run when a graceful shutdown begins.
    pub(super) last_tasks: Mutex<Vec<BoxFuture<'static, ()>>>,
    /// The receivers of the frames that bypass the log.
    pub(super) routes: Vec<(ServiceId, Arc<dyn Service>)>,
    pub(super) services: Vec<Box<dyn HostedService>>,
}

impl Host {
    /// Locks the data directory, and waits up to 15 s if another process still holds the lock.
    ///
    /// It also raises the process's soft limit on open files to 10,240, if the hard limit allows. Each log segment stays
    /// open, so a long log or a few parallel tests would exceed the default of macOS, which is 256.
    ///
    /// # Errors
    /// If a setting is invalid, or if the directory is in use, is corrupt, or belongs to another member.
    pub async fn open(settings: Settings) -> Result<Self, End> {
        Self::open_until(settings, &watch::channel(false).1).await
    }

    /// Like [`Self::open`], but stops waiting when `stop` becomes true.
    ///
    /// # Errors
    /// Also [`End::Stopped`].
    pub async fn open_until(settings: Settings, stop: &watch::Receiver<bool>) -> Result<Self, End> {
        settings.check().map_err(End::rejected)?;
        let disk = data_dir::with_disk_mode(data_dir::lock(&settings.data_dir, stop).await?, &settings);
        let identity = data_dir::identity(&*disk, &settings)?;
        raise_open_files_max(OPEN_FILES_MIN);
        let member_client = Arc::new(MemberClient::new(settings.limits.clone()));
        let MemberLimits { request_bytes_max, quota_bytes, free_bytes_min, .. } = MemberLimits::default();
        let closing = watch::Sender::new(false);
        Ok(Self {
            request_bytes_max,
            quota_bytes,
            clears_quota_alarm: false,
            free_bytes_min,
            is_read_only: false,
            archive: None,
            reserved_request_bytes: 0,
            client_urls: Vec::new(),
            client_addrs: ClientAddrs::default(),
            settings,
            stores: StoreList::default(),
            store_clash: None,
            disk,
            identity,
            port: MemberPort::connect(&member_client),
            backups: Backups::new(Arc::clone(&member_client), closing.subscribe()),
            member_client,
            metrics: Arc::default(),
            closing,
            servers: JoinSet::new(),
            tasks: Mutex::default(),
            last_tasks: Mutex::default(),
            routes: Vec::new(),
            services: Vec::new(),
        })
    }

    /// Raises the limit on pending writes to fit a request of this size in addition to ordinary traffic. It is for
    /// operations with [their own size limit](crate::store::Operation::own_size_limit).
    pub fn reserve_request_bytes(&mut self, bytes: usize) {
        self.reserved_request_bytes = self.reserved_request_bytes.max(bytes);
    }

    /// Sets the value that this member logs for a limit with a number, when it leads. It is for a store's setting that
    /// decides the result of entries.
    pub fn set_replicated_limit(&mut self, limit: Limit, value: u64) {
        self.settings.limits.set(limit, value);
    }

    /// Adds the store `E`, and returns its handle. All members of a cluster must add the same stores.
    ///
    /// If one of its tables or operation numbers is taken, the start fails with [`End::Rejected`].
    pub fn add_store<E: Engine>(&mut self, settings: E::Settings) -> Handle<E> {
        match self.stores.try_with::<E>(settings) {
            Ok(stores) => self.stores = stores,
            Err(clash) => self.store_clash = Some(clash),
        }
        Handle::new(Arc::clone(&self.member_client))
    }

    /// Adds the plain store `S`, and returns its handle. The other members replicate its rows whether they add it or not.
    ///
    /// If another store has its [`PlainStore::ID`], the start fails with [`End::Rejected`].
    pub fn add_plain_store<S: PlainStore>(&mut self) -> PlainHandle<S> {
        if let Err(clash) = self.member_client.plain.add::<S>() {
            self.store_clash = Some(clash);
        }
        PlainHandle::new(Arc::clone(&self.member_client))
    }

    /// Returns the handle of the plain store `S`, if it was added.
    pub fn plain_store<S: PlainStore>(&self) -> Option<PlainHandle<S>> {
        self.member_client.has_plain_store::<S>().then(|| PlainHandle::new(Arc::clone(&self.member_client)))
    }

    /// Returns the data directory, for example to measure its free space. It stays locked until all clones are dropped.
    pub const fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Runs the server of a client port from now on. It should return soon after [`Self::closing`], or it is dropped.
    pub fn serve(&mut self, server: impl Future<Output = ()> + Send + 'static) {
        self.servers.spawn(server);
    }

    /// Runs `task` while the member runs.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.get_mut().push(Box::pin(task));
    }

    /// Runs `task` when a graceful shutdown begins, while the member still accepts writes. The shutdown waits up to
    /// 10 s for all such tasks together, or 1 s without a leader.
    pub fn before_stop(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.last_tasks.get_mut().push(Box::pin(task));
    }

    /// Passes the frames that other members send under `id` to `service`, without the log.
    pub fn route(&mut self, id: ServiceId, service: Arc<dyn Service>) {
        self.routes.push((id, service));
    }

    /// Routes the frames of `service` to a new relay. Call [`Relay::serve`] next.
    pub fn add_relay(&mut self, service: ServiceId) -> Arc<Relay> {
        let relay = Arc::new(Relay::new(Arc::clone(&self.member_client), service));
        self.route(service, relay.clone());
        relay
    }

    /// Makes the member's start and shutdown wait for `service`.
    pub fn add_service(&mut self, service: Box<dyn HostedService>) {
        self.services.push(service);
    }

    /// Becomes `true` when the ports must stop accepting connections and finish their requests.
    pub fn closing(&self) -> watch::Receiver<bool> {
        self.closing.subscribe()
    }

    /// Returns a client for this member and its stores.
    pub const fn member_client(&self) -> &Arc<MemberClient> {
        &self.member_client
    }

    /// Returns the handle that takes backups once the member runs. They also have the stores that are added later.
    pub fn backups(&self) -> Backups {
        self.backups.clone()
    }

    /// Returns the member's settings.
    pub const fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the stores that were added so far.
    pub const fn stores(&self) -> &StoreList {
        &self.stores
    }

    /// Returns the disk ID, under which this member votes.
    pub const fn node(&self) -> NodeId {
        NodeId(self.identity.disk)
    }

    /// Returns the member's disk metrics.
    pub const fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// Describes the backup, if the directory was restored from one and has not run yet. See [`restore`].
    ///
    /// # Errors
    /// If the disk fails.
    pub fn restored_from(&self) -> Result<Option<String>, End> {
        Ok(restore::pending(&*self.disk)?)
    }

    /// Whether the directory was [recovered](crate::recovery::forced::recover) and has not run since.
    pub const fn is_newly_recovered(&self) -> bool {
        self.identity.is_newly_recovered
    }

    /// Aborts the startup. When it returns, the ports are closed and the directory is unlocked.
    pub async fn abandon(mut self) {
        for service in &mut self.services {
            service.close().await;
        }
        self.member_client.close();
        self.servers.shutdown().await;
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host").field("name", &self.settings.name).finish_non_exhaustive()
    }
}

/// A part of the process that serves clients outside the log, and so takes part in the member's shutdown.
#[async_trait]
pub trait HostedService: Send + Sync {
    /// Completes with the reason if the service has failed. The member then stops as after a panic.
    async fn failure(&self) -> String;

    /// A graceful shutdown has begun.
    fn begin_stop(&self);

    /// Returns the progress of the service's handover. It is polled every few milliseconds during a graceful shutdown.
    async fn departure(&self) -> Departure;

    /// Stops all work of the service.
    async fn close(&mut self);
}

/// The progress of a [`HostedService`] in handing over to another member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Departure {
    /// Nothing is left to hand over.
    #[default]
    Idle,
    /// A handover is in progress. The shutdown waits up to 30 seconds.
    Busy,
    /// No other member is ready, so this one stops without transferring its leadership.
    Stranded,
}

/// `OPEN_MAX` of macOS, which every version of it allows.
const OPEN_FILES_MIN: u64 = 10_240;
