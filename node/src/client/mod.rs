//! The typed client of a whole member. It bundles the clients of the three stores, and adds transactions and the
//! application's own stores.

mod connection;
mod guards;
mod store;
mod txn;

use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use triune_cache::Cache;
use triune_kv::{Kv, KvStream, Leader, Lock};
use triune_listener::Listeners;
use triune_member::Error;
use triune_member::store::PlainStore;
use triune_mq::{ConsumerGroup, Topic};

use self::connection::Connection;
pub use self::guards::FailedGuard;
pub use self::store::Store;
pub use self::txn::{Outcome, Txn};
use crate::commit::Commits;

/// Reads and writes all stores through this process's member, which need not be the leader.
///
/// A clone is cheap, and so are the handles that its methods return. Permissions, limits and the audit log apply as to
/// a client on a port. Once the member has stopped, every call fails with [`Stopped`](crate::ErrorKind::Stopped).
#[derive(Clone)]
pub struct Client {
    kv: triune_kv::Client,
    cache: triune_cache::Client,
    mq: triune_mq::Client,
    connection: Connection,
}

impl Client {
    pub(crate) fn new(
        listeners: &Listeners,
        kv: triune_kv::Client,
        cache: triune_cache::Client,
        mq: triune_mq::Client,
        commits: Arc<Commits>,
    ) -> Self {
        Self { kv, cache, mq, connection: Connection::new(listeners, commits) }
    }

    /// Returns the keys of the key-value store that begin with `prefix`, such as `"order/"`.
    pub fn kv<T>(&self, prefix: &str) -> Kv<T> {
        self.kv.kv(prefix)
    }

    /// Returns the keys of the cache that begin with `prefix`, such as `"user:"`.
    pub fn cache<T>(&self, prefix: &str) -> Cache<T> {
        self.cache.cache(prefix)
    }

    /// Returns a topic of the queue, to send and to receive records.
    pub fn topic<T>(&self, name: &str) -> Topic<T> {
        self.mq.topic(name)
    }

    /// Returns a handle to the settings of a consumer group or a share group.
    pub fn consumer_group(&self, name: &str) -> ConsumerGroup {
        self.mq.consumer_group(name)
    }

    /// Returns a store of your own. If the node was started without it, each use of the handle fails with
    /// [`Invalid`](crate::ErrorKind::Invalid).
    pub fn store<S: PlainStore>(&self) -> Store<S> {
        Store::new(self.connection.clone())
    }

    /// Begins a transaction across any of the stores.
    pub fn txn(&self) -> Txn {
        Txn::new(self.connection.clone(), self.cache.clone())
    }

    /// Waits for the lock `name`, which then renews itself until it is dropped. See [`triune_kv::Client::lock`].
    pub fn lock(&self, name: impl Display) -> impl Future<Output = Result<Lock, Error>> + Send {
        self.kv.lock(name)
    }

    /// Like [`Self::lock`], but returns `None` if the lock is held.
    pub fn try_lock(&self, name: impl Display) -> impl Future<Output = Result<Option<Lock>, Error>> + Send {
        self.kv.try_lock(name)
    }

    /// Waits to become the leader of the election `name`. That is a lock whose `value` others can
    /// [observe](Self::observe).
    pub fn campaign<T: Serialize + ?Sized>(
        &self,
        name: impl Display,
        value: &T,
    ) -> impl Future<Output = Result<Lock, Error>> + Send {
        self.kv.campaign(name, value)
    }

    /// Streams the leader of the election `name`: the current one, and then each change. `None` means that there is no
    /// candidate.
    pub fn observe<T: Serialize + DeserializeOwned + 'static>(
        &self,
        name: impl Display,
    ) -> impl Future<Output = Result<KvStream<Option<Leader<T>>>, Error>> + Send {
        self.kv.observe::<T>(name)
    }

    /// Returns a client with the permissions of the user `name`, which apply while authentication is on. The default
    /// is `root`.
    #[must_use]
    pub fn as_user(&self, name: &str) -> Self {
        Self {
            kv: self.kv.as_user(name),
            cache: self.cache.as_user(name),
            mq: self.mq.as_user(name),
            connection: self.connection.with_session(self.connection.session.as_user(name)),
        }
    }

    /// Returns a client whose calls take at most this long, with their retries. The default is 10 s. It does not limit
    /// the wait for a lock, a change or a record.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self {
            kv: self.kv.timeout(timeout),
            cache: self.cache.timeout(timeout),
            mq: self.mq.timeout(timeout),
            connection: self.connection.with_session(self.connection.session.with_timeout(timeout)),
        }
    }

    /// Returns the key-value store's own client, with this user and timeout. It also has the TTL of locks, and the whole
    /// etcd API.
    pub const fn kv_client(&self) -> &triune_kv::Client {
        &self.kv
    }

    /// Returns the cache's own client, with this user and timeout. It also opens connections for any Redis command.
    pub const fn cache_client(&self) -> &triune_cache::Client {
        &self.cache
    }

    /// Returns the queue's own client, with this user and timeout.
    pub const fn mq_client(&self) -> &triune_mq::Client {
        &self.mq
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("session", &self.connection.session).finish_non_exhaustive()
    }
}
