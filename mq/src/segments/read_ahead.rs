//! A fixed-size read-ahead buffer for consumers of old records.
//!
//! Large writes and reads of segment files bypass the page cache. This buffer takes its place: it is filled while a
//! consumer still works on its last response, and consumers at about the same offset share it.
//!
//! A view's `prefetch` calls `admit` and loads the runs. Its later scan calls `find` and `fetch`.
//!
//! 1. A run is read once. A second thread that needs it waits for the first.
//! 2. Only chunks that match their checksums are kept. Any failure is left to an ordinary read, which reports it.
//! 3. A new run never evicts one that a consumer is still expected to fetch. Too many consumers therefore lose the
//!    read-ahead, but do not make the disk read everything twice.
//! 4. A run is freed when no consumer has requested it for [`IDLE_MAX`].

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use triune_transport::Nanos;

use super::location::{Location, SegmentId};

#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    /// The runs, oldest first.
    runs: VecDeque<BufferedRun>,
    bytes: u64,
    /// The size of all runs that were ever offered. It serves as a clock, to recognize an abandoned run.
    offered_bytes: u64,
}

#[derive(Debug)]
struct BufferedRun {
    run: Arc<ChunkRun>,
    /// The value of [`ReadAhead::offered_bytes`] when the run came.
    offered_bytes: u64,
    /// The first call of `free_idle_runs` since the last use.
    idle_since: Option<Nanos>,
}

/// Adjacent chunks in one file, which are loaded with one read.
#[derive(Debug)]
pub(super) struct ChunkRun {
    id: SegmentId,
    locations: Vec<Location>,
    chunks: OnceLock<Vec<Bytes>>,
    /// Whether a consumer has reached the last chunk.
    is_fetched: AtomicBool,
}

/// Reads this many bytes from a position in a file.
pub(super) type ReadBulk<'a> = dyn Fn(SegmentId, u64, usize) -> Option<Bytes> + 'a;

impl ReadAhead {
    /// Returns the run that has this chunk.
    pub(super) fn find(&mut self, id: SegmentId, location: Location) -> Option<Arc<ChunkRun>> {
        let found = self.runs.iter_mut().rev().find(|it| it.run.index_of(id, location).is_some())?;
        found.idle_since = None;
        Some(Arc::clone(&found.run))
    }

    /// Reserves space for the chunks that are not here yet. Returns their runs, which are still to be loaded.
    pub(super) fn admit(&mut self, chunks: Vec<(SegmentId, Location)>) -> Vec<Arc<ChunkRun>> {
        let mut runs = Vec::<ChunkRun>::new();
        for (id, location) in chunks {
            match runs.last_mut() {
                Some(last) if last.is_continued_by(id, location) => last.locations.push(location),
                _ if self.find(id, location).is_some() => {}
                _ => runs.push(ChunkRun::new(id, location)),
            }
        }
        let mut admitted = Vec::new();
        for run in runs.into_iter().filter(|run| run.len() >= RUN_BYTES_MIN) {
            let Some(run) = self.insert(run) else { break };
            admitted.push(run);
        }
        admitted
    }

    /// Frees the runs that are idle. Each group has a buffer, and one slow consumer would otherwise fill them all.
    pub(super) fn free_idle_runs(&mut self, now: Nanos) {
        self.runs.retain_mut(|it| {
            let idle_since = *it.idle_since.get_or_insert(now);
            now.since(idle_since) < IDLE_MAX
        });
        self.bytes = self.runs.iter().map(|it| it.run.len()).sum();
    }

    /// Adds a run in place of fetched or abandoned ones. Returns `None` if those leave too little space.
    fn insert(&mut self, run: ChunkRun) -> Option<Arc<ChunkRun>> {
        self.offered_bytes += run.len();
        while self.bytes + run.len() > BUFFER_BYTES {
            let is_done = |old: &BufferedRun| {
                old.run.is_fetched.load(Ordering::Relaxed)
                    || self.offered_bytes - old.offered_bytes > ABANDONED_AFTER_BYTES
            };
            let index = self.runs.iter().position(is_done)?;
            let old = self.runs.remove(index)?;
            self.bytes -= old.run.len();
        }
        let run = Arc::new(run);
        self.bytes += run.len();
        self.runs.push_back(BufferedRun { run: Arc::clone(&run), offered_bytes: self.offered_bytes, idle_since: None });
        Some(run)
    }
}

impl ChunkRun {
    /// Reads the run unless it has been read. Returns the chunks before the first one that is corrupt or unreadable.
    pub(super) fn load(&self, read: &ReadBulk<'_>) -> &[Bytes] {
        self.chunks.get_or_init(|| {
            let mut rest = read(self.id, self.start(), self.len() as usize).unwrap_or_default();
            let next = |location: &Location| {
                let chunk = rest.split_to(rest.len().min(location.len as usize));
                location.matches(&chunk).then_some(chunk)
            };
            self.locations.iter().map_while(next).collect()
        })
    }

    /// Returns one chunk for a consumer, or `None` if an ordinary read must get it.
    pub(super) fn fetch(&self, read: &ReadBulk<'_>, id: SegmentId, location: Location) -> Option<Bytes> {
        let index = self.index_of(id, location)?;
        let chunk = self.load(read).get(index).cloned();
        let is_last = index + 1 == self.locations.len();
        self.is_fetched.fetch_or(is_last, Ordering::Relaxed);
        chunk
    }

    fn new(id: SegmentId, first: Location) -> Self {
        Self { id, locations: vec![first], chunks: OnceLock::new(), is_fetched: false.into() }
    }

    fn start(&self) -> u64 {
        self.locations.first().map_or(0, |first| first.position)
    }

    fn end(&self) -> u64 {
        self.locations.last().map_or(0, |last| last.position + last.len)
    }

    fn len(&self) -> u64 {
        self.end() - self.start()
    }

    fn is_continued_by(&self, id: SegmentId, next: Location) -> bool {
        id == self.id && next.position == self.end() && self.len() + next.len <= RUN_BYTES_MAX
    }

    fn index_of(&self, id: SegmentId, location: Location) -> Option<usize> {
        let locations = if id == self.id { self.locations.as_slice() } else { &[] };
        let index = locations.partition_point(|other| other.position < location.position);
        (locations.get(index) == Some(&location)).then_some(index)
    }
}

/// The size limit of a run with more than one chunk.
const RUN_BYTES_MAX: u64 = if cfg!(test) { 1 << 10 } else { 512 << 10 };
/// Smaller reads are served well by the page cache. This also bounds the search for a chunk.
const RUN_BYTES_MIN: u64 = RUN_BYTES_MAX / 8;
const BUFFER_BYTES: u64 = 64 * RUN_BYTES_MAX;
/// A run counts as abandoned if its consumer has not fetched it while this much more was offered.
const ABANDONED_AFTER_BYTES: u64 = 16 * BUFFER_BYTES;
pub(super) const IDLE_MAX: Nanos = Nanos::from_secs(30);
