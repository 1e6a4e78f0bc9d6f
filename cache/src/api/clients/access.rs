//! Authentication and authorization of connections.
//!
//! `dispatch` calls `authorize` before each attempt at a command.
//!
//! 1. Permissions are checked first, on the member that holds the connection. The leader and the log trust that member.
//! 2. A waiting or blocked command is checked again before each attempt, unless a part of it has run.
//! 3. A connection keeps a copy of its user, and looks the user up again only when the user table changes.
//! 4. After the client's token has expired, its login ends [at the next pause](Expiry::is_due). A command that has
//!    started still gets its reply. The connection stays open, unless it still receives messages after the grace
//!    period.

use std::mem;
use std::sync::Arc;

use triune_transport::Nanos;

use super::Clients;
use super::commands::Violation;
use super::connection::Connection;
use super::login::{Expiry, Login};
use super::progress::{AccessDenied, CommandKind, Progress, Stop};
use crate::leader::local::Effect;
use crate::messages::{Denied, Flow, ToLeader, UserRequest, UserResult};
use crate::model::acl::{Denial, Password, User, Users};
use crate::model::error::printable;
use crate::{Command, Flags, Parser};

impl Connection {
    #[inline]
    pub(super) fn may_run(&self, command: &Command, args: &[&[u8]]) -> bool {
        self.login.as_ref().is_some_and(|login| !login.has_expired && login.check(command, args).is_ok())
    }

    /// Whether the client has a login that has not [expired](Self::check_token_expiry).
    pub(super) fn is_logged_in(&self) -> bool {
        self.login.as_ref().is_some_and(|login| !login.has_expired)
    }

    /// Expires a login whose token has expired, unless the current command started earlier (invariant 4). `pause` is
    /// how long the connection has been idle.
    #[inline]
    pub(super) fn check_token_expiry(&mut self, now: Nanos, pause: Nanos) {
        if let Some(login) = &mut self.login
            && login.expiry.is_some_and(|expiry| expiry.is_due(now, pause))
            && self.pending.started_at.is_none()
        {
            login.has_expired = true;
        }
    }

    /// Whether the client's token and the grace period after it have passed.
    fn is_past_grace(&self, now: Nanos) -> bool {
        self.login.as_ref().and_then(|login| login.expiry).is_some_and(|expiry| now >= expiry.grace_ends_at)
    }

    /// The user, if the client authenticated with a password or a certificate.
    pub(super) fn authenticated_user(&self) -> Option<Arc<User>> {
        self.login.as_ref().filter(|login| login.authenticated).map(|login| Arc::clone(&login.user))
    }

    /// Whether the user has permission for all of the connection's subscriptions.
    pub(super) fn may_keep_subscriptions(&self) -> bool {
        let Self { login: Some(login), subscriptions, .. } = self else { return self.subscriptions.is_empty() };
        if login.unrestricted {
            return true;
        }
        let allows = |name: &[u8], is_pattern| login.user.rules.get().allows_subscription(name, is_pattern);
        subscriptions.channels.iter().chain(&subscriptions.shard_channels).all(|name| allows(name, false))
            && subscriptions.patterns.iter().all(|name| allows(name, true))
    }

    fn may_run_first_command(&self) -> bool {
        let mut parser = Parser::default();
        let Ok(Some(args)) = parser.parse(&self.input) else { return false };
        Command::resolve(&args).is_ok_and(|command| self.may_run(command, &args))
    }
}

impl Clients {
    /// Returns the error for the client if the command is not allowed.
    pub(super) fn authorize(&mut self, conn: &mut Connection, command: &Command, args: &[&[u8]]) -> Result<(), String> {
        if command.flags.contains(Flags::NO_AUTH) || conn.pending.has_run() {
            return Ok(());
        }
        let Some(login) = &conn.login else {
            conn.pending.denied = Some(AccessDenied::Unauthenticated);
            return Err("NOAUTH Authentication required.".into());
        };
        // A subscriber cannot log in again in RESP2, and its health checks must work during the grace period.
        if login.has_expired && (command.name != "ping" || conn.subscriptions.is_empty()) {
            conn.pending.denied = Some(AccessDenied::Unauthenticated);
            return Err("NOAUTH Authentication required: the token has expired.".into());
        }
        let Err(denial) = login.check(command, args) else { return Ok(()) };
        conn.pending.denied = Some(AccessDenied::Unauthorized);
        self.log_denial(conn, command, denial);
        Err(match denial {
            Denial::Command => {
                format!("NOPERM User {} has no permissions to run the '{}' command", conn.user(), command.name)
            }
            Denial::Key(..) => "NOPERM No permissions to access a key".into(),
            Denial::Channel(..) => "NOPERM No permissions to access a channel".into(),
            Denial::SortOption(option) => {
                format!("ERR {option} option of SORT denied due to insufficient ACL permissions.")
            }
        })
    }

