//! Opens and closes the data groups on this member, as `hosting` decides from the [placement table](crate::placement).
//!
//! Both take several steps, because the host has the rows and the replicator has the log:
//!
//! ```text
//! open:   Output::OpenGroup ─▶ the host reads the rows ─▶ `on_opened` ─▶ the replicator starts the replica
//! erase:  `close` ─▶ the replicator empties the log ─▶ Output::DeleteGroup ─▶ the host deletes the rows
//! ```
//! A group's own part in a move is in `group/placement.rs`.

mod hosting;

use std::sync::Arc;

use triune_transport::GroupId;

pub(super) use self::hosting::Hosting;
use self::hosting::{Action, Opening};
use super::State;
use super::group::Group;
use crate::api::{Output, RequestError};
use crate::machine::queues::{GossipUpdate, ToFrontend, ToPipeline, ToReplica, ToReplicator, Turn};
use crate::store::list::StoredState;
use crate::store::{Input, Job, Setup};

impl State {
    /// Begins to open and close the groups that the durable table has moved. Runs at the end of each turn.
    pub(super) fn review_hosting(&mut self, turn: &mut Turn<'_>) {
        for (id, action) in
            self.hosting.review(self.first().local.node, self.first().applied.position, self.first().flush.durable)
        {
            match action {
                Action::Open => turn.output(Output::OpenGroup(id)),
                Action::Close => self.close(turn, id, ToReplicator::Close(id)),
                Action::Erase => {
                    if self.groups.contains_key(&id) {
                        tracing::info!(group = %id, "erasing a replica that has moved to another member");
                    }
                    self.close(turn, id, ToReplicator::Erase(id));
                }
            }
        }
    }

    /// Starts a data group from the rows that the host has read.
    pub(super) fn on_opened(&mut self, turn: &mut Turn<'_>, id: GroupId, mut stored: StoredState) {
        let Some(opening) = self.hosting.on_opened(id) else { return };
        let table = Arc::clone(&self.system().tables.placement);
        let Some(row) = table.rows.get(&id) else { return };
        if !self.stop_unless_understood(stored.applied.version) {
            return;
        }
        let applied = stored.applied.restart_descriptor();
        let replica = match opening {
            Opening::Start(replica) => replica,
            // In a forced recovery, the rows were read only to learn how far they are applied. The replicator now
            // makes this replica the only voter in the log, and the group is then opened again.
            Opening::Force(replica) => {
                return turn.queues.replicator.push_back(ToReplicator::Force { group: id, replica, applied });
            }
        };

        turn.queues.frontend.push_back(ToFrontend::Report(id, GossipUpdate::Replica(replica)));
        // No log entry records a group's first configuration, so an empty replica takes it from the placement table.
        if applied.is_none() {
            stored.applied.config = Arc::new(row.initial_configuration());
        }
        turn.queues.replicator.push_back(ToReplicator::Open { group: id, replica, applied });
        // As a leader, the replica may change its voters only once group 0 is applied up to this index.
        turn.push_replica(id, ToReplica::TableIndexMin(stored.applied.table_index_min));

        let setup = Setup { group: id, now: turn.now, ..self.setup };
        let mut group = Group::new(stored, self.first().local.clone(), &setup);
        group.moving.replica = Some(replica);
        group.report_size(turn);
        self.groups.insert(id, group);
        self.run(turn, id, |group, turn| group.set_row(turn, Some(row)));
    }

    /// Drops the group's state if it is open, and sends `next` to the replicator, which has its log.
    fn close(&mut self, turn: &mut Turn<'_>, id: GroupId, next: ToReplicator) {
        if let Some(mut group) = self.groups.remove(&id) {
            group.run(turn, |group, turn| group.stop(turn, &RequestError::NotHosted(id)));
            self.touched.remove(&id);
            self.deadlines.remove(&id);
            turn.push_pipeline(id, ToPipeline::Hosted(false));
            turn.push_pipeline(id, ToPipeline::Session(None));
            // A store may keep its data in memory. Freeing gigabytes here would stall the other groups.
            let stores = group.stores;
            let job = Job::new(move || {
                drop(stores);
                Input::ignored()
            });
            turn.output(Output::Offload { group: id, job });
        }
        turn.queues.replicator.push_back(next);
    }
}
