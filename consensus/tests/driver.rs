//! The driver's guarantees, tested with a scripted machine and a log that fails on demand.
//!
//! No test sleeps to wait for the driver: each waits for an output, or for the log to be called.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, mpsc};
use std::time::Duration;

use bytes::Bytes;
use triune_consensus::driver::{
    Driver, DriverConfig, DriverExit, DriverHandle, DriverLog, LogError, LogWrite, MemLog, OutputSink, RequestError,
    Space,
};
use triune_consensus::{
    Entry, Epoch, FetchId, Index, IoSeq, Machine, MachineEffect, MachineInput, Position, StreamBatch,
};
use triune_storage::StreamId;
use triune_transport::mem::{MemConfig, MemNetwork, MemTransport};
use triune_transport::{Channel, Event, GroupId, Lane, LinkSession, Nanos, NodeId, Transport};

/// Long enough for any machine the tests run on; only a failure waits so long.
const TIMEOUT: Duration = Duration::from_secs(20);

const GROUP: GroupId = GroupId(3);

#[derive(Debug)]
enum Command {
    Append(&'static str),
    /// Appends, and leaves `idle` work that lasts until a message arrives.
    AppendAndPostpone(mpsc::Receiver<()>),
    Fetch {
        first: u64,
        last: u64,
    },
    Send {
        to: NodeId,
        text: &'static str,
    },
    Wake {
        after: Nanos,
    },
    Echo(u64),
    Release(u64),
    Panic,
}

#[derive(Debug, PartialEq, Eq)]
enum Output {
    Durable(u64),
    Fetched(Option<Vec<String>>),
    Frame(String),
    Link(bool),
    Woken,
    NoSpace,
    SpaceAvailable,
    IoFailed,
    Echo(u64),
}

/// A scripted machine that writes one entry per request.
#[derive(Default)]
struct ScriptedMachine {
    seq: u64,
    deadline: Option<Nanos>,
    postponed: Option<mpsc::Receiver<()>>,
}

impl Machine for ScriptedMachine {
    type Request = Command;
    type Output = Output;

    fn step(&mut self, now: Nanos, input: MachineInput<Command>, out: &mut Vec<MachineEffect<Output>>) {
        let received = match input {
            MachineInput::Request(Command::Append(text)) => {
                self.seq += 1;
                return out.push(MachineEffect::Persist(batch(self.seq, text)));
            }
            MachineInput::Request(Command::AppendAndPostpone(end)) => {
                self.postponed = Some(end);
                return self.step(now, MachineInput::Request(Command::Append("early")), out);
            }
            MachineInput::Request(Command::Fetch { first, last }) => {
                let (first, last) = (Index(first), Index(last));
                return out.push(MachineEffect::Fetch {
                    group: GROUP,
                    req: FetchId(1),
                    first,
                    last,
                    bytes_max: 1 << 20,
                });
            }
            MachineInput::Request(Command::Send { to, text }) => {
                let frame = Bytes::from_static(text.as_bytes()).into();
                return out.push(MachineEffect::Send { to, channel: Channel::Log, frame });
            }
            MachineInput::Request(Command::Wake { after }) => return self.deadline = Some(now.after(after)),
            MachineInput::Request(Command::Echo(n)) => Output::Echo(n),
            MachineInput::Request(Command::Release(upto)) => {
                return out.push(MachineEffect::Release { group: GROUP, upto: Index(upto) });
            }
            MachineInput::Request(Command::Panic) => panic!("injected panic"),
            MachineInput::Persisted { group, seq } => {
                assert_eq!(group, GROUP);
                Output::Durable(seq.0)
            }
            MachineInput::Fetched { entries, .. } => Output::Fetched(entries.map(|entries| texts(&entries))),
            MachineInput::Frame { frame, .. } if frame == "panic" => panic!("panic injected by a peer"),
            MachineInput::Frame { frame, .. } => Output::Frame(String::from_utf8(frame.to_vec()).unwrap()),
            MachineInput::Link { lane: Lane::Main, up, .. } => Output::Link(up),
            MachineInput::Timeout => {
                self.deadline = None;
                Output::Woken
            }
            MachineInput::NoSpace => Output::NoSpace,
            MachineInput::SpaceAvailable => Output::SpaceAvailable,
            MachineInput::IoFailed => {
                // A machine may still want to write; the driver must not.
                self.seq += 1;
                out.push(MachineEffect::Persist(batch(self.seq, "after the failure")));
                Output::IoFailed
            }
            _ => return,
        };
        out.push(MachineEffect::Output(received));
    }

