//! Makes a leader seem to have crashed while it serves under its lease.
//!
//! The network's own false hints rarely test a lease. They need a partition around the leader, and arrive up to 200 ms
//! after it, when most of a lease has passed. The check of the lease itself runs at every election (see `effects`).

use triune_consensus::MachineInput;
use triune_member::api::Request;
use triune_transport::Nanos;

use super::{Ev, Simulation};
use crate::member::node::GROUP;

impl Simulation {
    /// Clogs all links of the leader of group 0, and gives the other members of `all` a crash hint simultaneously.
    pub(super) fn feign_crash_of_leader(&mut self, all: &[usize]) -> Result<(), String> {
        let Some(leader) = all.iter().copied().find(|n| self.groups_led_by(*n).contains(&GROUP.0)) else {
            return Ok(());
        };
        self.input(leader, MachineInput::Request(Request::Lease(GROUP)))?;
        let lease_age = self.rng.span(Nanos::from_millis(10), Nanos::from_millis(100));
        self.let_pass(lease_age)?;

        let node = &self.nodes[leader];
        let lease = node.leases.get(&GROUP).copied().flatten();
        if lease.is_some_and(|(_, end)| node.local(self.now) < end) {
            self.counters.hit("crash feigned under a lease");
        }
        let peer = node.id;
        let until = self.now.after(CLOGGED_FOR);
        for n in all.iter().copied().filter(|n| *n != leader) {
            self.net.clog(peer, self.nodes[n].id, until);
            self.net.clog(self.nodes[n].id, peer, until);
            // A frame that is still in flight would cancel an earlier hint. Most have arrived by this time.
            let at = self.now.after(self.rng.span(Nanos::from_millis(1), Nanos::from_millis(10)));
            self.events.push(at, Ev::Input { n, life: self.nodes[n].life, input: MachineInput::CrashHint { peer } });
        }
        self.let_pass(CLOGGED_FOR)?;
        self.expect("every member serves after false hints", Nanos::from_secs(30), |w| w.each_answers(all))
    }
}

/// Long enough for the longest lease to end, and for an election after it.
const CLOGGED_FOR: Nanos = Nanos::from_millis(400);
