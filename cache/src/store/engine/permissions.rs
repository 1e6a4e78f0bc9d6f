//! A user's permissions in the cache, as Redis' ACL rules.
//!
//! The member's user table gives a user permissions in two ways: the text of `ACL SETUSER`, and roles with permissions
//! on names. This file joins both into one [`Rules`], which the member keeps with the account.

use triune_member::users::{Access, Account, Names, Resource};

use crate::model::acl::{Grant, RuleSource, Rules};

/// Returns the user's permissions in the cache on every port: its own ACL rules and the patterns of its roles.
pub fn rules_of(account: &Account) -> &Rules {
    account.derived(|account| {
        // Only corrupt text fails to parse. It allows nothing.
        let mut rules: Rules = account.user.rules.parse().unwrap_or_default();
        // Roles name keys in the namespace `cache`, and Pub/Sub channels in the namespace `channel`.
        for (namespace, channels) in [("cache", false), ("channel", true)] {
            for (access, read) in [(Access::Read, true), (Access::Write, false)] {
                for pattern in account.names(access, namespace).filter_map(|names| pattern_of(names, channels)) {
                    rules.grant(Grant { pattern: &pattern, channels, read, write: !read });
                }
            }
        }
        if [Access::Read, Access::Write].into_iter().any(|access| account.allows(access, RUN_SCRIPTS)) {
            rules.grant_scripts();
        }
        rules
    })
}

/// Turns a role's permission into a glob pattern. One for keys is `.triune/cache/*/<pattern>`, and applies to every
/// database. Any other grants nothing.
fn pattern_of(names: &Names, is_for_channels: bool) -> Option<Vec<u8>> {
    let pattern = if is_for_channels { &names.name } else { names.name.strip_prefix(b"*/")? };
    Some([pattern, if names.is_prefix { b"*" } else { b"" }].concat())
}

/// The permission `.triune/scripts/run`.
const RUN_SCRIPTS: Resource<'static> = Resource::Named("scripts", "run");

impl RuleSource for Account {
    fn get(&self) -> &Rules {
        rules_of(self)
    }
}

#[cfg(test)]
mod tests {
    use triune_member::users::{Accounts, Permission, Role, User};

    use super::*;

    #[test]
    fn a_role_grants_only_the_keys_that_it_names() {
        let grant = |kind, key: &str, end: &str| Permission { kind, key: key.into(), range_end: end.into() };
        let permissions =
            vec![grant(Permission::READ_WRITE, "\0", "\0"), grant(Permission::READ, ".triune/cache/*/user:?", "")];
        let user = User { name: "u".into(), roles: vec!["r".into()], ..User::default() };
        let accounts = Accounts::new(true, 1, vec![user], vec![Role { name: "r".into(), permissions }]);
        let requests: [[&[u8]; 2]; 3] = [[b"get", b"user:1"], [b"del", b"user:1"], [b"get", b"user:10"]];
        assert_eq!(
            requests.map(|request| rules_of(accounts.user("u").unwrap()).allows(&request)),
            [true, false, false]
        );
    }

    #[test]
    fn a_role_allows_scripts_only_with_the_right_to_run_them() {
        let allows = |keys: &[&str], request: &str| {
            let grant = |key: &&str| Permission { kind: Permission::READ, key: (*key).into(), range_end: Vec::new() };
            let role = Role { name: "r".into(), permissions: keys.iter().map(grant).collect() };
            let user = User { name: "u".into(), roles: vec!["r".into()], ..User::default() };
            let accounts = Accounts::new(true, 1, vec![user], vec![role]);
            rules_of(accounts.user("u").unwrap()).allows(&Vec::from_iter(request.split(' ').map(str::as_bytes)))
        };
        let keys = [".triune/cache/*/k", ".triune/scripts/run"];
        for request in
            "eval s 0;evalsha s 0;fcall f 0;eval_ro s 1 k;evalsha_ro s 0;fcall_ro f 0;script load s".split(';')
        {
            assert!(!allows(&keys[..1], request) && allows(&keys, request), "{request}");
        }
        for request in ["eval_ro s 1 other", "function load s", "script flush", "script kill"] {
            assert!(!allows(&keys, request), "{request}");
        }
    }
}
