//! The round of a source, as a pure state machine. It asks for one [`Action`] at a time, and takes its result.
//!
//! A *source* is a SQL database whose transactions record *calls*, which are commands for Triune, in outbox tables. A
//! *round* moves one numbered batch of them. The *cursor* is the number of the last applied batch in Triune's
//! replicated store. The *mark* is the number of the last batch that was deleted from the database. A batch is
//! committed only if the cursor still equals the mark of its page; this is the *guard*.
//!
//! A *wait* is a client's numbered request to be told when all earlier SQL commits are applied. *Invalidations* are the
//! cache deletions among the calls, which run even if their transaction is rejected.
//!
//! ```text
//! read ─┬─ empty, and the mark is unchanged ─▶ end
//!       └─ look ─┬─ new, resumed or promoted ─▶ write "start"
//!                ├─ conflict, twice ─▶ write "stop"
//!                ├─ not established ─▶ knock ─▶ pause ─▶ read
//!                ├─ the mark is behind ─▶ flush ─▶ settle
//!                ├─ knocked ─▶ write an empty batch ─▶ settle
//!                └─ commit ─┬─ applied ─▶ settle
//!                     ▲     └─ refused ─┬─ one transaction ─▶ reject ─▶ settle
//!                     └─── first half ──┘
//! ```
//! A round may be abandoned after any action, whether that took effect or not. The next one starts with what the
//! database and the store say, so nothing here has to survive a crash.
//!
//! A *page* is what one snapshot of the outbox shows. A *view* is what the store knows about that page. To *settle* is
//! to delete a batch's rows from the outbox and advance its mark. A *conflict* is a mark that does not fit the cursor,
//! for example because another cluster owns it or it is ahead. It stops the source until an operator resumes it.
//! `task.rs` performs the actions.
//!
//! A cluster on a copy of another's disks has the same id and the same cursor, and would take transactions away from
//! it. So a reader changes no row until it is *established* (see [`CloneCheck`]). It *knocks* at the database and pauses.
//! An established reader answers with an empty batch, which puts the mark ahead of the copy's cursor and so stops the
//! copy. An original that does not answer within the pause is not protected.

use super::cursor::{Conflict, Cursor};
use super::outbox::{Call, FailedCall, OutboxPosition, Page, Settlement, TxnId, Waiting};
use super::store::{Advance, Batch, Change, Op, Query, Start, Stop, View};
use super::waits::Waits;

/// Reads one source.
#[derive(Debug)]
pub(super) struct Reader {
    /// What an operator should learn. The caller drains it.
    pub(super) notes: Vec<Note>,
    name: String,
    /// The cluster's id and the source's name. The database's mark carries this text, to show who reads it.
    owner: String,
    limits: Limits,
    /// The most transactions in the next batch. A refusal halves it, and a batch doubles it.
    window: usize,
    phase: Phase,
    /// The cursor that the previous look found. It tells a real conflict from a race with another reader.
    previous: Option<View>,
    /// The last mark that was known to equal the cursor.
    settled: Option<OutboxPosition>,
    waits: Waits,
    clone_check: CloneCheck,
    /// The mark at which this round has knocked, once the pause is over.
    knocked: Option<OutboxPosition>,
    /// Whether this round has found the reader established, the source running, and the mark equal to the cursor.
    is_serving: bool,
    /// The number of the last batch whose replies this reader has seen.
    replied_batch: Option<u64>,
    /// The failed calls of that batch, until it is settled. They are not replicated.
    failed: Vec<FailedCall>,
}

/// Whether a process knows that no other cluster with the same id reads the database. It outlives a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloneCheck {
    /// The cursor was at this batch when the process started. A higher one is the work of an established reader of
    /// this cluster.
    Unproven { first_batch: u64 },
    /// The cursor was started or has moved during the life of the process, or a knock has gone unanswered.
    Established,
}

impl CloneCheck {
    /// Returns the standing of a process that has found this cursor with its first linearizable read.
    pub(super) fn at_start(cursor: Option<&Cursor>) -> Self {
        cursor.map_or(Self::Established, |cursor| Self::Unproven { first_batch: cursor.batch })
    }
}

/// The bounds of a batch. Its first transaction may exceed them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) transactions_max: usize,
    /// The most bytes of arguments.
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

