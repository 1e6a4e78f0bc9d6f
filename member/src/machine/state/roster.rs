//! What follows from group 0's member table: this member's own place, the other groups' placement, and departed disks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use triune_consensus::{Configuration, Index};
use triune_transport::NodeId;

use super::State;
use super::group::Urgency;
use crate::api::{AlarmKind, FIRST_GROUP, Fatal, Output};
use crate::machine::forward::Forward;
use crate::machine::queues::{Progress, ToEdge, ToOrder, ToReplica, Turn};
use crate::placement::Placement;
use crate::system::MemberRecord;
use crate::system::reconcile::goal_of_groups;

/// A view of the system tables that is cheap to share. It is rebuilt when they change.
#[derive(Debug, Default)]
pub(super) struct Roster {
    /// The system store's version and the settled index that it was built from.
    built_from: Option<(u64, Index)>,
    /// The host has not received `members` yet.
    unpublished: bool,
    groups_open: bool,
    /// As the host has received it.
    placement: Arc<Placement>,
    members: Arc<Vec<MemberRecord>>,
    /// Disks that were replaced.
    former: BTreeSet<NodeId>,
    /// The disks of removed members, with their peer addresses.
    gone: Arc<BTreeMap<NodeId, String>>,
    /// The distinct configurations of the other groups.
    others: Arc<BTreeSet<Configuration>>,
}

impl State {
    /// Returns the message for a disk that has lost its place, and its address if the transport has forgotten it.
    pub(crate) fn farewell(&self, node: NodeId) -> Option<(Forward, Option<&String>)> {
        let gone = self.roster.gone.get(&node).map(|addr| (Forward::Removed, Some(addr)));
        let replaced = || self.roster.former.contains(&node).then_some((Forward::Replaced, None));
        gone.or_else(replaced).filter(|_| self.first().mark.is_settled())
    }

    /// Call this at startup and whenever group 0 has advanced.
    pub(crate) fn follow_members(&mut self, turn: &mut Turn<'_>) -> Result<(), Fatal> {
        let version = (self.system().version, self.first().mark.settled_index);
        if self.roster.built_from.replace(version) == Some(version) {
            return Ok(());
        }
        self.rebuild_roster();
        let tables = &self.system().tables;
        if tables.groups == 0 {
            return Ok(());
        }
        let (node, config, table) =
            (self.first().local.node, Arc::clone(&tables.config), Arc::clone(&tables.placement));
        let index = self.first().mark.position.index;
        if let Some(member_id) = tables.by_disk(node).map(|record| record.member_id) {
            self.groups.values_mut().for_each(|group| group.local.member_id = member_id);
            if self.hosting.on_table(index, &table) {
                self.run(turn, FIRST_GROUP, |first, _| first.rows.request(Urgency::Soon));
            }
        } else if let Some((message, _)) = self.farewell(node) {
            self.fail(if message == Forward::Removed { Fatal::Removed } else { Fatal::Replaced });
        }
        if table.is_used() {
            self.run_all(turn, |group, turn| group.set_row(turn, table.rows.get(&group.id)));
        }
        let goal = Arc::new(goal_of_groups(&self.roster.members, &config));
        turn.queues.order.push_back(ToOrder::Placement { index, config: goal, table });
        // A disk that joined later learns the founding configuration only from the first member table.
        self.groups.get_mut(&FIRST_GROUP).expect("group 0 exists").mark.config = config;
        if std::mem::replace(&mut self.roster.groups_open, true) { Ok(()) } else { self.open_groups(turn) }
    }

    pub(super) fn gather_configs(&mut self) {
        let distinct: BTreeSet<_> = self.groups.values().skip(1).map(|group| &*group.mark.config).collect();
        self.roster.others = Arc::new(distinct.into_iter().cloned().collect());
    }

    pub(super) fn publish_members(&mut self, turn: &mut Turn<'_>) {
        if std::mem::take(&mut self.roster.unpublished) {
            self.report_progress(turn);
            if !self.roster.members.is_empty() {
                turn.output(Output::Members((*self.roster.members).clone()));
            }
            if self.roster.placement != self.system().tables.placement {
                self.roster.placement = Arc::clone(&self.system().tables.placement);
                turn.output(Output::Placement(Arc::clone(&self.roster.placement)));
            }
        }
    }

    pub(super) fn report_progress(&mut self, turn: &mut Turn<'_>) {
        let spare_is_used = self.publish_spare();
        let (first, tables) = (self.first(), &self.system().tables);
        turn.queues.edge.push_back(ToEdge::Progress(Progress {
            version: first.mark.version,
            header: first.header(),
            index: first.mark.position.index,
            bytes: first.stores.quota_bytes(),
            spare_is_used,
            no_space: tables.is_alarmed(AlarmKind::NoSpace),
            quota_alarm: tables.is_alarmed(AlarmKind::Quota),
            corrupt: tables.is_alarmed(AlarmKind::Corrupt),
            members: Arc::clone(&self.roster.members),
            gone: Arc::clone(&self.roster.gone),
            config: Arc::clone(&first.mark.config),
            config_index: first.mark.config_index,
            settled: first.mark.is_settled(),
            others: Arc::clone(&self.roster.others),
            placement: Arc::clone(&tables.placement),
            established: first.established,
        }));
    }

    fn rebuild_roster(&mut self) {
        let members = self.system().members();
        let gone = self.system().tables.gone.values();
        let gone = gone.flat_map(|row| row.disks.iter().map(|disk| (NodeId(*disk), row.peer_addr.clone())));
        self.roster.gone = Arc::new(gone.collect());
        self.roster.former = members.iter().flat_map(|record| &record.former_disks).copied().map(NodeId).collect();
        (self.roster.members, self.roster.unpublished) = (Arc::new(members), true);
    }

    /// Starts the replicas of the other groups, now that the table confirms this member's settings for them.
    fn open_groups(&mut self, turn: &mut Turn<'_>) -> Result<(), Fatal> {
        let tables = &self.system().tables;
        if self.groups.len() != tables.groups as usize {
            return Err(Fatal::Groups { mine: self.groups.len() as u32, cluster: tables.groups });
        }
        if self.protocols != tables.protocols {
            return Err(Fatal::Protocols { mine: self.protocols.clone(), cluster: tables.protocols.clone() });
        }
        let marks = self.groups.values().skip(1).map(|group| (group.id, &group.mark));
        let applied =
            marks.clone().map(|(id, mark)| (id, (mark.position.index > Index::ZERO).then(|| mark.snapshot_mark())));
        turn.queues.order.push_back(ToOrder::Groups(applied.collect()));
        marks.for_each(|(id, mark)| turn.push_replica(id, ToReplica::TableIndexMin(mark.table_index_min)));
        self.gather_configs();
        Ok(())
    }
}
