//! What the differential test cannot show: time, randomness, cursors, blocking and versions.

use std::collections::{BTreeMap, BTreeSet};

use triune_cache::internal::Protocol;

use crate::Client;

fn strings(reply: &str) -> Vec<String> {
    reply.split(' ').filter(|word| !word.starts_with(['*', '$'])).map(str::to_owned).collect()
}

#[test]
fn replies_that_other_servers_got_wrong_have_redis_shape() {
    let mut client = Client::new(1);
    assert_eq!(client.run("ZMPOP 1 none MIN; GET none"), "*-1 $-1");
    assert_eq!(client.run("SADD s bar; SRANDMEMBER s; SRANDMEMBER s 1"), ":1 $3 bar *1 $3 bar");
    assert_eq!(client.run("HMSET k d  t a,b; HGET k d"), "+OK $0");
    assert_eq!(client.run("HSET h bar mike; HGETALL h"), ":1 *2 $3 bar $4 mike");
    client.protocol = Protocol::Resp3;
    assert_eq!(client.run("ZMPOP 1 none MIN; GET none; HGETALL h"), "_ _ %1 $3 bar $4 mike");
}

#[test]
fn a_key_exists_up_to_its_deadline_and_is_then_removed_in_slices() {
    let mut client = Client::new(1);
    client.run("PSETEX a 1500 1; PSETEX b 1500 1; PSETEX c 1500 1; PSETEX d 1500 1; PERSIST d");
    assert_eq!(client.run("TTL a; PTTL a; EXPIRETIME a"), ":2 :1500 :3");
    client.now_ms = 2_500;
    client.keyspace.expire(2_500, 9);
    assert_eq!((client.run("INCR a; PTTL a").as_str(), client.keyspace.next_expiry()), (":2 :0", Some(2_501)));
    client.now_ms = 2_501;
    // A read runs on one replica only, so it takes a write to remove the key.
    assert_eq!(client.run("KEYS *; RANDOMKEY; GET a; DBSIZE; DEL a; DBSIZE"), "*1 $1 d $1 d $-1 :4 :0 :3");
    for left in [":2", ":1", ":1"] {
        client.keyspace.expire(2_501, 1);
        assert_eq!(client.run("DBSIZE"), left);
    }
    assert_eq!((client.keyspace.stats().expired, client.keyspace.next_expiry()), (3, None));
}

#[test]
fn a_scan_returns_each_lasting_key_once_while_the_table_grows_and_shrinks() {
    let mut client = Client::new(1);
    (0..300).for_each(|n| drop(client.run(&format!("SET lasting{n} 1"))));
    let mut cursor = "0".to_owned();
    let mut seen = Vec::new();
    for round in 0.. {
        let command = if round % 8 < 4 { "INCR" } else { "DEL" };
        (0..600).for_each(|n| drop(client.run(&format!("{command} {}-{n}", round % 4))));
        let mut page = strings(&client.run(&format!("SCAN {cursor} MATCH lasting* COUNT 80")));
        cursor = page.remove(0);
        seen.extend(page);
        if cursor == "0" {
            break;
        }
    }
    assert_eq!((seen.len(), BTreeSet::from_iter(&seen).len()), (300, 300));
}

#[test]
fn random_members_are_distinct_if_asked_and_roughly_uniform() {
    let mut client = Client::new(1);
    (0..100).for_each(|n| drop(client.run(&format!("SADD s {n}"))));
    for count in [1, 10, 60, 100] {
        assert_eq!(BTreeSet::from_iter(strings(&client.run(&format!("SRANDMEMBER s {count}")))).len(), count);
    }
    let mut counts = BTreeMap::<_, u32>::new();
    strings(&client.run("SRANDMEMBER s -20000")).into_iter().for_each(|name| *counts.entry(name).or_default() += 1);
    assert!(counts.len() == 100 && counts.values().all(|count| (100..400).contains(count)), "{counts:?}");
    assert_eq!(client.run("SRANDMEMBER s -1048577"), "-ERR value is out of range");
}

#[test]
fn a_blocked_command_is_told_when_its_key_appears() {
    let mut client = Client::new(1);
    client.run("RPUSH source job");
    client.keyspace.track_ready();
    assert_eq!(client.run("BLPOP a b 0.25; BZPOPMIN z 0"), "+blocked 250 +blocked 0");
    client.run("SET other 1; LPOP a; RENAME source b; ZADD z 1 m");
    assert_eq!(client.keyspace.take_ready().unwrap(), [(0, "b".into()), (0, "z".into())]);
    assert_eq!(client.run("BLPOP a b 0.25"), "*2 $1 b $3 job");
}

#[test]
fn the_list_of_ready_keys_is_bounded() {
    let mut client = Client::new(1);
    let name = "x".repeat(50_000);
    client.keyspace.track_ready();
    (0..30).for_each(|index| drop(client.run(&format!("RPUSH {name}{index} x; DEL {name}{index}"))));
    assert!(client.keyspace.take_ready().is_none());
    client.run("RPUSH a x");
    assert_eq!(client.keyspace.take_ready().unwrap(), [(0, "a".into())]);
}

#[test]
fn a_version_changes_with_every_write_and_with_nothing_else() {
    let mut client = Client::new(1);
    let mut changes = |commands: &str| {
        let before = client.keyspace.version(0, b"k", client.now_ms);
        client.run(commands);
        client.now_ms += 10;
        before != client.keyspace.version(0, b"k", client.now_ms)
    };
    assert!(!changes("DEL k; LPOP k; SET other 1; FLUSHALL"));
    assert!(changes("SET k 1; DEL k") && changes("SET k 1 PX 1") && changes("SADD k a"));
    assert!(!changes("SADD k a; SREM k b; PERSIST k; SMEMBERS k; INCR k"));
    assert!(changes("SWAPDB 0 1") && changes("SWAPDB 0 1") && changes("PEXPIRE k 15"));
    assert!(changes("DBSIZE"), "the key has expired");
    assert!(!changes("GET k"), "removing it is no further change");
}