/// What the reader needs next.
#[derive(Debug)]
pub(super) enum Action {
    /// Read a page of the outbox, and answer with [`Input::Page`].
    Read { transactions_max: usize, bytes_max: usize },
    /// Query the store, linearizably, and answer with [`Input::View`].
    Look(Query),
    /// Log this alone, and answer with [`Input::Outcome`].
    Write(Op),
    /// Commit the operation and the calls together, and answer with [`Input::Outcome`].
    Commit(Op, Vec<Call>),
    /// Commit the operation with only the invalidations of the calls, and answer with [`Input::Outcome`].
    Reject(Op, Vec<Call>),
    /// Answer with [`Input::Flushed`] when the effects of all earlier commits are readable.
    Flush,
    /// Settle in the outbox, and answer with [`Input::Settled`].
    Settle { from: OutboxPosition, to: OutboxPosition, settlement: Settlement },
    /// Knock at the outbox, and answer with [`Input::Knocked`].
    Knock,
    /// Answer with [`Input::Paused`] when a running reader of another cluster has had the time to answer a knock.
    Pause,
    /// The round is over.
    End(End),
}

/// The result of an [`Action`]. After an error, begin a new round instead.
#[derive(Debug)]
pub(super) enum Input {
    Page(Page),
    View(View),
    Outcome(Outcome),
    Flushed,
    /// Whether the database still had the expected mark, and so was changed.
    Settled(bool),
    Knocked,
    Paused,
}

/// What became of a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The commit took effect, and the effects are readable.
    Applied {
        /// The calls that got an error as their reply: the index of each among the calls, and the error's text.
        errors: Vec<(usize, String)>,
    },
    /// The guard failed, and nothing has changed.
    Overtaken,
    /// The commit can never be accepted, for this reason. Nothing has changed.
    Refused(String),
    /// The commit may succeed later, or its outcome is unknown. The guard makes another attempt safe.
    Failed(String),
}

/// When the next round should begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// At once.
    Again,
    /// At the next poll or wait.
    Idle,
    /// After a pause that grows.
    Failed(String),
    /// Now and then, to notice that it was resumed. The waits that came before this round have failed.
    Stopped(String),
}

/// An event for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Note {
    /// The database had lost the cleanup of these batches, and perhaps commits as well.
    WentBack {
        from: u64,
        to: u64,
    },
    Rejected {
        id: TxnId,
        reason: String,
    },
    CallFailed(FailedCall),
    /// This batch is settled without its replies. If one of its calls has failed, the database does not learn it.
    RepliesUnseen {
        batch: u64,
    },
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Resting,
    Reading,
    Looking(Page),
    Starting,
    Stopping,
    Knocking(OutboxPosition),
    Pausing(OutboxPosition),
    /// The page is cut down to nothing.
    Answering(Page),
    /// The page is cut down to the batch.
    Committing(Page),
    Rejecting {
        page: Page,
        op: Op,
        /// Whether the rejection is logged without the invalidations.
        skips_invalidations: bool,
    },
    Flushing {
        from: OutboxPosition,
        to: OutboxPosition,
        settlement: Settlement,
        note: Option<Note>,
    },
    Settling {
        to: OutboxPosition,
        has_more: bool,
        note: Option<Note>,
    },
}

impl Reader {
    pub(super) fn new(cluster_id: u64, name: &str, limits: Limits, clone_check: CloneCheck) -> Self {
        Self {
            notes: Vec::new(),
            name: name.to_owned(),
            owner: format!("{cluster_id:016x}/{name}"),
            limits,
            window: limits.transactions_max,
            phase: Phase::Resting,
            previous: None,
            settled: None,
            waits: Waits::default(),
            clone_check,
            knocked: None,
            is_serving: false,
            replied_batch: None,
            failed: Vec::new(),
        }
    }

    /// Begins a round, and abandons any other. The waits up to the number `asked` have arrived.
    pub(super) fn begin(&mut self, asked: u64) -> Action {
        self.waits.asked = asked;
        // If the round of a knock has failed, the database may have been unavailable to the original as well.
        self.knocked = None;
        self.is_serving = false;
        self.read()
    }

