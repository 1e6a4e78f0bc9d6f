//! Size limits along the path of a write, all derived from the request limit.
//!
//! ```text
//! client ─► waiting proposals ─► frame to the leader ─► uncommitted entries ─► frames to followers ─► snapshot row
//! ```
//! 1. Only the member that a client calls rejects a request for its size. A log entry cannot be skipped, so every
//!    later step must carry whatever was accepted.
//! 2. Hard limits derive from [`REQUEST_BYTES_CEILING`], not from the local setting: another member may have a higher
//!    limit, and the log and the store may date from before the limit was lowered.
//! 3. Backpressure limits leave room for the largest request in addition to ordinary traffic, so neither starves the
//!    other.
//!
//! Append batches, the replication window and log segments always admit one entry of any size.

/// The highest value that any limit on requests can be set to.
pub const REQUEST_BYTES_CEILING: usize = 128 << 20;

/// The largest entry of a transaction across stores. It leaves room for the results that the leader adds.
pub const TRANSACTION_BYTES_MAX: usize = REQUEST_BYTES_CEILING / 2;

/// The largest write: one request plus what its store adds to it.
pub const WRITE_BYTES_MAX: usize = REQUEST_BYTES_CEILING + (4 << 20);

/// The largest frame between members and the largest row of a snapshot: one write plus its headers.
pub const MESSAGE_BYTES_MAX: usize = WRITE_BYTES_MAX + (1 << 20);

/// Raises a backpressure limit, if necessary, so that the largest request takes at most half of it.
pub(crate) fn backlog_bytes_max(default_bytes: usize, request_bytes_max: usize) -> usize {
    default_bytes.max(2 * request_bytes_max)
}
