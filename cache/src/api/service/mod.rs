//! The Redis service: one thread that owns the cache's `Server`, and the sockets of its clients.
//!
//! ```text
//! sockets ◀─▶ connection tasks ◀─▶ Server ◀─▶ event loop ◀── CacheService ◀── the member, the peer transport
//!                                                └─▶ MemberClient (keys, transactions), peer transport
//! ```
//!
//! If the main runtime has several workers, they read and write the sockets (`workers.rs`). Otherwise the thread does.
//! It runs even if the Redis ports are closed, because any member can become a group's leader.

mod commits;
mod connection;
mod durable;
mod event_loop;
mod handle;
mod local;
mod machine;
mod recording;
mod relay;
mod scripts;
mod socket;
mod survey;
mod users;
mod wake_queue;
mod workers;

use std::net::SocketAddr;
use std::sync::Arc;
use std::{io, thread};

use async_trait::async_trait;
use tokio::runtime::{Builder, LocalOptions};
use triune_listener::login::random;
use triune_listener::{BindError, HostPort, Listeners, Protocol, ServeError};
use triune_member::clock::boot_time;
use triune_member::host::{Departure, Host, HostedService};
use triune_member::limits::memory::MemoryBudget;

pub use self::commits::{Commits, Exec, ExecError, Executed};
use self::event_loop::EventLoop;
pub use self::handle::CacheService;
use self::handle::{BoundPort, ServiceStats};
pub use self::local::LocalConnection;
pub use self::survey::Survey;
use crate::Budget;
use crate::api::config::Settings;
use crate::api::hosting::{CLUSTER_ADDRESS, SERVICE, STANDALONE_ADDRESS};
use crate::api::server::{self, Capacities, Round};
use crate::messages::Mode;
pub use crate::model::resp::Reply;
use crate::store::durable::RequestLimit;
use crate::store::{CacheDecisions, CacheStore, CurrentMaxMemory, Forwarder, Limits, limits};

/// A port for Redis clients.
#[derive(Clone, Debug)]
pub struct Port {
    /// Whether clients see one Redis server, or a Redis Cluster.
    pub mode: Mode,
    /// The address to bind.
    pub addr: SocketAddr,
    /// The address to which Cluster and Sentinel clients are sent.
    pub advertise: HostPort,
}

/// Adds the cache and its metrics to `host`, and starts its thread. Every member needs it, even one without a Redis
/// port.
///
/// # Errors
/// If a setting is invalid, or the thread cannot start.
pub(crate) fn start(host: &mut Host, listeners: &Listeners, settings: &Settings) -> Result<CacheService, ServeError> {
    settings.validate()?;
    let store_limits = store_limits(settings, host.settings().memory);
    let window_ms = settings.invalidation_window.as_millis().try_into().unwrap_or(u64::MAX);
    host.set_replicated_limit(limits::INVALIDATION_WINDOW_MS, window_ms);

    let (cache, inbox) =
        CacheService::new(boot_time, Arc::clone(&host.member_client().clock), settings.cluster_database);
    host.member_client().add_extension(CurrentMaxMemory(Arc::clone(&inbox.shared.txn_bytes_max)));
    host.member_client().add_extension::<Arc<dyn Forwarder>>(Arc::new(cache.clone()));
    let server = server_settings(host, settings, store_limits.maxmemory);
    let logins = listeners.logins().clone();
    let recorder = listeners.requests().add_port(PROTOCOL.name);

    let run = move || {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .thread_name("scripts")
            .thread_stack_size(Round::STACK_BYTES)
            .build_local(LocalOptions::default())?;
        // Waking a task is cheaper than waking the future of `block_on`.
        runtime.block_on(runtime.spawn_local(EventLoop::new(server, inbox, logins, recorder).run()))?
    };
    let thread =
        thread::Builder::new().name("cache".into()).spawn(run).map_err(|error| ServeError::Thread("cache", error))?;

    host.add_service(Box::new(Thread { cache: cache.clone(), thread: Some(thread) }));
    host.route(SERVICE, Arc::new(cache.clone()));
    host.member_client().observe(Arc::new(cache.clone()));
    listeners.collectors().add(Arc::new(cache.clone()));

    let measure = |limit, used: fn(ServiceStats) -> u64| {
        let cache = cache.clone();
        host.member_client().gauges().measure(limit, move || used(cache.stats()));
    };
    measure(limits::SCRIPT_BYTES, |stats| stats.used.script_bytes as u64);
    measure(limits::TRACKING_BYTES, |stats| stats.used.tracking_bytes as u64);

    host.add_store::<CacheStore>(store_limits);
    host.add_store::<CacheDecisions>(());
    host.reserve_request_bytes(settings.request_bytes_max);
    Ok(cache)
}

