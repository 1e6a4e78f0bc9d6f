//! Runs the rounds of one source while this member leads group 0: provides the reader's I/O, and paces it.
//! `Sources` starts the task, and drops it when the leadership ends.
//!
//! The cache must not stay stale while transactions wait, so the task applies their invalidations early. It does so
//! for all of them while the sink blocks a round, and for the small ones while the rounds are behind, as after a bulk
//! update. They are applied again in commit order. Between rounds it also expires the database's history.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use triune_member::{MemberClient, Topology};

use super::client::StoreClient;
use super::outbox::{Call, Error, Outbox, OutboxPosition, Page, Retention, Settlement, TxnId, TxnSize};
use super::reader::{CloneCheck, End, Limits, LogEvent, Outcome, Reader, ReaderIo};
use super::store::{Op, Part, View};
use crate::global::Transaction;

/// The stores that the calls of sources go to.
#[async_trait]
pub trait Sink: Send + Sync {
    /// Checks the setup of an idle source, so that a configuration error is reported before its first transaction. It
    /// must be cheap.
    ///
    /// # Errors
    /// Why every commit of this source would fail now.
    async fn check(&self, source: &str) -> Result<(), String>;

    /// Adds `calls` to the success branch of `transaction`, and commits it with the permissions of the source's user.
    async fn commit(&self, source: &str, transaction: Transaction, calls: Vec<Call>) -> Outcome;

    /// Returns the deletions that must happen although `calls` are rejected or late, so that no cache stays stale.
    fn invalidations(&self, source: &str, calls: &[Call]) -> Vec<Call>;

    /// Returns when the effects of all commits so far are readable, whichever member made them.
    ///
    /// # Errors
    /// Why that cannot be confirmed now.
    async fn flush(&self) -> Result<(), String>;
}

/// What the task of a source shares with its waiters.
#[derive(Debug, Default)]
pub(super) struct Signals {
    /// The number of the last wait.
    pub(super) requested: watch::Sender<u64>,
    pub(super) progress: watch::Sender<Progress>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The waits up to this number have succeeded.
    pub(super) completed: u64,
    /// The other waits up to this number have found the source stopped, for this reason.
    pub(super) stopped: Option<(u64, String)>,
    /// Why the last round failed.
    pub(super) failure: Option<String>,
}

/// Reads one source during one term of this member's leadership.
pub(super) struct Task<'a> {
    name: &'a str,
    signals: &'a Signals,
    outbox: Box<dyn Outbox>,
    store: StoreClient,
    sink: &'a dyn Sink,
    bookmarks: Bookmarks,
    /// Whether the sink has failed in the current round.
    has_sink_failed: bool,
}

/// Where the early invalidations continue. `None` starts with the first pending transaction.
#[derive(Default)]
struct Bookmarks {
    small: Option<String>,
    bulk: Option<String>,
    /// Whether a batch was applied since they started. It may have set a key that they had already deleted.
    is_overtaken: bool,
}

/// The database's maintenance, which is due about once a second, and after each round while it has more to do.
struct Maintenance {
    due: Instant,
    has_more: bool,
    /// The last error, so that it is logged once.
    failure: Option<Error>,
}

impl<'a> Task<'a> {
    pub(super) fn new(
        name: &'a str,
        signals: &'a Signals,
        outbox: Box<dyn Outbox>,
        store: StoreClient,
        sink: &'a dyn Sink,
    ) -> Self {
        Self { name, signals, outbox, store, sink, bookmarks: Bookmarks::default(), has_sink_failed: false }
    }

    /// Runs until it is dropped. It keeps `clone_check` up to date, for the next term.
    pub(super) async fn run(
        mut self,
        member_client: &Arc<MemberClient>,
        clone_check: &mut CloneCheck,
        retention: Retention,
    ) {
        let cluster_id = member_client.topology().borrow().cluster_id;
        let mut reader = Reader::new(cluster_id, self.name, Limits::DEFAULT, *clone_check);
        let mut waits = self.signals.requested.subscribe();
        let mut maintenance = Maintenance { due: Instant::now(), has_more: false, failure: None };
        // Every invalidation that committed before this has been applied, or belongs to a bulk update.
        let mut invalidated_at = Instant::now();
        let mut pause = POLL_INTERVAL;
        let mut last = End::Idle;
        loop {
            let began = Instant::now();
            let requested = *waits.borrow_and_update();
            let end = self.round(&mut reader, requested).await.unwrap_or_else(End::Failed);
            *clone_check = reader.clone_check();
            self.publish(&last, &end, requested);

            let is_behind = reader.is_serving() && end == End::Again;
            if end == End::Idle {
                invalidated_at = began;
            } else if is_behind && invalidated_at.elapsed() >= INVALIDATION_INTERVAL {
                invalidated_at = Instant::now();
                self.invalidate_small().await;
            }
            if reader.is_serving() && (maintenance.take_turn() || maintenance.has_more) {
                maintenance.record(self.name, self.outbox.maintain(retention).await);
            }

            let interval = match &end {
                End::Again => Duration::ZERO,
                End::Idle => POLL_INTERVAL,
                End::Stopped(_) => PAUSE_MAX,
                // Waits do not shorten this backoff, or they would flood a database that is in trouble.
                End::Failed(_) if self.has_sink_failed => {
                    self.invalidate_during(sleep(pause), Duration::ZERO).await;
                    Duration::ZERO
                }
                End::Failed(_) => {
                    sleep(pause).await;
                    Duration::ZERO
                }
            };
            pause = if matches!(end, End::Failed(_)) { (pause * 2).min(PAUSE_MAX) } else { POLL_INTERVAL };
            last = end;
            if !interval.is_zero() {
                tokio::select! {
                    () = sleep_until(began + interval) => {}
                    _ = waits.changed() => {}
                }
            }
        }
    }