    /// Takes the result of the last action.
    ///
    /// # Panics
    /// If `input` does not answer it.
    pub(super) fn step(&mut self, input: Input) -> Action {
        match (std::mem::take(&mut self.phase), input) {
            (Phase::Reading, Input::Page(page)) => self.on_page(page),
            (Phase::Looking(page), Input::View(view)) => self.on_view(page, view),
            (Phase::Committing(page), Input::Outcome(outcome)) => self.on_commit(page, outcome),
            (Phase::Rejecting { page, op, skips_invalidations }, Input::Outcome(outcome)) => {
                self.on_reject(page, op, skips_invalidations, outcome)
            }
            (Phase::Starting, Input::Outcome(outcome @ Outcome::Applied { .. })) => {
                self.clone_check = CloneCheck::Passed;
                end(outcome)
            }
            (Phase::Answering(page), Input::Outcome(Outcome::Applied { .. })) => {
                self.settle(&page, Settlement::default())
            }
            (Phase::Starting | Phase::Stopping | Phase::Answering(_), Input::Outcome(outcome)) => end(outcome),
            (Phase::Knocking(position), Input::Knocked) => {
                self.phase = Phase::Pausing(position);
                Action::Pause
            }
            (Phase::Pausing(position), Input::Paused) => {
                self.knocked = Some(position);
                self.read()
            }
            (Phase::Flushing { from, to, settlement, note }, Input::Flushed) => {
                // This round has only cleaned up and applies no batch, so the next one starts at once.
                self.phase = Phase::Settling { to: to.clone(), has_more: true, note };
                Action::Settle { from, to, settlement }
            }
            (Phase::Settling { to, has_more, note }, Input::Settled(true)) => {
                self.settled = Some(to);
                self.failed.clear();
                if let Some(note) = note {
                    self.notes.push(note);
                }
                Action::End(if has_more || self.waits.are_open() { End::Again } else { End::Idle })
            }
            // Another reader was faster, or the database has failed over.
            (Phase::Settling { .. }, Input::Settled(false)) => Action::End(End::Idle),
            (phase, input) => unreachable!("{input:?} does not answer {phase:?}"),
        }
    }

    /// The waits up to this number are over: what was committed before them is applied or rejected.
    pub(super) const fn answered(&self) -> u64 {
        self.waits.answered
    }

    pub(super) const fn clone_check(&self) -> CloneCheck {
        self.clone_check
    }

    /// Whether the last round has shown that the outbox is this reader's to maintain.
    pub(super) const fn is_serving(&self) -> bool {
        self.is_serving
    }

    fn read(&mut self) -> Action {
        self.phase = Phase::Reading;
        Action::Read { transactions_max: self.window, bytes_max: self.limits.bytes_max }
    }

    fn on_page(&mut self, page: Page) -> Action {
        // An idle source costs one query, and nothing in the cluster.
        if page.transactions.is_empty() && !page.is_probed && self.settled.as_ref() == Some(&page.position) {
            self.is_serving = true;
            self.waits.observe(&page);
            return Action::End(End::Idle);
        }
        let ids = page.transactions.iter().map(|waiting| waiting.id).collect();
        let query = Query::View { name: self.name.clone(), position: page.position.clone(), ids };
        self.phase = Phase::Looking(page);
        Action::Look(query)
    }

    fn on_view(&mut self, page: Page, View { cursor, unsettled }: View) -> Action {
        let previous = self.previous.replace(View { cursor: cursor.clone(), ..View::default() });
        let is_unchanged = previous.is_some_and(|previous| previous.cursor == cursor);
        let conflict = Conflict::find(&self.owner, cursor.as_ref(), &page.position);
        let batch = cursor.as_ref().map_or(0, |cursor| cursor.batch);
        let owner = self.owner.clone();

        let change = match (cursor, conflict) {
            (Some(Cursor { stopped: Some(reason), .. }), _) => {
                // A stopped source applies nothing, so later rounds read as little as possible.
                self.window = 1;
                self.settled = None;
                return Action::End(End::Stopped(reason));
            }
            // An operator has resumed the source. If the conflict remains, the cursor adopts the database's mark. If
            // its cause was corrected, such as a wrong URL, nothing is adopted and all guarantees hold.
            (Some(Cursor { is_resumed: true, .. }), conflict) => {
                Change::Start(Start { owner, adopts: conflict.map(|_| page.position) })
            }
            (Some(cursor), Some(Conflict::Restored { .. })) if cursor.may_inherit(&page.position) => {
                Change::Start(Start { owner, adopts: Some(page.position) })
            }
            (None, None) => Change::Start(Start { owner, adopts: None }),
            (Some(cursor), None) => return self.knock_or_serve(page, &cursor, unsettled),
            // Another reader may have moved the cursor since the page was read, which looks like a conflict. The
            // conflict is real only if the cursor was the same before and after the read.
            (_, Some(_)) if !is_unchanged => return Action::End(End::Again),
            (_, Some(conflict)) => Change::Stop(Stop { owner, reason: conflict.to_string() }),
        };
        self.phase = if matches!(change, Change::Start(_)) { Phase::Starting } else { Phase::Stopping };
        self.settled = None;
        Action::Write(self.op(batch, change))
    }

