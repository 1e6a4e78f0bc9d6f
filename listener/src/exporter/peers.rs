//! Metrics of the network between members, and the probe that measures round trips.
//!
//! The transport identifies a peer by its disk ID, which changes when the member starts with an empty data directory.
//! As in etcd, the label `To` holds the member id.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use triune_member::api::Output;
use triune_member::system::MemberRecord;
use triune_member::{MemberClient, Observer};
use triune_transport::{ExchangeError, NodeId, Transport};

use crate::metrics::Page;

/// The members by their current disk id.
#[derive(Debug, Default)]
pub(super) struct PeerMetrics(Mutex<BTreeMap<NodeId, Peer>>);

#[derive(Clone, Debug)]
struct Peer {
    member_id: u64,
    round_trip: Histogram,
}

impl PeerMetrics {
    /// Follows the member table. The series of a removed member disappear.
    fn set_members(&self, members: &[MemberRecord]) {
        let mut peers = self.0.lock();
        peers.retain(|disk, _| members.iter().any(|member| member.disk == disk.0));
        for member in members {
            peers.entry(NodeId(member.disk)).or_insert_with(|| Peer {
                member_id: member.member_id,
                round_trip: Histogram::new(exponential_buckets(0.0001, 2.0, 16)),
            });
        }
    }

    /// Measures the round trip to each connected peer periodically, until it is dropped.
    pub(super) async fn probe(self: Arc<Self>, member_client: Arc<MemberClient>) {
        loop {
            tokio::time::sleep(PROBE_EVERY).await;
            let Some(transport) = member_client.transport() else { return };
            for status in transport.peers() {
                let Some(peer) = self.peer(status.peer).filter(|_| status.connected) else { continue };
                match transport.round_trip(&status, PROBE_WITHIN).await {
                    Ok(took) => peer.round_trip.observe(took.as_secs_f64()),
                    Err(ExchangeError::Timeout) => peer.round_trip.observe(PROBE_WITHIN.as_secs_f64()),
                    Err(error) => tracing::debug!(peer = %status.peer, %error, "round-trip probe failed"),
                }
            }
        }
    }

    pub(super) fn export(&self, page: &mut Page, transport: &dyn Transport) {
        let stats = transport.stats();
        page.counter("etcd_network_peer_sent_bytes", "Bytes sent to all peers", stats.bytes_sent);
        page.counter("etcd_network_peer_received_bytes", "Bytes received from all peers", stats.bytes_received);
        page.counter("triune_peer_frames_sent", "Frames sent to peers", stats.frames_sent);
        page.counter("triune_peer_frames_received", "Frames received from peers", stats.frames_received);
        page.counter("triune_peer_connects", "Connections established to peers", stats.connects);
        page.counter("triune_peer_sends_too_large", "Frames not sent because of their size", stats.sends_too_large);
        page.counter("triune_peer_sends_queue_full", "Frames not sent because a queue was full", stats.sends_full);

        let mut failures = Vec::new();
        let mut round_trips = Vec::new();
        for status in transport.peers() {
            let Some(peer) = self.peer(status.peer) else { continue };
            let to = [("To", format!("{:x}", peer.member_id))];
            failures.push((to.clone(), ConstCounter::new(status.sends_failed)));
            round_trips.push((to, peer.round_trip));
        }
        page.family("etcd_network_peer_sent_failures", "Frames not sent to a disconnected or congested peer", failures);
        page.family("etcd_network_peer_round_trip_time_seconds", "Round-trip time to a peer", round_trips);
    }

    fn peer(&self, disk: NodeId) -> Option<Peer> {
        self.0.lock().get(&disk).cloned()
    }
}

impl Observer for PeerMetrics {
    fn observe(&self, output: Output) -> Option<Output> {
        if let Output::Members(members) = &output {
            self.set_members(members);
        }
        Some(output)
    }
}

const PROBE_EVERY: Duration = Duration::from_secs(5);
/// A peer that does not respond in time is recorded with this value, which is above the last bucket.
const PROBE_WITHIN: Duration = Duration::from_secs(4);
