//! The users and roles of a [`Node`]'s cluster, in the form that `triune user` and `triune role` give them.
//!
//! Each method compares the table with its goal, and writes only the difference. So every member of an application can
//! make the same calls at each start, also concurrently.

use std::sync::Arc;

use triune_listener::login::Verifiers as _;
use triune_member::api::{AuthError, Call, Consistency, RequestError};
use triune_member::users::BUILT_IN_ROLES;
use triune_member::users::{Accounts, Op, Password, Permission, ROOT, Role, User};
use triune_member::{Error, ErrorKind, calls};

use super::calls::Change;
use super::{Node, invalid};
use crate::permissions::{Permissions, own_role};

impl Node {
    /// Creates a user or replaces its permissions. Repeating the call changes nothing.
    ///
    /// Permissions apply only with [authentication](crate::Config::root_password_file). `Client::as_user` needs no
    /// password; for a login on a port, [set one](Self::set_password).
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] for a wrong name or an unknown role. The change takes several writes, so after
    /// [`ErrorKind::OutcomeUnknown`] or a dropped future it may be incomplete. Repeat the call then.
    pub async fn set_user(&self, name: &str, permissions: &Permissions) -> Result<(), Error> {
        check_name(name)?;
        permissions.check().map_err(invalid)?;
        if !self.services.admin.logins.accounts().is_enabled() {
            tracing::warn!(
                user = name,
                "permissions do not apply until auth.root_password_file enables authentication"
            );
        }
        self.reconcile(&|accounts| user_changes(accounts, name, permissions)).await
    }

    /// Sets the password of a user. If it differs from the old one, the user's sessions end.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if there is no such user, or the password is empty.
    pub async fn set_password(&self, user: &str, password: &str) -> Result<(), Error> {
        if password.is_empty() {
            return Err(invalid("the password is empty"));
        }
        let accounts = self.accounts().await?;
        let earlier = existing_user(&accounts, user)?.passwords;
        let plain = password.as_bytes().to_vec();
        let hash_if_new = move || match earlier.as_slice() {
            [only] if only.matches(&plain) => None,
            _ => Some(Password::hash_after(&plain, &earlier)),
        };
        let Some(hash) = self.services.admin.logins.blocking(hash_if_new).await else { return Ok(()) };
        self.reconcile(&|accounts| {
            let changed = User { passwords: vec![hash.clone()], ..existing_user(accounts, user)? };
            Ok(vec![change("UserChangePassword", user, Op::PutUser(changed.into()))])
        })
        .await
    }

    /// Removes a user with its own permissions, if it exists.
    ///
    /// # Errors
    /// As [`Self::set_user`].
    pub async fn remove_user(&self, name: &str) -> Result<(), Error> {
        check_name(name)?;
        self.reconcile(&|accounts| {
            let deletion = accounts.user(name).map(|_| change("UserDelete", name, Op::DeleteUser(name.into())));
            Ok(deletion.into_iter().chain(role_deletion(accounts, &own_role(name))).collect())
        })
        .await
    }

    /// Creates a role or replaces its permissions. Users get it through [`Permissions::role`], or from their tokens.
    ///
    /// # Errors
    /// As [`Self::set_user`].
    pub async fn set_role(&self, name: &str, permissions: &Permissions) -> Result<(), Error> {
        check_name(name)?;
        permissions.check().map_err(invalid)?;
        if !permissions.roles.is_empty() {
            return Err(invalid("a role cannot include another role"));
        }
        self.reconcile(&|accounts| Ok(role_changes(accounts, name, permissions))).await
    }

    /// Removes a role from all users and tokens, if it exists.
    ///
    /// # Errors
    /// As [`Self::set_user`].
    pub async fn remove_role(&self, name: &str) -> Result<(), Error> {
        check_name(name)?;
        self.reconcile(&|accounts| Ok(Vec::from_iter(role_deletion(accounts, name)))).await
    }

    async fn accounts(&self) -> Result<Arc<Accounts>, Error> {
        self.read(calls::accounts(Consistency::Linearizable)).await
    }

    async fn reconcile(&self, difference: &Difference<'_>) -> Result<(), Error> {
        let mut applied = 0;
        loop {
            match self.apply(difference, &mut applied).await {
                // Each retry means that another change has succeeded.
                Err(error) if is_lost_race(&error) => {}
                Err(error) if applied > 0 => return Err(error.with_kind(ErrorKind::OutcomeUnknown)),
                result => return result,
            }
        }
    }

    async fn apply(&self, difference: &Difference<'_>, applied: &mut usize) -> Result<(), Error> {
        let accounts = self.accounts().await?;
        for change in difference(&accounts)? {
            self.change(change).await?;
            *applied += 1;
        }
        Ok(())
    }
}

