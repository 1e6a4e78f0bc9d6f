//! Executes the commands of a script on a [`Cluster`]. The player is the cluster's clock and network.
//!
//! 1. Messages move in rounds of one millisecond. In a round, the messages in transit arrive in the order in which they
//!    were sent, and then each node syncs its disk. The times of a timeline therefore count message delays.
//! 2. A message is lost if, when it arrives, its receiver is down or on another side of a partition than its sender.
//! 3. Timers expire only during `timeout`, `wait` and `skip`, so nothing happens that the script does not ask for.

use std::any::Any;
use std::collections::BTreeSet;
use std::panic::{self, AssertUnwindSafe};

use triune_transport::{Nanos, NodeId};

use super::Error;
use super::cluster::{Cluster, Output, Turn};
use super::script::{Command, Link, Request, Script};
use crate::labels::Label;
use crate::timeline::{Event, MessageId, Timeline};

const MESSAGE_DELAY: Nanos = Nanos::from_millis(1);
/// The most rounds and timeouts in one run. It ends a script whose nodes never stop sending.
const STEPS_MAX: u32 = 200_000;
/// How many timers of a node `timeout` lets expire, if they cause only heartbeats. An election timeout has fewer.
const TIMERS_MAX: u32 = 30;

/// Runs `script` until its end, or until an invariant is broken.
pub(super) fn play<C: Cluster>(script: &Script, cluster: C) -> Result<Timeline, Error> {
    let mut player = Player::new(script, cluster);
    for (line, command) in &script.commands {
        match panic::catch_unwind(AssertUnwindSafe(|| player.execute(command))) {
            Ok(Ok(())) => {}
            Ok(Err(Stop::Mistake(problem))) => return Err(Error::Script { line: *line, problem }),
            Ok(Err(Stop::Violation)) => break,
            Err(panic) => {
                player.turn.record(Event::Violation(message_of(&*panic)));
                player.collect().expect_err("the outputs end with a violation");
                break;
            }
        }
    }
    Ok(player.finish())
}

/// Why a run ends early.
#[derive(Debug)]
enum Stop {
    /// The command is impossible at this point, for the given reason.
    Mistake(String),
    /// The timeline ends with a violation.
    Violation,
}

struct Player<C: Cluster> {
    cluster: C,
    turn: Turn<C::Msg>,
    in_transit: Vec<Envelope<C::Msg>>,
    up: BTreeSet<NodeId>,
    /// The sides of the current partition. Empty, or one set, while the network is whole.
    sides: Vec<Vec<NodeId>>,
    timeline: Timeline,
    /// The index of the first event after the last `clear`.
    first_drawn: usize,
    draws_heartbeats: bool,
    /// During `skip`, the number of messages that were left out so far.
    skipped: Option<usize>,
    steps: u32,
}

struct Envelope<M> {
    link: Link,
    msg: M,
    /// `None` if the message is not drawn.
    id: Option<MessageId>,
}

impl<C: Cluster> Player<C> {
    fn new(script: &Script, cluster: C) -> Self {
        let lanes = script.nodes.iter().map(|node| (node.id, node.heading())).collect();
        Self {
            cluster,
            turn: Turn::new(Nanos::ZERO),
            in_transit: Vec::new(),
            up: script.nodes.iter().map(|node| node.id).collect(),
            sides: Vec::new(),
            timeline: Timeline { title: script.title.clone(), lanes, events: Vec::new() },
            first_drawn: 0,
            draws_heartbeats: false,
            skipped: None,
            steps: 0,
        }
    }

    /// Returns the timeline since the last `clear`. If the script stops in the middle of an exchange, a note says so.
    fn finish(mut self) -> Timeline {
        let undelivered = self.in_transit.iter().filter(|envelope| envelope.id.is_some()).count();
        if undelivered > 0 && self.timeline.violation().is_none() {
            let text = format!("Messages still in transit: {undelivered}. Add `settle` to deliver them");
            self.draw(Event::Note { node: None, text });
        }
        self.timeline.start_at(self.first_drawn);
        self.timeline
    }

    fn execute(&mut self, command: &Command) -> Result<(), Stop> {
        match command {
            Command::Request(request) => self.request(request)?,
            Command::Timeout(node) => self.time_out(*node)?,
            Command::Deliver(link) => {
                self.expect_in_transit(*link)?;
                self.round(|envelope| link.is_none_or(|link| link == envelope.link))?;
            }
            Command::Drop(link) => self.drop_messages(*link)?,
            Command::Settle => {
                while !self.in_transit.is_empty() {
                    self.round(|_| true)?;
                }
            }
            Command::Wait(span) => self.wait(*span)?,
            Command::Skip(span) => self.skip(*span)?,
            Command::Crash(node) => {
                self.expect_up(*node)?;
                self.up.remove(node);
                self.cluster.crash(*node);
                self.draw(Event::Crash(*node));
            }
            Command::Restart(node) => self.restart(*node)?,
            Command::Partition(sides) => {
                self.sides.clone_from(sides);
                self.draw(Event::Partition(sides.clone()));
            }
            Command::Status => {
                for node in self.up.clone() {
                    self.draw(Event::Note { node: Some(node), text: self.cluster.status(node) });
                }
            }
            Command::Note(text) => self.draw(Event::Note { node: None, text: text.clone() }),
            Command::Clear => self.first_drawn = self.timeline.events.len(),
            Command::Heartbeats { are_drawn } => self.draws_heartbeats = *are_drawn,
        }
        Ok(())
    }

