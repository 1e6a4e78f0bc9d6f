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
enum Ask {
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
    Say(u64),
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
    SpaceAgain,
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
    type Request = Ask;
    type Output = Output;

    fn step(&mut self, now: Nanos, input: MachineInput<Ask>, out: &mut Vec<MachineEffect<Output>>) {
        let said = match input {
            MachineInput::Request(Ask::Append(text)) => {
                self.seq += 1;
                return out.push(MachineEffect::Persist(batch(self.seq, text)));
            }
            MachineInput::Request(Ask::AppendAndPostpone(end)) => {
                self.postponed = Some(end);
                return self.step(now, MachineInput::Request(Ask::Append("early")), out);
            }
            MachineInput::Request(Ask::Fetch { first, last }) => {
                let (first, last) = (Index(first), Index(last));
                return out.push(MachineEffect::Fetch {
                    group: GROUP,
                    req: FetchId(1),
                    first,
                    last,
                    bytes_max: 1 << 20,
                });
            }
            MachineInput::Request(Ask::Send { to, text }) => {
                let frame = Bytes::from_static(text.as_bytes()).into();
                return out.push(MachineEffect::Send { to, channel: Channel::Log, frame });
            }
            MachineInput::Request(Ask::Wake { after }) => return self.deadline = Some(now.after(after)),
            MachineInput::Request(Ask::Say(n)) => Output::Echo(n),
            MachineInput::Request(Ask::Release(upto)) => {
                return out.push(MachineEffect::Release { group: GROUP, upto: Index(upto) });
            }
            MachineInput::Request(Ask::Panic) => panic!("told to"),
            MachineInput::Persisted { group, seq } => {
                assert_eq!(group, GROUP);
                Output::Durable(seq.0)
            }
            MachineInput::Fetched { entries, .. } => Output::Fetched(entries.map(|entries| texts(&entries))),
            MachineInput::Frame { frame, .. } if frame == "panic" => panic!("told to by a peer"),
            MachineInput::Frame { frame, .. } => Output::Frame(String::from_utf8(frame.to_vec()).unwrap()),
            MachineInput::Link { lane: Lane::Main, up, .. } => Output::Link(up),
            MachineInput::Timeout => {
                self.deadline = None;
                Output::Woken
            }
            MachineInput::NoSpace => Output::NoSpace,
            MachineInput::SpaceAgain => Output::SpaceAgain,
            MachineInput::IoFailed => {
                // A machine may still want to write; the driver must not.
                self.seq += 1;
                out.push(MachineEffect::Persist(batch(self.seq, "after the failure")));
                Output::IoFailed
            }
            _ => return,
        };
        out.push(MachineEffect::Output(said));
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
enum Mood {
    Well,
    /// Holds each commit until the mood changes.
    Slow,
    OrdinaryFull,
    Full,
    Broken,
}

/// The mood, and how many writes each commit held.
type Log = (Mood, Vec<usize>);

/// A log in memory with moods, which remembers each commit.
#[derive(Clone)]
struct MoodyLog {
    inner: MemLog,
    shared: Arc<(Mutex<Log>, Condvar)>,
    calls: Arc<AtomicUsize>,
}

impl MoodyLog {
    fn new(mood: Mood) -> Self {
        let shared = Arc::new((Mutex::new((mood, Vec::new())), Condvar::new()));
        Self { inner: MemLog::new(), shared, calls: Arc::default() }
    }

    fn open(&self) -> DriverLog {
        DriverLog { writer: Box::new(self.clone()), reader: self.inner.open().reader }
    }

    fn set(&self, mood: Mood) {
        self.shared.0.lock().unwrap().0 = mood;
        self.shared.1.notify_all();
    }

    /// Waits until the log has been called so often.
    fn await_calls(&self, calls: usize) {
        let guard = self.shared.0.lock().unwrap();
        let (_guard, timeout) =
            self.shared.1.wait_timeout_while(guard, TIMEOUT, |_| self.calls.load(SeqCst) < calls).unwrap();
        assert!(!timeout.timed_out(), "the log was called {} times, not {calls}", self.calls.load(SeqCst));
    }

    /// How many writes each commit that succeeded held.
    fn commits(&self) -> Vec<usize> {
        self.shared.0.lock().unwrap().1.clone()
    }

    fn entries(&self) -> Vec<String> {
        let mut reader = self.inner.open().reader;
        let entries = reader.entries(StreamId(GROUP.0), Index(1), Index(u64::MAX), usize::MAX).unwrap();
        texts(&entries.unwrap_or_default())
    }
}

impl LogWrite for MoodyLog {
    fn commit(&mut self, batches: &[StreamBatch], space: Space) -> Result<(), LogError> {
        let mut guard = self.shared.0.lock().unwrap();
        self.calls.fetch_add(1, SeqCst);
        self.shared.1.notify_all();
        while guard.0 == Mood::Slow {
            guard = self.shared.1.wait(guard).unwrap();
        }
        match (guard.0, space) {
            (Mood::Broken, _) => return Err(LogError::Failed(Arc::new(std::io::Error::other("broken")))),
            (Mood::Full, _) | (Mood::OrdinaryFull, Space::Ordinary) => return Err(LogError::NoSpace),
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
    handle: DriverHandle<Ask>,
    said: mpsc::Receiver<Output>,
    log: MoodyLog,
}

impl Bench {
    fn start(mood: Mood, config: DriverConfig) -> Self {
        let (tell, said) = mpsc::channel();
        Self::start_with(mood, config, transport(), said, move |output| drop(tell.send(output)))
    }

    fn start_with(
        mood: Mood,
        config: DriverConfig,
        transport: Arc<dyn Transport>,
        said: mpsc::Receiver<Output>,
        outputs: impl OutputSink<Output>,
    ) -> Self {
        let log = MoodyLog::new(mood);
        let handle = Driver::new(config).start(ScriptedMachine::default(), log.open(), transport, outputs).unwrap();
        Self { handle, said, log }
    }

    fn ask(&self, ask: Ask) {
        self.handle.request(ask).unwrap();
    }

    fn expect(&self, expected: Output) {
        assert_eq!(self.said.recv_timeout(TIMEOUT).unwrap(), expected);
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
    let bench = Bench::start(Mood::Slow, DriverConfig::default());
    bench.ask(Ask::Append("a"));
    bench.log.await_calls(1);
    for _ in 0..100 {
        bench.ask(Ask::Append("b"));
    }
    // An answer to the last request proves that all before it were stepped.
    bench.ask(Ask::Say(1));
    bench.expect(Output::Echo(1));
    bench.log.set(Mood::Well);
    bench.expect(Output::Durable(1));
    bench.expect(Output::Durable(101));
    assert_eq!(bench.log.commits(), vec![1, 100]);
    bench.stop();
    let stats = bench.handle.stats();
    assert_eq!((stats.syncs, stats.writes), (2, 101));
}

#[test]
fn nothing_is_reported_durable_before_the_sync_returns() {
    let bench = Bench::start(Mood::Slow, DriverConfig::default());
    bench.ask(Ask::Append("a"));
    bench.log.await_calls(1);
    bench.ask(Ask::Say(1));
    bench.expect(Output::Echo(1));
    assert!(bench.said.try_recv().is_err());
    bench.log.set(Mood::Well);
    bench.expect(Output::Durable(1));
}

#[test]
fn the_log_writes_while_the_machine_does_postponed_work() {
    let bench = Bench::start(Mood::Well, DriverConfig::default());
    let (end_work, end) = mpsc::channel();
    bench.ask(Ask::AppendAndPostpone(end));
    bench.log.await_calls(1);
    end_work.send(()).unwrap();
    bench.expect(Output::Durable(1));
}

#[test]
fn a_failed_write_poisons_for_good() {
    let bench = Bench::start(Mood::Well, DriverConfig::default());
    bench.ask(Ask::Append("kept"));
    bench.expect(Output::Durable(1));
    bench.log.set(Mood::Broken);
    bench.ask(Ask::Append("lost"));
    bench.expect(Output::IoFailed);
    bench.log.set(Mood::Well);
    assert!(matches!(bench.exit(), DriverExit::Poisoned(LogError::Failed(_))));
    assert_eq!(bench.log.entries(), vec!["kept"]);
    assert!(matches!(bench.handle.request(Ask::Say(1)), Err(RequestError::Stopped(Ask::Say(1)))));
}

#[test]
fn a_machine_panic_ends_the_driver_with_its_message() {
    let bench = Bench::start(Mood::Well, DriverConfig::default());
    bench.ask(Ask::Append("kept"));
    bench.expect(Output::Durable(1));
    bench.ask(Ask::Panic);
    assert!(matches!(bench.exit(), DriverExit::Panicked(words) if words == "told to"));
    assert_eq!(bench.log.entries(), vec!["kept"]);
}

#[test]
fn a_full_disk_switches_to_the_reserve_and_back() {
    let config = DriverConfig { space_retry: Nanos::from_millis(1), ..DriverConfig::default() };
    let bench = Bench::start(Mood::OrdinaryFull, config);
    bench.ask(Ask::Append("a"));
    bench.expect(Output::NoSpace);
    bench.expect(Output::Durable(1));
    bench.ask(Ask::Append("b"));
    bench.expect(Output::Durable(2));
    bench.log.set(Mood::Full);
    bench.ask(Ask::Append("c"));
    let calls = bench.log.calls.load(SeqCst);
    bench.log.await_calls(calls + 4);
    assert!(bench.said.try_recv().is_err(), "a write that is held is not reported");
    bench.log.set(Mood::Well);
    bench.expect(Output::SpaceAgain);
    bench.expect(Output::Durable(3));
    assert_eq!(bench.log.entries(), vec!["a", "b", "c"]);
    bench.stop();
}

#[test]
fn a_stop_does_not_wait_for_a_disk_that_is_full_to_the_last() {
    let bench = Bench::start(Mood::Full, DriverConfig { drain_max: Nanos::from_millis(1), ..DriverConfig::default() });
    bench.ask(Ask::Append("a"));
    bench.expect(Output::NoSpace);
    bench.handle.stop();
    assert!(matches!(bench.exit(), DriverExit::StoppedEarly));
}

#[test]
fn a_stop_finishes_what_was_accepted() {
    let bench = Bench::start(Mood::Slow, DriverConfig::default());
    bench.ask(Ask::Append("a"));
    bench.log.await_calls(1);
    bench.ask(Ask::Append("b"));
    bench.handle.stop();
    assert!(matches!(bench.handle.request(Ask::Append("c")), Err(RequestError::Stopped(_))));
    bench.log.set(Mood::Well);
    bench.expect(Output::Durable(1));
    bench.expect(Output::Durable(2));
    assert!(matches!(bench.exit(), DriverExit::Stopped));
    assert_eq!(bench.log.entries(), vec!["a", "b"]);
}

#[test]
fn an_abort_writes_nothing_more() {
    let bench = Bench::start(Mood::Slow, DriverConfig::default());
    bench.ask(Ask::Append("under way"));
    bench.log.await_calls(1);
    bench.ask(Ask::Append("waiting"));
    bench.ask(Ask::Say(1));
    bench.expect(Output::Echo(1));
    bench.handle.abort();
    // The machine waits for nothing; the log thread for the write in progress.
    bench.log.set(Mood::Well);
    assert!(matches!(bench.exit(), DriverExit::StoppedEarly));
    assert_eq!(bench.log.entries(), vec!["under way"]);
}

#[test]
fn old_entries_come_back_and_released_ones_do_not() {
    let bench = Bench::start(Mood::Well, DriverConfig::default());
    for (n, text) in ["a", "b", "c"].into_iter().enumerate() {
        bench.ask(Ask::Append(text));
        bench.expect(Output::Durable(n as u64 + 1));
    }
    bench.ask(Ask::Fetch { first: 2, last: 3 });
    bench.expect(Output::Fetched(Some(vec!["b".into(), "c".into()])));
    bench.ask(Ask::Release(2));
    // The next write is made after the release.
    bench.ask(Ask::Append("d"));
    bench.expect(Output::Durable(4));
    bench.ask(Ask::Append("e"));
    bench.expect(Output::Durable(5));
    bench.ask(Ask::Fetch { first: 2, last: 3 });
    bench.expect(Output::Fetched(None));
    bench.ask(Ask::Fetch { first: 3, last: 3 });
    bench.expect(Output::Fetched(Some(vec!["c".into()])));
}

#[test]
fn a_deadline_wakes_an_idle_machine() {
    let bench = Bench::start(Mood::Well, DriverConfig::default());
    bench.ask(Ask::Wake { after: Nanos::from_millis(5) });
    bench.expect(Output::Woken);
    bench.stop();
}

/// Blocks the machine thread at each output until told to go on.
fn stuck_sink() -> (impl OutputSink<Output>, mpsc::Sender<()>, mpsc::Receiver<Output>) {
    let (go, wait) = mpsc::channel::<()>();
    let (tell, said) = mpsc::channel();
    let sink = move |output| {
        drop(tell.send(output));
        let _ = wait.recv();
    };
    (sink, go, said)
}

#[test]
fn a_full_queue_rejects_and_its_waiters_are_served_in_order() {
    let (sink, go, said) = stuck_sink();
    let config = DriverConfig { requests_max: 2, ..DriverConfig::default() };
    let bench = Bench::start_with(Mood::Well, config, transport(), said, sink);
    bench.ask(Ask::Say(0));
    bench.expect(Output::Echo(0));
    bench.ask(Ask::Say(1));
    bench.ask(Ask::Say(2));
    assert!(matches!(bench.handle.request(Ask::Say(9)), Err(RequestError::Busy(Ask::Say(9)))));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let mut third = std::pin::pin!(bench.handle.request_wait(Ask::Say(3)));
        let mut fourth = std::pin::pin!(bench.handle.request_wait(Ask::Say(4)));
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
fn a_thread_outside_any_runtime_can_wait_for_room() {
    let (sink, go, said) = stuck_sink();
    let config = DriverConfig { requests_max: 1, ..DriverConfig::default() };
    let bench = Bench::start_with(Mood::Well, config, transport(), said, sink);
    bench.ask(Ask::Say(0));
    bench.expect(Output::Echo(0));
    bench.ask(Ask::Say(1));
    let handle = bench.handle.clone();
    let waiter = std::thread::spawn(move || handle.request_blocking(Ask::Say(2)));
    drop(go);
    waiter.join().unwrap().unwrap();
    bench.expect(Output::Echo(1));
    bench.expect(Output::Echo(2));
    bench.stop();
    assert!(matches!(bench.handle.request_blocking(Ask::Say(3)), Err(RequestError::Stopped(_))));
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
fn a_pushing_transport_is_rejected_when_full_and_notified_of_room() {
    let (sink, go, said) = stuck_sink();
    let driver = Driver::<ScriptedMachine>::new(DriverConfig { frames_max: 2, ..DriverConfig::default() });
    let events = driver.event_sink();
    let (room, has_room) = mpsc::channel();
    let room = Mutex::new(room);
    driver.on_room(move || room.lock().unwrap().send(()).unwrap_or_default());
    let handle = driver.start(ScriptedMachine::default(), MemLog::new().open(), transport(), sink).unwrap();
    handle.request(Ask::Say(0)).unwrap();
    assert_eq!(said.recv_timeout(TIMEOUT).unwrap(), Output::Echo(0));
    let mut three = (0..3).map(frame).collect::<Vec<_>>();
    assert!(events.push_all(&mut three), "an empty queue takes any batch");
    assert!(three.is_empty());
    let mut more = vec![frame(3)];
    assert!(!events.push_all(&mut more));
    assert_eq!(more.len(), 1);
    assert!(has_room.try_recv().is_err());
    drop(go);
    has_room.recv_timeout(TIMEOUT).unwrap();
    assert!(events.push_all(&mut more));
    for n in 0..4 {
        assert_eq!(said.recv_timeout(TIMEOUT).unwrap(), Output::Frame(format!("frame {n}")));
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
    let bench = Bench::start(Mood::Slow, config);
    bench.ask(Ask::Append("two bytes and more"));
    bench.log.await_calls(1);
    bench.ask(Ask::Say(1));
    // The machine takes only the write's completion now, not requests.
    assert!(bench.said.try_recv().is_err(), "a request was heard while the disk was behind");
    bench.log.set(Mood::Well);
    // Which of the two it hears first is open once the disk has caught up.
    let mut said = [bench.said.recv_timeout(TIMEOUT).unwrap(), bench.said.recv_timeout(TIMEOUT).unwrap()];
    said.sort_by_key(|said| matches!(said, Output::Echo(_)));
    assert_eq!(said, [Output::Durable(1), Output::Echo(1)]);
    bench.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_cross_from_one_driver_to_another() {
    let network = MemNetwork::new(MemConfig::default());
    let ends = [Arc::new(join(&network, 1)) as Arc<dyn Transport>, Arc::new(join(&network, 2))];
    let mut heard = Vec::new();
    let mut handles = Vec::new();
    for end in &ends {
        let (tell, said) = tokio::sync::mpsc::unbounded_channel();
        let outputs = move |output| drop(tell.send(output));
        let config = DriverConfig::default();
        let log = MemLog::new().open();
        handles.push(Driver::spawn(ScriptedMachine::default(), log, Arc::clone(end), outputs, config).unwrap());
        heard.push(said);
    }
    handles[0].request(Ask::Send { to: NodeId(2), text: "hello" }).unwrap();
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
) -> (DriverHandle<Ask>, tokio::sync::mpsc::UnboundedReceiver<Output>) {
    let (tell, said) = tokio::sync::mpsc::unbounded_channel();
    let outputs = move |output| drop(tell.send(output));
    let driver = Driver::new(config);
    end.deliver_to(Arc::new(driver.event_sink()));
    let room = Arc::downgrade(end);
    driver.on_room(move || room.upgrade().iter().for_each(|end| end.resume()));
    let runtime = tokio::runtime::Handle::current();
    let transport = Arc::clone(end) as Arc<dyn Transport>;
    (driver.start_on(&runtime, ScriptedMachine::default(), log, transport, outputs).unwrap(), said)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_give_each_other_frames_and_write_where_they_run() {
    let network = MemNetwork::new(MemConfig::default());
    let ends = [1, 2].map(|id| Arc::new(join(&network, id)));
    let [(one, _), (two, mut heard)] =
        [&ends[0], &ends[1]].map(|end| start_task(end, MemLog::new().open(), DriverConfig::default()));
    assert_eq!(heard.recv().await, Some(Output::Link(true)));
    for _ in 0..200 {
        one.request(Ask::Send { to: NodeId(2), text: "hello" }).unwrap();
        assert_eq!(heard.recv().await, Some(Output::Frame("hello".into())));
    }
    for seq in 1..=200 {
        two.request(Ask::Append("text")).unwrap();
        assert_eq!(heard.recv().await, Some(Output::Durable(seq)));
    }
    two.request(Ask::Wake { after: Nanos::from_millis(1) }).unwrap();
    assert_eq!(heard.recv().await, Some(Output::Woken));
    for number in 0..500 {
        two.request(Ask::Say(number)).unwrap();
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
    panics.request(Ask::Panic).unwrap();
    assert!(matches!(panics.exited().await, DriverExit::Panicked(_)));
    let memory = MemLog::new().open();
    let log = DriverLog { writer: Box::new(Broken), reader: memory.reader };
    let (fails, mut said) = start_task(&ends[1], log, DriverConfig::default());
    fails.request(Ask::Append("lost")).unwrap();
    assert_eq!(said.recv().await, Some(Output::IoFailed));
    assert!(matches!(fails.exited().await, DriverExit::Poisoned(_)));
    assert_eq!(said.recv().await, None, "nothing is reported durable, and nothing after the failure");
}

#[tokio::test]
async fn a_task_that_panics_in_a_neighbours_hands_steps_nothing_more() {
    let network = MemNetwork::new(MemConfig::default());
    let ends = [1, 2].map(|id| Arc::new(join(&network, id)));
    let one_each = || DriverConfig { turn_inputs_max: 1, ..DriverConfig::default() };
    let [(one, _), (two, mut heard)] =
        [&ends[0], &ends[1]].map(|end| start_task(end, MemLog::new().open(), one_each()));
    assert_eq!(heard.recv().await, Some(Output::Link(true)));
    // The first one's turns follow each other before the second one's task hears how its machine ended.
    for text in ["panic", "after"] {
        one.request(Ask::Send { to: NodeId(2), text }).unwrap();
    }
    assert!(matches!(two.exited().await, DriverExit::Panicked(words) if words == "told to by a peer"));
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
