//! Replaces corrupt chunks with bytes from other replicas.
//!
//! `tasks/repair.rs` calls `tick` on a timer and `receive` for each message, and sends what they return.
//!
//! ```text
//! a read or the scrub fails ─▶ corrupt ─ request to a peer ─▶ its copy ─ rebuild ─▶ an ordinary commit of the chunk
//!                                 ▲──────── no response, or no match: the next peer ─────┘
//! ```
//! Replicas end their chunks at different offsets, but hold the same bytes for a partition. A request therefore names
//! the chunk's end offset and its length, and a peer returns that many bytes from below that offset.
//!
//! 1. A chunk is written only if it matches the checksum in its row. The one exception is in `rebuild::needed_part`. So
//!    a peer may lag, lead or be corrupt itself, and messages may be lost, duplicated or late.
//! 2. A repair is local. It changes no replicated state, and needs no leader.
//! 3. Nothing here is durable. After a restart, the scrub finds the corruption again.
//!
//! Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018), §3.5.

mod copy;
mod rebuild;
mod scrub;

use std::collections::{BTreeMap, btree_map};

use bytes::Bytes;
use prost::Message;
use triune_storage::{OrderedStore, StoreBatch, StoreError};
use triune_transport::{Nanos, NodeId};

use self::copy::ChunkCopy;
use self::scrub::Scrub;
use super::SegmentStore;
use super::files::{CORRUPT_MAX, Source};
use super::location::Location;
use crate::queue::cleanup::needed_offsets;
use crate::queue::topics::describe_chunk;
use crate::tables::RECORDS;

/// Finds and repairs corruption in one replica's segment files, and supplies the other replicas.
///
/// Its methods take the stores of all groups that are here. They read files and may commit, so call them between
/// commits.
#[derive(Debug)]
pub struct Repairer {
    scrub: Scrub,
    /// The chunks that wait for a copy, by group and key.
    corrupt: BTreeMap<(u32, Bytes), Corruption>,
    stats: RepairStats,
}

/// A [`SegmentStore`], whatever its inner store.
pub type AnySegmentStore = SegmentStore<dyn OrderedStore>;

/// The stores of one member, by the numbers of their groups.
pub type GroupStores<'a> = BTreeMap<u32, &'a AnySegmentStore>;

/// A message between the [`Repairer`]s of two replicas: a request for a chunk, or the response.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RepairMessage {
    #[prost(uint32, tag = "1")]
    group: u32,
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
    #[prost(uint64, tag = "3")]
    len: u64,
    /// The response, or `None` in a request.
    #[prost(message, optional, tag = "4")]
    copy: Option<ChunkCopy>,
}

/// Statistics for monitoring. The counts begin with [`Repairer::new`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct RepairStats {
    /// Chunks that are corrupt now.
    pub corrupt: u64,
    /// Chunks that were found corrupt, including those that were repaired or removed since.
    pub found: u64,
    /// Chunks that were rewritten.
    pub repaired: u64,
    /// What the scrub has read.
    pub scrubbed_bytes: u64,
    /// Completed passes over all chunks.
    pub scrubs: u64,
}

/// The attempts to repair one chunk.
#[derive(Debug)]
struct Corruption {
    /// 0 until a read has confirmed the corruption.
    attempts: u64,
    request_at: Nanos,
}

impl Repairer {
    /// The pause between two calls of [`Repairer::tick`].
    pub(crate) const TICK: Nanos = Nanos::from_millis(200);

    /// A scrub starts with the first tick, and then once in each `scrub_interval`. With `None`, only reads find
    /// corruption.
    pub fn new(scrub_interval: Option<Nanos>) -> Self {
        Self { scrub: Scrub::new(scrub_interval), corrupt: BTreeMap::new(), stats: RepairStats::default() }
    }

    /// Scrubs about 1 MiB, and returns the requests to send. `peers` lists a group's replicas that can be reached.
    pub fn tick(
        &mut self,
        now: Nanos,
        stores: &GroupStores<'_>,
        peers: impl Fn(u32) -> Vec<NodeId>,
    ) -> Vec<(NodeId, RepairMessage)> {
        self.scrub.step(now, stores, &mut self.stats);
        // The corruption of a group is forgotten when this member no longer has a replica of it.
        self.corrupt.retain(|(group, _), _| stores.contains_key(group));
        for (&group, store) in stores {
            for key in store.files.take_corrupt() {
                self.add(now, group, key);
            }
        }
        let mut due: Vec<_> = self.corrupt.iter().filter(|(_, corruption)| corruption.request_at <= now).collect();
        // Chunks that no peer has must not block the others.
        due.sort_by_key(|(_, corruption)| corruption.request_at);
        let due: Vec<_> = due.into_iter().take(REQUESTS_MAX).map(|(chunk, _)| chunk.clone()).collect();

        let mut requests = Vec::new();
        let mut bytes = 0;
        for (group, key) in due {
            let Some((location, _)) = self.still_corrupt(stores, group, &key) else { continue };
            if let Some(corruption) = self.corrupt.get_mut(&(group, key.clone()))
                && let Some(peer) = corruption.next_peer(now, &peers(group))
            {
                requests.push((peer, RepairMessage { group, key, len: location.len, copy: None }));
            }
            bytes += location.len;
            if bytes >= REQUESTED_BYTES_MAX {
                break;
            }
        }
        requests
    }

