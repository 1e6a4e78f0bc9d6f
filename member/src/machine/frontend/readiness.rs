//! Decides when the member table is complete enough for this member to accept clients, for `MemberClient::not_ready`.
//!
//! After each start, a member announces its addresses by writing them into the member table (`housekeeping.rs`).
//! Clients learn the whole cluster from one member's table, so a member waits for three things:
//!
//! 1. the first member table;
//! 2. its own announcement;
//! 3. if it is an initial member, the first announcement of each other initial member. This wait is bounded, because an
//!    initial member that is dead or cut off from the leader must not keep the others from serving.
//!
//! If writes need a recent archive, it also waits a moment until it knows the archive's age. It would reject them
//! before.
//!
//! The result never reverts: an initial member that starts late does not take the others out of service.

use triune_transport::Nanos;

use super::Frontend;
use crate::format::cut::ArchiveMode;
use crate::system::MemberRecord;

impl Frontend {
    /// Returns `Status::is_announced`.
    pub(super) fn review_readiness(&mut self, now: Nanos) -> bool {
        if !self.was_ready && self.housekeeping.is_announced {
            let running_for = now.since(self.started_at.unwrap_or(now));
            let awaits_archive = self.config.limits.archive == ArchiveMode::Required
                && self.writable_until == Nanos::ZERO
                && running_for < ARCHIVE_WAIT_MAX;
            self.was_ready = !awaits_archive
                && !self.state.members.iter().any(|record| self.awaits_initial_member(record, running_for));
        }
        self.was_ready
    }

    /// Whether this member, which has run for `running_for`, still waits for the announcement of `record`.
    fn awaits_initial_member(&self, record: &MemberRecord, running_for: Nanos) -> bool {
        let has_announced = record.addrs.is_some();
        // A member that joined later knows no initial members.
        let is_initial_member =
            self.config.form.members.iter().any(|initial_member| initial_member.disk == record.disk);
        let wait_max = if self.is_reachable(record.node()) {
            CONNECTED_WAIT_MAX
        } else if self.state.has_parent {
            TAKEOVER_WAIT_MAX
        } else {
            UNCONNECTED_WAIT_MAX
        };
        is_initial_member && !has_announced && running_for < wait_max
    }
}

/// After this time a member serves reads, even if the bucket is down.
const ARCHIVE_WAIT_MAX: Nanos = Nanos::from_secs(10);
/// The wait for an initial member without a link. All initial members ran at bootstrap, but one may still be opening
/// its files.
const UNCONNECTED_WAIT_MAX: Nanos = Nanos::from_secs(5);
/// Replaces `UNCONNECTED_WAIT_MAX` while the clients of an earlier cluster wait. A promotion needs only a majority.
const TAKEOVER_WAIT_MAX: Nanos = Nanos::from_secs(2);
/// The wait for an initial member that is connected to this member, and perhaps not to the leader.
const CONNECTED_WAIT_MAX: Nanos = Nanos::from_secs(30);

#[cfg(test)]
mod tests {
    use super::super::FrontendConfig;
    use super::*;

    #[test]
    fn a_promoted_cluster_waits_less_for_a_dead_initial_member() {
        let dead = MemberRecord { disk: 2, ..MemberRecord::default() };
        let mut frontend = Frontend::new(FrontendConfig::default());
        frontend.config.form.members.push(dead.clone());
        assert!(frontend.awaits_initial_member(&dead, Nanos::from_secs(3)));
        frontend.state.has_parent = true;
        assert!(!frontend.awaits_initial_member(&dead, Nanos::from_secs(3)));
    }
}
