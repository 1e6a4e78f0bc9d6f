//! Background work that runs concurrently with the log: long reads, and freeing deleted values.
//!
//! ```text
//! long read ─▶ waiting ─ take_rows ─▶ covered ─ the rows are durable ─▶ job on a view of them ─▶ reply
//! deletion ──▶ garbage ─ job ─▶ dead rows ─ a slice in each flush ─▶ gone
//! ```
//! A long read runs on another thread, on the saved rows. It must see all entries up to its own, so it waits for the
//! next flush. Dead rows belong to deleted values: loading ignores them, so deleting them can take many flushes.
//! `CacheStore` calls this file from the hooks of the same names.

use std::collections::BTreeSet;
use std::sync::Arc;

use triune_member::api::RequestError;
use triune_member::store::{Context, FlushOutcome, FlushPriority, Ticket};
use triune_storage::{OrderedStore, StoreBatch};

use super::long_read::{LongRead, Reading};
use super::{CacheReply, CacheStore, Job, TABLE};
use crate::Replies;
use crate::model::keyspace::DeadRows;
use crate::store::durable::{Checkpoint, Durable};

#[derive(Debug)]
pub(super) struct Background {
    /// The member's state file.
    pub(super) rows: Arc<dyn OrderedStore>,
    /// The long reads that wait for a flush. Bounded by the number of connections.
    waiting: Vec<LongRead>,
    /// The reads whose entries are in the flush in flight.
    covered: Option<(Checkpoint, Vec<LongRead>)>,
    /// The number of reads that jobs are running.
    running: usize,
    dead_rows: DeadRows,
    /// Whether a job is freeing garbage. Only one does at a time.
    is_freeing: bool,
    /// Whether a flush that is not durable yet deletes dead rows.
    is_deleting: bool,
}

impl Background {
    pub(super) fn new(rows: Arc<dyn OrderedStore>) -> Self {
        let dead_rows = DeadRows::default();
        Self { rows, waiting: Vec::new(), covered: None, running: 0, dead_rows, is_freeing: false, is_deleting: false }
    }

    /// Whether the state file still has rows of large deleted values, which later flushes remove.
    pub(super) fn is_removing_rows(&self) -> bool {
        self.is_freeing || self.is_deleting || !self.dead_rows.is_empty()
    }

    pub(super) fn add_read(&mut self, cx: &mut Context<CacheStore>, read: LongRead) {
        self.waiting.push(read);
        cx.request_flush(FlushPriority::Urgent);
    }

    pub(super) fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.waiting.retain(|read| !tickets.contains(&read.ticket));
    }

    pub(super) fn turn(&mut self, cx: &mut Context<CacheStore>, durable: &mut Durable) {
        if durable.has_many_rows() {
            cx.request_flush(FlushPriority::Urgent);
        }
        if !self.is_freeing
            && let Some(garbage) = durable.take_garbage()
        {
            self.is_freeing = true;
            Job::Free(garbage).offload(cx);
        }
    }

    pub(super) fn on_freed(&mut self, cx: &mut Context<CacheStore>, rows: DeadRows) {
        self.is_freeing = false;
        self.dead_rows.append(rows);
        cx.request_flush(FlushPriority::Background);
    }

    /// Completes a long read. Without replies it has failed, and its client may retry it.
    pub(super) fn on_read(&mut self, cx: &mut Context<CacheStore>, ticket: Ticket, replies: Option<Replies>) {
        self.running -= 1;
        cx.reply(ticket, replies.map(CacheReply::Replies).ok_or(RequestError::Busy));
        self.request_flush(cx);
    }

    /// Adds a slice of the dead rows to a flush, and chooses the reads that will run on it. Call it after the replica
    /// has added its own rows.
    pub(super) fn take_rows(&mut self, durable: &Durable, batch: &mut StoreBatch) {
        self.is_deleting |= !self.dead_rows.is_empty();
        batch.ops.extend(durable.take_dead_rows(&mut self.dead_rows).map(|key| (TABLE, key.into(), None)));
        if let count @ 1.. = self.startable() {
            self.covered = Some((durable.checkpoint(), self.waiting.drain(..count).collect()));
        }
    }

    /// Starts the reads that have waited for this flush, or rejects them if it has failed.
    pub(super) fn rows_done(&mut self, cx: &mut Context<CacheStore>, outcome: FlushOutcome) {
        self.is_deleting &= outcome == FlushOutcome::DiskFull;
        if let Some((checkpoint, reads)) = self.covered.take() {
            for read in reads {
                if outcome == FlushOutcome::DiskFull {
                    cx.reply(read.ticket, Err(RequestError::NoSpace));
                } else if let Ok(view) = self.rows.view() {
                    self.running += 1;
                    Job::Read(Reading { view, checkpoint: checkpoint.clone(), read }).offload(cx);
                } else {
                    cx.reply(read.ticket, Err(RequestError::Busy));
                }
            }
        }
        self.request_flush(cx);
    }

    /// Switches to the rows of a snapshot. The flush in flight is discarded, so its reads wait again. Dead rows stay
    /// dead in the new state, which is a later one.
    pub(super) fn install(&mut self, rows: Arc<dyn OrderedStore>) {
        self.rows = rows;
        self.is_deleting = false;
        if let Some((_, reads)) = self.covered.take() {
            self.waiting.extend(reads);
        }
    }

    /// The number of waiting reads that could get a job now.
    fn startable(&self) -> usize {
        self.waiting.len().min(READS_MAX - self.running)
    }

    /// Requests another flush if work waits for one. It is urgent only for reads.
    fn request_flush(&self, cx: &mut Context<CacheStore>) {
        if self.startable() > 0 {
            cx.request_flush(FlushPriority::Urgent);
        } else if !self.dead_rows.is_empty() {
            cx.request_flush(FlushPriority::Background);
        }
    }
}

/// The maximum number of concurrent long reads. Each takes a thread and a copy of its keys. With only one, a very long
/// read would block all others.
const READS_MAX: usize = 4;
