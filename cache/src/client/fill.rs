//! What follows a miss in `get_or_load`: which caller loads the value, and how the others get it.
//!
//! The server's fill token chooses one loader in the cluster, and keeps a stale value from being stored. Within a
//! member, the callers of one key form a [`Cohort`], so that a thousand waiters need one connection, and share a value
//! even if the cache cannot store it. They take turns:
//!
//! ```text
//! join ─▶ turn ─┬─ the cohort has a result ─▶ return it
//!               └─ FILL.GET ─▶ close the cohort ─┬─ a value ─▶ return it
//!                                                └─ load ─┬─▶ FILL.SET
//!                                                         └─ failed or dropped ─▶ FILL.CANCEL, and the next turn
//! ```
//!
//! 1. A cohort shares only the result of a load or a read that began after the cohort was closed. So a caller that
//!    starts after an invalidation never gets an older value, although this file knows nothing about invalidations.
//! 2. A cohort has one user, so sharing bypasses no permission.
//! 3. While this member runs, every token that reaches it is redeemed or cancelled.

use std::collections::HashMap;
use std::ptr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use triune_member::{Error, ErrorKind};

use super::caller::Caller;
use super::connector::command;
use super::lane::Traffic;
use crate::model::error::ErrorCode;
use crate::model::resp::Reply;

/// What all loads on one member share.
pub(super) struct Loads {
    /// The cohorts that callers can still join.
    open: Mutex<HashMap<CohortId, Weak<Cohort>>>,
    /// Longer leases for the keys whose last load was slow. Without them, such a key would never be cached.
    leases: Mutex<HashMap<Key, Duration>>,
    /// Limits the connections that wait for another caller's token.
    waiters: Arc<Semaphore>,
}

/// A key with its prefix.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) database: u8,
    pub(super) name: Bytes,
}

/// One caller that has found no value.
pub(super) struct Miss {
    pub(super) caller: Caller,
    pub(super) loads: Arc<Loads>,
    pub(super) key: Key,
    pub(super) ttl_ms: Option<u64>,
    pub(super) lease: Duration,
    /// Whether a value has the caller's type.
    pub(super) decodes: fn(&Bytes) -> bool,
}

/// What the caller does about its [`Miss`].
pub(super) enum Resolution {
    Found(Bytes),
    Load(Box<Fill>),
}

/// The duty to load a value. Dropping it passes that on to another caller.
pub(super) struct Fill {
    miss: Miss,
    /// Without a token, the value is not stored.
    token: Option<Token>,
    /// Without a turn, the value is not shared.
    turn: Option<Turn>,
    began_at: Instant,
}

/// The callers that wait for one key together.
struct Cohort {
    loads: Arc<Loads>,
    id: CohortId,
    progress: Arc<AsyncMutex<Progress>>,
}

/// The user and the key.
type CohortId = (Arc<str>, Key);

#[derive(Default)]
struct Progress {
    /// Whether an earlier turn has closed the cohort.
    is_closed: bool,
    /// The value, or the cache's error. A loader's error belongs to its own caller.
    result: Option<Result<Bytes, Error>>,
    failed_loads: usize,
}

/// One caller's exclusive right to act for its cohort.
struct Turn {
    cohort: Arc<Cohort>,
    progress: OwnedMutexGuard<Progress>,
}

/// The reply to `FILL.GET`.
enum Lookup {
    Hit(Bytes),
    Granted(Token),
    /// Another caller has the token, or the server has no space for one.
    Refused,
}

/// A fill token, which is cancelled when it is dropped.
struct Token {
    caller: Caller,
    key: Key,
    id: Vec<u8>,
    is_redeemed: bool,
}

tokio::task_local! {
    /// The keys of the loaders within which the current code runs.
    static LOADING: Vec<Key>;
}

impl Default for Loads {
    fn default() -> Self {
        Self { open: Mutex::default(), leases: Mutex::default(), waiters: Arc::new(Semaphore::new(WAITERS_MAX)) }
    }
}

impl Miss {
    /// Waits until another caller has loaded the value, or this one must.
    pub(super) async fn resolve(self) -> Result<Resolution, Error> {
        // A loader that requests its own key would wait for itself.
        if LOADING.try_with(|keys| keys.contains(&self.key)).unwrap_or(false) {
            return Ok(self.into_load(None, None));
        }

        let mut turn = self.take_turn().await;
        match turn.progress.result.take() {
            Some(Ok(value)) if !(self.decodes)(&value) => turn.progress.failed_loads += 1,
            Some(result) => {
                turn.progress.result = Some(result.clone());
                return result.map(Resolution::Found);
            }
            None => {}
        }
        // The source is down, or has no such row. In turns, the last caller would wait for the failures of all others.
        if turn.progress.failed_loads >= FAILED_LOADS_MAX {
            return Ok(self.into_load(None, None));
        }

        let was_closed = turn.progress.is_closed;
        let lookup = self.look_up_own_type().await;
        turn.cohort.close();
        turn.progress.is_closed = true;
        let result = match lookup {
            Ok(Lookup::Granted(token)) => return Ok(self.into_load(Some(token), Some(turn))),
            Ok(Lookup::Refused) => return Ok(self.into_load(None, Some(turn))),
            Err(error) if is_unwritable(&error) => return Ok(self.into_load(None, Some(turn))),
            Ok(Lookup::Hit(value)) => Ok(value),
            Err(error) => Err(error),
        };
        // Otherwise a caller may have joined after the read (invariant 1). The next turn reads again, for all.
        if was_closed {
            turn.progress.result = Some(result.clone());
        }
        result.map(Resolution::Found)
    }

