//! The simulated network: it decides the fate and the delay of every frame, and keeps the sessions of links.
//!
//! It holds no queue of its own. Future events are returned as [`Delivery`]s, which the caller puts into its
//! [`EventQueue`](crate::EventQueue) and hands back to [`Net::arrive`] when they are due; only then is it decided
//! whether the frame still arrives. It is generic over the frame, so that a simulation of bare state machines sends
//! their messages without encoding them.
//!
//! A link is one direction of one [`Lane`] between two nodes. With `sessions = true` the network gives the guarantees
//! of the `Transport` trait. A link's states are:
//!
//! ```text
//!            start, heal                 reconnect delay over
//!   Idle ───────────────▶ (reconnect) ─────────────────────────▶ Up ── frame lost, block, crash ──▶ Broken
//!    ▲                        │ blocked or an end is down                                              │
//!    └────────────────────────┴─────────────────────────── reconnect ◀─────────────────────────────────┘
//! ```
//!
//! 1. Frames of one session and channel arrive in order, once, without gap, after their `Up` and before their `Down`.
//! 2. Session numbers of a link only increase; no frame of an ended session arrives.
//! 3. While a link is `Broken` and the sender has not noticed, it accepts frames and loses them, as TCP does.
//!
//! With `sessions = false` there is one session, numbered 1, and no `Up` or `Down`: frames are lost, duplicated and
//! reordered one by one, also across a crash of either end.

mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use triune_transport::{Channel, Lane, LinkSession, Nanos, NodeId};

pub use self::topology::Topology;
use crate::{Ppm, Rng};

/// How the network behaves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetConfig {
    /// Whether links keep order and sessions. Default true.
    pub sessions: bool,
    /// The minimum delay of a frame. Default 100 µs.
    pub delay_min: Nanos,
    /// The mean of the exponential delay on top. Default 400 µs.
    pub delay_mean: Nanos,
    /// Frames lost. With sessions a loss ends the session. Default never.
    pub loss: Ppm,
    /// Frames delivered twice, each copy with a delay of its own. Without sessions only. Default never.
    pub duplication: Ppm,
    /// Frames held back by up to `reorder_span`, so that later ones overtake them. Without sessions only. Default never.
    pub reorder: Ppm,
    /// The longest delay of a held-back frame. Default 50 ms.
    pub reorder_span: Nanos,
    /// The longest time until each end notices that a session ended. Default 200 ms.
    pub detect_max: Nanos,
    /// The mean of the exponential pause before a new session. Default 50 ms.
    pub reconnect_mean: Nanos,
    /// The fraction of sessions of the main lane whose `Down` is followed by a [`NetEvent::CrashHint`], whatever ended
    /// them. After a loss or a partition the hint is false, as behind a proxy or a firewall that resets connections.
    /// Default never.
    pub crash_hints: Ppm,
    /// Frames in flight per link and channel; more are rejected as [`Rejected::Full`]. Default 4,096.
    pub queue_frames_max: u32,
    /// The bandwidth of each channel of a link, for [`Net::send_bytes`]. Channels do not delay each other, as on a
    /// transport where they take turns. Default `None`, which is unlimited.
    pub bytes_per_s: Option<NonZeroU64>,
}

impl Default for NetConfig {
    fn default() -> Self {
        Self {
            sessions: true,
            delay_min: Nanos::from_micros(100),
            delay_mean: Nanos::from_micros(400),
            loss: Ppm::NEVER,
            duplication: Ppm::NEVER,
            reorder: Ppm::NEVER,
            reorder_span: Nanos::from_millis(50),
            detect_max: Nanos::from_millis(200),
            reconnect_mean: Nanos::from_millis(50),
            crash_hints: Ppm::NEVER,
            queue_frames_max: 4_096,
            bytes_per_s: None,
        }
    }
}

/// Something the network will do. Put it into the event queue; hand it to [`Net::arrive`] when it is due.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Delivery<F> {
    /// The true time at which it is due.
    pub at: Nanos,
    /// The sending node.
    pub from: NodeId,
    /// The receiving node.
    pub to: NodeId,
    carried: Carried<F>,
}

/// What happens when a delivery is due.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Carried<F> {
    Up(Lane, LinkSession),
    Down(Lane, LinkSession),
    CrashHint,
    Frame(Channel, LinkSession, F),
    /// The sender tries to begin a new session. The receiver sees nothing.
    Reconnect(Lane),
}

