//! Bounds the memory of partially received requests, which HTTP/2 flow control does not.
//!
//! While the total exceeds the limit, a connection may buffer only one message, or several within [`BYTES_FREE`]. Those
//! that have more are mostly stalled clients.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use triune_member::Gauges;

use crate::store::limits;

/// The memory used by the unfinished requests of all connections.
#[derive(Clone, Debug)]
pub(super) struct Buffers(Arc<Mutex<Usage>>);

/// A connection, identified by the client's address. `None` for a request that did not come through a port.
pub(super) type Owner = Option<SocketAddr>;

#[derive(Debug, Default)]
struct Usage {
    bytes: usize,
    bytes_max: usize,
    by_owner: HashMap<Owner, usize>,
}

/// Counts one message until it is dropped.
pub(super) struct Charge {
    buffers: Buffers,
    owner: Owner,
    bytes: usize,
}

impl Buffers {
    pub(super) fn new(gauges: &Gauges) -> Self {
        let usage = Arc::new(Mutex::new(Usage { bytes_max: gauges.max(limits::BUFFER_BYTES), ..Usage::default() }));
        let measured = Arc::clone(&usage);
        gauges.measure(limits::BUFFER_BYTES, move || measured.lock().bytes as u64);
        Self(usage)
    }

    /// Counts a message of `bytes`, or returns `None` if its connection may not have another one.
    pub(super) fn charge(&self, owner: Owner, bytes: usize) -> Option<Charge> {
        let usage = &mut *self.0.lock();
        let held = usage.by_owner.entry(owner).or_default();
        if *held > 0 && *held + bytes > BYTES_FREE && usage.bytes + bytes > usage.bytes_max {
            return None;
        }
        *held += bytes;
        usage.bytes += bytes;
        Some(Charge { buffers: self.clone(), owner, bytes })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut usage = self.buffers.0.lock();
        usage.bytes -= self.bytes;
        // The connection's entry stays removed if this was its last message.
        if let Some(held) = usage.by_owner.remove(&self.owner).filter(|held| *held > self.bytes) {
            usage.by_owner.insert(self.owner, held - self.bytes);
        }
    }
}

/// What a connection may always buffer.
const BYTES_FREE: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_the_limit_only_a_connection_with_unfinished_requests_is_rejected() {
        let buffers = Buffers::new(&Gauges::default());
        let stalled = "127.0.0.1:1".parse().ok();
        let mut held = Vec::from_iter(std::iter::from_fn(|| buffers.charge(stalled, 1 << 20)));
        assert_eq!(held.len(), 512);
        held.extend(std::iter::from_fn(|| buffers.charge(None, 1 << 20)));
        assert_eq!(held.len(), 516);

        drop(held);
        let usage = buffers.0.lock();
        assert_eq!((usage.bytes, usage.by_owner.len()), (0, 0));
    }
}
