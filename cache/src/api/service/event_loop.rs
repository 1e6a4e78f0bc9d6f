//! The main task of the service's thread: feeds events and deadlines to the server, and executes its effects.
//!
//! Each turn waits for something to happen, handles all messages that have arrived, and then drains the effects. An
//! effect that has to wait becomes a task, whose result is a later input. The connections have tasks of their own.

use std::collections::HashMap;
use std::io;
use std::ops::ControlFlow::{self, Break, Continue};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use triune_listener::ConnectionLimit;
use triune_listener::login::Logins;
use triune_listener::requests::Recorder;
use triune_member::MemberClient;
use triune_member::api::Request;
use triune_transport::Nanos;

use super::commits::{self, Commits};
use super::connection::{self, Redis};
use super::handle::{BoundPort, Inbox, Message, ServiceStats};
use super::scripts::{Host, ScriptRequest};
use super::socket::DirectSocket;
use super::users::{self, UserFeed};
use super::{durable, recording, workers};
use crate::DATABASES;
use crate::api::hosting::{self, SERVICE};
use crate::api::server::{self, DurableResult, Effect, Input, Settings};
use crate::messages::Mode;

pub(super) struct EventLoop {
    redis: Rc<Redis>,
    inbox: Inbox,
    member_client: Arc<MemberClient>,
    logins: Logins,
    /// Runs the transactions across stores. `None` until the application has supplied it.
    commits: Option<Arc<dyn Commits>>,
    /// `None` while no port is open.
    limit: Option<ConnectionLimit>,
    /// A task that fails or panics terminates the service, and with it the member.
    tasks: JoinSet<io::Result<Option<Input>>>,
    /// The tasks of the server's calls, by number, so that they can be cancelled.
    calls: HashMap<u64, AbortHandle>,
    /// The coordinators that wait for an [`Effect::Answer`], by its number.
    coordinators: HashMap<u64, oneshot::Sender<DurableResult>>,
    /// The channel on which script threads send commands to the server.
    script_requests: mpsc::UnboundedSender<ScriptRequest>,
    server_commands: mpsc::UnboundedReceiver<ScriptRequest>,
}

impl EventLoop {
    pub(super) fn new(settings: Settings, inbox: Inbox, logins: Logins, recorder: Recorder) -> Self {
        let member_client = Arc::clone(logins.member_client());
        let users = UserFeed::new(logins.clone());
        let redis = Rc::new(Redis::new(settings, Arc::clone(&inbox.shared), users, member_client.topology()));
        redis.server.borrow_mut().set_command_sink(Box::new(recorder));
        let (script_requests, server_commands) = mpsc::unbounded_channel();
        Self {
            redis,
            inbox,
            member_client,
            logins,
            commits: None,
            limit: None,
            tasks: JoinSet::new(),
            calls: HashMap::new(),
            coordinators: HashMap::new(),
            script_requests,
            server_commands,
        }
    }