impl<F> Delivery<F> {
    /// The frame it carries, if it carries one: for callers that filter messages by their type.
    pub const fn frame(&self) -> Option<(Channel, &F)> {
        match &self.carried {
            Carried::Frame(channel, _, frame) => Some((*channel, frame)),
            _ => None,
        }
    }
}

/// What a node receives.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Arrival<F> {
    /// The receiving node.
    pub to: NodeId,
    /// The sending node.
    pub from: NodeId,
    /// A frame or a session change.
    pub event: NetEvent<F>,
}

/// A frame or a change of a session. It corresponds to the transport's `Event`, but is generic over the frame.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum NetEvent<F> {
    /// A session begins.
    Up {
        lane: Lane,
        /// The session's number, larger than every earlier one of this link.
        session: LinkSession,
    },
    /// A session ended.
    Down { lane: Lane, session: LinkSession },
    /// The sender's process appears to have crashed. It may be alive.
    CrashHint,
    /// A frame was delivered.
    Frame { channel: Channel, session: LinkSession, frame: F },
}

/// Why a frame was rejected. Each variant returns the frame.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejected<F> {
    /// Too many frames are in flight on this link and channel.
    #[error("queue full")]
    Full(F),
    /// There is no session now.
    #[error("peer not connected")]
    NotConnected(F),
    /// No such node was ever started.
    #[error("peer unknown")]
    Unknown(F),
}

/// Frame and session counters since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetStats {
    /// Frames accepted by [`Net::send`].
    pub sent: u64,
    /// Frames that arrived, copies included.
    pub arrived: u64,
    /// Frames accepted that will never arrive.
    pub lost: u64,
    /// Extra copies made.
    pub duplicated: u64,
    /// Frames held back so that others could overtake them.
    pub reordered: u64,
    /// Frames that [`Net::send`] rejected.
    pub rejected: u64,
    /// Sessions begun.
    pub sessions: u64,
    /// Sessions ended by loss, partition or crash.
    pub sessions_ended: u64,
}

/// The network between the nodes of one simulation.
#[derive(Clone, Debug)]
pub struct Net {
    config: NetConfig,
    rng: Rng,
    /// Draws the crash hints, so that a network without any makes the same other choices.
    hint_rng: Rng,
    /// Every node ever started, and whether it is up.
    nodes: BTreeMap<NodeId, bool>,
    links: BTreeMap<LinkKey, Link>,
    /// The pairs of sender and receiver between which no frame passes.
    blocked: BTreeSet<(NodeId, NodeId)>,
    /// Until when the frames from a sender to a receiver wait.
    clogged: BTreeMap<(NodeId, NodeId), Nanos>,
    /// The nodes whose links lose more frames than the others, each with that share and until when.
    lossy: BTreeMap<NodeId, (Ppm, Nanos)>,
    stats: NetStats,
}

/// One direction of one lane.
#[derive(Clone, Debug)]
struct Link {
    state: LinkState,
    /// The newest session begun; 0 before the first.
    session: u64,
    /// The session the receiver has open.
    /// Invariant: at most `session`, and above `ended`.
    open: Option<u64>,
    /// The sessions up to this number have ended for the receiver. No more of their frames arrive.
    ended: u64,
    /// When the newest `Up`, `Down` or hint arrives. Frames must come after their `Up`, and an `Up` after the last `Down`.
    signal_at: Nanos,
    /// When the newest frame of each channel arrives.
    last_at: [Nanos; Channel::ALL.len()],
    /// When each channel has transmitted its backlog, if the bandwidth is limited.
    busy_until: BTreeMap<Channel, Nanos>,
    /// Frames in flight per channel.
    in_flight_frames: [u32; Channel::ALL.len()],
    /// Whether a `Reconnect` is in the event queue.
    reconnecting: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkState {
    Idle,
    Up,
    /// The sender does not notice the break until `noticed_at`.
    Broken {
        noticed_at: Nanos,
    },
}

impl Link {
    const fn new() -> Self {
        Self {
            state: LinkState::Idle,
            session: 0,
            open: None,
            ended: 0,
            signal_at: Nanos::ZERO,
            last_at: [Nanos::ZERO; Channel::ALL.len()],
            busy_until: BTreeMap::new(),
            in_flight_frames: [0; Channel::ALL.len()],
            reconnecting: false,
        }
    }

    fn last_at(&mut self, channel: Channel) -> &mut Nanos {
        self.last_at.get_mut(channel as usize).expect("one slot for each channel")
    }