    fn into_load(self, token: Option<Token>, turn: Option<Turn>) -> Resolution {
        Resolution::Load(Box::new(Fill { miss: self, token, turn, began_at: Instant::now() }))
    }

    async fn take_turn(&self) -> Turn {
        // A turn waits for two leases at most, and should then load within one.
        let mut patience: Duration = 3 * self.current_lease() + WAIT;
        loop {
            let cohort = self.join();
            if let Ok(progress) = timeout(patience, Arc::clone(&cohort.progress).lock_owned()).await {
                return Turn { cohort, progress };
            }
            // A loader hangs, so its waiters form a new cohort. They wait longer there, in case all loads are slow.
            cohort.close();
            patience *= 2;
        }
    }

    fn join(&self) -> Arc<Cohort> {
        let id = (Arc::clone(&self.caller.user), self.key.clone());
        let mut open = self.loads.open.lock();
        if let Some(cohort) = open.get(&id).and_then(Weak::upgrade) {
            return cohort;
        }
        let cohort = Arc::new(Cohort { loads: Arc::clone(&self.loads), id: id.clone(), progress: Arc::default() });
        open.insert(id, Arc::downgrade(&cohort));
        cohort
    }

    /// Like [`Self::look_up`], but removes a value that does not decode.
    async fn look_up_own_type(&self) -> Result<Lookup, Error> {
        let outdated = match self.look_up().await? {
            Lookup::Hit(value) if !(self.decodes)(&value) => value,
            lookup => return Ok(lookup),
        };
        // A plain `DEL` could remove the new value of another member, or revoke its token.
        let remove = command(&[b"DELIFEQ", &self.key.name, &outdated]);
        self.caller.call(self.key.database, Traffic::Writes, &remove).await?;
        Ok(match self.look_up().await? {
            // During a rolling deployment, the two versions of a program could replace each other's value endlessly.
            Lookup::Hit(value) if !(self.decodes)(&value) => Lookup::Refused,
            lookup => lookup,
        })
    }

    /// Requests the value or the token, and waits while another caller has the token.
    async fn look_up(&self) -> Result<Lookup, Error> {
        // This is enough for the token of a crashed loader to expire, and for its successor to load.
        let deadline = Instant::now() + 2 * self.current_lease();
        let mut lookup = self.fill_get(None).await?;
        while matches!(lookup, Lookup::Refused) && Instant::now() < deadline {
            let waiter = Arc::clone(&self.loads.waiters).acquire_owned().await.expect("it is never closed");
            let sent_at = Instant::now();
            lookup = self.fill_get(Some(waiter)).await?;
            // A refusal without the wait means that the server has no space for a token.
            if sent_at.elapsed() < WAIT / 2 {
                break;
            }
        }
        Ok(lookup)
    }

    /// Runs `FILL.GET`, which blocks if it has a place among the waiters.
    async fn fill_get(&self, waiter: Option<OwnedSemaphorePermit>) -> Result<Lookup, Error> {
        let lease_ms = self.current_lease().as_millis().to_string();
        let wait = if waiter.is_some() { WAIT } else { Duration::ZERO };
        let wait_ms = wait.as_millis().to_string();
        let get = command(&[b"FILL.GET", &self.key.name, lease_ms.as_bytes(), wait_ms.as_bytes()]);
        let caller = self.caller.clone();
        let key = self.key.clone();
        // If this future is dropped or times out, the task still receives the token, and drops it (invariant 3).
        let task = self.caller.runtime().spawn(async move {
            let background = caller.for_background();
            let reply = match waiter {
                Some(_place) => background.call_blocking(key.database, &get, wait).await,
                None => background.call(key.database, Traffic::Tokens, &get).await,
            };
            reply.map(|reply| match <[Reply; 2]>::try_from(reply.into_items()) {
                Ok([Reply::Text(value), _]) => Lookup::Hit(value.into()),
                Ok([_, Reply::Text(id)]) => Lookup::Granted(Token { caller, key, id, is_redeemed: false }),
                _ => Lookup::Refused,
            })
        });
        // The server may end a wait late, which must not use up a short timeout.
        match timeout(self.caller.session.timeout() + 2 * wait, task).await {
            Ok(joined) => joined.unwrap_or_else(|_| Err(Error::stopped())),
            Err(_) => Err(Error::new(ErrorKind::Unavailable, "the request timed out")),
        }
    }

