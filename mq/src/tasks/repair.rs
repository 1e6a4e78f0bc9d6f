//! Connects the [`Repairer`] to the other members. It runs on the member's store thread, between flushes.
//!
//! Its frames bypass the log, because a repair changes no replicated state. They share the connection of snapshots.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::oneshot;
use triune_member::Bridge;
use triune_member::host::Host;
use triune_member::placement::is_data_group;
use triune_transport::{Channel, GroupId, NodeId, Service, ServiceId};

use crate::{AnySegmentStore, RepairMessage, RepairStats, Repairer, SHARDS_MAX, SegmentStore, ShardStores};

/// The repair of one member's damaged records. A clone shares it.
#[derive(Clone, Debug)]
pub(super) struct Repair {
    /// Locked only on the store thread.
    repairer: Arc<Mutex<Repairer>>,
    stats: Arc<Mutex<RepairStats>>,
    bridge: Weak<Bridge>,
}

impl Repair {
    pub(super) fn start(host: &mut Host, scrub_interval: Option<Duration>) -> Self {
        let repairer = Arc::new(Mutex::new(Repairer::new(scrub_interval.map(Into::into))));
        let repair = Self { repairer, stats: Arc::default(), bridge: Arc::downgrade(host.bridge()) };
        host.route(SERVICE, Arc::new(repair.clone()));
        host.spawn(repair.clone().run());
        repair
    }

    /// Returns what it has found and repaired so far.
    pub(super) fn stats(&self) -> RepairStats {
        *self.stats.lock()
    }

    async fn run(self) {
        let started = Instant::now();
        loop {
            // Waiting for each tick keeps them from piling up behind a slow disk.
            let (done, is_done) = oneshot::channel::<()>();
            self.with_shards(move |this, shards| {
                this.tick(started, shards);
                drop(done);
            });
            let _dropped = is_done.await;
            tokio::time::sleep(Repairer::TICK.into()).await;
        }
    }

    fn tick(&self, started: Instant, shards: &ShardStores<'_>) {
        let Some(bridge) = self.bridge.upgrade() else { return };
        let Some(transport) = bridge.transport() else { return };
        let table = Arc::clone(&bridge.topology().borrow().placement);
        let peers = |shard| {
            let row = table.rows.get(&GroupId(shard)).filter(|_| is_data_group(GroupId(shard)));
            let connected = transport.peers().into_iter().filter(|it| it.connected).map(|it| it.peer);
            connected.filter(|peer| row.is_none_or(|row| row.names(*peer))).collect()
        };
        let (mut repairer, now) = (self.repairer.lock(), started.elapsed().into());
        repairer.tick(now, shards, peers).iter().for_each(|(peer, request)| self.send(*peer, request));
        *self.stats.lock() = repairer.stats();
        shards.values().for_each(|shard| shard.free_idle_buffer(now));
    }

    fn send(&self, peer: NodeId, message: &RepairMessage) {
        if let Some(transport) = self.bridge.upgrade().and_then(|bridge| bridge.transport()) {
            let _requested_again_if_lost =
                transport.send(peer, SERVICE.channel, SERVICE.frame(&message.encode_to_vec()));
        }
    }

    fn with_shards(&self, work: impl FnOnce(&Self, &ShardStores<'_>) + Send + 'static) {
        let (this, Some(bridge)) = (self.clone(), self.bridge.upgrade()) else { return };
        bridge.with_files(move |files| {
            let shards = files.iter().filter(|(group, _)| group.0 < SHARDS_MAX || is_data_group(**group));
            let shards =
                shards.filter_map(|(group, file)| Some((group.0, SegmentStore::of(*file)? as &AnySegmentStore)));
            work(&this, &shards.collect());
        });
    }
}

impl Service for Repair {
    fn receive(&self, peer: NodeId, body: Bytes) {
        self.with_shards(move |this, shards| {
            let Ok(message) = RepairMessage::decode(body) else {
                return tracing::warn!(%peer, "dropped a repair message that cannot be decoded");
            };
            this.repairer.lock().receive(shards, message).inspect(|answer| this.send(peer, answer));
        });
    }
}

const SERVICE: ServiceId = ServiceId { number: 0x101, channel: Channel::Bulk };
