//! The keys of one prefix, with values of one type.

use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::sync::Arc;

use triune_member::Error;
use triune_member::codec::{Codec, Json};

use super::connection::Connection;
use super::entry::{Change, Entry};
use super::feed;
use super::range::{self, Keys};
use super::stream::KvStream;
use super::write::Write;

/// The keys that begin with one prefix, with values of the type `T`. [`Client::kv`](crate::Client::kv) returns it.
///
/// Reads are linearizable: they see every write that any member has acknowledged before. A write is acknowledged when
/// a majority has it on disk. The handle is cheap to create and to clone.
pub struct Kv<T, C = Json> {
    connection: Arc<Connection>,
    prefix: Arc<str>,
    types: PhantomData<fn(C) -> T>,
}

impl<T, C> Kv<T, C> {
    pub(super) const fn new(connection: Arc<Connection>, prefix: Arc<str>) -> Self {
        Self { connection, prefix, types: PhantomData }
    }

    /// Returns the same keys with the [codec](crate::codec) `D`.
    pub fn codec<D>(&self) -> Kv<T, D> {
        Kv::new(Arc::clone(&self.connection), Arc::clone(&self.prefix))
    }

    /// Returns `key` with the prefix, as `etcdctl` shows it.
    pub fn full_key(&self, key: impl Display) -> String {
        format!("{}{key}", self.prefix)
    }

    /// Deletes a key, and returns whether it existed. See [`Write`] for conditions and errors.
    pub fn delete(&self, key: impl Display) -> Write<bool> {
        Write::delete(Arc::clone(&self.connection), self.full_key(key))
    }
}

impl<T, C: Codec<T>> Kv<T, C> {
    /// Reads a key. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// `Decode` if the value is not a `T`, and `Unavailable` if this member reaches no majority.
    pub fn get(&self, key: impl Display) -> impl Future<Output = Result<Option<Entry<T>>, Error>> + Send {
        let reading = range::get(&self.connection, self.full_key(key));
        let prefix = &*self.prefix;
        async move { reading.await?.map(|pair| Entry::<T>::decode::<C>(prefix, &pair)).transpose() }
    }

    /// Writes a key, and returns the revision of the write. See [`Write`] for conditions and errors.
    pub fn put(&self, key: impl Display, value: &T) -> Write<i64> {
        Write::put(Arc::clone(&self.connection), self.full_key(key), C::encode(value).map_err(Error::encode))
    }
}

impl<T: 'static, C: Codec<T>> Kv<T, C> {
    /// Streams all entries as they are now, in the byte order of their keys. They are read in pages.
    ///
    /// # Errors
    /// The stream continues after `Decode`. Any other error ends it, and the list is incomplete. That is `Unavailable`
    /// if its revision was compacted meanwhile.
    pub async fn list(&self) -> Result<KvStream<Entry<T>>, Error> {
        let pairs = range::list(&self.connection, Keys::with_prefix(&self.prefix)).await?;
        let prefix = Arc::clone(&self.prefix);
        Ok(KvStream::new(pairs, move |pair| Entry::<T>::decode::<C>(&prefix, &pair)))
    }

    /// Streams all entries as they are now, and then each [`Change`] once and in order. The stream resumes after a
    /// failover, and ends when this member stops.
    ///
    /// # Errors
    /// While this member is cut off, the stream yields `Unavailable` once per [timeout](crate::Client::timeout),
    /// because its reader may be stale. It continues after that and after `Decode`. Any other error ends it.
    pub async fn watch(&self) -> Result<KvStream<Change<T>>, Error> {
        let updates = feed::watch(Arc::clone(&self.connection), Keys::with_prefix(&self.prefix)).await?;
        let prefix = Arc::clone(&self.prefix);
        Ok(KvStream::new(updates, move |update| Change::<T>::decode::<C>(&prefix, update)))
    }
}

impl<T, C> Clone for Kv<T, C> {
    fn clone(&self) -> Self {
        self.codec()
    }
}

impl<T, C> fmt::Debug for Kv<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kv").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}
