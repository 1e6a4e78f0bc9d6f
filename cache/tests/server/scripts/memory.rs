//! Scripts under the memory limit and the pacing of links.

use triune_cache::testing::server::Settings;

use super::World;
use crate::memory::MIB;

#[test]
fn values_are_evicted_for_buffers_between_two_rounds() {
    let policy = "allkeys-lru".parse().unwrap();
    let mut world = World::with(Settings { maxmemory: 64 * MIB, policy, ..crate::near::settings() });
    let conns = [(); 2].map(|()| world.connect(0, 0));
    world.cluster.fill(conns[0], 70);
    world.cluster.effects.clear();
    conns.iter().for_each(|conn| world.send(*conn, &["EVAL", "return 1", "0"]));
    let stalled = world.cluster.stall(0, 10 * MIB);
    assert!(world.cluster.usage(0).total() > 64 * MIB);
    world.carry_out(0, &mut |_| ());
    assert_eq!(conns.map(|conn| world.cluster.output(conn)), [":1", ""]);
    assert!(world.cluster.usage(0).total() <= 64 * MIB && !world.cluster.is_aborted(stalled));
}

#[test]
fn scripts_wait_for_room_in_the_link() {
    let mut world = World::with(Settings { maxmemory: 0, ..crate::near::settings() });
    let [first, second] = [(); 2].map(|()| world.connect(1, 0));
    let value = vec![b'x'; 5 * MIB as usize];
    world.cluster.effects.clear();
    for conn in [first, second] {
        world.cluster.request(conn, &[b"EVAL", b"return ARGV[1]", b"0", &value]);
    }
    assert!(world.cluster.usage(1).links < 6 * MIB);
    world.cluster.deliver();
    world.carry_out(0, &mut |_| ());
    assert!(world.cluster.effects.is_empty(), "the next round has begun while the link is full");
    assert!([first, second].into_iter().all(|conn| world.output(conn).len() > value.len()));
}
