//! Authentication and permissions. The test simulates the user table, in which every password is `pw`.

use std::sync::Arc;

use triune_cache::Mode;
use triune_cache::internal::acl::{Grant, Rules};
use triune_cache::internal::{Command, Flags};
use triune_cache::testing::acl::{Subject, Subjects, User, Users};
use triune_cache::testing::server::{Client, Effect, Input, UserRequest, UserResult};
use triune_transport::Nanos;

use crate::cluster::{Cluster, Conn};

const NO_AUTH: &str = "-NOAUTH Authentication required.";
const EXPIRED: &str = "-NOAUTH Authentication required: the token has expired.";
const NO_KEY: &str = "-NOPERM No permissions to access a key";
const WRONG: &str = "-WRONGPASS invalid username-password pair or user is disabled.";
const EVERYTHING: &str = "~* &* +@all";

pub(crate) fn user(name: &str, rules: &str) -> User {
    let is_root = name == "root";
    let rules = Arc::new(rules.parse::<Rules>().unwrap());
    User { name: name.into(), generation: 1, revision: 1, enabled: true, is_root, passwords: 1, rules, subject: None }
}

impl Cluster {
    pub(crate) fn set_users(&mut self, login_required: bool, users: &[User]) {
        let by_name = users.iter().map(|user| (user.name.clone(), Arc::new(user.clone()))).collect();
        let users = Users { login_required, by_name, ..Users::default() };
        (0..3).for_each(|member| self.step(member, Input::Users(users.clone())));
    }

    fn secured(users: &[User]) -> Self {
        let mut cluster = Self::new();
        cluster.set_users(true, users);
        cluster
    }

    fn call(&mut self, conn: Conn, commands: &str) -> String {
        self.send(conn, commands);
        while let Some((_, Effect::User(call, UserRequest::LogIn { password, .. }))) = self.effects.last() {
            let input = Input::User(
                *call,
                if password.0 == b"pw" { UserResult::Verified(1) } else { UserResult::WrongPassword },
            );
            self.effects.pop();
            self.step(conn.0, input);
        }
        self.deliver();
        self.output(conn)
    }

    pub(crate) fn log_in(&mut self, member: usize, name: &str) -> Conn {
        let conn = self.connect(member);
        assert_eq!(self.call(conn, &format!("AUTH {name} pw")), "+OK");
        conn
    }
}

/// A request with the right number of arguments.
fn example(command: &Command) -> String {
    command.name.split('|').chain(["1"; 16]).take(command.arity.unsigned_abs() as usize).collect::<Vec<_>>().join(" ")
}

#[test]
fn without_credentials_no_command_reveals_a_key_an_address_or_a_count() {
    let open = User { passwords: 0, ..user("default", "nopass ~* &* +@all") };
    let mut cluster = Cluster::secured(&[open]);
    let commands = Command::rows().filter(|command| command.subcommands.is_empty() || command.arity == -1);
    for command in commands {
        for (member, mode) in [(0, Mode::Standalone), (1, Mode::Standalone), (0, Mode::Cluster), (1, Mode::Cluster)] {
            let conn = cluster.connect_as(member, mode);
            let reply = cluster.call(conn, &example(command));
            match command.name {
                "auth" => assert_eq!(reply, WRONG),
                "hello" => assert!(reply.starts_with("-NOAUTH HELLO must be called") && reply.ends_with("same time")),
                "quit" => assert_eq!(reply, "+OK CLOSED"),
                "reset" => assert_eq!(reply, "+RESET"),
                "exec" => assert_eq!(reply, format!("-EXECABORT Transaction discarded because of: {}", &NO_AUTH[1..])),
                name => assert_eq!(reply, NO_AUTH, "{name}"),
            }
        }
    }
    assert!(cluster.effects.is_empty());
}

