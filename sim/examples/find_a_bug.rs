//! A search over seeds finds a bug that needs a duplicated message, and replays it.
//!
//! `cargo run -p triune-sim --features examples --example find_a_bug`
#![allow(clippy::print_stdout, reason = "an example prints its result")]

use triune_sim::{EventQueue, Net, NetConfig, NetEvent, Plan, Ppm, Rng, SeedRun};
use triune_transport::{Channel, Nanos, NodeId};

const CLIENT: NodeId = NodeId(1);
const BANK: NodeId = NodeId(2);

/// The client pays once. The bank has a bug: it does not recognise a request that arrives twice.
fn pay_once(seed: u64) -> Result<SeedRun, String> {
    let config = NetConfig { sessions: false, duplication: Ppm::percent(5), ..NetConfig::default() };
    let mut net = Net::new(config, &Rng::new(seed));
    let mut queue = EventQueue::new();
    let mut out = Vec::new();
    net.start(Nanos::ZERO, CLIENT, &mut out);
    net.start(Nanos::ZERO, BANK, &mut out);
    net.send(Nanos::ZERO, CLIENT, BANK, Channel::Log, "pay", &mut out).map_err(|rejected| format!("{rejected:?}"))?;
    let mut payments = 0;
    loop {
        for delivery in out.drain(..) {
            queue.push(delivery.at, delivery);
        }
        let Some((now, delivery)) = queue.pop() else { return Ok(SeedRun::default()) };
        let Some(arrival) = net.arrive(now, delivery, &mut out) else { continue };
        payments += u32::from(matches!(arrival.event, NetEvent::Frame { .. }));
        if payments > 1 {
            return Err("the client paid twice".into());
        }
    }
}

fn main() {
    let plan = Plan { first_seed: 0, seeds: 1_000, steps_max: 0, replay: "pay_once({seed})".into() };
    let failure = plan.run(pay_once).failure.expect("a seed finds the bug");
    println!("{failure}");
    // The same seed fails in the same way, on any machine.
    assert_eq!(pay_once(failure.seed), Err(failure.message));
}
