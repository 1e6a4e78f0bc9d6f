//! Scripts and functions. The test runs the rounds, and serves the log.

mod commands;
mod limits;
mod memory;
mod sandbox;
mod seeds;
mod transactions;

use std::thread;

use triune_cache::internal::{Batch, encode_request};
use triune_cache::testing::server::{
    Clock, DurableRequest, DurableResult, Effect, Input, Reading, Round, ScriptHost, Server, ServerCommand, Settings,
};
use triune_transport::{GroupId, Nanos};

use crate::cluster::{Cluster, Conn};
use crate::log::Log;

struct Simulation {
    cluster: Cluster,
    /// Takes the place of the cluster's log, because a round uses it while the test uses the cluster.
    log: Log,
}

struct Host<'a> {
    /// `None` while the test uses it.
    server: Option<&'a mut Server>,
    log: &'a mut Log,
    now: Nanos,
    /// Is called for each line of `redis.log`.
    on_log: &'a mut (dyn FnMut(&mut Log) + Send),
}

impl Simulation {
    fn new() -> Self {
        Self::with(Settings::default())
    }

    fn with(settings: Settings) -> Self {
        let settings = Settings { busy_reply_threshold_ms: 5000, ..settings };
        Self { cluster: Cluster::with(&settings).holding_log(), log: Log::default() }
    }

    fn connect(&mut self, member: usize, db: u8) -> Conn {
        let conn = self.cluster.connect(member);
        self.cluster.check(conn, &format!("SELECT {db}"), "+OK");
        conn
    }

    fn send(&mut self, conn: Conn, args: &[&str]) {
        let mut bytes = Vec::new();
        encode_request(&args.iter().map(|arg| arg.as_bytes()).collect::<Vec<_>>(), &mut bytes);
        self.cluster.send_bytes(conn, &bytes);
        self.cluster.deliver();
    }

    fn call(&mut self, conn: Conn, args: &[&str]) -> String {
        self.send(conn, args);
        self.output(conn)
    }

    fn eval(&mut self, conn: Conn, script: &str) -> String {
        self.call(conn, &["EVAL", script, "0"])
    }

    #[track_caller]
    fn check(&mut self, conn: Conn, commands: &str, output: &str) {
        self.cluster.send(conn, commands);
        assert_eq!(self.output(conn), output);
    }

    fn output(&mut self, conn: Conn) -> String {
        self.cluster.deliver();
        while !self.cluster.effects.is_empty() {
            self.carry_out(0, &mut |_| ());
            self.cluster.deliver();
        }
        self.cluster.output(conn)
    }

    fn carry_out(&mut self, index: usize, on_log: &mut (dyn FnMut(&mut Log) + Send)) {
        let (member, effect) = self.cluster.effects.remove(index);
        let now = self.cluster.now;
        let input = match effect {
            Effect::Scripts(round) => {
                let server = Some(&mut self.cluster.nodes[member].server);
                Host { server, log: &mut self.log, now, on_log }.run(round, || ())
            }
            Effect::Durable(call, _, request) => Input::Durable(call, self.log.serve(request, now)),
            _ => return,
        };
        self.cluster.replicate(&std::mem::take(&mut self.log.events));
        (0..3).for_each(|member| _ = self.cluster.apply(member));
        self.cluster.step(member, input);
    }

    /// Starts the waiting round, and calls `meanwhile` while its script is in `redis.log`. The script must end then.
    fn while_running(&mut self, meanwhile: impl FnOnce(&mut Cluster)) {
        let Some((member, Effect::Scripts(round))) = self.cluster.effects.pop() else { panic!("no round is waiting") };
        let (sender, has_logged) = std::sync::mpsc::channel();
        let (pause, has_ended) = std::sync::mpsc::channel::<()>();
        let on_log = &mut move |_: &mut Log| {
            sender.send(()).unwrap();
            has_ended.recv().unwrap_err();
        };
        // If an assertion fails, the cluster is dropped, which stops the script.
        let mut cluster = std::mem::replace(&mut self.cluster, Cluster::new());
        let input = Host { server: None, log: &mut self.log, now: cluster.now, on_log }.run(round, || {
            has_logged.recv_timeout(std::time::Duration::from_secs(60)).unwrap();
            meanwhile(&mut cluster);
            self.cluster = cluster;
            drop(pause);
        });
        self.cluster.step(member, input);
    }
}

impl Log {
    /// Another client's write to database 9.
    fn write(&mut self, command: &str, now: Nanos) {
        self.serve(
            DurableRequest::Write(Batch { db: 9, commands: format!("{command}\n").into(), ..Batch::default() }),
            now,
        );
    }
}

impl Host<'_> {
    fn run(mut self, round: Box<Round>, meanwhile: impl FnOnce()) -> Input {
        thread::scope(|scope| {
            let thread =
                thread::Builder::new().stack_size(Round::STACK_BYTES).spawn_scoped(scope, || round.run(&mut self));
            meanwhile();
            thread.unwrap().join().unwrap()
        })
    }
}

impl Clock for Host<'_> {
    fn read(&self) -> Reading {
        Reading { now: self.now, unix_ms: self.now.as_millis(), ..Reading::default() }
    }
}

impl ScriptHost for Host<'_> {
    fn durable(&mut self, _: GroupId, request: DurableRequest) -> DurableResult {
        self.log.serve(request, self.now)
    }

    fn run_on_server(&mut self, command: ServerCommand) -> Vec<u8> {
        self.server.as_mut().unwrap().run_script_command(command)
    }

    fn log(&mut self, _: u8, _: &str) {
        (self.on_log)(self.log);
    }
}

#[track_caller]
fn assert_has(reply: String, part: &str) {
    assert!(reply.contains(part), "{part:?} is not in {:?}", reply.get(..500).unwrap_or(&reply));
}