    /// Logs the connection in as `name`. A failed attempt leaves it with the user that it had.
    pub(super) fn log_in(&mut self, conn: &mut Connection, name: &[u8], password: &[u8]) -> Result<(), Stop> {
        let user = self.users.get(name).filter(|user| user.enabled).cloned();
        let needs_password = user.as_ref().is_none_or(|user| self.users.needs_password(user));
        let mut verified = None;
        // An unknown name takes the same path, so that the delay does not reveal which users exist.
        if needs_password {
            let name = String::from_utf8_lossy(name).into_owned();
            let remote = conn.client.remote.clone();
            let request = UserRequest::LogIn { name, password: Password(password.to_vec()), remote };
            match self.call_user_table(conn, request)? {
                UserResult::Verified(generation) => verified = Some(generation),
                UserResult::Token { subject, lifetime, grace } => {
                    let ends_at = self.router.time.now.after(lifetime);
                    let expiry = Expiry { ends_at, grace_ends_at: ends_at.after(grace) };
                    // The subject may have lost its permissions while the token was checked.
                    let Some(login) = Login::of_subject(&self.users, &subject, Some(expiry)) else {
                        return Err(self.reject_token(conn, "the token's subject has no role, or is disabled"));
                    };
                    self.set_login(conn, login);
                    return Ok(());
                }
                UserResult::TokenRejected(reason) => return Err(self.reject_token(conn, &reason)),
                _ => {}
            }
        }
        // The user may have been replaced while the password was checked. Its generation, which changes whenever
        // earlier logins become invalid, shows that.
        let Some(user) = user.filter(|user| !needs_password || verified == Some(user.generation)) else {
            self.log_failed_login(conn, name);
            return Err("WRONGPASS invalid username-password pair or user is disabled.".into());
        };
        // Only a password proves who the client is.
        let mut login = Login::new(&self.users, &user);
        login.authenticated = needs_password;
        self.set_login(conn, login);
        Ok(())
    }

    fn reject_token(&mut self, conn: &mut Connection, reason: &str) -> Stop {
        // The user name is ignored with a token, and the client may have put the token there too.
        self.log_failed_login(conn, b"(token)");
        format!("WRONGPASS {reason}").into()
    }

    fn set_login(&mut self, conn: &mut Connection, login: Login) {
        conn.login = Some(login);
        // The permission for this option belonged to the previous user.
        conn.no_work_limit = false;
        // Otherwise a subscriber could escape the removal of its user by changing to another one.
        if !conn.may_keep_subscriptions() {
            self.close(conn, Flow::Finish);
        }
    }

    /// Returns the result of a request to the user table, or sends the request and returns `Stop::Wait`.
    pub(super) fn call_user_table(&mut self, conn: &mut Connection, request: UserRequest) -> Result<UserResult, Stop> {
        match mem::take(&mut conn.pending.kind) {
            CommandKind::Users(UserResult::Rejected(error)) => Err(error.into()),
            CommandKind::Users(result) => Ok(result),
            _ => {
                let call = self.start_call(conn, Progress::AwaitsUsers);
                self.router.effects.push(Effect::User(call, request));
                Err(Stop::Wait)
            }
        }
    }

    pub(crate) fn on_user_result(&mut self, call: u64, result: UserResult) {
        self.with_caller(call, |clients, conn| {
            match result {
                UserResult::Unknown => return clients.close_in_doubt(conn),
                // Another client has changed the user meanwhile. No result is stored, so the handler computes its
                // update again from the new table.
                UserResult::Conflict => {}
                result => conn.pending.kind = CommandKind::Users(result),
            }
            clients.end_call(conn);
            clients.runnable.push_back(conn.id);
        });
    }

    /// Installs a new user table and revalidates the login of every connection.
    pub(crate) fn set_users(&mut self, users: Users) {
        self.users = users.with_default();
        self.router.awaits_users = self.users.is_outdated;
        for id in self.other_connections().map(|conn| conn.id).collect::<Vec<_>>() {
            self.with_connection(id, Self::renew_login);
        }
        self.retry_unsent_calls();
    }