#[test]
fn a_login_covers_the_rest_of_its_pipeline_and_ends_with_reset() {
    let mut cluster = Cluster::secured(&[user("a", "~a* +@all")]);
    for member in [0, 1] {
        let conn = cluster.connect(member);
        assert_eq!(cluster.call(conn, "HELLO 3 AUTH a x;AUTH b pw;PING"), format!("{WRONG} {WRONG} {NO_AUTH}"));
        let reply = cluster.call(conn, "HELLO 3 AUTH a pw;GET a;SET b 1;GET a");
        assert!(reply.starts_with("%7") && reply.ends_with(&format!("_ {NO_KEY} _")), "{reply}");
        assert_eq!(cluster.call(conn, "AUTH a x;ACL WHOAMI;RESET;GET a"), format!("{WRONG} $1 a +RESET {NO_AUTH}"));
    }
}

#[test]
fn a_certificate_is_a_login_as_soon_as_its_user_exists() {
    let mut cluster = Cluster::secured(&[]);
    let conn = (0, cluster.nodes[0].server.connect(Client { user: Some("a".into()), ..Client::default() }));
    cluster.check(conn, "PING", NO_AUTH);
    cluster.set_users(true, &[user("a", EVERYTHING), user("b", EVERYTHING)]);
    assert_eq!(cluster.call(conn, "ACL WHOAMI;AUTH b pw;ACL WHOAMI;RESET;ACL WHOAMI"), "$1 a +OK $1 b +RESET $1 a");
}

#[test]
fn the_default_user_decides_until_a_login_is_required() {
    let mut cluster = Cluster::new();
    let early = cluster.connect(0);
    cluster.set_users(false, &[user("default", EVERYTHING)]);
    let late = cluster.connect(0);
    cluster.check(early, "PING", "+PONG");
    assert_eq!(cluster.call(late, "PING;AUTH pw"), format!("{NO_AUTH} +OK"));
    cluster.set_users(true, &[user("default", EVERYTHING)]);
    cluster.check(early, "PING", NO_AUTH);
    cluster.check(late, "PING", "+PONG");
}

#[test]
fn an_outdated_table_opens_nothing() {
    for command in ["GET a", "CLUSTER NODES", "SUBSCRIBE a", "CLIENT LIST"] {
        let mut cluster = Cluster::new();
        cluster.step(0, Input::Users(Users { is_outdated: true, ..Users::default() }));
        let conn = cluster.connect_as(0, Mode::Cluster);
        cluster.check(conn, &format!("PING;{command}"), "+PONG");
        cluster.set_users(true, &[]);
        cluster.expect(conn, NO_AUTH);
    }
}

#[test]
fn requests_are_small_until_the_login() {
    let mut cluster = Cluster::secured(&[user("a", EVERYTHING)]);
    for (start, kind) in [("*11", "multibulk"), ("*1;$16385", "bulk")] {
        let [anonymous, known] = [0, 0].map(|member| cluster.connect(member));
        cluster.check(anonymous, start, &format!("-ERR Protocol error: unauthenticated {kind} length CLOSED"));
        assert_eq!(cluster.call(known, &format!("AUTH a pw;{start}")), "+OK");
    }
    let [deaf, waiting] = [0, 0].map(|member| cluster.connect(member));
    let flood = "PING;".repeat(40_000);
    cluster.send(deaf, &flood);
    cluster.check(deaf, "PING", "CLOSED");
    cluster.check(waiting, &format!("AUTH a pw;{flood}"), "PAUSED");
}

