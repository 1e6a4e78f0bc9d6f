//! Logins for all ports: passwords, tokens, and this member's copy of the user table.
//!
//! ```text
//! password or certificate ─ login ─▶ Principal ─ Accounts::resolve ─▶ Account ─ allows ─▶ yes or no
//!                   token ─ lookup ─┘            again after each change of the table
//! ```
//!
//! 1. The copy follows this member's log, so it may lag. A login and a denial first wait for it to catch up.
//! 2. Until [`Logins::is_ready`], the copy may be arbitrarily old or empty. A port that checks permissions only against
//!    the copy must not pass requests on before then.
//! 3. If authentication is required but still off, the ports see an enabled table without users.
//! 4. A login with a token of an [`Issuer`] expires with that token. Each port checks [`has_expired`] when a request
//!    arrives.

mod anonymous;
mod jwt;
mod oidc;
mod passwords;
mod provider;
#[cfg(test)]
mod tests;
mod throttle;
mod tokens;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use tokio::sync::{Mutex, Semaphore, watch};
use triune_member::api::{AuthError, Call, Consistency, Header, Output, RequestError, TokenError};
use triune_member::calls::{self, TypedCall};
use triune_member::clock::boot_time;
use triune_member::system::{UserEvent, UserStore};
use triune_member::users::{Accounts, Op, Password, Principal, ROOT, Token, User};
use triune_member::{MemberClient, Observer};
use triune_transport::Nanos;

use crate::limits;
use crate::requests::{AuditKind, AuditLog, Caller, Name, Outcome, Record, Subject};
pub use anonymous::AnonymousPermit;
pub use jwt::{JwtKey, JwtKeyError};
pub use oidc::{Issuer, IssuerError, OidcSettings, has_expired, time_left};
pub use passwords::{ITERATIONS, Mechanism, SALT_BYTES, Verifiers, random};
use throttle::Throttle;
pub(crate) use throttle::network;
use tokens::Tokens;

/// How a member authenticates its clients.
#[derive(Debug)]
pub struct AuthSettings {
    /// If set, authentication is required, and this is the password that `root` gets when it is turned on.
    pub root_password: Option<Password>,
    /// How long a token of the etcd port lasts. Default 5 minutes, as in etcd.
    pub token_ttl: Duration,
    /// If set, logins on the etcd port yield JWTs instead of simple tokens.
    pub jwt: Option<JwtKey>,
    /// If set, all ports accept the tokens of this OpenID Connect issuer. Set `root_password` too: without
    /// authentication, a client needs no token.
    pub issuer: Option<Issuer>,
}

impl Default for AuthSettings {
    fn default() -> Self {
        Self { root_password: None, token_ttl: Duration::from_secs(300), jwt: None, issuer: None }
    }
}

/// What a failed check has learnt about the password. Repeats of a known one delay later attempts only once.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WrongPassword<'a> {
    /// The password, or bytes that only this password yields.
    Known(&'a [u8]),
    /// Nothing identifies it. A wrong SCRAM proof, for example, differs at every attempt.
    Unknown,
}

impl std::fmt::Debug for WrongPassword<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WrongPassword").finish_non_exhaustive()
    }
}

/// The copy of the table, and the limits on logins.
struct State {
    accounts: watch::Sender<Arc<Accounts>>,
    ready: watch::Sender<bool>,
    root_password: Option<Password>,
    tokens: Tokens,
    issuer: Option<Arc<Issuer>>,
    throttle: Throttle,
    anonymous: anonymous::AnonymousLimiter,
    /// Limits the cores that clients can occupy without credentials.
    hashers: Arc<Semaphore>,
    /// When the last completed attempt to catch up began. The lock admits one attempt at a time.
    caught_up: Mutex<Option<Instant>>,
    failures: AtomicU64,
    /// The second in which a failed login was last logged. At most one is logged in each.
    warned_s: AtomicU64,
    audit_log: AuditLog,
}