    fn has_postponed_work(&self) -> bool {
        self.postponed.is_some()
    }

    fn idle(&mut self, _: Nanos, _: &mut Vec<MachineEffect<Output>>) {
        if let Some(end) = self.postponed.take() {
            end.recv().unwrap();
        }
    }

    fn next_deadline(&self) -> Option<Nanos> {
        self.deadline
    }
}

fn batch(seq: u64, text: &'static str) -> StreamBatch {
    let head = Bytes::from_static(text.as_bytes());
    let entry = Entry { position: Position::new(1, seq), kind: 0, head, sections: Vec::new() };
    StreamBatch {
        stream: StreamId(GROUP.0),
        seq: IoSeq(seq),
        epoch: Epoch(1),
        entries: vec![entry],
        ..StreamBatch::default()
    }
}

fn texts(entries: &[Entry]) -> Vec<String> {
    entries.iter().map(|entry| String::from_utf8(entry.head.to_vec()).unwrap()).collect()
}

/// What the log does with the next commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogMode {
    Healthy,
    /// Blocks each commit until the mode changes.
    Slow,
    OrdinaryFull,
    Full,
    Broken,
}

/// The mode, and the number of writes in each commit.
type Log = (LogMode, Vec<usize>);

/// An in-memory log that injects faults and records each commit.
#[derive(Clone)]
struct FaultyLog {
    inner: MemLog,
    shared: Arc<(Mutex<Log>, Condvar)>,
    calls: Arc<AtomicUsize>,
}

impl FaultyLog {
    fn new(mode: LogMode) -> Self {
        let shared = Arc::new((Mutex::new((mode, Vec::new())), Condvar::new()));
        Self { inner: MemLog::new(), shared, calls: Arc::default() }
    }

    fn open(&self) -> DriverLog {
        DriverLog { writer: Box::new(self.clone()), reader: self.inner.open().reader }
    }

    fn set(&self, mode: LogMode) {
        self.shared.0.lock().unwrap().0 = mode;
        self.shared.1.notify_all();
    }

    /// Waits until the log has been called this many times.
    fn await_calls(&self, calls: usize) {
        let guard = self.shared.0.lock().unwrap();
        let (_guard, timeout) =
            self.shared.1.wait_timeout_while(guard, TIMEOUT, |_| self.calls.load(SeqCst) < calls).unwrap();
        assert!(!timeout.timed_out(), "the log was called {} times, not {calls}", self.calls.load(SeqCst));
    }

    /// The number of writes in each successful commit.
    fn commits(&self) -> Vec<usize> {
        self.shared.0.lock().unwrap().1.clone()
    }

    fn entries(&self) -> Vec<String> {
        let mut reader = self.inner.open().reader;
        let entries = reader.entries(StreamId(GROUP.0), Index(1), Index(u64::MAX), usize::MAX).unwrap();
        texts(&entries.unwrap_or_default())
    }
}

impl LogWrite for FaultyLog {
    fn commit(&mut self, batches: &[StreamBatch], space: Space) -> Result<(), LogError> {
        let mut guard = self.shared.0.lock().unwrap();
        self.calls.fetch_add(1, SeqCst);
        self.shared.1.notify_all();
        while guard.0 == LogMode::Slow {
            guard = self.shared.1.wait(guard).unwrap();
        }
        match (guard.0, space) {
            (LogMode::Broken, _) => return Err(LogError::Failed(Arc::new(std::io::Error::other("broken")))),
            (LogMode::Full, _) | (LogMode::OrdinaryFull, Space::Ordinary) => return Err(LogError::NoSpace),
            _ => {}
        }
        guard.1.push(batches.len());
        self.inner.commit(batches, space)
    }

