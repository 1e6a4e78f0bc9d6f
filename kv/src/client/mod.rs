//! The typed client. It is an etcd client whose requests enter the API where those of the port do.
//!
//! | module | responsibility |
//! |---|---|
//! | `kv`, `write`, `entry`, `stream` | keys and values with types |
//! | `lock`, `lease`, `election` | the guard and its task; its renewals; observing a leader |
//! | `admission` | limits the acquisitions of locks that are in progress |
//! | `range`, `feed` | reads; watches that resume |
//! | `connection` | gRPC calls, their retries and their errors |
//!
//! Generic code only encodes and decodes. It calls the rest through boxed futures, which are compiled here, and once.

mod admission;
mod connection;
mod election;
mod entry;
mod feed;
mod kv;
mod lease;
mod lock;
mod range;
mod stream;
mod write;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::Serialize;
use tokio::sync::watch;
use triune_listener::LocalSession;
use triune_member::codec::{Codec, Json};
use triune_member::host::Host;
use triune_member::{BoxError, Error, ErrorKind};

use self::admission::Admission;
use self::connection::Connection;
pub use self::election::Leader;
pub use self::entry::{Change, Entry};
pub use self::kv::Kv;
pub use self::lock::Lock;
use self::lock::{Candidate, IfHeld};
pub use self::stream::KvStream;
pub use self::write::Write;
use crate::api::EtcdApi;
use crate::api::channel::Channel;

/// The key-value store, from within the process of any member. [`add`](crate::add) returns it, and a clone is cheap.
///
/// Permissions, limits, the quota, the audit log, traces and metrics apply as they do on the port. A call waits through
/// an election or an overload until its [timeout](Self::timeout). The [kind](ErrorKind) of an error says whether a
/// write has happened.
#[derive(Clone, Debug)]
pub struct Client {
    connection: Arc<Connection>,
    admission: Arc<Admission>,
    lock_ttl: Duration,
    /// Becomes true when a graceful shutdown begins. The task of each lock has a receiver.
    stopping: watch::Sender<bool>,
}

impl Client {
    pub(crate) fn new(host: &mut Host, etcd: &EtcdApi, session: &LocalSession) -> Self {
        let stopping = watch::Sender::new(false);
        let locks = stopping.clone();
        // Tell the holders, and wait for the revocations. Otherwise the next candidates would wait for a whole TTL.
        host.before_stop(async move {
            locks.send_replace(true);
            locks.closed().await;
        });
        let admission = Arc::new(Admission::new());
        Self { connection: Connection::new(etcd, session.clone()), admission, lock_ttl: LOCK_TTL, stopping }
    }

    /// Returns a client with the permissions of the user `name`, which apply while authentication is on. The default
    /// is `root`.
    #[must_use]
    pub fn as_user(&self, name: &str) -> Self {
        Self { connection: self.connection.as_user(name), ..self.clone() }
    }

