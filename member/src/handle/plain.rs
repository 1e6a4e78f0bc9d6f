//! Calls to plain stores. A write runs on this member's replica, proposes its effects, and runs again if they are stale.
//!
//! Two calls that update the same row cannot both succeed from one state. So a call locks the rows that it updates until
//! it has its result, and the calls of this member that need them wait in order. The locks only save log entries: the
//! guards in the entry decide.

use std::any::{TypeId, type_name};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout_at};

use super::MemberClient;
use super::error::{Error, ErrorKind};
use super::typed::{Handle, RETRY_PAUSE, TIMEOUT};
use crate::api::{AuthError, Call, Consistency, Reply, RequestError};
use crate::store::{Draft, Plain, PlainOp, PlainQuery, PlainRejection, PlainReply, PlainRun, PlainStore, PlainWrites};
use crate::users::Principal;
use crate::value::Value;

/// Calls the plain store `S`, through any member. A clone is cheap. It has all permissions, and retries like [`Handle`].
pub struct PlainHandle<S> {
    member_client: Arc<MemberClient>,
    store: PhantomData<fn() -> S>,
}

impl<S: PlainStore> PlainHandle<S> {
    pub(crate) const fn new(member_client: Arc<MemberClient>) -> Self {
        Self { member_client, store: PhantomData }
    }

    /// Applies `op` at most once, and returns when a quorum has it on disk and this member has applied it.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] for the store's [veto](PlainStore::Error). Only after [`ErrorKind::OutcomeUnknown`] can
    /// the write have taken effect.
    pub async fn write(&self, op: S::Op) -> Result<S::Reply, Error> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let time_left = deadline.saturating_duration_since(Instant::now());
            match self.member_client.write_plain::<S>(op.clone(), None, time_left).await {
                Err(error) if error.kind() == ErrorKind::Unavailable && Instant::now() + RETRY_PAUSE < deadline => {}
                result => return result,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Does a linearizable read, which sees every write previously acknowledged by any member.
    pub async fn read(&self, query: S::Query) -> Result<S::Reply, Error> {
        Self::read_result(self.engine().read(PlainQuery::read::<S>(query)).await)
    }

    /// Reads this member's state, which may be stale. It needs no leader.
    pub async fn read_local(&self, query: S::Query) -> Result<S::Reply, Error> {
        Self::read_result(self.engine().read_local(PlainQuery::read::<S>(query)).await)
    }

    fn engine(&self) -> Handle<Plain> {
        Handle::new(Arc::clone(&self.member_client))
    }

    fn read_result(result: Result<PlainReply, RequestError>) -> Result<S::Reply, Error> {
        let reply = Reply::of(result.map_err(read_error)?);
        Ok(PlainReply::read_result::<S>(reply).expect("a store replies with its own type"))
    }
}

impl<S> Clone for PlainHandle<S> {
    fn clone(&self) -> Self {
        Self { member_client: Arc::clone(&self.member_client), store: PhantomData }
    }
}

impl<S> fmt::Debug for PlainHandle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PlainHandle").field(&type_name::<S>()).finish()
    }
}

impl MemberClient {
    /// Whether this program has added the plain store `S`. Another store with the same ID does not count.
    pub fn has_plain_store<S: PlainStore>(&self) -> bool {
        self.plain.types.read().get(&S::ID) == Some(&TypeId::of::<S>())
    }

    /// Makes one write to the plain store `S`, in an entry of its own.
    ///
    /// # Errors
    /// As [`PlainWrites::commit`].
    pub async fn write_plain<S: PlainStore>(
        &self,
        op: S::Op,
        principal: Option<&Principal>,
        timeout: Duration,
    ) -> Result<S::Reply, Error> {
        let mut writes = PlainWrites::default();
        writes.push::<S>(op);
        let propose = |op: PlainOp, time_left: Duration| async move {
            let result = self.call(by(Call::write(op), principal)).timeout(time_left).await;
            result.map_err(|error| Error::from(error.rejection))
        };
        let (_, mut replies) = writes.commit(self, principal, timeout, propose).await?;
        Ok(replies.pop().and_then(Value::take).expect("a write that is applied has its reply"))
    }
}

