//! The identity of one connection, and the SASL exchange that establishes it (KIP-43, KIP-152).
//!
//! ```text
//! Start ─ SaslHandshake ─┬─▶ Plain ───────────────────────── password ─┬─▶ Done
//!                        ├─▶ Bearer ──────────────────────────── token ─┤
//!                        └─▶ ScramFirst ─ name ─▶ ScramFinal ── proof ─┘
//! ```
//! 1. At the start, the client is the user named in its certificate, or anonymous.
//! 2. A connection gets one attempt. It has no permissions during the attempt, and is closed if that fails.
//! 3. The permissions are looked up again only when the user table has changed.
//! 4. After a login with a token of the issuer, the client may re-authenticate as the same subject (KIP-368). Once the
//!    token has expired, a request that needs a login closes the connection. Until then it stays open, as clients
//!    expect.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use tokio::sync::watch;
use triune_listener::login::{Logins, Mechanism, has_expired, random, time_left};
use triune_listener::requests::{Caller, Name};
use triune_listener::{Client, User};
use triune_member::api::AuthError;
use triune_member::users::{Accounts, Principal, SUBJECT_PREFIX};

use super::auditing::OffsetResets;
use super::errors::Rejection;
use super::permissions::Permissions;
use super::sasl::{self, ClientFirst, Exchange};
use crate::wire::{ErrorCode, RequestHeader, SaslHandshakeResponse};

/// What the port knows about the client of one connection.
pub(super) struct Session<'a> {
    pub(super) address: IpAddr,
    /// `address` with the TCP port.
    pub(super) remote: SocketAddr,
    /// The address that the connection arrived at.
    pub(super) local: SocketAddr,
    /// Whether the client has connected without NAT or a proxy. `container.rs` sets it on first use.
    pub(super) is_direct: OnceLock<bool>,
    pub(super) connection: ConnectionId,
    pub(super) principal: Principal,
    /// Whether the client has identified itself as librdkafka in ApiVersions.
    pub(super) is_librdkafka: bool,
    /// Whether the client is librdkafka before 2.10, which merges brokers that have the same address. It also keeps
    /// brokers that have disappeared.
    pub(super) merges_brokers: bool,
    /// How much the member had applied when the last AddPartitionsToTxn failed. An abort that follows carries this, so
    /// that the queue rejects it if the producer has continued through another connection. `None` if none has failed
    /// since the last EndTxn.
    pub(super) failed_to_add: Option<crate::store::stamping::Progress>,
    /// Whether the client has sent a TxnOffsetCommit.
    pub(super) has_sent_offsets: bool,
    pub(super) offset_resets: OffsetResets,
    logins: &'a Logins,
    accounts: watch::Receiver<Arc<Accounts>>,
    permissions: Option<Permissions>,
    step: Step,
    handshake_version: i16,
}

/// The step of the SASL exchange that comes next.
enum Step {
    Start,
    Plain,
    Bearer,
    ScramFirst(Mechanism),
    /// The proof, with the login that a valid one establishes.
    ScramFinal(Box<Exchange>, Principal),
    Done,
    Failed,
}

impl<'a> Session<'a> {
    pub(super) fn new(logins: &'a Logins, client: &Client) -> Self {
        let principal = match &client.user {
            User::Anonymous => Principal::default(),
            User::Certificate(name) => Principal::of_certificate(name),
            User::Subject(principal) => principal.clone(),
        };
        let address = client.remote.ip();
        let mut accounts = logins.subscribe();
        // This makes the first call of `permissions` look them up.
        accounts.mark_changed();
        Self {
            address,
            remote: client.remote,
            local: client.local,
            is_direct: OnceLock::new(),
            connection: ConnectionId::new(),
            principal,
            is_librdkafka: false,
            merges_brokers: false,
            failed_to_add: None,
            has_sent_offsets: false,
            offset_resets: OffsetResets::default(),
            logins,
            accounts,
            permissions: None,
            step: Step::Start,
            handshake_version: 0,
        }
    }

    /// Describes the sender of a request.
    pub(super) fn caller(&self, header: &RequestHeader) -> Caller {
        Caller { user: Name::new(&self.principal.name), addr: self.remote, name: Name::new(&header.client_id) }
    }

    /// Returns the client's current permissions, or `None` unless it has a valid login or needs none.
    pub(super) fn permissions(&mut self) -> Option<&Permissions> {
        if self.accounts.has_changed().unwrap_or(true) {
            let accounts = self.accounts.borrow_and_update();
            self.permissions = match accounts.resolve(&self.principal) {
                _ if !accounts.is_enabled() => Some(Permissions::All),
                Ok(account) if account.is_root() => Some(Permissions::All),
                account => account.ok().map(|account| Permissions::Of(account.into_owned())),
            };
        }
        self.permissions.as_ref().filter(|_| !self.is_logging_in())
    }

    /// Whether the client's token has expired. Check this when a request arrives: one that is already waiting still
    /// completes.
    pub(super) fn has_expired(&self) -> bool {
        has_expired(&self.principal)
    }

    /// The session lifetime, for the response that completes the login. 0 means unlimited.
    pub(super) fn lifetime_ms(&self) -> i64 {
        time_left(&self.principal).map_or(0, |left| left.as_millis().max(1) as i64)
    }

    /// Whether the next frame is a token without a header, as it is after a handshake in version 0.
    pub(super) const fn expects_raw_token(&self) -> bool {
        self.is_logging_in() && self.handshake_version == 0
    }

