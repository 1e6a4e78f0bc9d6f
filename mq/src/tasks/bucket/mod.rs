//! One member's access to the bucket of tiered storage: requests, a cache of blocks, counters and log messages.
//!
//! The tasks of tiering upload, download and delete objects through [`Client`]. The queue's fetch plans read blocks,
//! which are byte ranges of objects, through the trait [`Bucket`]. An [`ObjectStore`] makes the requests, to a
//! directory or to S3.
//!
//! Requests run on a separate pool of threads. So a bucket that hangs blocks neither the member's runtime nor its
//! shutdown, and a download continues after its reader has timed out.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Builder, Runtime};
use triune_storage::bucket::{self, BucketUrl, ObjectError, ObjectStore, get_if_present, probe};

use super::io::{Finding, TaskError};
use crate::{Block, Bucket, QueueError};

/// One member's traffic with the bucket since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BucketStats {
    /// The total size of the objects that the member has uploaded.
    pub(crate) uploaded_bytes: u64,
    /// The total size of the blocks that the member has downloaded for its clients.
    pub(crate) fetched_bytes: u64,
    /// The total size of what the member has downloaded for its checks: read-backs, audits and tokens.
    pub(crate) checked_bytes: u64,
    /// Requests that failed or timed out.
    pub(crate) errors: u64,
    /// Reads and checks that found their object missing or corrupt.
    pub(crate) lost_reads: u64,
}

/// The member's connection to its bucket. Clones share the backend, the cache and the counters.
#[derive(Clone)]
pub(super) struct Client(Arc<Shared>);

struct Shared {
    /// The backend, or the reason why there is none. Every request then fails with that text.
    backend: Result<Box<dyn ObjectStore>, String>,
    state: Mutex<State>,
    /// Wakes the readers whenever a download ends.
    downloaded: Condvar,
}

#[derive(Default)]
struct State {
    /// The cache: running and finished downloads, by the object's key and the block's offset.
    blocks: BTreeMap<(String, u64), Download>,
    stats: BucketStats,
    /// The tasks' requests that are in progress: when each counts as hanging, and its object's key.
    requests: BTreeSet<(Instant, String)>,
    /// What has gone wrong since [`Client::take_problems`] was last called.
    problems: BTreeSet<&'static str>,
    /// When each kind of message was last logged.
    logged: BTreeMap<&'static str, Instant>,
}

/// One block in the cache.
struct Download {
    size: usize,
    /// When the download began. Once it has a result, when it ended or was last read.
    at: Instant,
    /// `None` while the download runs.
    result: Option<Result<Bytes, QueueError>>,
    was_read: bool,
}

impl Client {
    pub(super) fn new(url: Option<&BucketUrl>) -> Self {
        let backend = match url {
            None => Err("this member has no bucket; start it with --mq-bucket".into()),
            Some(url) => bucket::open(url, "--mq-bucket"),
        };
        if let (Some(_), Err(cause)) = (url, &backend) {
            tracing::error!(cause, "cannot use the bucket");
        }
        Self::with_backend(backend)
    }

    fn with_backend(backend: Result<Box<dyn ObjectStore>, String>) -> Self {
        Self(Arc::new(Shared { backend, state: Mutex::default(), downloaded: Condvar::new() }))
    }

    pub(super) fn stats(&self) -> BucketStats {
        self.0.state.lock().stats
    }

    /// Stores an object. A failure is counted and logged here, and the object may then exist or not.
    pub(super) async fn put(&self, key: String, object: Bytes) -> Result<(), TaskError> {
        const FAILED: &str = "failed to upload records to the bucket; they stay on the members' disks";
        let bytes = object.len() as u64;
        self.request(FAILED, key, bytes, |backend, key| backend.put(key, object)).await?;
        self.0.state.lock().stats.uploaded_bytes += bytes;
        Ok(())
    }

