//! Serves a port whose sockets are on the workers of the main runtime.
//!
//! System calls and TLS take most of a command's time. So a worker accepts each client, and runs its
//! [relay](super::relay). The client's connection is still a task of the server's thread, the same as without workers.

use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use triune_listener::Client;
use triune_member::{ClientStream, DisconnectSignal};

use super::connection::{self, Redis, STALL_MIN};
use super::handle::BoundPort;
use super::relay::{self, RelayedSocket, WakeQueues};
use crate::api::server;
use crate::messages::Mode;

/// Returns the current runtime, if it should serve the sockets.
///
/// A single worker also runs the member, so it would only replace the server's thread as the limit. It also means that
/// the machine has no core to spare for the hand-over.
pub(super) fn available() -> Option<Handle> {
    Some(Handle::current()).filter(|runtime| runtime.metrics().num_workers() > 1)
}

/// Accepts connections until the port closes, and then waits for the open ones to close. Run it on the server's
/// thread.
///
/// # Errors
/// If the task of a connection panics.
pub(super) async fn serve_port(redis: Rc<Redis>, workers: Handle, port: BoundPort) -> io::Result<()> {
    let BoundPort { acceptor, mode, closing, .. } = port;
    let queues = WakeQueues::default();
    // Dropping this aborts its tasks, and with them the port and all relays.
    let mut background = JoinSet::new();
    background.spawn_on(Arc::clone(&queues.connections).announce(), &workers);
    background.spawn_local(Arc::clone(&queues.connections).deliver());
    background.spawn_local(Arc::clone(&queues.relays).announce());
    background.spawn_on(Arc::clone(&queues.relays).deliver(), &workers);
    background.spawn_local(watch_for_stalls(Rc::clone(&redis), workers.clone()));

    let (sender, mut arrivals) = mpsc::channel(ARRIVALS_MAX);
    let in_use = redis.shared().sockets_on_workers.subscribe();
    let client_in_use = in_use.clone();
    let port = acceptor.serve(closing, move |stream, client| {
        holding(relay_client(stream, client, mode, queues, sender), client_in_use)
    });
    background.spawn_on(holding(port, in_use), &workers);

    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(ended) = connections.join_next() => ended?,
            arrival = arrivals.recv() => {
                // The port has closed, and its last relay has ended.
                let Some(Arrival { socket, description, disconnect }) = arrival else { break };
                let redis = Rc::clone(&redis);
                connections.spawn_local(disconnect.scope(async move {
                    connection::serve(&redis, socket, description).await;
                }));
            }
        }
    }
    connections.join_all().await;
    Ok(())
}

/// Runs `work`, and drops `in_use` only after the sockets of `work`, also if it is cancelled.
async fn holding(work: impl Future<Output = ()>, in_use: watch::Receiver<()>) {
    work.await;
    drop(in_use);
}

/// A new client, on its way from a worker to the server's thread.
struct Arrival {
    socket: RelayedSocket,
    description: server::Client,
    disconnect: DisconnectSignal,
}

/// Announces a client to the server's thread, and runs its relay.
async fn relay_client(
    stream: ClientStream,
    client: Client,
    mode: Mode,
    queues: WakeQueues,
    arrivals: mpsc::Sender<Arrival>,
) {
    let description = connection::describe(&client, mode);
    let (relay, socket) = relay::split(stream, client.slot, queues);
    if arrivals.send(Arrival { socket, description, disconnect: DisconnectSignal::current() }).await.is_err() {
        return;
    }
    if let Err(error) = relay.run().await {
        tracing::debug!(addr = %client.remote, %error, "Redis connection failed");
    }
}

/// Reports a stall for as long as the workers run no task, as when an application blocks the runtime that it shares
/// with its member. Commands then grow old in their sockets, although the server's thread runs. It never returns.
async fn watch_for_stalls(redis: Rc<Redis>, workers: Handle) {
    loop {
        sleep(PROBE_INTERVAL).await;
        let mut probe = pin!(workers.spawn(async {}));
        // A known stall lasts until the workers run too. A new one may have begun right after the last probe.
        let patience = if redis.detect_stall() { PROBE_INTERVAL } else { Duration::from(STALL_MIN) - PROBE_INTERVAL };
        if timeout(patience, &mut probe).await.is_ok() {
            continue;
        }
        redis.on_stall();
        while timeout(PROBE_INTERVAL, &mut probe).await.is_err() {
            redis.on_stall();
        }
        // The workers only now begin with their backlog.
        redis.on_stall();
    }
}