    fn release(&mut self, stream: StreamId, upto: Index) -> Result<(), LogError> {
        LogWrite::release(&mut self.inner, stream, upto)
    }
}

struct Bench {
    handle: DriverHandle<Command>,
    received: mpsc::Receiver<Output>,
    log: FaultyLog,
}

impl Bench {
    fn start(mode: LogMode, config: DriverConfig) -> Self {
        let (tell, received) = mpsc::channel();
        Self::start_with(mode, config, transport(), received, move |output| drop(tell.send(output)))
    }

    fn start_with(
        mode: LogMode,
        config: DriverConfig,
        transport: Arc<dyn Transport>,
        received: mpsc::Receiver<Output>,
        outputs: impl OutputSink<Output>,
    ) -> Self {
        let log = FaultyLog::new(mode);
        let handle = Driver::new(config).start(ScriptedMachine::default(), log.open(), transport, outputs).unwrap();
        Self { handle, received, log }
    }

    fn ask(&self, ask: Command) {
        self.handle.request(ask).unwrap();
    }

    fn expect(&self, expected: Output) {
        assert_eq!(self.received.recv_timeout(TIMEOUT).unwrap(), expected);
    }

    fn exit(&self) -> DriverExit {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let exit = runtime.block_on(async { tokio::time::timeout(TIMEOUT, self.handle.exited()).await });
        exit.expect("the driver ends")
    }

    fn stop(&self) {
        self.handle.stop();
        assert!(matches!(self.exit(), DriverExit::Stopped), "{:?}", self.handle.exit());
    }
}

fn transport() -> Arc<dyn Transport> {
    Arc::new(join(&MemNetwork::new(MemConfig::default()), 1))
}

fn join(network: &MemNetwork, id: u64) -> MemTransport {
    network.join(NodeId(id)).unwrap()
}

#[test]
fn writes_that_wait_share_one_sync() {
    let bench = Bench::start(LogMode::Slow, DriverConfig::default());
    bench.ask(Command::Append("a"));
    bench.log.await_calls(1);
    for _ in 0..100 {
        bench.ask(Command::Append("b"));
    }
    // A response to the last request proves that all before it were stepped.
    bench.ask(Command::Echo(1));
    bench.expect(Output::Echo(1));
    bench.log.set(LogMode::Healthy);
    bench.expect(Output::Durable(1));
    bench.expect(Output::Durable(101));
    assert_eq!(bench.log.commits(), vec![1, 100]);
    bench.stop();
    let stats = bench.handle.stats();
    assert_eq!((stats.syncs, stats.writes), (2, 101));
}

#[test]
fn nothing_is_reported_durable_before_the_sync_returns() {
    let bench = Bench::start(LogMode::Slow, DriverConfig::default());
    bench.ask(Command::Append("a"));
    bench.log.await_calls(1);
    bench.ask(Command::Echo(1));
    bench.expect(Output::Echo(1));
    assert!(bench.received.try_recv().is_err());
    bench.log.set(LogMode::Healthy);
    bench.expect(Output::Durable(1));
}

#[test]
fn the_log_writes_while_the_machine_does_postponed_work() {
    let bench = Bench::start(LogMode::Healthy, DriverConfig::default());
    let (end_work, end) = mpsc::channel();
    bench.ask(Command::AppendAndPostpone(end));
    bench.log.await_calls(1);
    end_work.send(()).unwrap();
    bench.expect(Output::Durable(1));
}

