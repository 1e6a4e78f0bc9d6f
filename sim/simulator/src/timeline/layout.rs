//! Gives each event of a timeline its place in the picture. All lengths are pixels, and `y` grows with time.
//!
//! Events are placed one by one, each as high as these rules allow:
//!
//! 1. An event is below the earlier events of its lane, and a message arrives below its sending.
//! 2. An event is below all events of an earlier time. Events of the same time may be side by side.
//! 3. No two texts overlap. Arrows may pass behind them.
//!
//! The height therefore shows the order of events, and not their duration. The left margin has the times.

use std::collections::BTreeMap;

use triune_transport::{Nanos, NodeId};

use super::measure::{LINE_HEIGHT, Lines};
use super::{Event, MessageId, Timeline};

/// The space around the picture.
pub(super) const MARGIN: i32 = 12;
/// The space for the times, left of the lanes.
const GUTTER: i32 = 64;
/// The width of a picture whose lanes fit into it.
const WIDTH_MIN: i32 = 780;
/// The least distance between two lanes.
const PITCH_MIN: i32 = 150;
/// The least height by which an arrow descends.
const DESCENT_MIN: i32 = 18;
/// The space between two events of a lane.
const GAP: i32 = 7;
/// The space between a box and its text.
const PADDING: i32 = 7;
/// A picture that is higher repeats the headings at its end.
const SCREEN_HEIGHT: i32 = 800;

