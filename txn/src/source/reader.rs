//! One round of a source: moves a batch of transactions from the outbox into Triune.
//!
//! ```text
//! read ─┬─ empty, and the position is unchanged ─▶ end
//!       └─ view ─┬─ new, resumed or promoted ─▶ write "start"
//!                ├─ conflict, twice ─▶ write "stop"
//!                ├─ resumed, to skip missing calls ─▶ skip
//!                ├─ may be a clone ─▶ probe ─▶ read
//!                ├─ the position is behind ─▶ flush ─▶ settle
//!                ├─ calls are missing ─▶ write "stop"
//!                ├─ probed ─▶ write an empty batch ─▶ settle
//!                └─ commit ─┬─ applied ─▶ settle
//!                     ▲     └─ rejected ┬─ one transaction ─▶ reject ─▶ settle
//!                     └─── first half ──┘
//! ```
//! A round may fail or be dropped at any `await`, whether that call took effect or not. The next one starts from the
//! state of the database and the store, so nothing here has to survive a crash.

use async_trait::async_trait;

use super::cursor::{Conflict, Cursor, CursorState};
use super::outbox::{Call, OutboxPosition, Page, PendingTxn, Settlement, TxnId};
use super::store::{Advance, Batch, Change, Op, Start, Stop, View};
use super::waits::Waits;

/// Reads one source.
#[derive(Debug)]
pub(super) struct Reader {
    name: String,
    /// The cluster's id and the source's name. The outbox position carries this text, to show who reads it.
    owner: String,
    limits: Limits,
    /// The maximum number of transactions in the next batch. A rejection halves it, and a batch doubles it.
    window: usize,
    /// The cursor that the previous view showed. It distinguishes a real conflict from a race with another reader.
    previous: Option<View>,
    /// The last position that was known to equal the cursor.
    settled: Option<OutboxPosition>,
    waits: Waits,
    clone_check: CloneCheck,
    /// Whether this round has passed the clone check, and found the source running and the outbox at the cursor.
    is_serving: bool,
}

/// Whether a process knows that no other cluster with the same id reads the database. It outlives a reader.
///
/// A cluster on a copy of another's disks has the same id and cursor, and would take transactions away from it. So a
/// reader changes no row until it has passed this check. It writes a probe to the database, and waits. A running
/// original responds with an empty batch, which puts the outbox ahead of the clone's cursor and so stops the clone. An
/// original that does not respond in time is not protected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloneCheck {
    /// The cursor was at this batch when the process started. A higher one is the work of a reader of this cluster
    /// that has passed the check.
    Unproven { first_batch: u64 },
    /// The cursor was started or has moved during the life of the process, or a probe has gone unanswered.
    Passed,
}

impl CloneCheck {
    /// Returns the state of a process that has found this cursor with its first linearizable read.
    pub(super) fn at_start(cursor: Option<&Cursor>) -> Self {
        cursor.map_or(Self::Passed, |cursor| Self::Unproven { first_batch: cursor.batch })
    }

    const fn needs_probe(self, cursor: &Cursor) -> bool {
        matches!(self, Self::Unproven { first_batch } if cursor.batch <= first_batch)
    }
}

/// The bounds of a batch. Its first transaction may exceed them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) transactions_max: usize,
    /// The maximum number of bytes of arguments.
    pub(super) bytes_max: usize,
    pub(super) calls_max: usize,
    /// The ids to keep, of all batches together.
    pub(super) kept_max: u64,
}

impl Limits {
    /// With their framing, this many calls and bytes fit the default size of a request, which is 1.5 MiB.
    pub(super) const DEFAULT: Self =
        Self { transactions_max: 1_000, bytes_max: 1 << 20, calls_max: 4_000, kept_max: 100_000 };
}

/// The I/O of a round. The server and the simulator each implement it. An error ends the round.
#[async_trait]
pub(super) trait ReaderIo {
    /// Reads a page of the outbox.
    async fn read(&mut self, transactions_max: usize, bytes_max: usize) -> Result<Page, String>;

    /// Reads, linearizably, what the store knows about a page with this position and these transactions.
    async fn view(&mut self, position: OutboxPosition, ids: Vec<TxnId>) -> Result<View, String>;

    /// Commits the operation alone.
    async fn write(&mut self, op: Op) -> Outcome;

    /// Commits the operation and the calls atomically.
    async fn commit(&mut self, op: Op, calls: Vec<Call>) -> Outcome;

    /// Commits the operation with only the cache invalidations among the calls.
    async fn reject(&mut self, op: Op, calls: Vec<Call>) -> Outcome;

    /// Waits until the effects of all earlier commits are readable.
    async fn flush(&mut self) -> Result<(), String>;

