//! [`Client`] and [`Cache`]. The generic code only formats keys and converts values; [`Namespace`] does the rest.

use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::io::DuplexStream;
use triune_listener::LocalSession;
use triune_member::codec::{Codec, Json};
use triune_member::{BoxError, Error, ErrorKind};

use super::caller::Caller;
use super::connector::command;
use super::fill::{Key, Loads, Miss, Resolution};
use super::lane::Traffic;
use crate::api::service::CacheService;
use crate::messages::ClientKind;
use crate::model::databases::DATABASES;
use crate::model::resp::Reply;
use crate::store::txn::Step;

/// The cache of a member in this process. [`add`](crate::add) returns it, and a clone is cheap.
///
/// It works on any member. Its commands take the same path as those on a Redis port, with the same permissions, limits
/// and metrics. Concurrent calls share pipelines, so there is no need for a pool.
#[derive(Clone)]
pub struct Client {
    caller: Caller,
    loads: Arc<Loads>,
}

/// The values of the type `T` under one key prefix, as Redis strings in the encoding `C`. It is cheap to create.
///
/// ```no_run
/// # async fn example(client: triune_cache::Client) -> Result<(), triune_cache::Error> {
/// let names = client.cache::<String>("name:").ttl(std::time::Duration::from_secs(60));
/// names.set(7, &"Ada".to_owned()).await?;
/// assert_eq!(names.get(7).await?.as_deref(), Some("Ada"));
/// # Ok(())
/// # }
/// ```
///
/// A read sees every write that any member has acknowledged.
///
/// # Cancel safety
/// Every future can be dropped. A write that is dropped, or fails with [`ErrorKind::OutcomeUnknown`], takes effect once
/// or not at all, and never after a later write of a `Cache` on the same member. If it is stuck, as in a partition, the
/// member stops sending it once it is a second old.
pub struct Cache<T, C = Json> {
    namespace: Namespace,
    types: PhantomData<fn() -> (T, C)>,
}

/// A [`Cache`] of bytes.
#[derive(Clone, Debug)]
struct Namespace {
    client: Client,
    prefix: Arc<str>,
    database: u8,
    ttl: Option<Duration>,
    load_time: Duration,
}

impl Client {
    pub(super) fn new(service: CacheService, session: &LocalSession) -> Self {
        Self { caller: Caller::new(service, session), loads: Arc::default() }
    }

    /// Returns the values whose keys begin with `prefix`. By default they are JSON in database 0, and never expire.
    pub fn cache<T>(&self, prefix: &str) -> Cache<T> {
        let namespace =
            Namespace { client: self.clone(), prefix: prefix.into(), database: 0, ttl: None, load_time: LOAD_TIME };
        Cache { namespace, types: PhantomData }
    }

    /// Returns a client with the permissions of the user `name` instead of `root`. They apply while authentication is on.
    #[must_use]
    pub fn as_user(&self, name: &str) -> Self {
        Self { caller: self.caller.as_user(name), loads: Arc::clone(&self.loads) }
    }

    /// Returns a client that gives up on a command after this time, with all its retries. The default is 10 s.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self { caller: self.caller.with_timeout(timeout), loads: Arc::clone(&self.loads) }
    }

    /// Opens a connection for all other Redis commands. It is logged in as this client's user, and has no socket.
    ///
    /// Any library that accepts a stream can use it, such as redis-rs:
    ///
    /// ```ignore
    /// let (mut redis, driver) = MultiplexedConnection::new(&Default::default(), client.connect()).await?;
    /// tokio::spawn(driver);
    /// let visits: u64 = redis.incr("visits", 1).await?;
    /// ```
    ///
    /// Timeouts and retries are up to that library. As on a port, the stream ends when the outcome of a write is
    /// unknown, and when the member stops.
    pub fn connect(&self) -> DuplexStream {
        self.service().connect(self.caller.session.client(), ClientKind::Embedded)
    }

    pub(crate) fn service(&self) -> &CacheService {
        self.caller.service()
    }

    /// Waits for the writes that were dropped or have timed out, so that a transaction cannot overtake them. It returns
    /// immediately if there are none.
    pub(crate) fn settle(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.caller.settle())
    }
}

impl<T, C> Cache<T, C> {
    /// Selects a database from 0 to 15. With any other, each call fails with [`ErrorKind::Invalid`].
    #[must_use]
    pub fn database(mut self, database: u8) -> Self {
        self.namespace.database = database;
        self
    }

