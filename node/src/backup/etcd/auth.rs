//! Converts Triune's users and roles to and from the buckets `auth`, `authUsers` and `authRoles` of an etcd snapshot.
//!
//! etcd knows only bcrypt hashes, so a user's other verifiers are left out. A role has the same encoding in both.

use prost::Message;
use triune_listener::login::Verifiers as _;
use triune_member::users::{Accounts, Password, Role, User};
use triune_storage::StoreBatch;

use super::leading_number;
use crate::backup::Error;
use crate::backup::bbolt::Writer;

/// `authpb.User`.
#[derive(Message)]
struct EtcdUser {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    bcrypt: String,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    /// `authpb.UserAddOptions` has the encoding of a wrapped `bool`.
    #[prost(message, optional, tag = "4")]
    no_password: Option<bool>,
}

/// What has been read from a snapshot so far.
#[derive(Default)]
pub(super) struct Import {
    enabled: bool,
    revision: u64,
    users: Vec<User>,
    roles: Vec<Role>,
}

pub(super) fn write_buckets(accounts: &Accounts, file: &mut Writer<'_>) -> std::io::Result<()> {
    file.put(ENABLED, &[accounts.is_enabled().into()])?;
    file.put(REVISION, &accounts.revision().to_be_bytes())?;
    file.end_bucket(AUTH)?;

    // etcd cannot disable a user, so a disabled one is left out.
    for User { name, passwords, roles, .. } in accounts.users().map(|account| &account.user).filter(|u| !u.disabled) {
        // A Triune user can have several passwords, and an etcd user only one. The last one with a bcrypt hash is kept.
        let bcrypt = passwords.iter().map(|password| password.bcrypt.clone()).rfind(|hash| !hash.is_empty());
        let no_password = Some(bcrypt.is_none());
        let user =
            EtcdUser { name: name.clone(), bcrypt: bcrypt.unwrap_or_default(), roles: roles.clone(), no_password };
        file.put(name.as_bytes(), &user.encode_to_vec())?;
    }
    file.end_bucket(USERS)?;

    for role in accounts.roles() {
        file.put(role.name.as_bytes(), &role.encode_to_vec())?;
    }
    file.end_bucket(ROLES)
}

impl Import {
    /// Imports one pair of the snapshot. Ignores the pairs of other buckets.
    pub(super) fn add(&mut self, bucket: &str, key: &[u8], value: &[u8]) -> Result<(), Error> {
        match (bucket, key) {
            (AUTH, ENABLED) => self.enabled = value == [1],
            (AUTH, REVISION) => self.revision = leading_number(value)?.try_into().unwrap_or(0),
            (USERS, _) => self.users.push(import_user(EtcdUser::decode(value)?)?),
            (ROLES, _) => self.roles.push(Role::decode(value)?),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn into_rows(mut self) -> StoreBatch {
        // etcd rejects a token that is older than the last change of any user or role. Triune keeps such a limit for
        // each user, so all get the snapshot's revision. Otherwise an old token would become valid again.
        let revision = self.revision.max(1);
        for user in &mut self.users {
            user.revision = revision;
            user.logins_since = revision;
        }
        let mut rows = StoreBatch::default();
        Accounts::new(self.enabled, revision, self.users, self.roles).write(&mut rows);
        rows
    }
}

fn import_user(EtcdUser { name, bcrypt, roles, no_password }: EtcdUser) -> Result<User, Error> {
    let mut passwords = Vec::new();
    if no_password != Some(true) && !bcrypt.is_empty() {
        passwords.push(Password::from_bcrypt(bcrypt.as_bytes()).ok_or_else(|| {
            Error::Unsupported(format!(
                "the password hash of user {name:?} is invalid or its bcrypt cost is too high; change that password in \
                 etcd and save another snapshot"
            ))
        })?);
    }
    Ok(User { name, passwords, roles, ..User::default() })
}

const AUTH: &str = "auth";
const USERS: &str = "authUsers";
const ROLES: &str = "authRoles";
const ENABLED: &[u8] = b"authEnabled";
const REVISION: &[u8] = b"authRevision";