    async fn round(&mut self, reader: &mut Reader, requested: u64) -> Result<End, String> {
        self.has_sink_failed = false;
        let end = reader.round(self, requested).await?;
        if end == End::Idle {
            self.sink.check(self.name).await?;
        }
        Ok(end)
    }

    /// Awaits `blocked`. From `delay` on, it applies pending invalidations meanwhile.
    async fn invalidate_during<T>(&mut self, blocked: impl Future<Output = T>, mut delay: Duration) -> T {
        let (end, mut ended) = oneshot::channel::<()>();
        let blocked = async move {
            let output = blocked.await;
            drop(end);
            output
        };
        // A step is never cancelled: that would cost the connection, and its deletions could land after a later batch.
        let invalidate = async {
            while timeout(delay, &mut ended).await.is_err() {
                let has_more = self.invalidate(TxnSize::Small).await || self.invalidate(TxnSize::Bulk).await;
                delay = if has_more { Duration::ZERO } else { INVALIDATION_INTERVAL };
            }
        };
        tokio::join!(blocked, invalidate).0
    }

    /// Applies the invalidations of small pending transactions. It leaves the rounds some time, however many there are.
    async fn invalidate_small(&mut self) {
        let deadline = Instant::now() + INVALIDATION_INTERVAL;
        let mut has_more = true;
        while has_more && Instant::now() < deadline {
            has_more = self.invalidate(TxnSize::Small).await;
        }
    }

    /// Applies the next pending invalidations, without a guard. Returns whether it can continue with more.
    async fn invalidate(&mut self, size: TxnSize) -> bool {
        self.try_invalidate(size).await.unwrap_or_else(|reason| {
            tracing::debug!(source = self.name, %reason, "cannot apply invalidations early");
            false
        })
    }

    async fn try_invalidate(&mut self, size: TxnSize) -> Result<bool, String> {
        let bookmark = match size {
            TxnSize::Small => &mut self.bookmarks.small,
            TxnSize::Bulk => &mut self.bookmarks.bulk,
        };
        let waiting = self.outbox.invalidations(size, bookmark.as_deref()).await.map_err(|it| it.to_string())?;
        let calls = self.sink.invalidations(self.name, &waiting.calls);
        let chunk_max = if size == TxnSize::Small { SMALL_INVALIDATIONS_MAX } else { INVALIDATIONS_MAX };
        for calls in calls.chunks(chunk_max) {
            let mut outcome = self.sink.commit(self.name, Transaction::default(), calls.to_vec()).await;
            // The cache may have no room to remember more invalidated keys. Their old values need not wait for that.
            if matches!(outcome, Outcome::Failed(_)) {
                outcome =
                    self.sink.commit(self.name, Transaction::default(), calls.iter().map(as_deletion).collect()).await;
            }
            match outcome {
                Outcome::Applied => {}
                Outcome::Rejected(reason) | Outcome::Failed(reason) => return Err(reason),
                Outcome::Overtaken => return Err("a commit without a guard was overtaken".into()),
            }
        }
        *bookmark = waiting.bookmark;
        Ok(waiting.has_more)
    }

    /// The sink may stay blocked for long, so keys that were set again since their early deletion must go once more.
    fn on_sink_failure(&mut self) {
        self.has_sink_failed = true;
        if self.bookmarks.is_overtaken {
            self.bookmarks = Bookmarks::default();
        }
    }

    /// Logs a change of the source's state, and fails the waits of a stopped one.
    fn publish(&self, last: &End, end: &End, requested: u64) {
        let source = self.name;
        match (last, end) {
            _ if last == end => {}
            (_, End::Failed(reason)) => tracing::warn!(source, %reason, "source failed; retrying"),
            (_, End::Stopped(reason)) => {
                tracing::error!(source, %reason, "source stopped; run `triune source resume` to continue");
            }
            (End::Failed(_) | End::Stopped(_), _) => tracing::info!(source, "source recovered"),
            _ => {}
        }
        self.signals.progress.send_if_modified(|progress| {
            progress.failure = if let End::Failed(reason) = end { Some(reason.clone()) } else { None };
            if let End::Stopped(reason) = end {
                progress.stopped = Some((requested, reason.clone()));
            }
            // Only a stop wakes the waits. Reports read the failure when they need it.
            matches!(end, End::Stopped(_))
        });
    }
}

