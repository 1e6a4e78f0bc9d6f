//! The typed client: a Kafka client inside the member, whose connections have no socket.
//!
//! Background tasks make all requests that change a client's state. A caller's future only passes a message to one of
//! them and waits, so it can be dropped at any await.
//!
//! ```text
//! Sending  ─▶ producer: a task for each topic and each partition     Produce
//! Consumer ◀─ fetcher: a task for each partition                     Fetch
//! Record   ─▶ assignment: one task                                   ConsumerGroupHeartbeat, OffsetCommit
//! Worker   ◀─ offers: one task, and one for each replicated group    ShareGroupHeartbeat, ShareFetch that only waits
//! Job      ─▶ locks: a task for each replicated group                ShareFetch, ShareAcknowledge
//! ```

mod assignment;
mod claim;
mod consumer;
mod context;
mod dead_letters;
mod errors;
mod fetcher;
mod locks;
mod membership;
mod message;
mod offers;
mod producer;
mod settings;
mod share_session;
mod topic;
mod worker;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use triune_listener::{HostPort, Listeners, Protocol, ServeError};
use triune_member::host::Host;

pub use self::claim::Checkpoint;
pub use self::consumer::{Consumer, Record};
use self::context::Context;
pub use self::message::Message;
use self::producer::Producers;
pub use self::producer::Sent;
pub use self::settings::ConsumerGroup;
pub use self::topic::{Sending, Topic};
pub use self::worker::{Job, Worker};
use crate::api::Endpoint;
use crate::config::Settings;
use crate::store::limits;

/// Adds the queue to `host`, and returns its client. All members of a cluster must add it. It opens no port.
///
/// # Errors
/// If a setting is out of range.
///
/// # Panics
/// Outside a Tokio runtime, or if `host` already has the queue.
pub fn add(host: &mut Host, listeners: &Listeners, settings: &Settings) -> Result<Client, ServeError> {
    settings.check()?;
    let endpoint = Endpoint::add(host, listeners, settings);
    let context = Context::new(host, endpoint, listeners.local_session().clone());
    Ok(Client { context: Arc::new(context), producers: Arc::default() })
}

/// Serves Kafka's protocol on `addr` until the member stops. Kafka clients are sent to the same address.
///
/// # Errors
/// If the port cannot be bound, or clients cannot connect to its address. For `0.0.0.0`, use [`listen_advertising`].
pub async fn listen(
    host: &mut Host,
    listeners: &Listeners,
    client: &Client,
    addr: SocketAddr,
) -> Result<(), ServeError> {
    let advertise = HostPort::advertising(addr)?;
    listen_advertising(host, listeners, client, addr, &advertise).await
}

/// Like [`listen`], but sends Kafka clients to `advertise`.
///
/// # Errors
/// If the port cannot be bound.
pub async fn listen_advertising(
    host: &mut Host,
    listeners: &Listeners,
    client: &Client,
    addr: SocketAddr,
    advertise: &HostPort,
) -> Result<(), ServeError> {
    const PROTOCOL: Protocol = Protocol::binary("kafka");
    let acceptor = listeners.bind(addr, PROTOCOL, listeners.limit(limits::CONNECTIONS, PROTOCOL)).await?;
    client.context.endpoint.accept(host, acceptor, advertise);
    Ok(())
}

/// Makes the Kafka port serve both the host of a container and other containers, as `triune dev` does. All members
/// must run in this container.
///
/// Clients on the container's own networks are sent to the address that they reached, and all others to the advertised
/// one. Those others can also replace the advertised port, without a login: it becomes the port in the `Host` header
/// of an HTTP request `GET /advertise`. So use this only for development.
pub fn advertise_from_container(client: &Client) {
    client.context.endpoint.advertise_from_container();
}

/// The queue's client within a member's process. [`add`] returns it, and a clone is cheap.
///
/// It works on any member, also for partitions that only other members store. Permissions, quotas, limits, the audit
/// log and traces apply as they do on the Kafka port. Its `client.id` is `triune`.
#[derive(Clone)]
pub struct Client {
    context: Arc<Context>,
    producers: Arc<Producers>,
}

impl Client {
    /// Returns a handle to a topic whose values are `T`s in JSON. It makes no request, and the topic need not exist.
    pub fn topic<T>(&self, name: &str) -> Topic<T> {
        Topic::new(self.clone(), name.into())
    }

    /// Returns a handle to the settings of a consumer group or a share group. It makes no request.
    pub fn consumer_group(&self, name: &str) -> ConsumerGroup {
        ConsumerGroup { client: self.clone(), name: name.into() }
    }

    /// Returns a client with the permissions and quotas of this user, instead of those of `root`. As on a port,
    /// permissions apply while authentication is on.
    #[must_use]
    pub fn as_user(&self, name: &str) -> Self {
        Self { context: Arc::new(self.context.as_user(name)), producers: Arc::clone(&self.producers) }
    }

    /// Returns a client whose calls take at most this long, with all their retries. Default 10 s. Waiting for the next
    /// record or job has no limit.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self { context: Arc::new(self.context.with_timeout(timeout)), producers: Arc::clone(&self.producers) }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("user", &self.context.user).finish_non_exhaustive()
    }
}
