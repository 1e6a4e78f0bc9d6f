//! The console's cache browser.

use std::collections::BTreeSet;

use super::{ESCAPED, add_user, column, link, page, page_of, stat, status};
use crate::harness::{Cluster, Server, until};
use crate::records::{command, secured_member};
use crate::redis::{Redis, one_member};

#[test]
fn each_type_shows_its_value_and_the_list_has_every_key() {
    let (cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    redis.call(r#"SET string '{"a":["<b>"]}' EX 36000;GET string;GET string;GET string;GET missing"#);
    until("the reads are counted", || (stat(&page(&cluster, "/cache"), "Hit rate") == "75.0 %").then_some(()));
    assert_eq!(stat(&page(&cluster, "/cache"), "Keys"), "1");
    let string = page(&cluster, "/cache?key=string");
    assert!(string.contains("<pre>{\n  &quot;a&quot;: [\n    &quot;&lt;b&gt;&quot;\n  ]\n}</pre>"), "{string}");
    assert!(stat(&string, "Expires").ends_with(" h"));

    redis.call("HSET hash <b> <b>;SADD set <b>;ZADD zset 1.5 <b>;XADD stream 7-1 <b> <b>");
    let twice = ESCAPED.repeat(2);
    for (key, heading, expected) in [
        ("hash", "Field", ESCAPED),
        ("hash", "Value", ESCAPED),
        ("set", "Member", ESCAPED),
        ("zset", "Score", "1.5"),
        ("stream", "Fields", &twice),
    ] {
        assert_eq!(column(&page(&cluster, &format!("/cache?key={key}")), heading), [expected]);
    }

    let all_pages = |first: &str, heading| {
        let mut next = Some(first.to_owned());
        let mut cells = Vec::new();
        while let Some(query) = next {
            let page = page(&cluster, &format!("/cache{query}"));
            assert!(column(&page, heading).len() < 200);
            cells.extend(column(&page, heading));
            next = link(&page, "Next");
        }
        cells
    };
    let numbers = Vec::from_iter((0..300).map(|number| number.to_string()));
    redis.call(&format!("RPUSH list {}", numbers.join(" ")));
    assert_eq!(all_pages("?key=list", "Value"), numbers);
    redis.call(&format!("SELECT 8;MSET other 1 <b>{} 1", numbers.join(" 1 <b>")));
    let keys = BTreeSet::from_iter(all_pages("?database=8&pattern=%3C*", "Key"));
    assert_eq!(keys, numbers.iter().map(|number| format!("{ESCAPED}{number}")).collect());
}

#[test]
fn a_field_opens_whole_however_large_its_hash_is() {
    let (cluster, addr) = one_member(&[]);
    let fill = "for n = 1, 40 do redis.call('hset', KEYS[1], n, n .. string.rep('x', 600000)) end";
    Redis::connect(&addr).call(&format!("EVAL \"{fill}\" 1 hash"));
    let query = link(&page(&cluster, "/cache?key=hash"), "Open the whole value").unwrap();
    let whole = page(&cluster, &format!("/value{query}"));
    assert!(status(&whole) == "200" && whole.ends_with(&"x".repeat(600_000)), "{:.300}", whole);
}

#[test]
fn the_console_does_not_show_its_own_reads_as_load() {
    let (cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    let unread = Vec::from_iter((0..100).map(|number| format!("unread{number} 1"))).join(" ");
    // Only the first key of a command counts.
    redis.call(&format!("MSET hot 1 {unread}"));
    for _ in 0..5 {
        assert!(page(&cluster, "/cache").contains("unread"));
    }
    redis.call(&["GET hot"; 500].join(";"));
    let top = command(&cluster, 0, "top").unwrap();
    assert!(top.contains("hot") && !top.contains("unread") && !top.contains("triune-console"), "{top}");
}

#[test]
fn a_user_sees_only_the_keys_that_it_may_read() {
    let cluster = secured_member(&[]);
    add_user(&cluster, "anna", &[".triune/cache/*/cart:*"]);
    let mut redis = Redis::open(&cluster.redis_addrs()[0]).unwrap();
    redis.call("AUTH root hunter2;ACL SETUSER ben on >hunter2 +@all ~cart:*");
    until("the cache serves", || (redis.call("MSET cart:1 socks secret 42") == "+OK").then_some(()));

    assert_eq!(column(&page_of(&cluster, "root", "/cache"), "Key"), ["cart:1", "secret"]);
    assert_eq!(column(&page_of(&cluster, "ben", "/cache?pattern="), "Key"), ["cart:1"]);
    assert_eq!(status(&page_of(&cluster, "anna", "/cache")), "200");
    assert_eq!(status(&page_of(&cluster, "anna", "/cache?pattern=*")), "403");
    for user in ["anna", "ben"] {
        assert!(page_of(&cluster, user, "/cache?key=cart:1").contains("socks"));
        assert_eq!(status(&page_of(&cluster, user, "/cache?key=secret")), "403");
    }
}

#[test]
fn the_hit_rate_is_that_of_the_cluster_and_looking_does_not_change_it() {
    let cluster = Cluster::start(Server::Triune { disk: "real" });
    let mut redis = Redis::connect(&cluster.redis_addrs()[1]);
    assert_eq!(redis.call("SELECT 8;SET a 1"), "+OK +OK");
    for (reads, rate) in [("GET a;GET b", "50.0 %"), ("GET b;GET b", "25.0 %")] {
        redis.call(reads);
        until(rate, || (stat(&page(&cluster, "/cache?database=8"), "Hit rate") == rate).then_some(()));
    }
}