    /// Returns a client whose calls take at most this long, with their retries. The default is 10 s.
    ///
    /// It does not limit the wait for a change or for the holder of a lock, only how long that may be without a leader.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self { connection: self.connection.with_timeout(timeout), ..self.clone() }
    }

    /// Returns a client whose calls are a part of a trace. `header` is the value of a W3C `traceparent` header, and is
    /// ignored if it is malformed. It does not apply to renewals, to the wait for changes, or to [`Self::channel`].
    #[must_use]
    pub fn traceparent(&self, header: &str) -> Self {
        Self { connection: self.connection.with_traceparent(header), ..self.clone() }
    }

    /// Returns a client whose locks and campaigns expire this long after their last renewal. The default is 10 s.
    ///
    /// Others wait this long after a holder has crashed. A holder keeps its lock through an outage of about half this
    /// time, up to 3 minutes. The TTL is rounded up to whole seconds, and to at least 2 s and 1.5 election timeouts.
    #[must_use]
    pub fn lock_ttl(&self, ttl: Duration) -> Self {
        Self { lock_ttl: ttl, ..self.clone() }
    }

    /// Returns the keys that begin with `prefix`, with values of the type `T`. End the prefix with a separator, as in
    /// `"order/"`.
    pub fn kv<T>(&self, prefix: &str) -> Kv<T> {
        Kv::new(Arc::clone(&self.connection), prefix.into())
    }

    /// Waits for the lock `name`. Callers get it in FIFO order, also those of `etcdctl lock`. It is not reentrant.
    ///
    /// A member puts up to eight waiters of a name into that order at a time. Further ones queue in its process, where
    /// they need no lease, and where the callers of other members can pass them. A burst of any names also waits there.
    ///
    /// As in etcd, the lock uses all keys under `name/`, and the user must be allowed to read and write them. So `a`
    /// also waits for the earlier callers of `a/b`. Keep names outside the prefix of any [`Kv`], as in `lock/order/17`,
    /// or its lists and watches will find the keys of the lock.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if this member loses the cluster during the wait. [`ErrorKind::Invalid`] if there is
    /// other data under `name/`, or the name is empty.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the queue, and releases the lock if it was acquired.
    pub fn lock(&self, name: impl Display) -> impl Future<Output = Result<Lock, Error>> + Send {
        self.acquire(name.to_string(), Ok(Bytes::new()), IfHeld::Wait)
    }

    /// Like [`Self::lock`], but returns `None` if the lock is held.
    pub fn try_lock(&self, name: impl Display) -> impl Future<Output = Result<Option<Lock>, Error>> + Send {
        let acquiring = self.acquire(name.to_string(), Ok(Bytes::new()), IfHeld::Fail);
        async move {
            match acquiring.await {
                Err(error) if error.kind() == ErrorKind::Conflict => Ok(None),
                result => result.map(Some),
            }
        }
    }

    /// Waits to become the leader of the election `name`. This is a [lock](Self::lock) whose `value` others can
    /// [observe](Self::observe), also with `etcdctl elect --listen`. The value is stored as JSON.
    pub fn campaign<T: Serialize + ?Sized>(
        &self,
        name: impl Display,
        value: &T,
    ) -> impl Future<Output = Result<Lock, Error>> + Send {
        let value = serde_json::to_vec(value).map(Bytes::from).map_err(BoxError::from);
        self.acquire(name.to_string(), value, IfHeld::Wait)
    }

    /// Like [`Self::campaign`], with the codec `C`.
    pub fn campaign_with<T, C: Codec<T>>(
        &self,
        name: impl Display,
        value: &T,
    ) -> impl Future<Output = Result<Lock, Error>> + Send {
        self.acquire(name.to_string(), C::encode(value), IfHeld::Wait)
    }

    /// Streams the leader of the election `name`: the current one, and then each change. `None` means that there is no
    /// candidate. A leader that is replaced at once may be skipped.
    ///
    /// # Errors
    /// As [`Kv::watch`].
    pub fn observe<T: 'static>(
        &self,
        name: impl Display,
    ) -> impl Future<Output = Result<KvStream<Option<Leader<T>>>, Error>> + Send
    where
        Json: Codec<T>,
    {
        self.observe_with::<T, Json>(name)
    }

    /// Like [`Self::observe`], with the codec `C`. A proposal of `etcdctl elect` is a `String` with the codec `Raw`.
    pub fn observe_with<T: 'static, C: Codec<T>>(
        &self,
        name: impl Display,
    ) -> impl Future<Output = Result<KvStream<Option<Leader<T>>>, Error>> + Send {
        let opening = election::observe(Arc::clone(&self.connection), &name.to_string());
        async move { Ok(KvStream::new(opening.await?, Leader::<T>::decode::<C>)) }
    }

    /// Returns the whole etcd API for this client's user, for example to manage users or to compact the history.
    pub fn channel(&self) -> Channel {
        self.connection.channel.clone()
    }

    pub(crate) fn api(&self) -> &EtcdApi {
        self.connection.channel.api()
    }

    fn acquire(
        &self,
        name: String,
        value: Result<Bytes, BoxError>,
        if_held: IfHeld,
    ) -> BoxFuture<'static, Result<Lock, Error>> {
        let Self { connection, admission, lock_ttl, stopping } = self.clone();
        let connection = connection.for_locks();
        let value = value.map_err(Error::encode);
        Box::pin(async move {
            let stopping = stopping.subscribe();
            let candidate = Candidate { connection, admission, name, value: value?, ttl: lock_ttl, if_held, stopping };
            candidate.acquire().await
        })
    }
}

/// Long enough for a holder to survive two elections in a row.
const LOCK_TTL: Duration = Duration::from_secs(10);