    /// Reads a part of an object, without the cache. Returns `None` if the object is missing or too short. A failure is
    /// counted and logged here.
    pub(super) async fn get(&self, key: String, range: Range<u64>) -> Result<Option<Bytes>, TaskError> {
        const FAILED: &str = "failed to check an object in the bucket; records stay on the members' disks";
        let bytes = range.end - range.start;
        let found = self.request(FAILED, key, bytes, |backend, key| get_if_present(backend, key, range)).await?;
        self.0.state.lock().stats.checked_bytes += found.as_ref().map_or(0, |_| bytes);
        Ok(found)
    }

    /// Deletes an object, which need not exist. A failure is counted and logged here.
    pub(super) async fn delete(&self, key: String) -> Result<(), TaskError> {
        let delete = |backend: &dyn ObjectStore, key: &str| match backend.delete(key) {
            Err(ObjectError::Missing) => Ok(()),
            result => result,
        };
        self.request("failed to delete an object from the bucket; retrying", key, 0, delete).await
    }

    /// Tries every request that tiering needs, on an object with this key. A failure is counted and logged here.
    pub(super) async fn probe(&self, key: String) -> Result<(), TaskError> {
        self.request("the bucket probe failed; tiered topics cannot use it", key, 0, probe).await
    }

    /// Counts and logs what a task has found.
    pub(super) fn report(&self, finding: &Finding) {
        let mut state = self.0.state.lock();
        match finding {
            Finding::Lost { key } => {
                state.stats.lost_reads += 1;
                state.problems.insert(OBJECT_LOST);
                if state.may_log(OBJECT_LOST) {
                    tracing::error!(
                        key,
                        "a check found a missing or corrupt object in the bucket; records that are still \
                         local will be uploaded again; for others, restore the object from a copy"
                    );
                }
            }
            Finding::WrongBucket { key } => {
                state.stats.errors += 1;
                state.problems.insert(WRONG_BUCKET);
                if state.may_log(WRONG_BUCKET) {
                    tracing::error!(
                        key,
                        "this member's bucket is missing an object that the cluster uploaded; check that all members have \
                         the same bucket, and that its volume is mounted; if the bucket is lost, write any 16 \
                         bytes to this key"
                    );
                }
            }
            Finding::Copied { prefix } => {
                state.problems.insert(COPIED);
                tracing::warn!(
                    prefix = format!("{prefix}/"),
                    "the cluster's disks were copied, so the objects under this prefix will never be deleted; \
                     delete them yourself when no copy needs them"
                );
            }
        }
    }

    /// Returns what has gone wrong since the last call, as sentences for operators. A request that hangs at `now` is a
    /// new problem at each call.
    pub(super) fn take_problems(&self, now: Instant) -> BTreeSet<&'static str> {
        let mut state = self.0.state.lock();
        if let Some((_, key)) = state.requests.first().filter(|(due, _)| *due <= now).cloned() {
            state.stats.errors += 1;
            state.problems.insert(HANGS);
            if state.may_log(HANGS) {
                tracing::error!(key, "a request to the bucket is stalled; check its server or volume, and the network");
            }
        }
        std::mem::take(&mut state.problems)
    }

    /// Drops the cached blocks that have not been read for a while.
    pub(super) fn free_idle_blocks(&self) {
        self.0.state.lock().blocks.retain(|_, download| download.result.is_none() || download.at.elapsed() < IDLE_MAX);
    }

    /// Runs `request`, which transfers about `bytes`, on the pool. Logs `message` if it fails.
    async fn request<T: Send + 'static>(
        &self,
        message: &'static str,
        key: String,
        bytes: u64,
        request: impl FnOnce(&dyn ObjectStore, &str) -> Result<T, ObjectError> + Send + 'static,
    ) -> Result<T, TaskError> {
        let due = Instant::now() + READ_WAIT_MAX + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        let shared = Arc::clone(&self.0);
        shared.state.lock().requests.insert((due, key.clone()));
        let task = POOL.spawn_blocking(move || {
            let result = shared.backend().and_then(|backend| request(backend, &key));
            let mut state = shared.state.lock();
            if let Err(fault) = &result {
                state.fail(message, &key, fault);
            }
            state.requests.remove(&(due, key));
            result.or(Err(TaskError::Bucket))
        });
        task.await.unwrap_or(Err(TaskError::Bucket))
    }

    /// Starts a download, unless the block has one or too many are in progress.
    fn download(&self, state: &mut State, block: &Block, downloads_max: usize) {
        // A failed download is retried only after a backoff.
        let is_usable = |it: &Download| !matches!(it.result, Some(Err(_))) || it.at.elapsed() < RETRY_PAUSE;
        let under_way = || state.blocks.values().filter(|it| it.result.is_none()).count();
        if state.blocks.get(&cache_key(block)).is_some_and(is_usable) || under_way() >= downloads_max {
            return;
        }
        state.evict_for(block.size());

        let shared = Arc::clone(&self.0);
        let wanted = block.clone();
        POOL.spawn_blocking(move || {
            let result = shared.backend().and_then(|backend| backend.get_range(&wanted.key, wanted.bytes.clone()));
            shared.state.lock().finish(&wanted, result);
            shared.downloaded.notify_all();
        });
        let download = Download { size: block.size(), at: Instant::now(), result: None, was_read: false };
        state.blocks.insert(cache_key(block), download);
    }
}