    /// Lets each value expire this long after it is stored, rounded up to a millisecond. With zero, each call that can
    /// store a value fails with [`ErrorKind::Invalid`].
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.namespace.ttl = Some(ttl);
        self
    }

    /// Sets how long a loader of [`get_or_load`](Self::get_or_load) has its key to itself. The default is 10 s, and
    /// more than an hour counts as an hour.
    ///
    /// If a loader's process crashes, others wait this long before one takes over. A slower loader is not interrupted.
    /// Its value is returned but not stored, and the key's next load on this member gets twice the time that it took.
    #[must_use]
    pub fn load_time(mut self, load_time: Duration) -> Self {
        self.namespace.load_time = load_time;
        self
    }

    /// Selects another encoding, such as [`Raw`](triune_member::codec::Raw).
    #[must_use]
    pub fn codec<D>(self) -> Cache<T, D> {
        Cache { namespace: self.namespace, types: PhantomData }
    }

    /// Removes a key, and returns whether it existed. A load of the key that is in progress will not be stored.
    ///
    /// # Errors
    /// See [`ErrorKind`].
    pub async fn remove(&self, key: impl Display) -> Result<bool, Error> {
        let key = self.namespace.key(&key)?;
        self.namespace.remove(&key).await
    }

    /// Returns [`Self::remove`] as a step of a transaction.
    pub(crate) fn remove_step(&self, key: impl Display) -> Result<Step, Error> {
        Ok(Step::delete(self.namespace.database, self.namespace.key(&key)?.into()))
    }
}

impl<T, C: Codec<T>> Cache<T, C> {
    /// Returns the value of a key, or `None` if it is missing or has expired.
    ///
    /// # Errors
    /// [`ErrorKind::Decode`] if the value is not a `T`, and [`ErrorKind::Invalid`] if it is not a Redis string.
    pub async fn get(&self, key: impl Display) -> Result<Option<T>, Error> {
        let key = self.namespace.key(&key)?;
        let stored = self.namespace.get(&key).await?;
        stored.map(|bytes| Self::decode(&key, bytes)).transpose()
    }

    /// Stores a value, and replaces the key's TTL. A load of the key that is in progress will not be stored.
    ///
    /// # Errors
    /// [`ErrorKind::Exhausted`] if the cache is at `maxmemory` and cannot evict, and [`ErrorKind::Invalid`] if the value
    /// is too large or cannot be encoded.
    pub async fn set(&self, key: impl Display, value: &T) -> Result<(), Error> {
        let key = self.namespace.key(&key)?;
        let value = C::encode(value).map_err(Error::encode)?;
        self.namespace.set(&key, &value).await
    }