#[test]
fn a_failed_write_poisons_the_driver_permanently() {
    let bench = Bench::start(LogMode::Healthy, DriverConfig::default());
    bench.ask(Command::Append("kept"));
    bench.expect(Output::Durable(1));
    bench.log.set(LogMode::Broken);
    bench.ask(Command::Append("lost"));
    bench.expect(Output::IoFailed);
    bench.log.set(LogMode::Healthy);
    assert!(matches!(bench.exit(), DriverExit::Poisoned(LogError::Failed(_))));
    assert_eq!(bench.log.entries(), vec!["kept"]);
    assert!(matches!(bench.handle.request(Command::Echo(1)), Err(RequestError::Stopped(Command::Echo(1)))));
}

#[test]
fn a_machine_panic_ends_the_driver_with_its_message() {
    let bench = Bench::start(LogMode::Healthy, DriverConfig::default());
    bench.ask(Command::Append("kept"));
    bench.expect(Output::Durable(1));
    bench.ask(Command::Panic);
    assert!(matches!(bench.exit(), DriverExit::Panicked(message) if message == "injected panic"));
    assert_eq!(bench.log.entries(), vec!["kept"]);
}

#[test]
fn a_full_disk_switches_to_the_reserve_and_back() {
    let config = DriverConfig { space_retry: Nanos::from_millis(1), ..DriverConfig::default() };
    let bench = Bench::start(LogMode::OrdinaryFull, config);
    bench.ask(Command::Append("a"));
    bench.expect(Output::NoSpace);
    bench.expect(Output::Durable(1));
    bench.ask(Command::Append("b"));
    bench.expect(Output::Durable(2));
    bench.log.set(LogMode::Full);
    bench.ask(Command::Append("c"));
    let calls = bench.log.calls.load(SeqCst);
    bench.log.await_calls(calls + 4);
    assert!(bench.received.try_recv().is_err(), "a write that is held is not reported");
    bench.log.set(LogMode::Healthy);
    bench.expect(Output::SpaceAvailable);
    bench.expect(Output::Durable(3));
    assert_eq!(bench.log.entries(), vec!["a", "b", "c"]);
    bench.stop();
}

#[test]
fn a_stop_does_not_wait_for_a_disk_that_is_full_to_the_last() {
    let bench =
        Bench::start(LogMode::Full, DriverConfig { drain_max: Nanos::from_millis(1), ..DriverConfig::default() });
    bench.ask(Command::Append("a"));
    bench.expect(Output::NoSpace);
    bench.handle.stop();
    assert!(matches!(bench.exit(), DriverExit::StoppedEarly));
}

#[test]
fn a_stop_finishes_what_was_accepted() {
    let bench = Bench::start(LogMode::Slow, DriverConfig::default());
    bench.ask(Command::Append("a"));
    bench.log.await_calls(1);
    bench.ask(Command::Append("b"));
    bench.handle.stop();
    assert!(matches!(bench.handle.request(Command::Append("c")), Err(RequestError::Stopped(_))));
    bench.log.set(LogMode::Healthy);
    bench.expect(Output::Durable(1));
    bench.expect(Output::Durable(2));
    assert!(matches!(bench.exit(), DriverExit::Stopped));
    assert_eq!(bench.log.entries(), vec!["a", "b"]);
}

#[test]
fn an_abort_writes_nothing_more() {
    let bench = Bench::start(LogMode::Slow, DriverConfig::default());
    bench.ask(Command::Append("under way"));
    bench.log.await_calls(1);
    bench.ask(Command::Append("waiting"));
    bench.ask(Command::Echo(1));
    bench.expect(Output::Echo(1));
    bench.handle.abort();
    // The machine waits for nothing; the log thread for the write in progress.
    bench.log.set(LogMode::Healthy);
    assert!(matches!(bench.exit(), DriverExit::StoppedEarly));
    assert_eq!(bench.log.entries(), vec!["under way"]);
}

