//! The metrics of placement, from the same [`Groups`](triune_console::Groups) that the admin API and the console show.
//!
//! Every member reports on the whole cluster, also on the groups that it does not host.

use triune_console::{Console, Group};
use triune_listener::metrics::{Collector, MemberStatus, Page};

pub(crate) struct PlacementMetrics(pub(crate) Console);

#[tonic::async_trait]
impl Collector for PlacementMetrics {
    async fn collect(&self, page: &mut Page, member: Option<MemberStatus<'_>>) {
        // The member has just failed to respond, so a second request would only delay the scrape.
        if member.is_none() {
            return;
        }
        let Ok(groups) = self.0.groups().await else { return };

        let count = |which: fn(&Group) -> bool| groups.groups.iter().filter(|group| which(group)).count() as u64;
        let leaderless = count(|group| group.is_data && group.leader.is_none());
        page.gauge("triune_data_groups", "Data groups of the cluster", count(|group| group.is_data));
        page.gauge("triune_data_groups_leaderless", "Data groups of the cluster without a known leader", leaderless);
        page.gauge("triune_groups_degraded", "Groups with a voter whose disk is lost", count(|it| it.has_lost_disk));
        page.gauge("triune_moves", "Groups with a running or pending replica move", groups.moves().count() as u64);
        page.gauge("triune_moves_blocked", "Replica moves that cannot proceed", count(|it| it.is_blocked));
        page.gauge("triune_moves_left_bytes", "Bytes that replica moves have yet to copy", groups.bytes_left());
    }
}
