//! Tracks node liveness once for all groups, so that idle groups can quiesce.
//!
//! A quiescent group ([`crate::Protocol::is_quiescent`]) exchanges no heartbeats. The application keeps one
//! [`HeartbeatBatcher`] instead. It records when each node last sent any frame, sends an 8-byte heartbeat on links that
//! are otherwise idle, and reports which groups to wake when a node goes silent or returns.
//!
//! ```text
//!               a frame arrives            no frame for the minimum election timeout
//!   silent ──────────────────────▶ alive ────────────────────────────────────────────▶ silent
//!               Wake::Heard                              Wake::Silent
//! ```
//! **The application must** call [`HeartbeatBatcher::heard`] before stepping each incoming frame,
//! [`HeartbeatBatcher::sent`] for each outgoing frame, [`HeartbeatBatcher::on_quiesce`] and [`HeartbeatBatcher::awake`]
//! when a replica changes state, and [`HeartbeatBatcher::tick`] at [`HeartbeatBatcher::next_deadline`]. It executes
//! each [`HeartbeatEffect`] immediately.
//!
//! 1. A quiescent follower wakes at most one heartbeat after its leader's node has been silent for the minimum election
//!    timeout. If that node is already silent, the follower wakes immediately.
//! 2. Monitoring is mutual: both nodes send heartbeats, so neither mistakes quiescence for a failure.
//! 3. A silent node is reported once, until it is heard from again.
//! 4. Safety does not depend on this module. A needless wake-up costs messages, and a late one costs time.
//! 5. Without a quiescent group there is no timer and no frame.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use triune_transport::{GroupId, Nanos, NodeId};

use crate::{FRAME_HEADER_BYTES, FRAME_VERSION, Wake};

/// The second header field of a node-level heartbeat. A replica's frame has 0 there.
const BEAT: u16 = 1;
/// The limit on tracked nodes. A group that depends on an untracked node stays awake.
const PEERS_MAX: usize = 1_024;

/// Returns the node-level heartbeat frame. Send it on [`triune_transport::Channel::Heartbeat`].
pub fn heartbeat_frame() -> Bytes {
    let mut buf = BytesMut::with_capacity(FRAME_HEADER_BYTES);
    buf.put_u16_le(FRAME_VERSION);
    buf.put_u16_le(BEAT);
    // The third field is the group, which a node-level heartbeat does not use.
    buf.put_u32_le(0);
    buf.freeze()
}

/// Whether `frame` is a node-level heartbeat.
pub fn is_heartbeat(frame: &[u8]) -> bool {
    frame.len() == FRAME_HEADER_BYTES && frame.get(2..4) == Some(&BEAT.to_le_bytes()[..])
}

/// The nodes that a quiescent replica monitors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Monitored {
    /// A follower: its leader's node.
    Leader(NodeId),
    /// A leader: the nodes of its peers.
    Peers(BTreeSet<NodeId>),
}

/// An action that the application must execute immediately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeartbeatEffect {
    /// Send [`heartbeat_frame`] to this node.
    Send(NodeId),
    /// Step the group's replica with [`crate::Input::Wake`].
    Wake(GroupId, Wake),
}

/// The liveness of one other node.
#[derive(Clone, Debug)]
struct Peer {
    heard_at: Option<Nanos>,
    /// When this node gets a heartbeat, unless another frame goes to it first.
    send_at: Nanos,
    /// While this is set, no follower of this node quiesces.
    silent: bool,
    /// The quiescent groups that depend on this node.
    monitored_by: BTreeSet<GroupId>,
}

/// Replaces the heartbeats of all quiescent groups with one heartbeat per node.
#[derive(Clone, Debug)]
pub struct HeartbeatBatcher {
    heartbeat: Nanos,
    timeout: Nanos,
    peers: BTreeMap<NodeId, Peer>,
    groups: BTreeMap<GroupId, Monitored>,
}

impl HeartbeatBatcher {
    /// Creates an empty batcher. `heartbeat` and `timeout` are the replicas' heartbeat interval and minimum election
    /// timeout.
    pub const fn new(heartbeat: Nanos, timeout: Nanos) -> Self {
        Self { heartbeat, timeout, peers: BTreeMap::new(), groups: BTreeMap::new() }
    }

    /// The number of quiescent groups.
    pub fn quiescent_groups(&self) -> usize {
        self.groups.len()
    }

    /// Records a frame received from a node.
    pub fn heard(&mut self, now: Nanos, node: NodeId, out: &mut Vec<HeartbeatEffect>) {
        let Some(peer) = self.peer(node) else { return };
        peer.heard_at = Some(now);
        if peer.silent {
            peer.silent = false;
            for group in &peer.monitored_by {
                out.push(HeartbeatEffect::Wake(*group, Wake::Heard(node)));
            }
        }
    }

    /// Records a frame sent to a node. That node then needs no heartbeat for up to 1.1 intervals.
    pub fn sent(&mut self, now: Nanos, node: NodeId) {
        let send_at = now.after(self.heartbeat).after(self.grace());
        if let Some(peer) = self.peer(node) {
            peer.send_at = send_at;
        }
    }

