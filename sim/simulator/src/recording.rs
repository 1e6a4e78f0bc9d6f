//! All events of a seed, and the choice of the few that its picture shows.
//!
//! A seed has tens of thousands of events. Each world therefore tags an event with its *subjects*, such as a log index
//! or a transaction, and asks for the events of the subject that a violation concerns. Faults concern every subject.

use std::collections::{BTreeMap, BTreeSet};

use triune_sim::{Fault, Topology};
use triune_transport::{Nanos, NodeId};

use crate::timeline::{Event, MessageId, Timeline};

/// The events of one run. `S` is a subject.
pub(crate) struct Recording<S> {
    lanes: BTreeMap<NodeId, String>,
    events: Vec<(Nanos, Event, Scope<S>)>,
    /// The place of each message's `Send` in `events`. The other events of a message have the scope of that one.
    sends: BTreeMap<MessageId, usize>,
    /// Each of these sets is cut off from all other nodes.
    splits: Vec<BTreeSet<NodeId>>,
    /// Whether any link has a fault.
    is_network_faulty: bool,
    /// The faults that would end a pause or a full disk. The end of all faults sends these to every node.
    awaited: Vec<Fault>,
}

/// The pictures that show an event.
#[derive(Clone)]
pub(crate) enum Scope<S> {
    Always,
    /// Those about any of these subjects.
    About(Vec<S>),
}

impl<S> Scope<S> {
    pub(crate) const NEVER: Self = Self::About(Vec::new());

    pub(crate) fn widen(&mut self, other: Self) {
        match (self, other) {
            (Self::About(subjects), Self::About(more)) => subjects.extend(more),
            (scope, _) => *scope = Self::Always,
        }
    }
}

impl<S> Default for Recording<S> {
    fn default() -> Self {
        let (lanes, sends) = Default::default();
        Self { lanes, events: Vec::new(), sends, splits: Vec::new(), is_network_faulty: false, awaited: Vec::new() }
    }
}

impl<S> Recording<S> {
    /// Adds a lane, and returns whether it is new.
    pub(crate) fn add_lane(&mut self, node: NodeId, heading: String) -> bool {
        self.lanes.insert(node, heading).is_none()
    }

    pub(crate) fn push(&mut self, at: Nanos, event: Event, scope: Scope<S>) {
        if let Event::Send { id, .. } = event {
            self.sends.insert(id, self.events.len());
        }
        self.events.push((at, event, scope));
    }

    pub(crate) fn note(&mut self, at: Nanos, node: NodeId, text: impl Into<String>, scope: Scope<S>) {
        self.push(at, Event::Note { node: Some(node), text: text.into() }, scope);
    }

    pub(crate) fn receive(&mut self, at: Nanos, id: MessageId) {
        self.push(at, Event::Receive(id), Scope::NEVER);
    }

    /// Shows a message in more pictures, because of what its arrival has caused.
    pub(crate) fn widen(&mut self, id: MessageId, scope: Scope<S>) {
        if let Some((_, _, known)) = self.sends.get(&id).and_then(|place| self.events.get_mut(*place)) {
            known.widen(scope);
        }
    }

    /// Leaves the events that are `is_hidden` out of every picture.
    #[cfg(feature = "member")]
    pub(crate) fn hide(&mut self, is_hidden: impl Fn(&Event) -> bool) {
        for (_, _, scope) in self.events.iter_mut().filter(|(_, event, _)| is_hidden(event)) {
            *scope = Scope::NEVER;
        }
    }

