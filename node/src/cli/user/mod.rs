//! `triune user`: adds, changes, lists and removes users through etcd's Auth service.
//!
//! Only roles have permissions, so each user gets a role of its own, which is removed with the user.

mod grants;
pub(super) mod role;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use ring::rand::{SystemRandom, generate};
use serde_json::Value;
use tonic::{Response, Status};
use triune_kv::internal::api::is_status_of;
use triune_kv::pb::etcdserverpb::auth_client::AuthClient;
use triune_kv::pb::etcdserverpb::{
    AuthNameRequest, AuthRequest, AuthRoleGrantPermissionRequest, AuthRoleRequest, AuthRoleRevokePermissionRequest,
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
    AuthenticateRequest, Permission, UserAddOptions,
};
use triune_member::api::AuthError;
use triune_member::users::BUILT_IN_ROLES;
use triune_member::users::{ROOT, SUBJECT_PREFIX};

use self::grants::Grants;
use super::client::{Channel, Target, rejected};
use super::listing::{Format, Listing};
use super::output::print_line;
use crate::permissions::{describe, own_role};

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Add a user that can log in on every port, and print its password
    #[command(override_usage = "triune user add <NAME> <PERMISSIONS>... [OPTIONS]")]
    #[command(after_help = "Example: triune user add shop --prefix order --cache jobs --topic 'invoices.*'")]
    Add(Box<User>),
    /// Create a user, or replace its permissions or its password. What is not given stays unchanged
    #[command(override_usage = "triune user set <NAME> [PERMISSIONS]... [OPTIONS]")]
    #[command(mut_group("Grants", |grants| grants.required(false)))]
    Set(Box<User>),
    /// List the users with their roles and permissions
    List {
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a user and the permissions that `user add` granted, and invalidate its sessions
    Remove {
        /// Name of the user
        name: String,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Debug, Args)]