#[test]
fn old_entries_come_back_and_released_ones_do_not() {
    let bench = Bench::start(LogMode::Healthy, DriverConfig::default());
    for (n, text) in ["a", "b", "c"].into_iter().enumerate() {
        bench.ask(Command::Append(text));
        bench.expect(Output::Durable(n as u64 + 1));
    }
    bench.ask(Command::Fetch { first: 2, last: 3 });
    bench.expect(Output::Fetched(Some(vec!["b".into(), "c".into()])));
    bench.ask(Command::Release(2));
    // The next write is made after the release.
    bench.ask(Command::Append("d"));
    bench.expect(Output::Durable(4));
    bench.ask(Command::Append("e"));
    bench.expect(Output::Durable(5));
    bench.ask(Command::Fetch { first: 2, last: 3 });
    bench.expect(Output::Fetched(None));
    bench.ask(Command::Fetch { first: 3, last: 3 });
    bench.expect(Output::Fetched(Some(vec!["c".into()])));
}

#[test]
fn a_deadline_wakes_an_idle_machine() {
    let bench = Bench::start(LogMode::Healthy, DriverConfig::default());
    bench.ask(Command::Wake { after: Nanos::from_millis(5) });
    bench.expect(Output::Woken);
    bench.stop();
}

/// Blocks the machine thread at each output until the test resumes it.
fn stuck_sink() -> (impl OutputSink<Output>, mpsc::Sender<()>, mpsc::Receiver<Output>) {
    let (go, wait) = mpsc::channel::<()>();
    let (tell, received) = mpsc::channel();
    let sink = move |output| {
        drop(tell.send(output));
        let _ = wait.recv();
    };
    (sink, go, received)
}

#[test]
fn a_full_queue_rejects_and_its_waiters_are_served_in_order() {
    let (sink, go, received) = stuck_sink();
    let config = DriverConfig { requests_max: 2, ..DriverConfig::default() };
    let bench = Bench::start_with(LogMode::Healthy, config, transport(), received, sink);
    bench.ask(Command::Echo(0));
    bench.expect(Output::Echo(0));
    bench.ask(Command::Echo(1));
    bench.ask(Command::Echo(2));
    assert!(matches!(bench.handle.request(Command::Echo(9)), Err(RequestError::Busy(Command::Echo(9)))));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let mut third = std::pin::pin!(bench.handle.request_wait(Command::Echo(3)));
        let mut fourth = std::pin::pin!(bench.handle.request_wait(Command::Echo(4)));
        // Poll each once, so that they wait in this order.
        assert!(futures_once(third.as_mut()).await.is_none());
        assert!(futures_once(fourth.as_mut()).await.is_none());
        drop(go);
        third.await.unwrap();
        fourth.await.unwrap();
    });
    for n in 1..=4 {
        bench.expect(Output::Echo(n));
    }
}

#[test]
fn a_thread_outside_any_runtime_can_wait_for_capacity() {
    let (sink, go, received) = stuck_sink();
    let config = DriverConfig { requests_max: 1, ..DriverConfig::default() };
    let bench = Bench::start_with(LogMode::Healthy, config, transport(), received, sink);
    bench.ask(Command::Echo(0));
    bench.expect(Output::Echo(0));
    bench.ask(Command::Echo(1));
    let handle = bench.handle.clone();
    let waiter = std::thread::spawn(move || handle.request_blocking(Command::Echo(2)));
    drop(go);
    waiter.join().unwrap().unwrap();
    bench.expect(Output::Echo(1));
    bench.expect(Output::Echo(2));
    bench.stop();
    assert!(matches!(bench.handle.request_blocking(Command::Echo(3)), Err(RequestError::Stopped(_))));
}

/// Polls `future` once.
async fn futures_once<F: Future>(mut future: std::pin::Pin<&mut F>) -> Option<F::Output> {
    std::future::poll_fn(|cx| match future.as_mut().poll(cx) {
        std::task::Poll::Ready(output) => std::task::Poll::Ready(Some(output)),
        std::task::Poll::Pending => std::task::Poll::Ready(None),
    })
    .await
}