    /// Returns the cached value, or else runs `load` and caches its result.
    ///
    /// ```no_run
    /// # async fn query(id: u32) -> std::io::Result<String> { Ok(id.to_string()) }
    /// # async fn example(names: triune_cache::Cache<String>) -> Result<(), triune_cache::Error> {
    /// let name = names.get_or_load(7, async || query(7).await).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// - **No stale values.** Change the source, and then [`remove`](Self::remove) the key. A load that began before
    ///   that is not stored, and a call that begins after it never gets that load's value.
    /// - **No stampede.** One caller in the cluster loads, and the others wait for its value. If it fails, is dropped or
    ///   exceeds its [`load_time`](Self::load_time), another takes over. Callers that have waited through three
    ///   failures on their member run their own loaders concurrently.
    /// - A cached value that does not decode, as after a change of `T`, is replaced.
    /// - A value that cannot be stored, as in a full cache or a read-only copy, is still returned.
    /// - A loader may call `get_or_load` itself.
    ///
    /// Errors are not cached. To cache that a row is missing, use `Cache<Option<T>>`. The client's
    /// [timeout](Client::timeout) applies to each command, but not to a loader or to the wait for one.
    ///
    /// # Errors
    /// [`ErrorKind::Load`] if this call's loader fails; [`Error::downcast_ref`] returns its error. If that is an
    /// [`Error`] already, it is returned unchanged. The call also fails if the cache cannot be read, or after a miss if
    /// the user may not write the key.
    pub async fn get_or_load<F, E>(&self, key: impl Display, load: impl FnOnce() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, E>>,
        E: Into<BoxError>,
    {
        let key = self.namespace.key(&key)?;
        let ttl_ms = self.namespace.ttl_ms()?;
        let stored = self.namespace.get(&key).await?;
        if let Some(value) = stored.and_then(|bytes| C::decode(&bytes).ok()) {
            return Ok(value);
        }
        let fill = match self.namespace.resolve_miss(&key, ttl_ms, Self::decodes).await? {
            Resolution::Found(bytes) => return Self::decode(&key, bytes),
            Resolution::Load(fill) => fill,
        };

        let loaded = fill.scope(load()).await.map_err(|error| load_error(error.into()));
        let encoded = match &loaded {
            Ok(value) => C::encode(value).map_err(Error::encode),
            Err(error) => Err(error.clone()),
        };
        match encoded {
            Ok(bytes) => Box::pin(fill.store(bytes)).await,
            Err(error) => {
                fill.fail();
                return Err(error);
            }
        }
        loaded
    }

    /// Returns [`Self::set`] as a step of a transaction.
    pub(crate) fn set_step(&self, key: impl Display, value: &T) -> Result<Step, Error> {
        let key = self.namespace.key(&key)?;
        let value = C::encode(value).map_err(Error::encode)?;
        Ok(Step::set(self.namespace.database, key.into(), value, self.namespace.ttl_ms()?))
    }

    fn decode(key: &str, bytes: Bytes) -> Result<T, Error> {
        C::decode(&bytes).map_err(|reason| Error::decode(key, bytes, reason))
    }

    fn decodes(bytes: &Bytes) -> bool {
        C::decode(bytes).is_ok()
    }
}

impl Namespace {
    /// Returns the key with its prefix. Every call begins here, so this also checks the database.
    fn key(&self, key: &dyn Display) -> Result<String, Error> {
        if self.database >= DATABASES {
            let message = format!("there is no database {}; use one from 0 to {}", self.database, DATABASES - 1);
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        Ok(format!("{}{key}", self.prefix))
    }

    fn ttl_ms(&self) -> Result<Option<u64>, Error> {
        if self.ttl == Some(Duration::ZERO) {
            return Err(Error::new(ErrorKind::Invalid, "the TTL is zero; set none for values that do not expire"));
        }
        Ok(self.ttl.map(|ttl| ttl.as_nanos().div_ceil(1_000_000).min(TTL_MS_MAX) as u64))
    }

    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Bytes>, Error>> {
        Box::pin(async move {
            let get = command(&[b"GET", key.as_bytes()]);
            let reply = self.client.caller.call(self.database, Traffic::Reads, &get).await?;
            Ok(reply.into_text().map(Bytes::from))
        })
    }

    fn set<'a>(&'a self, key: &'a str, value: &'a [u8]) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let set = match self.ttl_ms()? {
                Some(ttl_ms) => command(&[b"SET", key.as_bytes(), value, b"PX", ttl_ms.to_string().as_bytes()]),
                None => command(&[b"SET", key.as_bytes(), value]),
            };
            self.client.caller.write(self.database, &set).await?;
            Ok(())
        })
    }

    fn remove<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(async move {
            let remove = command(&[b"DEL", key.as_bytes()]);
            Ok(self.client.caller.write(self.database, &remove).await? == Reply::Int(1))
        })
    }

    fn resolve_miss(
        &self,
        key: &str,
        ttl_ms: Option<u64>,
        decodes: fn(&Bytes) -> bool,
    ) -> BoxFuture<'static, Result<Resolution, Error>> {
        let Client { caller, loads } = self.client.clone();
        let key = Key { database: self.database, name: Bytes::copy_from_slice(key.as_bytes()) };
        Box::pin(Miss { caller, loads, key, ttl_ms, lease: self.load_time, decodes }.resolve())
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client").field(&self.caller).finish()
    }
}

impl<T, C> Clone for Cache<T, C> {
    fn clone(&self) -> Self {
        Self { namespace: self.namespace.clone(), types: PhantomData }
    }
}

impl<T, C> fmt::Debug for Cache<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Cache").field(&self.namespace).finish()
    }
}

fn load_error(error: BoxError) -> Error {
    match error.downcast::<Error>() {
        Ok(error) => *error,
        Err(error) => Error::new(ErrorKind::Load, error),
    }
}

const LOAD_TIME: Duration = Duration::from_secs(10);
/// The server rejects a deadline that overflows, but `Duration::MAX` is a usual way to say "never".
const TTL_MS_MAX: u128 = 1 << 62;