    fn knock_or_serve(&mut self, page: Page, cursor: &Cursor, settlement: Settlement) -> Action {
        if let CloneCheck::Unproven { first_batch } = self.clone_check {
            // A mark that has changed without a conflict may be the original's cleanup of the copy's last batch. That
            // has cleared the knock, so another is needed.
            let is_unanswered = self.knocked.take().is_some_and(|position| position == page.position);
            if cursor.batch <= first_batch && !is_unanswered {
                self.phase = Phase::Knocking(page.position);
                return Action::Knock;
            }
            self.clone_check = CloneCheck::Passed;
        }
        self.settle_or_commit(page, cursor, settlement)
    }

    /// Settles what earlier batches left in the database, or else commits the next batch of the page.
    fn settle_or_commit(&mut self, mut page: Page, cursor: &Cursor, mut settlement: Settlement) -> Action {
        let to = cursor.position();
        if page.position != to || settlement.len() > 0 {
            // Find the mark that the database is known to have had. The cursor's own batch may not be settled yet, but
            // the one before it was: a batch is committed only after its predecessor is settled.
            let known_batch =
                self.settled.take().map_or(0, |position| position.batch).max(cursor.batch.saturating_sub(1));
            // An operator has already accepted an adopted mark, so a low one needs no warning.
            let is_adopted = cursor.has_adopted(&page.position);
            let went_back = page.position.batch < known_batch && !is_adopted;
            let is_unseen = page.position.batch < cursor.batch
                && self.replied_batch != Some(cursor.batch)
                && !settlement.applied.is_empty()
                && !is_adopted;
            let note = if went_back {
                Some(Note::WentBack { from: known_batch, to: page.position.batch })
            } else {
                is_unseen.then_some(Note::RepliesUnseen { batch: cursor.batch })
            };
            settlement.failed.extend(self.failed.iter().filter(|call| settlement.applied.contains(&call.id)).cloned());
            // Waits rely on this: a transaction leaves the outbox only when its effects are readable.
            self.phase = Phase::Flushing { from: page.position, to, settlement, note };
            return Action::Flush;
        }

        self.settled = Some(to);
        self.is_serving = true;
        self.waits.observe(&page);
        // The answer has no calls, so that a full store cannot hinder it.
        if page.is_probed {
            cut(&mut page, 0);
            let rejection = None;
            let action = Action::Write(self.advance(&page, rejection));
            self.phase = Phase::Answering(page);
            return action;
        }
        if page.transactions.is_empty() {
            return Action::End(End::Idle);
        }

        let mut calls = 0;
        let mut count = 0;
        for waiting in &page.transactions {
            calls += waiting.calls.len();
            if calls > self.limits.calls_max {
                break;
            }
            count += 1;
        }
        cut(&mut page, count.max(1));
        self.commit(page)
    }

    fn commit(&mut self, page: Page) -> Action {
        let rejection = None;
        let action = Action::Commit(self.advance(&page, rejection), calls_of(&page));
        self.phase = Phase::Committing(page);
        action
    }