    /// Handles a peer's message, and returns the response for that peer.
    pub fn receive(&mut self, stores: &GroupStores<'_>, message: RepairMessage) -> Option<RepairMessage> {
        let RepairMessage { group, key, len, .. } = &message;
        let store = stores.get(group)?;
        let Some(copy) = &message.copy else {
            return match copy::read(store, key, *len) {
                Ok(Some(copy)) => Some(RepairMessage { copy: Some(copy), ..message }),
                Ok(None) => None,
                Err(error) => {
                    tracing::warn!(%error, "failed to read records for a peer's repair");
                    None
                }
            };
        };

        let (location, own) = self.still_corrupt(stores, *group, key)?;
        match replace(store, key, location, &own, copy) {
            Ok(true) => {
                tracing::info!(group, bytes = location.len, "repaired corrupt records with another member's copy");
                self.corrupt.remove(&(*group, key.clone()));
                self.stats.repaired += 1;
            }
            Ok(false) => tracing::debug!(group, "a peer's copy does not repair the corrupt records"),
            Err(error) => tracing::warn!(group, %error, "failed to write repaired records; retrying"),
        }
        None
    }

    /// Returns statistics for monitoring, in constant time.
    pub fn stats(&self) -> RepairStats {
        RepairStats { corrupt: self.corrupt.len() as u64, ..self.stats }
    }

    fn add(&mut self, now: Nanos, group: u32, key: Bytes) {
        if self.corrupt.len() < CORRUPT_MAX
            && let btree_map::Entry::Vacant(entry) = self.corrupt.entry((group, key))
        {
            entry.insert(Corruption { attempts: 0, request_at: now });
        }
    }

    /// Returns what a known corrupt chunk holds now. Forgets one that was removed or replaced.
    fn still_corrupt(&mut self, stores: &GroupStores<'_>, group: u32, key: &Bytes) -> Option<(Location, Vec<u8>)> {
        let store = stores.get(&group)?;
        let chunk = (group, key.clone());
        let corruption = self.corrupt.get_mut(&chunk)?;
        let read = read_if_corrupt(store, key);
        let Ok(Some(CorruptChunk { path, location, bytes })) = read else {
            self.corrupt.remove(&chunk);
            return None;
        };
        if corruption.attempts == 0 {
            let (topic, partition, end_offset) = describe_chunk(&store.inner, key).unwrap_or_default();
            tracing::warn!(
                path,
                topic,
                partition,
                end_offset,
                bytes = location.len,
                "found corrupt records; requesting a copy from other members"
            );
            corruption.attempts = 1;
            self.stats.found += 1;
        }
        Some((location, bytes))
    }
}

impl Corruption {
    /// Selects the peers round-robin, with backoff after each round.
    fn next_peer(&mut self, now: Nanos, peers: &[NodeId]) -> Option<NodeId> {
        let count = peers.len().max(1) as u64;
        self.attempts += 1;
        self.request_at = now.after(Nanos(RETRY.0.saturating_mul(self.attempts / count)).min(RETRY_MAX));
        peers.get((self.attempts % count) as usize).copied()
    }
}

/// What the file has in the place of a chunk that fails its checksum.
struct CorruptChunk {
    path: String,
    location: Location,
    bytes: Vec<u8>,
}

/// Returns `None` if the chunk is intact or gone.
fn read_if_corrupt(store: &AnySegmentStore, key: &[u8]) -> Result<Option<CorruptChunk>, StoreError> {
    let Some((id, location)) = store.locations()?.locate(key)? else { return Ok(None) };
    let mut reader = store.files.reader();
    // Either copy can be corrupt alone: a consumer has read the one, and the scrub the other.
    for source in [Source::PageCache, Source::Device] {
        let (bytes, is_intact) = reader.read_unchecked(id, location, source)?;
        if !is_intact {
            return Ok(Some(CorruptChunk { path: store.files.path(id), location, bytes }));
        }
    }
    Ok(None)
}

/// Rebuilds the chunk from its corrupt bytes and a peer's copy, and commits it. Returns whether the copy was usable.
fn replace(
    store: &AnySegmentStore,
    key: &Bytes,
    location: Location,
    own: &[u8],
    copy: &ChunkCopy,
) -> Result<bool, StoreError> {
    let needed = needed_offsets(&*store.inner.view()?, key)?;
    // The peer may have removed the chunk's first batches. If this replica no longer needs them either, the rest is
    // enough. `needed` is `None` if all of the chunk is needed.
    let chunk = rebuild::whole(own, &copy.bytes, location).or_else(|| rebuild::needed_part(copy, location, needed?));
    let Some(chunk) = chunk else { return Ok(false) };
    store.commit(StoreBatch { ops: vec![(RECORDS, key.clone(), Some(chunk))] }).map(|()| true)
}

/// The maximum number of requests in one tick. Each repair is a commit.
const REQUESTS_MAX: usize = 16;
const REQUESTED_BYTES_MAX: u64 = 4 << 20;
const RETRY: Nanos = Nanos::from_millis(400);
const RETRY_MAX: Nanos = Nanos::from_secs(5);

#[cfg(test)]
mod tests;
