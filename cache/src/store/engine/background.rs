//! Work that runs beside the log: long reads, and freeing what was deleted.
//!
//! ```text
//! long read ─▶ waiting ─ take_rows ─▶ covered ─ the rows are durable ─▶ job on a view of them ─▶ answer
//! deletion ──▶ garbage ─ job ─▶ dead rows ─ a slice in each flush ─▶ gone
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

use triune_member::api::Refusal;
use triune_member::store::{Context, Ticket};
use triune_storage::{OrderedStore, StoreBatch};

use super::job::Task;
use super::long_read::{LongRead, Reading};
use super::{CacheReply, CacheStore, Job, TABLE};
use crate::Replies;
use crate::model::keyspace::DeadRows;
use crate::store::durable::{Checkpoint, Durable};

#[derive(Debug)]
pub(super) struct Background {
    pub(super) rows: Arc<dyn OrderedStore>,
    /// Bounded by the number of connections.
    waiting: Vec<LongRead>,
    /// The reads whose entries are in the flush in flight.
    covered: Option<(Checkpoint, Vec<LongRead>)>,
    /// The number of reads that jobs are running.
    running: usize,
    dead_rows: DeadRows,
    is_freeing: bool,
}

impl Background {
    pub(super) fn new(rows: Arc<dyn OrderedStore>) -> Self {
        let dead_rows = DeadRows::default();
        Self { rows, waiting: Vec::new(), covered: None, running: 0, dead_rows, is_freeing: false }
    }

    pub(super) fn add_read(&mut self, cx: &mut Context<CacheStore>, read: LongRead) {
        self.waiting.push(read);
        cx.request_flush(true);
    }

    pub(super) fn cancel(&mut self, tickets: &BTreeSet<Ticket>) {
        self.waiting.retain(|read| !tickets.contains(&read.ticket));
    }

    pub(super) fn turn(&mut self, cx: &mut Context<CacheStore>, durable: &mut Durable) {
        if durable.has_many_rows() {
            cx.request_flush(true);
        }
        if !self.is_freeing
            && let Some(garbage) = durable.take_garbage()
        {
            self.is_freeing = true;
            Job(Task::Free(garbage)).offload(cx);
        }
    }

    pub(super) fn on_freed(&mut self, cx: &mut Context<CacheStore>, rows: DeadRows) {
        self.is_freeing = false;
        self.dead_rows.append(rows);
        cx.request_flush(false);
    }

    pub(super) fn on_read(&mut self, cx: &mut Context<CacheStore>, ticket: Ticket, replies: Option<Replies>) {
        self.running -= 1;
        cx.answer(ticket, replies.map(CacheReply::Replies).ok_or(Refusal::Busy));
        self.request_flush(cx);
    }

    /// Follows the replica's own rows.
    pub(super) fn take_rows(&mut self, durable: &Durable, batch: &mut StoreBatch) {
        batch.ops.extend(durable.take_dead_rows(&mut self.dead_rows).map(|key| (TABLE, key.into(), None)));
        if let count @ 1.. = self.startable() {
            self.covered = Some((durable.checkpoint(), self.waiting.drain(..count).collect()));
        }
    }

    pub(super) fn rows_done(&mut self, cx: &mut Context<CacheStore>, are_durable: bool) {
        if let Some((checkpoint, reads)) = self.covered.take() {
            for read in reads {
                match are_durable.then(|| self.rows.view()) {
                    Some(Ok(view)) => {
                        self.running += 1;
                        let reading = Reading { view, checkpoint: checkpoint.clone(), read };
                        Job(Task::Read(reading)).offload(cx);
                    }
                    Some(Err(_)) => cx.answer(read.ticket, Err(Refusal::Busy)),
                    None => cx.answer(read.ticket, Err(Refusal::NoSpace)),
                }
            }
        }
        self.request_flush(cx);
    }

    /// The flush in flight is void. Dead rows stay dead in the new state, which is a later one.
    pub(super) fn install(&mut self, rows: Arc<dyn OrderedStore>) {
        self.rows = rows;
        self.waiting.extend(self.covered.take().into_iter().flat_map(|(_, reads)| reads));
    }

    fn startable(&self) -> usize {
        self.waiting.len().min(READS_MAX - self.running)
    }

    fn request_flush(&self, cx: &mut Context<CacheStore>) {
        if self.startable() > 0 || !self.dead_rows.is_empty() {
            cx.request_flush(self.startable() > 0);
        }
    }
}

/// Each takes a thread and a copy of its keys. With only one, a very long read would stop all others.
const READS_MAX: usize = 4;