#[test]
fn a_pushing_transport_is_rejected_when_full_and_notified_of_capacity() {
    let (sink, go, received) = stuck_sink();
    let driver = Driver::<ScriptedMachine>::new(DriverConfig { frames_max: 2, ..DriverConfig::default() });
    let events = driver.event_sink();
    let (room, has_capacity) = mpsc::channel();
    let room = Mutex::new(room);
    driver.on_capacity(move || room.lock().unwrap().send(()).unwrap_or_default());
    let handle = driver.start(ScriptedMachine::default(), MemLog::new().open(), transport(), sink).unwrap();
    handle.request(Command::Echo(0)).unwrap();
    assert_eq!(received.recv_timeout(TIMEOUT).unwrap(), Output::Echo(0));
    let mut three = (0..3).map(frame).collect::<Vec<_>>();
    assert!(events.push_all(&mut three), "an empty queue takes any batch");
    assert!(three.is_empty());
    let mut more = vec![frame(3)];
    assert!(!events.push_all(&mut more));
    assert_eq!(more.len(), 1);
    assert!(has_capacity.try_recv().is_err());
    drop(go);
    has_capacity.recv_timeout(TIMEOUT).unwrap();
    assert!(events.push_all(&mut more));
    for n in 0..4 {
        assert_eq!(received.recv_timeout(TIMEOUT).unwrap(), Output::Frame(format!("frame {n}")));
    }
    handle.stop();
}

fn frame(n: u64) -> Event {
    let frame = Bytes::from(format!("frame {n}"));
    Event::Frame { from: NodeId(2), session: LinkSession(1), channel: Channel::Log, frame }
}

