//! Connects the queue's [`Repairer`] to the other members. It runs on the store thread, between flushes.
//!
//! Its frames bypass the member, because a repair changes no replicated state. They share the connection of snapshots.

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use triune_consensus::{FRAME_HEADER_BYTES, FRAME_VERSION};
use triune_mq::{AnySegmentStore, RepairMessage, RepairStats, Repairer};
use triune_transport::tcp::TcpTransport;
use triune_transport::{Channel, Event, Nanos, NodeId, Transport as _};

use super::store_thread::{Job, Jobs};

pub(super) struct QueueRepair {
    repairer: Repairer,
    transport: Arc<TcpTransport>,
    next_tick: Instant,
}

/// Passes the frames of other members to the store thread, once that runs.
#[derive(Clone, Default)]
pub(super) struct RepairInbox(Arc<OnceLock<Weak<Jobs>>>);

impl QueueRepair {
    pub(super) fn new(transport: Arc<TcpTransport>, scrub_interval: Option<Duration>) -> Self {
        Self { repairer: Repairer::new(scrub_interval.map(Into::into)), transport, next_tick: Instant::now() }
    }

    pub(super) fn until_tick(&self) -> Duration {
        self.next_tick.saturating_duration_since(Instant::now())
    }

    pub(super) fn tick(&mut self, now: Nanos, stores: &[&AnySegmentStore]) -> RepairStats {
        let peers = self.transport.peers().into_iter().filter(|peer| peer.connected);
        let peers: Vec<_> = peers.map(|status| status.peer).collect();
        for (peer, request) in self.repairer.tick(now, stores, &peers) {
            self.send(peer, &request);
        }
        self.next_tick = Instant::now() + Duration::from(Repairer::TICK);
        self.repairer.stats()
    }

    pub(super) fn receive(&mut self, stores: &[&AnySegmentStore], peer: NodeId, body: Bytes) {
        let Ok(message) = RepairMessage::decode(body) else {
            return tracing::warn!(%peer, "dropped a repair message that cannot be decoded");
        };
        if let Some(answer) = self.repairer.receive(stores, message) {
            self.send(peer, &answer);
        }
    }

    fn send(&self, peer: NodeId, message: &RepairMessage) {
        let frame = [&FRAME_HEADER[..], &message.encode_to_vec()].concat();
        let _requested_again_if_lost = self.transport.send(peer, Channel::Bulk, frame.into());
    }
}

impl RepairInbox {
    pub(super) fn connect(&self, jobs: Weak<Jobs>) {
        self.0.get_or_init(|| jobs);
    }

    /// Removes the frames that belong to a repair.
    pub(super) fn divert(&self, events: &mut Vec<Event>) {
        events.retain(|event| match event {
            Event::Frame { from, channel: Channel::Bulk, frame, .. } if frame.starts_with(&FRAME_HEADER) => {
                if let Some(jobs) = self.0.get().and_then(Weak::upgrade) {
                    jobs.push(Job::Repair { peer: *from, body: frame.slice(FRAME_HEADER_BYTES..) });
                }
                false
            }
            _ => true,
        });
    }
}

/// The common header, with kind 0x101 and group 0.
const FRAME_HEADER: [u8; FRAME_HEADER_BYTES] = (FRAME_VERSION as u64 | 0x101 << 16).to_le_bytes();
