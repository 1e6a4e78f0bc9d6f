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
//! 3. A data group has no store of an application, so the tables of the built-in stores are all that it has.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use triune_member::format::snapshot::{self, Stream};
use triune_member::host::{Host, Relay};
use triune_member::{MemberClient, View};
use triune_storage::Disk;
use triune_transport::{Channel, GroupId, ServiceId};

use super::views::{Freeze, current};
use super::{STALL_TIMEOUT, failed, free_bytes};
use crate::stores;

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
    /// For [`Step::Read`], the next [`READ_BYTES`] of a snapshot, or its rest.
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) bytes: Bytes,
}

/// Some data groups of this member, made available to one attempt of one backup.
pub(super) struct BackupSource {
    member_client: Arc<MemberClient>,
    groups: Vec<GroupId>,
    responses: CachedResponses,
    /// Exists from the view to the close. It is shared because reads run on other threads.
    reader: Arc<Mutex<Option<Reader>>>,
}

/// The first response to each step, cached because the relay may retransmit a request.
#[derive(Default)]
struct CachedResponses {
    freeze: OnceCell<Response>,
    view: OnceCell<Response>,
    release: OnceCell<Response>,
    measure: OnceCell<Response>,
}

/// Encodes the views as snapshots.
struct Reader {
    view: View,
    /// The encoder of one group. It keeps some megabytes, so the groups take turns.
    stream: Stream,
    /// The position in `view` of the group that `stream` encodes.
    stream_position: usize,
}

impl BackupSource {
    pub(super) fn new(member_client: &Arc<MemberClient>, groups: &[u32]) -> Self {
        let groups = groups.iter().copied().map(GroupId).collect();
        Self {
            member_client: Arc::clone(member_client),
            groups,
            responses: CachedResponses::default(),
            reader: Arc::default(),
        }
    }

    pub(super) async fn serve(&self, request: Request) -> Response {
        let responses = &self.responses;
        let freeze = Freeze { member_client: &self.member_client, id: request.id };
        let report = |result: Result<bool, Status>| response(result.map(Response::of_freeze));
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
            Step::Measure => responses.measure.get_or_init(|| self.with_reader(Reader::measure)).await.clone(),
            Step::Read => {
                // The reader rejects the position of an unknown group.
                let position = self.groups.iter().position(|group| request.groups == [group.0]).unwrap_or(usize::MAX);
                self.with_reader(move |reader| reader.read(position, request.offset)).await
            }
            Step::Close => {
                // A read may still have the lock, so this waits on another thread.
                let reader = Arc::clone(&self.reader);
                let _closed = spawn_blocking(move || *reader.lock() = None).await;
                Response::default()
            }
        }
    }

    async fn view(&self) -> Result<Response, Status> {
        let view = timeout(STALL_TIMEOUT, current(&self.member_client, &self.groups)).await;
        let view = view.map_err(|_| failed("the disk is too slow"))??;
        *self.reader.lock() = Some(Reader { view, stream: new_stream(), stream_position: 0 });
        Ok(Response::default())
    }

    /// Runs `work` on a thread that may block.
    async fn with_reader(
        &self,
        work: impl FnOnce(&mut Reader) -> Result<Response, Status> + Send + 'static,
    ) -> Response {
        let reader = Arc::clone(&self.reader);
        let result = spawn_blocking(move || work(reader.lock().as_mut().ok_or_else(|| failed(ENDED))?)).await;
        response(result.map_err(failed).flatten())
    }
}

impl Response {
    fn of_freeze(is_frozen: bool) -> Self {
        Self { is_frozen, ..Self::default() }
    }
}

impl Reader {
    fn measure(&mut self) -> Result<Response, Status> {
        let tables = stores::list().state_tables();
        let lengths: Result<_, _> = self.view.groups.iter().map(|view| snapshot::length(&**view, &tables)).collect();
        Ok(Response { lengths: lengths.map_err(failed)?, ..Response::default() })
    }