#[test]
fn a_disk_that_falls_behind_stops_requests_but_not_completions() {
    let config = DriverConfig { log_bytes_max: 1, ..DriverConfig::default() };
    let bench = Bench::start(LogMode::Slow, config);
    bench.ask(Command::Append("two bytes and more"));
    bench.log.await_calls(1);
    bench.ask(Command::Echo(1));
    // The machine takes only the write's completion now, not requests.
    assert!(bench.received.try_recv().is_err(), "a request was processed while the disk was behind");
    bench.log.set(LogMode::Healthy);
    // Once the disk has caught up, the two may arrive in either order.
    let mut received = [bench.received.recv_timeout(TIMEOUT).unwrap(), bench.received.recv_timeout(TIMEOUT).unwrap()];
    received.sort_by_key(|received| matches!(received, Output::Echo(_)));
    assert_eq!(received, [Output::Durable(1), Output::Echo(1)]);
    bench.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_cross_from_one_driver_to_another() {
    let network = MemNetwork::new(MemConfig::default());
    let ends = [Arc::new(join(&network, 1)) as Arc<dyn Transport>, Arc::new(join(&network, 2))];
    let mut heard = Vec::new();
    let mut handles = Vec::new();
    for end in &ends {
        let (tell, received) = tokio::sync::mpsc::unbounded_channel();
        let outputs = move |output| drop(tell.send(output));
        let config = DriverConfig::default();
        let log = MemLog::new().open();
        handles.push(Driver::spawn(ScriptedMachine::default(), log, Arc::clone(end), outputs, config).unwrap());
        heard.push(received);
    }
    handles[0].request(Command::Send { to: NodeId(2), text: "hello" }).unwrap();
    assert_eq!(heard[1].recv().await, Some(Output::Link(true)));
    assert_eq!(heard[1].recv().await, Some(Output::Frame("hello".into())));
    ends[0].shutdown(0).await;
    assert_eq!(heard[1].recv().await, Some(Output::Link(false)));
    for handle in &handles {
        handle.stop();
        assert!(matches!(handle.exited().await, DriverExit::Stopped));
    }
}

/// A machine as a task, over a log in memory, with its end of the network pushing into it.
fn start_task(
    end: &Arc<MemTransport>,
    log: DriverLog,
    config: DriverConfig,
) -> (DriverHandle<Command>, tokio::sync::mpsc::UnboundedReceiver<Output>) {
    let (tell, received) = tokio::sync::mpsc::unbounded_channel();
    let outputs = move |output| drop(tell.send(output));
    let driver = Driver::new(config);
    end.deliver_to(Arc::new(driver.event_sink()));
    let room = Arc::downgrade(end);
    driver.on_capacity(move || room.upgrade().iter().for_each(|end| end.resume()));
    let runtime = tokio::runtime::Handle::current();
    let transport = Arc::clone(end) as Arc<dyn Transport>;
    (driver.start_on(&runtime, ScriptedMachine::default(), log, transport, outputs).unwrap(), received)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_exchange_frames_and_write_inline() {
    let network = MemNetwork::new(MemConfig::default());
    let ends = [1, 2].map(|id| Arc::new(join(&network, id)));
    let [(one, _), (two, mut heard)] =
        [&ends[0], &ends[1]].map(|end| start_task(end, MemLog::new().open(), DriverConfig::default()));
    assert_eq!(heard.recv().await, Some(Output::Link(true)));
    for _ in 0..200 {
        one.request(Command::Send { to: NodeId(2), text: "hello" }).unwrap();
        assert_eq!(heard.recv().await, Some(Output::Frame("hello".into())));
    }
    for seq in 1..=200 {
        two.request(Command::Append("text")).unwrap();
        assert_eq!(heard.recv().await, Some(Output::Durable(seq)));
    }
    two.request(Command::Wake { after: Nanos::from_millis(1) }).unwrap();
    assert_eq!(heard.recv().await, Some(Output::Woken));
    for number in 0..500 {
        two.request(Command::Echo(number)).unwrap();
    }
    two.stop();
    assert!(matches!(two.exited().await, DriverExit::Stopped));
    for number in 0..500 {
        assert_eq!(heard.recv().await, Some(Output::Echo(number)), "what was accepted is stepped");
    }
    one.abort();
    assert!(matches!(one.exited().await, DriverExit::StoppedEarly));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_ends_on_a_panic_and_on_a_log_failure() {
    let ends = [1, 2].map(|id| Arc::new(join(&MemNetwork::new(MemConfig::default()), id)));
    let (panics, _) = start_task(&ends[0], MemLog::new().open(), DriverConfig::default());
    panics.request(Command::Panic).unwrap();
    assert!(matches!(panics.exited().await, DriverExit::Panicked(_)));
    let memory = MemLog::new().open();
    let log = DriverLog { writer: Box::new(Broken), reader: memory.reader };
    let (fails, mut received) = start_task(&ends[1], log, DriverConfig::default());
    fails.request(Command::Append("lost")).unwrap();
    assert_eq!(received.recv().await, Some(Output::IoFailed));
    assert!(matches!(fails.exited().await, DriverExit::Poisoned(_)));
    assert_eq!(received.recv().await, None, "nothing is reported durable, and nothing after the failure");
}

#[tokio::test]
async fn a_machine_that_panics_on_another_task_stops() {
    let network = MemNetwork::new(MemConfig::default());
    let ends = [1, 2].map(|id| Arc::new(join(&network, id)));
    let one_each = || DriverConfig { turn_inputs_max: 1, ..DriverConfig::default() };
    let [(one, _), (two, mut heard)] =
        [&ends[0], &ends[1]].map(|end| start_task(end, MemLog::new().open(), one_each()));
    assert_eq!(heard.recv().await, Some(Output::Link(true)));
    // The first one's turns follow each other before the second one's task learns how its machine ended.
    for text in ["panic", "after"] {
        one.request(Command::Send { to: NodeId(2), text }).unwrap();
    }
    assert!(matches!(two.exited().await, DriverExit::Panicked(message) if message == "panic injected by a peer"));
    assert_eq!(heard.recv().await, None);
    one.stop();
    assert!(matches!(one.exited().await, DriverExit::Stopped));
}

/// A log in memory whose every write fails.
struct Broken;

impl LogWrite for Broken {
    fn commit(&mut self, _: &[StreamBatch], _: Space) -> Result<(), LogError> {
        Err(LogError::Failed(Arc::new(std::io::Error::other("broken"))))
    }

    fn is_immediate(&self) -> bool {
        true
    }

    fn release(&mut self, _: StreamId, _: Index) -> Result<(), LogError> {
        Ok(())
    }
}
