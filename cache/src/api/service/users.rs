//! Connects `AUTH` and `ACL` to the user table of all ports.
//!
//! The table is replicated, and shared with the other stores. The service polls `UserFeed` before it uses the server,
//! and runs `call` for each login and each change. A user's revision changes with every update. Its generation changes
//! only when its earlier logins become invalid.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tokio::sync::watch;
use triune_listener::login::{Issuer, Logins, Verifiers as _, random, time_left};
use triune_member::api::{AuthError, RequestError};
use triune_member::users::{Account, Accounts, Claims, Op, Password, Principal, ROOT, User};

use crate::api::hosting::{error_text, is_in_doubt};
use crate::api::server::{UserRequest, UserResult};
use crate::model::acl::{self, PasswordChange, Secret, Subject, Subjects, Update, Users};

/// Watches this member's copy of the table.
pub(super) struct UserFeed {
    logins: Logins,
    accounts: watch::Receiver<Arc<Accounts>>,
    /// Whether this member's copy has caught up since the start. The server must be notified when it has.
    is_ready: bool,
}

impl UserFeed {
    pub(super) fn new(logins: Logins) -> Self {
        let mut accounts = logins.subscribe();
        // This makes the first `poll` return the table.
        accounts.mark_changed();
        Self { logins, accounts, is_ready: false }
    }

    /// Returns the table if it has changed. Otherwise it costs one atomic load.
    pub(super) fn poll(&mut self) -> Option<Users> {
        if !self.is_ready && self.logins.is_ready() {
            self.is_ready = true;
        } else if !self.accounts.has_changed().ok()? {
            return None;
        }
        let accounts = Arc::clone(&self.accounts.borrow_and_update());
        let by_name = accounts.users().map(|account| (account.user.name.clone(), Arc::new(convert(account)))).collect();
        let subjects = self.logins.issuer().map(|_| Arc::clone(&accounts) as Arc<dyn Subjects>);
        Some(Users { login_required: accounts.is_enabled(), is_outdated: !self.is_ready, by_name, subjects })
    }
}

impl Subjects for Accounts {
    fn user(&self, subject: &Arc<Subject>) -> Option<acl::User> {
        let account = self.resolve(&principal_of(subject)).ok()?;
        Some(acl::User { subject: Some(Arc::clone(subject)), ..convert(&account) })
    }
}

/// Executes [`Effect::User`](crate::api::server::Effect::User).
pub(super) async fn call(logins: Logins, request: UserRequest) -> UserResult {
    let logins = &logins;
    let changed = match request {
        UserRequest::LogIn { name, password, remote } => return log_in(logins, &remote, &name, &password.0).await,
        UserRequest::Random(len) => {
            return UserResult::Random(std::iter::repeat_with(random::<64>).flatten().take(len).collect());
        }
        UserRequest::Update { update, by } => update_user(logins, &principal(by), *update).await,
        UserRequest::Delete { names, by } => delete_users(logins, &principal(by), names).await,
    };
    changed.unwrap_or_else(|error| match error {
        RequestError::Auth(AuthError::Conflict) => UserResult::Conflict,
        RequestError::Auth(AuthError::InvalidChange) => UserResult::Rejected(ROOT_IS_NEEDED.into()),
        _ if is_in_doubt(&error) => UserResult::Unknown,
        _ => UserResult::Rejected(error_text(&error)),
    })
}

/// Checks a password or a token.
async fn log_in(logins: &Logins, remote: &str, name: &str, password: &[u8]) -> UserResult {
    let from = remote.parse().map_or(Ipv4Addr::UNSPECIFIED.into(), |addr: SocketAddr| addr.ip());
    let principal = match logins.login(from, name.as_bytes(), password).await {
        Ok(principal) => principal,
        Err(AuthError::Token(reason)) => return UserResult::TokenRejected(reason.to_string()),
        Err(_) => return UserResult::WrongPassword,
    };
    if let Some(subject) = subject_of(&principal) {
        let lifetime = time_left(&principal).unwrap_or_default().into();
        let grace = logins.issuer().map(Issuer::grace).unwrap_or_default().into();
        return UserResult::Token { subject, lifetime, grace };
    }
    let accounts = logins.accounts();
    accounts
        .resolve(&principal)
        .map_or(UserResult::WrongPassword, |account| UserResult::Verified(account.user.logins_since))
}

