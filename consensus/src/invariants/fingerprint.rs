//! Hashes what exhaustive search keeps besides the replicas: messages, pending writes and disks.
//!
//! The search hashes a whole cluster to recognise states that it has seen. Replicas hash themselves, and these methods
//! add the rest.

use bytes::Bytes;
use triune_storage::StreamBatch;

use super::Image;
use crate::{Hashed, StateHash};

impl StateHash<'_> {
    /// Adds a message.
    pub fn message(&mut self, msg: &impl Hashed) {
        msg.hash_into(self);
    }

    /// Adds a pending write without its number, which follows from the order.
    pub fn batch(&mut self, batch: &StreamBatch) {
        let StreamBatch { stream: _, seq: _, epoch, reset, truncate_from, entries, state } = batch;
        self.epoch(*epoch);
        self.option(*reset, Self::position);
        self.option(*truncate_from, Self::index);
        self.each(entries.iter(), Self::entry);
        self.option(state.as_ref(), Self::hard_state);
    }

    /// Adds the durable contents of a disk, without the number of its newest write.
    pub fn image(&mut self, image: &Image) {
        let Image { base, entries, corrupt, state, seq: _, applied } = image;
        self.each(corrupt.iter(), |hash, index| hash.index(*index));
        self.position(*base);
        self.each(entries.iter(), Self::entry);
        self.option(state.as_ref(), Self::hard_state);
        self.position(*applied);
    }

    /// Adds a hard state, decoded by the protocol that its first byte names.
    fn hard_state(&mut self, state: &Bytes) {
        match state.first() {
            #[cfg(feature = "raft")]
            Some(&crate::raft::PROTOCOL_TAG) => crate::raft::hash_hard_state(state, self),
            #[cfg(feature = "paxos")]
            Some(&crate::paxos::PROTOCOL_TAG) => crate::paxos::hash_hard_state(state, self),
            #[cfg(feature = "zab")]
            Some(&crate::zab::PROTOCOL_TAG) => crate::zab::hash_hard_state(state, self),
            _ => self.bytes(state),
        }
    }
}
