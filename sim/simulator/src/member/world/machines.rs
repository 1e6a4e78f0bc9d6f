//! Gives a member its inputs, runs its machines in random order, and compares its state with the others' after each turn.

use triune_consensus::{Machine, MachineInput};
use triune_member::api::{FIRST_GROUP, Request};
use triune_member::testing::Part;
use triune_transport::{Nanos, NodeId};

use super::{Ev, Simulation};

impl Simulation {
    pub(super) fn input(&mut self, n: usize, input: MachineInput<Request>) -> Result<(), String> {
        let node = &mut self.nodes[n];
        if node.paused {
            node.held.push(input);
            return Ok(());
        }
        if self.divert(n, &input) {
            return Ok(());
        }
        let node = &mut self.nodes[n];
        let Some(member) = node.member.as_mut() else { return Ok(()) };
        self.steps += 1;
        node.inputs.1 += 1;
        self.trace.event(self.now, node.id, "input", &format_args_hash(&input));
        let mut out = Vec::new();
        member.push(node.clock.now_at(self.now), input, &mut out);
        self.execute(n, out)?;
        self.poke(n)
    }

    pub(super) fn on_timer(&mut self, n: usize) -> Result<(), String> {
        let now = self.now;
        let node = &self.nodes[n];
        let due = node.member.as_ref().and_then(Machine::next_deadline).is_some_and(|at| at <= node.local(now));
        if due && !node.paused {
            return self.input(n, MachineInput::Timeout);
        }
        self.plan_timer(n);
        Ok(())
    }

    /// Runs the member's machines for a while, in random order.
    pub(super) fn poke(&mut self, n: usize) -> Result<(), String> {
        let to_the_end = self.rng.below(3) > 0;
        let rounds = if to_the_end { u64::MAX } else { self.rng.range(1, 12) };
        let mut left = rounds;
        let mut dry = 0;
        // Idling is expensive, so it is repeated only after a machine has run. What is left waits for the next event.
        let (mut idled, mut has_run) = (0, true);
        let now = self.nodes[n].local(self.now);
        while left > 0 && dry < 6 {
            left -= 1;
            let part = *self.rng.pick(&Part::ALL).expect("three");
            let idle = has_run && dry < 2 && self.rng.below(8) == 0;
            if self.nodes[n].paused {
                break;
            }
            let Some(member) = self.nodes[n].member.as_mut() else { return Ok(()) };
            let mut out = Vec::new();
            if idle {
                member.idle_part(part, now, &mut out);
            } else if member.run_part(part, now, &mut out) {
                (dry, has_run) = (0, true);
            } else {
                dry += 1;
            }
            if to_the_end && dry == 6 && has_run && idled < 2 {
                for part in Part::ALL {
                    member.idle_part(part, now, &mut out);
                }
                idled += 1;
                (dry, has_run) = (0, false);
            }
            // Most rounds have no effect, and this is the hottest loop of a search.
            if !out.is_empty() {
                self.execute(n, out)?;
            }
        }
        self.check(n)?;
        if !to_the_end && !self.nodes[n].turn_planned {
            self.nodes[n].turn_planned = true;
            let at = self.now.after(Nanos::from_micros(self.rng.range(1, 800)));
            self.events.push(at, Ev::Turn { n, life: self.nodes[n].life });
        }
        self.plan_timer(n);
        Ok(())
    }

    fn check(&mut self, n: usize) -> Result<(), String> {
        let node = &mut self.nodes[n];
        let Some(member) = node.member.as_ref() else { return Ok(()) };
        if let Some(recorder) = &mut self.recorder {
            recorder.applied(self.now, n, member);
        }
        // It visits everything. What is broken stays broken until a crash, and those are rare once the faults have ended.
        if self.steps.is_multiple_of(if self.quiet { 64 } else { 16 }) {
            member.check_invariants();
        }
        let may_differ = |group| self.divergence.as_ref().is_some_and(|divergence| divergence.affects(n, group));
        for (group, position, digest) in member.groups().filter(|it| !member.is_mid_entry() && !may_differ(it.0)) {
            if *self.other_digests.entry((group, position)).or_insert(digest) != digest {
                return Err(format!("{} differs in group {group} at {position:?}", node.name));
            }
        }
        self.moves.observe(member);
        if let Some(archiver) = &mut self.archiver {
            archiver.observe_applied(self.now, node);
        }
        let (was, now) = (node.quiescent_groups, member.quiescent_groups());
        node.quiescent_groups = now;
        if was != now {
            self.counters.hit(if was < now { "group quiesced" } else { "group woken" });
        }
        if member.is_mid_entry() {
            self.counters.hit("entry half applied");
            return Ok(());
        }
        let position = member.position();
        if position == node.last_position {
            return Ok(());
        }
        node.last_position = position;
        let config = member.configuration();
        let votes =
            |node: &NodeId| !config.is_voter(*node) || member.members().any(|r| r.peers().any(|(d, _)| d == *node));
        if member.members().count() > 0 && !config.members().iter().all(votes) {
            let table: Vec<_> = member.members().collect();
            return Err(format!("{}: a voter of {config:?} is out of the table at {position:?}: {table:?}", node.name));
        }
        let voting = member.members().filter(|r| !r.learner).count();
        if voting > std::mem::replace(&mut node.voting, voting) && node.voting_known {
            self.counters.hit("learner promoted");
        }
        node.voting_known = member.members().count() > 0;
        if may_differ(FIRST_GROUP) {
            return Ok(());
        }
        let digest = *self.digests.entry(position).or_insert_with(|| member.digest());
        if digest != member.digest() {
            return Err(format!("{} differs at {position:?}", node.name));
        }
        self.trace.absorb(u128::from(digest));
        Ok(())
    }

    pub(super) fn plan_timer(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let Some(deadline) = node.member.as_ref().and_then(Machine::next_deadline) else { return };
        let at = node.clock.true_time_of(deadline).max(self.now.after(Nanos::from_micros(1)));
        if node.timer_at.is_none_or(|planned| at < planned) && !node.paused {
            node.timer_at = Some(at);
            self.events.push(at, Ev::Timer { n, life: node.life });
        }
    }
}

/// Traces only an input's kind and size.
fn format_args_hash(input: &MachineInput<Request>) -> (u8, usize) {
    match input {
        MachineInput::Frame { frame, .. } => (1, frame.len()),
        MachineInput::Link { up, .. } => (2, usize::from(*up)),
        MachineInput::Timeout => (3, 0),
        MachineInput::Persisted { seq, .. } => (4, usize::try_from(seq.0).unwrap_or(0)),
        MachineInput::Fetched { .. } => (5, 0),
        MachineInput::Request(_) => (6, 0),
        _ => (7, 0),
    }
}
