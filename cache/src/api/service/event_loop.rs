//! Feeds events and deadlines to the server, and carries out its effects.

use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet, yield_now};
use tokio::time::{Instant, sleep};
use triune_listener::ConnectionLimit;
use triune_listener::login::Logins;
use triune_member::Bridge;
use triune_member::api::Request;
use triune_transport::Nanos;

use super::commits::{self, Commits};
use super::connection::{self, Redis};
use super::handle::{Figures, Inbox, Message, Port};
use super::scripts::{Asked, Host};
use super::users::{self, UserFeed};
use super::{Source, durable, saved};
use crate::api::hosting::{self, SERVICE};
use crate::api::server::{DurableRequest, Effect, Input, Mode, Settings, SourceEvent};

pub(super) struct EventLoop {
    redis: Rc<Redis>,
    inbox: Inbox,
    bridge: Arc<Bridge>,
    logins: Logins,
    source: Option<Arc<dyn Source>>,
    commits: Option<Arc<dyn Commits>>,
    /// `None` while no port is open.
    limit: Option<ConnectionLimit>,
    /// A task that fails or panics ends the service, and with it the member.
    tasks: JoinSet<io::Result<Option<Input>>>,
    calls: HashMap<u64, AbortHandle>,
    questions: (mpsc::UnboundedSender<Asked>, mpsc::UnboundedReceiver<Asked>),
}

impl EventLoop {
    pub(super) fn new(settings: Settings, inbox: Inbox, logins: Logins, source: Option<Arc<dyn Source>>) -> Self {
        let (bridge, users) = (Arc::clone(logins.bridge()), UserFeed::new(logins.clone()));
        let redis = Rc::new(Redis::new(settings, Arc::clone(&inbox.shared), users, bridge.topology()));
        Self {
            redis,
            inbox,
            bridge,
            logins,
            source,
            commits: None,
            limit: None,
            tasks: JoinSet::new(),
            calls: HashMap::new(),
            questions: mpsc::unbounded_channel(),
        }
    }

    pub(super) async fn run(mut self) -> io::Result<()> {
        let (mut timer, mut armed_for) = (pin!(sleep(Duration::ZERO)), Nanos::ZERO);
        let (mut messages, mut effects) = (Vec::new(), Vec::new());
        let mut saving = None;
        loop {
            tokio::select! {
                count = self.inbox.messages.recv_many(&mut messages, MESSAGES_PER_TURN) => {
                    messages.extend((count == 0).then_some(Message::Stop));
                }
                Some(ended) = self.tasks.join_next() => match ended {
                    Err(error) if error.is_cancelled() => {}
                    ended => {
                        // A result must not overtake the changes that the member reported before it.
                        messages.extend(std::iter::from_fn(|| self.inbox.messages.try_recv().ok()));
                        messages.extend(ended??.map(Message::Input));
                    }
                },
                Some((question, answer)) = self.questions.1.recv() => {
                    drop(answer.send(self.redis.current_server().answer(question)));
                }
                () = self.redis.has_effects.notified() => {}
                () = &mut timer => {
                    armed_for = Nanos::MAX;
                    messages.push(Message::Input(Input::Wake));
                    self.publish_figures();
                }
            }
            self.redis.notice_stall();
            for message in messages.drain(..) {
                match message {
                    Message::Input(input) => self.step(input),
                    Message::Listen(port) => {
                        self.limit = Some(port.limit.clone());
                        self.tasks.spawn_local(accept(Rc::clone(&self.redis), port));
                    }
                    Message::Connect(stream, client) => {
                        let redis = Rc::clone(&self.redis);
                        self.tasks.spawn_local(async move {
                            connection::serve(&redis, stream, &client, Mode::Standalone).await;
                            Ok(None)
                        });
                    }
                    Message::Commits(commits) => self.commits = Some(commits),
                    Message::Departure(sender) => _ = sender.send(self.redis.server.borrow().departure()),
                    Message::Load(disk, done) => {
                        saved::load(&*disk, &mut self.redis.server.borrow_mut());
                        let _gone = done.send(());
                    }
                    Message::Save(disk) => saving = Some((disk, Instant::now())),
                    Message::Stop => return Ok(()),
                }
            }
            if let Some((disk, since)) = &saving
                && saved::try_save(&**disk, &mut self.redis.server.borrow_mut(), since.elapsed())
            {
                return Ok(());
            }
            self.redis.server.borrow_mut().take_effects(&mut effects);
            self.inbox
                .shared
                .wants_durable_changes
                .store(self.redis.server.borrow().wants_durable_changes(), Ordering::SeqCst);
            let txn_bytes_max = self.redis.server.borrow().maxmemory();
            self.inbox.shared.txn_bytes_max.store(txn_bytes_max, Ordering::Relaxed);
            effects.drain(..).for_each(|effect| self.execute(effect));
            let deadline = self.redis.server.borrow().next_deadline();
            if deadline < armed_for {
                armed_for = deadline;
                timer.as_mut().reset(Instant::now() + deadline.since((self.inbox.shared.now)()).into());
            }
            if self.redis.server.borrow_mut().defragment() {
                // The clients get a turn after each slice.
                self.redis.has_effects.notify_one();
                yield_now().await;
            }
        }
    }

