//! What a voter does for one backup: it freezes some data groups, takes their views, and serves their bytes.
//!
//! A data group is stored only on its voters, so the member that writes a backup may not have it. `parts.rs` on that
//! member sends these steps to a [`BackupSource`], through the relay between members or, for its own groups, directly:
//!
//! ```text
//! freeze ─ view ─ release ─ measure ─ read … read ─ close
//! ```
//! 1. The relay retransmits requests, so each step up to `measure` runs once and caches its response. A second freeze
//!    would hide that the first had expired.
//! 2. A source for another member is closed when its backup falls silent, or when half of the disk's free space is
//!    gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::OnceCell;
use triune_storage::Disk;
use triune_transport::GroupId;

use super::error::{BackupError, failed};
use super::io::{Io, STALL_TIMEOUT};
use super::views::{Freeze, Snapshots, current, free_bytes};

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Request {
    /// Identifies the backup's attempt, and its [`Freeze`].
    #[prost(fixed64, tag = "1")]
    pub(super) id: u64,
    #[prost(enumeration = "Step", tag = "2")]
    pub(super) step: i32,
    /// For [`Step::Read`] the one group to read, and otherwise all groups of the source.
    #[prost(uint32, repeated, tag = "3")]
    pub(super) groups: Vec<u32>,
    /// Where in the group's snapshot a read begins.
    #[prost(uint64, tag = "4")]
    pub(super) offset: u64,
}

/// The request types. A backup sends them in this order, and `KeepAlive` in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(super) enum Step {
    /// Does nothing, but keeps the source from expiring.
    KeepAlive = 0,
    Freeze = 1,
    /// Takes a view of each group.
    View = 2,
    /// Ends the freeze. The views stay.
    Release = 3,
    /// Computes the length of each view's encoding, its snapshot.
    Measure = 4,
    Read = 5,
    /// Drops the views.
    Close = 6,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Response {
    #[prost(string, optional, tag = "1")]
    pub(super) error: Option<String>,
    /// For [`Step::Freeze`], whether all groups are now frozen. For [`Step::Release`], whether all had stayed frozen.
    #[prost(bool, tag = "2")]
    pub(super) is_frozen: bool,
    /// For [`Step::Measure`], the length of each group's snapshot.
    #[prost(uint64, repeated, tag = "3")]
    pub(super) lengths: Vec<u64>,
    /// For [`Step::Read`], the result of [`Snapshots::read`].
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) bytes: Bytes,
}

/// Some data groups of this member, made available to one attempt of one backup.
pub(super) struct BackupSource {
    io: Io,
    groups: Vec<GroupId>,
    responses: CachedResponses,
    /// Exists from the view to the close.
    snapshots: Mutex<Option<Snapshots>>,
}

/// The first response to each step, cached because the relay may retransmit a request.
#[derive(Default)]
struct CachedResponses {
    freeze: OnceCell<Response>,
    view: OnceCell<Response>,
    release: OnceCell<Response>,
    measure: OnceCell<Response>,
}

impl BackupSource {
    pub(super) fn new(io: &Io, groups: &[u32]) -> Self {
        let groups = groups.iter().copied().map(GroupId).collect();
        Self { io: Arc::clone(io), groups, responses: CachedResponses::default(), snapshots: Mutex::default() }
    }

    pub(super) async fn serve(&self, request: Request) -> Response {
        let responses = &self.responses;
        let freeze = Freeze { io: &self.io, id: request.id };
        let report = |result: Result<bool, BackupError>| response(result.map(Response::of_freeze));
        match request.step() {
            Step::KeepAlive => Response::default(),
            Step::Freeze => {
                responses.freeze.get_or_init(|| async { report(freeze.begin(&self.groups).await) }).await.clone()
            }
            Step::View => responses.view.get_or_init(|| async { response(self.view().await) }).await.clone(),
            Step::Release => {
                // A freeze request may still be in flight. It must not start a freeze that is never released.
                responses.freeze.get_or_init(|| async { Response::default() }).await;
                responses.release.get_or_init(|| async { report(freeze.end(&self.groups).await) }).await.clone()
            }
            Step::Measure => responses.measure.get_or_init(|| async { response(self.measure().await) }).await.clone(),
            Step::Read => response(self.read(&request).await),
            Step::Close => {
                *self.snapshots.lock() = None;
                Response::default()
            }
        }
    }

