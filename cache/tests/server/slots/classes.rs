//! Which databases are durable: the default, changes, and the loss of the others.

use triune_cache::testing::server::{Input, Settings};
use triune_cache::{Classes, Mode};

use super::simulation::Simulation;
use crate::cluster::id;

fn classes(text: &str) -> Option<Classes> {
    Some(text.parse().unwrap())
}

/// Sends commands through a new connection to member 1.
fn call(sim: &mut Simulation, commands: &str) -> String {
    let conn = sim.connect(1, Mode::Standalone);
    sim.call(conn, commands)
}

fn memory_databases(sim: &mut Simulation) -> String {
    call(sim, "DBSIZE;CONFIG GET cache-memory-databases").rsplit(' ').next().unwrap().into()
}

/// Restarts all members with other settings, and with the values that they have saved.
fn restart_with(sim: &mut Simulation, text: &str) {
    sim.settings.classes = classes(text);
    let files = [0, 1, 2].map(|member| sim.save(member));
    files.iter().enumerate().for_each(|(member, file)| sim.restart(member, file));
    sim.until(|sim| sim.groups[0].leader.is_some_and(|leader| sim.owns(leader)));
}

#[test]
fn by_default_every_database_survives_a_crash_and_all_keys_are_in_one_group() {
    let mut sim = Simulation::start(1, Settings::default());
    for db in 0..16 {
        assert_eq!(call(&mut sim, &format!("SELECT {db};MSET a 1 b 2 c {db};SET lock x NX")), "+OK");
    }
    sim.restart(0, &[]);
    for db in 0..16 {
        assert_eq!(call(&mut sim, &format!("SELECT {db};INCRBY c 0")), format!(":{db}"));
        assert_eq!(call(&mut sim, &format!("SELECT {db};SET lock y NX")), "$-1");
    }
    assert_eq!(sim.layout().map.groups().len(), 1);
    assert!(sim.warnings.is_empty(), "{:?}", sim.warnings);
    assert!(call(&mut sim, "FILL.GET k 1 0").starts_with("*2 $-1 $16 "));
    assert_eq!(call(&mut sim, "MULTI;FLUSHALL;PUBLISH a b;SET k 1;EXEC"), "*3 +OK :0 +OK");
    assert_eq!(call(&mut sim, "SELECT 15;DBSIZE"), ":0");
    sim.compare_replicas();
}

#[test]
fn durable_databases_0_and_1_show_no_receipts_and_move_with_their_slots() {
    let mut sim = Simulation::start(1, Settings::default());
    let script = "EVAL \"redis.call('select', 1) return redis.call('incr', KEYS[1])\" 1 a";
    assert_eq!(call(&mut sim, &format!("SET a 7;{script}")), ":1");
    sim.assign(0..=16383, 2);
    sim.until(|sim| sim.is_settled());
    sim.restart(2, &[]);
    assert_eq!(call(&mut sim, script), ":2");
    assert_eq!([call(&mut sim, "GET a"), call(&mut sim, "SELECT 1;KEYS *")], ["$1 7", "*1 $1 a"]);
    sim.compare_replicas();
}

#[test]
fn only_empty_databases_change_their_class() {
    for seed in 0..10 {
        let mut sim = Simulation::start(seed, Settings { classes: classes("0-1"), ..Settings::default() });
        assert_eq!(call(&mut sim, "SET k 0;SELECT 2;SET k 2"), "+OK");
        restart_with(&mut sim, "2-3");
        assert_eq!(memory_databases(&mut sim), "0,3");
        assert_eq!([call(&mut sim, "GET k"), call(&mut sim, "SELECT 2;GET k")], ["$1 0", "$1 2"]);
        assert!(sim.warnings[0].contains("is 2-3, but the cluster's memory databases are 0,3"));

        call(&mut sim, "SELECT 1;SET k 1;SELECT 3;SET k 3");
        sim.settings.classes = None;
        (0..3).for_each(|member| sim.restart(member, &[]));
        sim.until(|sim| sim.groups[0].leader.is_some_and(|leader| sim.owns(leader)));
        assert_eq!(memory_databases(&mut sim), "0,3");
        assert_eq!([call(&mut sim, "SELECT 1;GET k"), call(&mut sim, "SELECT 3;GET k")], ["$1 1", "$-1"]);
    }
}