impl PlainWrites {
    /// Runs the writes, and passes their effects and the time left to `propose`. That logs them for the same `principal`,
    /// alone or in a transaction. Both steps are repeated while the entry is rejected as stale.
    ///
    /// Returns the result of `propose`, and the reply to each write. The replies mean nothing if the entry has taken its
    /// failure branch.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] for a veto, [`ErrorKind::Unavailable`] if other writes to the same rows use up the
    /// `timeout`, or the error of `propose`.
    ///
    /// # Cancel safety
    /// If the future is dropped, the writes take effect completely or not at all.
    pub async fn commit<T, F>(
        &self,
        member_client: &MemberClient,
        principal: Option<&Principal>,
        timeout: Duration,
        mut propose: impl FnMut(PlainOp, Duration) -> F,
    ) -> Result<(T, Vec<Value>), Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let deadline = Instant::now() + timeout;
        // If a row is overloaded, each call gets its turn just before its deadline. Without this reserve, all of them
        // would end with an unknown outcome.
        let last_start = deadline - timeout / 10;
        let call = RandomState::new().hash_one(());
        let run = PlainRun { writes: self.clone(), call, attempt: 0, is_linearizable: false };
        let mut writer = Writer { member_client, principal, run, locks: BTreeMap::new() };
        loop {
            let Ok(draft) = timeout_at(last_start, writer.draft()).await else {
                return Err(Error::new(ErrorKind::Unavailable, "timed out waiting for other writes to the same rows"));
            };
            let Draft { op, replies } = draft?;
            let error = match propose(op, deadline.saturating_duration_since(Instant::now())).await {
                Ok(result) => return Ok((result, replies.unwrap_or_default())),
                Err(error) => error,
            };
            match error.downcast_ref::<RequestError>().and_then(RequestError::as_own::<PlainRejection>) {
                Some(PlainRejection::Stale) => writer.run.attempt += 1,
                Some(PlainRejection::Vetoed) => return Err(replies.err().map_or(error, Error::from)),
                None => return Err(error),
            }
        }
    }
}

/// The plain stores of this program, and the locks on their rows.
#[derive(Debug)]
pub(crate) struct PlainStores {
    /// By [`PlainStore::ID`].
    types: RwLock<BTreeMap<u8, TypeId>>,
    /// A row has the lock that its hash selects.
    locks: Vec<Mutex<()>>,
}

impl PlainStores {
    /// Adds the store `S`, or describes the clash if its ID is taken.
    pub(crate) fn add<S: PlainStore>(&self) -> Result<(), String> {
        match self.types.write().insert(S::ID, TypeId::of::<S>()) {
            Some(_) => Err(format!("the ID {} of the store {} is taken", S::ID, type_name::<S>())),
            None => Ok(()),
        }
    }

    fn lock(&self, number: usize) -> &Mutex<()> {
        self.locks.get(number).expect("the number is below `LOCK_COUNT`")
    }
}

impl Default for PlainStores {
    fn default() -> Self {
        Self { types: RwLock::default(), locks: (0..LOCK_COUNT).map(|_| Mutex::new(())).collect() }
    }
}

/// One call, over all its attempts.
struct Writer<'a> {
    member_client: &'a MemberClient,
    principal: Option<&'a Principal>,
    run: PlainRun,
    /// By their numbers.
    locks: BTreeMap<usize, MutexGuard<'a, ()>>,
}

impl Writer<'_> {
    /// Returns a draft whose updated rows are locked. Only a run shows which those are.
    async fn draft(&mut self) -> Result<Draft, Error> {
        loop {
            let draft = self.run_once().await?;
            let mut needed: BTreeSet<_> =
                draft.op.updated_keys().map(|key| crc32c::crc32c(key) as usize % LOCK_COUNT).collect();
            if needed.iter().all(|number| self.try_lock(*number)) {
                return Ok(draft);
            }
            // Waiting in ascending order prevents deadlocks. The set only grows, so the loop ends.
            needed.extend(std::mem::take(&mut self.locks).into_keys());
            for number in needed {
                let guard = self.member_client.plain.lock(number).lock().await;
                self.locks.insert(number, guard);
            }
        }
    }

    fn try_lock(&mut self, number: usize) -> bool {
        if let Ok(guard) = self.member_client.plain.lock(number).try_lock() {
            self.locks.insert(number, guard);
        }
        self.locks.contains_key(&number)
    }

    /// A local read is enough unless the permissions are in doubt, because the entry checks what the code has read.
    async fn run_once(&mut self) -> Result<Draft, Error> {
        loop {
            let consistency = if self.run.is_linearizable { Consistency::Linearizable } else { Consistency::Local };
            let call = Call::read_with::<Plain>(self.run.clone().into(), consistency);
            match self.member_client.execute(by(call, self.principal)).await.map(Reply::downcast::<PlainReply>) {
                Ok(Some(PlainReply::Draft(draft))) => return Ok(draft),
                Ok(other) => unreachable!("the reply to a run is {other:?}"),
                Err(RequestError::Auth(_)) if !self.run.is_linearizable => self.run.is_linearizable = true,
                Err(RequestError::Auth(AuthError::PermissionDenied)) => {
                    let stores = self.run.writes.store_names();
                    return Err(RequestError::denied("write to the store", stores.as_bytes()).into());
                }
                Err(error) => return Err(read_error(error)),
            }
        }
    }
}

fn by(call: Call, principal: Option<&Principal>) -> Call {
    match principal {
        Some(principal) => call.by(principal.clone()),
        None => call,
    }
}

/// A read that times out has had no effect.
fn read_error(error: RequestError) -> Error {
    if error.is_outcome_unknown() { Error::new(ErrorKind::Unavailable, error) } else { error.into() }
}

/// With 100 concurrent calls for different rows, one in forty waits for another.
const LOCK_COUNT: usize = 4_096;
