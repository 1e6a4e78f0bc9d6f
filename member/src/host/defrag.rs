//! Runs defragmentations on the store thread, one at a time and interleaved with its other jobs.
//!
//! A defragmentation copies the rows of group 0's state file into a new file, which returns its free pages to the file
//! system. A request that arrives during a run joins it. A run continues when its callers stop waiting.
//!
//! The store thread's loop calls `begin` and `step`.

use std::sync::Arc;
use std::time::Instant;

use prometheus_client::metrics::histogram::Histogram;
use triune_storage::{Defragmentation, Disk, DiskError, LsmStore, RedbStore, StoreError};

use crate::api::{DEFRAGMENT_CALLS_MAX, Header, Output, Reply, RequestError, RequestId};
use crate::handle::MemberClient;

/// A call that waits for a defragmentation.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) member_client: Arc<MemberClient>,
    pub(super) id: RequestId,
    pub(super) header: Header,
}

impl Caller {
    fn respond(self, result: Result<Reply, RequestError>) {
        self.member_client.deliver(Output::Reply {
            id: self.id,
            header: self.header,
            result,
            timeline: Default::default(),
        });
    }
}

/// The running defragmentation, if any, and its callers.
#[derive(Default)]
pub(super) struct Defragmenter {
    run: Option<Active>,
    callers: Vec<Caller>,
    /// Whether paused merges have had their second attempt for these callers.
    has_resumed_merges: bool,
}

struct Active {
    work: Defragmentation,
    store: Arc<RedbStore>,
    began: Instant,
}

impl Defragmenter {
    pub(super) const fn is_running(&self) -> bool {
        self.run.is_some()
    }

    /// Adds a caller to the current or the next run.
    pub(super) fn request(&mut self, caller: Caller) {
        if self.callers.len() >= DEFRAGMENT_CALLS_MAX {
            return caller.respond(Err(RequestError::Busy));
        }
        self.callers.push(caller);
    }

    /// Starts a run if one was requested. Call it whenever `rows` has no merge step pending.
    pub(super) fn begin(&mut self, rows: &LsmStore<Arc<RedbStore>>, disk: &Arc<dyn Disk>) {
        if self.run.is_some() || self.callers.is_empty() {
            return;
        }
        let store = rows.inner();
        // A full disk has stopped the merges halfway, so the copy would get deleted rows and might not fit. The pages
        // that they have freed so far are enough for the rest.
        if rows.is_merge_paused() && !self.has_resumed_merges {
            self.has_resumed_merges = true;
            match Defragmentation::ensure_space(store, &**disk) {
                Ok(()) => rows.request_full_merge(),
                Err(error) => self.fail(&describe(&error)),
            }
            return;
        }
        tracing::info!(bytes = store.bytes().ok(), "defragmentation started");
        match Defragmentation::begin(Arc::clone(store), Arc::clone(disk)) {
            Ok(work) => self.run = Some(Active { work, store: Arc::clone(store), began: Instant::now() }),
            Err(error) => self.fail(&describe(&error)),
        }
    }

    /// Advances the run by one step. When it completes, records its duration in `durations`.
    pub(super) fn step(&mut self, durations: &Histogram) {
        let Some(run) = &mut self.run else { return };
        match run.work.step() {
            // More steps remain.
            Ok(true) => {}
            Ok(false) => {
                let took = run.began.elapsed();
                durations.observe(took.as_secs_f64());
                tracing::info!(bytes = run.store.bytes().ok(), ?took, "defragmentation finished");
                self.end(&Ok(Reply::Defragment));
            }
            Err(error) => self.fail(&describe(&error)),
        }
    }

    /// Aborts the run, if there is one, and fails its callers with this reason.
    pub(super) fn fail(&mut self, reason: &str) {
        if !self.callers.is_empty() {
            tracing::warn!(reason, "defragmentation failed");
            self.end(&Err(RequestError::Defragment(reason.into())));
        }
    }

    fn end(&mut self, result: &Result<Reply, RequestError>) {
        self.run = None;
        self.has_resumed_merges = false;
        for caller in self.callers.drain(..) {
            caller.respond(result.clone());
        }
    }
}

/// Formats the error for the operator.
fn describe(error: &StoreError) -> String {
    match error {
        StoreError::Disk(DiskError::NoSpace { .. }) => {
            "not enough disk space for a copy of the data in use; free disk space, or delete keys and compact"
                .to_owned()
        }
        error => error.to_string(),
    }
}