    fn request(&mut self, request: &Request) -> Result<(), Stop> {
        if let Request::Propose(node, _) = request {
            self.expect_up(*node)?;
        }
        self.cluster.request(request, &mut self.turn).map_err(Stop::Mistake)?;
        self.sync_all()
    }

    fn restart(&mut self, node: NodeId) -> Result<(), Stop> {
        if !self.up.insert(node) {
            return Err(Stop::Mistake(format!("{} is running; crash it first", self.timeline.heading(node))));
        }
        self.draw(Event::Restart(node));
        self.cluster.restart(node, &mut self.turn);
        self.sync_all()
    }

    fn drop_messages(&mut self, link: Link) -> Result<(), Stop> {
        self.expect_in_transit(Some(link))?;
        let lost = Vec::from_iter(self.in_transit.extract_if(.., |envelope| envelope.link == link));
        for id in lost.into_iter().filter_map(|envelope| envelope.id) {
            self.draw(Event::Lose(id));
        }
        Ok(())
    }

    /// Lets only the timers of `node` expire, until it does more than send heartbeats.
    ///
    /// One timer is not always enough. A replica of Multi-Paxos polls the others a few times before it campaigns.
    fn time_out(&mut self, node: NodeId) -> Result<(), Stop> {
        self.expect_up(node)?;
        for _ in 0..TIMERS_MAX {
            let Some(deadline) = self.cluster.deadline(node) else { break };
            if self.expire(node, deadline)? {
                return Ok(());
            }
            while self.in_transit.iter().any(|envelope| envelope.msg.is_heartbeat()) {
                self.round(|envelope| envelope.msg.is_heartbeat())?;
            }
        }
        self.draw(Event::Note { node: Some(node), text: "timeout, without effect".to_owned() });
        Ok(())
    }

    /// Lets `span` pass. Timers expire in their order, and messages are delivered as they are sent.
    fn wait(&mut self, span: Nanos) -> Result<(), Stop> {
        let end = self.turn.now.after(span);
        while self.turn.now < end {
            let timers = self.up.iter().filter_map(|node| Some((self.cluster.deadline(*node)?, *node)));
            let horizon = if self.in_transit.is_empty() { end } else { self.turn.now };
            match timers.min().filter(|(deadline, _)| *deadline <= horizon) {
                Some((deadline, node)) => _ = self.expire(node, deadline)?,
                None if self.in_transit.is_empty() => self.turn.now = end,
                None => self.round(|_| true)?,
            }
        }
        Ok(())
    }

    /// Like `wait`, but draws only roles and decisions, and says how many messages it left out.
    fn skip(&mut self, span: Nanos) -> Result<(), Stop> {
        self.skipped = Some(0);
        self.wait(span)?;
        let skipped = self.skipped.take().unwrap_or(0);
        let seconds = span.as_millis() as f64 / 1e3;
        self.draw(Event::Note { node: None, text: format!("{seconds} s have passed. Messages not drawn: {skipped}") });
        Ok(())
    }

    /// Lets the timer of `node` expire. Returns whether the node did more than send heartbeats.
    fn expire(&mut self, node: NodeId, deadline: Nanos) -> Result<bool, Stop> {
        self.count_step()?;
        self.turn.now = self.turn.now.max(deadline);
        self.cluster.timeout(node, &mut self.turn);
        self.cluster.sync(node, &mut self.turn);
        let is_heartbeat = |output: &Output<C::Msg>| matches!(output, Output::Send(_, msg) if msg.is_heartbeat());
        let has_acted = !self.turn.outputs.iter().all(is_heartbeat);
        if has_acted {
            self.turn.outputs.insert(0, Output::Event(Event::Note { node: Some(node), text: "timeout".to_owned() }));
        }
        self.collect()?;
        Ok(has_acted)
    }

    /// Delivers the chosen messages, one message delay from now.
    fn round(&mut self, is_chosen: impl Fn(&Envelope<C::Msg>) -> bool) -> Result<(), Stop> {
        self.count_step()?;
        self.turn.now = self.turn.now.after(MESSAGE_DELAY);
        let arriving = Vec::from_iter(self.in_transit.extract_if(.., |envelope| is_chosen(envelope)));
        for Envelope { link, msg, id } in arriving {
            let is_cut = self.sides.iter().any(|side| side.contains(&link.from) != side.contains(&link.to));
            let arrives = self.up.contains(&link.to) && !is_cut;
            if let Some(id) = id {
                self.draw(if arrives { Event::Receive(id) } else { Event::Lose(id) });
            }
            if arrives {
                self.cluster.receive(link, msg, &mut self.turn);
                self.collect()?;
            }
        }
        self.sync_all()
    }

