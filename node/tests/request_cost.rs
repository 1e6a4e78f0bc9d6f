//! What recording a request costs, in counts that do not depend on the machine: no allocation, no system call and no
//! wake-up.

#![allow(unsafe_code, reason = "a counting allocator and a filter of system calls need it")]
#![allow(clippy::unwrap_used, reason = "a test")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

use triune_cache::internal::partition::{Ownership, StepResult};
use triune_cache::testing::server::{
    Client, Clock, DurableRequest, DurableResult, Effect, Input, Lease, Reading, Server, Settings,
};
use triune_cache::testing::{Durable, ReplyPolicy, Stamp};
use triune_listener::requests::{Caller, Load, Name, Outcome, Recorder, Requests, Subject, TraceContext, Traces};
use triune_member::api::{Call, Output, Reply, Request, Timeline};
use triune_member::{MemberClient, Port, PortError};
use triune_transport::{GroupId, Nanos};

#[test]
fn a_recorded_call_allocates_and_wakes_no_more_than_a_plain_one() {
    let member_client = Arc::new(MemberClient::default());
    member_client.connect(Box::new(ImmediateMember(Arc::downgrade(&member_client))));
    // No request is slow, however busy this machine is.
    // Traces are exported, but the caller does not record this one.
    let requests = Requests::new(Nanos::MAX.into(), Default::default(), Some(Traces::new(Default::default())));
    let recorder = requests.add_port("etcd");
    let plain = || cost_of(async { member_client.execute(Call::Health).await.unwrap() });
    // The first call allocates the member client's table.
    plain();

    // More users, clients and keys than any table has space for.
    for number in 0..2000 {
        let recorded = cost_of(async {
            let mut open = recorder.open("Put", caller(number));
            open.join_traces([TraceContext { trace_id: 1, span_id: 1, flags: 0 }]);
            open.stopwatch.time(pin!(member_client.execute(Call::Health))).await.unwrap();
            assert_eq!(open.stopwatch.stages().syncing, SYNC);
            recorder.count_use(&Subject::Key(None, open.record.caller.name), ONE);
            open.record.outcome = Outcome::Ok;
        });
        assert_eq!(recorded, plain());
    }
    assert!(!requests.report().remove(0).clients.is_empty());
}

#[test]
fn a_redis_pipeline_is_one_record_and_allocates_no_more_for_it() {
    let requests = Requests::new(Default::default(), Default::default(), None);
    let allocations = |recorder: Option<Recorder>| {
        let mut server = leader();
        let mut replica = Durable::default();
        if let Some(recorder) = recorder {
            server.set_command_sink(Box::new(recorder));
        }
        let connection = server.connect(Client::default());
        let pipeline = b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$5\r\nvalue\r\n".repeat(16);
        let mut before = 0;
        for round in 0..100 {
            // The first round allocates the buffers.
            if round == 1 {
                before = ALLOCATIONS.get();
            }
            let mut output = Vec::new();
            server.receive(&Fixed, connection, &pipeline);
            apply_writes(&mut server, &mut replica);
            server.take_output(connection, &mut output);
            assert_eq!(output.len(), 16 * "+OK\r\n".len());
        }
        ALLOCATIONS.get() - before
    };
    assert_eq!(allocations(Some(requests.add_port("redis"))), allocations(None));

    // Every record counts as slow here, so all are kept.
    let records = requests.report().remove(0).slow;
    assert_eq!(Vec::from_iter(records.iter().map(|record| (record.operation, record.count))), [("set", 16); 100]);
}

/// A system call ends the test's process with `SIGSYS`.
#[test]
#[cfg(target_os = "linux")]
fn recording_makes_no_system_call() {
    use std::sync::atomic::AtomicBool;
    use std::thread;

    static HAS_ENDED: AtomicBool = AtomicBool::new(false);
    let recorder = Requests::new(Nanos::MAX.into(), Default::default(), None).add_port("etcd");
    let record = move |number| {
        let mut open = recorder.open("Put", caller(number));
        recorder.count_use(&Subject::Key(None, open.record.caller.name), ONE);
        open.record.outcome = Outcome::Ok;
    };
    thread::spawn(move || {
        // The first clock read looks up the vDSO function.
        record(0);
        forbid_system_calls();
        (1..2000).for_each(&record);
        HAS_ENDED.store(true, Ordering::Release);
        // SAFETY: the thread holds no lock, and is never joined. A normal thread exit would make forbidden calls.
        unsafe { libc::syscall(libc::SYS_exit, 0) };
    });
    let has_ended = (0..60_000).any(|_| {
        thread::sleep(std::time::Duration::from_millis(1));
        HAS_ENDED.load(Ordering::Acquire)
    });
    assert!(has_ended);
}

