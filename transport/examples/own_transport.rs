//! A transport of your own, and the contract suite that checks it. This one passes frames through a hub in memory.
//!
//! ```sh
//! cargo run -p triune-transport --features examples --example own_transport
//! cargo test -p triune-transport --features examples --example own_transport
//! ```

#![allow(clippy::print_stdout, reason = "an example")]

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::Notify;
use triune_transport::{Channel, Event, Lane, LinkSession, NodeId, SendError, Transport};

const FRAME_BYTES_MAX: usize = 16 << 20;
const QUEUE_FRAMES_MAX: usize = 64;

/// One node's end of the network.
struct Endpoint {
    id: NodeId,
    hub: Arc<Mutex<Hub>>,
}

#[async_trait]
impl Transport for Endpoint {
    fn local(&self) -> NodeId {
        self.id
    }

    /// It never waits: a frame is either queued or returned.
    fn send(&self, to: NodeId, channel: Channel, frame: Bytes) -> Result<(), SendError> {
        let mut hub = self.hub();
        if hub.inbox(self.id).is_closed {
            return Err(SendError::Closed(frame));
        }
        if to == self.id || !hub.inboxes.contains_key(&to) {
            return Err(SendError::Unknown(frame));
        }
        if frame.len() > FRAME_BYTES_MAX {
            return Err(SendError::TooLarge(frame));
        }
        let inbox = hub.inbox(to);
        let Some(&session) = inbox.sessions.get(&self.id) else { return Err(SendError::NotConnected(frame)) };
        let queued = inbox.queued.entry((self.id, channel)).or_default();
        if *queued == QUEUE_FRAMES_MAX {
            return Err(SendError::Full(frame));
        }
        *queued += 1;
        inbox.push(Event::Frame { from: self.id, session, channel, frame });
        Ok(())
    }

    /// It is cancel safe, because nothing is awaited between taking an event and returning it.
    async fn recv(&self) -> Option<Event> {
        loop {
            let changed = {
                let mut hub = self.hub();
                let inbox = hub.inbox(self.id);
                if !inbox.events.is_empty() || inbox.is_closed {
                    return inbox.pop();
                }
                // Created under the lock, so that no wake-up is missed.
                Arc::clone(&inbox.changed).notified_owned()
            };
            changed.await;
        }
    }

    /// Accepted frames are already with their receivers, so there is nothing to drain.
    async fn shutdown(&self, _drain_ms: u64) {
        let mut hub = self.hub();
        let peers: Vec<NodeId> = hub.inboxes.keys().copied().collect();
        for peer in peers {
            hub.disconnect(self.id, peer);
        }
        let inbox = hub.inbox(self.id);
        inbox.is_closed = true;
        inbox.changed.notify_waiters();
    }
}

impl Endpoint {
    /// Adds a node, and connects it to all others.
    fn join(hub: &Arc<Mutex<Hub>>, id: NodeId) -> Self {
        let endpoint = Self { id, hub: Arc::clone(hub) };
        endpoint.hub().add(id);
        endpoint
    }

    fn hub(&self) -> MutexGuard<'_, Hub> {
        self.hub.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Default)]
struct Hub {
    inboxes: BTreeMap<NodeId, Inbox>,
    last_session: u64,
}

impl Hub {
    fn inbox(&mut self, id: NodeId) -> &mut Inbox {
        self.inboxes.entry(id).or_default()
    }

    fn add(&mut self, id: NodeId) {
        let peers: Vec<NodeId> = self.inboxes.iter().filter(|(_, inbox)| !inbox.is_closed).map(|(id, _)| *id).collect();
        self.inboxes.insert(id, Inbox::default());
        for peer in peers {
            self.connect(id, peer);
        }
    }

    /// Each connection is a new session. That is how a protocol learns that frames may have been lost.
    fn connect(&mut self, a: NodeId, b: NodeId) {
        self.last_session += 1;
        let session = LinkSession(self.last_session);
        for (id, peer) in [(a, b), (b, a)] {
            let inbox = self.inbox(id);
            inbox.sessions.insert(peer, session);
            for lane in [Lane::Main, Lane::Bulk] {
                inbox.push(Event::Up { peer, lane, session });
            }
        }
    }

    fn disconnect(&mut self, a: NodeId, b: NodeId) {
        for (id, peer) in [(a, b), (b, a)] {
            let inbox = self.inbox(id);
            let Some(session) = inbox.sessions.remove(&peer) else { continue };
            for lane in [Lane::Main, Lane::Bulk] {
                inbox.push(Event::Down { peer, lane, session });
            }
        }
    }
}

#[derive(Default)]
struct Inbox {
    events: VecDeque<Event>,
    /// The open session from each peer.
    sessions: BTreeMap<NodeId, LinkSession>,
    /// Frames are counted by sender and channel, so that a backlog of log entries cannot block a heartbeat.
    queued: BTreeMap<(NodeId, Channel), usize>,
    changed: Arc<Notify>,
    is_closed: bool,
}

impl Inbox {
    fn push(&mut self, event: Event) {
        self.events.push_back(event);
        self.changed.notify_waiters();
    }

    fn pop(&mut self) -> Option<Event> {
        let event = self.events.pop_front()?;
        if let Event::Frame { from, channel, .. } = event {
            self.queued.entry((from, channel)).and_modify(|queued| *queued -= 1);
        }
        Some(event)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), SendError> {
    let hub = Arc::default();
    let sender = Endpoint::join(&hub, NodeId(1));
    let receiver = Endpoint::join(&hub, NodeId(2));
    sender.send(receiver.local(), Channel::Log, "append 7".into())?;
    sender.shutdown(0).await;
    receiver.shutdown(0).await;
    while let Some(event) = receiver.recv().await {
        println!("{event:?}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use triune_transport::contract::World;

    use super::*;

    /// Lets the suite create and disturb networks.
    struct Hubs;

    #[async_trait(?Send)]
    impl World for Hubs {
        type End = Endpoint;

        async fn ends(&mut self, n: u64) -> Vec<Endpoint> {
            let hub = Arc::default();
            (1..=n).map(|id| Endpoint::join(&hub, NodeId(id))).collect()
        }

        async fn cut(&mut self, ends: &[Endpoint], a: NodeId, b: NodeId) {
            ends[0].hub().disconnect(a, b);
        }

        async fn heal(&mut self, ends: &[Endpoint], a: NodeId, b: NodeId) {
            ends[0].hub().connect(a, b);
        }

        async fn pause(&mut self) {
            tokio::task::yield_now().await;
        }

        fn frame_bytes_max(&self) -> usize {
            FRAME_BYTES_MAX
        }
    }

    macro_rules! run {
        ($case:path) => {
            tokio::runtime::Builder::new_current_thread().build().unwrap().block_on($case(&mut Hubs))
        };
    }
    triune_transport::transport_contract!(run);
}
