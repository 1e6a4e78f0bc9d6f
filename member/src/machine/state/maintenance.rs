//! The state machine's part in maintenance: status reports, the start of a defragmentation, and the log of alarms.

use std::collections::BTreeSet;

use triune_transport::{GroupId, NodeId};

use super::State;
use super::group::Urgency;
use crate::api::{
    AlarmKind, DEFRAGMENT_CALLS_MAX, FIRST_GROUP, GroupStatus, Output, Reply, RequestError, RequestId, Status,
};
use crate::machine::queues::Turn;

/// The state of maintenance work. None of it is replicated or stored.
#[derive(Debug, Default)]
pub(super) struct Maintenance {
    /// Defragment calls that wait for a compaction. They stay when cancelled: as in etcd, the work is still done.
    defragments: Vec<RequestId>,
    /// The active alarms that this member has reported in its diagnostic log, each with the ID of the member that it
    /// names.
    alarms_logged: BTreeSet<(u64, AlarmKind)>,
}

impl State {
    /// Completes a status with the stats of the state, and responds to the call.
    pub(super) fn on_status(&self, turn: &mut Turn<'_>, id: RequestId, mut status: Box<Status>) {
        let first = self.first();
        status.leader = first.role.leader.map_or(0, |leader| self.member_id(leader));
        status.has_leader = first.role.leader.is_some();
        status.applied = first.applied.position.index.0;
        status.caught_up = status.has_leader && status.applied >= status.commit;
        status.digest = first.digest();
        for group in self.groups.values() {
            group.stores.report(&mut status);
        }
        turn.reply(id, first.header(), Ok(Reply::Status(status)));
    }

    /// Completes the replicas' list in the same way.
    pub(super) fn on_group_list(&self, turn: &mut Turn<'_>, id: RequestId, mut groups: Vec<GroupStatus>) {
        groups.retain(|status| self.groups.contains_key(&GroupId(status.group)));
        for status in &mut groups {
            let group = self.group(GroupId(status.group));
            status.leader = self.member_id(NodeId(status.leader_disk));
            status.applied = group.applied.position.index.0;
            status.digest = group.digest();
        }
        turn.reply(id, self.first().header(), Ok(Reply::Groups(groups)));
    }

    /// Queues a call for a defragmentation. [`Self::maintain`] passes it to the host.
    pub(super) fn on_defragment(&mut self, turn: &mut Turn<'_>, id: RequestId) {
        if self.maintenance.defragments.len() >= DEFRAGMENT_CALLS_MAX {
            return turn.reply(id, self.first().header(), Err(RequestError::Busy));
        }
        self.maintenance.defragments.push(id);
        // Flushes remove the compacted rows, and after a restart none may be scheduled.
        if self.first().stores.is_removing_rows() {
            self.run(turn, FIRST_GROUP, |group, _| group.flush.request(Urgency::Now));
        }
    }

    /// Runs at the end of each turn.
    pub(super) fn maintain(&mut self, turn: &mut Turn<'_>) {
        // `compact` returns before its rows are removed, and a defragmentation right after it must not copy them. On a
        // full disk the removal may never finish; the host then reports that the disk is full.
        let must_wait = || self.first().stores.is_removing_rows() && !self.first_file.is_disk_full();
        if !self.maintenance.defragments.is_empty() && !must_wait() {
            let header = self.first().header();
            for id in self.maintenance.defragments.drain(..) {
                turn.output(Output::Defragment { id, header });
            }
        }
        if self.maintenance.alarms_logged != self.system().tables.alarms {
            self.log_alarms();
        }
    }

    /// The etcd ID of the member with this disk, or 0 if the member table does not list it.
    fn member_id(&self, node: NodeId) -> u64 {
        self.system().tables.by_disk(node).map_or(0, |record| record.member_id)
    }

    /// Logs the alarms that were raised or cleared. It compares states, because alarms also arrive with a snapshot.
    fn log_alarms(&mut self) {
        let logged = &self.maintenance.alarms_logged;
        let active = &self.system().tables.alarms;
        for (member, kind) in active.difference(logged) {
            let member = format!("{member:x}");
            let alarm = kind.name();
            let advice = if *kind == AlarmKind::Quota {
                "delete keys or raise --etcd-quota; if auto-compaction is off, also compact and run `etcdctl alarm disarm`"
            } else {
                "remove its cause, then run `etcdctl alarm disarm`"
            };
            tracing::error!(member, alarm, "alarm raised: {advice}");
        }
        for (member, kind) in logged.difference(active) {
            tracing::info!(member = format!("{member:x}"), alarm = kind.name(), "alarm cleared");
        }
        self.maintenance.alarms_logged = active.clone();
    }
}
