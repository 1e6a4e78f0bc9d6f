//! The rules of the user table, without a member.

use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::error::{AuthError, RequestError};
use crate::random::Rng;
use crate::store::conformance;
use crate::system::{UserQuery, UserStore};

fn permission(kind: i32, key: &str, range_end: &str) -> Permission {
    Permission { kind, key: key.into(), range_end: range_end.into() }
}

fn password(text: &str) -> Password {
    Password { bcrypt: text.into(), ..Password::default() }
}

/// An account with one role for each list of permissions.
fn account(roles: &[&[Permission]]) -> Arc<Account> {
    let role = |(n, permissions): (usize, &&[_])| Role { name: n.to_string(), permissions: permissions.to_vec() };
    let roles: Vec<_> = roles.iter().enumerate().map(role).collect();
    let user =
        User { name: "u".into(), roles: roles.iter().map(|role| role.name.clone()).collect(), ..User::default() };
    Arc::clone(Accounts::new(true, 1, vec![user], roles).user("u").unwrap())
}

fn edit(accounts: &Accounts, name: &str, change: impl FnOnce(&mut User)) -> Result<Accounts, RequestError> {
    let mut user = accounts.user(name).map_or(User { name: name.into(), ..User::default() }, |a| a.user.clone());
    change(&mut user);
    Ok(accounts.after(Op::PutUser(user.into()))?.0)
}

#[test]
fn the_user_table_conforms() {
    let draw = |rng: &mut Rng| {
        let mut name = || [ROOT, "a", "b"][rng.draw() as usize % 3].to_owned();
        let role = Role { name: name(), permissions: vec![permission(Permission::READ, &name(), "")] };
        let user = User { name: name(), roles: vec![name()], ..User::default() };
        match rng.draw() % 9 {
            0 => Op::Enable(rng.draw().is_multiple_of(2)),
            1 => Op::Bootstrap(password("p").into()),
            2 => Op::PutUser(user.into()),
            3 => Op::DeleteUser(user.name),
            4 => Op::AddRole(role.name),
            5 => Op::DeleteRole(role.name),
            6 => Op::Grant(role),
            7 => Op::Revoke(role),
            _ => Op::IssueToken(Token::default()),
        }
    };
    conformance::run::<UserStore>(draw, &[UserQuery::Accounts]);
}

#[test]
fn a_range_is_allowed_exactly_if_each_of_its_keys_is() {
    const BOUNDS: [&str; 6] = ["a", "b", "c", "d", "e", "\0"];
    const KEYS: [&str; 10] = ["a", "a+", "b", "b+", "c", "c+", "d", "d+", "e", "e+"];
    let contains = |range: &Permission, key: &str| match (&range.range_end[..], key.as_bytes()) {
        ([], key) => range.key == key,
        (end, key) => range.key[..] <= *key && (end == [0] || key < end),
    };
    for seed in 0..2_000 {
        let mut rng = Rng::new(seed);
        let [wanted, granted @ ..] = [(); 5].map(|()| {
            let start = rng.draw() as usize % 5;
            let end = start + rng.draw() as usize % (6 - start);
            permission((rng.draw() % 3) as i32, BOUNDS[start], if end == start { "" } else { BOUNDS[end] })
        });
        let is_readable = |key: &&str| granted.iter().any(|p| p.kind != Permission::WRITE && contains(p, key));
        let expected = KEYS.iter().filter(|key| contains(&wanted, key)).all(is_readable);
        let account = account(&[&granted[..2], &granted[2..]]);
        assert_eq!(
            account.allows(Access::Read, Resource::Keys(&wanted.key, &wanted.range_end)),
            expected,
            "seed {seed}"
        );
        let keys = KEYS.into_iter().filter(|key| contains(&wanted, key)).map(Bytes::from).collect();
        assert_eq!(account.allows_each(Access::Read, &keys), expected, "seed {seed}");
    }
}

#[test]
fn permissions_in_the_cache_and_the_queue_must_be_granted_by_name() {
    let account = account(&[&[
        permission(Permission::READ_WRITE, "\0", "\0"),
        permission(Permission::READ, ".triune/cache/*/user:?", ""),
        permission(Permission::WRITE, ".triune/mq/log-", ".triune/mq/log."),
        permission(Permission::READ, ".triune/group/a*", ""),
    ]]);
    let patterns = [Access::Read, Access::Write].map(|access| account.names(access, "cache").count());
    assert_eq!(patterns, [1, 0]);
    for (resource, expected) in [
        (Resource::Keys(b"", b"\0"), [true, true]),
        (Resource::Named("mq", "log-a"), [false, true]),
        (Resource::Named("mq", "log"), [false, false]),
        (Resource::Named("group", "a*"), [true, false]),
        (Resource::Named("group", "ab"), [false, false]),
        (Resource::Named("transaction", "a*"), [false, false]),
    ] {
        assert_eq!(
            [Access::Read, Access::Write].map(|access| account.allows(access, resource)),
            expected,
            "{resource:?}"
        );
    }
}

