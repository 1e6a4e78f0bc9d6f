//! Subscribers across changes of owner.

use triune_cache::testing::server::Settings;
use triune_cache::{Classes, Mode};

use super::simulation::World;
use crate::cluster::Conn;

/// Member 0 is the owner, and each member has a subscriber.
fn start(seed: u64) -> (World, [Conn; 3]) {
    let mut world = World::start(seed, Settings { classes: Some(Classes::default()), ..Settings::default() });
    let subscribers = [0, 1, 2].map(|member| world.connect(member, Mode::Standalone));
    for subscriber in subscribers {
        assert_eq!(world.call(subscriber, "SUBSCRIBE ch"), "*3 $9 subscribe $2 ch :1");
    }
    (world, subscribers)
}

#[cfg(feature = "lua")]
#[test]
fn planned_changes_of_owner_lose_no_message_of_a_script_and_disconnect_nobody() {
    let script = "EVAL \"local n = redis.call('INCR', KEYS[1]) redis.call('PUBLISH', 'ch', n) return n\" 1 n";
    for seed in crate::seeds(4) {
        let (mut world, subscribers) = start(seed);
        let publisher = world.connect(2, Mode::Standalone);
        world.call(publisher, &format!("SELECT {}", seed % 2 * 8));
        world.is_lossy = true;
        let mut count = 0;
        while world.groups[0].epoch < 40 {
            count += 1;
            if world.rng.below(4) == 0 {
                world.hand_over(0);
            }
            assert_eq!(world.call(publisher, script), format!(":{count}"), "seed {seed}");
            for subscriber in subscribers {
                let message = format!("*3 $7 message $2 ch ${} {count}", count.to_string().len());
                assert_eq!(world.reply(subscriber), message, "seed {seed}");
            }
        }
    }
}

#[test]
fn a_new_owner_waits_for_the_subscriptions_of_one_that_only_seemed_to_have_crashed() {
    let (mut world, [subscriber, ..]) = start(1);
    let publisher = world.connect(1, Mode::Standalone);
    world.isolated = Some(0);
    world.elect(0, 1);
    world.send(publisher, "PUBLISH ch x");
    for _ in 0..10 {
        world.step();
    }
    world.isolated = None;
    assert_eq!(world.reply(publisher), ":1");
    assert_eq!(world.reply(subscriber), "*3 $7 message $2 ch $1 x");
}

#[test]
fn a_subscriber_at_an_owner_that_was_cut_off_gets_what_it_has_missed_or_is_disconnected() {
    for obstacle in ["none", "another owner", "full backlog"] {
        let (mut world, [subscriber, ..]) = start(1);
        let publisher = world.connect(1, Mode::Standalone);
        world.isolated = Some(0);
        world.elect(0, 1);
        assert_eq!(world.call(publisher, "PUBLISH ch x"), ":0");
        if obstacle == "another owner" {
            world.elect(0, 2);
        } else if obstacle == "full backlog" {
            let payload = "x".repeat(8 << 20);
            world.call(publisher, &format!("*3\r\n$7\r\nPUBLISH\r\n$1\r\nc\r\n${}\r\n{payload}", payload.len()));
        }
        world.isolated = None;
        let expected = if obstacle == "none" { "*3 $7 message $2 ch $1 x" } else { "CLOSED" };
        assert_eq!(world.reply(subscriber), expected, "{obstacle}");
    }
}
