//! A lane joins the commands of many callers into pipelines. Each database has one of each [`Traffic`], for all users.
//!
//! ```text
//! callers ─▶ queue ─▶ round ─┬─▶ one user's pipeline ─────▶ connection ─┬─▶ replies, then the next round
//!                            └─▶ another user's pipeline ─▶ connection ─┘
//! ```
//!
//! A round takes what has queued up during the one before. The server works on one batch of a connection at a time, so
//! sending earlier would gain little. A task of its own does the I/O, so a caller that is dropped cannot tear a command.
//!
//! 1. A command is sent at most once, and not at all if its caller has gone by then.
//! 2. A round begins when the server has answered or dropped all commands of the last one. So a write whose caller has
//!    gone is not overtaken by that caller's next write, not even on a new connection or as another user.
//! 3. The queue and the round together have at most [`QUEUE_BYTES_MAX`], or one larger command. Other callers wait.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::sleep;
use triune_member::Error;

use super::connector::{Connector, result_of, unanswered};
use crate::api::service::LocalConnection;
use crate::model::resp::{Parser, Reply};
use crate::model::slot::slot;

/// The callers' end of a lane. The task ends when this is dropped.
#[derive(Debug)]
pub(super) struct Lane {
    queue: mpsc::UnboundedSender<Request>,
    /// Bounds the queue. A permit is one byte.
    capacity: Arc<Semaphore>,
}

/// What a lane carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Traffic {
    /// In a pipeline with writes, reads would go through the log and wait for the disk.
    Reads,
    Writes,
    /// `FILL.GET` without a wait. The server batches it only with its like.
    Tokens,
}

/// Decides the race between a lane that sends a write, and its caller that withdraws it at a timeout.
#[derive(Clone, Debug, Default)]
pub(super) struct Claim(Arc<AtomicBool>);

struct Request {
    user: Arc<str>,
    command: Vec<u8>,
    /// Set for a write that must not run late.
    claim: Option<Claim>,
    reply: oneshot::Sender<Result<Reply, Error>>,
    _capacity: OwnedSemaphorePermit,
}

/// The lane's task.
struct Driver {
    connector: Connector,
    database: u8,
    /// By user.
    pipelines: BTreeMap<Arc<str>, Pipeline>,
}

/// A connection, with its part of the current round.
#[derive(Default)]
struct Pipeline {
    connection: Option<LocalConnection>,
    requests: Vec<Request>,
}

impl Lane {
    pub(super) fn start(runtime: &Handle, connector: Connector, database: u8) -> Self {
        let (queue, requests) = mpsc::unbounded_channel();
        let driver = Driver { connector, database, pipelines: BTreeMap::new() };
        runtime.spawn(driver.run(requests));
        Self { queue, capacity: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)) }
    }

    /// Runs an encoded command once, without a timeout.
    pub(super) async fn call(&self, user: &Arc<str>, command: &[u8], claim: Option<Claim>) -> Result<Reply, Error> {
        let bytes = (command.len() + REQUEST_BYTES).min(QUEUE_BYTES_MAX) as u32;
        let capacity = Arc::clone(&self.capacity).acquire_many_owned(bytes).await.expect("it is never closed");
        let (reply, replied) = oneshot::channel();
        let request = Request { user: Arc::clone(user), command: command.to_vec(), claim, reply, _capacity: capacity };
        self.queue.send(request).map_err(|_| Error::stopped())?;
        replied.await.unwrap_or_else(|_| Err(unanswered()))
    }
}

impl Claim {
    /// Returns true for the first side that calls it.
    pub(super) fn win(&self) -> bool {
        !self.0.swap(true, Ordering::Relaxed)
    }
}

impl Driver {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<Request>) {
        let mut requests = Vec::new();
        while queue.recv_many(&mut requests, ROUND_COMMANDS_MAX).await > 0 {
            let mut bytes = 0;
            for request in requests.drain(..) {
                // A large command gets a round of its own. The server closes a connection whose buffers exceed
                // `maxmemory`, and that must not hit other callers.
                if bytes + request.command.len() > ROUND_BYTES_MAX {
                    self.run_round().await;
                    bytes = 0;
                }
                bytes += request.command.len();
                self.pipelines.entry(Arc::clone(&request.user)).or_default().requests.push(request);
            }
            self.run_round().await;
        }
    }

    async fn run_round(&mut self) {
        if self.pipelines.len() > IDLE_CONNECTIONS_MAX {
            self.pipelines.retain(|_, pipeline| !pipeline.requests.is_empty());
        }
        let mut running = Vec::new();
        for (user, pipeline) in &mut self.pipelines {
            if !pipeline.requests.is_empty() {
                running.push(pipeline.run(&self.connector, user, self.database));
            }
        }
        join_all(running).await;
    }
}

