//! Scripts under the pacing of links.

use triune_cache::testing::server::Input;

use super::Simulation;
use crate::cluster::id;
use crate::memory::MIB;

#[test]
fn scripts_wait_for_room_in_the_link() {
    let mut sim = Simulation::new();
    let [first, second, later] = [(); 3].map(|()| sim.connect(1, 0));
    let value = vec![b'x'; 5 * MIB as usize];
    sim.cluster.effects.clear();
    for conn in [first, second] {
        sim.cluster.request(conn, &[b"EVAL", b"return ARGV[1]", b"0", &value]);
    }
    assert!(sim.cluster.usage(1).links < 6 * MIB);
    sim.cluster.deliver();
    while !sim.cluster.effects.is_empty() {
        sim.carry_out(0, &mut |_| ());
    }

    // The next script reaches the leader before the replies have left.
    let replies = std::mem::take(&mut sim.cluster.frames);
    sim.cluster.send(later, "EVAL 'return 1' 0");
    let (_, _, job) = sim.cluster.frames.pop_front().unwrap();
    sim.cluster.step(0, Input::Frame(id(1), job));
    sim.cluster.frames = replies.into_iter().chain(sim.cluster.frames.drain(..)).collect();
    assert!(sim.cluster.effects.is_empty(), "the next round has begun while the link is full");
    assert!([first, second].into_iter().all(|conn| sim.output(conn).len() > value.len()));
    assert_eq!(sim.output(later), ":1");
}