    fn read(&mut self, position: usize, offset: u64) -> Result<Response, Status> {
        let view = self.view.groups.get(position).ok_or_else(|| failed(ENDED))?;
        if self.stream_position != position {
            self.stream = new_stream();
            self.stream_position = position;
        }

        let mut bytes = BytesMut::new();
        while bytes.len() < READ_BYTES {
            let next_offset = offset.saturating_add(bytes.len() as u64);
            let piece = self.stream.read(&**view, next_offset, READ_BYTES - bytes.len()).map_err(failed)?;
            if piece.is_empty() {
                break;
            }
            bytes.extend_from_slice(&piece);
        }
        Ok(Response { bytes: bytes.freeze(), ..Response::default() })
    }
}

/// The sources that this member keeps for the backups of other members.
struct OpenSources {
    member_client: Arc<MemberClient>,
    disk: Arc<dyn Disk>,
    by_id: Mutex<BTreeMap<u64, OpenSource>>,
}

struct OpenSource {
    source: Arc<BackupSource>,
    used_at: Instant,
    /// The source ends below this much free space, because its views keep the store from reusing any.
    free_bytes_min: u64,
}

/// Makes the member serve the backups of others. Returns the relay through which its own backups reach them.
pub(super) fn add(host: &mut Host) -> Arc<Relay> {
    let relay = host.add_relay(SERVICE);
    let sources = Arc::new(OpenSources {
        member_client: Arc::clone(host.member_client()),
        disk: Arc::clone(host.disk()),
        by_id: Mutex::default(),
    });
    host.spawn(Arc::clone(&sources).expire());
    host.spawn(Arc::clone(&relay).serve(move |request| {
        let sources = Arc::clone(&sources);
        async move { response(sources.serve(request).await).encode_to_vec().into() }
    }));
    relay
}

impl OpenSources {
    async fn serve(&self, request: Bytes) -> Result<Response, Status> {
        let request = Request::decode(request).map_err(failed)?;
        let source = self.source_for(&request).ok_or_else(|| failed(ENDED))?;
        Ok(source.serve(request).await)
    }

    /// Returns `None` if the source has expired, or this member has restarted.
    fn source_for(&self, request: &Request) -> Option<Arc<BackupSource>> {
        let mut by_id = self.by_id.lock();
        let now = Instant::now();
        // A release opens a source too, because it can arrive before its freeze. It then stores a response for the
        // freeze, so that the late request freezes nothing.
        if matches!(request.step(), Step::Freeze | Step::Release) {
            by_id.entry(request.id).or_insert_with(|| OpenSource {
                source: Arc::new(BackupSource::new(&self.member_client, &request.groups)),
                used_at: now,
                free_bytes_min: free_bytes(&*self.disk).unwrap_or(0) / 2,
            });
        }
        let open = by_id.get_mut(&request.id)?;
        open.used_at = now;
        Some(Arc::clone(&open.source))
    }

    async fn expire(self: Arc<Self>) {
        loop {
            sleep(STALL_TIMEOUT / 30).await;
            self.by_id.lock().retain(|_, open| {
                let has_room = free_bytes(&*self.disk).is_none_or(|free| free >= open.free_bytes_min);
                has_room && open.used_at.elapsed() < STALL_TIMEOUT
            });
        }
    }
}

fn response(result: Result<Response, Status>) -> Response {
    result.unwrap_or_else(|status| Response { error: Some(status.message().into()), ..Response::default() })
}

fn new_stream() -> Stream {
    Stream::new(stores::list().state_tables())
}

pub(super) const READ_BYTES: usize = 256 << 10;
const SERVICE: ServiceId = ServiceId { number: 0x108, channel: Channel::Bulk };
/// Why a member no longer has a source. The backup's error puts the member's name before it.
const ENDED: &str = "it has restarted, or its disk is filling up";
