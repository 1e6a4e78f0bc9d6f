//! The placement table of a cluster that is [restored](crate::format::restore) from a backup with data groups.
//!
//! The initial members of a data group follow from the order of their names alone. So each knows its [`Share`] before
//! it has a disk ID, and all write the same table. The planner then corrects zones and leaders.
//!
//! The restore calls `reserve` to record which data groups exist. The first start calls `place`, once the disk IDs are
//! known.

use std::collections::BTreeSet;
use std::fmt;

use triune_storage::{OrderedStore, StoreBatch};
use triune_transport::{ClusterId, GroupId, NodeId};

use super::placement::placement_row;
use super::tables::{PARENT_KEY, System};
use crate::error::StateError;
use crate::format::applied_state::META_TABLE;
use crate::placement::{DATA_VOTERS, FIRST_DATA_GROUP, Placement, Row, is_data_group};

/// One initial member's part of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The initial member's position in the order of the names, from 0.
    position: usize,
    initial_members: usize,
}

impl Share {
    /// Returns `None` unless `name` is one of the `initial_members`.
    pub fn of<'a>(name: &str, initial_members: impl IntoIterator<Item = &'a str>) -> Option<Self> {
        let initial_members = BTreeSet::from_iter(initial_members);
        Some(Self {
            position: initial_members.iter().position(|initial_member| *initial_member == name)?,
            initial_members: initial_members.len(),
        })
    }

    /// Whether this initial member needs the rows of the group.
    pub fn has(self, group: GroupId) -> bool {
        if !is_data_group(group) {
            return true;
        }
        // The replicas of all data groups are assigned to the initial members round-robin.
        let first = (group.0 - FIRST_DATA_GROUP.0) as usize * DATA_VOTERS;
        (first..first + DATA_VOTERS).any(|turn| turn % self.initial_members == self.position)
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The file `restored` stores this text, so it must not change.
        write!(f, "founder {} of {}", self.position + 1, self.initial_members)
    }
}

/// The groups that a restore imports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreScope {
    /// Every group, so that any initial member can start with the directory.
    AllGroups,
    /// Group 0, and the data groups of one initial member.
    Member(Share),
}

impl RestoreScope {
    /// Whether the group is imported.
    pub fn has(self, group: GroupId) -> bool {
        match self {
            Self::AllGroups => true,
            Self::Member(share) => share.has(group),
        }
    }

    /// Returns the scope for a backup with these data groups. Without any, all initial members get the same rows.
    #[must_use]
    pub fn for_data_groups(self, mut data_groups: impl Iterator<Item = GroupId>) -> Self {
        if data_groups.next().is_some() { self } else { Self::AllGroups }
    }
}

/// Records in the detached rows of group 0 that the backup has these data groups. [`place`] gives them their voters.
///
/// # Errors
/// If the store fails.
pub fn reserve(first: &dyn OrderedStore, data_groups: impl Iterator<Item = GroupId>) -> Result<(), StateError> {
    Ok(first.commit(StoreBatch { ops: data_groups.map(|group| placement_row(group, &Row::default())).collect() })?)
}

/// Records in the detached rows of group 0 which cluster they are from, so that the archive can show its successor.
///
/// # Errors
/// If the store fails.
pub fn set_parent(first: &dyn OrderedStore, parent: ClusterId) -> Result<(), StateError> {
    let row = (META_TABLE, PARENT_KEY.into(), Some(parent.0.to_be_bytes().to_vec().into()));
    Ok(first.commit(StoreBatch { ops: vec![row] })?)
}

/// Writes and returns the placement table of a cluster whose `initial_members` are in the order of their names. It is
/// idempotent until the member first runs.
///
/// # Errors
/// If the store fails, or a row is corrupt.
pub fn place(first: &dyn OrderedStore, initial_members: &[NodeId]) -> Result<Placement, StateError> {
    let reserved = System::read(&*first.view()?)?.placement;
    let mut table = Placement::default();
    if reserved.has_data_groups() {
        for (group, _) in reserved.data_rows() {
            let shares = (0..).map(|position| Share { position, initial_members: initial_members.len() });
            let disks =
                initial_members.iter().zip(shares).filter(|(_, share)| share.has(group)).map(|(disk, _)| disk.0);
            table.rows.insert(group, Row::with_initial_voters(disks.collect()));
        }
        first.commit(StoreBatch { ops: table.rows.iter().map(|(group, row)| placement_row(*group, row)).collect() })?;
    }
    Ok(table)
}