fn store_limits(settings: &Settings, memory: MemoryBudget) -> Limits {
    Limits {
        turn_budget: Budget(20_000_000),
        policy: settings.maxmemory_policy,
        maxmemory: settings.maxmemory.bytes(memory),
        taken_bytes_max: memory.buffer_bytes(Limits::default().taken_bytes_max),
    }
}

/// Serves Redis' protocol until the member stops.
///
/// # Errors
/// If a port cannot be bound.
pub(crate) async fn listen(
    host: &mut Host,
    listeners: &Listeners,
    cache: &CacheService,
    ports: &[Port],
) -> Result<(), BindError> {
    let limit = listeners.limit(limits::CONNECTIONS, PROTOCOL);
    for Port { mode, addr, advertise } in ports {
        let (name, number) = match mode {
            Mode::Standalone => ("redis", STANDALONE_ADDRESS),
            Mode::Cluster => ("redis-cluster", CLUSTER_ADDRESS),
        };
        host.client_addrs.set(number, advertise.to_string());
        let acceptor = listeners.bind(*addr, Protocol { name, ..PROTOCOL }, limit.clone()).await?;
        let workers = workers::available();
        cache.listen(BoundPort { acceptor, limit: limit.clone(), mode: *mode, closing: host.closing(), workers });
    }
    Ok(())
}

fn server_settings(host: &Host, settings: &Settings, maxmemory: u64) -> server::Settings {
    let member = host.settings();
    server::Settings {
        node: host.node(),
        seed: u64::from_le_bytes(random()),
        cluster_database: settings.cluster_database,
        maxmemory,
        policy: settings.maxmemory_policy,
        tracking_table_max_keys: 1_000_000,
        connections_max: member.limits.len(limits::CONNECTIONS),
        capacities: Capacities {
            script_bytes: member.limits.len(limits::SCRIPT_BYTES),
            tracking_bytes: member.limits.len(limits::TRACKING_BYTES),
            // A reply is in memory twice while it passes to its connection.
            reply_bytes: member.memory.buffer_bytes(Capacities::default().reply_bytes),
        },
        request_limit: RequestLimit(settings.request_bytes_max),
        busy_reply_threshold_ms: 5000,
        keyspace_events: settings.notify_keyspace_events,
        tuning: Default::default(),
        process_usage: Some(machine::usage),
        process_id: std::process::id(),
    }
}

/// The cache's thread, as a part of the member's start and shutdown.
struct Thread {
    cache: CacheService,
    thread: Option<thread::JoinHandle<io::Result<()>>>,
}

#[async_trait]
impl HostedService for Thread {
    async fn failure(&self) -> String {
        self.cache.stopped().await;
        "the cache's thread terminated".into()
    }

    fn begin_stop(&self) {
        self.cache.input(server::Input::Stopping);
    }

    async fn departure(&self) -> Departure {
        match self.cache.departure().await {
            server::Departure::Idle => Departure::Idle,
            server::Departure::Busy => Departure::Busy,
            server::Departure::Stranded => Departure::Stranded,
        }
    }

    /// Waits until the ports and all connections are closed.
    async fn close(&mut self) {
        self.cache.stop();
        let Some(thread) = self.thread.take() else { return };
        if let Ok(Ok(Err(error))) = tokio::task::spawn_blocking(|| thread.join()).await {
            tracing::error!(%error, "the cache's thread failed");
        }
        self.cache.sockets_closed().await;
    }
}

/// A host that is dropped before its start must not leave the thread and its ports behind.
impl Drop for Thread {
    fn drop(&mut self) {
        self.cache.stop();
    }
}

const PROTOCOL: Protocol = Protocol {
    name: "redis",
    alpn: &[],
    plain_reply: b"-ERR this port requires TLS\r\n",
    rejection: b"-ERR max number of clients reached\r\n",
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rows_taken_ahead_of_a_flush_get_at_most_a_sixteenth_of_the_memory() {
        let taken_mib =
            |budget_mib: u64| store_limits(&Settings::default(), MemoryBudget(budget_mib << 20)).taken_bytes_max >> 20;
        assert_eq!([256, 1_024, 4_096, 65_536].map(taken_mib), [16, 64, 256, 256]);
    }
}
