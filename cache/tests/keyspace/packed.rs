//! Small hashes, sets and sorted sets: they take little memory, and their form does not depend on their history.

use std::collections::{BTreeMap, BTreeSet};

use triune_sim::Rng;

use crate::costs::live_bytes;
use crate::durable::Replica;
use crate::{Client, seeds};

#[test]
fn a_key_with_five_short_items_takes_little_memory_and_reports_it() {
    const KEYS: usize = 20_000;
    let cases = [
        ("HSET", "name ada city turin plan free lang it seen today", 154),
        ("SADD", "red green blue cyan black", 122),
        ("ZADD", "1 red 2 green 3 blue 4 cyan 5 black", 122),
        ("RPUSH", "red green blue cyan black", 122),
    ];
    for (command, items, bytes_max) in cases {
        let mut client = Client::new(1);
        let before = live_bytes();
        for n in 0..KEYS {
            assert_eq!(client.run(&format!("{command} user:{n:06} {items}")), ":5");
        }
        let allocated = live_bytes().wrapping_sub(before) / KEYS;
        let reported = client.keyspace.stats().used_bytes as usize / KEYS;
        println!("{command}: {allocated} bytes allocated, {reported} reported");
        assert!(allocated <= bytes_max, "{command}: {allocated} bytes");
        // The report also covers the holes between the allocations.
        assert!(
            (allocated..=allocated + 10).contains(&reported),
            "{command}: {reported} reported, {allocated} allocated"
        );
    }
}

#[test]
fn a_collection_is_packed_again_as_soon_as_it_fits() {
    let long = "x".repeat(4096);
    let cases = [
        ("SADD k #", 64, "SADD k more".to_owned(), "SREM k more".to_owned()),
        ("SADD k #", 5, format!("SADD k {long}"), format!("SREM k {long}")),
        ("ZADD k 1 #", 64, "ZADD k 0 more".to_owned(), "ZPOPMIN k".to_owned()),
        ("ZADD k 1 #", 5, format!("ZADD k 0 {long}"), "ZPOPMIN k".to_owned()),
        ("HSET k # v", 64, "HSET k more v".to_owned(), "HDEL k more".to_owned()),
        ("HSET k # v", 5, format!("HSET k 0 {long}"), "HSET k 0 v".to_owned()),
        ("HSET k # v", 5, "HEXPIRE k 9 FIELDS 1 0".to_owned(), "HPERSIST k FIELDS 1 0".to_owned()),
    ];
    for (add, len, grow, shrink) in cases {
        let mut client = Client::new(1);
        let mut bytes_after = |command: &str| {
            client.run(command);
            client.keyspace.stats().used_bytes
        };
        let packed = bytes_after(&Vec::from_iter((0..len).map(|n| add.replace('#', &n.to_string()))).join("; "));
        assert!(packed <= 120 + 7 * len, "{add}: {packed} bytes");
        assert!(bytes_after(&grow) > packed + 40 * len, "{grow}");
        assert_eq!(bytes_after(&shrink), packed, "{shrink}");
    }
}

#[test]
fn collections_that_grow_and_shrink_equal_a_model_and_a_replica_that_loads_their_rows() {
    for seed in seeds(2) {
        let mut rng = Rng::new(seed);
        let mut model = Model::default();
        let mut steady = Replica::default();
        let mut reloaded = Replica::default();
        let mut was_large = false;
        let mut crossings = 0;
        for step in 0..1200 {
            // The length swings around the limit of 64 elements.
            let is_growing = step / 150 % 2 == 0;
            let adds = (rng.below(8) > 0) == is_growing;
            let commands = if adds { model.add(&mut rng) } else { model.remove(&mut rng) };
            assert_eq!(steady.run(&commands), reloaded.run(&commands), "seed {seed}, step {step}");
            assert_eq!(steady.run("HGETALL h;ZRANGE z 0 -1 WITHSCORES"), model.listing(), "seed {seed}, step {step}");
            let members = steady.run("SMEMBERS s");
            let members = BTreeSet::from_iter(members.split(' ').skip(2).step_by(2));
            assert!(members.into_iter().eq(model.scores.keys()), "seed {seed}, step {step}");

            let is_large = model.fields.len() > 64;
            if is_large != was_large || step % 16 == 0 {
                reloaded.restart();
                assert_eq!(steady.run(OBSERVATIONS), reloaded.run(OBSERVATIONS), "seed {seed}, step {step}");
                steady.state.keyspace().check_invariants();
            }
            crossings += usize::from(is_large != was_large);
            was_large = is_large;
        }
        assert!(crossings >= 4, "seed {seed}: {crossings} crossings");
    }
}

