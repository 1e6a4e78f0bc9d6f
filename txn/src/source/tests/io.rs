//! Polls the real reader without a runtime. Each I/O call suspends the round until the simulator supplies a response.

use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use triune_sim::{Executor, SimIo};

use crate::source::reader::{End, LogEvent, Outcome, Reader, ReaderIo};
use crate::source::{Call, Op, OutboxPosition, Page, Settlement, TxnId, View};

/// A reader, and its round in progress.
pub(super) struct SimReader {
    /// A round holds the lock until it ends or is dropped.
    reader: Arc<tokio::sync::Mutex<Reader>>,
    executor: Executor<'static, Mutex<Mailbox>, Polled>,
}

/// Where a round has paused.
pub(super) enum Polled {
    Waiting(Request),
    Ended(End),
}

/// A call of [`ReaderIo`], as a value that can outlive its round.
#[derive(Debug)]
pub(super) enum Request {
    Read { transactions_max: usize },
    View { position: OutboxPosition, ids: Vec<TxnId> },
    Write(Op),
    Commit(Op, Vec<Call>),
    Reject(Op),
    Flush,
    Settle { from: OutboxPosition, to: OutboxPosition, settlement: Settlement },
    SkipMissing(OutboxPosition),
    Probe,
    ProbeTimeout,
}

pub(super) enum Response {
    Page(Page),
    View(Box<View>),
    Outcome(Outcome),
    Settled(bool),
    Done,
}

struct RoundIo(Arc<SimIo<Mutex<Mailbox>, Polled>>);

#[derive(Default)]
pub(super) struct Mailbox {
    response: Option<Response>,
    pub(super) notes: Vec<LogEvent>,
    /// The number of the last completed wait.
    pub(super) completed: u64,
}

impl SimReader {
    pub(super) fn new(reader: Reader) -> Self {
        Self { reader: Arc::new(tokio::sync::Mutex::new(reader)), executor: Executor::new(Mutex::default()) }
    }

    /// Begins a round. The waits up to the number `requested` have arrived.
    pub(super) fn begin(&mut self, requested: u64) -> Polled {
        let mut reader = Arc::clone(&self.reader).try_lock_owned().expect("the last round is over");
        let mut io = RoundIo(Arc::clone(&self.executor.io));
        self.executor.spawn(async move {
            let end = reader.round(&mut io, requested).await.unwrap_or_else(End::Failed);
            io.0.submit(Polled::Ended(end));
        });
        self.poll()
    }

    /// Completes the request that the round waits for.
    pub(super) fn resume(&mut self, response: Response) -> Polled {
        self.mailbox().response = Some(response);
        self.poll()
    }

    /// Drops the round at its current `await`.
    pub(super) fn cancel(&mut self) {
        self.executor.cancel();
    }

    pub(super) fn mailbox(&self) -> MutexGuard<'_, Mailbox> {
        self.executor.io.state.lock().unwrap()
    }

    fn poll(&mut self) -> Polled {
        self.executor.poll().pop().expect("a round is in progress, and awaits only its I/O")
    }
}

impl RoundIo {
    async fn call(&self, request: Request) -> Response {
        self.0.suspend(Polled::Waiting(request)).await;
        self.0.state.lock().unwrap().response.take().expect("a round resumes with a response")
    }

    async fn propose(&self, request: Request) -> Outcome {
        let Response::Outcome(outcome) = self.call(request).await else { unreachable!() };
        outcome
    }
}

#[async_trait]
impl ReaderIo for RoundIo {
    async fn read(&mut self, transactions_max: usize, _bytes_max: usize) -> Result<Page, String> {
        let Response::Page(page) = self.call(Request::Read { transactions_max }).await else { unreachable!() };
        Ok(page)
    }

    async fn view(&mut self, position: OutboxPosition, ids: Vec<TxnId>) -> Result<View, String> {
        let Response::View(view) = self.call(Request::View { position, ids }).await else { unreachable!() };
        Ok(*view)
    }

    async fn write(&mut self, op: Op) -> Outcome {
        self.propose(Request::Write(op)).await
    }

    async fn commit(&mut self, op: Op, calls: Vec<Call>) -> Outcome {
        self.propose(Request::Commit(op, calls)).await
    }

    async fn reject(&mut self, op: Op, _calls: Vec<Call>) -> Outcome {
        self.propose(Request::Reject(op)).await
    }

    async fn flush(&mut self) -> Result<(), String> {
        self.call(Request::Flush).await;
        Ok(())
    }

    async fn settle(
        &mut self,
        from: &OutboxPosition,
        to: &OutboxPosition,
        settlement: &Settlement,
    ) -> Result<bool, String> {
        let request = Request::Settle { from: from.clone(), to: to.clone(), settlement: settlement.clone() };
        let Response::Settled(is_settled) = self.call(request).await else { unreachable!() };
        Ok(is_settled)
    }

    async fn skip_missing(&mut self, at: &OutboxPosition) -> Result<(), String> {
        self.call(Request::SkipMissing(at.clone())).await;
        Ok(())
    }

    async fn probe(&mut self) -> Result<(), String> {
        self.call(Request::Probe).await;
        self.call(Request::ProbeTimeout).await;
        Ok(())
    }

    fn complete_waits(&mut self, completed: u64) {
        self.0.state.lock().unwrap().completed = completed;
    }

    fn log(&mut self, note: LogEvent) {
        self.0.state.lock().unwrap().notes.push(note);
    }
}
