//! Single sign-on: accepts the tokens of one OpenID Connect issuer.
//!
//! ```text
//! issuer ─ discovery, JWKS (fetch) ─▶ KeySet ─┐
//!                                     token ──┴─ verify ─▶ Verified ─ existing roles ─▶ Principal
//! ```
//! 1. Keys come only from the address in the settings, or from the issuer's discovery document. A token's header can
//!    select one of them, but never supplies a key or an address.
//! 2. The keys are loaded at the start, every few minutes, and for a token with an unknown key. Two loads are at least
//!    [`LOAD_GAP`] apart. A login waits for the next load, so a flood of unknown keys cannot keep a new key out.
//! 3. A failed load keeps the old keys. A successful one also forgets the tokens of the keys that it no longer has.
//! 4. A token expires at its `exp` by the system clock. The cluster's clock would not do: it does not advance in a
//!    frozen copy.

mod fetch;
#[cfg(test)]
mod tests;
mod verify;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use triune_member::api::TokenError;
use triune_member::clock::wall_ms;
use triune_member::users::{Accounts, Claims, Principal, ROOT};

pub use self::fetch::IssuerError;
pub(super) use self::verify::names_issuer;
use self::verify::{KeySet, Verified};
use super::passwords::sha256;
use super::provider;

/// Which tokens a member accepts, and what they allow.
#[derive(Clone, Debug)]
pub struct OidcSettings {
    /// The exact value of the claim `iss`. Without `jwks_url`, it is also the URL for discovery.
    pub issuer: String,
    /// A value that the claim `aud` must have.
    pub audience: String,
    /// Where the issuer publishes its keys. `None` takes that from its discovery document.
    pub jwks_url: Option<String>,
    /// The CA certificates of the issuer's server. `None` trusts those of the operating system.
    pub ca: Option<PathBuf>,
    /// A file with a bearer token for the requests to the issuer, as Kubernetes wants. It is read for each load.
    pub bearer_file: Option<PathBuf>,
    /// The claim that names the subject: its name, or a JSON pointer (RFC 6901), which begins with `/`.
    pub subject_claim: String,
    /// The claim that names roles, in the same form. With `None`, only a subject's entry among the users gives roles.
    pub roles_claim: Option<String>,
    /// Only the values of `roles_claim` that begin with this text count, and the rest of each is the role. If it is empty,
    /// they never name the roles `monitor` and `auditor`.
    pub role_prefix: String,
    /// Whether a subject can have the role `root`.
    pub allows_root: bool,
    /// How long subscriptions and watches outlive their token.
    pub grace: Duration,
}

/// An issuer, with the keys and the tokens that this member knows of it.
pub struct Issuer {
    settings: OidcSettings,
    known: Mutex<Known>,
    /// Triggers an early load in [`Self::follow`].
    needs_keys: Notify,
    last_load: watch::Sender<Option<Load>>,
}

/// The keys, and the tokens that they have verified. One lock covers both, for invariant 3.
#[derive(Default)]
struct Known {
    keys: Arc<KeySet>,
    /// By the token's SHA-256, so that a known token needs no check of the signature.
    sessions: HashMap<[u8; 32], Session>,
    /// About the memory of `sessions`.
    bytes: usize,
}

struct Session {
    verified: Verified,
    /// The login as of the user table at `revision`.
    principal: Principal,
    revision: u64,
}

/// A finished attempt to load the keys.
#[derive(Clone, Copy)]
struct Load {
    began: Instant,
    has_failed: bool,
}

impl Issuer {
    /// Checks the settings and their files. It sends no request, so that a member can start while the issuer is down.
    ///
    /// # Errors
    /// If the issuer or the audience is empty, a URL is not safe, or a file cannot be used.
    pub fn new(settings: OidcSettings) -> Result<Self, IssuerError> {
        if settings.issuer.is_empty() || settings.audience.is_empty() {
            return Err(IssuerError::Incomplete);
        }
        fetch::check(&settings)?;
        provider::install();
        Ok(Self { settings, known: Mutex::default(), needs_keys: Notify::new(), last_load: watch::Sender::new(None) })
    }

    /// How long subscriptions and watches outlive their token.
    pub const fn grace(&self) -> Duration {
        self.settings.grace
    }

    /// Whether the last attempt to load the keys has failed.
    pub fn is_stale(&self) -> bool {
        self.last_load.borrow().is_some_and(|load| load.has_failed)
    }

    /// Returns the login of a token that was verified before, unless it has expired.
    pub(super) fn find(&self, token: &[u8], accounts: &Accounts) -> Option<Principal> {
        let digest = digest(token);
        let mut known = self.known.lock();
        let session = known.sessions.get_mut(&digest).filter(|session| session.verified.expires_ms > wall_ms())?;
        if session.revision != accounts.revision() {
            session.principal = self.principal(&session.verified, accounts);
            session.revision = accounts.revision();
        }
        Some(session.principal.clone())
    }

    /// Checks a token against the present keys. It takes up to a few ms, so run it on another thread.
    pub(super) fn verify(&self, token: &[u8]) -> Result<Verified, TokenError> {
        let keys = Arc::clone(&self.known.lock().keys);
        keys.verify(token, &self.settings, wall_ms())
    }

    /// Returns the login of a verified token, and caches it for [`Self::find`].
    pub(super) fn remember(
        &self,
        token: &[u8],
        verified: Verified,
        accounts: &Accounts,
    ) -> Result<Principal, TokenError> {
        let digest = digest(token);
        let principal = self.principal(&verified, accounts);
        // The login may have waited since the check, for the user table or for a thread.
        if has_expired(&principal) {
            return Err(TokenError::Expired);
        }
        let mut known = self.known.lock();
        if !known.keys.contains(&verified.key) {
            return Err(TokenError::UnknownKey);
        }
        // Anyone may be able to get tokens without permissions, so these must not displace the others.
        accounts.resolve(&principal).map_err(|_| verified.no_permissions(&self.settings))?;
        known.insert(digest, Session { verified, principal: principal.clone(), revision: accounts.revision() });
        Ok(principal)
    }