#[async_trait]
impl ReaderIo for Task<'_> {
    async fn read(&mut self, transactions_max: usize, bytes_max: usize) -> Result<Page, String> {
        self.outbox.read(transactions_max, bytes_max).await.map_err(|error| error.to_string())
    }

    async fn view(&mut self, position: OutboxPosition, ids: Vec<TxnId>) -> Result<View, String> {
        self.store.view(self.name, position, ids).await.map_err(|error| error.to_string())
    }

    async fn write(&mut self, op: Op) -> Outcome {
        match self.store.change(op).await {
            Ok(true) => Outcome::Applied,
            Ok(false) => Outcome::Overtaken,
            Err(error) => Outcome::Failed(error.to_string()),
        }
    }

    async fn commit(&mut self, op: Op, calls: Vec<Call>) -> Outcome {
        let commit = self.sink.commit(self.name, guarded(op), calls);
        let outcome = self.invalidate_during(commit, INVALIDATION_INTERVAL).await;
        match outcome {
            Outcome::Applied => self.bookmarks.is_overtaken = true,
            Outcome::Failed(_) => self.on_sink_failure(),
            Outcome::Overtaken | Outcome::Rejected(_) => {}
        }
        outcome
    }

    async fn reject(&mut self, op: Op, calls: Vec<Call>) -> Outcome {
        let invalidations = self.sink.invalidations(self.name, &calls);
        self.commit(op, invalidations).await
    }

    async fn flush(&mut self) -> Result<(), String> {
        let flush = self.sink.flush();
        let result = self.invalidate_during(flush, INVALIDATION_INTERVAL).await;
        if result.is_err() {
            self.on_sink_failure();
        }
        result
    }

    async fn settle(
        &mut self,
        from: &OutboxPosition,
        to: &OutboxPosition,
        settlement: &Settlement,
    ) -> Result<bool, String> {
        self.outbox.settle(from, to, settlement).await.map_err(|error| error.to_string())
    }

    async fn skip_missing(&mut self, at: &OutboxPosition) -> Result<(), String> {
        tracing::warn!(source = self.name, "skipping calls that are missing from the database; see triune.rejected");
        self.outbox.skip_missing(at).await.map_err(|error| error.to_string())
    }

    async fn probe(&mut self) -> Result<(), String> {
        self.outbox.probe().await.map_err(|error| error.to_string())?;
        tracing::info!(source = self.name, "checking that no other cluster with this id reads the database");
        sleep(PROBE_TIMEOUT).await;
        Ok(())
    }

    fn complete_waits(&mut self, completed: u64) {
        self.signals.progress.send_if_modified(|progress| {
            let is_new = progress.completed != completed;
            progress.completed = completed;
            is_new
        });
    }

    fn log(&mut self, note: LogEvent) {
        log(self.name, &note);
    }
}

impl Maintenance {
    /// Returns whether the interval is over, and then begins the next one.
    fn take_turn(&mut self) -> bool {
        let now = Instant::now();
        let is_due = self.due <= now;
        if is_due {
            self.due = now + MAINTENANCE_INTERVAL;
        }
        is_due
    }

    fn record(&mut self, source: &str, has_more: Result<bool, Error>) {
        self.has_more = has_more == Ok(true);
        let failure = has_more.err();
        if let Some(error) = &failure {
            // A call that takes long to fail must still leave time for rounds.
            self.due = Instant::now() + MAINTENANCE_INTERVAL;
            if failure != self.failure {
                tracing::warn!(source, %error, "maintenance failed; retrying");
            }
        }
        self.failure = failure;
    }
}

/// Turns an `INVALIDATE` into a `DEL`.
fn as_deletion(invalidation: &Call) -> Call {
    let keys = invalidation.args.iter().skip(1).cloned();
    Call { args: ["DEL".into()].into_iter().chain(keys).collect(), ..*invalidation }
}

pub(super) fn leads(topology: &Topology) -> bool {
    topology.leader == Some(topology.node)
}

/// Starts a transaction that takes effect only if the source's replicated cursor is still where `op` expects it.
fn guarded(op: Op) -> Transaction {
    let mut transaction = Transaction::default();
    transaction.part::<Part>().op = op;
    transaction
}

fn log(source: &str, note: &LogEvent) {
    match note {
        LogEvent::RolledBack { from, to } => tracing::warn!(
            source,
            from_batch = from,
            to_batch = to,
            "the database was rolled back by a failover or a restore, or was recreated. Nothing is applied twice, \
             but it may have lost transactions whose effects are already visible"
        ),
        LogEvent::Rejected { id, reason } => {
            tracing::warn!(source, txn = %id, %reason, "rejected a transaction; it moves to the table triune.rejected");
        }
    }
}

/// The time between the starts of two rounds, unless a backlog remains. A commit waits half of it on average.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a clone probe waits for its response. A running reader polls at least once in [`PAUSE_MAX`].
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the sink or a backlog may take before invalidations are applied early, and how often they are then polled.
const INVALIDATION_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of early invalidations in one commit.
const INVALIDATIONS_MAX: usize = 1_000;
/// The same for small transactions. The cache accepts this many while a bulk update must wait.
const SMALL_INVALIDATIONS_MAX: usize = 100;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
