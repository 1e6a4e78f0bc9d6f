//! The Auth service: logins, and the administration of the users and roles of all ports.
//!
//! `Logins` holds this member's replica of the user table, and proposes changes to it. The replica may lag: `catch_up`
//! waits until it includes all acknowledged changes.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use prost::Message;
use tonic::codegen::http;
use tonic::{Request, Response, Status};
use triune_listener::http::remote_ip;
use triune_listener::login::{Logins, Verifiers as _};
use triune_member::api::{AuthError, Header, RequestError};
use triune_member::users::{Op, Password, Permission, Principal, ROOT, Role, User};

use super::errors::login_status;
use super::framing::{Outgoing, decode, unary};
use super::{CallOptions, EtcdApi, header, status};
use crate::pb::etcdserverpb as pb;

impl EtcdApi {
    /// Serves one method of the service.
    pub(super) async fn auth(&self, method: &str, request: Request<Bytes>) -> Result<http::Response<Outgoing>, Status> {
        let auth = Auth { logins: &self.logins, caller: CallOptions::of(&request).principal };
        let changed = match method {
            "Authenticate" => return respond(auth.authenticate(decode(request)?).await.map_err(login_status)?),
            "AuthStatus" | "UserList" | "UserGet" | "RoleList" | "RoleGet" => return auth.read(method, request).await,
            "UserAdd" => auth.add_user(parse(request)?).await,
            "UserChangePassword" => auth.change_password(parse(request)?).await,
            "UserGrantRole" => {
                let pb::AuthUserGrantRoleRequest { user, role } = parse(request)?;
                auth.edit(&user, Edit::GrantRole(role)).await
            }
            "UserRevokeRole" => {
                let pb::AuthUserRevokeRoleRequest { name, role } = parse(request)?;
                auth.edit(&name, Edit::RevokeRole(role)).await
            }
            // The members were started with a root password, which keeps authentication on.
            "AuthDisable" if auth.logins.is_required() => return Err(Status::failed_precondition(REQUIRED)),
            _ => auth.logins.change(&auth.caller, operation(method, request)?).await,
        };
        respond(pb::AuthResponse { header: header(changed.map_err(status)?) })
    }
}

/// Serves one call of the Auth service with the permissions of its caller.
struct Auth<'a> {
    logins: &'a Logins,
    caller: Principal,
}

/// A change of one user.
#[derive(Clone)]
enum Edit {
    Create(Option<Password>),
    SetPassword(Option<Password>),
    GrantRole(String),
    RevokeRole(String),
}