/// Leaves this thread only `exit`, and `clock_gettime`, which is a real call on a machine without a fast clock.
#[cfg(target_os = "linux")]
fn forbid_system_calls() {
    let step = |code: u32, jt, k| libc::sock_filter { code: code as u16, jt, jf: 0, k };
    let mut filter = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ, 2, libc::SYS_exit as u32),
        step(libc::BPF_JMP | libc::BPF_JEQ, 1, libc::SYS_clock_gettime as u32),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_KILL_PROCESS),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: the kernel copies the program, which is valid during the call.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64), 0);
        assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, u64::from(libc::SECCOMP_MODE_FILTER), &raw const program), 0);
    }
}

fn caller(number: u32) -> Caller {
    let name = Name::new(&number.to_be_bytes());
    Caller { user: name, name, ..Caller::default() }
}

/// Runs a future that never waits, and returns its allocations and its wake-ups.
fn cost_of(work: impl Future) -> (u64, u64) {
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(Arc::clone(&wakes));
    let before = ALLOCATIONS.get();
    assert!(pin!(work).poll(&mut Context::from_waker(&waker)).is_ready());
    (ALLOCATIONS.get() - before, wakes.0.load(Ordering::Relaxed))
}

#[derive(Default)]
struct Wakes(AtomicU64);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// A member whose calls have all taken [`SYNC`] to sync.
struct ImmediateMember(Weak<MemberClient>);

impl Port for ImmediateMember {
    fn request(&self, request: Request) -> Result<(), PortError> {
        if let Request::Call { id, .. } = request {
            let timeline = Timeline { sent_at: Some(Nanos::ZERO), committed_at: Some(SYNC), sync: SYNC };
            let reply = Output::Reply { id, header: Default::default(), result: Ok(Reply::Health), timeline };
            self.0.upgrade().unwrap().deliver(reply);
        }
        Ok(())
    }

    fn request_wait(&self, request: Request) -> Result<(), PortError> {
        self.request(request)
    }
}

/// Returns the Redis server of a member that leads.
fn leader() -> Server {
    let settings = Settings::default();
    let node = settings.node;
    let mut server = Server::new(settings, &Fixed);
    server.step(&Fixed, Input::Leader(GroupId(0), Some(node), 1));
    server.step(&Fixed, Input::Begin(GroupId(0), 1));
    let mut effects = Vec::new();
    server.take_effects(&mut effects);
    for effect in effects {
        if let Effect::Durable(call, ..) = effect {
            server.step(&Fixed, Input::Durable(call, DurableResult::Step(StepResult::LeaderNumber(1))));
        }
    }
    let ownership = Ownership { leader_number: 1, ..Ownership::default() };
    server.step(&Fixed, Input::Ownership(GroupId(0), Box::new(ownership)));
    server
}

/// Commits what the server has proposed.
fn apply_writes(server: &mut Server, replica: &mut Durable) {
    let mut effects = Vec::new();
    server.take_effects(&mut effects);
    for effect in effects {
        if let Effect::Durable(call, _, DurableRequest::Write(batch)) = effect {
            let replies = replica.apply(&batch, Stamp { now_ms: 0, seed: 0 }, ReplyPolicy::Collect);
            server.step(&Fixed, Input::Durable(call, DurableResult::Replies(replies)));
        }
    }
}

/// Time is frozen, and the lease never expires.
struct Fixed;

impl Clock for Fixed {
    fn read(&self) -> Reading {
        let mut reading = Reading::default();
        reading.leases.set(GroupId(0), Some(Lease { epoch: 1, until: Nanos::MAX }));
        reading
    }
}

const ONE: Load = Load { requests: 1, bytes: 10 };
const SYNC: Nanos = Nanos(7);

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call goes to the system allocator unchanged. The default `realloc` calls `alloc`, so it counts too.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller keeps the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        // SAFETY: the caller keeps the contract of `dealloc`.
        unsafe { System.dealloc(at, layout) }
    }
}