    /// Records a fault. `lane_of` maps the nodes that it names to their lanes.
    ///
    /// The world itself reports crashes and restarts, which have other causes too.
    pub(crate) fn fault(&mut self, at: Nanos, fault: &Fault, lane_of: impl Fn(NodeId) -> NodeId) {
        let name = |node: &NodeId| {
            let heading = self.lanes.get(&lane_of(*node));
            heading.and_then(|heading| heading.split(' ').next()).unwrap_or("a new node").to_owned()
        };
        let note = |node: &NodeId, text: &str| Event::Note { node: Some(lane_of(*node)), text: text.to_owned() };
        let is_awaited = self.awaited.contains(fault);
        let event = match fault {
            Fault::Partition(Topology::Isolate(node)) => self.split([lane_of(*node)].into()),
            Fault::Partition(Topology::Split(side)) => self.split(side.iter().copied().map(&lane_of).collect()),
            Fault::Partition(topology) => Event::Note { node: None, text: describe_partial(topology, name) },
            Fault::Heal if self.is_network_faulty => {
                self.splits.clear();
                Event::Partition(self.sides())
            }
            Fault::Clog { from, to, .. } => note(from, &format!("link to {} stalls", name(to))),
            Fault::LoseFrames { node, .. } => note(node, "links lose messages"),
            Fault::Pause(node) => note(node, "paused"),
            Fault::Resume(node) if is_awaited => note(node, "resumed"),
            Fault::DelayDisk { node, .. } => note(node, "disk is slow"),
            Fault::FlipBit(node) => note(node, "a bit flips on the disk"),
            Fault::FailSync(node) => note(node, "next sync fails"),
            Fault::FailWrite(node) => note(node, "next write fails"),
            Fault::Fill(node) => note(node, "disk is full"),
            Fault::FreeSpace(node) if is_awaited => note(node, "disk has space"),
            Fault::LoseDisk(node) => note(node, "disk fails"),
            Fault::Drift(node, ppm) if *ppm != 0 => note(node, "clock drifts"),
            Fault::JumpWall(node, _) => note(node, "wall clock jumps"),
            _ => return,
        };
        match fault {
            Fault::Partition(_) | Fault::Clog { .. } | Fault::LoseFrames { .. } => self.is_network_faulty = true,
            Fault::Heal => self.is_network_faulty = false,
            Fault::Pause(node) => self.awaited.push(Fault::Resume(*node)),
            Fault::Fill(node) => self.awaited.push(Fault::FreeSpace(*node)),
            _ => self.awaited.retain(|awaited| awaited != fault),
        }
        self.push(at, event, Scope::Always);
    }

    /// Returns the first `rows` events about the subjects that `is_shown`.
    pub(crate) fn beginning(self, rows: usize, is_shown: impl Fn(&S) -> bool) -> Timeline {
        let (mut timeline, _) = self.select(is_shown);
        timeline.events.truncate(rows);
        without_idle_lanes(timeline)
    }

    /// Returns the last events about the subjects that `is_shown`, and then the violation. They are at most `rows`, and
    /// begin shortly before the first event of these subjects.
    pub(crate) fn failure(self, at: Nanos, violation: &str, rows: usize, is_shown: impl Fn(&S) -> bool) -> Timeline {
        let (mut timeline, first) = self.select(is_shown);
        timeline.events.push((at, Event::Violation(headline(violation).to_owned())));
        timeline.keep_last(rows.min(timeline.events.len() - first + ROWS_BEFORE_SUBJECT));
        without_idle_lanes(timeline)
    }

    /// Returns the events to show, and the place of the first that is about a subject.
    fn select(self, is_shown: impl Fn(&S) -> bool) -> (Timeline, usize) {
        let arrivals = self.events.iter().filter_map(|(_, event, _)| match event {
            Event::Receive(id) => Some(*id),
            _ => None,
        });
        let arrived: BTreeSet<MessageId> = arrivals.collect();
        let end = self.events.last().map_or(Nanos::ZERO, |(at, ..)| *at);

        let mut events = Vec::new();
        let mut messages = BTreeSet::new();
        let mut first = None;
        for (at, event, scope) in self.events {
            match (&event, scope) {
                (Event::Receive(id), _) if messages.contains(id) => {}
                (_, Scope::Always) => {}
                (_, Scope::About(subjects)) if subjects.iter().any(&is_shown) => _ = first.get_or_insert(events.len()),
                _ => continue,
            }
            let sent = if let Event::Send { id, .. } = event { Some(id) } else { None };
            events.push((at, event));
            messages.extend(sent);
            // The network does not report its losses.
            if let Some(id) = sent.filter(|id| !arrived.contains(id) && end.since(at) > TRANSIT_MAX) {
                events.push((at, Event::Lose(id)));
            }
        }
        (Timeline { title: String::new(), lanes: self.lanes.into_iter().collect(), events }, first.unwrap_or(0))
    }

