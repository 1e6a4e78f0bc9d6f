//! `triune user`: adds, lists and removes users through etcd's Auth service.
//!
//! Only roles have permissions, so each user gets a role of its own, which is removed with the user.

mod rights;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use ring::rand::{SystemRandom, generate};
use serde_json::Value;
use tonic::{Response, Status};
use triune_kv::pb::etcdserverpb::auth_client::AuthClient;
use triune_kv::pb::etcdserverpb::{
    AuthNameRequest, AuthRequest, AuthRoleGrantPermissionRequest, AuthRoleRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, Permission, UserAddOptions,
};
use triune_member::users::{ROOT, SUBJECT_PREFIX};

use self::rights::Rights;
use super::client::{Channel, Target, refused};
use super::listing::{Format, Listing};
use super::output::print_line;

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Add a user that can log in on every port, and print its password
    #[command(override_usage = "triune user add <NAME> <RIGHTS>... [OPTIONS]")]
    #[command(after_help = "Example: triune user add shop --prefix order --cache jobs --topic 'invoices.*'")]
    Add(Box<Add>),
    /// List the users with their roles and rights
    List {
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a user and the rights that `user add` gave it; its logins end
    Remove {
        /// Name of the user
        name: String,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Debug, Args)]
pub(super) struct Add {
    /// Name of the new user. oidc:SUBJECT gives rights to the subject of a token, and has no password
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Read its password from this file [default: generate one]
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    /// Give it no password: it logs in with a client certificate, or is the user of a SQL source
    #[arg(long, conflicts_with = "new_password_file")]
    no_password: bool,
    /// Allow only reading. Consumer groups must be named with --consumer-group. This does not restrict --role
    #[arg(long)]
    read_only: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    rights: Rights,
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitCode> {
    match action {
        Action::Add(add) => self::add(&add).await?,
        Action::List { format, target } => print_line(&Auth::connect(&target).await?.list().await?.render(format)),
        Action::Remove { name, target } => {
            Auth::connect(&target).await?.remove(&name).await.with_context(|| format!("cannot remove user {name}"))?;
            print_line(&format!("removed user {name}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn add(add: &Add) -> anyhow::Result<()> {
    let name = &add.name;
    let password = add.password()?;
    let auth = Auth::connect(&add.target).await?;
    let is_enabled = auth.check(auth.client().auth_status(AuthRequest {}).await)?.enabled;
    let request = AuthUserAddRequest {
        name: name.clone(),
        password: password.clone(),
        options: Some(UserAddOptions { no_password: !add.has_password() }),
        hashed_password: String::new(),
    };
    // This comes first because it fails if the name is taken, before that user's rights are touched.
    auth.check(auth.client().user_add(request).await).with_context(|| format!("cannot add user {name}"))?;
    if let Err(error) = auth.grant(name, add.rights.permissions(add.read_only), &add.rights.roles).await {
        // Undo the addition, so that the command can simply be repeated.
        return Err(match auth.remove(name).await {
            Ok(()) => error.context(format!("cannot add user {name}")),
            Err(_) => error.context(format!("user {name} is incomplete; run `triune user remove`, and add it again")),
        });
    }
    print_line(&format!("added user {name}"));
    if add.new_password_file.is_none() && add.has_password() {
        print_line(&format!("password: {password}"));
    }
    if !is_enabled {
        eprintln!("note: authentication is off, so clients need no login; start the members with --root-password-file");
    }
    Ok(())
}

impl Add {
    /// A subject gets none unless the operator asks for one, which the cluster then refuses with the reason.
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
        let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        let password = text.trim_end_matches(['\r', '\n']);
        ensure!(password.lines().count() == 1, "{} must have one line with the password", file.display());
        Ok(password.to_owned())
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

    /// Gives the user a role of its own with the `permissions`, and the existing `roles`.
    ///
    /// The user's own role is granted only when it is complete, because a SQL source (`--source`) acts as a user, and
    /// begins to apply transactions as soon as that user has a role. With half of its rights, it would reject some of
    /// them.
    async fn grant(&self, user: &str, permissions: Vec<Permission>, roles: &[String]) -> anyhow::Result<()> {
        // If another tool deleted an earlier user of this name, its role still exists.
        self.delete_own_role(user).await?;
        let own = (!permissions.is_empty()).then(|| own_role(user));
        if let Some(name) = &own {
            self.check(self.client().role_add(AuthNameRequest { name: name.clone() }).await)?;
        }
        for permission in permissions {
            let request = AuthRoleGrantPermissionRequest { name: own_role(user), perm: Some(permission) };
            self.check(self.client().role_grant_permission(request).await)?;
        }
        for role in own.iter().chain(roles) {
            if role == MONITOR {
                let added = self.client().role_add(AuthNameRequest { name: role.clone() }).await;
                self.check_unless(added, "role name already exists")?;
            }
            let request = AuthUserGrantRoleRequest { user: user.into(), role: role.clone() };
            self.check(self.client().user_grant_role(request).await).with_context(|| format!("role {role}"))?;
        }
        Ok(())
    }

    async fn remove(&self, user: &str) -> anyhow::Result<()> {
        self.check(self.client().user_delete(AuthNameRequest { name: user.into() }).await)?;
        self.delete_own_role(user).await
    }

    async fn delete_own_role(&self, user: &str) -> anyhow::Result<()> {
        let deleted = self.client().role_delete(AuthRoleRequest { role: own_role(user) }).await;
        self.check_unless(deleted, "role name not found")
    }

    /// Lists one row for each right. A user without roles, and a role without permissions, have one row too.
    async fn list(&self) -> anyhow::Result<Listing<5>> {
        let mut listing = Listing::new(["USER", "ROLE", "ACCESS", "KIND", "NAME"]);
        for user in self.check(self.client().user_list(AuthRequest {}).await)?.users {
            let roles = self.check(self.client().user_get(AuthNameRequest { name: user.clone() }).await)?.roles;
            if roles.is_empty() {
                listing.push([user.clone().into(), Value::Null, Value::Null, Value::Null, Value::Null]);
            }
            for role in roles {
                for [access, kind, name] in self.rights_of(&role).await? {
                    listing.push([user.clone().into(), role.clone().into(), access, kind, name]);
                }
            }
        }
        Ok(listing)
    }

    async fn rights_of(&self, role: &str) -> anyhow::Result<Vec<[Value; 3]>> {
        // This role need not exist, and etcd's API would describe only its keys.
        if role == ROOT {
            return Ok(vec![["readwrite", "all", "*"].map(Value::from)]);
        }
        let granted = self.check(self.client().role_get(AuthRoleRequest { role: role.into() }).await)?.perm;
        let rights = Vec::from_iter(granted.iter().map(|permission| rights::describe(permission).map(Value::from)));
        Ok(if rights.is_empty() { vec![Default::default()] } else { rights })
    }

    fn client(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel.clone())
    }

    fn check<T>(&self, result: Result<Response<T>, Status>) -> anyhow::Result<T> {
        result.map(Response::into_inner).map_err(|status| refused(self.endpoint, &status))
    }

    /// Like [`Self::check`], but an error that ends with the text `harmless` counts as success.
    fn check_unless<T>(&self, result: Result<Response<T>, Status>, harmless: &str) -> anyhow::Result<()> {
        match result {
            Err(status) if status.message().ends_with(harmless) => Ok(()),
            result => self.check(result).map(drop),
        }
    }
}

fn own_role(user: &str) -> String {
    format!("rights:{user}")
}

/// The role that may read the metrics. The member knows it by its name alone, but it must exist to be granted.
const MONITOR: &str = "monitor";
