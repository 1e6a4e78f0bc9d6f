//! The Redis door: one thread that owns the cache's [`Server`](triune_cache::server::Server) and its sockets.
//!
//! ```text
//! clients ◀─▶ connection tasks ◀─▶ Server ◀─▶ event loop ◀── Handle ◀── the member, the peer transport
//!                                                └─▶ Bridge (durable class, transactions), peer transport
//! ```
//!
//! At the owner, a memory-class command involves no other thread. The thread runs even if the Redis ports are closed,
//! because any member can become the owner.

mod connection;
mod durable;
mod event_loop;
mod handle;
mod saved;
mod scripts;
mod source;
mod users;

use std::sync::Arc;
use std::{io, thread};

use anyhow::Context as _;
use tokio::runtime::{Builder, LocalOptions};
use triune_cache::server::{Round, Settings};
use triune_transport::Transport;

use self::event_loop::EventLoop;
pub(crate) use self::handle::{Figures, Handle, Inbox, Port};
pub(crate) use self::source::BoundKeys;
use super::Bridge;

/// The door's thread. It runs until [`Handle::stop`].
pub(crate) struct Thread(thread::JoinHandle<io::Result<()>>);

impl Thread {
    pub(crate) fn spawn(
        settings: Settings,
        inbox: Inbox,
        bridge: Arc<Bridge>,
        transport: Arc<dyn Transport>,
    ) -> anyhow::Result<Self> {
        let run = move || {
            let runtime = Builder::new_current_thread()
                .enable_all()
                .thread_name("scripts")
                .thread_stack_size(Round::STACK_BYTES)
                .build_local(LocalOptions::default())?;
            // Waking a task is cheaper than waking the future of `block_on`.
            runtime.block_on(runtime.spawn_local(EventLoop::new(settings, inbox, bridge, transport).run()))?
        };
        thread::Builder::new().name("cache".into()).spawn(run).map(Self).context("cannot start the cache's thread")
    }

    /// Waits until the ports and all connections are closed.
    pub(crate) async fn join(self) {
        if let Ok(Ok(Err(error))) = tokio::task::spawn_blocking(|| self.0.join()).await {
            tracing::error!(%error, "the cache's thread failed");
        }
    }
}

/// What a client beyond the connection limit receives.
pub(crate) const TOO_MANY_CLIENTS: &[u8] = b"-ERR max number of clients reached\r\n";
