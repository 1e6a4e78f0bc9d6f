//! The typed handle of a plain store, with the client's user and timeout.

use std::any::type_name;
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use triune_listener::RequestKind;
use triune_listener::requests::{Name, Subject};
use triune_member::api::{Call, Reply};
use triune_member::store::{Plain, PlainOp, PlainReply, PlainStore, PlainWrite};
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
    /// `Conflict` for the store's [veto](PlainStore::Error), `PermissionDenied` by [`PlainStore::may_write`], and
    /// `Invalid` if `op` does not survive its encoding.
    ///
    /// # Cancel safety
    /// If the future is dropped, the write takes effect completely or not at all.
    pub async fn write(&self, op: S::Op) -> Result<S::Reply, Error> {
        let write = self.encode(&op)?;
        let request = Request { bytes: write.encoded_len(), ..Self::request("StoreWrite", RequestKind::Write) };
        let call = Call::write(PlainOp::from(write));
        send(&self.connection, request, call).await.map(Self::reply)
    }

    /// Does a linearizable read, which sees every write previously acknowledged by any member.
    ///
    /// # Errors
    /// `Conflict` for the store's [error](PlainStore::Error), and `PermissionDenied` by [`PlainStore::may_read`].
    pub async fn read(&self, query: S::Query) -> Result<S::Reply, Error> {
        self.require_added()?;
        let request = Self::request("StoreRead", RequestKind::Read);
        send(&self.connection, request, Call::read::<Plain<S>>(query)).await.map(Self::reply)
    }

    pub(super) fn encode(&self, op: &S::Op) -> Result<PlainWrite<S>, Error> {
        self.require_added()?;
        PlainWrite::new(op).map_err(Error::encode)
    }

    pub(super) fn subject() -> Subject {
        Subject::Text(Name::new(type_name::<S>().as_bytes()))
    }

    /// The member finds a store by its ID, so without this check a read could reach another store.
    fn require_added(&self) -> Result<(), Error> {
        if self.connection.stores.contains::<Plain<S>>() {
            return Ok(());
        }
        let message = format!("the node has no store {}; add it with NodeBuilder::store", type_name::<S>());
        Err(Error::new(ErrorKind::Invalid, message))
    }

    fn request(operation: &'static str, kind: RequestKind) -> Request {
        Request { operation, kind, subject: Some(Self::subject()), bytes: 0, trace: None }
    }

    fn reply(reply: Reply) -> S::Reply {
        reply.downcast::<PlainReply<S::Reply>>().expect("a store replies with its own type").into_last()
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

async fn send(connection: &Connection, request: Request, call: Call) -> Result<Reply, Error> {
    let call = call.by(connection.session.principal());
    connection.call(request, |time_left| send_once(connection, call.clone(), time_left)).await
}

async fn send_once(connection: &Connection, call: Call, time_left: Duration) -> Result<Reply, Error> {
    match connection.commits.member_client.call(call).timeout(time_left).await {
        Ok((_, reply)) => Ok(reply),
        Err(error) => Err(error.rejection.into()),
    }
}