    /// Starts monitoring nodes for a replica that quiesced.
    pub fn on_quiesce(&mut self, now: Nanos, group: GroupId, monitored: Monitored, out: &mut Vec<HeartbeatEffect>) {
        self.awake(group);
        let timeout = self.timeout;
        for node in monitored.nodes() {
            let follows = matches!(monitored, Monitored::Leader(_));
            let Some(peer) = self.peer(node) else {
                // The node cannot be tracked, so a follower would not notice its failure.
                if follows {
                    out.push(HeartbeatEffect::Wake(group, Wake::Silent(node)));
                }
                continue;
            };
            peer.monitored_by.insert(group);
            peer.silent = peer.is_overdue(now, timeout);
            // A leader may quiesce while a peer is silent. A follower must stay awake to replace its leader.
            if peer.silent && follows {
                out.push(HeartbeatEffect::Wake(group, Wake::Silent(node)));
            }
        }
        self.groups.insert(group, monitored);
    }

    /// Stops monitoring for a replica that woke or was removed.
    pub fn awake(&mut self, group: GroupId) {
        let Some(monitored) = self.groups.remove(&group) else { return };
        for node in monitored.nodes() {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.monitored_by.remove(&group);
            }
        }
    }

    /// When to call [`HeartbeatBatcher::tick`] next. `None`: no group is quiescent.
    pub fn next_deadline(&self) -> Option<Nanos> {
        let monitored = self.peers.values().filter(|peer| !peer.monitored_by.is_empty());
        monitored
            .map(|peer| {
                // A node that is already silent cannot time out.
                let silent_at = peer.heard_at.filter(|_| !peer.silent).map(|at| at.after(self.timeout));
                silent_at.map_or(peer.send_at, |at| at.min(peer.send_at))
            })
            .min()
    }

    /// Sends the heartbeats that are due and detects silent nodes.
    pub fn tick(&mut self, now: Nanos, out: &mut Vec<HeartbeatEffect>) {
        for (node, peer) in self.peers.iter_mut().filter(|(_, peer)| !peer.monitored_by.is_empty()) {
            if now >= peer.send_at {
                peer.send_at = now.after(self.heartbeat);
                out.push(HeartbeatEffect::Send(*node));
            }
            if !peer.silent && peer.is_overdue(now, self.timeout) {
                peer.silent = true;
                for group in &peer.monitored_by {
                    out.push(HeartbeatEffect::Wake(*group, Wake::Silent(*node)));
                }
            }
        }
    }

    /// How late the next frame of an awake group may be, before a heartbeat takes its place.
    ///
    /// Such a group sends a frame in each interval, but timers fire a little late. Without this grace period, a
    /// heartbeat would be sent just before most of those frames. It is short enough that one lost heartbeat never makes
    /// a node silent.
    fn grace(&self) -> Nanos {
        let margin = self.timeout.0.saturating_sub(self.heartbeat.0.saturating_mul(2));
        Nanos(self.heartbeat.0.min(margin) / 10)
    }

    /// Returns a node's entry, and creates it if there is capacity.
    fn peer(&mut self, node: NodeId) -> Option<&mut Peer> {
        let full = self.peers.len() >= PEERS_MAX;
        if full && !self.peers.contains_key(&node) {
            return None;
        }
        let blank = || Peer { heard_at: None, send_at: Nanos::ZERO, silent: true, monitored_by: BTreeSet::new() };
        Some(self.peers.entry(node).or_insert_with(blank))
    }
}

impl Peer {
    fn is_overdue(&self, now: Nanos, timeout: Nanos) -> bool {
        self.heard_at.is_none_or(|at| now >= at.after(timeout))
    }
}