pub(super) struct User {
    /// User name. oidc:SUBJECT grants permissions to a token's subject, and has no password
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Read the password from this file [default: generate one for a new user]
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    /// Set no password, for client certificate authentication or the user of a SQL source
    #[arg(long, conflicts_with = "new_password_file")]
    no_password: bool,
    /// Grant read-only access. Consumer groups must be named with --consumer-group. This does not restrict --role
    #[arg(long)]
    read_only: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    grants: Grants,
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitCode> {
    match action {
        Action::Add(user) => add(&Auth::connect(&user.target).await?, &user).await?,
        Action::Set(user) => set(&Auth::connect(&user.target).await?, &user).await?,
        Action::List { format, target } => print_line(&Auth::connect(&target).await?.list().await?.render(format)),
        Action::Remove { name, target } => {
            Auth::connect(&target).await?.remove(&name).await.with_context(|| format!("cannot remove user {name}"))?;
            print_line(&format!("removed user {name}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn add(auth: &Auth<'_>, user: &User) -> anyhow::Result<()> {
    let name = &user.name;
    let password = user.password()?;
    let is_enabled = auth.check(auth.client().auth_status(AuthRequest {}).await)?.enabled;
    let request = AuthUserAddRequest {
        name: name.clone(),
        password: password.clone(),
        options: Some(UserAddOptions { no_password: !user.has_password() }),
        hashed_password: String::new(),
    };
    // This comes first because it fails if the name is taken, before that user's permissions are touched.
    auth.check(auth.client().user_add(request).await).with_context(|| format!("cannot add user {name}"))?;
    if let Err(error) = auth.grant(name, user.grants.permissions(user.read_only), &user.grants.roles).await {
        // Undo the addition, so that the command can simply be retried.
        return Err(match auth.remove(name).await {
            Ok(()) => error.context(format!("cannot add user {name}")),
            Err(_) => error.context(format!("user {name} is incomplete; run `triune user remove`, and add it again")),
        });
    }
    print_line(&format!("added user {name}"));
    if user.new_password_file.is_none() && user.has_password() {
        print_line(&format!("password: {password}"));
    }
    if !is_enabled {
        eprintln!("note: authentication is disabled; to enable it, start the members with --root-password-file");
    }
    Ok(())
}

/// Changes only what differs, so that the user's clients do not notice a rerun.
async fn set(auth: &Auth<'_>, user: &User) -> anyhow::Result<()> {
    let name = &user.name;
    let sets_password = user.no_password || user.new_password_file.is_some();
    let sets_permissions = !user.grants.is_empty();
    ensure!(sets_permissions || !user.read_only, "--read-only needs the permissions that it restricts");
    ensure!(sets_permissions || sets_password, "nothing to change; give permissions, or --new-password-file");
    if !auth.check(auth.client().user_list(AuthRequest {}).await)?.users.contains(name) {
        ensure!(sets_permissions, "there is no user {name}; to create it, give its permissions too");
        return add(auth, user).await;
    }
    let password = sets_password.then(|| user.password()).transpose()?;
    let mut has_changed = false;
    if sets_permissions {
        has_changed = replace_permissions(auth, user).await?;
    }
    if let Some(password) = password {
        let changed = auth.set_password(name, password).await;
        has_changed |= changed.with_context(|| format!("cannot change the password of user {name}"))?;
    }
    print_line(&if has_changed { format!("updated user {name}") } else { format!("user {name} is up to date") });
    Ok(())
}

/// Returns whether the permissions have changed.
async fn replace_permissions(auth: &Auth<'_>, user: &User) -> anyhow::Result<bool> {
    let name = &user.name;
    let before = auth.held_permissions(name).await?;
    let permissions = user.grants.permissions(user.read_only);
    let grants = auth.set_grants(name, &permissions, &user.grants.roles).await;
    grants.with_context(|| format!("cannot change the permissions of user {name}"))?;
    let after = describe_permissions(&permissions, &user.grants.roles);
    print_changes(&before, &after);
    Ok(before != after)
}

/// Prints the difference between two results of [`describe_permissions`].
fn print_changes(before: &BTreeSet<String>, after: &BTreeSet<String>) {
    for permission in after.difference(before) {
        print_line(&format!("granted {permission}"));
    }
    for permission in before.difference(after) {
        print_line(&format!("revoked {permission}"));
    }
}

/// Returns a line for each of a user's own permissions, and for each of its other roles.
fn describe_permissions(permissions: &[Permission], roles: &[String]) -> BTreeSet<String> {
    let own = permissions.iter().map(describe).map(|[access, option, name]| format!("--{option} {name} ({access})"));
    own.chain(roles.iter().map(|role| format!("--role {role}"))).collect()
}

impl User {
    /// A subject gets none unless the operator asks for one, which the cluster then rejects with the reason.
    fn has_password(&self) -> bool {
        !self.no_password && (self.new_password_file.is_some() || !self.name.starts_with(SUBJECT_PREFIX))
    }

    fn password(&self) -> anyhow::Result<String> {
        if !self.has_password() {
            return Ok(String::new());
        }
        let Some(file) = &self.new_password_file else {
            let random: [u8; 24] =
                generate(&SystemRandom::new()).map_err(|_| anyhow!("cannot get random bytes"))?.expose();
            // Letters and digits need no quoting in a URL or a shell.
            return Ok(BASE64_STANDARD.encode(random).replace(['+', '/'], ""));
        };
        triune_storage::text::read_secret(file).with_context(|| format!("cannot use {}", file.display()))
    }
}

/// A connection to etcd's Auth service.
struct Auth<'a> {
    endpoint: &'a str,
    channel: Channel,
}

impl<'a> Auth<'a> {
    async fn connect(target: &'a Target) -> anyhow::Result<Self> {
        target.connect_any().await.map(|(endpoint, channel)| Self { endpoint, channel })
    }

    /// Gives a new user its permissions.
    async fn grant(&self, user: &str, permissions: Vec<Permission>, roles: &[String]) -> anyhow::Result<()> {
        // If another tool deleted an earlier user of this name, its role still exists.
        self.delete_own_role(user).await?;
        self.set_grants(user, &permissions, roles).await
    }

    /// Gives the user a role of its own with the `permissions`, and the existing `roles`. It revokes all else last, so
    /// a permission that stays is never interrupted.
    ///
    /// The user's own role is granted only when it is complete, because a SQL source (`--source`) acts as a user, and
    /// begins to apply transactions as soon as that user has a role. With half of its permissions, it would reject some
    /// of them.
    async fn set_grants(&self, user: &str, permissions: &[Permission], roles: &[String]) -> anyhow::Result<()> {
        let held = self.check(self.client().user_get(AuthNameRequest { name: user.into() }).await)?.roles;
        let own = (!permissions.is_empty()).then(|| own_role(user));
        if let Some(role) = &own {
            self.set_permissions(role, permissions).await?;
        }
        let wanted = Vec::from_iter(own.iter().chain(roles));
        for role in wanted.iter().filter(|role| !held.contains(role)) {
            self.grant_role(user, role).await?;
        }
        for role in held.iter().filter(|role| !wanted.contains(role)) {
            let request = AuthUserRevokeRoleRequest { name: user.into(), role: role.clone() };
            self.check(self.client().user_revoke_role(request).await)?;
        }
        Ok(())
    }

    /// Reads what the user may do now, in the form of [`describe_permissions`].
    async fn held_permissions(&self, user: &str) -> anyhow::Result<BTreeSet<String>> {
        let mut roles = self.check(self.client().user_get(AuthNameRequest { name: user.into() }).await)?.roles;
        let mut permissions = Vec::new();
        if let Some(index) = roles.iter().position(|role| *role == own_role(user)) {
            let role = roles.remove(index);
            permissions = self.check(self.client().role_get(AuthRoleRequest { role }).await)?.perm;
        }
        Ok(describe_permissions(&permissions, &roles))
    }

    async fn set_permissions(&self, role: &str, wanted: &[Permission]) -> anyhow::Result<()> {
        self.ensure_role(role).await?;
        let held = self.check(self.client().role_get(AuthRoleRequest { role: role.into() }).await)?.perm;
        for permission in wanted.iter().filter(|permission| !held.contains(permission)) {
            let request = AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(permission.clone()) };
            self.check(self.client().role_grant_permission(request).await)?;
        }
        // A role has one permission for each range, so a grant has already replaced one that differs only in its access.
        for Permission { key, range_end, .. } in held {
            if !wanted.iter().any(|it| it.key == key && it.range_end == range_end) {
                let request = AuthRoleRevokePermissionRequest { role: role.into(), key, range_end };
                self.check(self.client().role_revoke_permission(request).await)?;
            }
        }
        Ok(())
    }

    async fn grant_role(&self, user: &str, role: &str) -> anyhow::Result<()> {
        if BUILT_IN_ROLES.contains(&role) {
            self.ensure_role(role).await?;
        }
        let request = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        self.check(self.client().user_grant_role(request).await).map(drop).with_context(|| format!("role {role}"))
    }

    async fn has_role(&self, role: &str) -> anyhow::Result<bool> {
        Ok(self.check(self.client().role_list(AuthRequest {}).await)?.roles.iter().any(|it| it == role))
    }

    async fn ensure_role(&self, role: &str) -> anyhow::Result<()> {
        // A failed attempt to add it would appear in the audit log.
        if self.has_role(role).await? {
            return Ok(());
        }
        let added = self.client().role_add(AuthNameRequest { name: role.into() }).await;
        self.check_unless(added, AuthError::RoleExists)
    }

    /// An empty `password` leaves the user without one. Returns false if the user is known to have it already.
    async fn set_password(&self, user: &str, password: String) -> anyhow::Result<bool> {
        // Setting a password invalidates the user's sessions, even if it is the same one. Only a login can tell whether
        // it is.
        let login = AuthenticateRequest { name: user.into(), password: password.clone() };
        if !password.is_empty() && self.client().authenticate(login).await.is_ok() {
            return Ok(false);
        }
        let request = AuthUserChangePasswordRequest { name: user.into(), password, hashed_password: String::new() };
        self.check(self.client().user_change_password(request).await)?;
        Ok(true)
    }

    async fn remove(&self, user: &str) -> anyhow::Result<()> {
        self.check(self.client().user_delete(AuthNameRequest { name: user.into() }).await)?;
        self.delete_own_role(user).await
    }

    async fn delete_own_role(&self, user: &str) -> anyhow::Result<()> {
        let deleted = self.client().role_delete(AuthRoleRequest { role: own_role(user) }).await;
        self.check_unless(deleted, AuthError::RoleNotFound)
    }

    /// Lists one row for each permission. A user without roles, and a role without permissions, have one row too.
    async fn list(&self) -> anyhow::Result<Listing<5>> {
        let mut listing = Listing::new(["USER", "ROLE", "ACCESS", "KIND", "NAME"]);
        for user in self.check(self.client().user_list(AuthRequest {}).await)?.users {
            let roles = self.check(self.client().user_get(AuthNameRequest { name: user.clone() }).await)?.roles;
            if roles.is_empty() {
                listing.push([user.clone().into(), Value::Null, Value::Null, Value::Null, Value::Null]);
            }
            for role in roles {
                for [access, kind, name] in self.permissions_of(&role).await? {
                    listing.push([user.clone().into(), role.clone().into(), access, kind, name]);
                }
            }
        }
        Ok(listing)
    }

    async fn permissions_of(&self, role: &str) -> anyhow::Result<Vec<[Value; 3]>> {
        // This role need not exist, and etcd's API would describe only its keys.
        if role == ROOT {
            return Ok(vec![["readwrite", "all", "*"].map(Value::from)]);
        }
        let granted = self.check(self.client().role_get(AuthRoleRequest { role: role.into() }).await)?.perm;
        let grants = Vec::from_iter(granted.iter().map(|permission| describe(permission).map(Value::from)));
        Ok(if grants.is_empty() { vec![Default::default()] } else { grants })
    }

    fn client(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel.clone())
    }

    fn check<T>(&self, result: Result<Response<T>, Status>) -> anyhow::Result<T> {
        result.map(Response::into_inner).map_err(|status| rejected(self.endpoint, &status))
    }

    /// Like [`Self::check`], but the error `harmless` counts as success.
    fn check_unless<T>(&self, result: Result<Response<T>, Status>, harmless: AuthError) -> anyhow::Result<()> {
        match result {
            Err(status) if is_status_of(&status, harmless) => Ok(()),
            result => self.check(result).map(drop),
        }
    }
}
