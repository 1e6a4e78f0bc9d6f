//! Applies the logged changes of the [placement table](crate::placement), which is one of the system tables.
//!
//! A change was planned on a table that may be outdated when it is applied. So each names the version of the row that it
//! saw, and is checked against the current members again.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use triune_storage::{Index, Table};
use triune_transport::{GroupId, NodeId};

use super::tables::{PLACEMENT_PREFIX, System, THROTTLE_KEY};
use crate::error::RequestError;
use crate::format::applied_state::META_TABLE;
use crate::placement::op::{Change, Target, Targets};
use crate::placement::{FIRST_DATA_GROUP, Row, VOTERS_MAX, is_data_group};

impl System {
    /// Applies a change at `index` of group 0's log. Returns how many rows have changed.
    pub(super) fn place(&mut self, change: Change, Index(index): Index) -> Result<u64, RequestError> {
        let mut rows = Vec::new();
        match change {
            Change::Add(Targets(targets)) => rows = self.new_rows(targets)?,
            Change::Move(Targets(targets)) => {
                for Target { group, version, disks } in targets {
                    let row = self.placement.rows.get(&GroupId(group)).filter(|row| row.version == version);
                    if let Some(mut row) = row.filter(|row| self.is_valid_target(&disks, row)).cloned() {
                        row.retarget(disks, index);
                        rows.push((GroupId(group), row));
                    }
                }
            }
            // The group has confirmed its target, which completes the move.
            Change::Placed(Target { group, version, .. }) => {
                let row = self.placement.rows.get(&GroupId(group));
                if let Some(mut row) = row.filter(|row| row.is_moving() && row.version == version).cloned() {
                    row.end_move();
                    rows.push((GroupId(group), row));
                }
            }
            // An operator recovers a data group that has lost its majority from one disk, the survivor.
            Change::Recover(Target { group, version, disks }) => {
                let group = GroupId(group);
                let row = self.placement.rows.get(&group).filter(|row| row.version == version);
                let survivor = disks.first().filter(|disk| self.by_disk(NodeId(**disk)).is_some());
                let Some((row, survivor)) = row.zip(survivor) else {
                    return Err(RequestError::Invalid("the group changed concurrently; retry".into()));
                };
                rows.push((group, row.recovered_on(*survivor, index)));
                self.recovered = Some((Index(index), group));
            }
            Change::Throttle(throttle) => {
                self.dirty.insert(Bytes::from_static(THROTTLE_KEY), Some(throttle.encode_to_vec().into()));
                Arc::make_mut(&mut self.placement).throttle = throttle;
                return Ok(1);
            }
        }

        let count = rows.len() as u64;
        for (group, row) in rows {
            self.put_row(group, row);
        }
        Ok(count)
    }

    pub(super) fn put_row(&mut self, group: GroupId, row: Row) {
        let (_, key, value) = placement_row(group, &row);
        self.dirty.insert(key, value);
        Arc::make_mut(&mut self.placement).rows.insert(group, row);
    }

    /// Creates the rows of new data groups.
    fn new_rows(&self, targets: Vec<Target>) -> Result<Vec<(GroupId, Row)>, RequestError> {
        let first = FIRST_DATA_GROUP.0 + self.placement.data_groups();
        let mut rows = Vec::new();
        // Groups that exist already are skipped. The others must continue the numbers without a gap.
        for (number, Target { group, disks, .. }) in (first..).zip(targets.into_iter().filter(|it| it.group >= first)) {
            if group != number || !is_data_group(GroupId(group)) || !self.is_valid_target(&disks, &Row::default()) {
                return Err(RequestError::Invalid("the members changed concurrently; retry".into()));
            }
            rows.push((GroupId(group), Row::with_initial_voters(disks)));
        }
        Ok(rows)
    }

    /// Whether the group of `row` may vote on these disks. The planner may not have known of a removal. No group may go to
    /// a member that is leaving, or its removal would never end.
    fn is_valid_target(&self, disks: &[u64], row: &Row) -> bool {
        let may_host = |disk| self.by_disk(disk).is_some_and(|record| !record.is_leaving() && !record.stays_learner);
        let has_valid_size = (1..=VOTERS_MAX).contains(&disks.len());
        let are_distinct = BTreeSet::from_iter(disks).len() == disks.len();
        // A disk that is in the target already may stay, even if its member is leaving.
        let is_allowed = |disk: NodeId| may_host(disk) || row.target().any(|it| it == disk);
        has_valid_size && are_distinct && disks.iter().map(|disk| NodeId(*disk)).all(is_allowed)
    }
}

/// Encodes a group's row for group 0's state file.
pub(super) fn placement_row(group: GroupId, row: &Row) -> (Table, Bytes, Option<Bytes>) {
    (META_TABLE, [PLACEMENT_PREFIX, &group.0.to_be_bytes()].concat().into(), Some(row.encode_to_vec().into()))
}