impl State {
    fn new(settings: AuthSettings, tokens_max: usize) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let state = Self {
            accounts: watch::Sender::default(),
            ready: watch::Sender::default(),
            root_password: settings.root_password,
            tokens: Tokens::new(settings.token_ttl.as_millis() as u64, settings.jwt, tokens_max),
            issuer: settings.issuer.map(Arc::new),
            throttle: Throttle::default(),
            anonymous: anonymous::AnonymousLimiter::default(),
            hashers: Arc::new(Semaphore::new(cores.div_ceil(4))),
            caught_up: Mutex::default(),
            failures: AtomicU64::new(0),
            warned_s: AtomicU64::new(0),
            audit_log: AuditLog::default(),
        };
        state.deliver(UserEvent::Accounts(Arc::default()));
        state
    }

    fn deliver(&self, event: UserEvent) {
        match event {
            UserEvent::Token(token, stamp_ms) => self.tokens.add(token, stamp_ms),
            UserEvent::Accounts(accounts) if self.root_password.is_some() && !accounts.is_enabled() => {
                // Authentication is required but still off. An enabled table without users keeps everyone out until
                // `run` has turned it on.
                self.accounts.send_replace(Arc::new(Accounts::deny_all(accounts.revision())));
            }
            UserEvent::Accounts(accounts) => {
                self.accounts.send_replace(accounts);
            }
        }
    }
}

impl Observer for State {
    fn observe(&self, output: Output) -> Option<Output> {
        // The output is also returned, for the next observer. Another `Logins` of this member would otherwise miss the
        // table, and believe that authentication is off.
        if let Output::Store { event, .. } = &output
            && let Some(event) = event.get::<UserStore>()
        {
            self.deliver(event.clone());
        }
        Some(output)
    }

    fn is_ready(&self) -> bool {
        *self.ready.borrow()
    }
}

/// A member's logins. A clone shares them.
#[derive(Clone)]
pub struct Logins {
    member_client: Arc<MemberClient>,
    state: Arc<State>,
}

impl std::fmt::Debug for Logins {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Logins").finish_non_exhaustive()
    }
}

impl Logins {
    /// Tracks the users of the member behind `member_client`. [`Listeners`](crate::Listeners) calls this, and keeps it
    /// ready.
    pub fn new(member_client: Arc<MemberClient>, settings: AuthSettings) -> Self {
        let state = Arc::new(State::new(settings, member_client.gauges().max(limits::AUTH_TOKENS)));
        let measured = Arc::clone(&state);
        let clock = Arc::clone(&member_client.clock);
        member_client
            .gauges()
            .measure(limits::AUTH_TOKENS, move || measured.tokens.count(clock.estimate().log_ms) as u64);
        member_client.observe(state.clone());
        Self { member_client, state }
    }

    /// Returns the member that these logins belong to.
    pub const fn member_client(&self) -> &Arc<MemberClient> {
        &self.member_client
    }

    /// Returns the member's audit log, which gets the failed logins.
    pub fn audit_log(&self) -> &AuditLog {
        &self.state.audit_log
    }

