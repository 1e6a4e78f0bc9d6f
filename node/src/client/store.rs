//! The typed handle of a plain store, with the client's user and timeout.

use std::any::type_name;
use std::fmt;
use std::marker::PhantomData;

use triune_listener::RequestKind;
use triune_listener::requests::{Name, Subject};
use triune_member::api::Call;
use triune_member::store::{Plain, PlainQuery, PlainReply, PlainStore};
use triune_member::{Error, ErrorKind};

use super::connection::{Connection, Request};

/// A store of your own, from [`Client::store`](crate::Client::store). A clone is cheap.
pub struct Store<S> {
    connection: Connection,
    store: PhantomData<fn() -> S>,
}

impl<S: PlainStore> Store<S> {
    pub(super) const fn new(connection: Connection) -> Self {
        Self { connection, store: PhantomData }
    }

    /// Applies `op` at most once, and returns when it is durable. [`Txn::apply`](crate::Txn::apply) does that as a part
    /// of a transaction.
    ///
    /// # Errors
    /// `Conflict` for the store's [veto](PlainStore::Error), and `PermissionDenied` by [`PlainStore::may_write`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the write takes effect completely or not at all.
    pub async fn write(&self, op: S::Op) -> Result<S::Reply, Error> {
        self.require_added()?;
        let member_client = &self.connection.commits.member_client;
        let principal = self.connection.session.principal();
        let attempt = |time_left| member_client.write_plain::<S>(op.clone(), Some(&principal), time_left);
        self.connection.call(Self::request("StoreWrite", RequestKind::Write), attempt).await
    }

    /// Does a linearizable read, which sees every write previously acknowledged by any member.
    ///
    /// # Errors
    /// `Conflict` for the store's [error](PlainStore::Error), and `PermissionDenied` by [`PlainStore::may_read`].
    pub async fn read(&self, query: S::Query) -> Result<S::Reply, Error> {
        self.require_added()?;
        let member_client = &self.connection.commits.member_client;
        let call = Call::read::<Plain>(PlainQuery::read::<S>(query)).by(self.connection.session.principal());
        let attempt = |time_left| {
            let read = member_client.call(call.clone()).timeout(time_left);
            async { read.await.map_err(|error| Error::from(error.rejection)) }
        };
        let (_, reply) = self.connection.call(Self::request("StoreRead", RequestKind::Read), attempt).await?;
        Ok(PlainReply::read_result::<S>(reply).expect("a store replies with its own type"))
    }

    pub(super) fn subject() -> Subject {
        Subject::Text(Name::new(type_name::<S>().as_bytes()))
    }

    /// The member finds a store's rows by its ID, so without this check a call could reach those of another store.
    pub(super) fn require_added(&self) -> Result<(), Error> {
        if self.connection.commits.member_client.has_plain_store::<S>() {
            return Ok(());
        }
        let message = format!("the node has no store {}; add it with NodeBuilder::store", type_name::<S>());
        Err(Error::new(ErrorKind::Invalid, message))
    }

    fn request(operation: &'static str, kind: RequestKind) -> Request {
        Request { operation, kind, subject: Some(Self::subject()), bytes: 0, trace: None }
    }
}

impl<S> Clone for Store<S> {
    fn clone(&self) -> Self {
        Self { connection: self.connection.clone(), store: PhantomData }
    }
}

impl<S> fmt::Debug for Store<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Store").field(&type_name::<S>()).finish()
    }
}