    fn sync_all(&mut self) -> Result<(), Stop> {
        for node in &self.up {
            self.cluster.sync(*node, &mut self.turn);
        }
        self.collect()
    }

    /// Moves the nodes' outputs to the network and the timeline, up to the first violation.
    fn collect(&mut self) -> Result<(), Stop> {
        for output in std::mem::take(&mut self.turn.outputs) {
            match output {
                Output::Send(link, msg) => self.send(link, msg),
                Output::Event(event @ Event::Violation(_)) => {
                    self.draw(event);
                    return Err(Stop::Violation);
                }
                Output::Event(Event::ForcedWrite { .. } | Event::Note { .. }) if self.skipped.is_some() => {}
                Output::Event(event) => self.draw(event),
            }
        }
        Ok(())
    }

    fn send(&mut self, link: Link, msg: C::Msg) {
        let id = match &mut self.skipped {
            _ if msg.is_heartbeat() && !self.draws_heartbeats => None,
            Some(skipped) => {
                *skipped += 1;
                None
            }
            None => Some(MessageId(self.timeline.events.len() as u64)),
        };
        if let Some(id) = id {
            self.draw(Event::Send { id, from: link.from, to: link.to, label: msg.label() });
        }
        self.in_transit.push(Envelope { link, msg, id });
    }

    fn draw(&mut self, event: Event) {
        self.timeline.events.push((self.turn.now, event));
    }

    fn count_step(&mut self) -> Result<(), Stop> {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            return Err(Stop::Mistake(format!("the run has more than {STEPS_MAX} steps; wait for a shorter time")));
        }
        Ok(())
    }

    fn expect_up(&self, node: NodeId) -> Result<(), Stop> {
        if !self.up.contains(&node) {
            return Err(Stop::Mistake(format!("{} is down; restart it first", self.timeline.heading(node))));
        }
        Ok(())
    }

    /// Checks that a message is in transit on `link`, or anywhere if there is none.
    fn expect_in_transit(&self, link: Option<Link>) -> Result<(), Stop> {
        if self.in_transit.iter().any(|envelope| link.is_none_or(|link| link == envelope.link)) {
            return Ok(());
        }
        let describe =
            |link: Link| format!("from {} to {}", self.timeline.heading(link.from), self.timeline.heading(link.to));
        let others = self.in_transit.iter().map(|other| format!("{} {}", other.msg.label(), describe(other.link)));
        Err(Stop::Mistake(match link.filter(|_| !self.in_transit.is_empty()) {
            Some(link) => {
                format!("no message is in transit {}, only {}", describe(link), Vec::from_iter(others).join("; "))
            }
            None => "no message is in transit; a request or a timeout must come first".to_owned(),
        }))
    }
}

/// The text of a failed assertion.
fn message_of(panic: &(dyn Any + Send)) -> String {
    let literal = panic.downcast_ref::<&str>().copied();
    literal.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("a panic").to_owned()
}

#[cfg(test)]
mod tests {
    use triune_consensus::raft::RaftMsg;

    use super::*;

    /// Nodes that break an invariant at their first request, as a protocol with a bug would.
    struct Broken;

    impl Cluster for Broken {
        type Msg = RaftMsg;

        fn request(&mut self, _: &Request, turn: &mut Turn<RaftMsg>) -> Result<(), String> {
            turn.record(Event::Decision { node: NodeId(1), label: "too early".to_owned() });
            panic!("G5: a commit without a quorum");
        }

        fn receive(&mut self, _: Link, _: RaftMsg, _: &mut Turn<RaftMsg>) {}

        fn sync(&mut self, _: NodeId, _: &mut Turn<RaftMsg>) {}

        fn deadline(&self, _: NodeId) -> Option<Nanos> {
            None
        }

        fn timeout(&mut self, _: NodeId, _: &mut Turn<RaftMsg>) {}

        fn crash(&mut self, _: NodeId) {}

        fn restart(&mut self, _: NodeId, _: &mut Turn<RaftMsg>) {}

        fn status(&self, _: NodeId) -> String {
            String::new()
        }
    }

    #[test]
    fn a_failed_assertion_ends_the_timeline_after_the_step_that_caused_it() {
        let script = Script::parse("protocol raft\npropose 1 x\nnote not reached").unwrap();
        let timeline = play(&script, Broken).unwrap();
        assert!(matches!(timeline.events[..], [(_, Event::Decision { .. }), (_, Event::Violation(_))]), "{timeline}");
        assert_eq!(timeline.violation(), Some("G5: a commit without a quorum"));
    }
}
