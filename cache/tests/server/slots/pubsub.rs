//! Subscribers across changes of owner.

use triune_cache::testing::server::Settings;
use triune_cache::{Classes, Mode};

use super::simulation::Simulation;
use crate::cluster::Conn;

/// Member 0 is the owner, and each member has a subscriber.
fn start(seed: u64) -> (Simulation, [Conn; 3]) {
    let mut sim = Simulation::start(seed, Settings { classes: Some(Classes::default()), ..Settings::default() });
    let subscribers = [0, 1, 2].map(|member| sim.connect(member, Mode::Standalone));
    for subscriber in subscribers {
        assert_eq!(sim.call(subscriber, "SUBSCRIBE ch"), "*3 $9 subscribe $2 ch :1");
    }
    (sim, subscribers)
}

#[cfg(feature = "lua")]
#[test]
fn planned_changes_of_owner_lose_no_message_of_a_script_and_disconnect_nobody() {
    let script = "EVAL \"local n = redis.call('INCR', KEYS[1]) redis.call('PUBLISH', 'ch', n) return n\" 1 n";
    for seed in crate::seeds(4) {
        let (mut sim, subscribers) = start(seed);
        let publisher = sim.connect(2, Mode::Standalone);
        sim.call(publisher, &format!("SELECT {}", seed % 2 * 8));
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
fn a_new_owner_waits_for_the_subscriptions_of_one_that_only_seemed_to_have_crashed() {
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
fn a_subscriber_at_an_owner_that_was_cut_off_gets_what_it_has_missed_or_is_disconnected() {
    for blocker in ["none", "another owner", "full backlog"] {
        let (mut sim, [subscriber, ..]) = start(1);
        let publisher = sim.connect(1, Mode::Standalone);
        sim.isolated = Some(0);
        sim.elect(0, 1);
        assert_eq!(sim.call(publisher, "PUBLISH ch x"), ":0");
        if blocker == "another owner" {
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
