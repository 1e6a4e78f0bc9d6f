//! The table of users and roles, and the rules for changing it.
//!
//! An [`Accounts`] is immutable. A change makes a new one, so the APIs can check permissions on their copy without a lock.
//!
//! 1. While authentication is enabled, the user [`ROOT`] exists, is not disabled and has the role [`ROOT`].
//! 2. Every change raises the revision, so a login can be compared with the changes after it.
//! 3. Only a token logs in under a name with [`SUBJECT_PREFIX`], and a token logs in under no other name.

use std::any::Any;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use prost::Message;

use super::permissions::{self, Access, Names, Resource, RolePermissions};
use super::records::{Claims, Op, Password, Permission, Principal, ROOT, Role, SUBJECT_PREFIX, User};
use crate::error::{AuthError, RequestError};

/// All users and roles at one revision. A clone shares them with the original.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Accounts {
    pub(crate) enabled: bool,
    pub(crate) revision: u64,
    pub(crate) seed: u64,
    users: BTreeMap<Arc<[u8]>, Arc<Account>>,
    roles: BTreeMap<Arc<str>, Arc<RolePermissions>>,
}

/// A user with the permissions of its roles.
#[derive(Debug)]
pub struct Account {
    /// The stored record.
    pub user: User,
    is_root: bool,
    permissions: Vec<Arc<RolePermissions>>,
    /// The stores' own forms of the permissions. They are built on first use, because a change of a role rebuilds its
    /// accounts.
    derived: Derived,
}

/// A list that only grows, with one value of each type.
#[derive(Debug, Default)]
struct Derived(OnceLock<Box<(DerivedValue, Self)>>);

type DerivedValue = Box<dyn Any + Send + Sync>;

/// The rows that an operation has changed.
pub(crate) type Changes = Vec<RowKey>;

/// Identifies a row. `Settings` is the one that indicates whether authentication is on, with the revision and the seed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RowKey {
    Settings,
    User(String),
    Role(String),
}

impl Account {
    /// Whether the user has the role [`ROOT`].
    pub const fn is_root(&self) -> bool {
        self.is_root
    }

    /// Whether the user has been granted this role.
    pub fn has_role(&self, role: &str) -> bool {
        self.user.roles.iter().any(|name| name == role)
    }

    /// Checks a permission. The cost is logarithmic in the key ranges of each role, and linear in its other
    /// permissions.
    pub fn allows(&self, access: Access, resource: Resource<'_>) -> bool {
        match resource {
            _ if self.is_root => true,
            Resource::Keys(key, end) => permissions::cover(self.permissions.iter().map(|r| r.grants(access)), key, end),
            Resource::Named(space, name) => self.names(access, space).any(|names| names.contain(name.as_bytes())),
        }
    }

    /// Like [`Self::allows`], with a rejection that names the resource.
    ///
    /// # Errors
    /// [`RequestError::Denied`].
    pub fn require(&self, access: Access, resource: Resource<'_>) -> Result<(), RequestError> {
        if self.allows(access, resource) {
            return Ok(());
        }
        let verb = if access == Access::Read { "read" } else { "write" };
        Err(match resource {
            Resource::Keys(key, []) => RequestError::denied(&format!("{verb} the key"), key),
            Resource::Keys(key, _) => RequestError::denied(&format!("{verb} the range of keys from"), key),
            // This is the key of the permission that an operator would grant.
            Resource::Named(space, name) => RequestError::denied(verb, format!(".triune/{space}/{name}").as_bytes()),
        })
    }

    /// Checks the permission for each of these keys.
    pub fn allows_each(&self, access: Access, keys: &BTreeSet<Bytes>) -> bool {
        self.is_root
            || permissions::contain(self.permissions.iter().map(|permissions| permissions.grants(access)), keys)
    }

    /// Returns a store's own form of this user's permissions. `derive` runs once for each type and version of the account.
    pub fn derived<T: Any + Send + Sync>(&self, derive: impl Fn(&Self) -> T) -> &T {
        let mut slot = &self.derived;
        loop {
            let (value, next) = &**slot.0.get_or_init(|| Box::new((Box::new(derive(self)), Derived::default())));
            match value.downcast_ref() {
                Some(value) => return value,
                None => slot = next,
            }
        }
    }