    fn current_lease(&self) -> Duration {
        let learned = self.loads.leases.lock().get(&self.key).copied().unwrap_or_default();
        self.lease.max(learned).clamp(LEASE_MIN, LEASE_MAX)
    }

    fn learn_lease(&self, load_time: Duration) {
        let lease = 2 * load_time;
        let mut leases = self.loads.leases.lock();
        if lease <= self.lease {
            leases.remove(&self.key);
            return;
        }
        if leases.len() >= SLOW_KEYS_MAX {
            leases.clear();
        }
        leases.insert(self.key.clone(), lease);
    }
}

impl Fill {
    /// Marks `loader` as the one of this key, for the calls of `get_or_load` within it.
    pub(super) fn scope<F: Future>(&self, loader: F) -> impl Future<Output = F::Output> + use<F> {
        let mut keys = LOADING.try_with(Vec::clone).unwrap_or_default();
        keys.push(self.miss.key.clone());
        LOADING.scope(keys, loader)
    }

    /// Shares the loaded value with the cohort, and stores it if possible. The caller has its value either way.
    pub(super) async fn store(mut self, value: Bytes) {
        self.miss.learn_lease(self.began_at.elapsed());
        if let Some(turn) = &mut self.turn {
            turn.progress.result = Some(Ok(value.clone()));
        }
        let Some(token) = &mut self.token else { return };
        let Err(error) = token.redeem(&value, self.miss.ttl_ms).await else { return };
        let key = self.miss.key.name.escape_ascii();
        // These two do not pass by themselves, and nothing else would report them.
        if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::PermissionDenied) {
            tracing::warn!(%key, %error, "cannot cache a loaded value");
        } else {
            tracing::debug!(%key, %error, "cannot cache a loaded value at the moment");
        }
    }

    /// Records that the loader has failed.
    pub(super) fn fail(self) {
        if let Some(mut turn) = self.turn {
            turn.progress.failed_loads += 1;
        }
    }
}

impl Cohort {
    /// Makes later callers form a new cohort.
    fn close(&self) {
        let mut open = self.loads.open.lock();
        if open.get(&self.id).is_some_and(|cohort| ptr::eq(cohort.as_ptr(), self)) {
            open.remove(&self.id);
        }
    }
}

impl Drop for Cohort {
    fn drop(&mut self) {
        self.close();
    }
}

impl Token {
    /// Stores the value, unless the token has been revoked or has expired.
    async fn redeem(&mut self, value: &[u8], ttl_ms: Option<u64>) -> Result<(), Error> {
        let name = &self.key.name;
        let set = match ttl_ms {
            Some(ttl_ms) => command(&[b"FILL.SET", name, &self.id, value, b"PX", ttl_ms.to_string().as_bytes()]),
            None => command(&[b"FILL.SET", name, &self.id, value]),
        };
        self.caller.call_once(self.key.database, &set).await?;
        self.is_redeemed = true;
        Ok(())
    }
}

impl Drop for Token {
    fn drop(&mut self) {
        if self.is_redeemed {
            return;
        }
        let caller = self.caller.for_background();
        let database = self.key.database;
        let cancel = command(&[b"FILL.CANCEL", &self.key.name, &self.id]);
        self.caller.runtime().spawn(async move {
            let _expires_otherwise = caller.call(database, Traffic::Writes, &cancel).await;
        });
    }
}

/// Whether the error says that the cache accepts no writes: it is full, its archive lags, or it is a read-only copy.
fn is_unwritable(error: &Error) -> bool {
    error.kind() == ErrorKind::Exhausted || ErrorCode::of(error.to_string().as_bytes()) == ErrorCode::Rejected
}

/// The leases that `FILL.GET` accepts.
const LEASE_MIN: Duration = Duration::from_millis(1);
const LEASE_MAX: Duration = Duration::from_secs(3_600);
/// How long one `FILL.GET` blocks. Its place among the waiters then goes to the next key.
const WAIT: Duration = Duration::from_secs(1);
const WAITERS_MAX: usize = 1_024;
const FAILED_LOADS_MAX: usize = 3;
const SLOW_KEYS_MAX: usize = 4_096;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::connector::result_of;

    #[test]
    fn only_a_cache_that_rejects_writes_is_bypassed() {
        for (code, expected) in [("MISCONF", true), ("REJECTED", true), ("NOPERM", false), ("WRONGTYPE", false)] {
            let error = result_of(Reply::Error(format!("{code} reason"))).unwrap_err();
            assert_eq!(is_unwritable(&error), expected, "{code}");
        }
    }
}
