//! The intervals and time limits that the files of the frontend share.

use triune_transport::Nanos;

/// How often the frontend looks for expired calls and lost messages, while anything waits.
pub(super) const TICK: Nanos = Nanos::from_millis(50);
/// An unanswered message is retried after this. For a command, the interval then doubles up to three times.
pub(super) const RESEND_FIRST: Nanos = Nanos::from_millis(500);
/// The leader drops a peer's leader request that has waited this long. The peer retries it.
pub(super) const PEER_WAIT_MAX: Nanos = Nanos::from_secs(3);
/// The time limit of calls and commands that belong to no store, in addition to two election timeouts.
pub(super) const WAIT_MAX: Nanos = Nanos::from_secs(5);
