//! The three stores in their own types, so that tests can match on the responses of all of them.
//!
//! The tests in `node/tests/member` include this file and `files.rs`. With a dependency on this crate instead,
//! `cargo test --workspace` would have to build all of it.

#![allow(dead_code, reason = "two programs share this file")]

use triune_cache::internal::store::{self as cache, CacheStore};
use triune_kv::internal::store::{self as kv, KvStore};
use triune_member::api::{self, Call, Consistency, GroupStatus, Status};
use triune_member::store::{Engine, Query};
use triune_member::testing::Member;
use triune_member::{StoreList, system};
use triune_mq::internal::store::{self as mq, MqStore};

/// [`api::Reply`], with a variant for each store.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reply {
    Kv(kv::KvReply),
    Mq(mq::QueueReply),
    Cache(cache::CacheReply),
    System(system::MembershipReply),
    Commit { succeeded: bool, replies: Vec<Self> },
    Status(Box<Status>),
    Groups(Vec<GroupStatus>),
    Other(api::Reply),
}

impl From<api::Reply> for Reply {
    fn from(reply: api::Reply) -> Self {
        match reply {
            api::Reply::Store(value) => None
                .or_else(|| value.get().cloned().map(Self::Kv))
                .or_else(|| value.get().cloned().map(Self::Mq))
                .or_else(|| value.get().cloned().map(Self::Cache))
                .or_else(|| value.get().cloned().map(Self::System))
                .unwrap_or(Self::Other(api::Reply::Store(value))),
            api::Reply::Commit { succeeded, replies } => {
                Self::Commit { succeeded, replies: replies.into_iter().map(Self::from).collect() }
            }
            api::Reply::Status(status) => Self::Status(status),
            api::Reply::Groups(groups) => Self::Groups(groups),
            other => Self::Other(other),
        }
    }
}

/// A query that knows its store.
pub(crate) trait StoreQuery: Sized {
    type Store: Engine<Query = Self>;

    fn erase(self) -> Query {
        Query::new::<Self::Store>(self)
    }
}

impl StoreQuery for kv::Query {
    type Store = KvStore;
}

impl StoreQuery for mq::Query {
    type Store = MqStore;
}

impl StoreQuery for cache::Query {
    type Store = CacheStore;
}

impl StoreQuery for system::UserQuery {
    type Store = system::UserStore;
}

pub(crate) fn read_call<Q: StoreQuery>(query: Q, consistency: Consistency) -> Call {
    Call::read_with::<Q::Store>(query, consistency)
}

#[derive(Clone, Debug, Default)]
pub(crate) struct StoreLimits {
    pub(crate) kv: kv::Limits,
    pub(crate) mq: mq::Limits,
    pub(crate) cache: cache::Limits,
}

impl StoreLimits {
    pub(crate) fn list(self) -> StoreList {
        StoreList::default()
            .with::<KvStore>(self.kv)
            .with::<MqStore>(self.mq)
            .with::<CacheStore>(self.cache)
            .with::<cache::CacheDecisions>(())
            .with::<triune_txn::global::Cursors>(())
    }
}

pub(crate) trait WithKv {
    fn kv(&self) -> &triune_kv::testing::Store;
}

impl WithKv for Member {
    fn kv(&self) -> &triune_kv::testing::Store {
        triune_kv::testing::model(self.store::<KvStore>().unwrap())
    }
}
