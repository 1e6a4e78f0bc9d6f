//! The snapshot thread: reads the snapshots that this member sends, so that flushes never wait for them.
//!
//! A snapshot is a view of the store, encoded as the receiver requests it. Nothing is written to this member's disk. An
//! open view keeps the store from reusing space, so an idle one is closed. If its receiver comes back, the read fails
//! and the protocol requests a new snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use triune_consensus::{Index, Position, SnapshotEvent, SnapshotMeta, SnapshotOp};
use triune_storage::{StateView, StoreError, Table};
use triune_transport::GroupId;

use super::metrics::Metrics;
use crate::api::Request;
use crate::error::StateError;
use crate::format::snapshot::WriteError;
use crate::format::transfer::Outgoing;

/// Work for the snapshot thread, about one group.
pub(super) enum Job {
    /// Make a snapshot of this view, which must include the entry `at_least`.
    Take { view: Result<Box<dyn StateView>, StoreError>, at_least: Index },
    /// A read or a drop.
    Use(SnapshotOp),
    /// The group is being deleted.
    Close,
}

pub(super) struct SnapshotSender {
    /// The snapshots that can be read, each with the time of its last use.
    open: BTreeMap<(GroupId, Position), (Outgoing, Instant)>,
    tables: BTreeSet<Table>,
    metrics: Arc<Metrics>,
    /// Gets a group whose rows are corrupt.
    corrupt: watch::Sender<Option<GroupId>>,
}

impl SnapshotSender {
    pub(super) const fn new(
        tables: BTreeSet<Table>,
        metrics: Arc<Metrics>,
        corrupt: watch::Sender<Option<GroupId>>,
    ) -> Self {
        Self { open: BTreeMap::new(), tables, metrics, corrupt }
    }

    /// Works until `jobs` is closed or `answer` returns false.
    pub(super) fn run(mut self, jobs: &Receiver<(GroupId, Job)>, answer: impl Fn(Request) -> bool) {
        loop {
            // After a slow job, a snapshot may seem idle only because its next read is waiting.
            let job = match jobs.try_recv() {
                Ok(job) => Ok(job),
                Err(_) => {
                    self.close_idle(Instant::now());
                    jobs.recv_timeout(IDLE_MAX / 2)
                }
            };
            match job {
                Ok((group, job)) => {
                    let Some(event) = self.execute(group, job) else { continue };
                    if !answer(Request::Snapshot { group, event, state: None }) {
                        return;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Does a job, and returns the event for the replica, if there is one.
    pub(super) fn execute(&mut self, group: GroupId, job: Job) -> Option<SnapshotEvent> {
        match job {
            Job::Take { view, at_least } => {
                let taken = self.take(group, view, at_least);
                if let Err(error) = &taken {
                    tracing::warn!(%group, %error, "cannot take a snapshot");
                }
                Some(SnapshotEvent::Taken(taken.ok()))
            }
            Job::Use(SnapshotOp::Read { req, position, offset, len_max }) => {
                let mut data = None;
                if let Some((stream, used_at)) = self.open.get_mut(&(group, position)) {
                    match stream.read(offset, len_max) {
                        Ok(block) => data = Some(block),
                        Err(error) => tracing::warn!(%group, %error, "cannot read a snapshot"),
                    }
                    *used_at = Instant::now();
                }
                Some(SnapshotEvent::Chunk { req, offset, data })
            }
            Job::Use(SnapshotOp::Drop { position }) => {
                self.open.remove(&(group, position));
                None
            }
            Job::Use(_) => None,
            Job::Close => {
                self.open.retain(|(other, _), _| *other != group);
                None
            }
        }
    }

    pub(super) fn close_idle(&mut self, now: Instant) {
        self.open.retain(|_, (_, used_at)| now.duration_since(*used_at) < IDLE_MAX);
    }

    fn take(
        &mut self,
        group: GroupId,
        view: Result<Box<dyn StateView>, StoreError>,
        at_least: Index,
    ) -> anyhow::Result<SnapshotMeta> {
        let began = Instant::now();
        let stream = Outgoing::new(view?, self.tables.clone());
        // Every retry would fail too, and only another leader can send this snapshot.
        if let Err(WriteError::State(StateError::Store(StoreError::Corrupt { .. }))) = stream {
            self.corrupt.send_replace(Some(group));
        }
        let stream = stream?;
        let meta = stream.meta().clone();
        anyhow::ensure!(meta.descriptor.position.index >= at_least, "the store is behind the start of the log");
        self.open.insert((group, meta.descriptor.position), (stream, Instant::now()));
        self.metrics.snapshot.observe(began.elapsed().as_secs_f64());
        Ok(meta)
    }
}

/// An idle snapshot is closed after this time.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(20);