impl Pipeline {
    /// Answers all requests.
    async fn run(&mut self, connector: &Connector, user: &str, database: u8) {
        if let Err(error) = self.try_run(connector, user, database).await {
            for request in self.requests.drain(..) {
                let _caller_is_gone = request.reply.send(Err(error.clone()));
            }
        }
    }

    /// After an error, the connection is gone and the unanswered requests remain.
    async fn try_run(&mut self, connector: &Connector, user: &str, database: u8) -> Result<(), Error> {
        let idle = self.connection.take().and_then(|mut connection| connection.is_open().then_some(connection));
        if connector.session.is_closed() {
            return Err(Error::stopped());
        }
        let mut connection = match idle {
            Some(connection) => connection,
            None => connector.open(user, database).await?,
        };

        self.requests.retain(|request| !request.reply.is_closed() && request.claim.as_ref().is_none_or(Claim::win));
        let commands = self.take_commands();
        let count = self.requests.len();
        let mut replies = Vec::with_capacity(count);
        let result = connection.pipeline_until(&commands, count, &mut replies, self.stalled_write_abandoned()).await;
        for (request, reply) in self.requests.drain(..replies.len()).zip(replies) {
            let _caller_is_gone = request.reply.send(result_of(reply));
        }
        result.map_err(|_| unanswered())?;
        self.connection = Some(connection);
        Ok(())
    }

    /// Sorts the requests by slot, and joins their commands. Those of one key keep their order.
    ///
    /// The server batches only consecutive commands of one group, and a group has ranges of slots. Unsorted, a sharded
    /// cache would commit the writes almost one by one.
    fn take_commands(&mut self) -> Vec<u8> {
        self.requests.sort_by_cached_key(|request| slot_of(&request.command));
        let mut commands = self.requests.iter_mut().map(|request| mem::take(&mut request.command));
        let mut joined = commands.next().unwrap_or_default();
        for command in commands {
            joined.extend(command);
        }
        joined
    }

    /// Completes when the pipeline is stalled, and the caller of one of its writes has gone.
    ///
    /// That caller may continue on another member, so this one must not resend the write when it finds a leader. As on
    /// a port, hanging up prevents that. It also leaves the other writes without an answer, which is why a pipeline
    /// that makes progress is left alone.
    async fn stalled_write_abandoned(&mut self) {
        if self.requests.iter().any(|request| request.claim.is_some()) {
            sleep(STALL).await;
        }
        poll_fn(|context| {
            let mut writes = self.requests.iter_mut().filter(|request| request.claim.is_some());
            if writes.any(|write| write.reply.poll_closed(context).is_ready()) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }
}

/// Returns the slot of a command's first argument, which is the key in all commands of the typed client.
fn slot_of(command: &[u8]) -> Option<u16> {
    let mut parser = Parser::default();
    let args = parser.parse(command).ok()??;
    args.get(1).copied().map(slot)
}

const QUEUE_BYTES_MAX: usize = 4 << 20;
/// The memory of a request without its command.
const REQUEST_BYTES: usize = 256;
const ROUND_COMMANDS_MAX: usize = 512;
/// The server reads this far ahead, so it notices a hang-up behind a whole round.
const ROUND_BYTES_MAX: usize = 1 << 20;
const IDLE_CONNECTIONS_MAX: usize = 128;
/// The shortest default election timeout.
const STALL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::connector::command;

    #[test]
    fn a_pipeline_is_sorted_by_slot_and_keeps_the_order_of_each_key() {
        assert!(slot(b"b") < slot(b"a"));
        let set_a = command(&[b"SET", b"a", b"1"]);
        let set_b = command(&[b"SET", b"b", b"1"]);
        let remove_a = command(&[b"DEL", b"a"]);
        let mut pipeline = Pipeline::default();
        for encoded in [&set_a, &set_b, &remove_a] {
            pipeline.requests.push(Request {
                user: "root".into(),
                command: encoded.clone(),
                claim: None,
                reply: oneshot::channel().0,
                _capacity: Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap(),
            });
        }
        assert_eq!(pipeline.take_commands(), [set_b, set_a, remove_a].concat());
    }
}