    /// Subscribes to the users and roles.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Accounts>> {
        self.state.accounts.subscribe()
    }

    /// Returns this member's copy of the table. To learn of changes, use [`Self::subscribe`].
    pub fn accounts(&self) -> Arc<Accounts> {
        Arc::clone(&self.state.accounts.borrow())
    }

    /// Whether the copy has been current at some time since this member started.
    pub fn is_ready(&self) -> bool {
        *self.state.ready.borrow()
    }

    /// Waits until [`Self::is_ready`].
    pub async fn ready(&self) {
        let _sender_lives = self.state.ready.subscribe().wait_for(|ready| *ready).await.is_ok();
    }

    /// Whether the settings forbid turning authentication off.
    pub fn is_required(&self) -> bool {
        self.state.root_password.is_some()
    }

    /// Returns the issuer whose tokens the ports accept, or `None` if single sign-on is off.
    pub fn issuer(&self) -> Option<&Issuer> {
        self.state.issuer.as_deref()
    }

    /// The maximum number of bytes that a port should accept from a client that has not logged in, in a request or in
    /// its headers. With single sign-on it exceeds the largest token, so that a somewhat larger one is rejected with
    /// the reason.
    pub fn login_bytes_max(&self) -> usize {
        if self.issuer().is_some() { 64 << 10 } else { 16 << 10 }
    }

    /// The number of failed logins on all ports.
    pub fn failures(&self) -> u64 {
        self.state.failures.load(Ordering::Relaxed)
    }

    /// Returns the table with every change that was acknowledged before this call.
    ///
    /// Without a quorum it returns the copy after at most two seconds, so that operators can still log in. Concurrent
    /// callers share one request, so clients without credentials cannot fill the member's queue.
    pub async fn catch_up(&self) -> Arc<Accounts> {
        let called = Instant::now();
        let mut last = self.state.caught_up.lock().await;
        // An attempt that began after this call has covered every earlier change, so no new one is needed.
        if last.is_none_or(|began| began <= called) {
            let began = Instant::now();
            // A health check is a linearizable read: it returns when this member has applied all that is committed.
            let _no_quorum = self.member_client.call(Call::Health).timeout(CATCH_UP_TIMEOUT).require_leader().await;
            *last = Some(began);
        }
        self.accounts()
    }

    /// Checks a password, whether authentication is enabled or not. Guessing is delayed.
    ///
    /// With single sign-on, a password in the form of a JWT goes to [`Self::login_with_token`], and `name` is ignored.
    ///
    /// # Errors
    /// [`AuthError::Failed`], which does not reveal whether the user exists, [`AuthError::NotReady`], or for a token
    /// [`AuthError::Token`].
    pub async fn login(&self, from: IpAddr, name: &[u8], password: &[u8]) -> Result<Principal, AuthError> {
        if self.issuer().is_some() && oidc::is_jwt(password) {
            return self.login_with_token(from, password).await;
        }
        // A member that has never had the table would reject every user.
        let has_no_users = self.catch_up().await.users().next().is_none();
        if has_no_users && !self.is_ready() {
            return Err(AuthError::NotReady);
        }
        let check = async {
            let accounts = self.accounts();
            let user = accounts.user(name).map(|account| &account.user);
            let user = user.filter(|user| !user.disabled && !user.passwords.is_empty());
            // An unknown user is checked against an empty verifier, so that the time does not reveal which users exist.
            let verifiers = user.map_or_else(|| vec![Password::default()], |user| user.passwords.clone());
            let guess = WrongPassword::Known(password);
            let spellings = passwords::spellings(name, password);
            // This turn is for the address, whatever the user name. Each address then has at most one check waiting for
            // the hashing threads, so that a flood delays only its sender.
            let _turn = self.state.throttle.attempt(from, None).await;
            let is_right = move || spellings.iter().any(|it| verifiers.iter().any(|verifier| verifier.matches(it)));
            let matches = self.blocking(is_right).await;
            let principal = Principal::local(Bytes::copy_from_slice(name), accounts.revision());
            if matches { Ok(principal) } else { Err(guess) }
        };
        self.attempt(from, name, check).await.map_err(|error| self.if_ready(error))
    }

    /// Checks a token of the issuer. A cached token costs only a lookup. A signature cannot be guessed, so failures are
    /// not throttled. The caller makes the entry in the audit log, usually with the record of its request.
    ///
    /// # Errors
    /// [`AuthError::Token`] with the reason, or [`AuthError::NotReady`].
    pub async fn login_with_token(&self, from: IpAddr, token: &[u8]) -> Result<Principal, AuthError> {
        let issuer = self.state.issuer.as_ref().ok_or(TokenError::NotEnabled)?;
        let accounts = self.accounts();
        if let Some(principal) = issuer.find(token, &accounts).filter(|it| accounts.resolve(it).is_ok()) {
            return Ok(principal);
        }
        // Boxed, so that the futures of the ports' connections stay small.
        match Box::pin(self.check_token(issuer, from, token)).await {
            Ok(principal) => Ok(principal),
            Err(TokenError::NoPermission(_)) if !self.is_ready() => Err(AuthError::NotReady),
            Err(reason) => {
                self.count_failure(|total| tracing::warn!(%from, %reason, total, "login failed"));
                Err(reason.into())
            }
        }
    }

    async fn check_token(&self, issuer: &Arc<Issuer>, from: IpAddr, token: &[u8]) -> Result<Principal, TokenError> {
        let verify = || async move {
            // As with passwords, each address has at most one check waiting for the threads.
            let _turn = self.state.throttle.attempt(from, None).await;
            let (issuer, token) = (Arc::clone(issuer), token.to_vec());
            self.blocking(move || issuer.verify(&token)).await
        };
        let verified = issuer.with_current_keys(verify).await?;
        issuer.remember(token, verified, &*self.catch_up().await)
    }

    /// Returns `rejection` if this member's table has been current, and otherwise [`AuthError::NotReady`].
    ///
    /// Clients treat a denial as final, so a member that may have missed a change sends them elsewhere instead.
    pub fn if_ready(&self, rejection: AuthError) -> AuthError {
        if self.is_ready() { rejection } else { AuthError::NotReady }
    }

    /// Acquires a permit for a call from a client that has not logged in. `None` if its address has too many such
    /// calls.
    pub fn admit_anonymous(&self, from: IpAddr) -> Option<AnonymousPermit> {
        self.state.anonymous.admit(from)
    }

    /// Runs the `check` of a password or a SCRAM proof when it is the client's turn. Counts and logs a failure.
    ///
    /// # Errors
    /// [`AuthError::Failed`] if `check` fails.
    pub async fn attempt<'a, T>(
        &self,
        from: IpAddr,
        name: &[u8],
        check: impl Future<Output = Result<T, WrongPassword<'a>>>,
    ) -> Result<T, AuthError> {
        let attempt = self.state.throttle.attempt(from, Some(name)).await;
        let guess = match check.await {
            Ok(accepted) => {
                attempt.succeed();
                return Ok(accepted);
            }
            Err(WrongPassword::Known(password)) => Some(self.state.throttle.guess(password)),
            Err(WrongPassword::Unknown) => None,
        };
        attempt.fail(guess);

        // An unknown name may be a password that was typed into the wrong field.
        let accounts = self.accounts();
        let user = accounts.user(name).map(|account| account.user.name.as_str());
        self.count_failure(|total| tracing::warn!(%from, user = user.unwrap_or("(unknown)"), total, "login failed"));
        self.audit_failure(from, user);
        Err(AuthError::Failed)
    }

    /// Counts a failed login. `log` gets the new total, and runs at most once a second.
    fn count_failure(&self, log: impl FnOnce(u64)) {
        let total = self.state.failures.fetch_add(1, Ordering::Relaxed) + 1;
        let now_s = boot_time().as_millis() / 1_000;
        if self.state.warned_s.swap(now_s, Ordering::Relaxed) != now_s {
            log(total);
        }
    }

    /// Creates the entry `login` in the audit log. `target` must hold no secret.
    pub(crate) fn audit_failure(&self, from: IpAddr, target: Option<&str>) {
        let subject = target.map(|text| Subject::Text(Name::new(text.as_bytes())));
        let record = Record::new("login", Caller { addr: (from, 0).into(), ..Caller::default() }, boot_time());
        self.state.audit_log.add(AuditKind::Denial, None, &Record { subject, outcome: Outcome::Denied, ..record });
    }

    /// Runs work on passwords, such as [`Verifiers::hash`], without blocking the runtime.
    pub async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let permit = Arc::clone(&self.state.hashers).acquire_owned().await;
        // The thread keeps the permit, because it continues hashing even if the client disconnects.
        let work = move || {
            let _permit = permit;
            work()
        };
        match tokio::task::spawn_blocking(work).await.map_err(|error| error.try_into_panic()) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down and will drop this task.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    /// Changes the table on behalf of `by`, who needs the role `root` if authentication is enabled.
    ///
    /// # Errors
    /// [`RequestError::Auth`] if the change is not allowed, and the errors of any write.
    pub async fn change(&self, by: &Principal, op: Op) -> Result<Header, RequestError> {
        Ok(self.call(Call::write(op).by(by.clone())).await?.0)
    }

    /// Creates or changes a user. `edit` gets revision 0 for a new user, and runs again after a concurrent change.
    ///
    /// # Errors
    /// Those of `edit` and of [`Self::change`].
    pub async fn edit_user<E: From<RequestError>>(
        &self,
        by: &Principal,
        name: &str,
        mut edit: impl FnMut(&mut User) -> Result<(), E>,
    ) -> Result<Header, E> {
        // Each retry means that another change has succeeded.
        loop {
            let accounts = self.read().await?.1;
            // No permission is sufficient, so only `root` passes.
            accounts.authorize(by, |_| false).map_err(RequestError::from)?;
            let new = || User { name: name.into(), ..User::default() };
            let mut user = accounts.user(name).map_or_else(new, |account| account.user.clone());
            edit(&mut user)?;
            match self.change(by, Op::PutUser(user.into())).await {
                Err(RequestError::Auth(AuthError::Conflict)) => {}
                result => return Ok(result?),
            }
        }
    }

    /// Reads the table linearizably. The caller must check what its client may see.
    ///
    /// # Errors
    /// The errors of any read.
    pub async fn read(&self) -> Result<(Header, Arc<Accounts>), RequestError> {
        self.call(calls::accounts(Consistency::Linearizable)).await
    }

    /// Creates a token that represents a login on every member.
    ///
    /// # Errors
    /// If the member cannot sign a JWT, or does not respond. Also for a subject, whose login must expire with its own
    /// token.
    pub async fn issue_token(&self, principal: Principal) -> Result<(Header, String), RequestError> {
        if principal.claims.is_some() {
            return Err(AuthError::PermissionDenied.into());
        }
        let tokens = &self.state.tokens;
        // This read only supplies the response's header. It is local, so that it works without a quorum.
        let header = self.call(calls::accounts(Consistency::Local)).await?.0;
        if let Some(jwt) = &tokens.jwt {
            if !jwt.can_sign() {
                return Err(RequestError::Invalid("the JWT key is verify-only; get a token from its issuer".into()));
            }
            let expires_ms = self.member_client.clock.now().wall_time_ms() + tokens.ttl_ms;
            return Ok((header, jwt.sign(&principal, expires_ms).ok_or(RequestError::Busy)?));
        }

        // Only the digest goes into the log, so the log holds no usable token.
        let text = BASE64_URL_SAFE_NO_PAD.encode(random::<18>());
        let token = Token { digest: passwords::sha256(text.as_bytes()).as_ref().into(), principal };
        // A failed write is ignored. Without a quorum or disk space, the token then works only on this member, and an
        // operator can still log in to repair the cluster.
        let _only_here = self
            .member_client
            .call(Call::write(Op::IssueToken(token.clone())))
            .timeout(CATCH_UP_TIMEOUT)
            .require_leader()
            .await;
        tokens.add(token, self.member_client.clock.estimate().log_ms);
        Ok((header, text))
    }

    /// Returns the login that a token represents, unless the token is unknown here or has expired.
    pub(crate) fn find_token(&self, token: &[u8]) -> Option<Principal> {
        let of_issuer = self.issuer().and_then(|issuer| issuer.find(token, &self.accounts()));
        of_issuer.or_else(|| self.state.tokens.find(token, self.member_client.clock.estimate()))
    }

    /// Whether a request's token needs [`Self::login_with_token`]. An old token of the etcd port must not get there:
    /// its client logs in again only after etcd's own error.
    pub(crate) fn is_new_token_of_issuer(&self, token: &[u8]) -> bool {
        self.issuer().is_some() && oidc::names_issuer(token) && self.find_token(token).is_none()
    }

    /// Keeps the issuer's keys current. Without single sign-on, it returns immediately.
    pub(crate) async fn follow_issuer(self) {
        if let Some(issuer) = self.issuer() {
            issuer.follow().await;
        }
    }

    /// Makes the copy ready. If authentication is required, turns it on, and again if another member turns it off.
    pub(crate) async fn run(self) {
        let mut accounts = self.subscribe();
        loop {
            while self.enable_if_required().await.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            if self.accounts().is_enabled() && !self.is_required() {
                tracing::warn!(
                    "authentication was enabled earlier, so clients must log in; pass --root-password-file too"
                );
            }
            self.state.ready.send_replace(true);
            // An enabled table without users is the placeholder for "required, but off"; see `State::deliver`.
            let _sender_lives = accounts.wait_for(|table| table.is_enabled() && table.users().next().is_none()).await;
        }
    }

    async fn enable_if_required(&self) -> Result<(), RequestError> {
        let (_, accounts) = self.read().await?;
        if !accounts.is_enabled()
            && let Some(password) = &self.state.root_password
        {
            self.call(Call::write(Op::Bootstrap(password.clone().into()))).await?;
            tracing::info!("enabled authentication; root has the password from auth.root_password_file");
            for account in self.accounts().users().filter(|account| account.user.name != ROOT) {
                let User { name, roles, .. } = &account.user;
                tracing::warn!(name, ?roles, "any client may have created this user while authentication was off");
            }
        }
        Ok(())
    }

    async fn call<T>(&self, call: impl Into<TypedCall<T>>) -> Result<(Header, T), RequestError> {
        self.member_client.call(call).await.map_err(|error| error.rejection)
    }
}

const CATCH_UP_TIMEOUT: Nanos = Nanos::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(20);
