//! The memory that all connections share for large responses to Fetch and ShareFetch, until those are written.

use std::sync::Arc;

use tokio::sync::{Semaphore, SemaphorePermit};

use super::metrics::KafkaMetrics;
use crate::BATCH_BYTES_DEFAULT;

/// The budget for fetched records. A response keeps its reservation until it is written.
#[derive(Debug)]
pub(super) struct ResponseBudget {
    /// A permit is a byte.
    permits: Semaphore,
    bytes_max: usize,
    metrics: Arc<KafkaMetrics>,
}

impl ResponseBudget {
    pub(super) fn new(bytes_max: usize, metrics: Arc<KafkaMetrics>) -> Self {
        Self { permits: Semaphore::new(bytes_max), bytes_max, metrics }
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.bytes_max - self.permits.available_permits()
    }

    /// Extends `reservation` for a response of this size. Returns false if the budget is used up.
    pub(super) fn reserve<'a>(&'a self, bytes: usize, reservation: &mut Option<SemaphorePermit<'a>>) -> bool {
        if bytes <= SMALL_BYTES_MAX {
            return true;
        }
        let missing = bytes.saturating_sub(reservation.as_ref().map_or(0, SemaphorePermit::num_permits));
        let Ok(mut more) = self.permits.try_acquire_many(missing as u32) else {
            self.metrics.shortened_fetches.inc();
            return false;
        };
        if let Some(reserved) = reservation.take() {
            more.merge(reserved);
        }
        *reservation = Some(more);
        true
    }

    /// Extends `reservation` for the `bytes` that were really read, and returns whether that succeeded. A first batch
    /// may exceed all limits, so its size is known only once it is read.
    pub(super) fn reserve_after_read<'a>(
        &'a self,
        bytes: usize,
        reservation: &mut Option<SemaphorePermit<'a>>,
    ) -> bool {
        let reserved = reservation.as_ref().map_or(SMALL_BYTES_MAX, SemaphorePermit::num_permits);
        // One batch of the default size may exceed the reservation. A response that is larger than the whole budget
        // takes all of it, or it could never be sent.
        bytes <= reserved + BATCH_BYTES_DEFAULT || self.reserve(bytes.min(self.bytes_max), reservation)
    }
}

/// Up to this size, a request or a response needs no reservation in the budget. By default, one batch can be as large.
pub(super) const SMALL_BYTES_MAX: usize = 1 << 20;