#[test]
fn only_root_manages_users_and_a_concurrent_change_is_not_lost() {
    let mut cluster = Cluster::secured(&[user("a", EVERYTHING), user("root", "")]);
    let [a, root] = ["a", "root"].map(|name| cluster.log_in(1, name));
    for command in Command::find(b"acl").unwrap().subcommands.iter().filter(|row| row.flags.contains(Flags::ADMIN)) {
        assert!(cluster.call(a, &example(command)).starts_with("-NOPERM"), "{}", command.name);
    }
    assert!(cluster.call(root, "ACL SETUSER a nopass").starts_with("-ERR"));
    assert!(cluster.call(root, "MULTI;ACL SETUSER a off;EXEC").contains("-EXECABORT"));
    cluster.send(root, "ACL SETUSER a -get");
    for (rules, result) in [("~* &* +@all -get", UserResult::Conflict), ("&* -@all -get", UserResult::Changed(1))] {
        let Some((_, Effect::User(call, UserRequest::Update { update, .. }))) = cluster.effects.pop() else { panic!() };
        assert_eq!(update.rules.to_string(), rules);
        cluster.set_users(true, &[user("a", "&*"), user("root", "")]);
        cluster.step(1, Input::User(call, result));
    }
    cluster.expect(root, "+OK");
}