/// It must be shorter than the time for which [`Redis::on_stall`] has an effect.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Further new clients wait in their own tasks, which the listener can cancel.
const ARRIVALS_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{Shutdown, SocketAddr, TcpStream};
    use std::sync::Barrier;

    use tokio::net::TcpListener;
    use tokio::runtime::{Builder, LocalOptions, Runtime};
    use tokio::task::{spawn_blocking, spawn_local};
    use triune_listener::{Acceptor, Connections};
    use triune_member::Watchdog;

    use super::*;

    fn runtime(workers: usize) -> Runtime {
        Builder::new_multi_thread().worker_threads(workers).enable_all().build().unwrap()
    }

    /// Serves a port on two workers while `test` runs. Its thread is the server's.
    fn with_port(members: usize, test: impl AsyncFnOnce(&Redis, &Handle, SocketAddr)) {
        let workers = runtime(2);
        let listener = workers.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let addr = listener.local_addr().unwrap();
        let limit = Connections::new(1_000).limit(1_000, b"");
        let acceptor = Acceptor::new(listener, limit.clone(), None, Watchdog::default().watch("the port".into()));
        let (_open, closing) = watch::channel(false);
        let port = BoundPort { acceptor, limit, mode: Mode::Standalone, closing, workers: None };

        let redis = Rc::new(connection::tests::redis(members));
        Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).unwrap().block_on(async {
            spawn_local(serve_port(Rc::clone(&redis), workers.handle().clone(), port));
            test(&redis, workers.handle(), addr).await;
        });
    }

    fn connect_and_half_close(addr: SocketAddr, commands: &str) -> TcpStream {
        let mut stream = TcpStream::connect(addr).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.write_all(commands.as_bytes()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        stream
    }

    #[test]
    fn a_single_worker_leaves_the_sockets_to_the_thread_of_the_server() {
        assert!(runtime(1).block_on(async { available() }).is_none());
        assert!(runtime(2).block_on(async { available() }).is_some());
    }

    #[test]
    fn each_of_many_clients_gets_its_own_replies_in_order() {
        with_port(1, async |_, _, addr| {
            let clients = (0..100).map(|client| {
                spawn_blocking(move || {
                    let words = (0..200).map(|number| format!("{client:03}-{number:03}"));
                    let commands: String = words.clone().map(|word| format!("ECHO {word}\r\n")).collect();
                    let replies: String = words.map(|word| format!("$7\r\n{word}\r\n")).collect();
                    assert_eq!(io::read_to_string(connect_and_half_close(addr, &commands)).unwrap(), replies);
                })
            });
            for client in clients.collect::<Vec<_>>() {
                client.await.unwrap();
            }
        });
    }

    #[test]
    fn the_command_of_a_client_that_left_while_the_workers_were_blocked_does_not_run() {
        with_port(3, async |redis, workers, addr| {
            let barrier = Arc::new(Barrier::new(3));
            for _ in 0..2 {
                let barrier = Arc::clone(&barrier);
                workers.spawn(async move {
                    barrier.wait();
                    barrier.wait();
                });
            }
            barrier.wait();
            let mut client = connect_and_half_close(addr, "PING\r\n");
            let noticed = timeout(Duration::from_secs(60), async {
                while !redis.detect_stall() {
                    sleep(Duration::from_millis(10)).await;
                }
            });
            let noticed = noticed.await;
            barrier.wait();
            noticed.expect("the stall is noticed");

            let mut reply = Vec::new();
            let reply = spawn_blocking(move || {
                let _may_be_reset = client.read_to_end(&mut reply);
                reply
            });
            assert_eq!(reply.await.unwrap(), b"");
        });
    }
}
