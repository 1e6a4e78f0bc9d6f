//! Runs the servers' rounds of Lua scripts, and the clients that send scripts.
//!
//! Lua cannot pause, so a round has a thread, as in the real server. The simulation and that thread take turns, and the
//! simulation decides when: while one runs, the other waits. So a seed replays exactly, and anything can happen while a
//! script is between two commands. A script lets simulated time pass by logging a number of milliseconds.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use triune_cache::testing::hosting::DurableCall;
use triune_cache::testing::server::{
    Clock, DurableRequest, DurableResult, Input, Reading, Round, ScriptHost, ServerCommand,
};
use triune_member::api::{Output, Reply, RequestError, RequestId};
use triune_transport::{GroupId, Nanos};

use super::{Ev, Simulation};

/// Events that must occur over many seeds.
pub const OF_ROUNDS: [&str; 3] = ["flush during a round", "election during a round", "slots moved during a round"];

/// Rare events that must occur over thousands of seeds.
pub const RARELY_OF_ROUNDS: [&str; 3] = ["crash during a round", "pause during a round", "snapshot during a round"];

/// The rounds that are running, on all members.
#[derive(Default)]
pub(super) struct Rounds {
    last_number: u64,
    by_number: BTreeMap<u64, RoundThread>,
    /// The requests that members work on, each with the number of its round.
    calls: BTreeMap<RequestId, (u64, DurableCall)>,
}

/// The simulation's end of a round's thread.
struct RoundThread {
    member: usize,
    turns: Sender<Turn>,
    waits: Receiver<Wait>,
    thread: JoinHandle<()>,
    /// The result of its request, until its next turn.
    result: Option<DurableResult>,
}

/// The thread's end. If the simulation's end is gone, the process has died, and the round ends without further waits.
struct Host {
    turns: Receiver<Turn>,
    waits: Sender<Wait>,
    time: Reading,
}

/// Lets a round run until it has to wait again. Its clock is frozen meanwhile.
struct Turn {
    time: Reading,
    result: Option<DurableResult>,
}

/// What ends a round's turn.
enum Wait {
    Time(Nanos),
    Durable(GroupId, Box<DurableRequest>),
    End(Box<Input>),
}

impl Rounds {
    pub(super) fn waits_for(&self, id: RequestId) -> bool {
        self.calls.contains_key(&id)
    }

    fn run_at(&self, n: usize) -> bool {
        self.by_number.values().any(|round| round.member == n)
    }
}

impl Simulation {
    /// After the other clients have stopped, these continue until they have read the final state.
    pub(super) fn ask_scripts(&mut self) {
        if self.scripts.has_read_last() {
            return;
        }
        self.scripts.has_long_scripts &= !self.quiet;
        let pause = self.scripts.rng.exponential(Nanos::from_millis(50 * self.slowdown));
        self.events.push(self.now.after(pause), Ev::ScriptClient);
        if !self.stopped
            && let Some(socket) = self.scripts.hang_up()
        {
            self.close_connection(socket);
        }
        let members = Vec::from_iter(self.servers.keys().copied());
        while self.scripts.wants_connection()
            && let Some(&n) = self.scripts.rng.pick(&members)
        {
            let socket = self.connect(n);
            let bytes = self.scripts.connected(socket);
            self.send(socket, bytes);
        }
        let requests =
            if self.stopped { Vec::from_iter(self.scripts.read_last(self.now)) } else { self.scripts.call(self.now) };
        for (socket, bytes) in requests {
            self.send(socket, bytes);
        }
    }

    pub(super) fn begin_round(&mut self, n: usize, round: Box<Round>) {
        self.rounds.last_number += 1;
        let number = self.rounds.last_number;
        self.rounds.by_number.insert(number, RoundThread::spawn(n, round));
        self.plan_round(number);
    }

    /// Gives the round a turn, unless its process is paused or has died.
    pub(super) fn run_round(&mut self, number: u64) -> Result<(), String> {
        let Some(n) = self.rounds.by_number.get(&number).map(|round| round.member) else { return Ok(()) };
        if self.nodes[n].paused {
            self.counters.hit("pause during a round");
            self.events.push(self.now.after(Nanos::from_millis(20)), Ev::Round(number));
            return Ok(());
        }
        let time = self.reading(n).read();
        let round = self.rounds.by_number.get_mut(&number).expect("just seen");
        match round.run(time).ok_or("a round of scripts has panicked")? {
            Wait::Time(span) => self.events.push(self.now.after(span), Ev::Round(number)),
            Wait::Durable(group, request) => {
                let (durable, call) = self.durable_call(n, group, *request);
                let id = self.call_member_with(n, call, durable.wait);
                self.rounds.calls.insert(id, (number, durable));
            }
            Wait::End(input) => {
                self.rounds.by_number.remove(&number).expect("just seen").end();
                self.tell_server(n, *input);
            }
        }
        Ok(())
    }

