//! Gives the same random ACL rules to a server and to `redis-server` 8.8, and compares what they allow. The server also
//! says where the keys of each command are.

use std::sync::Arc;

use triune_cache::internal::Command;
use triune_cache::internal::acl::Rules;
use triune_cache::testing::acl::{User, Users};
use triune_cache::testing::server::{
    self, Clock, ConnectionId, Effect, Input, Reading, Server, UserRequest, UserResult,
};

use crate::differential::{Redis, read_reply};
use crate::grammar::Grammar;
use crate::{Client, request, seeds};

#[test]
#[ignore = "needs redis-server 8.8"]
fn random_rules_allow_the_same_commands_as_in_redis() {
    let mut redis = Redis::start("acl");
    let mut server = Server::new(Default::default(), &Stopped);
    let id = server.connect(server::Client::default());
    let mut failures = Vec::new();
    let mut compare = |start: &str, rest: Vec<String>| {
        let words: Vec<_> = start.split(' ').map(str::to_owned).chain(rest).collect();
        let [ours, theirs] = [call(&mut server, id, &words), redis.call(&words)].map(comparable);
        // Redis checks the options of `SORT` only when it runs.
        if ours != theirs && !ours[0].ends_with("option") {
            failures.push(format!("{:.200}\n  ours:  {ours:?}\n  Redis: {theirs:?}", words.join(" ")));
        }
    };
    for fixed in ["CAT", "CAT x", "LIST", "USERS", "WHOAMI", "GETUSER x", "GENPASS 0", "DELUSER default", "LOG x"] {
        compare(&format!("ACL {fixed}"), Vec::new());
    }
    for mut grammar in seeds(40).map(Grammar::new) {
        for _ in 0..10 {
            compare("ACL SETUSER u", grammar.draw("user"));
            compare("ACL GETUSER u", Vec::new());
            for rule in ["command"; 60].into_iter().chain(["other"; 10]) {
                let words = grammar.draw(rule);
                // A malformed command has no definite keys. In Redis, `%R~*` does not match the empty key.
                let is_valid = rule == "other" || !Client::new(1).call(&words).starts_with(b"-ERR");
                // Here a test of the stored value always needs the permission to read.
                let tests_value = words.iter().any(|word| word.to_lowercase().starts_with("if"));
                if is_valid && !tests_value && !words.contains(&String::new()) {
                    compare("ACL DRYRUN u", words);
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
#[ignore = "needs redis-server 8.8"]
fn key_specifications_have_the_positions_that_redis_gives() {
    let mut redis = Redis::start("specs");
    let mut server = Server::new(Default::default(), &Stopped);
    let id = server.connect(server::Client::default());
    let positions = |reply: Vec<String>| {
        let fields = ["index", "keyword", "startfrom", "lastkey", "keystep", "limit", "keynumidx", "firstkey"];
        let pairs = reply.array_windows().filter(|[name, _]| fields.contains(&&name[1..]));
        pairs.map(|pair| pair.concat()).collect::<Vec<_>>()
    };
    for command in Command::all()
        .filter(|command| !matches!(command.name, "delifeq" | "invalidate") && !command.name.contains('.'))
    {
        let words = ["COMMAND", "INFO", command.name].map(String::from);
        let ours = positions(call(&mut server, id, &words));
        assert!(ours == positions(redis.call(&words)), "{}: {ours:?}", command.name);
    }
}

/// Redis rewrites command rules. Its category of arrays and its flag for `RESTORE` change the lengths of lists.
fn comparable(mut reply: Vec<String>) -> Vec<String> {
    reply.retain(|item| {
        !item.starts_with('*') && item.get(2..6) != Some("@all") && !item.ends_with("-payload") && item != "\"array"
    });
    reply.into_iter().map(|item| item.replace(" sanitize-payload", "")).collect()
}

struct Stopped;

impl Clock for Stopped {
    fn read(&self) -> Reading {
        Reading::default()
    }
}

/// Acts as a table of one user, whose rules pass through their stored text.
fn call(server: &mut Server, id: ConnectionId, words: &[String]) -> Vec<String> {
    let mut effects = Vec::new();
    let mut output = Vec::new();
    server.receive(&Stopped, id, &request(words));
    server.take_effects(&mut effects);
    if let Some(Effect::User(call, UserRequest::Update { update, .. })) = effects.pop() {
        let rules = Arc::new(update.rules.to_string().parse::<Rules>().unwrap());
        let user = Arc::new(User { enabled: update.enabled, rules, ..User::default() });
        server.step(&Stopped, Input::Users(Users { by_name: [(update.name, user)].into(), ..Users::default() }));
        server.step(&Stopped, Input::User(call, UserResult::Changed(1)));
    }
    server.take_output(id, &mut output);
    read_reply(&mut output.as_slice())
}