    /// Closes connections that never authenticate, which could otherwise exhaust the connection limit, and those that
    /// receive messages after their token's grace period. Also enforces `timeout`.
    pub(crate) fn close_unused(&mut self) {
        if self.router.time.now < self.next_idle_check {
            return;
        }
        self.next_idle_check = self.router.time.now.after(Nanos::from_secs(1));

        let now = self.router.time.now;
        let mut overdue = Vec::new();
        let timeout = Nanos::from_secs(self.router.settings.tuning.idle_timeout_s);
        for conn in self.connections.values_mut().flatten() {
            if !conn.is_idle() || self.activity.monitors.contains(&conn.id) {
                conn.needed_at = now;
            }
            let gets_messages =
                !conn.subscriptions.is_empty() || conn.tracker.is_some() || self.activity.monitors.contains(&conn.id);
            let has_timed_out = timeout > Nanos::ZERO && now.since(conn.active_at.max(conn.needed_at)) > timeout;
            if has_timed_out || (gets_messages && conn.is_past_grace(now)) {
                overdue.push(conn.id);
            } else if conn.login.is_some() {
                conn.had_login_at = now;
            } else if now.since(conn.had_login_at) >= LOGIN_WAIT {
                overdue.push(conn.id);
            }
        }
        for id in overdue {
            self.with_connection(id, |clients, conn| clients.close(conn, Flow::Abort));
        }
    }

    pub(super) fn log_denial(&mut self, conn: &Connection, command: &Command, denial: Denial<'_>) {
        self.log_denied(conn, Denied::new(command, denial), if conn.multi.is_some() { "multi" } else { "toplevel" });
    }

    pub(super) fn log_denied(&mut self, conn: &Connection, Denied { reason, object }: Denied, context: &'static str) {
        self.log_violation(conn, Violation { reason, context, object, user: conn.user().to_owned() });
    }

    fn log_failed_login(&mut self, conn: &mut Connection, name: &[u8]) {
        conn.pending.denied = Some(AccessDenied::Unauthenticated);

        let object = conn.last_command.to_uppercase();
        self.log_violation(
            conn,
            Violation { reason: "auth".into(), context: "toplevel", object, user: printable(name) },
        );
    }

    fn log_violation(&mut self, conn: &Connection, violation: Violation) {
        self.counters.denied += 1;
        let client = self.describe(conn);
        self.acl_log.add(violation, client, self.router.time.now, self.router.settings.tuning.acl_log_entries_max);
    }

    /// Applies a new user table to a connection: renews its login, and cancels what it may no longer do.
    fn renew_login(&mut self, conn: &mut Connection) {
        // When authentication is turned on, an anonymous client stays connected and can log in.
        let before = conn.login.take().filter(|login| login.authenticated || !self.users.login_required);
        conn.login = match &before {
            Some(login) if !login.is_embedded => login.renewed(&self.users),
            _ => Login::initial(&self.users, &conn.client),
        };
        let has_ended = before.is_some() && conn.login.is_none();
        if let Some(multi) = &mut conn.multi {
            multi.permissions_changed = true;
        }

        // A client that removes its own user still gets the reply.
        let awaits_own_change = matches!(conn.progress, Progress::AwaitsUsers(_));
        if (has_ended && !awaits_own_change) || !conn.may_keep_subscriptions() {
            return self.close(conn, Flow::Finish);
        }

        let is_blocked = !conn.progress.is_ready() && conn.pending.is_blocking();
        if !is_blocked || conn.may_run_first_command() {
            return;
        }
        // The client is blocked in a command that it may no longer run. This causes another attempt, which is denied.
        // An attempt in flight may still pop an element, which must not be lost, so it is allowed to complete first.
        match conn.progress {
            Progress::AtLeader(sent) => self.router.send_to_leader(conn.pending.group, ToLeader::Cancel(sent.call)),
            Progress::AwaitsElement(_) => self.retry_call(conn),
            _ => conn.pending.signal(),
        }
    }
}

/// Whether the command may call [`Clients::call_user_table`]. A transaction cannot wait for that.
pub(super) fn calls_user_table(command: &Command, args: &[&[u8]]) -> bool {
    match command.name {
        "hello" => args.iter().any(|arg| arg.eq_ignore_ascii_case(b"auth")),
        name => matches!(name, "auth" | "acl|setuser" | "acl|deluser" | "acl|genpass"),
    }
}

/// Whether the command has to wait while the table [is stale](Users::is_outdated), as after a start. Data commands are
/// not listed, because they wait anyway. A command that the old table would deny waits too, because clients do not
/// retry after a denial.
pub(super) fn needs_current_users(conn: &Connection, command: &Command, args: &[&[u8]]) -> bool {
    command.flags.contains(Flags::ADMIN)
        || matches!(command.group(), "cluster" | "pubsub")
        || calls_user_table(command, args)
        || !command.flags.contains(Flags::NO_AUTH) && !conn.may_run(command, args)
}

/// How long a connection may stay unauthenticated.
const LOGIN_WAIT: Nanos = Nanos::from_secs(30);