    fn in_flight_frames(&mut self, channel: Channel) -> &mut u32 {
        self.in_flight_frames.get_mut(channel as usize).expect("one slot for each channel")
    }
}

impl Net {
    /// Creates an empty network. Its random choices are independent of the rest of the simulation.
    pub fn new(config: NetConfig, seed: &Rng) -> Self {
        Self {
            config,
            rng: seed.fork("net"),
            hint_rng: seed.fork("crash hints"),
            nodes: BTreeMap::new(),
            links: BTreeMap::new(),
            blocked: BTreeSet::new(),
            clogged: BTreeMap::new(),
            lossy: BTreeMap::new(),
            stats: NetStats::default(),
        }
    }

    /// Starts or restarts a node. Its links begin to connect.
    pub fn start<F>(&mut self, now: Nanos, node: NodeId, out: &mut Vec<Delivery<F>>) {
        let peers: Vec<_> = self.nodes.keys().copied().filter(|peer| *peer != node).collect();
        self.nodes.insert(node, true);
        for peer in peers {
            for (from, to) in [(node, peer), (peer, node)] {
                for lane in LANES {
                    self.links.entry(LinkKey { from, to, lane }).or_insert_with(Link::new);
                }
            }
        }
        self.reconnect_all(now, out);
    }

    /// A node's process dies. Peers learn of it by `Down`; it receives nothing more until [`Net::start`].
    pub fn crash<F>(&mut self, now: Nanos, node: NodeId, out: &mut Vec<Delivery<F>>) {
        self.nodes.insert(node, false);
        let keys: Vec<_> = self.links.keys().copied().filter(|key| key.from == node || key.to == node).collect();
        for key in keys {
            let is_receiver = key.to == node;
            self.end_session(now, key, if is_receiver { InFlight::Lost } else { InFlight::MayArrive }, out);
            // The crashed node forgets the session immediately.
            if let Some(link) = self.links.get_mut(&key) {
                if is_receiver {
                    link.open = None;
                } else {
                    link.state = LinkState::Idle;
                }
            }
        }
    }

    /// Sends one frame, and appends the resulting deliveries to `out`.
    ///
    /// # Errors
    /// [`Rejected`] returns the frame. Loss is not an error: the sender cannot know.
    pub fn send<F: Clone>(
        &mut self,
        now: Nanos,
        from: NodeId,
        to: NodeId,
        channel: Channel,
        frame: F,
        out: &mut Vec<Delivery<F>>,
    ) -> Result<(), Rejected<F>> {
        let result = if self.config.sessions {
            self.send_in_session(now, from, to, channel, frame, out)
        } else {
            self.send_without_session(now, from, to, channel, frame, out)
        };
        match result {
            Ok(()) => self.stats.sent += 1,
            Err(_) => self.stats.rejected += 1,
        }
        result
    }

    /// Like [`Net::send`], for a frame that has a size and so takes its share of [`NetConfig::bytes_per_s`].
    ///
    /// # Errors
    /// As [`Net::send`].
    pub fn send_bytes<F: AsRef<[u8]> + Clone>(
        &mut self,
        now: Nanos,
        from: NodeId,
        to: NodeId,
        channel: Channel,
        frame: F,
        out: &mut Vec<Delivery<F>>,
    ) -> Result<(), Rejected<F>> {
        let bytes = frame.as_ref().len() as u64;
        let earlier = out.len();
        self.send(now, from, to, channel, frame, out)?;
        let Some(link) = self.links.get_mut(&LinkKey { from, to, lane: channel.lane() }) else { return Ok(()) };
        // A backlog outlasts the limit, and later frames must not overtake it.
        if self.config.bytes_per_s.is_none() && link.busy_until.is_empty() {
            return Ok(());
        }
        let takes = Nanos(self.config.bytes_per_s.map_or(0, |rate| bytes * 1_000_000_000 / rate));
        let busy_until = link.busy_until.entry(channel).or_default();
        for delivery in out.iter_mut().skip(earlier).filter(|delivery| delivery.frame().is_some()) {
            delivery.at = delivery.at.max(*busy_until).after(takes);
            *busy_until = delivery.at;
        }
        Ok(())
    }