    /// Removes finished transactions from the outbox and moves it to `to`. Returns false if it is no longer at `from`.
    async fn settle(
        &mut self,
        from: &OutboxPosition,
        to: &OutboxPosition,
        settlement: &Settlement,
    ) -> Result<bool, String>;

    /// Gives up the missing calls that come next, if the outbox is still at `at`.
    async fn skip_missing(&mut self, at: &OutboxPosition) -> Result<(), String>;

    /// Writes a clone probe, and waits long enough for a running reader of another cluster to answer it.
    async fn probe(&mut self) -> Result<(), String>;

    /// Completes the waits up to this number: what was committed before them is applied or rejected.
    fn complete_waits(&mut self, completed: u64);

    fn log(&mut self, note: LogEvent);
}

/// The outcome of a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The commit took effect, and the effects are readable.
    Applied,
    /// The guard failed, and nothing has changed.
    Overtaken,
    /// The commit can never be accepted, for this reason. Nothing has changed.
    Rejected(String),
    /// The commit may succeed later, or its outcome is unknown. The guard makes another attempt safe.
    Failed(String),
}

/// When the next round should begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// Immediately.
    Again,
    /// At the next poll or wait.
    Idle,
    /// After a backoff.
    Failed(String),
    /// Periodically, to notice that it was resumed. The waits that came before this round have failed.
    Stopped(String),
}

/// An event for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LogEvent {
    /// The database had lost the cleanup of these batches, and perhaps commits as well.
    RolledBack {
        from: u64,
        to: u64,
    },
    Rejected {
        id: TxnId,
        reason: String,
    },
}

/// What follows from comparing the cursor with the outbox position.
enum Verdict {
    /// They agree, and the source is running.
    Serve(Cursor),
    Start(Op),
    Stop(Op),
    /// An operator has given up the calls that are missing.
    Skip,
    End(End),
}

impl Reader {
    pub(super) fn new(cluster_id: u64, name: &str, limits: Limits, clone_check: CloneCheck) -> Self {
        Self {
            name: name.to_owned(),
            owner: format!("{cluster_id:016x}/{name}"),
            limits,
            window: limits.transactions_max,
            previous: None,
            settled: None,
            waits: Waits::default(),
            clone_check,
            is_serving: false,
        }
    }

    /// Runs one round. The waits up to the number `requested` have arrived.
    pub(super) async fn round(&mut self, io: &mut impl ReaderIo, requested: u64) -> Result<End, String> {
        self.waits.requested = requested;
        self.is_serving = false;
        // A probe counts only in its own round. If that fails, the original may have lost the database as well.
        let mut probed_at = None;
        loop {
            let page = io.read(self.window, self.limits.bytes_max).await?;
            // An idle source costs one query, and nothing in the cluster.
            if page.transactions.is_empty() && !page.is_probed && self.settled.as_ref() == Some(&page.position) {
                return self.serve(io, page).await;
            }

            let View { cursor, unsettled } = io.view(page.position.clone(), ids_of(&page)).await?;
            let cursor = match self.compare(cursor, &page) {
                Verdict::Serve(cursor) => cursor,
                Verdict::Start(op) => return Ok(self.start(io, op).await),
                Verdict::Stop(op) => return Ok(end(io.write(op).await)),
                Verdict::Skip => return io.skip_missing(&page.position).await.map(|()| End::Again),
                Verdict::End(end) => return Ok(end),
            };

            // A position that has changed since the probe, without a conflict, may be the original's cleanup of the
            // clone's last batch. That has cleared the probe, so another is needed.
            if self.clone_check.needs_probe(&cursor) && probed_at.as_ref() != Some(&page.position) {
                io.probe().await?;
                probed_at = Some(page.position);
                continue;
            }
            self.clone_check = CloneCheck::Passed;

            if page.position != cursor.position() || unsettled.len() > 0 {
                return self.catch_up(io, page, &cursor, unsettled).await;
            }
            self.settled = Some(cursor.position());
            return self.serve(io, page).await;
        }
    }

    pub(super) const fn clone_check(&self) -> CloneCheck {
        self.clone_check
    }

    /// Whether the last round has shown that the outbox is this reader's to maintain.
    pub(super) const fn is_serving(&self) -> bool {
        self.is_serving
    }