/// Lists the changes that bring a table to a goal.
type Difference<'a> = dyn Fn(&Accounts) -> Result<Vec<Change>, Error> + Sync + 'a;

/// The user's record changes last, so that a new user never has only some of its permissions.
fn user_changes(accounts: &Accounts, name: &str, permissions: &Permissions) -> Result<Vec<Change>, Error> {
    let own = own_role(name);
    let mut changes = role_changes(accounts, &own, permissions);
    for role in permissions.roles.iter().filter(|role| *role != ROOT && accounts.role(role).is_none()) {
        if !BUILT_IN_ROLES.contains(&role.as_str()) {
            return Err(invalid(format!("there is no role {role}; create it with set_role")));
        }
        changes.push(change("RoleAdd", role, Op::AddRole(role.clone())));
    }

    let mut roles = permissions.roles.clone();
    roles.push(own);
    roles.sort_unstable();
    roles.dedup();
    let target = format!("roles {}, user {name}", roles.join(" "));
    match accounts.user(name).map(|account| &account.user) {
        Some(user) if user.roles == roles => {}
        Some(user) => {
            let user = User { roles, ..user.clone() };
            changes.push(change("UserGrantRole", &target, Op::PutUser(user.into())));
        }
        None => {
            let user = User { name: name.into(), roles, ..User::default() };
            changes.push(change("UserAdd", &target, Op::PutUser(user.into())));
        }
    }
    Ok(changes)
}

/// The revocations come last, so that access that stays is never interrupted.
fn role_changes(accounts: &Accounts, name: &str, permissions: &Permissions) -> Vec<Change> {
    let mut changes = Vec::new();
    if accounts.role(name).is_none() {
        changes.push(change("RoleAdd", name, Op::AddRole(name.into())));
    }
    let held = accounts.role(name).map(|role| role.permissions.as_slice()).unwrap_or_default();
    let wanted = Vec::from_iter(permissions.ranges().into_iter().map(|range| Permission {
        kind: range.perm_type,
        key: range.key.into(),
        range_end: range.range_end.into(),
    }));
    let role_with = |permission: &Permission| Role { name: name.into(), permissions: vec![permission.clone()] };
    for new in wanted.iter().filter(|permission| !held.contains(permission)) {
        changes.push(change("RoleGrantPermission", &describe(name, new), Op::Grant(role_with(new))));
    }
    // A role has one permission for each range, so a grant has already replaced one that differs only in its access.
    for old in held {
        if !wanted.iter().any(|new| new.key == old.key && new.range_end == old.range_end) {
            changes.push(change("RoleRevokePermission", &describe(name, old), Op::Revoke(role_with(old))));
        }
    }
    changes
}

fn role_deletion(accounts: &Accounts, name: &str) -> Option<Change> {
    accounts.role(name).map(|_| change("RoleDelete", name, Op::DeleteRole(name.into())))
}

fn change(operation: &'static str, target: &str, op: Op) -> Change {
    Change { operation, target: target.into(), call: Call::write(op) }
}

fn describe(role: &str, Permission { kind, key, range_end }: &Permission) -> String {
    let access = match *kind {
        Permission::READ => "read",
        Permission::WRITE => "write",
        _ => "readwrite",
    };
    let to = if range_end.is_empty() { "" } else { " to " };
    format!("role {role}, {access} {}{to}{}", String::from_utf8_lossy(key), String::from_utf8_lossy(range_end))
}

fn existing_user(accounts: &Accounts, name: &str) -> Result<User, Error> {
    let account =
        accounts.user(name).ok_or_else(|| invalid(format!("there is no user {name}; create it with set_user")))?;
    Ok(account.user.clone())
}

fn check_name(name: &str) -> Result<(), Error> {
    match name {
        "" => Err(invalid("the name is empty")),
        ROOT => Err(invalid("root always has all permissions, and cannot be changed or removed")),
        _ => Ok(()),
    }
}

/// Whether a change has failed because the table is no longer the one that it was computed from.
fn is_lost_race(error: &Error) -> bool {
    use AuthError::{Conflict, PermissionNotGranted, RoleExists, RoleNotFound, UserNotFound};
    matches!(
        error.downcast_ref::<RequestError>(),
        Some(RequestError::Auth(Conflict | PermissionNotGranted | RoleExists | RoleNotFound | UserNotFound))
    )
}
