//! What the typed clients of all stores share: their user, their timeout, and the rules for retries.
//!
//! A typed client is a connection without a socket. It hands its requests to the code that serves the store's port, so
//! permissions, limits, the audit log and traces need no second implementation.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use triune_member::users::{Principal, ROOT};
use triune_member::{Error, ErrorKind};

use crate::client::{Client, User};
use crate::connections::ConnectionSlot;

/// The user and the timeout of a client within the member's process. A clone is cheap.
///
/// The program owns the data directory, so it needs no password. It is `root` until it names another user.
#[derive(Clone, Debug)]
pub struct LocalSession {
    user: Arc<str>,
    timeout: Duration,
    closing: watch::Receiver<bool>,
}

/// What a request does, which decides whether it is sent again after an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// It changes nothing, so it is retried and its outcome is never unknown.
    Read,
    /// It is retried only if the attempt has certainly had no effect.
    Write,
    /// It takes effect at most once, however often it is sent.
    IdempotentWrite,
}

impl LocalSession {
    /// The default timeout. It is longer than several elections.
    pub const TIMEOUT: Duration = Duration::from_secs(10);

    pub(crate) fn new(closing: watch::Receiver<bool>) -> Self {
        Self { user: ROOT.into(), timeout: Self::TIMEOUT, closing }
    }

    /// Returns a session with the permissions of the user `name`. As on a port, they apply while authentication is on.
    #[must_use]
    pub fn as_user(&self, name: &str) -> Self {
        Self { user: name.into(), ..self.clone() }
    }

    /// Returns a session whose calls take at most this long, with all their retries.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        // The bound lets clients add the timeout to an instant.
        Self { timeout: timeout.min(TIMEOUT_MAX), ..self.clone() }
    }

    /// Returns how long a call may take. It is at most a year.
    pub const fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the session's user, for a call to the member.
    pub fn principal(&self) -> Principal {
        Principal::of_certificate(&self.user)
    }

    /// Returns the identity of a new connection. Its address is `127.0.0.1:0`, and it uses no file descriptor.
    pub fn client(&self) -> Client {
        let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let user = User::Certificate(Arc::clone(&self.user));
        Client { user, remote: addr, local: addr, slot: ConnectionSlot::default() }
    }

    /// Whether the member has closed its ports.
    pub fn is_closed(&self) -> bool {
        *self.closing.borrow() || self.closing.has_changed().is_err()
    }

    /// Waits until [`Self::is_closed`].
    pub async fn closed(&self) {
        let _has_ended = self.closing.clone().wait_for(|closing| *closing).await.is_err();
    }

    /// Runs `attempt` until it succeeds, fails for good, or the timeout has passed.
    ///
    /// The attempt gets the time that is left for it. If it has not answered shortly after that, it is dropped, and
    /// its outcome is unknown. So pass the time on to the member, which knows whether it has proposed the write.
    ///
    /// # Errors
    /// That of the last attempt. If the outcome of any attempt of a write is unknown, so is that of the call.
    pub async fn retry<T, F>(&self, kind: RequestKind, mut attempt: impl FnMut(Duration) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut retries = Retries::new(kind, self.timeout);
        while !self.is_closed() {
            let left = retries.time_left();
            let error = match timeout(left + GRACE, attempt(left)).await {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(error)) => error,
                Err(_) => Error::new(ErrorKind::OutcomeUnknown, "the request timed out"),
            };
            sleep(retries.backoff_after(error)?).await;
        }
        Err(retries.give_up(Error::stopped()))
    }
}

/// The attempts of one call.
struct Retries {
    kind: RequestKind,
    deadline: Instant,
    backoff: Duration,
    may_have_effect: bool,
}

impl Retries {
    fn new(kind: RequestKind, timeout: Duration) -> Self {
        Self { kind, deadline: Instant::now() + timeout, backoff: BACKOFF_MIN, may_have_effect: false }
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the pause before the next attempt, or the call's error if there is none.
    fn backoff_after(&mut self, mut error: Error) -> Result<Duration, Error> {
        if error.kind() == ErrorKind::OutcomeUnknown {
            match self.kind {
                RequestKind::Read => {}
                RequestKind::Write => return Err(error),
                RequestKind::IdempotentWrite => self.may_have_effect = true,
            }
            error = error.with_kind(ErrorKind::Unavailable);
        }
        let backoff = self.backoff;
        if error.kind() != ErrorKind::Unavailable || backoff >= self.time_left() {
            return Err(self.give_up(error));
        }
        self.backoff = BACKOFF_MAX.min(2 * backoff);
        Ok(backoff)
    }

    fn give_up(&self, error: Error) -> Error {
        if self.may_have_effect { error.with_kind(ErrorKind::OutcomeUnknown) } else { error }
    }
}

const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 86_400);
const GRACE: Duration = Duration::from_millis(250);
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use ErrorKind::{Conflict, OutcomeUnknown, Stopped, Unavailable};
    use RequestKind::{IdempotentWrite, Read, Write};

    use super::*;

    /// Runs a call whose attempts fail with these kinds, and then succeed.
    async fn call(kind: RequestKind, failures: &[ErrorKind]) -> Result<(), ErrorKind> {
        let (_open, closing) = watch::channel(false);
        let mut failures = failures.iter();
        let attempt = |_| ready(failures.next().map_or(Ok(()), |&kind| Err(Error::new(kind, "injected"))));
        LocalSession::new(closing).retry(kind, attempt).await.map_err(|error| error.kind())
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_is_resent_only_if_that_is_safe() {
        assert_eq!(call(Write, &[Unavailable, Unavailable]).await, Ok(()));
        assert_eq!(call(Write, &[Unavailable; 1_000]).await, Err(Unavailable));
        assert_eq!(call(Write, &[Conflict]).await, Err(Conflict));
        assert_eq!(call(Write, &[OutcomeUnknown]).await, Err(OutcomeUnknown));
        assert_eq!(call(IdempotentWrite, &[OutcomeUnknown]).await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn no_error_denies_the_effect_of_an_earlier_attempt() {
        assert_eq!(call(IdempotentWrite, &[OutcomeUnknown, Conflict]).await, Err(OutcomeUnknown));
        assert_eq!(call(Read, &[OutcomeUnknown; 1_000]).await, Err(Unavailable));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_ends_without_an_answer_and_without_a_member() {
        let (open, closing) = watch::channel(false);
        let session = LocalSession::new(closing).with_timeout(Duration::MAX);
        let unanswered = async || session.retry::<(), _>(Write, |_| pending()).await.map_err(|error| error.kind());
        assert_eq!(unanswered().await, Err(OutcomeUnknown));
        drop(open);
        assert_eq!(unanswered().await, Err(Stopped));
    }
}