    fn compare(&mut self, cursor: Option<Cursor>, page: &Page) -> Verdict {
        let position = &page.position;
        let previous = self.previous.replace(View { cursor: cursor.clone(), ..View::default() });
        let is_unchanged = previous.is_some_and(|previous| previous.cursor == cursor);
        let conflict = Conflict::find(&self.owner, cursor.as_ref(), position);
        let batch = cursor.as_ref().map_or(0, |cursor| cursor.batch);
        let owner = self.owner.clone();

        let verdict = match (cursor, conflict) {
            (Some(Cursor { state: CursorState::Stopped { reason }, .. }), _) => {
                // A stopped source applies nothing, so later rounds read as little as possible.
                self.window = 1;
                Verdict::End(End::Stopped(reason))
            }
            // With a conflict, the skip is about the history. With a lower position, the calls may have been applied.
            (Some(cursor @ Cursor { state: CursorState::Resumed { skips: true }, .. }), None)
                if page.missing.is_some() && *position == cursor.position() =>
            {
                Verdict::Skip
            }
            // If the conflict remains, the cursor adopts the outbox position. If its cause was corrected, such as a
            // wrong URL, nothing is adopted and all guarantees hold.
            (Some(Cursor { state: CursorState::Resumed { .. }, .. }), conflict) => {
                let adopts = conflict.map(|_| position.clone());
                Verdict::Start(self.op(batch, Change::Start(Start { owner, adopts })))
            }
            (Some(cursor), Some(Conflict::Restored { .. })) if cursor.may_inherit(position) => {
                Verdict::Start(self.op(batch, Change::Start(Start { owner, adopts: Some(position.clone()) })))
            }
            (None, None) => Verdict::Start(self.op(batch, Change::Start(Start { owner, adopts: None }))),
            (Some(cursor), None) => return Verdict::Serve(cursor),
            // Another reader may have moved the cursor since the page was read, which looks like a conflict. The
            // conflict is real only if the cursor was the same before and after the read.
            (_, Some(_)) if !is_unchanged => return Verdict::End(End::Again),
            (_, Some(conflict)) => {
                Verdict::Stop(self.op(batch, Change::Stop(Stop { owner, reason: conflict.to_string() })))
            }
        };
        self.settled = None;
        verdict
    }

    async fn start(&mut self, io: &mut impl ReaderIo, op: Op) -> End {
        let outcome = io.write(op).await;
        if outcome == Outcome::Applied {
            self.clone_check = CloneCheck::Passed;
        }
        end(outcome)
    }

    /// Settles what earlier batches left in the outbox.
    async fn catch_up(
        &mut self,
        io: &mut impl ReaderIo,
        page: Page,
        cursor: &Cursor,
        settlement: Settlement,
    ) -> Result<End, String> {
        // Find the position that the outbox is known to have had. The cursor's own batch may not be settled yet, but
        // the one before it was: a batch is committed only after its predecessor is settled.
        let known_batch = self.settled.take().map_or(0, |settled| settled.batch).max(cursor.batch.saturating_sub(1));

        // Waits rely on this: a transaction leaves the outbox only when its effects are readable.
        io.flush().await?;
        let from = &page.position;
        if !self.settle(io, from, cursor.position(), &settlement).await? {
            return Ok(End::Idle);
        }

        // An operator has already accepted an adopted position, so a low one needs no warning.
        if from.batch < known_batch && !cursor.has_adopted(from) {
            io.log(LogEvent::RolledBack { from: known_batch, to: from.batch });
        }
        Ok(End::Again)
    }

    /// Handles a page whose position equals the cursor.
    async fn serve(&mut self, io: &mut impl ReaderIo, mut page: Page) -> Result<End, String> {
        if let Some(missing) = &page.missing {
            return Ok(self.stop_at_missing(io, &page.position, missing).await);
        }
        self.is_serving = true;
        self.waits.observe(&page);
        io.complete_waits(self.waits.completed);

        if page.is_probed {
            // The response has no calls, so that a full store cannot block it.
            cut(&mut page, 0);
            return match io.write(self.advance(&page, Batch::default())).await {
                Outcome::Applied => self.settle_batch(io, &page, Settlement::default()).await,
                outcome => Ok(end(outcome)),
            };
        }
        if page.transactions.is_empty() {
            return Ok(End::Idle);
        }
        limit_calls(&mut page, self.limits.calls_max);
        self.commit(io, page).await
    }

    /// Later transactions must not overtake the missing one, which a restore may still bring.
    async fn stop_at_missing(&mut self, io: &mut impl ReaderIo, position: &OutboxPosition, missing: &str) -> End {
        let reason = format!(
            "{missing}; the table was emptied or only partly restored. Restore the rows of the waiting transactions, or give them up \
             with --skip, which triune.rejected records"
        );
        // The next round must look at the cursor, even if the page is empty by then.
        self.settled = None;
        let stop = Stop { owner: self.owner.clone(), reason: storable(reason) };
        end(io.write(self.op(position.batch, Change::Stop(stop))).await)
    }

