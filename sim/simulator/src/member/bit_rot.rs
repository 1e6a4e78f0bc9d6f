//! Flips bits in segment files, and runs each member's repairer over a network that loses, delays and reorders.
//!
//! 1. No client gets a wrong record. The clients' own checkers verify that.
//! 2. When the faults end, every chunk of every member is readable again.
//!
//! A flip must leave a copy even if disks are lost. So there is one at a time, in bytes that enough members have.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use triune_consensus::Position;
use triune_member::placement::is_data_group;
use triune_mq::testing::tables::{RECORDS, TOPICS};
use triune_mq::testing::{AnySegmentStore, RepairMessage, Repairer, SegmentStore};
use triune_sim::{Counters, Rng};
use triune_storage::{Disk, Fate, KeyRange, MemDisk, OpenMode, OrderedStore};
use triune_transport::{GroupId, Nanos, NodeId};

use crate::member::files::Store;
use crate::member::node::Node;

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 2] = ["bit flipped", "chunk repaired"];

pub struct BitRot {
    rng: Rng,
    is_enabled: bool,
    has_begun: bool,
    planned: Option<Flip>,
    /// The last flip, until its group is readable on its node. A snapshot may keep the corrupt file.
    done: Option<Flip>,
    /// By node, with the incarnation that it belongs to.
    repairers: BTreeMap<usize, (u64, Repairer)>,
    /// Each with its sender and receiver.
    in_flight: Vec<(NodeId, NodeId, RepairMessage)>,
}

struct Flip {
    node: usize,
    group: GroupId,
    store: Arc<Store>,
    disk: MemDisk,
    topic: u64,
    path: String,
    at: usize,
    /// The byte was written by then.
    position: Position,
}

impl BitRot {
    pub const STEP: Nanos = Nanos::from_millis(50);

    /// Seeds that remove members must not enable it: the last member may be the corrupt one.
    pub fn new(rng: &Rng, is_enabled: bool) -> Self {
        let (rng, repairers) = (rng.fork("damage"), BTreeMap::new());
        Self { rng, is_enabled, has_begun: false, planned: None, done: None, repairers, in_flight: Vec::new() }
    }

    pub const fn has_begun(&self) -> bool {
        self.has_begun
    }

    pub const fn is_repaired(&self) -> bool {
        self.done.is_none()
    }

    pub fn step(&mut self, now: Nanos, nodes: &[Node], is_quiet: bool, counters: &mut Counters) {
        self.done.take_if(|flip| {
            let (store, disk) = nodes[flip.node].files.store(flip.group);
            is_readable(&store, &disk, &[(Unbounded, Unbounded)])
        });
        if self.is_enabled && !is_quiet && self.done.is_none() {
            self.planned =
                self.planned.take().filter(|flip| flip.is_in_current_store(nodes)).or_else(|| self.plan(nodes));
            self.done = self.planned.take_if(|flip| flip.has_enough_copies(nodes));
            if self.done.as_ref().is_some_and(|flip| flip.apply(1 << self.rng.below(8))) {
                counters.hit("bit flipped");
                self.has_begun = true;
            }
        }
        if self.has_begun {
            self.repair(now, nodes, counters);
        }
    }

    fn plan(&mut self, nodes: &[Node]) -> Option<Flip> {
        let node = self.rng.index(nodes.len())?;
        let group = GroupId(*self.rng.pick(&Vec::from_iter(nodes[node].stores().into_keys()))?);
        // The files of an unfinished snapshot are not the store's yet.
        if nodes[node].files.receiving.contains_key(&group) {
            return None;
        }
        let (store, disk) = nodes[node].files.store(group);
        let topic =
            topic_number(&store, self.rng.pick(&[crate::member::queue::TOPIC, crate::member::cleanup::TOPIC])?)?;
        let name = disk.list("mq").unwrap().into_iter().find(|name| name.starts_with(&format!("{topic:06}-")))?;
        let path = format!("mq/{name}");
        let at = self.rng.index(disk.open(&path, OpenMode::Read).unwrap().len().unwrap() as usize)?;
        Some(Flip { node, group, position: nodes[node].flushed(group), store, disk, topic, path, at })
    }

