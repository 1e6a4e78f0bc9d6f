//! Subscribers across changes of leader.

use triune_cache::Mode;
use triune_cache::testing::server::{Input, Settings};
use triune_transport::{GroupId, Nanos};

use super::move_all;
use super::simulation::Simulation;
use crate::cluster::{Conn, id};

/// Member 0 is the leader, and each member has a subscriber.
fn start(seed: u64) -> (Simulation, [Conn; 3]) {
    let mut sim = Simulation::start(seed, Settings::default());
    let subscribers = [0, 1, 2].map(|member| sim.connect(member, Mode::Standalone));
    for subscriber in subscribers {
        assert_eq!(sim.call(subscriber, "SUBSCRIBE ch"), "*3 $9 subscribe $2 ch :1");
    }
    (sim, subscribers)
}

#[cfg(feature = "lua")]
#[test]
fn planned_changes_of_leader_lose_no_message_of_a_script_and_disconnect_nobody() {
    let script = "EVAL \"local n = redis.call('INCR', KEYS[1]) redis.call('PUBLISH', 'ch', n) return n\" 1 n";
    for seed in crate::seeds(4) {
        let (mut sim, subscribers) = start(seed);
        let publisher = sim.connect(2, Mode::Standalone);
        sim.is_lossy = true;
        let mut count = 0;
        while sim.groups[0].epoch < 40 {
            count += 1;
            if sim.rng.below(4) == 0 {
                sim.hand_over(0);
            }
            assert_eq!(sim.call(publisher, script), format!(":{count}"), "seed {seed}");
            for subscriber in subscribers {
                let message = format!("*3 $7 message $2 ch ${} {count}", count.to_string().len());
                assert_eq!(sim.reply(subscriber), message, "seed {seed}");
            }
        }
    }
}

#[test]
fn a_new_leader_waits_for_the_subscriptions_of_one_that_only_seemed_to_have_crashed() {
    let (mut sim, [subscriber, ..]) = start(1);
    let publisher = sim.connect(1, Mode::Standalone);
    sim.isolated = Some(0);
    sim.elect(0, 1);
    sim.send(publisher, "PUBLISH ch x");
    for _ in 0..10 {
        sim.step();
    }
    sim.isolated = None;
    assert_eq!(sim.reply(publisher), ":1");
    assert_eq!(sim.reply(subscriber), "*3 $7 message $2 ch $1 x");
}

#[test]
fn a_subscriber_at_a_leader_that_was_cut_off_gets_what_it_has_missed_or_is_disconnected() {
    for blocker in ["none", "another leader", "full backlog"] {
        let (mut sim, [subscriber, ..]) = start(1);
        let publisher = sim.connect(1, Mode::Standalone);
        sim.isolated = Some(0);
        sim.elect(0, 1);
        assert_eq!(sim.call(publisher, "PUBLISH ch x"), ":0");
        if blocker == "another leader" {
            sim.elect(0, 2);
        } else if blocker == "full backlog" {
            let payload = "x".repeat(8 << 20);
            sim.call(publisher, &format!("*3\r\n$7\r\nPUBLISH\r\n$1\r\nc\r\n${}\r\n{payload}", payload.len()));
        }
        sim.isolated = None;
        let expected = if blocker == "none" { "*3 $7 message $2 ch $1 x" } else { "CLOSED" };
        assert_eq!(sim.reply(subscriber), expected, "{blocker}");
    }
}

#[test]
fn a_publish_that_is_resent_to_the_next_leader_reaches_no_subscriber_twice() {
    let script = "EVAL \"return redis.call('PUBLISH', 'ch', 'x')\" 0";
    for command in ["PUBLISH ch x"].into_iter().chain(cfg!(feature = "lua").then_some(script)) {
        let (mut sim, [first, second, _]) = start(1);
        let publisher = sim.connect(2, Mode::Standalone);
        // The publisher's member gets neither the reply nor the leader's last boundary.
        sim.broken_link = Some((0, 2));
        sim.send(publisher, command);
        assert_eq!([first, second].map(|it| sim.reply(it)), ["*3 $7 message $2 ch $1 x"; 2], "{command}");

        sim.hand_over(0);
        assert!(sim.reply(publisher).starts_with(':'), "{command}");
        assert_eq!([first, second].map(|it| sim.reply(it)), ["CLOSED"; 2], "{command}");
    }
}

