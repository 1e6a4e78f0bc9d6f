//! Takes the memory for responses to Fetch and ShareFetch from the member's pool, until those are written.
//!
//! A fetch never waits for memory. It returns fewer records instead, and its consumer asks again.

use std::sync::Arc;

use triune_member::{Reader, Reservation};

use super::metrics::KafkaMetrics;

/// The memory of the responses that one connection is about to write.
#[derive(Debug)]
pub(super) struct ResponseBudget {
    reader: Reader,
    reservations: Vec<Reservation>,
    metrics: Arc<KafkaMetrics>,
}

impl ResponseBudget {
    pub(super) const fn new(reader: Reader, metrics: Arc<KafkaMetrics>) -> Self {
        Self { reader, reservations: Vec::new(), metrics }
    }

    /// Extends the reservation to a response of this size. Returns false if the memory is not free.
    ///
    /// Call it before records are read, and again afterwards: a first batch may exceed all limits, so its size is known
    /// only then.
    pub(super) fn reserve(&mut self, bytes: usize) -> bool {
        if bytes <= COUNTED_BYTES_MIN {
            return true;
        }
        // A batch that is larger than a connection's share takes all of it, or it could never be sent.
        let missing = bytes.min(self.reader.bytes_max()).saturating_sub(self.reserved_bytes());
        if missing == 0 {
            return true;
        }
        let Some(reservation) = self.reader.demand(missing) else {
            self.metrics.shortened_fetches.inc();
            return false;
        };
        self.reservations.push(reservation);
        true
    }

    /// Counts what the finished responses have beyond the reservation, such as a long list of topics.
    pub(super) fn charge(&mut self, bytes: usize) {
        let missing = bytes.saturating_sub(self.reserved_bytes());
        if missing > COUNTED_BYTES_MIN {
            self.reservations.extend(self.reader.charge(missing));
        }
    }

    /// Returns when the connection must be closed, unless its client takes a part of the responses first.
    pub(super) async fn stalled(&self) {
        if self.reservations.is_empty() {
            return std::future::pending().await;
        }
        self.reservations.iter().for_each(Reservation::await_client);
        self.reader.stalled().await;
    }

    pub(super) fn release(&mut self) {
        self.reservations.clear();
    }

    fn reserved_bytes(&self) -> usize {
        self.reservations.iter().map(Reservation::bytes).sum()
    }
}

/// The size to which a response is shortened while memory is scarce. By default, one batch can be as large.
pub(super) const SMALL_BYTES_MAX: usize = 1 << 20;
/// A smaller response costs no more than the connection's own buffers.
const COUNTED_BYTES_MIN: usize = 32 << 10;