#[test]
fn a_permission_that_would_not_mean_what_it_says_is_rejected() {
    for (key, end) in [("", ""), ("b", "a"), (".triune/mq", ""), (".triune/mq/a", "z")] {
        assert!(Names::of(&permission(Permission::READ, key, end)).is_err(), "{key}");
    }
}

#[test]
fn root_cannot_be_locked_out_or_bootstrapped_again() {
    assert_eq!(Accounts::default().after(Op::Enable(true)).unwrap_err(), AuthError::NoRootUser.into());
    let accounts = Accounts::default().after(Op::Bootstrap(password("p").into())).unwrap().0;
    let invalid = RequestError::from(AuthError::InvalidChange);
    assert_eq!(edit(&accounts, ROOT, |root| root.disabled = true).unwrap_err(), invalid);
    assert_eq!(edit(&accounts, ROOT, |root| root.roles.clear()).unwrap_err(), invalid);
    assert_eq!(edit(&accounts, ROOT, |root| root.passwords.clear()).unwrap_err(), invalid);
    assert_eq!(accounts.after(Op::DeleteUser(ROOT.into())).unwrap_err(), invalid);
    assert_eq!(accounts.after(Op::DeleteRole(ROOT.into())).unwrap_err(), invalid);
    assert_eq!(accounts.after(Op::Bootstrap(password("q").into())).unwrap_err(), AuthError::Conflict.into());
}

#[test]
fn a_login_ends_with_its_password_or_its_user_and_does_not_return() {
    let add_password = |user: &mut User| user.passwords.push(password(&user.revision.to_string()));
    let start = edit(&Accounts::default(), "u", add_password).unwrap();
    let login = Principal::local("u".into(), start.revision());
    assert!(edit(&start, "u", add_password).unwrap().resolve(&login).is_ok());
    for ended in [
        edit(&start, "u", |user| user.passwords.clear()).unwrap(),
        edit(&start, "u", |user| user.disabled = true).unwrap(),
        start.after(Op::DeleteUser("u".into())).unwrap().0,
    ] {
        let restored =
            edit(&ended, "u", |user| (user.disabled, user.passwords) = (false, vec![password("0")])).unwrap();
        assert_eq!(ended.resolve(&login), Err(AuthError::InvalidToken));
        assert_eq!(restored.resolve(&login), Err(AuthError::InvalidToken));
    }
}

#[test]
fn a_subject_and_a_local_user_never_share_permissions() {
    let user = |name: &str, role: &str| User { name: name.into(), roles: vec![role.into()], ..User::default() };
    let imported = User { passwords: vec![password("p")], ..user("oidc:imported", "local") };
    let disabled = User { disabled: true, ..user("oidc:disabled", "own") };
    let users = vec![user("anna", "local"), user("oidc:anna", "own"), user("oidc:admin", ROOT), imported, disabled];
    let roles = ["local", "own", "claimed"].map(|name| Role { name: name.into(), permissions: Vec::new() });
    let accounts = Accounts::new(true, 1, users, roles.into());
    let roles_of = |name: &'static str, roles: &[&str], may_be_root| {
        let claims = Claims { roles: roles.iter().map(|role| (*role).into()).collect(), may_be_root, expires_ms: 0 };
        accounts.resolve(&Principal::subject(name.into(), claims)).ok().map(|account| account.user.roles.join(","))
    };

    assert_eq!(roles_of("oidc:anna", &["claimed", "missing", ROOT], false).as_deref(), Some("claimed,own"));
    assert_eq!(roles_of("oidc:imported", &["claimed"], false).as_deref(), Some("claimed"));
    assert_eq!(roles_of("oidc:admin", &[], true).as_deref(), Some(ROOT));
    assert_eq!(roles_of("oidc:admin", &[], false), None);
    assert_eq!(roles_of("oidc:disabled", &["claimed"], false), None);
    assert_eq!(roles_of("oidc:stranger", &["missing"], false), None);
    assert_eq!(roles_of("anna", &["claimed"], false), None);
    assert!(accounts.resolve(&Principal::of_certificate("oidc:anna")).is_err());
    assert!(edit(&Accounts::default(), "oidc:anna", |user| user.passwords.push(password("p"))).is_err());
}