    fn on_commit(&mut self, mut page: Page, outcome: Outcome) -> Action {
        let half = page.transactions.len().div_ceil(2);
        match outcome {
            Outcome::Applied { errors } => {
                self.window = (self.window * 2).min(self.limits.transactions_max);
                self.waits.pass(&page);
                self.replied_batch = Some(page.position.batch.saturating_add(1));
                self.failed = failed_calls(&page, errors);
                self.notes.extend(self.failed.iter().cloned().map(Note::CallFailed));
                let applied = page.transactions.iter().map(|waiting| waiting.id).collect();
                self.settle(&page, Settlement { applied, failed: self.failed.clone(), ..Settlement::default() })
            }
            // The reason may lie in one transaction, or in the size of the batch. Either way, less of it may pass.
            Outcome::Refused(_) if page.transactions.len() > 1 => {
                self.window = half;
                cut(&mut page, half);
                self.commit(page)
            }
            Outcome::Refused(reason) => {
                let op = self.advance(&page, Some(storable(reason)));
                let action = Action::Reject(op.clone(), calls_of(&page));
                self.phase = Phase::Rejecting { page, op, skips_invalidations: false };
                action
            }
            // A smaller batch may fit the space that is left, or finish in time.
            Outcome::Failed(_) => {
                self.window = half;
                end(outcome)
            }
            Outcome::Overtaken => end(outcome),
        }
    }

    fn on_reject(&mut self, page: Page, op: Op, skips_invalidations: bool, outcome: Outcome) -> Action {
        match (outcome, &op.change) {
            (Outcome::Applied { .. }, Some(Change::Advance(Advance { batch, .. }))) => {
                let mut settlement = Settlement::default();
                settlement.add(batch, batch.ids());
                for (id, reason) in &settlement.rejected {
                    self.notes.push(Note::Rejected { id: *id, reason: reason.clone() });
                }
                self.settle(&page, settlement)
            }
            // Not even the invalidations are possible. They must not block all later transactions.
            (Outcome::Refused(_), _) if !skips_invalidations => {
                self.phase = Phase::Rejecting { page, op: op.clone(), skips_invalidations: true };
                Action::Write(op)
            }
            (outcome, _) => end(outcome),
        }
    }

    /// Cleans up after this reader's own batch.
    fn settle(&mut self, page: &Page, settlement: Settlement) -> Action {
        let to = OutboxPosition { batch: page.position.batch.saturating_add(1), ..page.position.clone() };
        self.phase = Phase::Settling { to: to.clone(), has_more: page.more_until.is_some(), note: None };
        Action::Settle { from: page.position.clone(), to, settlement }
    }

    /// Returns the operation that moves the cursor past the page's transactions. With `rejection`, they count as
    /// rejected.
    fn advance(&self, page: &Page, rejection: Option<String>) -> Op {
        let batch = Batch::new(page.transactions.iter().map(|waiting| waiting.id), rejection);
        self.op(page.position.batch, Change::Advance(Advance { batch, kept_max: self.limits.kept_max }))
    }

    fn op(&self, batch: u64, change: Change) -> Op {
        Op { name: self.name.clone(), batch, change: Some(change) }
    }
}

fn end(outcome: Outcome) -> Action {
    Action::End(match outcome {
        Outcome::Applied { .. } => End::Again,
        Outcome::Overtaken => End::Idle,
        Outcome::Refused(reason) | Outcome::Failed(reason) => End::Failed(reason),
    })
}

/// Keeps the first `count` transactions. `more_until` still names the highest `seq` of the whole snapshot.
fn cut(page: &mut Page, count: usize) {
    let dropped = page.transactions.drain(count..).next_back();
    page.more_until = page.more_until.or(dropped.map(|last| last.seq));
}

fn calls_of(page: &Page) -> Vec<Call> {
    page.transactions.iter().flat_map(|Waiting { calls, .. }| calls).cloned().collect()
}

/// Finds the calls of `page` that `errors` names by their indexes.
fn failed_calls(page: &Page, errors: Vec<(usize, String)>) -> Vec<FailedCall> {
    if errors.is_empty() {
        return Vec::new();
    }
    let rows = page.transactions.iter().flat_map(|waiting| waiting.calls.iter().map(|call| (waiting.id, call.number)));
    let rows = Vec::from_iter(rows);
    let mut failed = Vec::from_iter(errors.into_iter().filter_map(|(index, reason)| {
        rows.get(index).map(|&(id, number)| FailedCall { id, number, reason: storable(reason) })
    }));
    // The database keeps one reason for a row, which can stand for several calls.
    failed.dedup_by_key(|call| (call.id, call.number));
    failed
}

/// Makes a reason fit for the log of group 0 and for the table of rejections.
fn storable(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    // A reason may quote a key, and SQL text cannot hold this character.
    reason.replace('\0', "?")
}

/// A reason is replicated, and may quote a long key.
const REASON_BYTES_MAX: usize = 512;
