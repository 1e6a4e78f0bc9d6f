//! Connects the [`Repairer`], which finds corrupt records and fetches good copies, to a timer and to the other members.
//!
//! The repairer runs on the member's store thread, which writes the state files, between two of its flushes. Its frames
//! bypass the log, because a repair changes no replicated state. They share the connection of snapshots.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::oneshot;
use triune_member::MemberClient;
use triune_member::host::Host;
use triune_transport::{Channel, GroupId, NodeId, Service, ServiceId};

use crate::{AnySegmentStore, GroupStores, RepairMessage, RepairStats, Repairer, SegmentStore};

/// The repair of one member's corrupt records. A clone shares it.
#[derive(Clone, Debug)]
pub(super) struct Repair {
    /// The state machine. It is locked only on the store thread.
    repairer: Arc<Mutex<Repairer>>,
    /// A copy of the repairer's counters, so that reading them never waits for the disk.
    stats: Arc<Mutex<RepairStats>>,
    member_client: Weak<MemberClient>,
}

impl Repair {
    /// Registers for the frames of other members, and starts the timer.
    pub(super) fn start(host: &mut Host, scrub_interval: Option<Duration>) -> Self {
        let repairer = Arc::new(Mutex::new(Repairer::new(scrub_interval.map(Into::into))));
        let repair = Self { repairer, stats: Arc::default(), member_client: Arc::downgrade(host.member_client()) };
        host.route(SERVICE, Arc::new(repair.clone()));
        host.spawn(repair.clone().run());
        repair
    }

    /// Returns the corruption that was found and repaired so far.
    pub(super) fn stats(&self) -> RepairStats {
        *self.stats.lock()
    }

    async fn run(self) {
        let started = Instant::now();
        loop {
            // Waiting for each tick keeps them from piling up behind a slow disk.
            let (done, is_done) = oneshot::channel::<()>();
            self.with_stores(move |this, stores| {
                this.tick(started, stores);
                drop(done);
            });
            let _dropped = is_done.await;
            tokio::time::sleep(Repairer::TICK.into()).await;
        }
    }

    /// Lets the repairer do a step, and sends its requests. It runs on the store thread.
    fn tick(&self, started: Instant, stores: &GroupStores<'_>) {
        let Some(member_client) = self.member_client.upgrade() else { return };
        let Some(transport) = member_client.transport() else { return };
        let table = Arc::clone(&member_client.topology().borrow().placement);
        // Every member has a replica of group 0, so all connected peers can help. A data group is only on the
        // members that its row in the placement table names.
        let peers = |group| {
            let row = table.rows.get(&GroupId(group));
            let connected = transport.peers().into_iter().filter(|it| it.connected).map(|it| it.peer);
            connected.filter(|peer| row.is_none_or(|row| row.names(*peer))).collect()
        };

        let mut repairer = self.repairer.lock();
        let now = started.elapsed().into();
        for (peer, request) in repairer.tick(now, stores, peers) {
            self.send(peer, &request);
        }
        *self.stats.lock() = repairer.stats();
    }

    fn send(&self, peer: NodeId, message: &RepairMessage) {
        if let Some(transport) = self.member_client.upgrade().and_then(|member_client| member_client.transport()) {
            let _requested_again_if_lost =
                transport.send(peer, SERVICE.channel, SERVICE.frame(&message.encode_to_vec()));
        }
    }

    /// Runs `work` on the store thread, with the segment store of each group.
    fn with_stores(&self, work: impl FnOnce(&Self, &GroupStores<'_>) + Send + 'static) {
        let Some(member_client) = self.member_client.upgrade() else { return };
        let this = self.clone();
        member_client.with_files(move |files| {
            let stores =
                files.iter().filter_map(|(group, file)| Some((group.0, SegmentStore::of(*file)? as &AnySegmentStore)));
            work(&this, &stores.collect());
        });
    }
}

impl Service for Repair {
    fn receive(&self, peer: NodeId, body: Bytes) {
        self.with_stores(move |this, stores| {
            let Ok(message) = RepairMessage::decode(body) else {
                return tracing::warn!(%peer, "dropped a repair message that cannot be decoded");
            };
            if let Some(reply) = this.repairer.lock().receive(stores, message) {
                this.send(peer, &reply);
            }
        });
    }
}

const SERVICE: ServiceId = ServiceId { number: 0x101, channel: Channel::Bulk };