    fn step(&mut self, input: Input) {
        if let Input::Durable(call, _) | Input::User(call, _) = &input {
            self.calls.remove(call);
        }
        self.redis.current_server().step(&*self.inbox.shared, input);
    }

    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Wake(id) => self.redis.wake(id),
            Effect::Send(to, frame) => {
                let _resent_if_lost =
                    self.bridge.transport().map(|it| it.send(to, SERVICE.channel, SERVICE.frame(&frame)));
            }
            Effect::Durable(call, group, request) => {
                let result = durable::call(Arc::clone(&self.bridge), group, request);
                let result = self.redis.presence_of(call).scope(result);
                let task = self.tasks.spawn_local(async move { Ok(Some(Input::Durable(call, result.await))) });
                self.calls.insert(call, task);
            }
            Effect::Commit(call, request) => {
                let result = self.redis.presence_of(call).scope(commits::call(self.commits.clone(), request));
                let task = self.tasks.spawn_local(async move { Ok(Some(Input::Durable(call, result.await))) });
                self.calls.insert(call, task);
            }
            Effect::User(call, request) => {
                let result = self.redis.presence_of(call).scope(users::call(self.logins.clone(), request));
                let task = self.tasks.spawn_local(async move { Ok(Some(Input::User(call, result.await))) });
                self.calls.insert(call, task);
            }
            Effect::Load(load) => {
                let source = self.source.as_ref().expect("only bound keys are loaded");
                let value = source.load(Arc::clone(&self.bridge), &load);
                self.tasks.spawn_local(async move { Ok(Some(Input::Source(SourceEvent::Loaded(load, value.await)))) });
            }
            Effect::Synced(revision) => self.inbox.shared.synced_revision.send_modify(|synced| *synced = revision),
            Effect::Scripts(round) => {
                let (clock, bridge) = (Arc::clone(&self.inbox.shared), Arc::clone(&self.bridge));
                let mut host = Host { clock, bridge, questions: self.questions.0.clone() };
                self.tasks.spawn_blocking(move || Ok(Some(round.run(&mut host))));
            }
            Effect::Cancel(call) => self.calls.remove(&call).iter().for_each(AbortHandle::abort),
            Effect::Prepared(id, txn) => self.tell_member(move || hosting::prepared(id, txn.clone())),
            Effect::KeepAwake(group) => {
                let read = durable::call(Arc::clone(&self.bridge), group, DurableRequest::CatchUp);
                self.tasks.spawn_local(async move {
                    read.await;
                    Ok(None)
                });
            }
            Effect::HandedOver(group, epoch, to) => self.tell_member(move || Request::HandedOver { group, epoch, to }),
            Effect::Warn(text) => tracing::warn!("{text}"),
            Effect::Resign(group) => {
                tracing::warn!(%group, "the cache has no lease after a failed leadership transfer; starting another transfer");
                self.tell_member(move || Request::Resign(group));
            }
        }
    }

    fn tell_member(&mut self, request: impl Fn() -> Request + 'static) {
        let bridge = Arc::clone(&self.bridge);
        self.tasks.spawn_local(async move {
            bridge.tell(request).await;
            Ok(None)
        });
    }

    fn publish_figures(&self) {
        let mut server = self.redis.server.borrow_mut();
        server.set_rejected_connections(self.limit.as_ref().map_or(0, ConnectionLimit::rejected));
        let figures = Figures {
            counters: server.counters(),
            clients: self.redis.clients(),
            used: server.capacities_used(),
            memory: server.stats(),
        };
        *self.inbox.shared.figures.lock() = figures;
    }
}

async fn accept(redis: Rc<Redis>, Port { acceptor, mode, mut closing, .. }: Port) -> io::Result<Option<Input>> {
    let mut acceptor = acceptor.move_here()?;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            _ = closing.wait_for(|closing| *closing) => break,
            Some(ended) = connections.join_next() => ended?,
            accepted = acceptor.accept() => {
                let redis = Rc::clone(&redis);
                connections.spawn_local(accepted.serve(move |stream, client| async move {
                    connection::serve(&redis, stream, &client, mode).await;
                }));
            }
        }
    }
    drop(acceptor);
    connections.join_all().await;
    Ok(None)
}

const MESSAGES_PER_TURN: usize = 256;
