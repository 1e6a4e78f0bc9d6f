//! Matches a replica's outputs to the calls that wait for them. A request and its response carry the same token.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

use crate::replica::Token;

/// The calls that wait for an output of type `O`.
pub(super) struct Calls<O> {
    next_token: AtomicU64,
    waiting: Mutex<BTreeMap<Token, oneshot::Sender<O>>>,
}

/// A registered call. Dropping it removes the registration.
pub(super) struct Call<'a, O> {
    calls: &'a Calls<O>,
    pub(super) token: Token,
    pub(super) response: oneshot::Receiver<O>,
}

impl<O> Calls<O> {
    pub(super) fn new() -> Self {
        Self { next_token: AtomicU64::new(0), waiting: Mutex::default() }
    }

    pub(super) fn register(&self) -> Call<'_, O> {
        let token = Token(self.next_token.fetch_add(1, Ordering::Relaxed));
        let (reply, response) = oneshot::channel();
        self.lock().insert(token, reply);
        Call { calls: self, token, response }
    }

    pub(super) fn respond(&self, token: Token, output: O) {
        let Some(reply) = self.lock().remove(&token) else { return };
        let _cancelled = reply.send(output);
    }

    pub(super) fn fail_all(&self) {
        self.lock().clear();
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Token, oneshot::Sender<O>>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<O> Drop for Call<'_, O> {
    fn drop(&mut self) {
        self.calls.lock().remove(&self.token);
    }
}
