//! Users, roles and the operations on them, as they are stored in rows and in the log. No record holds a password.

use std::fmt;

use bytes::Bytes;
use prost::Message;

/// The name of the user that must exist while authentication is enabled, and of the role that has all permissions.
pub const ROOT: &str = "root";
/// The roles other than [`ROOT`] whose names alone grant something.
pub const BUILT_IN_ROLES: [&str; 2] = ["monitor", "auditor"];

/// Begins the name of every subject, a client that has logged in with a token of an OpenID Connect issuer. No password
/// and no certificate logs in under such a name, so a subject is never mistaken for a local user.
pub const SUBJECT_PREFIX: &str = "oidc:";

/// One identity for all ports.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct User {
    /// From 1 to 1,024 bytes.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The user's passwords, of which any is accepted. Without one, a user needs a client certificate to log in.
    #[prost(message, repeated, tag = "2")]
    pub passwords: Vec<Password>,
    /// The names of the user's roles, sorted. Each role exists, except that [`ROOT`] need not.
    #[prost(string, repeated, tag = "3")]
    pub roles: Vec<String>,
    /// A disabled user cannot log in and has no permissions.
    #[prost(bool, tag = "4")]
    pub disabled: bool,
    /// Permissions beyond those of the roles, as text that a store interprets.
    #[prost(string, tag = "5")]
    pub rules: String,
    /// The table's revision at the last change of this user. The table sets it.
    #[prost(uint64, tag = "6")]
    pub revision: u64,
    /// Logins before this revision are invalid: the user was created or disabled then, or lost a password.
    #[prost(uint64, tag = "7")]
    pub logins_since: u64,
}

/// The salted verifiers of one password. One that arrived as a hash has only the verifiers that the hash allows.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct Password {
    /// The bcrypt hash in the modular crypt format, or empty.
    #[prost(string, tag = "1")]
    pub bcrypt: String,
    /// The verifier for SCRAM-SHA-256.
    #[prost(message, optional, tag = "2")]
    pub scram_sha256: Option<Scram>,
    /// The verifier for SCRAM-SHA-512.
    #[prost(message, optional, tag = "3")]
    pub scram_sha512: Option<Scram>,
    /// A SCRAM-SHA-256 verifier of the password's SHA-256 digest, for clients that set a password by its digest.
    #[prost(message, optional, tag = "4")]
    pub digest: Option<Scram>,
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Password").finish_non_exhaustive()
    }
}

/// What a SCRAM server stores (RFC 5802, section 3).
#[derive(Clone, PartialEq, Eq, Message)]
#[expect(missing_docs, reason = "the names of the RFC")]
pub struct Scram {
    #[prost(bytes, tag = "1")]
    pub salt: Vec<u8>,
    #[prost(uint32, tag = "2")]
    pub iterations: u32,
    #[prost(bytes, tag = "3")]
    pub stored_key: Vec<u8>,
    #[prost(bytes, tag = "4")]
    pub server_key: Vec<u8>,
    /// The stored keys of the user's last passwords with this salt, newest first. They allow no login. They only
    /// distinguish a client with an old password from one that guesses.
    #[prost(bytes, repeated, tag = "5")]
    pub former_keys: Vec<Vec<u8>>,
}

/// A named set of permissions. It has the encoding of etcd's `authpb.Role`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Role {
    /// From 1 to 1,024 bytes.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Sorted by key.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<Permission>,
}

/// Permission to read or write a range of keys: etcd's `authpb.Permission`. Keys under `.triune/` name other resources.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Permission {
    /// [`Self::READ`], [`Self::WRITE`] or [`Self::READ_WRITE`].
    #[prost(int32, tag = "1")]
    pub kind: i32,
    /// The first key. Not empty.
    #[prost(bytes, tag = "2")]
    pub key: Vec<u8>,
    /// The first key after the range. Empty for `key` alone, and one zero byte for no bound.
    #[prost(bytes, tag = "3")]
    pub range_end: Vec<u8>,
}

#[expect(missing_docs, reason = "the names say it")]
impl Permission {
    pub const READ: i32 = 0;
    pub const WRITE: i32 = 1;
    pub const READ_WRITE: i32 = 2;
}

/// A logged-in user. The default value is an anonymous client.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Principal {
    /// The user's name, or empty for an anonymous client.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// The table's revision when the password was checked. 0 for a client certificate, which no change invalidates.
    #[prost(uint64, tag = "2")]
    pub login_revision: u64,
    /// Set for a [subject](SUBJECT_PREFIX), which needs no entry among the users.
    #[prost(message, optional, boxed, tag = "3")]
    pub claims: Option<Box<Claims>>,
}

/// The claims of a verified token. The log carries them, so that applying an entry depends on no setting.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Claims {
    /// The roles that the token names, and that existed at the login.
    #[prost(string, repeated, tag = "1")]
    pub roles: Vec<String>,
    /// Whether the role [`ROOT`] counts, from the token or from the subject's entry.
    #[prost(bool, tag = "2")]
    pub may_be_root: bool,
    /// When the token expires, as Unix time in ms. The ports check that when a request arrives, and the log never does.
    #[prost(uint64, tag = "3")]
    pub expires_ms: u64,
}

impl Principal {
    /// The owner of a verified client certificate with this common name.
    pub fn of_certificate(name: &str) -> Self {
        Self::local(Bytes::copy_from_slice(name.as_bytes()), 0)
    }

    /// A user of the table, whose password was checked at this revision.
    pub const fn local(name: Bytes, login_revision: u64) -> Self {
        Self { name, login_revision, claims: None }
    }

    /// The subject of a verified token. `name` begins with [`SUBJECT_PREFIX`].
    pub fn subject(name: Bytes, claims: Claims) -> Self {
        Self { name, login_revision: 0, claims: Some(claims.into()) }
    }
}

/// A change of the table. It cannot share an entry with other operations.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum Op {
    /// Turns authentication on or off for all ports.
    #[prost(bool, tag = "1")]
    Enable(bool),
    /// If authentication is off: gives [`ROOT`] this password and its role, and turns authentication on.
    #[prost(message, tag = "2")]
    Bootstrap(Box<Password>),
    /// Replaces the user if its [`User::revision`] is still this one, or creates it if that is 0.
    #[prost(message, tag = "3")]
    PutUser(Box<User>),
    /// Deletes a user, and invalidates its logins.
    #[prost(string, tag = "4")]
    DeleteUser(String),
    /// Creates a role without permissions.
    #[prost(string, tag = "5")]
    AddRole(String),
    /// Deletes a role, and revokes it from its users.
    #[prost(string, tag = "6")]
    DeleteRole(String),
    /// Adds these permissions to the role. Each replaces any for the same range.
    #[prost(message, tag = "7")]
    Grant(Role),
    /// Removes the role's permissions for these ranges.
    #[prost(message, tag = "8")]
    Revoke(Role),
    /// Announces a token to all running members. The table does not change.
    #[prost(message, tag = "9")]
    IssueToken(Token),
}

/// A token that a port has issued for a login. The log holds only its digest.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Token {
    /// The SHA-256 of the token.
    #[prost(bytes, tag = "1")]
    pub digest: Vec<u8>,
    /// The login that the token represents.
    #[prost(message, required, tag = "2")]
    pub principal: Principal,
}