    /// Lists what the user's roles grant in a namespace. The role [`ROOT`] needs no grants.
    pub fn names(&self, access: Access, namespace: &str) -> impl Iterator<Item = &Names> {
        self.permissions.iter().flat_map(move |permissions| permissions.grants(access).names(namespace))
    }
}

impl PartialEq for Account {
    fn eq(&self, other: &Self) -> bool {
        self.user == other.user && self.permissions == other.permissions
    }
}

impl Accounts {
    /// Builds a table from stored records.
    pub fn new(enabled: bool, revision: u64, users: Vec<User>, roles: Vec<Role>) -> Self {
        let roles =
            roles.into_iter().map(|role| (role.name.as_str().into(), Arc::new(RolePermissions::new(role)))).collect();
        let mut accounts = Self { enabled, revision, seed: 0, users: BTreeMap::new(), roles };
        for user in users {
            accounts.insert(user);
        }
        accounts
    }

    /// Returns a table that requires authentication and has no users.
    pub fn deny_all(revision: u64) -> Self {
        Self { enabled: true, revision, ..Self::default() }
    }

    /// Whether clients must log in.
    pub const fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The number of changes so far.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// A random number that is equal on all members and unknown to anonymous clients. The first change sets it.
    pub const fn seed(&self) -> u64 {
        self.seed
    }

    /// Finds a user, even a disabled one. To check permissions, use [`Self::resolve`].
    pub fn user(&self, name: impl AsRef<[u8]>) -> Option<&Arc<Account>> {
        self.users.get(name.as_ref())
    }

    /// Lists the users by name.
    pub fn users(&self) -> impl Iterator<Item = &Arc<Account>> {
        self.users.values()
    }