    fn repair(&mut self, now: Nanos, nodes: &[Node], counters: &mut Counters) {
        self.rng.shuffle(&mut self.in_flight);
        let mut arriving = self.in_flight.split_off(self.in_flight.len() / 2);
        arriving.retain(|_| self.rng.below(8) > 0);
        for (n, node) in nodes.iter().enumerate().filter(|(_, node)| node.member.is_some() && !node.paused) {
            if self.repairers.get(&n).is_none_or(|(life, _)| *life != node.life) {
                self.repairers.insert(n, (node.life, Repairer::new(Some(Nanos::from_secs(2)))));
            }
            let (_, repairer) = self.repairers.get_mut(&n).unwrap();
            let stores =
                Vec::from_iter(node.stores().into_keys().map(|group| (group, node.files.store(GroupId(group)).0)));
            let stores = stores.iter().map(|(group, store)| (*group, &**store as &AnySegmentStore)).collect();
            let peers: Vec<_> = nodes.iter().filter(|it| !it.gone && it.id != node.id).map(|it| it.id).collect();
            let (mut sent, before) = (repairer.tick(now, &stores, |_| peers.clone()), repairer.stats().repaired);
            for (from, _, message) in arriving.extract_if(.., |(_, to, _)| *to == node.id) {
                sent.extend(repairer.receive(&stores, message).map(|answer| (from, answer)));
            }
            (before..repairer.stats().repaired).for_each(|_| counters.hit("chunk repaired"));
            self.in_flight.extend(sent.into_iter().map(|(to, message)| (node.id, to, message)));
        }
    }
}

impl Flip {
    /// Topics can share a file. The flip is undone if it hits another one, whose clients do not expect corruption.
    fn apply(&self, mask: u8) -> bool {
        let [own, next] = [self.topic, self.topic + 1].map(u64::to_be_bytes);
        let others = [(Unbounded, Excluded(&own[..])), (Included(&next[..]), Unbounded)];
        let flip = || self.disk.flip(&self.path, self.at, mask);
        flip() && (is_readable(&self.store, &self.disk, &others) || !flip())
    }

    fn is_in_current_store(&self, nodes: &[Node]) -> bool {
        Arc::ptr_eq(&self.store, &nodes[self.node].files.store(self.group).0)
    }

    fn has_enough_copies(&self, nodes: &[Node]) -> bool {
        let has_copy = |node: &&Node| node.flushed(self.group) >= self.position;
        if is_data_group(self.group) {
            // A replica that has left the group is about to be erased, and so does not count.
            let row = nodes[self.node].member.as_ref().and_then(|member| member.placement().rows.get(&self.group));
            let voters = Vec::from_iter(row.iter().filter(|row| !row.is_moving()).flat_map(|row| row.voters()));
            return nodes.iter().filter(|node| voters.contains(&node.id)).filter(has_copy).count() >= 3;
        }
        let copies = nodes.iter().filter(has_copy).count();
        // The corrupt one, those of a minority, and one that remains.
        copies >= 3.max(2 + (nodes.len() - 1) / 2)
    }
}

fn topic_number(store: &Store, name: &str) -> Option<u64> {
    let mut number = None;
    let mut visit = |key: &[u8], row: &[u8]| {
        if row.windows(name.len()).any(|part| part == name.as_bytes()) {
            number = key.try_into().ok().map(u64::from_be_bytes);
        }
        true
    };
    store.view().unwrap().scan(TOPICS, (Unbounded, Unbounded), &mut visit).unwrap();
    number
}

/// Reads through a second store, so that the member's own must find the corruption without help.
fn is_readable(store: &Store, disk: &MemDisk, ranges: &[KeyRange<'_>]) -> bool {
    let disk = Arc::new(disk.power_loss(&mut |_| Fate::Kept));
    let twin = SegmentStore::open(Arc::clone(store.inner()), disk, "mq").unwrap();
    ranges.iter().all(|range| twin.view().unwrap().scan(RECORDS, *range, &mut |_, _| true).is_ok())
}
