//! What the other crates of Triune need from the cache. It is no part of the public API, and may change in any version.

use std::fmt::Display;

use futures_util::future::BoxFuture;
use triune_member::codec::Codec;

pub use crate::model::command::{Command, Flags};
pub use crate::model::error::Error as CommandError;
pub use crate::model::keyspace::{ChangedKeys, DatabaseStats, KeyUses, MarkLimits, Stats, Watch};
pub use crate::model::publication::{Publication, PublicationKind};
pub use crate::model::resp::{Protocol, Splices, Writer, encode_request};
pub use crate::store::durable::{Batch, Budget, End, Eviction, Loan, ReadSet, ReadyKey, Receipt, Replies, Section};
use crate::{Cache, Client, Error};

/// Redis' access control lists: which commands a user may run, on which keys and channels.
pub mod acl {
    pub use crate::model::acl::{Grant, RuleError, Rules};
}

/// Which group holds which slots, and the logged steps that move them.
pub mod partition {
    pub use crate::model::partition::*;
}

/// The Redis service of a member, and what an application supplies to it.
pub mod service {
    pub use crate::api::service::*;
}

/// The cache as a store of a member, with its operations and queries.
pub mod store {
    pub use crate::store::*;
}

/// The cache's part of a transaction over several stores.
pub mod txn {
    pub use crate::store::txn::{
        Compare, FailedStep, Prepare, Scripts, Step, StepResult, Test, Txn, TxnError, TxnId, Watched,
    };
}

/// Returns the service behind a client.
pub fn service_of(client: &Client) -> &service::CacheService {
    client.service()
}

/// Waits for the client's writes that were dropped or have timed out, so that a transaction cannot overtake them. It
/// returns immediately if there are none.
pub fn settle(client: &Client) -> BoxFuture<'_, Result<(), Error>> {
    client.settle()
}

/// Returns [`Cache::set`] as a step of a transaction.
pub fn set_step<T, C: Codec<T>>(cache: &Cache<T, C>, key: impl Display, value: &T) -> Result<txn::Step, Error> {
    cache.set_step(key, value)
}

/// Returns [`Cache::remove`] as a step of a transaction.
pub fn remove_step<T, C>(cache: &Cache<T, C>, key: impl Display) -> Result<txn::Step, Error> {
    cache.remove_step(key)
}
