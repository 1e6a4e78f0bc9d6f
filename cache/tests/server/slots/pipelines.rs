//! Pipelines whose keys alternate between groups. Member 0 leads all three.

use std::fmt::Write as _;

use triune_cache::Mode;
use triune_cache::testing::server::Settings;

use super::simulation::Simulation;
use crate::cluster::Conn;

const KEYS: [&str; 3] = ["a", "b", "c"];

fn start(seed: u64, mode: Mode) -> (Simulation, Conn) {
    let mut sim = Simulation::new(seed, Settings { cluster_database: 8, ..Settings::default() });
    for group in [1, 2] {
        sim.elect(group, 0);
    }
    let conn = sim.connect(0, Mode::Standalone);
    assert_eq!(sim.call(conn, "SELECT 8;SET a 0;SET b 0;SET c 0"), "+OK");
    let conn = if mode == Mode::Cluster { sim.connect(0, mode) } else { conn };
    (sim, conn)
}

/// Sends the commands at once. Returns the replies, and the number of log entries that they have taken.
fn run(sim: &mut Simulation, conn: Conn, commands: &[String]) -> (String, usize) {
    let before = sim.write_count();
    sim.send(conn, &format!("{}\r\nPING", commands.join("\r\n")));
    let mut replies = String::new();
    while !replies.ends_with("+PONG ") {
        write!(replies, "{} ", sim.reply(conn)).unwrap();
    }
    (replies.trim_end_matches(" +PONG ").into(), sim.write_count() - before)
}

/// Increments each key `rounds` times, by an amount of its own. Returns the commands and their replies.
fn increments(rounds: usize) -> (Vec<String>, String) {
    let steps = || (1..=rounds).flat_map(|round| KEYS.into_iter().zip([1, 100, 10_000]).map(move |it| (round, it)));
    let commands = steps().map(|(_, (key, amount))| format!("INCRBY {key} {amount}")).collect();
    let replies = Vec::from_iter(steps().map(|(round, (_, amount))| format!(":{}", round * amount)));
    (commands, replies.join(" "))
}

#[test]
fn a_cluster_clients_pipeline_takes_one_entry_in_each_group() {
    let (mut sim, conn) = start(1, Mode::Cluster);
    let (commands, replies) = increments(20);
    assert_eq!(run(&mut sim, conn, &commands), (replies, 3));
}

#[test]
fn a_plain_clients_pipeline_takes_one_entry_in_each_group_also_at_a_member_that_leads_none() {
    let (mut sim, at_leader) = start(1, Mode::Standalone);
    let elsewhere = sim.connect(1, Mode::Standalone);
    sim.call(elsewhere, "SELECT 8");
    let commands = Vec::from_iter((0..100).map(|key| format!("SET key{key} x")));
    for conn in [at_leader, elsewhere] {
        assert_eq!(run(&mut sim, conn, &commands), (["+OK"; 100].join(" "), 3));
    }
    let (commands, replies) = increments(20);
    assert_eq!(run(&mut sim, elsewhere, &commands), (replies, 3));
}

#[test]
fn no_command_passes_a_select_and_the_other_databases_keep_their_order() {
    let (mut sim, conn) = start(1, Mode::Standalone);
    let commands = "INCR a;SELECT 1;SET b 7;RENAME b a;INCR a;INCR b;SELECT 8;INCR a".split(';').map(String::from);
    // The commands of database 1 are one entry, between two of the group of `a`.
    assert_eq!(run(&mut sim, conn, &Vec::from_iter(commands)), (":1 +OK +OK +OK :8 :1 +OK :2".into(), 3));
}

#[test]
fn a_tracking_clients_pipeline_runs_in_order() {
    let (mut sim, conn) = start(1, Mode::Cluster);
    assert_eq!(sim.call(conn, "HELLO 3;CLIENT TRACKING ON"), "+OK");
    let (commands, replies) = increments(4);
    assert_eq!(run(&mut sim, conn, &commands), (replies, 12));
}

#[test]
fn no_command_passes_one_without_a_key_or_a_transaction() {
    let (mut sim, conn) = start(1, Mode::Cluster);
    let commands = "SET {a}1 x;SET {b}1 x;DBSIZE;SET {a}2 x;MULTI;INCR a;EXEC;INCR b;INCR a".split(';');
    let (replies, _) = run(&mut sim, conn, &Vec::from_iter(commands.map(String::from)));
    assert_eq!(replies, "+OK +OK :5 +OK +OK +QUEUED *1 :1 :1 :2");
}

#[test]
fn errors_and_large_values_keep_their_places() {
    let (mut sim, conn) = start(1, Mode::Cluster);
    let length = 100_000;
    sim.call(conn, &format!("SETRANGE {{a}}large {} x", length - 1));
    let large = format!("${length} {}x", "\0".repeat(length - 1));
    let commands = "GET a;GET b;GET {a}large;LLEN a;GET c;GET {a}large;GET a".split(';');
    let (replies, _) = run(&mut sim, conn, &Vec::from_iter(commands.map(String::from)));
    let error = "-WRONGTYPE Operation against a key holding the wrong kind of value";
    assert!(replies == format!("$1 0 $1 0 {large} {error} $1 0 {large} $1 0"), "{}", replies.replace('\0', ""));
}

/// Each reply is `MOVED`, after which the command has not run, or counts the earlier increments of its key.
#[test]
fn each_command_runs_once_and_in_the_order_of_its_key_while_slots_and_leaders_move() {
    for seed in crate::seeds(4) {
        let (mut sim, conn) = start(seed, if seed % 2 == 0 { Mode::Cluster } else { Mode::Standalone });
        sim.is_lossy = true;
        let mut counts = [0; 12];
        for _ in 0..12 {
            let (group, first) = (sim.rng.index(3).unwrap(), sim.rng.below(8000) as u16);
            match sim.rng.below(4) {
                0 => sim.hand_over(group),
                1 => sim.renew_term(group),
                _ => sim.assign(first..=first + 8383, group as u32),
            }
            for _ in 0..8 {
                let keys = Vec::from_iter((0..sim.rng.range(1, 300)).map(|_| sim.rng.index(counts.len()).unwrap()));
                let (replies, _) = run(&mut sim, conn, &Vec::from_iter(keys.iter().map(|key| format!("INCR {key}"))));
                let replies = Vec::from_iter(replies.split(' ').filter(|word| word.starts_with([':', '-'])));
                assert_eq!(replies.len(), keys.len(), "seed {seed}");
                for (key, reply) in keys.into_iter().zip(replies).filter(|(_, reply)| *reply != "-MOVED") {
                    counts[key] += 1;
                    assert_eq!(reply, format!(":{}", counts[key]), "seed {seed}");
                }
            }
        }
    }
}