    async fn view(&self) -> Result<Response, BackupError> {
        let view = current(&self.io, &self.groups).await?;
        *self.snapshots.lock() = Some(Snapshots::new(&self.io, view));
        Ok(Response::default())
    }

    async fn measure(&self) -> Result<Response, BackupError> {
        let lengths = self.snapshots()?.measure().await?;
        Ok(Response { lengths, ..Response::default() })
    }

    async fn read(&self, request: &Request) -> Result<Response, BackupError> {
        let position = self.groups.iter().position(|group| request.groups == [group.0]);
        let position = position.ok_or_else(|| failed("no such group"))?;
        let bytes = self.snapshots()?.read(position, request.offset).await?;
        Ok(Response { bytes, ..Response::default() })
    }

    fn snapshots(&self) -> Result<Snapshots, BackupError> {
        self.snapshots.lock().clone().ok_or_else(|| failed(ENDED))
    }
}

impl Response {
    fn of_freeze(is_frozen: bool) -> Self {
        Self { is_frozen, ..Self::default() }
    }
}

/// The sources that this member keeps for the backups of other members.
pub(super) struct OpenSources {
    io: Io,
    disk: Arc<dyn Disk>,
    by_id: Mutex<BTreeMap<u64, OpenSource>>,
}

struct OpenSource {
    source: Arc<BackupSource>,
    used_at: Duration,
    /// The source ends below this much free space, because its views keep the store from reusing any.
    free_bytes_min: u64,
}

impl OpenSources {
    pub(super) fn new(io: &Io, disk: Arc<dyn Disk>) -> Arc<Self> {
        Arc::new(Self { io: Arc::clone(io), disk, by_id: Mutex::default() })
    }

    /// Responds to another member's encoded [`Request`].
    pub(super) async fn serve(self: Arc<Self>, request: Bytes) -> Bytes {
        response(self.dispatch(request).await).encode_to_vec().into()
    }

    async fn dispatch(&self, request: Bytes) -> Result<Response, BackupError> {
        let request = Request::decode(request).map_err(failed)?;
        let source = self.source_for(&request).ok_or_else(|| failed(ENDED))?;
        Ok(source.serve(request).await)
    }

    /// Returns `None` if the source has expired, or this member has restarted.
    fn source_for(&self, request: &Request) -> Option<Arc<BackupSource>> {
        let mut by_id = self.by_id.lock();
        let now = self.io.now();
        // A release opens a source too, because it can arrive before its freeze. It then stores a response for the
        // freeze, so that the late request freezes nothing.
        if matches!(request.step(), Step::Freeze | Step::Release) {
            by_id.entry(request.id).or_insert_with(|| OpenSource {
                source: Arc::new(BackupSource::new(&self.io, &request.groups)),
                used_at: now,
                free_bytes_min: free_bytes(&*self.disk).unwrap_or(0) / 2,
            });
        }
        let open = by_id.get_mut(&request.id)?;
        open.used_at = now;
        Some(Arc::clone(&open.source))
    }

    /// Enforces rule 2. Runs until it is dropped.
    pub(super) async fn expire(self: Arc<Self>) {
        loop {
            self.io.sleep(STALL_TIMEOUT / 30).await;
            self.by_id.lock().retain(|_, open| {
                let has_room = free_bytes(&*self.disk).is_none_or(|free| free >= open.free_bytes_min);
                has_room && self.io.now() < open.used_at + STALL_TIMEOUT
            });
        }
    }
}

fn response(result: Result<Response, BackupError>) -> Response {
    result.unwrap_or_else(|error| Response { error: Some(error.to_string()), ..Response::default() })
}

/// Why a member no longer has a source. The backup's error puts the member's name before it.
const ENDED: &str = "it has restarted, or its disk is filling up";