    /// A delivery is due: returns what the receiver sees, if anything. May append to `out`.
    pub fn arrive<F>(&mut self, now: Nanos, delivery: Delivery<F>, out: &mut Vec<Delivery<F>>) -> Option<Arrival<F>> {
        let Delivery { from, to, carried, .. } = delivery;
        let alive = self.nodes.get(&to).copied().unwrap_or(false);
        let event = match carried {
            Carried::Reconnect(lane) => {
                self.on_reconnect(now, LinkKey { from, to, lane }, out);
                None
            }
            Carried::Up(lane, session) => self.on_up(LinkKey { from, to, lane }, session, alive),
            Carried::Down(lane, session) => self.on_down(LinkKey { from, to, lane }, session),
            Carried::CrashHint => alive.then_some(NetEvent::CrashHint),
            Carried::Frame(channel, session, frame) => {
                self.on_frame(LinkKey { from, to, lane: channel.lane() }, channel, session, frame, alive)
            }
        }?;
        Some(Arrival { to, from, event })
    }

    /// Stops frames from `from` to `to`, including those in flight. The other direction is unaffected.
    pub(crate) fn block<F>(&mut self, now: Nanos, from: NodeId, to: NodeId, out: &mut Vec<Delivery<F>>) {
        if from == to || !self.blocked.insert((from, to)) {
            return;
        }
        for lane in LANES {
            self.end_session(now, LinkKey { from, to, lane }, InFlight::Lost, out);
        }
    }

    /// Lets frames from `from` to `to` pass again.
    pub fn unblock<F>(&mut self, now: Nanos, from: NodeId, to: NodeId, out: &mut Vec<Delivery<F>>) {
        if self.blocked.remove(&(from, to)) {
            self.reconnect_all(now, out);
        }
    }

    /// Blocks what `topology` blocks, on top of what is blocked already.
    pub fn apply<F>(&mut self, now: Nanos, topology: &Topology, out: &mut Vec<Delivery<F>>) {
        let nodes: Vec<_> = self.nodes.keys().copied().collect();
        for from in &nodes {
            for to in &nodes {
                if !topology.connects(*from, *to) {
                    self.block(now, *from, *to, out);
                }
            }
        }
    }

    /// Unblocks and unclogs everything, and ends the losses of single nodes.
    pub fn heal<F>(&mut self, now: Nanos, out: &mut Vec<Delivery<F>>) {
        self.blocked.clear();
        self.clogged.clear();
        self.lossy.clear();
        self.reconnect_all(now, out);
    }

    /// Delays the frames sent from `from` to `to` until `until`; none is lost and no session ends.
    pub fn clog(&mut self, from: NodeId, to: NodeId, until: Nanos) {
        self.clogged.insert((from, to), until);
    }

    /// Makes the links from and to `node` lose this share of their frames until `until`.
    pub fn lose_frames(&mut self, node: NodeId, loss: Ppm, until: Nanos) {
        self.lossy.insert(node, (loss, until));
    }

    /// Changes the behaviour from now on; deliveries in flight keep theirs. `sessions` cannot change.
    pub fn set_config(&mut self, config: NetConfig) {
        assert_eq!(config.sessions, self.config.sessions, "`sessions` cannot change during a simulation");
        self.config = config;
    }

    /// The current configuration.
    pub const fn config(&self) -> &NetConfig {
        &self.config
    }

    /// Frame and session counters since the start.
    pub const fn stats(&self) -> NetStats {
        self.stats
    }

    /// Whether both nodes are up and nothing blocks frames from `from` to `to`.
    fn reaches(&self, from: NodeId, to: NodeId) -> bool {
        let up = |node| self.nodes.get(&node).copied().unwrap_or(false);
        up(from) && up(to) && !self.blocked.contains(&(from, to))
    }

    /// Draws whether a frame is lost.
    fn draw_loss(&mut self, now: Nanos, from: NodeId, to: NodeId) -> bool {
        let ends = [from, to].into_iter().filter_map(|node| self.lossy.get(&node));
        let losses = ends.filter(|(_, until)| now < *until).map(|(loss, _)| loss.0);
        let loss = Ppm(losses.fold(self.config.loss.0, u32::max));
        self.rng.chance(loss)
    }

