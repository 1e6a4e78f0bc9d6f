//! Reacts to changes of the system tables in group 0.
//!
//! The roster is a copy of those tables that is cheap to share. From it, the state machine learns this member's own ID
//! or its removal, passes the placement table to the replicator, and notifies the frontend and
//! the host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use triune_consensus::Index;
use triune_transport::NodeId;

use super::State;
use super::group::Urgency;
use crate::api::{AlarmKind, FIRST_GROUP, Fatal, Output};
use crate::machine::forward::Forward;
use crate::machine::queues::{Progress, ToFrontend, ToReplicator, Turn};
use crate::placement::Placement;
use crate::system::MemberRecord;
use crate::system::reconcile::staying_voters;

/// A view of the system tables that is cheap to share. It is rebuilt when they change.
#[derive(Debug, Default)]
pub(super) struct Roster {
    /// The system store's version and the settled index from which the roster was built.
    built_from: Option<(u64, Index)>,
    /// The host has not received `members` yet.
    unpublished: bool,
    /// The placement table, as the host has received it.
    placement: Arc<Placement>,
    members: Arc<Vec<MemberRecord>>,
    /// Disks that were replaced.
    replaced: BTreeSet<NodeId>,
    /// The disks of removed members, with their peer addresses.
    gone: Arc<BTreeMap<NodeId, String>>,
}

impl State {
    /// Returns the message that tells a removed or replaced disk to stop, and its address if the transport has
    /// forgotten it. `None` for any other disk.
    pub(crate) fn removal_notice(&self, node: NodeId) -> Option<(Forward, Option<&String>)> {
        if !self.first().applied.is_settled() {
            // A voter that has not seen the change may still need this disk's vote.
            None
        } else if let Some(addr) = self.roster.gone.get(&node) {
            Some((Forward::Removed, Some(addr)))
        } else {
            self.roster.replaced.contains(&node).then_some((Forward::Replaced, None))
        }
    }

    /// Handles a change of the system tables, if there was one. Call it at the start and whenever group 0 has advanced.
    pub(crate) fn follow_members(&mut self, turn: &mut Turn<'_>) -> Result<(), Fatal> {
        let version = (self.system().version, self.first().applied.settled_index);
        if self.roster.built_from == Some(version) {
            return Ok(());
        }
        self.roster.built_from = Some(version);
        self.rebuild_roster();
        let tables = &self.system().tables;
        if tables.protocols.is_empty() {
            // The first member table has not arrived.
            return Ok(());
        }
        if self.protocols != tables.protocols {
            return Err(Fatal::Protocols { mine: self.protocols.clone(), cluster: tables.protocols.clone() });
        }
        let node = self.first().local.node;
        let config = Arc::clone(&tables.config);
        let table = Arc::clone(&tables.placement);
        let index = self.first().applied.position.index;
        if let Some(member_id) = tables.by_disk(node).map(|record| record.member_id) {
            for group in self.groups.values_mut() {
                group.local.member_id = member_id;
            }
            // A data group is opened or erased here only once the table that says so is on disk. So flush a new table
            // soon.
            if self.hosting.on_table(index, &table) {
                self.run(turn, FIRST_GROUP, |first, _| first.flush.request(Urgency::Soon));
            }
        } else if let Some((message, _)) = self.removal_notice(node) {
            self.fail(if message == Forward::Removed { Fatal::Removed } else { Fatal::Replaced });
        }

        self.run_all(turn, |group, turn| group.set_row(turn, table.rows.get(&group.id)));
        let first_voters = staying_voters(&self.roster.members, &config);
        turn.queues.replicator.push_back(ToReplicator::Placement { index, first_voters, table });
        // A disk that joined later learns the initial configuration only from the first member table.
        self.groups.get_mut(&FIRST_GROUP).expect("group 0 exists").applied.config = config;
        Ok(())
    }

    /// Sends the changed tables to the frontend and the host. Runs at the end of each turn.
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

    /// Sends the frontend what it needs to know of group 0.
    pub(super) fn report_progress(&mut self, turn: &mut Turn<'_>) {
        let spare_is_used = self.publish_spare();
        let first = self.first();
        let tables = &self.system().tables;
        turn.queues.frontend.push_back(ToFrontend::Progress(Progress {
            version: first.applied.version,
            header: first.header(),
            bytes: first.stores.quota_bytes(),
            spare_is_used,
            no_space: tables.is_alarmed(AlarmKind::NoSpace),
            quota_alarms: tables.alarms_of(0, Some(AlarmKind::Quota)).into_iter().map(|(member, _)| member).collect(),
            corrupt: tables.is_alarmed(AlarmKind::Corrupt),
            members: Arc::clone(&self.roster.members),
            gone: Arc::clone(&self.roster.gone),
            config: Arc::clone(&first.applied.config),
            config_index: first.applied.config_index,
            settled: first.applied.is_settled(),
            placement: Arc::clone(&tables.placement),
            stripe: first.stores.stripe(),
            has_parent: tables.parent != 0,
            established: first.established,
        }));
    }

    fn rebuild_roster(&mut self) {
        let members = self.system().members();
        let gone = self.system().tables.gone.values();
        let gone = gone.flat_map(|row| row.disks.iter().map(|disk| (NodeId(*disk), row.peer_addr.clone())));
        self.roster.gone = Arc::new(gone.collect());
        self.roster.replaced = members.iter().flat_map(|record| &record.former_disks).copied().map(NodeId).collect();
        self.roster.members = Arc::new(members);
        self.roster.unpublished = true;
    }
}