    /// Finds a role.
    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name).map(|permissions| &permissions.role)
    }

    /// Lists the roles by name.
    pub fn roles(&self) -> impl Iterator<Item = &Role> {
        self.roles.values().map(|permissions| &permissions.role)
    }

    /// Returns the account of a login that is still valid. That of a subject is built for each call.
    ///
    /// # Errors
    /// The client is anonymous, its login is invalid, its certificate names no active user, or its token gives no
    /// permissions.
    pub fn resolve(&self, principal: &Principal) -> Result<Cow<'_, Arc<Account>>, AuthError> {
        match (&principal.claims, principal.name.starts_with(SUBJECT_PREFIX.as_bytes())) {
            (None, false) => self.resolve_local(principal).map(Cow::Borrowed),
            (Some(claims), true) => self.resolve_subject(&principal.name, claims).map(Cow::Owned),
            _ => Err(AuthError::PermissionDenied),
        }
    }

    fn resolve_local(&self, principal: &Principal) -> Result<&Arc<Account>, AuthError> {
        let account = self.user(&principal.name).filter(|account| !account.user.disabled);
        match principal.login_revision {
            _ if principal.name.is_empty() => Err(AuthError::UserEmpty),
            0 => account.ok_or(AuthError::PermissionDenied),
            // A login from a later revision needs a newer table, or belongs to the cluster that this one was restored from.
            login => account
                .filter(|account| (account.user.logins_since..=self.revision).contains(&login))
                .ok_or(AuthError::InvalidToken),
        }
    }

    /// Joins the roles of a token with the subject's entry, if it has one.
    fn resolve_subject(&self, name: &[u8], claims: &Claims) -> Result<Arc<Account>, AuthError> {
        // An entry with a password has come with an import, and is a local user whatever its name.
        let entry = self.user(name).map(|account| &account.user).filter(|user| user.passwords.is_empty());
        let new = || User { name: String::from_utf8_lossy(name).into(), ..User::default() };
        let mut user = entry.map_or_else(new, User::clone);
        user.roles.extend(claims.roles.iter().cloned());
        user.roles.retain(|role| if role == ROOT { claims.may_be_root } else { self.role(role).is_some() });
        user.roles.sort_unstable();
        user.roles.dedup();
        // An issuer may give tokens to a whole company, and even a login without permissions can list members and
        // create leases.
        let is_known = !user.roles.is_empty() || !user.rules.is_empty();
        require(is_known && !user.disabled, AuthError::PermissionDenied)?;
        Ok(self.account_of(user))
    }

    /// Succeeds if authentication is off, if the principal has the role [`ROOT`], or if `allowed` accepts its account.
    ///
    /// # Errors
    /// Those of [`Self::resolve`], and [`AuthError::PermissionDenied`].
    pub fn authorize(&self, principal: &Principal, allowed: impl FnOnce(&Account) -> bool) -> Result<(), AuthError> {
        if !self.enabled {
            return Ok(());
        }
        let account = self.resolve(principal)?;
        require(account.is_root || allowed(&account), AuthError::PermissionDenied)
    }

    /// Sets the seed unless there is one.
    pub(crate) const fn with_seed(mut self, seed: u64) -> Self {
        if self.seed == 0 {
            self.seed = seed;
        }
        self
    }

    /// Returns the table after `op`. The cost is linear in the number of users and roles.
    pub(crate) fn after(&self, op: Op) -> Result<(Self, Changes), RequestError> {
        let mut next = Self { revision: self.revision + 1, ..self.clone() };
        let mut changes = match op {
            Op::Enable(enabled) => next.enable(enabled)?,
            Op::Bootstrap(password) => next.bootstrap(*password)?,
            Op::PutUser(user) => next.put_user(*user)?,
            Op::DeleteUser(name) => next.delete_user(name)?,
            Op::AddRole(name) => next.add_role(name)?,
            Op::DeleteRole(name) => next.delete_role(name)?,
            Op::Grant(role) => next.grant(role)?,
            Op::Revoke(role) => next.revoke(&role)?,
            Op::IssueToken(_) => unreachable!("tokens are not in the table"),
        };
        require(!next.enabled || next.check_root().is_ok(), AuthError::InvalidChange)?;
        changes.push(RowKey::Settings);
        Ok((next, changes))
    }

    fn enable(&mut self, enabled: bool) -> Result<Changes, AuthError> {
        if enabled {
            self.check_root()?;
        }
        self.enabled = enabled;
        Ok(Changes::new())
    }

    fn check_root(&self) -> Result<(), AuthError> {
        let root = self.user(ROOT).filter(|root| !root.user.disabled).ok_or(AuthError::NoRootUser)?;
        require(root.is_root, AuthError::NoRootRole)
    }

    fn bootstrap(&mut self, password: Password) -> Result<Changes, RequestError> {
        require(!self.enabled, AuthError::Conflict)?;
        self.enabled = true;
        let revision = self.user(ROOT).map_or(0, |root| root.user.revision);
        let passwords = vec![password];
        let roles = vec![ROOT.into()];
        self.put_user(User { name: ROOT.into(), passwords, roles, revision, ..User::default() })
    }

    fn put_user(&mut self, mut user: User) -> Result<Changes, RequestError> {
        require(!user.name.is_empty(), AuthError::UserEmpty)?;
        let old = self.user(&user.name).map(|old| &old.user);
        // Revision 0 says that the user must not exist yet.
        let expected_revision = (user.revision > 0).then_some(user.revision);
        require(old.map(|old| old.revision) == expected_revision, AuthError::Conflict)?;
        require(user.roles.iter().all(|role| role == ROOT || self.role(role).is_some()), AuthError::RoleNotFound)?;
        let loses_last_password = user.passwords.is_empty() && old.is_some_and(|old| !old.passwords.is_empty());
        require(!(self.enabled && user.name == ROOT && loses_last_password), AuthError::InvalidChange)?;
        if user.name.starts_with(SUBJECT_PREFIX) && !user.passwords.is_empty() {
            let reason =
                format!("a user whose name begins with {SUBJECT_PREFIX} logs in with a token, and has no password");
            return Err(RequestError::Invalid(reason.into()));
        }
        at_most("bytes in a name", user.name.len(), NAME_BYTES_MAX)?;
        at_most("passwords of a user", user.passwords.len(), PASSWORDS_MAX)?;
        at_most("bytes in a user's record", user.encoded_len(), USER_BYTES_MAX)?;

        let keeps_logins = |old: &&User| !user.disabled && old.passwords.iter().all(|p| user.passwords.contains(p));
        user.logins_since = old.filter(keeps_logins).map_or(self.revision, |old| old.logins_since);
        user.revision = self.revision;
        user.roles.sort_unstable();
        user.roles.dedup();
        let changes = vec![RowKey::User(user.name.clone())];
        self.insert(user);
        Ok(changes)
    }

    fn delete_user(&mut self, name: String) -> Result<Changes, AuthError> {
        self.users.remove(name.as_bytes()).ok_or(AuthError::UserNotFound)?;
        Ok(vec![RowKey::User(name)])
    }

    /// The number of users and the number of roles. Root is not counted, because it can always be added.
    pub(crate) fn counts(&self) -> [usize; 2] {
        [self.users.len() - usize::from(self.user(ROOT).is_some()), self.roles.len()]
    }

    /// Rejects this table if it has more users or roles than `before` and than the limit.
    pub(crate) fn check_growth(&self, before: &Self, records_max: usize) -> Result<(), RequestError> {
        let [users, roles] = self.counts();
        let [old_users, old_roles] = before.counts();
        at_most("users", users, records_max.max(old_users))?;
        at_most("roles", roles, records_max.max(old_roles))
    }

    fn add_role(&mut self, name: String) -> Result<Changes, RequestError> {
        require(!name.is_empty(), AuthError::RoleEmpty)?;
        require(self.role(&name).is_none(), AuthError::RoleExists)?;
        at_most("bytes in a name", name.len(), NAME_BYTES_MAX)?;
        Ok(self.put_role(Role { name, permissions: Vec::new() }))
    }

    fn delete_role(&mut self, name: String) -> Result<Changes, AuthError> {
        require(!self.enabled || name != ROOT, AuthError::InvalidChange)?;
        self.roles.remove(&*name).ok_or(AuthError::RoleNotFound)?;
        let mut changes = Changes::new();
        for mut user in self.holders(&name) {
            user.roles.retain(|role| *role != name);
            user.revision = self.revision;
            changes.push(RowKey::User(user.name.clone()));
            self.insert(user);
        }
        changes.push(RowKey::Role(name));
        Ok(changes)
    }

    fn grant(&mut self, added: Role) -> Result<Changes, RequestError> {
        for permission in &added.permissions {
            // Only to validate it.
            Names::of(permission)?;
        }
        let mut role = self.role(&added.name).ok_or(AuthError::RoleNotFound)?.clone();
        for permission in added.permissions {
            role.permissions.retain(|old| !is_same_range(old, &permission));
            role.permissions.insert(role.permissions.partition_point(|old| old.key <= permission.key), permission);
        }
        at_most("bytes in a role's permissions", role.encoded_len(), ROLE_BYTES_MAX)?;
        Ok(self.put_role(role))
    }

    fn revoke(&mut self, removed: &Role) -> Result<Changes, AuthError> {
        let mut role = self.role(&removed.name).ok_or(AuthError::RoleNotFound)?.clone();
        for permission in &removed.permissions {
            let found = role.permissions.extract_if(.., |old| is_same_range(old, permission)).count();
            require(found > 0, AuthError::PermissionNotGranted)?;
        }
        Ok(self.put_role(role))
    }

    fn put_role(&mut self, role: Role) -> Changes {
        let name = role.name.clone();
        self.roles.insert(name.as_str().into(), Arc::new(RolePermissions::new(role)));
        // An account holds the permissions of its roles, so it must be built again.
        for user in self.holders(&name) {
            self.insert(user);
        }
        vec![RowKey::Role(name)]
    }

    /// Copies the users that have the role.
    fn holders(&self, role: &str) -> Vec<User> {
        self.users().filter(|account| account.has_role(role)).map(|account| account.user.clone()).collect()
    }

    fn insert(&mut self, user: User) {
        self.users.insert(user.name.as_bytes().into(), self.account_of(user));
    }

    fn account_of(&self, user: User) -> Arc<Account> {
        let permissions = user.roles.iter().filter_map(|role| self.roles.get(role.as_str())).cloned().collect();
        let is_root = user.roles.iter().any(|role| role == ROOT);
        Arc::new(Account { user, is_root, permissions, derived: Derived::default() })
    }
}

fn is_same_range(a: &Permission, b: &Permission) -> bool {
    a.key == b.key && a.range_end == b.range_end
}

fn require(condition: bool, error: AuthError) -> Result<(), AuthError> {
    if condition { Ok(()) } else { Err(error) }
}

fn at_most(what: &str, count: usize, max: usize) -> Result<(), RequestError> {
    if count > max {
        Err(RequestError::Exhausted(format!("too many {what}; the limit is {max}").into()))
    } else {
        Ok(())
    }
}

// These limits decide the result of an entry, so they are part of the log's format.
const NAME_BYTES_MAX: usize = 1 << 10;
const PASSWORDS_MAX: usize = 8;
const USER_BYTES_MAX: usize = 32 << 10;
const ROLE_BYTES_MAX: usize = 256 << 10;