/// `ACL SETUSER`. The update was computed for one revision of the user, and conflicts with any other.
async fn update_user(logins: &Logins, by: &Principal, update: Update) -> Result<UserResult, RequestError> {
    let Update { name, revision, enabled, rules, passwords: changes } = update;
    let accounts = logins.catch_up().await;
    let old = accounts.user(&name).map(|account| account.user.clone()).unwrap_or_default();
    if old.revision != revision {
        return Ok(UserResult::Conflict);
    }

    if name == "default" && !accounts.is_enabled() && !(enabled && rules.nopass) {
        return Ok(UserResult::Rejected(OTHER_PORTS_STAY_OPEN.into()));
    }

    // Hashing a password is slow, so it runs on another thread.
    let mut user = User { name, disabled: !enabled, rules: rules.to_string(), ..old };
    let change_passwords = move || -> Result<User, String> {
        let earlier = user.passwords.clone();
        for change in &changes {
            user = change_password(user, change, &earlier)?;
        }
        Ok(user)
    };
    match logins.blocking(change_passwords).await {
        Ok(user) => logins.change(by, Op::PutUser(user.into())).await.map(|_| UserResult::Changed(1)),
        Err(error) => Ok(UserResult::Rejected(error)),
    }
}

async fn delete_users(logins: &Logins, by: &Principal, names: Vec<String>) -> Result<UserResult, RequestError> {
    if logins.accounts().is_enabled() && names.iter().any(|name| name == ROOT) {
        return Err(AuthError::InvalidChange.into());
    }
    // The client's own user is deleted last, because it needs its permissions for the others.
    let (own, others): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| by.name == *name);
    let mut count = 0;
    for name in others.into_iter().chain(own.into_iter().take(1)) {
        match logins.change(by, Op::DeleteUser(name)).await {
            Ok(_) => count += 1,
            Err(RequestError::Auth(AuthError::UserNotFound)) => {}
            // An error would claim that nothing has changed.
            Err(_) if count > 0 => return Ok(UserResult::Unknown),
            Err(error) => return Err(error),
        }
    }
    Ok(UserResult::Changed(count))
}

/// Applies one rule of `ACL SETUSER`. `earlier` has the passwords from before the command.
fn change_password(mut user: User, change: &PasswordChange, earlier: &[Password]) -> Result<User, String> {
    let position = |secret: &Secret| {
        user.passwords.iter().position(|stored| match secret {
            Secret::Plain(password) => stored.matches(&password.0),
            Secret::Digest(digest) => stored.matches_sha256(&digest.0),
        })
    };
    match change {
        PasswordChange::Add(secret) if position(secret).is_some() => {}
        PasswordChange::Add(Secret::Plain(password)) => user.passwords.push(Password::hash_after(&password.0, earlier)),
        PasswordChange::Add(Secret::Digest(digest)) => user.passwords.push(Password::from_sha256(&digest.0)),
        PasswordChange::Remove(secret) => {
            let index = position(secret).ok_or_else(|| secret.not_found())?;
            user.passwords.remove(index);
        }
        PasswordChange::Clear => user.passwords.clear(),
    }
    Ok(user)
}

fn convert(account: &Arc<Account>) -> acl::User {
    let User { name, passwords, disabled, revision, logins_since, .. } = &account.user;
    acl::User {
        name: name.clone(),
        generation: *logins_since,
        revision: *revision,
        enabled: !disabled,
        is_root: account.is_root(),
        passwords: passwords.len(),
        rules: Arc::<Account>::clone(account),
        subject: None,
    }
}

pub(super) fn principal(user: Option<Arc<acl::User>>) -> Principal {
    let Some(user) = user else { return Principal::default() };
    user.subject.as_deref().map_or_else(|| Principal::local(user.name.clone().into(), user.generation), principal_of)
}

/// The server has checked the token's expiry by its own clock, so the principal omits it.
fn principal_of(Subject { name, roles, may_be_root }: &Subject) -> Principal {
    Principal::subject(name.clone().into(), Claims { roles: roles.clone(), may_be_root: *may_be_root, expires_ms: 0 })
}

/// Returns `None` unless the principal has logged in with a token of the issuer.
pub(super) fn subject_of(principal: &Principal) -> Option<Arc<Subject>> {
    let Claims { roles, may_be_root, .. } = (**principal.claims.as_ref()?).clone();
    Some(Arc::new(Subject { name: String::from_utf8_lossy(&principal.name).into(), roles, may_be_root }))
}

const ROOT_IS_NEEDED: &str = "ERR The 'root' user cannot be removed or disabled while authentication is enabled";

const OTHER_PORTS_STAY_OPEN: &str = "ERR to lock the user 'default' would leave the etcd and Kafka ports and backups open; \
    enable authentication with --root-password-file";
