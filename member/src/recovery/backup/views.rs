//! What a backup does with the groups of one member: it freezes them, takes their views, and encodes those.
//!
//! A view shows a group's rows in the state file. That file lags behind the log, so taking a view first waits for a
//! flush.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use triune_storage::{Disk, StoreView, Table};
use triune_transport::GroupId;

use super::error::{BackupError, failed};
use super::io::{Io, POLL_INTERVAL};
use crate::api::{Call, Reply, RequestError, WaitPolicy};
use crate::format::applied_state::applied_descriptor;
use crate::format::snapshot::{self, Stream};
use crate::handle::View;
use crate::handle::calls::{self, TypedCall};
use crate::placement::Placement;
use crate::store::Op;
use crate::system::System;

/// The [freeze](crate::store::BackupGuard::Freeze) of one attempt of a backup, in all stores that have one.
#[derive(Clone, Copy)]
pub(super) struct Freeze<'a> {
    pub(super) io: &'a Io,
    /// A random ID for this attempt.
    pub(super) id: u64,
}

impl Freeze<'_> {
    /// Freezes the groups. Returns false if another backup has frozen one of them.
    pub(super) async fn begin(self, groups: &[GroupId]) -> Result<bool, BackupError> {
        self.set_all(groups, self.io.freeze_ms()).await
    }

    /// Releases the groups. Returns false if one of them has not stayed frozen since [`Self::begin`].
    pub(super) async fn end(self, groups: &[GroupId]) -> Result<bool, BackupError> {
        self.set_all(groups, 0).await
    }

    async fn set_all(self, groups: &[GroupId], ms: u64) -> Result<bool, BackupError> {
        let mut writes = Vec::new();
        for &group in groups {
            for (op, success) in self.io.stores().freezes(group, self.id, ms) {
                writes.push(self.set(group, op, success));
            }
        }
        // A failure in one group must not cancel the release of the others.
        let mut have_all_succeeded = true;
        for has_succeeded in join_all(writes).await {
            have_all_succeeded &= has_succeeded?;
        }
        Ok(have_all_succeeded)
    }

    async fn set(self, group: GroupId, op: Op, success: Reply) -> Result<bool, BackupError> {
        let reply = self.io.call(Call::write(op).in_group(group), WaitPolicy::default()).await?;
        Ok(reply == success)
    }
}

/// Encodes the views of some groups as [snapshots](snapshot), on threads that may block. Clones share the views.
#[derive(Clone)]
pub(super) struct Snapshots {
    io: Io,
    encoder: Arc<Mutex<Encoder>>,
}

struct Encoder {
    view: View,
    tables: BTreeSet<Table>,
    /// The stream of one group. It keeps some megabytes, so the groups take turns.
    stream: Stream,
    /// The position in `view` of the group that `stream` encodes.
    stream_position: usize,
}

impl Snapshots {
    pub(super) fn new(io: &Io, view: View) -> Self {
        let tables = io.stores().state_tables();
        let encoder = Encoder { view, stream: Stream::new(tables.clone()), tables, stream_position: 0 };
        Self { io: Arc::clone(io), encoder: Arc::new(Mutex::new(encoder)) }
    }

    /// Returns the length of each snapshot. It visits every row, but does not read the queue's records.
    pub(super) async fn measure(&self) -> Result<Vec<u64>, BackupError> {
        self.spawn(|encoder| encoder.measure()).await.map_err(|_| failed(ABORTED))?
    }

    /// Returns the next [`READ_BYTES`] of the snapshot of the group at this position, or its rest.
    pub(super) async fn read(&self, position: usize, offset: u64) -> Result<Bytes, BackupError> {
        self.spawn(move |encoder| encoder.read(position, offset)).await.map_err(|_| failed(ABORTED))?
    }

    fn spawn<T: Send + 'static>(&self, work: impl FnOnce(&mut Encoder) -> T + Send + 'static) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        let encoder = Arc::clone(&self.encoder);
        self.io.spawn_blocking(Box::new(move || {
            let result = work(&mut encoder.lock());
            // The view keeps the data directory locked, so it must not outlive a backup that has completed.
            drop(encoder);
            let _cancelled = sender.send(result);
        }));
        receiver
    }
}

impl Encoder {
    fn measure(&self) -> Result<Vec<u64>, BackupError> {
        self.view.groups.iter().map(|rows| snapshot::length(&**rows, &self.tables).map_err(failed)).collect()
    }

    fn read(&mut self, position: usize, offset: u64) -> Result<Bytes, BackupError> {
        let rows = self.view.groups.get(position).expect("the caller has a view of the group");
        if self.stream_position != position {
            self.stream = Stream::new(self.tables.clone());
            self.stream_position = position;
        }

        let mut bytes = BytesMut::new();
        while bytes.len() < READ_BYTES {
            let next_offset = offset.saturating_add(bytes.len() as u64);
            let piece = self.stream.read(&**rows, next_offset, READ_BYTES - bytes.len()).map_err(failed)?;
            if piece.is_empty() {
                break;
            }
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes.freeze())
    }
}

/// Returns views with all that these groups have committed.
pub(super) async fn current(io: &Io, groups: &[GroupId]) -> Result<View, BackupError> {
    // Unlike a read, a no-op also gives a state to a group that has never had an entry.
    let probes = Vec::from_iter(groups.iter().map(|group| execute(io, calls::probe(group.0))));
    let indexes = try_join_all(probes).await?;
    flushed(io, groups, &indexes).await
}

/// Returns views of these groups, once their flushes have reached these indexes.
pub(super) async fn flushed(io: &Io, groups: &[GroupId], indexes: &[u64]) -> Result<View, BackupError> {
    let deadline = io.now() + FLUSH_TIMEOUT;
    while io.now() < deadline {
        let view = io.view(groups.to_vec()).await?;
        if has_reached(&view, indexes)? {
            return Ok(view);
        }
        // A view never advances, and keeps the state file from reusing space. So none is held during the wait.
        drop(view);
        io.sleep(POLL_INTERVAL).await;
    }
    Err(RequestError::TimedOut.into())
}

pub(super) async fn execute<T>(io: &Io, call: TypedCall<T>) -> Result<T, BackupError> {
    let TypedCall { call, response } = call;
    let reply = io.call(call, WaitPolicy::default()).await?;
    Ok(response(reply))
}

/// Returns the rows in a view of group 0.
pub(super) fn first_group(view: &View) -> &dyn StoreView {
    &**view.groups.first().expect("the view has group 0")
}

/// Returns the placement table in a view of group 0.
pub(super) fn placement(view: &View) -> Result<Arc<Placement>, BackupError> {
    Ok(System::read(first_group(view)).map_err(failed)?.placement)
}

/// Returns the last entry that the rows include, or 0 if they have never been flushed.
pub(super) fn applied_index(rows: &dyn StoreView) -> Result<u64, BackupError> {
    Ok(applied_descriptor(rows).map_err(failed)?.map_or(0, |descriptor| descriptor.position.index.0))
}

pub(super) fn free_bytes(disk: &dyn Disk) -> Option<u64> {
    disk.space().ok().flatten().map(|space| space.free)
}

fn has_reached(view: &View, indexes: &[u64]) -> Result<bool, BackupError> {
    for (rows, index) in view.groups.iter().zip(indexes) {
        if applied_index(&**rows)? < *index {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) const READ_BYTES: usize = 256 << 10;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
const ABORTED: &str = "the thread that reads its rows has ended";