    /// Commits the page as the next batch, or the first part of it that the stores accept.
    async fn commit(&mut self, io: &mut impl ReaderIo, mut page: Page) -> Result<End, String> {
        loop {
            let half = page.transactions.len().div_ceil(2);
            let op = self.advance(&page, Batch::applied(&ids_of(&page)));
            match io.commit(op, calls_of(&page)).await {
                Outcome::Applied => break,
                // The cause may be one transaction, or the size of the batch. Either way, less of it may pass.
                Outcome::Rejected(_) if page.transactions.len() > 1 => {
                    self.window = half;
                    cut(&mut page, half);
                }
                Outcome::Rejected(reason) => return self.reject(io, &page, storable(reason)).await,
                // A smaller batch may fit the space that is left, or finish in time.
                Outcome::Failed(reason) => {
                    self.window = half;
                    return Err(reason);
                }
                Outcome::Overtaken => return Ok(End::Idle),
            }
        }

        self.window = (self.window * 2).min(self.limits.transactions_max);
        self.waits.pass(&page);
        io.complete_waits(self.waits.completed);

        let settlement = Settlement { applied: ids_of(&page), ..Settlement::default() };
        self.settle_batch(io, &page, settlement).await
    }

    /// Moves the cursor past the page's only transaction, and applies only its cache invalidations.
    async fn reject(&mut self, io: &mut impl ReaderIo, page: &Page, reason: String) -> Result<End, String> {
        let batch = Batch::rejected(&ids_of(page), reason);
        let mut settlement = Settlement::default();
        settlement.add(&batch, batch.ids());

        let op = self.advance(page, batch);
        let outcome = match io.reject(op.clone(), calls_of(page)).await {
            // Not even the invalidations are possible. They must not block all later transactions.
            Outcome::Rejected(_) => io.write(op).await,
            outcome => outcome,
        };
        if outcome != Outcome::Applied {
            return Ok(end(outcome));
        }
        for (id, reason) in &settlement.rejected {
            io.log(LogEvent::Rejected { id: *id, reason: reason.clone() });
        }
        self.settle_batch(io, page, settlement).await
    }

    /// Cleans up after this reader's own batch.
    async fn settle_batch(
        &mut self,
        io: &mut impl ReaderIo,
        page: &Page,
        settlement: Settlement,
    ) -> Result<End, String> {
        let to = OutboxPosition { batch: page.position.batch.saturating_add(1), ..page.position.clone() };
        let is_settled = self.settle(io, &page.position, to, &settlement).await?;
        let has_more = page.more_until.is_some() || self.waits.are_open();
        Ok(if is_settled && has_more { End::Again } else { End::Idle })
    }

    /// Moves the outbox to `to`. Returns false if another reader was faster, or if the database has failed over.
    async fn settle(
        &mut self,
        io: &mut impl ReaderIo,
        from: &OutboxPosition,
        to: OutboxPosition,
        settlement: &Settlement,
    ) -> Result<bool, String> {
        let is_settled = io.settle(from, &to, settlement).await?;
        if is_settled {
            self.settled = Some(to);
        }
        Ok(is_settled)
    }

    /// Returns the operation that adds `batch`, if the cursor is still at the page's position.
    fn advance(&self, page: &Page, batch: Batch) -> Op {
        self.op(page.position.batch, Change::Advance(Advance { batch, kept_max: self.limits.kept_max }))
    }

    fn op(&self, batch: u64, change: Change) -> Op {
        Op { name: self.name.clone(), batch, change: Some(change) }
    }
}

fn end(outcome: Outcome) -> End {
    match outcome {
        Outcome::Applied => End::Again,
        Outcome::Overtaken => End::Idle,
        Outcome::Rejected(reason) | Outcome::Failed(reason) => End::Failed(reason),
    }
}

/// Truncates the page to the first transactions that have at most `calls_max` calls in total, and at least one.
fn limit_calls(page: &mut Page, calls_max: usize) {
    let mut calls = 0;
    let mut count = 0;
    for waiting in &page.transactions {
        calls += waiting.calls.len();
        if calls > calls_max {
            break;
        }
        count += 1;
    }
    cut(page, count.max(1));
}

/// Keeps the first `count` transactions. `more_until` still names the highest `seq` of the whole snapshot.
fn cut(page: &mut Page, count: usize) {
    let dropped = page.transactions.drain(count..).next_back();
    page.more_until = page.more_until.or(dropped.map(|last| last.seq));
}

fn ids_of(page: &Page) -> Vec<TxnId> {
    page.transactions.iter().map(|waiting| waiting.id).collect()
}

fn calls_of(page: &Page) -> Vec<Call> {
    page.transactions.iter().flat_map(|PendingTxn { calls, .. }| calls).cloned().collect()
}

/// Sanitizes a reason for the log of group 0 and for the dead-letter table.
fn storable(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    // A reason may quote a key, and SQL text cannot hold this character.
    reason.replace('\0', "?")
}

/// A reason is replicated, and may quote a long key.
const REASON_BYTES_MAX: usize = 512;
