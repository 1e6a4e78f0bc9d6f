//! Redis' access control lists: which commands a user may run, on which keys and channels.
//!
//! A user's [`Rules`] are a list of selectors. A command is allowed if one selector allows its name, all its keys and
//! all its channels. This module neither stores users nor hashes passwords. The application does both.
//!
//! ```
//! use triune_cache::internal::acl::Rules;
//!
//! let rules: Rules = "%R~price:* +@read".parse()?;
//! assert!(rules.allows(&[b"GET", b"price:7"]));
//! assert!(!rules.allows(&[b"GET", b"session:7"]));
//! # Ok::<(), triune_cache::internal::acl::RuleError>(())
//! ```

mod rules;
mod selector;
mod update;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub(crate) use self::rules::PackedRules;
pub use self::rules::{Grant, RuleSource, Rules};
pub(crate) use self::selector::{Denial, Selector};
pub use self::update::{Password, PasswordChange, Secret, Update};

/// A snapshot of the user table.
#[derive(Clone, Debug, Default)]
pub struct Users {
    /// Whether every client needs a password or a certificate. Otherwise the user `default` decides, as in Redis.
    pub login_required: bool,
    /// Whether the table may be arbitrarily stale, as just after a start. Commands that could reveal anything then
    /// wait.
    pub is_outdated: bool,
    /// The users, by [`User::name`].
    pub by_name: BTreeMap<String, Arc<User>>,
    /// Set if clients can log in with the tokens of an issuer.
    pub subjects: Option<Arc<dyn Subjects>>,
}

/// The part of the user table that gives permissions to subjects, the clients that have logged in with a token.
pub trait Subjects: fmt::Debug + Send + Sync {
    /// Returns the subject as a user, or `None` if it has no permissions in this table.
    fn user(&self, subject: &Arc<Subject>) -> Option<User>;
}

/// The claims of a verified token. Only the application interprets it.
#[derive(Debug)]
pub struct Subject {
    /// The user's name, which need not be in the table.
    pub name: String,
    /// The roles that the token gives.
    pub roles: Vec<String>,
    /// Whether the subject can be root.
    pub may_be_root: bool,
}

/// What a server needs to know about a user. It contains no secret.
#[derive(Clone, Debug)]
pub struct User {
    /// The first argument of `AUTH`.
    pub name: String,
    /// Changes when earlier logins become invalid, as when a password is removed.
    pub generation: u64,
    /// Changes with every change of the user. 0 if the user is not in the table.
    pub revision: u64,
    /// Redis' `on`.
    pub enabled: bool,
    /// Whether the user may run every command, whatever its rules say, and may manage users while a login is required.
    pub is_root: bool,
    /// The number of the user's passwords.
    pub passwords: usize,
    /// The user's own rules, and what its roles grant.
    pub rules: Arc<dyn RuleSource>,
    /// Set if the user comes from [`Users::subjects`].
    pub subject: Option<Arc<Subject>>,
}

/// A rule was rejected. The texts are those of Redis where it has the same error. Correct the rule and retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum RuleError {
    #[error("Syntax error")]
    Syntax,
    #[error("Unknown command or category name in ACL")]
    UnknownName,
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. \
         Try 'resetkeys' to start with an empty list of patterns"
    )]
    AfterAllKeys,
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. \
         Try 'resetchannels' to start with an empty list of channels"
    )]
    AfterAllChannels,
    #[error("Allowing first-arg of a subcommand is not supported")]
    ArgumentOfSubcommand,
    #[error("The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters")]
    Digest,
    #[error("Every user needs a password or a certificate while authentication is enabled")]
    PasswordRequired,
}

impl Default for User {
    fn default() -> Self {
        let rules = Arc::new(Rules::default());
        Self {
            name: String::new(),
            generation: 0,
            revision: 0,
            enabled: false,
            is_root: false,
            passwords: 0,
            rules,
            subject: None,
        }
    }
}

impl Users {
    pub(crate) fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.by_name.get(str::from_utf8(name).ok()?)
    }

    pub(crate) fn of_subject(&self, subject: &Arc<Subject>) -> Option<Arc<User>> {
        self.subjects.as_ref()?.user(subject).map(Arc::new)
    }

    /// Adds Redis' initial user, unless a login is required or the table has its own.
    pub(crate) fn with_default(mut self) -> Self {
        if !self.login_required {
            let rules = Arc::new("nopass ~* &* +@all".parse::<Rules>().expect("the rules are valid"));
            let user = User { name: DEFAULT_USER.into(), enabled: true, rules, ..User::default() };
            self.by_name.entry(DEFAULT_USER.into()).or_insert_with(|| Arc::new(user));
        }
        self
    }

    /// Whether the user must give a password. A `nopass` from the time before authentication was enabled must not leave
    /// the port open.
    pub(crate) fn needs_password(&self, user: &User) -> bool {
        self.login_required || !user.rules.get().nopass || user.passwords > 0
    }
}

pub(crate) const DEFAULT_USER: &str = "default";
