//! Wording shared by the protocols' `debug` logs, which explain why a group has no leader.
//!
//! Nothing here takes part in a decision. Call it only in the fields of a log event: they are not evaluated while the
//! level is off.

use triune_transport::NodeId;

use super::{Applying, Receiver};
use crate::Configuration;

/// The reason to reject a candidate while the promise to the last leader holds.
pub(crate) const LEADER_ACTIVE: &str = "this replica heard from a leader, or restarted, within the election timeout";
/// The reason why a healthy replica does not campaign.
pub(crate) const NOT_A_VOTER: &str = "this replica is not a full voter in its configuration";

/// Why the state of a replica's log keeps it out of an election, if it does.
pub(crate) const fn log_problem(lost_entries: bool, repairing: bool) -> Option<&'static str> {
    if lost_entries {
        Some("this replica's disk lost entries that it had acknowledged")
    } else if repairing {
        Some("this replica's log is corrupt and is being repaired")
    } else {
        None
    }
}

/// Why a voter with an intact log does not campaign, if its state machine is the reason.
pub(crate) fn state_problem(receiver: &Receiver, apply: &Applying) -> Option<&'static str> {
    if receiver.is_installing() {
        Some("this replica is installing a snapshot")
    } else if apply.has_lost_state() {
        Some("this replica lost its state and is waiting for a snapshot")
    } else {
        None
    }
}

/// The voters of `config` that match `filter`.
pub(crate) fn voters(config: &Configuration, filter: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    config.voters.union(&config.outgoing).copied().filter(|node| filter(*node)).collect()
}