    /// Runs until the service is stopped, or one of its tasks fails.
    pub(super) async fn run(mut self) -> io::Result<()> {
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut armed_for = Nanos::ZERO;
        let mut messages = Vec::new();
        let mut effects = Vec::new();
        // The thread serves the clients of other members too, so it is watched even if it has no port.
        let pulse = self.member_client.watchdog().watch("the cache".into());
        loop {
            tokio::select! {
                count = self.inbox.messages.recv_many(&mut messages, MESSAGES_PER_TURN) => {
                    // All handles are gone.
                    if count == 0 {
                        messages.push(Message::Stop);
                    }
                }
                Some(ended) = self.tasks.join_next() => match ended {
                    Err(error) if error.is_cancelled() => {}
                    ended => {
                        // A result must not overtake the changes that the member reported before it. Those come through
                        // the inbox, so it is emptied first.
                        while let Ok(message) = self.inbox.messages.try_recv() {
                            messages.push(message);
                        }
                        if let Some(input) = ended?? {
                            messages.push(Message::Input(input));
                        }
                    }
                },
                Some((command, answer)) = self.server_commands.recv() => {
                    let _round_ended = answer.send(self.redis.current_server().run_script_command(command));
                }
                () = self.redis.has_effects.notified() => {}
                () = &mut timer => {
                    armed_for = Nanos::MAX;
                    messages.push(Message::Input(Input::Wake));
                    self.publish_stats();
                    pulse.renew();
                }
            }

            // If the process was paused, the clients that disconnected meanwhile are dropped before anything else runs.
            self.redis.detect_stall();
            for message in messages.drain(..) {
                if self.handle(message).is_break() {
                    return Ok(());
                }
            }

            self.redis.server.borrow_mut().take_effects(&mut effects);
            // The state is published before the effects run. Other threads drop the changes of replicated keys unless
            // `wants_durable_changes` is set, and one of these effects may be a tracking client's first read.
            self.publish_state();
            // Tasks run in the order of their effects. The next request goes to the log first, which then works while
            // the connections write their replies to the last one.
            for effect in effects.extract_if(.., |effect| !matches!(effect, Effect::Wake(_))) {
                self.execute(effect);
            }
            for effect in effects.drain(..) {
                self.execute(effect);
            }

            let deadline = self.redis.server.borrow().next_deadline();
            // The timer is reset only for an earlier deadline, because a wake-up that comes too soon does no harm.
            // `armed_for` is `Nanos::MAX` after the timer has fired.
            if deadline < armed_for {
                armed_for = deadline;
                timer.as_mut().reset(Instant::now() + deadline.since((self.inbox.shared.now)()).into());
            }
        }
    }

    /// Handles a message from another thread. Breaks if the service must stop immediately.
    fn handle(&mut self, message: Message) -> ControlFlow<()> {
        match message {
            Message::Input(input) => self.step(input),
            Message::Listen(port) => {
                self.limit = Some(port.limit.clone());
                let redis = Rc::clone(&self.redis);
                self.tasks.spawn_local(async move {
                    match port.workers.clone() {
                        Some(runtime) => workers::serve_port(redis, runtime, port).await?,
                        None => serve_port(redis, port).await?,
                    }
                    Ok(None)
                });
            }
            Message::Connect(stream, client, kind) => {
                let redis = Rc::clone(&self.redis);
                self.tasks.spawn_local(async move {
                    let description = server::Client { kind, ..connection::describe(&client, Mode::Standalone) };
                    connection::serve(&redis, DirectSocket::new(stream, client.slot), description).await;
                    Ok(None)
                });
            }
            Message::Commits(commits) => self.commits = Some(commits),
            Message::Forward(group, call, timeout, sender) => {
                let number = self.redis.current_server().call(&*self.inbox.shared, group, *call, timeout);
                self.coordinators.insert(number, sender);
            }
            Message::Abandon => {
                for (number, _) in self.coordinators.extract_if(|_, coordinator| coordinator.is_closed()) {
                    self.redis.server.borrow_mut().cancel_call(number);
                }
            }
            Message::Departure(sender) => {
                let _gone = sender.send(self.redis.server.borrow().departure());
            }
            Message::Stop => return Break(()),
        }
        Continue(())
    }

    /// Updates what other threads read of the server without a message.
    fn publish_state(&self) {
        let server = self.redis.server.borrow();
        let shared = &self.inbox.shared;
        shared.wants_durable_changes.store(server.wants_durable_changes(), Ordering::SeqCst);
        shared.txn_bytes_max.store(server.maxmemory(), Ordering::Relaxed);
    }