    /// Runs `verify`, which calls [`Self::verify`]. While no key fits, it runs again after each load, up to the
    /// first one that begins after this call. [`Self::follow`] limits how long that takes.
    pub(super) async fn with_current_keys<T, F>(&self, verify: impl Fn() -> F) -> Result<T, TokenError>
    where
        F: Future<Output = Result<T, TokenError>>,
    {
        let called = Instant::now();
        let mut loads = self.last_load.subscribe();
        loop {
            // An earlier load may bring the key, but it may also have run just before the key was published.
            let current = loads.borrow_and_update().filter(|load| load.began >= called);
            match (verify().await, current) {
                // An issuer may give a new key the ID of an old one.
                (Err(TokenError::UnknownKey | TokenError::Signature | TokenError::Algorithm), None) => {
                    self.needs_keys.notify_one();
                    let _sender_lives = loads.changed().await.is_ok();
                }
                (Err(TokenError::UnknownKey), Some(load)) if load.has_failed => {
                    return Err(TokenError::KeysUnavailable);
                }
                (verdict, _) => return verdict,
            }
        }
    }

    /// Keeps the keys current, until the future is dropped.
    pub(super) async fn follow(&self) {
        let mut last_error = None;
        loop {
            let began = Instant::now();
            let loaded = timeout(LOAD_TIME_MAX, fetch::keys(&self.settings)).await;
            let loaded = loaded.context("the request to the issuer timed out").flatten();
            let has_failed = loaded.is_err();
            match loaded.map_err(|error| format!("{error:#}")) {
                Ok(keys) => {
                    self.set_keys(keys);
                    last_error = None;
                }
                Err(error) if last_error.as_ref() == Some(&error) => {}
                // An issuer that returns may fail for another reason, so the log must not keep only the first.
                Err(error) => {
                    tracing::warn!(error, "cannot load the issuer's keys; only known keys work until that succeeds");
                    last_error = Some(error);
                }
            }
            self.last_load.send_replace(Some(Load { began, has_failed }));

            sleep(LOAD_GAP).await;
            let pause = if has_failed { RETRY_INTERVAL } else { REFRESH_INTERVAL };
            let _is_due = timeout(pause, self.needs_keys.notified()).await;
        }
    }

    fn set_keys(&self, keys: KeySet) {
        let mut known = self.known.lock();
        if *known.keys != keys || self.is_stale() {
            tracing::info!(issuer = self.settings.issuer, keys = keys.len(), "loaded the issuer's keys");
            known.retain(|session| keys.contains(&session.verified.key));
            known.keys = Arc::new(keys);
        }
    }

    /// A token may name hundreds of groups, and each write logs its principal. So only existing roles are kept.
    fn principal(&self, verified: &Verified, accounts: &Accounts) -> Principal {
        let may_be_root = self.settings.allows_root;
        let counts = |role: &&String| if *role == ROOT { may_be_root } else { accounts.role(role).is_some() };
        let roles = verified.roles.iter().filter(counts).cloned().collect();
        Principal::subject(verified.name.clone(), Claims { roles, may_be_root, expires_ms: verified.expires_ms })
    }
}

impl std::fmt::Debug for Issuer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Issuer").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Known {
    fn insert(&mut self, digest: [u8; 32], session: Session) {
        if self.bytes > SESSIONS_BYTES_MAX {
            let now_ms = wall_ms();
            self.retain(|session| session.verified.expires_ms > now_ms);
            // An evicted token is only verified again. Half of the capacity must be free, so that cleanups are rare.
            if self.bytes > SESSIONS_BYTES_MAX / 2 {
                self.retain(|_| false);
            }
        }
        self.bytes += session.bytes();
        self.sessions.insert(digest, session);
    }

    fn retain(&mut self, keeps: impl Fn(&Session) -> bool) {
        self.sessions.retain(|_, session| keeps(session));
        self.bytes = self.sessions.values().map(Session::bytes).sum();
    }
}

impl Session {
    fn bytes(&self) -> usize {
        let roles: usize = self.verified.roles.iter().map(|role| size_of::<String>() + role.len()).sum();
        2 * size_of::<Self>() + self.verified.name.len() + self.verified.roles_excerpt.len() + roles
    }
}

/// Returns how long the token of a subject remains valid, or `None` for any other login. Only a subject costs a reading
/// of the clock.
pub fn time_left(principal: &Principal) -> Option<Duration> {
    principal.claims.as_ref().map(|claims| Duration::from_millis(claims.expires_ms.saturating_sub(wall_ms())))
}

/// Whether the login is that of a subject whose token has expired.
pub fn has_expired(principal: &Principal) -> bool {
    time_left(principal).is_some_and(|left| left.is_zero())
}

/// Whether a password has the form of a JWT: three parts, of which the first encodes `{"`.
pub(super) fn is_jwt(password: &[u8]) -> bool {
    password.starts_with(b"eyJ") && password.iter().filter(|byte| **byte == b'.').count() == 2
}

fn digest(token: &[u8]) -> [u8; 32] {
    sha256(token).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The minimum time between two loads of the keys.
const LOAD_GAP: Duration = Duration::from_secs(2);
/// The time limit for discovery and the keys together.
const LOAD_TIME_MAX: Duration = Duration::from_secs(5);
/// How long a key that the issuer has withdrawn may still work.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const SESSIONS_BYTES_MAX: usize = 16 << 20;