    fn send_in_session<F>(
        &mut self,
        now: Nanos,
        from: NodeId,
        to: NodeId,
        channel: Channel,
        frame: F,
        out: &mut Vec<Delivery<F>>,
    ) -> Result<(), Rejected<F>> {
        let lane = channel.lane();
        let arrives = self.draw_arrival(now, from, to);
        let lost = self.draw_loss(now, from, to);
        let queue_frames_max = self.config.queue_frames_max;
        let Some(link) = self.links.get_mut(&LinkKey { from, to, lane }) else { return Err(Rejected::Unknown(frame)) };
        match link.state {
            LinkState::Idle => return Err(Rejected::NotConnected(frame)),
            LinkState::Broken { noticed_at } if now >= noticed_at => return Err(Rejected::NotConnected(frame)),
            LinkState::Broken { .. } => {
                self.stats.lost += 1;
                return Ok(());
            }
            LinkState::Up => {}
        }
        if *link.in_flight_frames(channel) >= queue_frames_max {
            return Err(Rejected::Full(frame));
        }
        if lost {
            self.stats.lost += 1;
            self.end_session(now, LinkKey { from, to, lane }, InFlight::MayArrive, out);
            return Ok(());
        }

        // A frame overtakes neither its session's `Up` nor an earlier frame of its channel.
        let at = arrives.max(link.signal_at).max(*link.last_at(channel));
        *link.last_at(channel) = at;
        *link.in_flight_frames(channel) += 1;
        out.push(Delivery { at, from, to, carried: Carried::Frame(channel, LinkSession(link.session), frame) });
        Ok(())
    }

    fn send_without_session<F: Clone>(
        &mut self,
        now: Nanos,
        from: NodeId,
        to: NodeId,
        channel: Channel,
        frame: F,
        out: &mut Vec<Delivery<F>>,
    ) -> Result<(), Rejected<F>> {
        let key = LinkKey { from, to, lane: channel.lane() };
        let Some(link) = self.links.get_mut(&key) else { return Err(Rejected::Unknown(frame)) };
        if *link.in_flight_frames(channel) >= self.config.queue_frames_max {
            return Err(Rejected::Full(frame));
        }

        if self.draw_loss(now, from, to) || self.blocked.contains(&(from, to)) {
            self.stats.lost += 1;
            return Ok(());
        }
        let copies = if self.rng.chance(self.config.duplication) { 2 } else { 1 };
        self.stats.duplicated += copies - 1;
        for _ in 0..copies {
            let mut at = self.draw_arrival(now, from, to);
            let is_held_back = self.rng.chance(self.config.reorder);
            let extra_delay =
                if is_held_back { self.rng.span(Nanos::ZERO, self.config.reorder_span) } else { Nanos::ZERO };
            let Some(link) = self.links.get_mut(&key) else { break };
            at = at.max(*link.last_at(channel));
            // A frame that is held back does not move `last_at`, so later frames overtake it.
            if is_held_back {
                self.stats.reordered += 1;
                at = at.after(extra_delay);
            } else {
                *link.last_at(channel) = at;
            }
            *link.in_flight_frames(channel) += 1;
            out.push(Delivery { at, from, to, carried: Carried::Frame(channel, ONLY_SESSION, frame.clone()) });
        }
        Ok(())
    }

    /// Draws when something that is sent now arrives. A clog delays its departure.
    fn draw_arrival(&mut self, now: Nanos, from: NodeId, to: NodeId) -> Nanos {
        let delay = self.config.delay_min.after(self.rng.exponential(self.config.delay_mean));
        let clear_at = self.clogged.get(&(from, to)).copied().unwrap_or(Nanos::ZERO);
        now.max(clear_at).after(delay)
    }

    fn on_reconnect<F>(&mut self, now: Nanos, key: LinkKey, out: &mut Vec<Delivery<F>>) {
        let LinkKey { from, to, lane } = key;
        let is_reachable = self.reaches(from, to);
        let arrives = self.draw_arrival(now, from, to);
        let Some(link) = self.links.get_mut(&key) else { return };
        link.reconnecting = false;
        if !is_reachable {
            link.state = LinkState::Idle;
            return;
        }
        link.session += 1;
        link.busy_until.clear();
        link.state = LinkState::Up;
        link.signal_at = arrives.max(link.signal_at);
        self.stats.sessions += 1;
        out.push(Delivery { at: link.signal_at, from, to, carried: Carried::Up(lane, LinkSession(link.session)) });
    }

    fn on_up<F>(&mut self, key: LinkKey, session: LinkSession, alive: bool) -> Option<NetEvent<F>> {
        let link = self.links.get_mut(&key)?;
        // The session may have been cut while its `Up` was in flight. The receiver then never sees it.
        if !alive || session.0 <= link.ended {
            return None;
        }
        assert_eq!(link.open, None, "a session begins only after the one before it ended");
        link.open = Some(session.0);
        Some(NetEvent::Up { lane: key.lane, session })
    }