    pub(super) fn handshake(&mut self, mechanism: &str, version: i16) -> SaslHandshakeResponse {
        let mut offered = vec![
            ("PLAIN", Step::Plain),
            ("SCRAM-SHA-256", Step::ScramFirst(Mechanism::Sha256)),
            ("SCRAM-SHA-512", Step::ScramFirst(Mechanism::Sha512)),
        ];
        if self.logins.issuer().is_some() {
            offered.push(("OAUTHBEARER", Step::Bearer));
        }
        let mechanisms = offered.iter().map(|(name, _)| (*name).into()).collect();
        let (step, error_code) = match (&self.step, offered.into_iter().find(|(name, _)| *name == mechanism)) {
            (Step::Start, Some((_, step))) => (step, ErrorCode::NONE),
            (Step::Done, Some((_, step @ (Step::Bearer | Step::Plain)))) if self.principal.claims.is_some() => {
                (step, ErrorCode::NONE)
            }
            (Step::Start, None) => (Step::Failed, ErrorCode::UNSUPPORTED_SASL_MECHANISM),
            _ => (Step::Failed, ErrorCode::ILLEGAL_SASL_STATE),
        };
        self.step = step;
        self.handshake_version = version;
        SaslHandshakeResponse { error_code, mechanisms }
    }

    /// Takes the client's next token and returns the server's. The messages are Kafka's.
    pub(super) async fn authenticate(&mut self, token: &[u8]) -> Result<Bytes, Rejection> {
        let (reply, mechanism) = match std::mem::replace(&mut self.step, Step::Failed) {
            Step::Plain => return self.plain(token).await.map(|()| Bytes::new()),
            Step::Bearer => return self.bearer(token).await.map(|()| Bytes::new()),
            Step::ScramFirst(mechanism) => (self.scram_first(mechanism, token).await, mechanism),
            Step::ScramFinal(exchange, login) => (self.scram_final(&exchange, login, token).await, exchange.mechanism),
            Step::Start | Step::Done | Step::Failed => return Err(ErrorCode::ILLEGAL_SASL_STATE.into()),
        };
        reply.map(Bytes::from).ok_or_else(|| {
            let scram = "Authentication failed during authentication due to invalid credentials with SASL mechanism";
            let message = match mechanism {
                Mechanism::Sha256 => format!("{scram} SCRAM-SHA-256"),
                Mechanism::Sha512 => format!("{scram} SCRAM-SHA-512"),
            };
            Rejection { code: ErrorCode::SASL_AUTHENTICATION_FAILED, message }
        })
    }

    async fn plain(&mut self, token: &[u8]) -> Result<(), Rejection> {
        let wrong_password = || failed("Invalid username or password");
        let (name, password) = sasl::plain(token).ok_or_else(wrong_password)?;
        match self.logins.login(self.address, name, password).await {
            Ok(principal) => self.log_in_as_same_subject(principal),
            Err(AuthError::Token(reason)) => Err(failed(reason)),
            Err(_) => Err(wrong_password()),
        }
    }

    /// Kafka answers a bad token with a challenge, which several clients mistake for success. This fails immediately
    /// instead.
    async fn bearer(&mut self, message: &[u8]) -> Result<(), Rejection> {
        let (acts_as, token) = sasl::bearer(message).ok_or_else(|| failed("the OAUTHBEARER message is malformed"))?;
        let principal = self.logins.login_with_token(self.address, token.as_bytes()).await.map_err(failed)?;
        if acts_as.is_some_and(|name| principal.name != name && principal.name != format!("{SUBJECT_PREFIX}{name}")) {
            return Err(failed("the authorization id differs from the token's subject"));
        }
        self.log_in_as_same_subject(principal)
    }

    /// The connection keeps its quota and its share locks when a subject logs in again, so the subject must stay.
    fn log_in_as_same_subject(&mut self, principal: Principal) -> Result<(), Rejection> {
        if self.principal.claims.is_some() && self.principal.name != principal.name {
            return Err(failed("a connection cannot change its subject"));
        }
        self.log_in(principal);
        Ok(())
    }

    async fn scram_first(&mut self, mechanism: Mechanism, token: &[u8]) -> Option<String> {
        let first = ClientFirst::parse(token)?;
        let accounts = self.logins.catch_up().await;
        // An unknown or disabled user gets a fake verifier, so that the response does not reveal whether the user
        // exists. This member's user table may lag, so it has caught up first.
        let decoy = sasl::decoy(mechanism, accounts.seed(), &first.name);
        let user = accounts.user(&first.name).map(|account| &account.user).filter(|user| !user.disabled);
        let verifier = user.and_then(|user| mechanism.newest(&user.passwords)).unwrap_or(&decoy);
        let (exchange, reply) = first.respond(mechanism, verifier, &BASE64_STANDARD.encode(random::<18>()));
        let login = Principal::local(first.name.into(), accounts.revision());
        self.step = Step::ScramFinal(exchange.into(), login);
        Some(reply)
    }

    async fn scram_final(&mut self, exchange: &Exchange, login: Principal, token: &[u8]) -> Option<String> {
        let check = async { exchange.finish(token).ok_or_else(|| exchange.wrong_password(token)) };
        let reply = self.logins.attempt(self.address, &login.name, check).await.ok()?;
        self.log_in(login);
        Some(reply)
    }

    fn log_in(&mut self, principal: Principal) {
        self.principal = principal;
        self.step = Step::Done;
        self.accounts.mark_changed();
    }

    const fn is_logging_in(&self) -> bool {
        !matches!(self.step, Step::Start | Step::Done)
    }
}

fn failed(reason: impl std::fmt::Display) -> Rejection {
    Rejection { code: ErrorCode::SASL_AUTHENTICATION_FAILED, message: format!("Authentication failed: {reason}") }
}

/// Identifies an open connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConnectionId([u8; 16]);

impl ConnectionId {
    pub(super) fn new() -> Self {
        Self(random())
    }
}