impl Auth<'_> {
    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Result<pb::AuthenticateResponse, RequestError> {
        if !self.logins.catch_up().await.is_enabled() {
            // A member whose table may have missed a change returns `NotReady` instead, so that the client tries
            // another.
            return Err(self.logins.if_ready(AuthError::NotEnabled).into());
        }
        let from = remote_ip(request.extensions());
        let login = request.into_inner();
        let principal = self.logins.login(from, login.name.as_bytes(), login.password.as_bytes()).await?;
        if principal.claims.is_some() {
            // The password is an OIDC token. Every member accepts it, and no other token may outlive it.
            return Ok(pb::AuthenticateResponse { header: header(Header::default()), token: login.password });
        }
        let (h, token) = self.logins.issue_token(principal).await?;
        Ok(pb::AuthenticateResponse { header: header(h), token })
    }

    /// Serves the methods that only read. A user may read its own record and its own roles.
    async fn read(&self, method: &str, request: Request<Bytes>) -> Result<http::Response<Outgoing>, Status> {
        if method == "AuthStatus" && self.logins.catch_up().await.authorize(&self.caller, |_| true).is_err() {
            // The caller has no valid login. Unlike etcd, omit the revisions, because they reveal how many changes were
            // made.
            return respond(pb::AuthStatusResponse {
                header: header(Header::default()),
                enabled: true,
                auth_revision: 0,
            });
        }

        let pb::AuthNameRequest { name } = parse(request)?;
        let (h, accounts) = self.logins.read().await.map_err(status)?;
        accounts
            .authorize(&self.caller, |account| match method {
                "UserGet" => account.user.name == name,
                "RoleGet" => account.has_role(&name),
                _ => method == "AuthStatus",
            })
            .map_err(status)?;

        let header = header(h);
        match method {
            "UserList" => {
                let users = accounts.users().map(|account| account.user.name.clone()).collect();
                respond(pb::AuthUsersResponse { header, users })
            }
            "UserGet" => {
                let roles = accounts.user(&name).ok_or_else(|| status(AuthError::UserNotFound))?.user.roles.clone();
                respond(pb::AuthRolesResponse { header, roles })
            }
            "RoleList" => respond(pb::AuthRolesResponse {
                header,
                roles: accounts.roles().map(|role| role.name.clone()).collect(),
            }),
            "RoleGet" => {
                let granted = &accounts.role(&name).ok_or_else(|| status(AuthError::RoleNotFound))?.permissions;
                // The role `root` stores no permissions. As in etcd, it is shown with one for all keys.
                let all = Permission { kind: Permission::READ_WRITE, key: Vec::new(), range_end: vec![0] };
                let granted = if name == ROOT { vec![all] } else { granted.clone() };
                let encode = |p: Permission| pb::Permission {
                    perm_type: p.kind,
                    key: p.key.into(),
                    range_end: p.range_end.into(),
                };
                respond(pb::AuthRoleGetResponse { header, perm: granted.into_iter().map(encode).collect() })
            }
            // etcd's revision starts at 1.
            _ => respond(pb::AuthStatusResponse {
                header,
                enabled: accounts.is_enabled(),
                auth_revision: accounts.revision().max(1),
            }),
        }
    }

    async fn add_user(&self, request: pb::AuthUserAddRequest) -> Result<Header, RequestError> {
        let password = match request.options {
            Some(options) if options.no_password => None,
            _ => Some(self.password(request.password, &request.hashed_password, Vec::new()).await?),
        };
        self.edit(&request.name, Edit::Create(password)).await
    }

    async fn change_password(&self, request: pb::AuthUserChangePasswordRequest) -> Result<Header, RequestError> {
        // As in etcd, an empty password leaves the user without one.
        let is_empty = request.password.is_empty() && request.hashed_password.is_empty();
        let accounts = self.logins.catch_up().await;
        let earlier = accounts.user(&request.name).map(|account| account.user.passwords.clone()).unwrap_or_default();
        let password = if is_empty {
            None
        } else {
            Some(self.password(request.password, &request.hashed_password, earlier).await?)
        };
        self.edit(&request.name, Edit::SetPassword(password)).await
    }

    /// Hashes `plain` as the successor of the `earlier` passwords, or else accepts the client's own bcrypt hash.
    async fn password(&self, plain: String, hashed: &str, earlier: Vec<Password>) -> Result<Password, RequestError> {
        if hashed.is_empty() || !plain.is_empty() {
            return Ok(self.logins.blocking(move || Password::hash_after(plain.as_bytes(), &earlier)).await);
        }
        let password = BASE64_STANDARD.decode(hashed).ok().and_then(|hash| Password::from_bcrypt(&hash));
        password.ok_or_else(|| {
            RequestError::Invalid("hashedPassword must be a bcrypt hash of cost 16 or less, in base64".into())
        })
    }

    async fn edit(&self, name: &str, edit: Edit) -> Result<Header, RequestError> {
        self.logins.edit_user(&self.caller, name, |user| Ok(edit.clone().apply(user)?)).await
    }
}