#[test]
fn stream_ids_ascend_although_the_clock_goes_back_and_a_tilde_trims_whole_hundreds() {
    let mut client = Client::new(1);
    assert_eq!(client.run("XADD s * f v; XADD s * f v"), "$6 1000-0 $6 1000-1");
    client.now_ms = 900;
    assert_eq!(client.run("XADD s * f v"), "$6 1000-2");
    (3..450).for_each(|_| drop(client.run("XADD s * f v")));
    assert_eq!(
        client.run("XTRIM s MAXLEN ~ 0 LIMIT 150; XTRIM s MINID ~ 1000-299; XTRIM s MAXLEN ~ 10"),
        ":100 :100 :200"
    );
}

#[test]
fn a_tilde_keeps_less_than_4_kib_beyond_the_threshold() {
    for (value_bytes, longest) in [(1, 109), (1_000, 13), (100_000, 10)] {
        let mut client = Client::new(1);
        let add = format!("XADD s MAXLEN ~ 10 * f {}", "v".repeat(value_bytes));
        let mut lengths = Vec::new();
        for _ in 0..250 {
            client.run(&add);
            lengths.push(client.run("XLEN s")[1..].parse::<usize>().unwrap());
        }
        assert_eq!(lengths[10..].iter().min(), Some(&10), "values of {value_bytes} bytes");
        assert_eq!(lengths.iter().max(), Some(&longest), "values of {value_bytes} bytes");
    }
}

#[test]
fn a_tilde_spares_only_entries_that_fit_into_a_node_with_the_next_one() {
    // As a RESP array, an entry with a value of four digits' length has 20 more bytes.
    let trim = |entry_bytes: &[usize], arguments: &str| {
        let mut client = Client::new(1);
        for (at, bytes) in entry_bytes.iter().enumerate() {
            client.run(&format!("XADD s {} f {}", at + 1, "v".repeat(bytes - 20)));
        }
        client.run(&format!("XTRIM s {arguments}"))
    };
    assert_eq!(trim(&[2_048, 2_047], "MAXLEN ~ 1"), ":0");
    assert_eq!(trim(&[2_048, 2_048], "MAXLEN ~ 1"), ":1");
    assert_eq!(trim(&[1_100, 1_100, 1_100, 9_000], "MINID ~ 3"), ":0");
    assert_eq!(trim(&[1_100, 1_100, 1_100, 9_000], "MINID ~ 4"), ":3");
    assert_eq!(trim(&[3_000; 5], "MAXLEN ~ 1 LIMIT 2"), ":2");
}

#[test]
fn a_corrupt_hyperloglog_is_rejected() {
    let mut client = Client::new(1);
    for corruption in ["APPEND k x", "SETRANGE k 16 ~~~~", "SETBIT k 39 0"] {
        client.run(&format!("DEL k; PFADD k a; {corruption}"));
        for command in ["PFCOUNT k", "PFADD k b", "PFMERGE other k"] {
            assert!(client.run(command).starts_with('-'), "{corruption}; {command}");
        }
    }
}

#[test]
fn a_field_exists_up_to_its_deadline_and_the_last_one_takes_the_key_with_it() {
    let mut client = Client::new(1);
    client.run("HSETEX h PX 1400 FIELDS 3 a 1 b 2 c 3; HSETEX h PX 9000 FIELDS 1 d 4; HINCRBY h a 4; RENAME h g");
    assert_eq!(client.run("HTTL g FIELDS 2 a x; HPEXPIRETIME g FIELDS 1 a"), "*2 :2 :-2 *1 :2400");
    client.now_ms = 2_400;
    assert_eq!((client.run("HGET g a").as_str(), client.keyspace.next_expiry()), ("$1 5", Some(2_401)));
    client.now_ms = 2_401;
    assert_eq!(
        client.run("HGETALL g; HSCAN g 0 NOVALUES; HRANDFIELD g -2"),
        "*2 $1 d $1 4 *2 $1 0 *1 $1 d *2 $1 d $1 d"
    );
    assert_eq!(client.run("RPUSH l g; SORT l BY none GET *->a GET *->d; DEL l"), ":1 *2 $-1 $1 4 :1");
    assert!(client.run("RPUSH l w; SET w 2; SETRANGE w 2 0; SORT l BY *; DEL l w").contains("can't be converted"));
    assert_eq!(client.run("HEXISTS g a; HPERSIST g FIELDS 1 a; HLEN g"), ":0 *1 :-2 :3");
    for left in [":2", ":1", ":1"] {
        client.keyspace.expire(2_401, 1);
        assert_eq!(client.run("HLEN g"), left);
    }
    client.keyspace.check_invariants();
    client.keyspace.expire(10_001, 1);
    assert_eq!((client.run("DBSIZE").as_str(), client.keyspace.next_expiry()), (":0", None));
}

#[test]
fn a_lock_is_released_only_by_its_holder() {
    let commands = "SET k me; DELIFEQ k you; DELIFEQ k me; DELIFEQ k me; RPUSH k me; DELIFEQ k me";
    assert!(Client::new(1).run(commands).starts_with("+OK :0 :1 :0 :1 -WRONGTYPE"));
}
