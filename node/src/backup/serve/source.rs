//! What one member does for one backup: it holds some data groups, takes their views, and serves their bytes.
//!
//! ```text
//! hold ─ view ─ release ─ measure ─ read … read ─ close
//! ```
//! 1. The relay repeats requests, so each step up to `measure` runs once and keeps its answer. A repeated hold would
//!    hide that the first one had run out.
//! 2. A loan ends when its backup falls silent, or when half of the disk's free space is gone.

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
use triune_member::{Bridge, View};
use triune_storage::Disk;
use triune_transport::{Channel, GroupId, ServiceId};

use super::views::{HOLD_MS, current, hold_all};
use super::{STALL_TIMEOUT, failed, free_bytes};
use crate::stores;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Request {
    /// Names the backup's attempt, and its holds.
    #[prost(fixed64, tag = "1")]
    pub(super) id: u64,
    #[prost(enumeration = "Step", tag = "2")]
    pub(super) step: i32,
    /// All of the loan, or the one to read.
    #[prost(uint32, repeated, tag = "3")]
    pub(super) groups: Vec<u32>,
    #[prost(uint64, tag = "4")]
    pub(super) offset: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(super) enum Step {
    KeepAlive = 0,
    Hold = 1,
    View = 2,
    Release = 3,
    Measure = 4,
    Read = 5,
    Close = 6,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Response {
    #[prost(string, optional, tag = "1")]
    pub(super) error: Option<String>,
    /// Whether all holds began, or had lasted.
    #[prost(bool, tag = "2")]
    pub(super) is_held: bool,
    /// The length of each group's snapshot.
    #[prost(uint64, repeated, tag = "3")]
    pub(super) lengths: Vec<u64>,
    /// [`READ_BYTES`] of a snapshot, or its rest.
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) bytes: Bytes,
}

pub(super) struct Loan {
    bridge: Arc<Bridge>,
    groups: Vec<GroupId>,
    /// Those of the hold, the view, the release and the measurement.
    answers: [OnceCell<Response>; 4],
    /// Reads run on other threads.
    reader: Arc<Mutex<Option<Reader>>>,
}

struct Reader {
    view: View,
    /// For the group at this position. It keeps some megabytes, so there is only one.
    stream: (usize, Stream),
}

impl Loan {
    pub(super) fn new(bridge: &Arc<Bridge>, groups: &[u32]) -> Self {
        let groups = groups.iter().copied().map(GroupId).collect();
        Self { bridge: Arc::clone(bridge), groups, answers: Default::default(), reader: Arc::default() }
    }

    pub(super) async fn serve(&self, request: Request) -> Response {
        let [held, viewed, released, measured] = &self.answers;
        let hold = async |ms| {
            let is_held = hold_all(&self.bridge, &self.groups, request.id, ms).await;
            response(is_held.map(|is_held| Response { is_held, ..Response::default() }))
        };
        match request.step() {
            Step::KeepAlive => Response::default(),
            Step::Hold => held.get_or_init(|| hold(HOLD_MS)).await.clone(),
            Step::View => viewed.get_or_init(|| async { response(self.view().await) }).await.clone(),
            Step::Release => {
                // No hold may begin after this.
                held.get_or_init(|| async { Response::default() }).await;
                released.get_or_init(|| hold(0)).await.clone()
            }
            Step::Measure => measured.get_or_init(|| self.with_reader(Reader::measure)).await.clone(),
            Step::Read => {
                let at = self.groups.iter().position(|group| request.groups == [group.0]).unwrap_or(usize::MAX);
                self.with_reader(move |reader| reader.read(at, request.offset)).await
            }
            Step::Close => {
                let reader = Arc::clone(&self.reader);
                let _closed = spawn_blocking(move || *reader.lock() = None).await;
                Response::default()
            }
        }
    }

    async fn view(&self) -> Result<Response, Status> {
        let view = timeout(STALL_TIMEOUT, current(&self.bridge, &self.groups)).await;
        let view = view.map_err(|_| failed("the disk is too slow"))??;
        *self.reader.lock() = Some(Reader { view, stream: (0, new_stream()) });
        Ok(Response::default())
    }

    async fn with_reader(
        &self,
        work: impl FnOnce(&mut Reader) -> Result<Response, Status> + Send + 'static,
    ) -> Response {
        let reader = Arc::clone(&self.reader);
        let result = spawn_blocking(move || work(reader.lock().as_mut().ok_or_else(|| failed(ENDED))?)).await;
        response(result.map_err(failed).flatten())
    }
}

impl Reader {
    fn measure(&mut self) -> Result<Response, Status> {
        let tables = stores::list().state_tables();
        let lengths: Result<_, _> = self.view.groups.iter().map(|view| snapshot::length(&**view, &tables)).collect();
        Ok(Response { lengths: lengths.map_err(failed)?, ..Response::default() })
    }

    fn read(&mut self, at: usize, offset: u64) -> Result<Response, Status> {
        let view = self.view.groups.get(at).ok_or_else(|| failed(ENDED))?;
        if self.stream.0 != at {
            self.stream = (at, new_stream());
        }
        let mut bytes = BytesMut::new();
        while bytes.len() < READ_BYTES {
            let piece =
                self.stream.1.read(&**view, offset.saturating_add(bytes.len() as u64), READ_BYTES - bytes.len());
            match piece.map_err(failed)? {
                piece if piece.is_empty() => break,
                piece => bytes.extend_from_slice(&piece),
            }
        }
        Ok(Response { bytes: bytes.freeze(), ..Response::default() })
    }
}

/// The loans to the backups of other members.
struct Lender {
    bridge: Arc<Bridge>,
    disk: Arc<dyn Disk>,
    loans: Mutex<BTreeMap<u64, Lent>>,
}

struct Lent {
    loan: Arc<Loan>,
    used_at: Instant,
    free_bytes_min: u64,
}

/// Makes the member serve the backups of others. Returns the way to ask them in turn.
pub(super) fn lend(host: &mut Host) -> Arc<Relay> {
    let (relay, bridge, disk) = (Relay::add(host, SERVICE), Arc::clone(host.bridge()), Arc::clone(host.disk()));
    let lender = Arc::new(Lender { bridge, disk, loans: Mutex::default() });
    host.spawn(Arc::clone(&lender).expire());
    host.spawn(Arc::clone(&relay).serve(move |request| {
        let lender = Arc::clone(&lender);
        async move { response(lender.serve(request).await).encode_to_vec().into() }
    }));
    relay
}

impl Lender {
    async fn serve(&self, request: Bytes) -> Result<Response, Status> {
        let request = Request::decode(request).map_err(failed)?;
        Ok(self.loan_for(&request).ok_or_else(|| failed(ENDED))?.serve(request).await)
    }

    fn loan_for(&self, request: &Request) -> Option<Arc<Loan>> {
        let (mut loans, now) = (self.loans.lock(), Instant::now());
        if matches!(request.step(), Step::Hold | Step::Release) {
            loans.entry(request.id).or_insert_with(|| Lent {
                loan: Arc::new(Loan::new(&self.bridge, &request.groups)),
                used_at: now,
                free_bytes_min: free_bytes(&*self.disk).unwrap_or(0) / 2,
            });
        }
        let lent = loans.get_mut(&request.id)?;
        lent.used_at = now;
        Some(Arc::clone(&lent.loan))
    }

    async fn expire(self: Arc<Self>) {
        loop {
            sleep(STALL_TIMEOUT / 30).await;
            self.loans.lock().retain(|_, lent| {
                let has_room = free_bytes(&*self.disk).is_none_or(|free| free >= lent.free_bytes_min);
                has_room && lent.used_at.elapsed() < STALL_TIMEOUT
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
const ENDED: &str = "it has restarted, or its disk is filling up";
