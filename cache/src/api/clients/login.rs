//! A connection's authenticated user, with the checks that every command needs precomputed.

use std::sync::Arc;

use triune_member::users::ROOT;
use triune_transport::Nanos;

use crate::messages::Client;
use crate::model::acl::{DEFAULT_USER, Denial, PackedRules, Subject, User, Users};
use crate::{Command, Flags};

/// A connection's copy of its user.
#[derive(Clone, Debug)]
pub(crate) struct Login {
    pub(super) user: Arc<User>,
    /// Whether the client authenticated with a password or a certificate.
    pub(super) authenticated: bool,
    /// Whether all commands are allowed without a check, except those that manage users.
    pub(super) unrestricted: bool,
    may_manage_users: bool,
    /// Whether the member's own program has named the user. Such a login outlasts a change of the password.
    pub(super) is_embedded: bool,
    /// Set if the client has logged in with a token.
    pub(super) expiry: Option<Expiry>,
    /// Whether the login has expired with its token. It is not set while a command waits.
    pub(super) has_expired: bool,
}

/// The expiry of a token login.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expiry {
    /// From then on, the login ends at the next pause.
    pub(super) ends_at: Nanos,
    /// From then on, the client gets no more messages.
    pub(super) grace_ends_at: Nanos,
}

impl Expiry {
    /// Whether the login ends before the next command, which follows a `pause` of the connection.
    ///
    /// A client that gets `NOAUTH` inside a pipeline retries all of it, but the protocol does not mark a pipeline's
    /// end. So the required pause starts long and shrinks, and even a busy connection ends at one of its longest
    /// pauses.
    pub(super) fn is_due(self, now: Nanos, pause: Nanos) -> bool {
        if now < self.ends_at {
            return false;
        }
        let overdue = now.since(self.ends_at);
        overdue >= OVERDUE_MAX || pause.0 >= FIRST_PAUSE.0 >> (overdue.0 / PAUSE_HALF_LIFE.0)
    }
}

impl Login {
    /// The login of an authenticated client.
    pub(super) fn new(users: &Users, user: &Arc<User>) -> Self {
        let unrestricted = user.is_root || user.rules.get().allows_everything();
        let may_manage_users = user.is_root || !users.login_required;
        Self {
            user: Arc::clone(user),
            authenticated: true,
            unrestricted,
            may_manage_users,
            is_embedded: false,
            expiry: None,
            has_expired: false,
        }
    }

    /// The login of a token's subject, or `None` if that has no permissions.
    pub(super) fn of_subject(users: &Users, subject: &Arc<Subject>, expiry: Option<Expiry>) -> Option<Self> {
        Some(Self { expiry, ..Self::new(users, &users.of_subject(subject)?) })
    }

    /// The login of a client that has not sent `AUTH`.
    pub(super) fn initial(users: &Users, client: &Client) -> Option<Self> {
        if let Some(subject) = &client.subject {
            return Self::of_subject(users, subject, None);
        }
        let is_embedded = client.kind.is_embedded();
        // While authentication is off, `root` need not exist, and `default` may have a password for the ports.
        if is_embedded && !users.login_required && client.user.as_deref() == Some(ROOT) {
            let root = Arc::new(User { name: ROOT.into(), enabled: true, is_root: true, ..User::default() });
            return Some(Self { authenticated: false, is_embedded, ..Self::new(users, &root) });
        }
        let user = if users.login_required {
            users.by_name.get(client.user.as_ref()?)
        } else {
            users.by_name.get(DEFAULT_USER).filter(|user| !users.needs_password(user))
        };
        // While a login is required, the name comes from a verified certificate.
        let authenticated = users.login_required;
        user.filter(|user| user.enabled).map(|user| Self { authenticated, is_embedded, ..Self::new(users, user) })
    }

    #[inline]
    pub(super) fn check<'a>(&self, command: &Command, args: &[&'a [u8]]) -> Result<(), Denial<'a>> {
        // Users are shared with the other stores. `+@all` must not be enough to set the password of `root`.
        if command.flags.contains(Flags::ADMIN) && command.name.starts_with("acl|") && !self.may_manage_users {
            return Err(Denial::Command);
        }
        if self.unrestricted { Ok(()) } else { self.user.rules.get().check(command, args) }
    }

    pub(super) fn may_know_key(&self, key: &[u8]) -> bool {
        self.unrestricted || self.user.rules.get().covers_key(key)
    }

    /// The user's rules, for the leader that runs its scripts. `None` if no command needs a check.
    pub(super) fn packed_rules(&self) -> Option<PackedRules> {
        (!self.unrestricted).then(|| self.user.rules.get().pack())
    }

    /// The same login in a new user table, or `None` if it is no longer valid there.
    pub(super) fn renewed(&self, users: &Users) -> Option<Self> {
        if let Some(subject) = &self.user.subject {
            return Some(Self { has_expired: self.has_expired, ..Self::of_subject(users, subject, self.expiry)? });
        }
        let user = users.by_name.get(&self.user.name)?;
        // The generation changes when the user's earlier logins become invalid.
        let authenticated = self.authenticated && user.enabled && user.generation == self.user.generation;
        (authenticated || !users.login_required).then(|| Self { authenticated, ..Self::new(users, user) })
    }
}

/// The pause that ends a login just after its token has expired.
const FIRST_PAUSE: Nanos = Nanos::from_millis(250);
const PAUSE_HALF_LIFE: Nanos = Nanos::from_millis(500);
/// How long a connection that never pauses can outlive its token.
const OVERDUE_MAX: Nanos = Nanos::from_secs(10);
