//! A member whose store file is slower than its log.

use triune_transport::Nanos;

use super::kit::{Cluster, put};
use crate::member::MemberLimits;

#[test]
fn applying_stops_behind_a_slow_flush_and_continues_after_it() {
    let mut c = Cluster::with(1, MemberLimits { flush_bytes: 1024, ..MemberLimits::default() }, 10);
    c.settle();
    c.hold_flushes = true;
    let value = "x".repeat(1 << 20);
    let waiting = (0..80).find_map(|_| {
        let id = c.ask(0, put("k", &value));
        c.run_for(Nanos::from_millis(10));
        (!c.nodes[0].answers.contains_key(&id)).then_some(id)
    });
    assert!(c.nodes[0].answers.len() > 60);
    c.release_flushes();
    assert!(c.answer(0, waiting.expect("80 MiB were applied without a flush")).1.is_ok());
}