    fn step(&mut self, input: Input) {
        if let Input::TimedDurable(call, ..) | Input::User(call, _) = &input {
            self.calls.remove(call);
        }
        self.redis.current_server().step(&*self.inbox.shared, input);
    }

    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Wake(id) => self.redis.wake(id),
            Effect::Send(to, frame) => {
                if let Some(transport) = self.member_client.transport() {
                    let _resent_if_lost = transport.send(to, SERVICE.channel, SERVICE.frame(&frame));
                }
            }
            Effect::Durable(call, group, request) => {
                let connections = self.redis.server.borrow().callers_of(call).count();
                let result = durable::call(Arc::clone(&self.member_client), group, request, connections);
                // `disconnect_signal_of` lets the member see whether the client has disconnected. It then stops
                // retrying the write.
                let result = self.redis.disconnect_signal_of(call).scope(result);
                let task = self.tasks.spawn_local(async move { Ok(Some(recording::timed(call, pin!(result)).await)) });
                self.calls.insert(call, task);
            }
            Effect::Commit(call, request) => {
                let result = self.redis.disconnect_signal_of(call).scope(commits::call(self.commits.clone(), request));
                let task = self.tasks.spawn_local(async move { Ok(Some(recording::timed(call, pin!(result)).await)) });
                self.calls.insert(call, task);
            }
            Effect::User(call, request) => {
                let result = self.redis.disconnect_signal_of(call).scope(users::call(self.logins.clone(), request));
                let task = self.tasks.spawn_local(async move { Ok(Some(Input::User(call, result.await))) });
                self.calls.insert(call, task);
            }
            Effect::Scripts(round) => {
                let clock = Arc::clone(&self.inbox.shared);
                let member_client = Arc::clone(&self.member_client);
                let mut host = Host { clock, member_client, server_commands: self.script_requests.clone() };
                self.tasks.spawn_blocking(move || Ok(Some(round.run(&mut host))));
            }
            Effect::Cancel(call) => {
                if let Some(task) = self.calls.remove(&call) {
                    task.abort();
                }
            }
            Effect::Prepared(id, txn) => self.notify_member(move || hosting::prepared(id, txn.clone())),
            Effect::Lease(group) => self.notify_member(move || Request::Lease(group)),
            Effect::HandedOver(group, epoch, to) => {
                self.notify_member(move || Request::HandedOver { group, epoch, to })
            }
            Effect::Eviction(group) => {
                // Retries can overtake each other, so each one reads the newest value.
                let redis = Rc::clone(&self.redis);
                self.notify_member(move || hosting::eviction(group, &redis.server.borrow()));
            }
            Effect::Used(group, uses) => {
                let _dropped_if_busy = self.member_client.request(hosting::used(group, uses));
            }
            Effect::Routing => {
                let redis = Rc::clone(&self.redis);
                let sharded = redis.server.borrow().routing().layout.sharded_database();
                self.inbox.shared.sharded_database.store(sharded.unwrap_or(DATABASES), Ordering::Relaxed);
                self.notify_member(move || hosting::routing(redis.server.borrow().routing()));
            }
            Effect::Answer(number, result) => {
                if let Some(coordinator) = self.coordinators.remove(&number) {
                    let _gone = coordinator.send(result);
                }
            }
            Effect::Resign(group) => {
                tracing::warn!(%group, "the cache has no lease after a failed leadership transfer; starting another transfer");
                self.notify_member(move || Request::Resign(group));
            }
        }
    }

    /// Sends a request in the background, and retries it while the member is busy.
    fn notify_member(&mut self, request: impl Fn() -> Request + 'static) {
        let member_client = Arc::clone(&self.member_client);
        self.tasks.spawn_local(async move {
            member_client.request_with_retry(request).await;
            Ok(None)
        });
    }

    fn publish_stats(&self) {
        let mut server = self.redis.server.borrow_mut();
        server.set_rejected_connections(self.limit.as_ref().map_or(0, ConnectionLimit::rejected));
        let stats =
            ServiceStats { counters: server.counters(), clients: self.redis.clients(), used: server.capacities_used() };
        *self.inbox.shared.stats.lock() = stats;
    }
}

/// Accepts connections until the port closes, and then waits for the open ones to close. This thread has the sockets.
async fn serve_port(redis: Rc<Redis>, BoundPort { acceptor, mode, mut closing, .. }: BoundPort) -> io::Result<()> {
    let mut acceptor = acceptor.move_here()?;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            _ = closing.wait_for(|closing| *closing) => break,
            Some(ended) = connections.join_next() => ended?,
            accepted = acceptor.accept() => {
                let redis = Rc::clone(&redis);
                connections.spawn_local(accepted.serve(move |stream, client| async move {
                    let description = connection::describe(&client, mode);
                    connection::serve(&redis, DirectSocket::new(stream, client.slot), description).await;
                }));
            }
        }
    }
    drop(acceptor);
    connections.join_all().await;
    Ok(())
}

const MESSAGES_PER_TURN: usize = 256;