impl Edit {
    fn apply(self, user: &mut User) -> Result<(), AuthError> {
        // `Logins::edit_user` passes revision 0 for a user that does not exist yet.
        let exists = user.revision > 0;
        match (self, exists) {
            (Self::Create(_), true) => return Err(AuthError::UserExists),
            (Self::Create(password), false) | (Self::SetPassword(password), true) => {
                user.passwords = Vec::from_iter(password)
            }
            (_, false) => return Err(AuthError::UserNotFound),
            (Self::GrantRole(role), true) => user.roles.push(role),
            (Self::RevokeRole(role), true) => {
                let position = user.roles.binary_search(&role).map_err(|_| AuthError::RoleNotGranted)?;
                user.roles.remove(position);
            }
        }
        Ok(())
    }
}

/// Translates the methods that are one operation of the table.
fn operation(method: &str, request: Request<Bytes>) -> Result<Op, Status> {
    Ok(match method {
        "AuthEnable" => Op::Enable(true),
        "AuthDisable" => Op::Enable(false),
        "UserDelete" => Op::DeleteUser(parse::<pb::AuthNameRequest>(request)?.name),
        "RoleAdd" => Op::AddRole(parse::<pb::AuthNameRequest>(request)?.name),
        "RoleDelete" => Op::DeleteRole(parse::<pb::AuthRoleRequest>(request)?.role),
        "RoleGrantPermission" => {
            let pb::AuthRoleGrantPermissionRequest { name, perm } = parse(request)?;
            let perm = perm.ok_or_else(|| Status::invalid_argument("etcdserver: permission not given"))?;
            check_named(&perm.key).map_err(|reason| status(RequestError::Invalid(reason.into())))?;
            let permission =
                Permission { kind: perm.perm_type, key: perm.key.into(), range_end: perm.range_end.into() };
            Op::Grant(Role { name, permissions: vec![permission] })
        }
        "RoleRevokePermission" => {
            let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = parse(request)?;
            let permission = Permission { key: key.into(), range_end: range_end.into(), ..Permission::default() };
            Op::Revoke(Role { name: role, permissions: vec![permission] })
        }
        _ => return Err(Status::unimplemented(format!("unknown method {method}"))),
    })
}

fn parse<M: Message + Default>(request: Request<Bytes>) -> Result<M, Status> {
    decode(request).map(Request::into_inner)
}

fn respond(message: impl Message) -> Result<http::Response<Outgoing>, Status> {
    unary(Response::new(message))
}

const REQUIRED: &str = "etcdserver: authentication is required; restart the members without --root-password-file first";

/// Rejects a permission under `.triune/` that no store would understand. It would grant nothing.
///
/// Keys with that prefix represent the resources of the other ports: `.triune/mq/orders` is the topic `orders`.
fn check_named(key: &[u8]) -> Result<(), &'static str> {
    let Some(rest) = key.strip_prefix(b".triune/") else { return Ok(()) };
    let mut parts = rest.splitn(2, |byte| *byte == b'/');
    match (parts.next().unwrap_or_default(), parts.next()) {
        (b"cache", Some(name)) if !name.starts_with(b"*/") => {
            Err("cache permissions apply to all databases: use .triune/cache/*/<pattern>")
        }
        (b"mq", Some(name)) if name.contains(&b'/') || name.contains(&b'*') => {
            Err("queue permissions apply to whole topics: use .triune/mq/<topic>, or a prefix")
        }
        (b"cache" | b"channel" | b"mq" | b"group" | b"transaction" | b"acl" | b"cursor", Some(_)) => Ok(()),
        (b"scripts", Some(b"run")) => Ok(()),
        _ => Err("expected cache/, channel/, mq/, group/, transaction/, acl/, cursor/ or scripts/run after .triune/"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_permission_that_no_store_understands_is_rejected() {
        for key in [".triune/topic/t", ".triune/cache/8/k", ".triune/mq/t/0", ".triune/mq", ".triune/scripts/all"] {
            assert!(check_named(key.as_bytes()).is_err(), "{key}");
        }
        for key in ["plain", ".triune/cache/*/k", ".triune/mq/t", ".triune/cursor/", ".triune/scripts/run"] {
            assert_eq!(check_named(key.as_bytes()), Ok(()), "{key}");
        }
    }
}
