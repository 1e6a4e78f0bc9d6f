//! Scripts under the memory limit and the pacing of links.

use triune_cache::testing::server::Settings;

use super::Simulation;
use crate::memory::MIB;

#[test]
fn values_are_evicted_for_buffers_between_two_rounds() {
    let policy = "allkeys-lru".parse().unwrap();
    let mut sim = Simulation::with(Settings { maxmemory: 64 * MIB, policy, ..crate::near::settings() });
    let conns = [(); 2].map(|()| sim.connect(0, 0));
    sim.cluster.fill(conns[0], 70);
    sim.cluster.effects.clear();
    conns.iter().for_each(|conn| sim.send(*conn, &["EVAL", "return 1", "0"]));
    let stalled = sim.cluster.stall(0, 10 * MIB);
    assert!(sim.cluster.usage(0).total() > 64 * MIB);
    sim.carry_out(0, &mut |_| ());
    assert_eq!(conns.map(|conn| sim.cluster.output(conn)), [":1", ""]);
    assert!(sim.cluster.usage(0).total() <= 64 * MIB && !sim.cluster.is_aborted(stalled));
}

#[test]
fn scripts_wait_for_room_in_the_link() {
    let mut sim = Simulation::with(Settings { maxmemory: 0, ..crate::near::settings() });
    let [first, second] = [(); 2].map(|()| sim.connect(1, 0));
    let value = vec![b'x'; 5 * MIB as usize];
    sim.cluster.effects.clear();
    for conn in [first, second] {
        sim.cluster.request(conn, &[b"EVAL", b"return ARGV[1]", b"0", &value]);
    }
    assert!(sim.cluster.usage(1).links < 6 * MIB);
    sim.cluster.deliver();
    sim.carry_out(0, &mut |_| ());
    assert!(sim.cluster.effects.is_empty(), "the next round has begun while the link is full");
    assert!([first, second].into_iter().all(|conn| sim.output(conn).len() > value.len()));
}