#[test]
fn a_packed_sorted_set_keeps_every_score_exactly() {
    let mut client = Client::new(1);
    let scores = "-inf -1 0 5e-324 0.1 127 128 9007199254740993 18446744073709549568 18446744073709551616 1e300 inf";
    for (n, score) in scores.split(' ').enumerate() {
        client.run(&format!("ZADD z {score} {n}"));
        assert_eq!(client.run(&format!("ZCOUNT z {score} {score}; ZRANK z {n}")), format!(":1 :{n}"), "{score}");
    }
}

#[test]
fn a_collection_keeps_its_key_deadline_and_rows_at_any_length_of_the_key() {
    let mut replica = Replica::default();
    for len in [1, 15, 16, 300] {
        let key = "k".repeat(len);
        replica.run(&format!("SADD s a;RENAME s {key};EXPIRE {key} 9;SADD {key} b"));
        replica.restart();
        assert_eq!(replica.run(&format!("TTL {key};PERSIST {key};SADD {key} c")), ":9 :1 :1");
        replica.restart();
        assert_eq!(replica.run(&format!("TTL {key};SCARD {key}")), ":-1 :3");
    }
}

/// The hash `h`, the set `s` and the sorted set `z`, which have the same names.
#[derive(Default)]
struct Model {
    /// In the order of insertion.
    fields: Vec<(String, String)>,
    scores: BTreeMap<String, f64>,
}

impl Model {
    /// Adds or changes an element, and returns the commands that do the same.
    fn add(&mut self, rng: &mut Rng) -> String {
        let name = format!("n{}", rng.below(200));
        // A few long values take the hash over the limit on bytes.
        let value = "v".repeat(if rng.below(20) == 0 { 1500 } else { 1 + rng.below(9) as usize });
        let score = rng.below(40) as f64 / 2.0 - 5.0;
        let mut commands = format!("HSET h {name} {value};SADD s {name};ZADD z {score} {name}");
        if rng.below(100) == 0 {
            commands += &format!(";HEXPIRE h 99 FIELDS 1 {name}");
        }
        match self.fields.iter_mut().find(|(other, _)| *other == name) {
            Some((_, old)) => *old = value,
            None => self.fields.push((name.clone(), value)),
        }
        self.scores.insert(name, score);
        commands
    }

    /// Removes an element if there is one, and returns the commands that do the same.
    fn remove(&mut self, rng: &mut Rng) -> String {
        let name = rng.index(self.fields.len()).map_or("none".to_owned(), |at| self.fields.remove(at).0);
        self.scores.remove(&name);
        format!("HDEL h {name};SREM s {name};ZREM z {name}")
    }

    /// The replies to `HGETALL` and to `ZRANGE` with scores.
    fn listing(&self) -> String {
        let mut ranked = Vec::from_iter(&self.scores);
        ranked.sort_by(|a, b| a.1.total_cmp(b.1));
        let ranked = Vec::from_iter(ranked.into_iter().map(|(name, score)| (name.clone(), score.to_string())));
        let array = |pairs: &[(String, String)]| {
            let items = pairs.iter().map(|(a, b)| format!(" ${} {a} ${} {b}", a.len(), b.len()));
            format!("*{}{}", 2 * pairs.len(), String::from_iter(items))
        };
        format!("{} {}", array(&self.fields), array(&ranked))
    }
}

/// Reads whose replies could reveal the form of a collection.
const OBSERVATIONS: &str = "MEMORY USAGE h;MEMORY USAGE s;MEMORY USAGE z;OBJECT ENCODING h;OBJECT ENCODING s;\
    OBJECT ENCODING z;HRANDFIELD h 3;HRANDFIELD h -3;SRANDMEMBER s 3;SRANDMEMBER s -3;ZRANDMEMBER z 3;ZRANDMEMBER z -3;\
    HSCAN h 0;SSCAN s 0;SSCAN s 2000000000;ZSCAN z 0;SMEMBERS s;DUMP h;DUMP s;DUMP z;ZLEXCOUNT z [n1 [n5";