impl Bucket for Client {
    fn read(&self, block: &Block) -> Result<Bytes, QueueError> {
        let mut state = self.0.state.lock();
        let mut deadline = Instant::now() + READ_WAIT_MAX;
        loop {
            self.download(&mut state, block, DOWNLOADS_MAX);
            // An overdue download means that the bucket hangs, so this read does not wait at all. One request may read
            // many blocks sequentially, and would otherwise wait the full time for each.
            if state.blocks.values().any(Download::is_overdue) {
                deadline = Instant::now();
            }
            match state.blocks.get_mut(&cache_key(block)) {
                Some(Download { result: Some(Err(error)), .. }) => return Err(*error),
                Some(Download { result: Some(Ok(bytes)), at, was_read, .. }) => {
                    *at = Instant::now();
                    *was_read = true;
                    return Ok(bytes.clone());
                }
                // The wait counts from the start of the download. A consumer that retries the block does not wait
                // again, so its other partitions continue.
                Some(download) => deadline = deadline.min(download.at + READ_WAIT_MAX),
                None => {}
            }
            if self.0.downloaded.wait_until(&mut state, deadline).timed_out() {
                let cause = format!("no response within {READ_WAIT_MAX:?}; check the server and the network");
                state.fail(READ_FAILED, &block.key, &ObjectError::Failed(cause));
                return Err(QueueError::BucketUnavailable);
            }
        }
    }

    fn prefetch(&self, block: &Block) {
        // Half of the downloads stay free for the blocks that consumers are waiting for.
        self.download(&mut self.0.state.lock(), block, DOWNLOADS_MAX / 2);
    }

    fn reject(&self, block: &Block) {
        let mut state = self.0.state.lock();
        let error = state.report_lost(block, "an object in the bucket is corrupt");
        if let Some(download) = state.blocks.get_mut(&cache_key(block)) {
            download.result = Some(Err(error));
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Client")
    }
}

impl Shared {
    fn backend(&self) -> Result<&dyn ObjectStore, ObjectError> {
        self.backend.as_deref().map_err(|cause| ObjectError::Failed(cause.clone()))
    }
}

impl State {
    /// Evicts finished downloads until `size` more bytes fit. Blocks that still wait for their reader are evicted last.
    fn evict_for(&mut self, size: usize) {
        while self.blocks.len() >= CACHE_BLOCKS_MAX
            || self.blocks.values().map(|it| it.size).sum::<usize>() + size > CACHE_BYTES
        {
            let ended = self.blocks.iter().filter(|(_, it)| it.result.is_some());
            let awaits_reader = |it: &Download| !it.was_read && it.at.elapsed() < READ_WAIT_MAX;
            let Some((oldest, _)) = ended.min_by_key(|(_, it)| (awaits_reader(it), it.at)) else { return };
            self.blocks.remove(&oldest.clone());
        }
    }