impl Monitored {
    fn nodes(&self) -> Vec<NodeId> {
        match self {
            Self::Leader(node) => vec![*node],
            Self::Peers(nodes) => nodes.iter().copied().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn ms(n: u64) -> Nanos {
        Nanos::from_millis(n)
    }

    fn beat() -> HeartbeatBatcher {
        HeartbeatBatcher::new(ms(100), ms(1_000))
    }

    fn peers(nodes: &[NodeId]) -> Monitored {
        Monitored::Peers(nodes.iter().copied().collect())
    }

    fn at(
        beat: &mut HeartbeatBatcher,
        now: Nanos,
        what: impl FnOnce(&mut HeartbeatBatcher, Nanos, &mut Vec<HeartbeatEffect>),
    ) -> Vec<HeartbeatEffect> {
        let mut out = Vec::new();
        what(beat, now, &mut out);
        out
    }

    #[test]
    fn a_heartbeat_is_distinguished_from_a_replica_frame() {
        assert!(is_heartbeat(&heartbeat_frame()));
        assert!(!is_heartbeat(&[1, 0, 0, 0, 0, 0, 0, 0]));
        assert!(!is_heartbeat(&[1, 0, 1, 0, 0, 0, 0, 0, 9]) && !is_heartbeat(&[]));
    }

    #[test]
    fn no_quiescent_group_means_no_timer() {
        let mut beat = beat();
        assert_eq!(at(&mut beat, ms(5), |b, now, out| b.heard(now, A, out)), []);
        assert_eq!(beat.next_deadline(), None);
        assert_eq!(at(&mut beat, ms(9_000), HeartbeatBatcher::tick), []);
    }

    #[test]
    fn many_groups_under_one_node_share_one_frame_a_heartbeat() {
        let mut beat = beat();
        at(&mut beat, ms(1_000), |b, now, out| b.heard(now, A, out));
        for group in 1..200 {
            at(&mut beat, ms(1_000), |b, now, out| b.on_quiesce(now, GroupId(group), Monitored::Leader(A), out));
        }
        let mut frames = 0;
        for n in 0..50 {
            let now = ms(1_000 + n * 100);
            at(&mut beat, now, |b, now, out| b.heard(now, A, out));
            frames += at(&mut beat, now, HeartbeatBatcher::tick).len();
        }
        assert_eq!(frames, 50);
        // Other traffic counts as a heartbeat.
        beat.sent(ms(6_050), A);
        at(&mut beat, ms(6_050), |b, now, out| b.heard(now, A, out));
        assert_eq!(at(&mut beat, ms(6_100), HeartbeatBatcher::tick), []);
        assert_eq!(beat.next_deadline(), Some(ms(6_160)));
    }

    #[test]
    fn the_frames_of_an_awake_group_replace_the_heartbeats_even_if_they_are_a_little_late() {
        let mut beat = beat();
        beat.sent(ms(0), A);
        at(&mut beat, ms(0), |b, now, out| b.on_quiesce(now, GroupId(1), peers(&[A]), out));
        for n in 1..50 {
            let now = ms(n * 102);
            assert_eq!(at(&mut beat, now, HeartbeatBatcher::tick), []);
            beat.sent(now, A);
        }
    }

    #[test]
    fn two_heartbeats_follow_a_frame_within_the_shortest_timeout() {
        let timeout = ms(201);
        let mut beat = HeartbeatBatcher::new(ms(100), timeout);
        beat.sent(ms(0), A);
        at(&mut beat, ms(0), |b, now, out| b.on_quiesce(now, GroupId(1), peers(&[A]), out));
        for _ in 0..2 {
            let now = beat.next_deadline().unwrap();
            assert!(now < timeout);
            assert_eq!(at(&mut beat, now, HeartbeatBatcher::tick), [HeartbeatEffect::Send(A)]);
        }
    }

    #[test]
    fn a_silent_node_wakes_its_groups_once_and_its_return_wakes_the_rest() {
        let mut beat = beat();
        at(&mut beat, ms(1_000), |b, now, out| b.heard(now, A, out));
        at(&mut beat, ms(1_000), |b, now, out| b.heard(now, B, out));
        at(&mut beat, ms(1_000), |b, now, out| b.on_quiesce(now, GroupId(1), Monitored::Leader(A), out));
        at(&mut beat, ms(1_000), |b, now, out| b.on_quiesce(now, GroupId(2), peers(&[A, B]), out));
        at(&mut beat, ms(1_900), |b, now, out| b.heard(now, B, out));
        let wakes = |effects: Vec<HeartbeatEffect>| {
            let wake =
                |effect| if let HeartbeatEffect::Wake(group, wake) = effect { Some((group.0, wake)) } else { None };
            effects.into_iter().filter_map(wake).collect::<Vec<_>>()
        };
        assert_eq!(wakes(at(&mut beat, ms(1_999), HeartbeatBatcher::tick)), []);
        assert_eq!(
            wakes(at(&mut beat, ms(2_000), HeartbeatBatcher::tick)),
            [(1, Wake::Silent(A)), (2, Wake::Silent(A))]
        );
        beat.awake(GroupId(1));
        assert_eq!(wakes(at(&mut beat, ms(2_500), HeartbeatBatcher::tick)), [], "reported once");
        at(&mut beat, ms(2_500), |b, now, out| b.heard(now, B, out));
        assert_eq!(wakes(at(&mut beat, ms(2_600), |b, now, out| b.heard(now, A, out))), [(2, Wake::Heard(A))]);
        assert_eq!(wakes(at(&mut beat, ms(2_700), |b, now, out| b.heard(now, A, out))), []);
    }

    #[test]
    fn a_dead_leader_prevents_quiescence_and_a_dead_follower_does_not() {
        let mut beat = beat();
        at(&mut beat, ms(1_000), |b, now, out| b.heard(now, A, out));
        assert_eq!(at(&mut beat, ms(3_000), |b, now, out| b.on_quiesce(now, GroupId(1), peers(&[A, B]), out)), []);
        let woken = [HeartbeatEffect::Wake(GroupId(2), Wake::Silent(A))];
        assert_eq!(
            at(&mut beat, ms(3_000), |b, now, out| b.on_quiesce(now, GroupId(2), Monitored::Leader(A), out)),
            woken
        );
        // The peer is back, so the leader must wake to update it.
        let back = at(&mut beat, ms(3_100), |b, now, out| b.heard(now, B, out));
        assert_eq!(back, [HeartbeatEffect::Wake(GroupId(1), Wake::Heard(B))]);
    }
}