#[test]
fn a_reply_that_a_dead_member_has_not_acknowledged_disconnects_nobody_else() {
    let (mut sim, [first, second, _]) = start(1);
    let doomed = sim.connect(2, Mode::Standalone);
    sim.broken_link = Some((0, 2));
    sim.send(doomed, "PUBLISH ch x");
    assert_eq!([first, second].map(|it| sim.reply(it)), ["*3 $7 message $2 ch $1 x"; 2]);
    sim.isolated = Some(2);

    sim.hand_over(0);
    sim.until(|sim| sim.groups[0].leader == Some(1));
    let publisher = sim.connect(1, Mode::Standalone);
    assert_eq!(sim.call(publisher, "PUBLISH ch y"), ":2");
    assert_eq!([first, second].map(|it| sim.reply(it)), ["*3 $7 message $2 ch $1 y"; 2]);
}

#[test]
fn a_handover_skips_a_dead_candidate_and_serves_meanwhile() {
    let (mut sim, [first, _, last]) = start(1);
    let publisher = sim.connect(2, Mode::Standalone);
    sim.isolated = Some(1);
    sim.hand_over(0);
    for payload in ["x", "y"] {
        sim.call(publisher, &format!("PUBLISH ch {payload}"));
        assert_eq!(sim.groups[0].leader, Some(if payload == "x" { 0 } else { 2 }));
        let message = format!("*3 $7 message $2 ch $1 {payload}");
        assert_eq!([first, last].map(|it| sim.reply(it)), [message.as_str(); 2]);
        sim.until(|sim| sim.groups[0].leader == Some(2));
    }
}

/// Lets the members drop their links to the groups without slots.
fn retire_groups(sim: &mut Simulation) {
    let since = sim.now;
    sim.until(|sim| sim.now.since(since) > Nanos::from_secs(4));
}

#[test]
fn spreading_and_gathering_the_slots_disconnects_nobody() {
    for seed in crate::seeds(4) {
        let (mut sim, subscribers) = start(seed);
        for group in [1, 0, 1, 2, 0] {
            move_all(&mut sim, group);
            retire_groups(&mut sim);
            assert_eq!(subscribers.map(|subscriber| sim.output(subscriber)), [""; 3], "seed {seed}");
        }
    }
}

#[test]
fn a_member_that_finds_a_new_leader_late_gets_the_backlog_of_a_group_that_has_slots_again() {
    let (mut sim, subscribers) = start(1);
    move_all(&mut sim, 1);
    move_all(&mut sim, 0);
    retire_groups(&mut sim);

    sim.elect(1, 1);
    sim.broken_link = Some((1, 2));
    sim.assign(0..=16383, 1);
    sim.until(|sim| sim.is_settled());
    sim.broken_link = None;

    let publisher = sim.connect(2, Mode::Standalone);
    sim.call(publisher, "PUBLISH ch x");
    assert_eq!(subscribers.map(|it| sim.reply(it)), ["*3 $7 message $2 ch $1 x"; 3]);
}

#[test]
fn a_subscriber_is_disconnected_if_a_group_gets_slots_before_its_member_has_found_the_leader() {
    let (mut sim, [first, _, last]) = start(1);
    // Only a group's first leader has a backlog of all publications, so the group gets its slots for the second time.
    move_all(&mut sim, 1);
    move_all(&mut sim, 0);
    retire_groups(&mut sim);

    let epoch = sim.groups[1].epoch;
    sim.input(2, Input::Gossip(GroupId(1), None, epoch));
    move_all(&mut sim, 1);
    sim.input(2, Input::Gossip(GroupId(1), Some(id(1)), epoch));
    assert_eq!(sim.reply(last), "CLOSED");
    assert_eq!(sim.output(first), "");
}

#[test]
fn a_subscriber_is_disconnected_if_its_member_misses_the_last_publications_of_a_group() {
    let (mut sim, [first, _, last]) = start(1);
    move_all(&mut sim, 1);
    retire_groups(&mut sim);

    // Member 2 gets no frames of the group's leader, but follows the logs.
    sim.broken_link = Some((1, 2));
    sim.assign(0..=16383, 0);
    let mut settled_at = None;
    sim.until(|sim| sim.is_settled() && sim.now.since(*settled_at.get_or_insert(sim.now)) > Nanos::from_millis(500));
    sim.broken_link = None;
    sim.elect(1, 0);
    assert_eq!(sim.reply(last), "CLOSED");
    assert_eq!(sim.output(first), "");
}