/// A timeline as shapes.
#[derive(Debug, Default)]
pub(super) struct Picture {
    pub(super) width: i32,
    pub(super) height: i32,
    pub(super) lines: Vec<Line>,
    pub(super) arrows: Vec<Arrow>,
    pub(super) labels: Vec<Label>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Point {
    pub(super) x: i32,
    pub(super) y: i32,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Rect {
    pub(super) x: i32,
    pub(super) y: i32,
    pub(super) width: i32,
    pub(super) height: i32,
}

/// A vertical line: a part of a lane, or a partition between two lanes.
#[derive(Debug)]
pub(super) struct Line {
    pub(super) kind: LineKind,
    pub(super) top: Point,
    pub(super) bottom: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LineKind {
    Up,
    Leading,
    Down,
    Partition,
}

/// The path of a message.
#[derive(Debug)]
pub(super) struct Arrow {
    pub(super) fate: Fate,
    pub(super) from: Point,
    pub(super) to: Point,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Received,
    Lost,
    InTransit,
}

/// Text, centred in its rectangle.
#[derive(Debug)]
pub(super) struct Label {
    pub(super) kind: LabelKind,
    pub(super) rect: Rect,
    pub(super) text: Lines,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LabelKind {
    Title,
    Heading,
    Time,
    Message,
    Role,
    ForcedWrite,
    Decision,
    Fault,
    Note,
    /// A note across all lanes.
    Caption,
    /// The start of a partition, across all lanes.
    Network,
    Violation,
}

/// Places all events of `timeline`.
pub(super) fn arrange(timeline: &Timeline) -> Picture {
    let mut layout = Layout::new(timeline);
    layout.band(LabelKind::Title, &timeline.title);
    layout.headings();
    for lane in layout.lanes.values_mut() {
        lane.since = lane.bottom;
    }
    layout.is_time_due = true;
    for (at, event) in &timeline.events {
        layout.advance(*at);
        layout.place(event);
    }
    layout.finish()
}

impl Rect {
    pub(super) const fn bottom(self) -> i32 {
        self.y + self.height
    }

    pub(super) const fn overlaps(self, other: Self) -> bool {
        self.x < other.x + other.width
            && other.x < self.x + self.width
            && self.y < other.bottom()
            && other.y < self.bottom()
    }
}

struct Layout<'a> {
    timeline: &'a Timeline,
    picture: Picture,
    /// The distance between two lanes.
    pitch: i32,
    lanes: BTreeMap<NodeId, Lane>,
    messages: BTreeMap<MessageId, Message>,
    /// The upper ends of the lines that show the current partition.
    walls: Vec<Point>,
    /// The rectangles that a later label could still overlap.
    taken: Vec<Rect>,
    now: Nanos,
    /// Whether the current time still has to be written in the margin.
    is_time_due: bool,
    /// No event of the current time begins above this (rule 2).
    ceiling: i32,
}

struct Lane {
    x: i32,
    /// Where the lane's last event ends.
    bottom: i32,
    /// How the lane is drawn from `since` on.
    kind: LineKind,
    since: i32,
    /// The lane's last event, if it is a sending at the current time.
    broadcast: Option<Broadcast>,
}

/// Equal messages that a node sends at once. They leave from one point and share their label.
struct Broadcast {
    label: String,
    /// The side of the lane on which the label is: -1 for left and 1 for right.
    side: i32,
    y: i32,
}

struct Message {
    from: Point,
    to: NodeId,
    has_ended: bool,
}

impl<'a> Layout<'a> {
    fn new(timeline: &'a Timeline) -> Self {
        let nodes = nodes(timeline);
        let count = nodes.len().max(1) as i32;
        let pitch = ((WIDTH_MIN - GUTTER - MARGIN) / count).max(PITCH_MIN);
        let lane = |index: i32| {
            let x = GUTTER + pitch * index + pitch / 2;
            Lane { x, bottom: 0, kind: LineKind::Up, since: 0, broadcast: None }
        };
        Self {
            timeline,
            picture: Picture { width: GUTTER + pitch * count + MARGIN, ..Picture::default() },
            pitch,
            lanes: nodes.into_iter().zip((0..).map(lane)).collect(),
            messages: BTreeMap::new(),
            walls: Vec::new(),
            taken: Vec::new(),
            now: Nanos::ZERO,
            is_time_due: false,
            ceiling: 0,
        }
    }

    fn advance(&mut self, at: Nanos) {
        if at == self.now {
            return;
        }
        self.is_time_due = true;
        self.now = at;
        self.ceiling = self.bottom() + 4;
        self.taken.clear();
        for lane in self.lanes.values_mut() {
            lane.broadcast = None;
        }
    }

    fn place(&mut self, event: &Event) {
        match event {
            Event::Send { id, from, to, label } => self.send(*id, *from, *to, label),
            Event::Receive(id) => self.receive(*id),
            Event::Lose(id) => self.stop_short(*id, Fate::Lost),
            Event::Crash(node) => {
                self.on_lane(*node, LabelKind::Fault, "crash");
                self.restyle(*node, LineKind::Down);
            }
            Event::Restart(node) => {
                self.on_lane(*node, LabelKind::Fault, "restart");
                self.restyle(*node, LineKind::Up);
            }
            Event::Partition(sets) => self.partition(sets),
            Event::Role { node, label, is_leader } => {
                self.on_lane(*node, LabelKind::Role, label);
                self.restyle(*node, if *is_leader { LineKind::Leading } else { LineKind::Up });
            }
            Event::ForcedWrite { node, label } => self.on_lane(*node, LabelKind::ForcedWrite, label),
            Event::Decision { node, label } => self.on_lane(*node, LabelKind::Decision, label),
            Event::Note { node: Some(node), text } => self.on_lane(*node, LabelKind::Note, text),
            Event::Note { node: None, text } => self.band(LabelKind::Caption, text),
            Event::Violation(text) => self.band(LabelKind::Violation, &format!("Violation: {text}")),
        }
    }

    fn finish(mut self) -> Picture {
        self.ceiling = self.bottom();
        let in_transit = self.messages.iter().filter(|(_, message)| !message.has_ended);
        for id in Vec::from_iter(in_transit.map(|(id, _)| *id)) {
            self.stop_short(id, Fate::InTransit);
        }

        let bottom = self.bottom() + GAP;
        self.end_walls(bottom);
        for node in Vec::from_iter(self.lanes.keys().copied()) {
            self.lane(node).bottom = bottom;
            self.restyle(node, LineKind::Up);
        }
        if bottom > SCREEN_HEIGHT {
            self.headings();
        }
        self.picture.height = self.bottom();
        self.picture
    }

    fn headings(&mut self) {
        for node in Vec::from_iter(self.lanes.keys().copied()) {
            self.on_lane(node, LabelKind::Heading, &self.timeline.heading(node));
        }
    }

    /// Puts the label beside the sender's lane, on the receiver's side, and begins the arrow below it.
    fn send(&mut self, id: MessageId, from: NodeId, to: NodeId, label: &str) {
        let x = self.lane(from).x;
        // A message to the sender itself loops to the right, and has its label on the side with more room.
        let towards = if from == to { self.picture.width / 2 } else { self.lane(to).x };
        let side = if towards < x { -1 } else { 1 };
        let text = Lines::wrap(label, self.pitch - 3 * PADDING);
        let (width, height) = (text.width(), text.height());
        let left = if side < 0 { x - PADDING - width } else { x + PADDING };

        let y = match self.lane(from).broadcast.take().filter(|broadcast| broadcast.label == label) {
            Some(Broadcast { y, side: labelled, .. }) => {
                let rect = Rect { x: left, y: y - height - 1, width, height };
                if side != labelled && self.is_free(rect) {
                    self.add(LabelKind::Message, rect, text);
                }
                y
            }
            None => {
                let top = (self.lane(from).bottom + 2).max(self.ceiling);
                let rect = self.first_free(Rect { x: left, y: top, width, height });
                self.add(LabelKind::Message, rect, text);
                self.mark(rect.y);
                rect.bottom() + 1
            }
        };
        let lane = self.lane(from);
        lane.bottom = y + GAP;
        lane.broadcast = Some(Broadcast { label: label.to_owned(), side, y });
        self.messages.insert(id, Message { from: Point { x, y }, to, has_ended: false });
    }

    fn receive(&mut self, id: MessageId) {
        let Some((from, to)) = self.end(id) else { return };
        let ceiling = self.ceiling;
        let lane = self.lane(to);
        let tip = Point { x: lane.x, y: (lane.bottom + GAP).max(from.y + DESCENT_MIN).max(ceiling + 4) };
        lane.bottom = tip.y + 1;
        lane.broadcast = None;
        self.picture.arrows.push(Arrow { fate: Fate::Received, from, to: tip });
        self.mark(tip.y - LINE_HEIGHT / 2);
    }

    /// Ends an arrow before it reaches its receiver's lane.
    fn stop_short(&mut self, id: MessageId, fate: Fate) {
        const RADIUS: i32 = 6;
        let Some((from, to)) = self.end(id) else { return };
        let lane_x = self.lane(to).x;
        let x = if lane_x > from.x { lane_x - 3 * RADIUS } else { lane_x + 3 * RADIUS };
        let y = (from.y + DESCENT_MIN - RADIUS).max(self.ceiling);
        let rect = self.first_free(Rect { x: x - RADIUS, y, width: 2 * RADIUS, height: 2 * RADIUS });
        self.taken.push(rect);
        self.picture.arrows.push(Arrow { fate, from, to: Point { x, y: rect.y + RADIUS } });
        self.mark(rect.y);
    }

    /// Returns the origin and the receiver of a message that ends. `None` if its sending is not in the timeline.
    fn end(&mut self, id: MessageId) -> Option<(Point, NodeId)> {
        let message = self.messages.get_mut(&id)?;
        message.has_ended = true;
        Some((message.from, message.to))
    }

    /// Puts a box on the lane of `node`.
    fn on_lane(&mut self, node: NodeId, kind: LabelKind, text: &str) {
        let text = Lines::wrap(text, self.pitch - 3 * PADDING);
        let (width, height) = (text.width() + 2 * PADDING, text.height() + 4);
        let top = (self.lane(node).bottom + 5).max(self.ceiling);
        let left = self.lane(node).x - width / 2;
        let rect = self.first_free(Rect { x: left, y: top, width, height });
        self.add(kind, rect, text);
        self.mark(rect.y);
        let lane = self.lane(node);
        lane.bottom = rect.bottom();
        lane.broadcast = None;
    }

    /// Puts text across all lanes, below everything so far.
    fn band(&mut self, kind: LabelKind, text: &str) {
        let width = self.picture.width - GUTTER - MARGIN;
        // The title's font is larger than the one that is measured.
        let room = if kind == LabelKind::Title { width * 3 / 4 } else { width - 4 * PADDING };
        let text = Lines::wrap(text, room);
        let rect = Rect { x: GUTTER, y: self.bottom() + GAP + 2, width, height: text.height() + 8 };
        self.add(kind, rect, text);
        self.mark(rect.y + 4);
        self.ceiling = rect.bottom() + 2;
        for lane in self.lanes.values_mut() {
            lane.bottom = self.ceiling;
            lane.broadcast = None;
        }
    }

    /// Begins a line between each two neighbouring lanes that cannot reach each other.
    fn partition(&mut self, sets: &[Vec<NodeId>]) {
        self.end_walls(self.bottom() + GAP + 2);
        let text = self.timeline.describe_network(sets);
        if sets.len() <= 1 {
            self.band(LabelKind::Caption, &text);
            return;
        }
        self.band(LabelKind::Network, &text);
        let set_of = |node: &NodeId| sets.iter().position(|set| set.contains(node));
        let mut lanes = Vec::from_iter(self.lanes.iter().map(|(node, lane)| (lane.x, set_of(node))));
        lanes.sort_unstable();
        let separated = lanes.array_windows().filter(|[(_, left), (_, right)]| left != right);
        self.walls = separated.map(|[(x, _), _]| Point { x: x + self.pitch / 2, y: self.ceiling }).collect();
    }

    fn end_walls(&mut self, bottom: i32) {
        let lines = self.walls.drain(..).map(|top| Line { kind: LineKind::Partition, top, bottom });
        self.picture.lines.extend(lines);
    }

    /// Draws a lane down to its last event, and continues it as `kind`.
    fn restyle(&mut self, node: NodeId, kind: LineKind) {
        let lane = self.lane(node);
        let line = Line { kind: lane.kind, top: Point { x: lane.x, y: lane.since }, bottom: lane.bottom };
        lane.kind = kind;
        lane.since = lane.bottom;
        self.picture.lines.push(line);
    }

    /// Writes the time in the margin at `y`, if this is the first event of that time.
    fn mark(&mut self, y: i32) {
        if std::mem::take(&mut self.is_time_due) {
            let rect = Rect { x: 0, y, width: GUTTER, height: LINE_HEIGHT };
            let millis = self.now.0 / 1_000_000;
            self.add(LabelKind::Time, rect, Lines(vec![format!("{}.{:03} s", millis / 1_000, millis % 1_000)]));
        }
    }

    /// Moves `rect` down until it overlaps nothing.
    fn first_free(&self, mut rect: Rect) -> Rect {
        while let Some(other) = self.taken.iter().find(|other| other.overlaps(rect)) {
            rect.y = other.bottom() + 2;
        }
        rect
    }

    fn is_free(&self, rect: Rect) -> bool {
        !self.taken.iter().any(|other| other.overlaps(rect))
    }

    fn add(&mut self, kind: LabelKind, rect: Rect, text: Lines) {
        self.taken.push(rect);
        self.picture.labels.push(Label { kind, rect, text });
    }

    /// Where the lowest shape so far ends.
    fn bottom(&self) -> i32 {
        let lanes = self.lanes.values().map(|lane| lane.bottom);
        lanes.chain(self.taken.iter().map(|rect| rect.bottom())).fold(self.ceiling, i32::max)
    }

    fn lane(&mut self, node: NodeId) -> &mut Lane {
        self.lanes.get_mut(&node).expect("every node that an event names has a lane")
    }
}

/// The nodes from left to right: those with a declared lane, and then any other that an event names.
fn nodes(timeline: &Timeline) -> Vec<NodeId> {
    let named = timeline.events.iter().flat_map(|(_, event)| match event {
        Event::Send { from, to, .. } => [Some(*from), Some(*to)],
        Event::Crash(node)
        | Event::Restart(node)
        | Event::Role { node, .. }
        | Event::ForcedWrite { node, .. }
        | Event::Decision { node, .. } => [Some(*node), None],
        Event::Note { node, .. } => [*node, None],
        Event::Receive(_) | Event::Lose(_) | Event::Partition(_) | Event::Violation(_) => [None, None],
    });
    let mut nodes = Vec::new();
    for node in timeline.lanes.iter().map(|(node, _)| *node).chain(named.flatten()) {
        if !nodes.contains(&node) {
            nodes.push(node);
        }
    }
    nodes
}