    fn on_down<F>(&mut self, key: LinkKey, session: LinkSession) -> Option<NetEvent<F>> {
        let link = self.links.get_mut(&key)?;
        link.ended = link.ended.max(session.0);
        // The receiver never saw this session begin, or has crashed since, so it gets no `Down`.
        if link.open != Some(session.0) {
            return None;
        }
        link.open = None;
        Some(NetEvent::Down { lane: key.lane, session })
    }

    fn on_frame<F>(
        &mut self,
        key: LinkKey,
        channel: Channel,
        session: LinkSession,
        frame: F,
        alive: bool,
    ) -> Option<NetEvent<F>> {
        let sessions = self.config.sessions;
        let blocked = self.blocked.contains(&(key.from, key.to));
        let link = self.links.get_mut(&key)?;
        let in_flight_frames = link.in_flight_frames(channel);
        *in_flight_frames = in_flight_frames.saturating_sub(1);
        // With sessions, a block has already raised `ended`. Without them, the block is checked here.
        let valid = if sessions { link.open == Some(session.0) && session.0 > link.ended } else { !blocked };
        if !alive || !valid {
            self.stats.lost += 1;
            return None;
        }
        self.stats.arrived += 1;
        Some(NetEvent::Frame { channel, session, frame })
    }

    /// Ends the session of a link, if it has one. After separate random delays, the receiver gets a `Down` and the
    /// sender notices. A new session is tried after both.
    fn end_session<F>(&mut self, now: Nanos, key: LinkKey, in_flight: InFlight, out: &mut Vec<Delivery<F>>) {
        let LinkKey { from, to, lane } = key;
        let down = now.after(self.rng.span(Nanos::ZERO, self.config.detect_max));
        let noticed_at = now.after(self.rng.span(Nanos::ZERO, self.config.detect_max));
        let Some(link) = self.links.get_mut(&key) else { return };
        // This comes before the check of the state, because a link that is already broken can have frames in flight.
        if in_flight == InFlight::Lost {
            link.ended = link.ended.max(link.session);
        }
        if link.state != LinkState::Up {
            return;
        }
        link.state = LinkState::Broken { noticed_at };
        link.signal_at = down.max(link.signal_at);
        self.stats.sessions_ended += 1;
        out.push(Delivery { at: link.signal_at, from, to, carried: Carried::Down(lane, LinkSession(link.session)) });
        if lane == Lane::Main && self.hint_rng.chance(self.config.crash_hints) {
            link.signal_at = link.signal_at.after(self.config.delay_min);
            out.push(Delivery { at: link.signal_at, from, to, carried: Carried::CrashHint });
        }
        let at = link.signal_at;
        self.reconnect(at.max(noticed_at), key, out);
    }

    /// Schedules an attempt to begin a session, unless one is scheduled already.
    fn reconnect<F>(&mut self, not_before: Nanos, key: LinkKey, out: &mut Vec<Delivery<F>>) {
        let pause = self.rng.exponential(self.config.reconnect_mean);
        let Some(link) = self.links.get_mut(&key) else { return };
        if link.reconnecting {
            return;
        }
        link.reconnecting = true;
        let LinkKey { from, to, lane } = key;
        out.push(Delivery { at: not_before.after(pause), from, to, carried: Carried::Reconnect(lane) });
    }

    /// Schedules a new session for every link that has none and whose ends reach each other.
    fn reconnect_all<F>(&mut self, now: Nanos, out: &mut Vec<Delivery<F>>) {
        if !self.config.sessions {
            return;
        }
        let down: Vec<_> = self.links.iter().filter(|(_, l)| l.state != LinkState::Up).map(|(key, _)| *key).collect();
        for key in down {
            if self.reaches(key.from, key.to) {
                self.reconnect(now, key, out);
            }
        }
    }
}

/// Identifies a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LinkKey {
    from: NodeId,
    to: NodeId,
    lane: Lane,
}

/// What happens to the frames in flight when their session ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InFlight {
    Lost,
    /// They arrive if they are due before the receiver learns of the end.
    MayArrive,
}

const LANES: [Lane; 2] = [Lane::Main, Lane::Bulk];

/// The one session of a network without sessions.
const ONLY_SESSION: LinkSession = LinkSession(1);

#[cfg(test)]
mod tests;