/// Member 1 keeps its connections, and learns of the change at a random time.
#[test]
fn commands_in_flight_follow_a_change_of_class() {
    for (seed, (before, after)) in (0..40).zip([("0", "none"), ("none", "0")].into_iter().cycle()) {
        let mut sim = Simulation::start(seed, Settings { classes: classes(before), ..Settings::default() });
        let [blocked, watching, writer] = [(); 3].map(|()| sim.connect(1, Mode::Standalone));
        sim.call(watching, "WATCH w");
        sim.send(blocked, "BLPOP q 0");
        sim.settings.classes = classes(after);
        [0, 2].into_iter().for_each(|member| sim.restart(member, &[]));
        sim.elect(0, 2);
        (0..seed / 2).for_each(|_| sim.step());
        assert_eq!(sim.call(writer, "INCR n;RPUSH q a"), ":1", "seed {seed}");
        assert_eq!(sim.reply(blocked), "*2 $1 q $1 a", "seed {seed}");
        assert_eq!(sim.call(writer, "INCR n"), ":2", "seed {seed}");
        // A durable write that comes first keeps the database durable.
        if memory_databases(&mut sim) == after {
            assert_eq!(sim.call(watching, "MULTI;SET w 1;EXEC"), "*-1", "seed {seed}");
        } else {
            assert_eq!(before, "none", "seed {seed}");
        }
    }
}

#[test]
fn classes_stay_while_the_slots_are_spread() {
    let mut sim = Simulation::new(1, Settings::default());
    restart_with(&mut sim, "none");
    assert_eq!(memory_databases(&mut sim), "0-7");
    assert!(sim.warnings.iter().any(|text| text.contains("triune slots gather")), "{:?}", sim.warnings);
}

#[test]
fn a_cluster_can_have_only_memory_databases() {
    let mut sim = Simulation::start(1, Settings { classes: classes("0-15"), ..Settings::default() });
    assert_eq!(call(&mut sim, "SELECT 15;SET k 1;MOVE k 0;FLUSHALL;SELECT 0;DBSIZE"), ":0");
}

#[test]
fn a_crash_of_the_owner_is_reported_as_a_loss_and_a_planned_change_is_not() {
    let mut sim = Simulation::start(1, Settings { classes: classes("8-15"), ..Settings::default() });
    sim.until(|sim| sim.owns(0));
    restart_with(&mut sim, "8-15");
    let first = sim.groups[0].leader.unwrap();
    sim.hand_over(0);
    sim.until(|sim| sim.groups[0].leader.is_some_and(|leader| leader != first && sim.owns(leader)));
    assert_eq!((sim.memory_losses(), sim.warnings.len()), (0, 0));
    (0..3).for_each(|member| sim.restart(member, &[]));
    sim.until(|sim| sim.memory_losses() == 1);
    assert!(matches!(&sim.warnings[..], [text] if text.contains("databases 8-15 in group 0 are lost")));
}

#[test]
fn a_new_owner_waits_for_the_values_of_one_that_only_seemed_to_have_crashed() {
    let mut sim = Simulation::start(1, Settings { classes: classes("8-15"), ..Settings::default() });
    assert_eq!(call(&mut sim, "SELECT 8;SET k v"), "+OK");
    // The new owner gets all else that it needs before its wait can end.
    sim.is_frozen = true;
    sim.isolated = Some(0);
    (1..3).for_each(|member| sim.input(member, Input::PeerDown(id(0))));
    sim.elect(0, 1);
    (0..50).for_each(|_| sim.step());

    sim.isolated = None;
    sim.is_frozen = false;
    assert_eq!(call(&mut sim, "SELECT 8;GET k"), "$1 v");
    assert_eq!(sim.memory_losses(), 0);
}

#[test]
fn a_group_that_has_given_its_slots_away_loses_nothing() {
    let mut sim = Simulation::new(1, Settings::default());
    sim.assign(0..=16383, 0);
    sim.until(|sim| sim.is_settled());
    sim.restart(1, &[]);
    sim.until(|sim| sim.groups[1].leader.is_some());
    (0..200).for_each(|_| sim.step());
    assert!(sim.warnings.is_empty(), "{:?}", sim.warnings);
}