    /// Stores the result of a download.
    fn finish(&mut self, block: &Block, result: Result<Bytes, ObjectError>) {
        let result = match result {
            Ok(bytes) => {
                self.stats.fetched_bytes += bytes.len() as u64;
                Ok(bytes)
            }
            Err(ObjectError::Missing) => {
                Err(self.report_lost(block, "an object is missing from the bucket, or too short"))
            }
            Err(fault @ ObjectError::Failed(_)) => {
                self.fail(READ_FAILED, &block.key, &fault);
                Err(QueueError::BucketUnavailable)
            }
        };
        if let Some(download) = self.blocks.get_mut(&cache_key(block)) {
            download.at = Instant::now();
            download.result = Some(result);
        }
    }

    /// Counts and logs a failed request.
    fn fail(&mut self, message: &'static str, key: &str, fault: &ObjectError) {
        self.stats.errors += 1;
        self.problems.insert(BUCKET_FAILS);
        let cause = if let ObjectError::Failed(cause) = fault { cause } else { "not found; check --mq-bucket" };
        if self.may_log(message) {
            tracing::error!(key, cause, "{message}");
        }
    }

    /// Counts and logs an object that is missing or corrupt, and returns the error for its reader.
    fn report_lost(
        &mut self,
        Block { key, partition, object_end_offset, .. }: &Block,
        message: &'static str,
    ) -> QueueError {
        self.stats.lost_reads += 1;
        self.problems.insert(OBJECT_LOST);
        if self.may_log(message) {
            tracing::error!(
                key,
                "{message}; restore the object from a copy, or move the consumers of partition {partition} to offset \
                 {object_end_offset}"
            );
        }
        QueueError::ObjectLost
    }

    /// Whether `message` is due again. Consumers retry several times a second, which would flood the log.
    fn may_log(&mut self, message: &'static str) -> bool {
        let is_due = self.logged.get(message).is_none_or(|at| at.elapsed() >= LOG_PAUSE);
        if is_due {
            self.logged.insert(message, Instant::now());
        }
        is_due
    }
}

impl Download {
    fn is_overdue(&self) -> bool {
        self.result.is_none() && self.at.elapsed() >= READ_WAIT_MAX
    }
}

fn cache_key(block: &Block) -> (String, u64) {
    (block.key.clone(), block.bytes.start)
}

/// The threads for requests. Only the runtime's blocking threads are used. They are reused, because a backlog takes
/// hundreds of requests a second.
static POOL: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread().thread_name("bucket").build().expect("only an I/O driver can fail to build")
});

// The problems that `triune status` shows.
/// The failure that the queue records with its member when a request to the bucket fails.
pub const BUCKET_FAILS: &str = "Bucket requests are failing, or --mq-bucket is missing";
const HANGS: &str = "An upload or another request to the bucket is stalled";
/// The failure that the queue records with its member when it cannot read an object.
pub const OBJECT_LOST: &str = "An object in the bucket is missing or corrupt";
const WRONG_BUCKET: &str = "The members do not all see the bucket that has the cluster's objects";
const COPIED: &str = "The cluster's disks were copied, so its older objects in the bucket will never be deleted";

const READ_FAILED: &str = "failed to read records from the bucket; consumers will retry";
/// How long a read waits for its download. This is far below the request timeout of common clients.
const READ_WAIT_MAX: Duration = Duration::from_secs(5);
/// A task's request hangs if it takes longer than `READ_WAIT_MAX`, and the time for its bytes at this rate.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// How long a failed download is cached.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const LOG_PAUSE: Duration = Duration::from_secs(10);
const DOWNLOADS_MAX: usize = 32;
const CACHE_BYTES: usize = 128 << 20;
/// Bounds the number of cached blocks, because each new download visits them all.
const CACHE_BLOCKS_MAX: usize = 512;
const IDLE_MAX: Duration = Duration::from_secs(30);