    fn split(&mut self, side: BTreeSet<NodeId>) -> Event {
        self.splits.push(side);
        Event::Partition(self.sides())
    }

    /// The sets of nodes that no split separates.
    fn sides(&self) -> Vec<Vec<NodeId>> {
        let mut sides = BTreeMap::<Vec<bool>, Vec<NodeId>>::new();
        for node in self.lanes.keys() {
            sides.entry(self.splits.iter().map(|side| side.contains(node)).collect()).or_default().push(*node);
        }
        sides.into_values().collect()
    }
}

/// Returns the first line of a violation, [without its prefixes](without_prefixes).
pub(crate) fn headline(violation: &str) -> &str {
    without_prefixes(violation).lines().next().unwrap_or_default()
}

/// Removes what an assertion puts before its message, and the number that a check has in its source file, such as `R6`.
pub(crate) fn without_prefixes(violation: &str) -> &str {
    let prefixes = ["assertion `left == right` failed: ", "assertion `left != right` failed: ", "violation: "];
    let text = prefixes.iter().fold(violation, |text, prefix| text.trim_start_matches(prefix));
    let is_number = |word: &str| word.strip_prefix(char::is_uppercase).is_some_and(|rest| rest.parse::<u8>().is_ok());
    text.split_once(": ").filter(|(word, _)| is_number(word)).map_or(text, |(_, message)| message)
}

/// Describes a partition that does not divide the nodes into sets.
fn describe_partial(topology: &Topology, name: impl Fn(&NodeId) -> String) -> String {
    match topology {
        Topology::Mute(node) => format!("partition: {} cannot send", name(node)),
        Topology::Deaf(node) => format!("partition: {} cannot receive", name(node)),
        Topology::OneWay(from, to) => format!("partition: {} cannot send to {}", name(from), name(to)),
        Topology::Star(hub) => format!("partition: only the links of {} work", name(hub)),
        Topology::Bridge { middle, left } => {
            let left = Vec::from_iter(left.iter().map(&name)).join(", ");
            format!("partition: only {} connects [{left}] with the rest", name(middle))
        }
        Topology::Chain(order) => format!("partition: a chain {}", Vec::from_iter(order.iter().map(name)).join(" – ")),
        other => format!("partition: {other:?}"),
    }
}

/// Removes the lanes that have no event, such as those of spares.
fn without_idle_lanes(mut timeline: Timeline) -> Timeline {
    let mut active = BTreeSet::new();
    for (_, event) in &timeline.events {
        match event {
            Event::Send { from, to, .. } => active.extend([*from, *to]),
            Event::Crash(node)
            | Event::Restart(node)
            | Event::Role { node, .. }
            | Event::ForcedWrite { node, .. }
            | Event::Decision { node, .. }
            | Event::Note { node: Some(node), .. } => active.extend([*node]),
            _ => {}
        }
    }
    timeline.lanes.retain(|(node, _)| active.contains(node));
    for (_, event) in &mut timeline.events {
        if let Event::Partition(sides) = event {
            sides.iter_mut().for_each(|side| side.retain(|node| active.contains(node)));
            sides.retain(|side| !side.is_empty());
        }
    }
    timeline
}

/// A message that has not arrived after this time at the end of a run is drawn as lost.
const TRANSIT_MAX: Nanos = Nanos::from_millis(50);
/// A picture of a failure has this many events as context, before the first about its subject.
const ROWS_BEFORE_SUBJECT: usize = 4;
