//! Runs the rounds of one source while this member leads group 0: performs the reader's actions, and keeps the pace.
//!
//! A *source* is a SQL database whose transactions record *calls*, which are commands for Triune, in outbox tables. In
//! a *round*, the pure `Reader` asks for one action at a time: read the outbox, commit a batch to the `Sink`, delete
//! its rows. A *wait* is a client's numbered request to be told when all earlier SQL commits are applied. `Sources`
//! starts the task, and drops it when the leadership ends.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use triune_member::{Bridge, Handle, Topology};

use super::outbox::{Call, Outbox};
use super::reader::{Action, End, Input, Limits, Note, Outcome, Reader};
use super::store::{Answer, Op, Part, SourceStore};
use crate::global::Transaction;

/// The stores that the calls of sources go to.
#[async_trait]
pub trait Sink: Send + Sync {
    /// Adds `calls` to the success branch of `transaction`, and commits it with the rights of the source's user.
    async fn commit(&self, source: &str, transaction: Transaction, calls: Vec<Call>) -> Outcome;

    /// Returns the deletions that must happen although `calls` are rejected, so that no cache keeps an old value.
    ///
    /// # Errors
    /// Why that cannot be decided now.
    async fn invalidations(&self, source: &str, calls: Vec<Call>) -> Result<Vec<Call>, String>;

    /// Returns when the effects of all commits so far are readable, whichever member made them.
    ///
    /// # Errors
    /// Why that cannot be confirmed now.
    async fn flush(&self) -> Result<(), String>;
}

/// What the task of a source shares with those who wait for it.
#[derive(Debug, Default)]
pub(super) struct Signals {
    /// The number of the last wait.
    pub(super) asked: watch::Sender<u64>,
    pub(super) progress: watch::Sender<Progress>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The waits up to this number have succeeded.
    pub(super) answered: u64,
    /// The other waits up to this number have found the source stopped, for this reason.
    pub(super) stopped: Option<(u64, String)>,
    /// Why the last round failed.
    pub(super) failure: Option<String>,
}

/// Reads one source during one term of this member's leadership.
pub(super) struct Task<'a> {
    pub(super) name: &'a str,
    pub(super) signals: &'a Signals,
    pub(super) outbox: Box<dyn Outbox>,
    pub(super) store: Handle<SourceStore>,
    pub(super) sink: &'a dyn Sink,
}

impl Task<'_> {
    /// Runs until it is dropped.
    pub(super) async fn run(mut self, bridge: &Arc<Bridge>) {
        let cluster_id = bridge.topology().borrow().cluster_id;
        let mut reader = Reader::new(cluster_id, self.name, Limits::DEFAULT);
        let mut waits = self.signals.asked.subscribe();
        let mut pause = POLL_INTERVAL;
        let mut last = End::Idle;
        loop {
            let began = Instant::now();
            let asked = *waits.borrow_and_update();
            let end = self.round(&mut reader, asked).await.unwrap_or_else(End::Failed);
            self.publish(&last, &end, asked);
            let interval = match &end {
                End::Again => Duration::ZERO,
                End::Idle => POLL_INTERVAL,
                End::Stopped(_) => PAUSE_MAX,
                // Waits do not shorten this pause, or they would flood a database that is in trouble.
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

    async fn round(&mut self, reader: &mut Reader, asked: u64) -> Result<End, String> {
        let mut action = reader.begin(asked);
        loop {
            let input = match action {
                Action::Read { transactions_max, bytes_max } => {
                    Input::Page(self.outbox.read(transactions_max, bytes_max).await.map_err(|it| it.to_string())?)
                }
                Action::Look(query) => match self.store.read(query).await.map_err(|refusal| refusal.to_string())? {
                    Answer::View(view) => Input::View(*view),
                    other => unreachable!("{other:?} is no view"),
                },
                Action::Write(op) => Input::Outcome(match self.store.write(op).await {
                    Ok(Answer::Changed(true)) => Outcome::Applied,
                    Ok(_) => Outcome::Overtaken,
                    Err(refusal) => Outcome::Failed(refusal.to_string()),
                }),
                Action::Commit(op, calls) => Input::Outcome(self.sink.commit(self.name, guarded(op), calls).await),
                Action::Reject(op, calls) => {
                    let calls = self.sink.invalidations(self.name, calls).await?;
                    Input::Outcome(self.sink.commit(self.name, guarded(op), calls).await)
                }
                Action::Flush => self.sink.flush().await.map(|()| Input::Flushed)?,
                Action::Settle { from, to, settlement } => {
                    let settle = self.outbox.settle(&from, &to, &settlement.applied, &settlement.rejected);
                    Input::Settled(settle.await.map_err(|error| error.to_string())?)
                }
                Action::End(end) => return Ok(end),
            };
            action = reader.step(input);
            for note in reader.notes.drain(..) {
                log(self.name, &note);
            }
            let answered = reader.answered();
            self.signals.progress.send_if_modified(|progress| {
                let is_new = progress.answered != answered;
                progress.answered = answered;
                is_new
            });
        }
    }

    /// Logs a change of the source's state, and fails the waits of a stopped one.
    fn publish(&self, last: &End, end: &End, asked: u64) {
        let source = self.name;
        match (last, end) {
            _ if last == end => {}
            (_, End::Failed(reason)) => tracing::warn!(source, %reason, "the source waits, and will try again"),
            (_, End::Stopped(reason)) => {
                tracing::error!(source, %reason, "the source has stopped; `triune source resume` continues it");
            }
            (End::Failed(_) | End::Stopped(_), _) => tracing::info!(source, "the source runs again"),
            _ => {}
        }
        self.signals.progress.send_if_modified(|progress| {
            progress.failure = if let End::Failed(reason) = end { Some(reason.clone()) } else { None };
            if let End::Stopped(reason) = end {
                progress.stopped = Some((asked, reason.clone()));
            }
            // Only a stop wakes the waits. Reports read the failure when they need it.
            matches!(end, End::Stopped(_))
        });
    }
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

fn log(source: &str, note: &Note) {
    match note {
        Note::WentBack { from, to } => tracing::warn!(
            source,
            from_batch = from,
            to_batch = to,
            "the database went back, after a failover or a restore. Nothing is applied twice, but it may have lost \
             transactions whose effects are already visible"
        ),
        Note::Rejected { id, reason } => {
            tracing::warn!(source, txn = %id, %reason, "rejected a transaction; it moves to the table triune.rejected");
        }
    }
}

/// The time between the starts of two rounds, unless a backlog remains. A commit waits half of it on average.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