    pub(super) fn round_answered(&mut self, n: usize, id: RequestId, result: Result<Reply, RequestError>) {
        let (number, durable) = self.rounds.calls.remove(&id).expect("the caller checked");
        match durable.answered(result) {
            Break(result) => {
                self.rounds.by_number.get_mut(&number).expect("it ends with its member").result = Some(result);
                self.plan_round(number);
            }
            Continue(call) => {
                let id = self.call_member_with(n, call, durable.wait);
                self.rounds.calls.insert(id, (number, durable));
            }
        }
    }

    /// Ends the rounds of a process that has died.
    pub(super) fn stop_rounds(&mut self, n: usize) {
        for (_, round) in self.rounds.by_number.extract_if(.., |_, round| round.member == n) {
            self.counters.hit("crash during a round");
            round.end();
        }
        self.rounds.calls.retain(|_, (number, _)| self.rounds.by_number.contains_key(number));
    }

    /// Counts what member `n` does while one of its rounds runs.
    pub(super) fn count_during_round(&mut self, n: usize, output: &Output) {
        use triune_cache::internal::store::{CacheStore, Event};
        let event = match output {
            Output::Flush(_) => "flush during a round",
            Output::Role { .. } => "election during a round",
            Output::Snapshot { .. } => "snapshot during a round",
            Output::Store { event, .. } if matches!(event.get::<CacheStore>(), Some(Event::Ownership(_))) => {
                "slots moved during a round"
            }
            _ => return,
        };
        self.counters.add(event, self.rounds.run_at(n).into());
    }

    /// Schedules the next turn. Occasionally the thread waits long for a processor.
    fn plan_round(&mut self, number: u64) {
        let rng = &mut self.scripts.rng;
        let mean = if rng.below(20) == 0 { Nanos::from_millis(20) } else { Nanos::from_micros(300) };
        self.events.push(self.now.after(rng.exponential(mean)), Ev::Round(number));
    }
}

impl RoundThread {
    fn spawn(member: usize, round: Box<Round>) -> Self {
        let (turns, host_turns) = channel();
        let (host_waits, waits) = channel();
        let run = move || {
            let Ok(Turn { time, .. }) = host_turns.recv() else { return };
            let mut host = Host { turns: host_turns, waits: host_waits, time };
            let input = round.run(&mut host);
            let _process_died = host.waits.send(Wait::End(Box::new(input)));
        };
        let thread = thread::Builder::new().stack_size(Round::STACK_BYTES).spawn(run).unwrap();
        Self { member, turns, waits, thread, result: None }
    }

    /// Returns `None` if the thread has panicked.
    fn run(&mut self, time: Reading) -> Option<Wait> {
        self.turns.send(Turn { time, result: self.result.take() }).ok()?;
        self.waits.recv().ok()
    }

    /// Returns when the thread has exited, so that nothing runs concurrently with the simulation.
    fn end(self) {
        drop((self.turns, self.waits));
        self.thread.join().expect("a round of scripts has panicked");
    }
}

impl Host {
    /// Ends the turn, and returns the result that comes with the next one.
    fn wait(&mut self, wait: Wait) -> Option<DurableResult> {
        self.waits.send(wait).ok()?;
        let Turn { time, result } = self.turns.recv().ok()?;
        self.time = time;
        result
    }
}

impl Clock for Host {
    fn read(&self) -> Reading {
        self.time.clone()
    }
}

impl ScriptHost for Host {
    fn durable(&mut self, group: GroupId, request: DurableRequest) -> DurableResult {
        self.wait(Wait::Durable(group, Box::new(request))).unwrap_or(DurableResult::Unknown)
    }

    /// Only `PUBLISH` calls this, and no script uses its number of receivers.
    fn run_on_server(&mut self, _: ServerCommand) -> Vec<u8> {
        b":0\r\n".to_vec()
    }

    fn log(&mut self, _: u8, line: &str) {
        self.wait(Wait::Time(Nanos::from_millis(line.parse().expect("a number of milliseconds"))));
    }
}