#[test]
fn a_role_gives_no_command_that_reaches_beyond_its_patterns() {
    let mut rules = Rules::default();
    rules.grant(Grant { pattern: b"a*", channels: false, read: true, write: true });
    rules.grant(Grant { pattern: b"news", channels: true, read: true, write: false });
    let allows = |text: &str| rules.allows(&text.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    for allowed in "INCR a;SORT a BY nosort;SUBSCRIBE news;MULTI;SELECT 8;INFO;CLUSTER SLOTS".split(';') {
        assert!(allows(allowed), "{allowed}");
    }
    let denied = "GET b;COPY b a;SORT a BY b*;SORT a GET b*;SORT a STORE a STORE b;PUBLISH news x;PSUBSCRIBE n*;KEYS a*;\
                  SCAN 0;RANDOMKEY;FLUSHDB;SWAPDB 0 1;CLIENT LIST;PUBSUB CHANNELS;CLUSTER GETKEYSINSLOT 1 1;ACL USERS;\
                  CLUSTER SLOT-STATS SLOTSRANGE 0 0";
    denied.split(';').for_each(|denied| assert!(!allows(denied), "{denied}"));
}

#[test]
fn a_lost_right_reaches_subscribers_transactions_and_blocked_clients() {
    let mut cluster = Cluster::secured(&[user("a", EVERYTHING), user("root", "")]);
    let [kept, dropped, queued, blocked] = [1; 4].map(|member| cluster.log_in(member, "a"));
    cluster.call(kept, "SUBSCRIBE a");
    cluster.call(dropped, "PSUBSCRIBE *");
    cluster.call(queued, "MULTI;INCR b;INCR a");
    cluster.call(blocked, "BLPOP b 0");

    cluster.set_users(true, &[user("a", "~a &a +@all"), user("root", "")]);
    for (conn, output) in [(kept, ""), (dropped, "CLOSED"), (blocked, NO_KEY)] {
        cluster.expect(conn, output);
    }
    let reply = cluster.call(queued, "EXEC");
    assert!(reply.starts_with("*2 -NOPERM ACLs rules changed") && reply.ends_with("specified keys :1"), "{reply}");
    let root = cluster.log_in(1, "root");
    cluster.check(root, "RPUSH b x;LLEN b", ":1 :1");
    let log = cluster.call(root, "ACL LOG");
    assert!(
        log.starts_with("*2 ") && log.contains(":1 $6 reason $3 key $7 context $8 toplevel $6 object $1 b"),
        "{log}"
    );
}

#[test]
fn a_transaction_that_has_run_gets_its_replies_although_the_right_is_gone() {
    let mut cluster = Cluster::secured(&[user("a", EVERYTHING)]);
    let conn = cluster.log_in(1, "a");
    cluster.send(conn, "MULTI;INCR b;EXEC");
    cluster.set_users(true, &[user("a", "")]);
    cluster.expect(conn, "+OK +QUEUED *1 :1");
}

#[test]
fn connections_end_with_their_user_or_its_password() {
    let a = user("a", EVERYTHING);
    for changed in [user("b", ""), User { enabled: false, ..a.clone() }, User { generation: 2, ..a }] {
        let mut cluster = Cluster::secured(&[user("a", EVERYTHING)]);
        let old = cluster.log_in(2, "a");
        let new = cluster.connect(2);
        cluster.send(new, "AUTH a pw");
        cluster.set_users(true, &[changed]);
        cluster.expect(old, "CLOSED");
        assert_eq!(cluster.call(new, ""), WRONG, "the password was checked against the old table");
    }
}

#[test]
fn a_login_waits_for_a_current_table() {
    let mut cluster = Cluster::new();
    cluster.step(0, Input::Users(Users { is_outdated: true, login_required: true, ..Users::default() }));
    let conn = cluster.connect(0);
    assert_eq!(cluster.call(conn, "AUTH a pw"), "");
    cluster.set_users(true, &[user("a", "")]);
    assert_eq!(cluster.call(conn, ""), "+OK");
}

#[test]
fn a_client_has_30_seconds_to_log_in() {
    let mut cluster = Cluster::secured(&[user("a", "")]);
    let known = cluster.log_in(0, "a");
    let anonymous = cluster.connect(0);
    cluster.advance(29_000);
    cluster.check(anonymous, "RESET", "+RESET");
    cluster.advance(2_000);
    cluster.expect(anonymous, "CLOSED");
    cluster.expect(known, "");
}

#[test]
fn a_stored_rule_from_a_later_version_is_kept_and_changes_no_decision() {
    let text = "~* &* -@all +get -later +@later";
    let rules: Rules = text.parse().unwrap();
    assert!(rules.allows(&[b"get", b"k"]) && !rules.allows(&[b"del", b"k"]));
    assert_eq!(rules.to_string(), text);
}

/// Gives every subject all permissions.
#[derive(Debug)]
struct AnySubject;

impl Subjects for AnySubject {
    fn user(&self, subject: &Arc<Subject>) -> Option<User> {
        Some(User { subject: Some(Arc::clone(subject)), ..user(&subject.name, EVERYTHING) })
    }
}

/// Logs in with a token that lasts one second.
fn log_in_with_token() -> (Cluster, Conn) {
    let mut cluster = Cluster::new();
    let users = Users { login_required: true, subjects: Some(Arc::new(AnySubject)), ..Users::default() };
    cluster.step(0, Input::Users(users));
    let conn = cluster.connect(0);
    cluster.send(conn, "AUTH anna token");
    let Some((_, Effect::User(call, _))) = cluster.effects.pop() else { panic!("the token is not checked") };
    let subject = Arc::new(Subject { name: "oidc:anna".into(), roles: Vec::new(), may_be_root: false });
    cluster
        .step(0, Input::User(call, UserResult::Token { subject, lifetime: Nanos::from_secs(1), grace: Nanos::ZERO }));
    cluster.expect(conn, "+OK");
    (cluster, conn)
}

#[test]
fn a_token_ends_between_two_pipelines_however_short_the_pauses_are() {
    for pause_ms in [5, 50, 990] {
        let (mut cluster, conn) = log_in_with_token();
        // Each pipeline arrives in 20 parts, and each part is answered before the next one.
        let mut pipelines = (0..500).map(|_| {
            cluster.now = cluster.now.after(Nanos::from_millis(pause_ms));
            Vec::from_iter((0..20).map(|_| {
                cluster.now = cluster.now.after(Nanos::from_millis(1));
                cluster.call(conn, "PING")
            }))
        });
        let rejected = pipelines.find(|replies| *replies != ["+PONG"; 20]).expect("the login ends");
        assert_eq!(rejected, [EXPIRED; 20], "pauses of {pause_ms} ms");
    }
}

#[test]
fn a_connection_that_never_pauses_outlives_its_token_by_ten_seconds() {
    let (mut cluster, conn) = log_in_with_token();
    cluster.send_bytes(conn, b"PI");
    for (wait_ms, reply) in [(10_900, "+PONG"), (100, EXPIRED)] {
        cluster.advance(wait_ms);
        cluster.send_bytes(conn, b"NG\r\nPI");
        cluster.expect(conn, reply);
    }
}
