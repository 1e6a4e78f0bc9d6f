//! `triune role`: adds, changes, lists and removes roles. A role takes the same permissions as a user.

use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use triune_kv::pb::etcdserverpb::{AuthNameRequest, AuthRequest, AuthRoleRequest, Permission};
use triune_member::users::ROOT;

use super::grants::Grants;
use super::{Auth, describe_permissions, print_changes};
use crate::cli::client::Target;
use crate::cli::listing::{Format, Listing};
use crate::cli::output::print_line;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum Action {
    /// Add a role with permissions in all three stores
    #[command(after_help = "Example: triune role add shop --prefix order --cache jobs")]
    Add(Box<Role>),
    /// Create a role or replace its permissions
    Set(Box<Role>),
    /// List the roles with their permissions
    List {
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a role from all users and tokens
    Remove {
        /// Name of the role
        name: String,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Debug, Args)]
#[command(mut_group("Grants", |grants| grants.required(false)), mut_arg("roles", |roles| roles.hide(true)))]
pub(in crate::cli) struct Role {
    /// Name of the role. "monitor" and "auditor" need no permissions
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Grant read-only access. Consumer groups must be named with --consumer-group
    #[arg(long)]
    read_only: bool,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    grants: Grants,
}

pub(in crate::cli) async fn run(action: Action) -> anyhow::Result<ExitCode> {
    match action {
        Action::Add(role) => {
            role.add().await.with_context(|| format!("cannot add role {}", role.name))?;
            print_line(&format!("added role {}", role.name));
        }
        Action::Set(role) => role.set().await.with_context(|| format!("cannot change role {}", role.name))?,
        Action::List { format, target } => print_line(&list(&Auth::connect(&target).await?).await?.render(format)),
        Action::Remove { name, target } => {
            let auth = Auth::connect(&target).await?;
            let deleted = auth.client().role_delete(AuthRoleRequest { role: name.clone() }).await;
            auth.check(deleted).with_context(|| format!("cannot remove role {name}"))?;
            print_line(&format!("removed role {name}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

impl Role {
    async fn add(&self) -> anyhow::Result<()> {
        let permissions = self.permissions()?;
        let auth = Auth::connect(&self.target).await?;
        auth.check(auth.client().role_add(AuthNameRequest { name: self.name.clone() }).await)?;
        auth.set_permissions(&self.name, &permissions).await.context("it is incomplete; run `triune role set`")
    }

    async fn set(&self) -> anyhow::Result<()> {
        let permissions = self.permissions()?;
        let needs_no_permissions = matches!(self.name.as_str(), "monitor" | "auditor");
        ensure!(needs_no_permissions || !permissions.is_empty(), "specify all of its permissions, such as --prefix");

        let name = &self.name;
        let auth = Auth::connect(&self.target).await?;
        if !auth.has_role(name).await? {
            auth.set_permissions(name, &permissions).await?;
            print_line(&format!("added role {name}"));
            return Ok(());
        }
        let held = auth.check(auth.client().role_get(AuthRoleRequest { role: name.clone() }).await)?.perm;
        auth.set_permissions(name, &permissions).await?;

        let before = describe_permissions(&held, &[]);
        let after = describe_permissions(&permissions, &[]);
        print_changes(&before, &after);
        print_line(&if before == after {
            format!("role {name} is up to date")
        } else {
            format!("updated role {name}")
        });
        Ok(())
    }

    fn permissions(&self) -> anyhow::Result<Vec<Permission>> {
        ensure!(self.name != ROOT, "it always has all permissions");
        ensure!(self.grants.roles.is_empty(), "a role cannot include another role");
        Ok(self.grants.permissions(self.read_only))
    }
}

async fn list(auth: &Auth<'_>) -> anyhow::Result<Listing<4>> {
    let mut listing = Listing::new(["ROLE", "ACCESS", "KIND", "NAME"]);
    for role in auth.check(auth.client().role_list(AuthRequest {}).await)?.roles {
        for [access, kind, name] in auth.permissions_of(&role).await? {
            listing.push([role.clone().into(), access, kind, name]);
        }
    }
    Ok(listing)
}
