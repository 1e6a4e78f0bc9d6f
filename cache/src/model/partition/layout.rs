//! The slot map together with the move in progress.
//!
//! A move passes through the five [`Phase`]s, and each phase is a [`Layout`] in the log of one group: `Planned` and
//! `Settled` in group 0, `Importing` and `Acquired` in the target, and `Released` in the source. The version counts
//! phases, so of two layouts the one with the higher version is the later.

use std::collections::BTreeSet;

use triune_transport::GroupId;

use super::{GROUP_LIMIT, SlotMap, Span};

/// One state of the whole cluster's slots.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Layout {
    /// Rises by one with each [`Phase`].
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The group of each slot. It changes at [`Phase::Released`].
    #[prost(message, required, tag = "2")]
    pub map: SlotMap,
    /// The moving slots with their target. `None` exactly in [`Phase::Settled`].
    #[prost(message, optional, tag = "3")]
    pub moving: Option<Span>,
    /// The group that releases the moving slots. It has no meaning while nothing moves.
    #[prost(uint32, tag = "4")]
    source: u32,
}

/// The phase of a slot migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// No slot is moving.
    Settled,
    /// Group 0 has chosen the next move.
    Planned,
    /// The target accepts keys, and the source still serves them.
    Importing,
    /// The source has stopped serving the slots.
    Released,
    /// The target has all keys and serves them.
    Acquired,
}

/// What one group's log says about slots and leaders.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Ownership {
    /// The last layout in this group's log. It is behind the cluster's if the later moves were between other groups.
    #[prost(message, required, tag = "1")]
    pub layout: Layout,
    /// In group 0, the map that the moves lead to.
    #[prost(message, required, tag = "2")]
    pub goal: SlotMap,
    /// Counts the leaders that have registered. Unlike terms, it has no gaps.
    #[prost(uint64, tag = "3")]
    pub leader_number: u64,
    /// The term of the last of them.
    #[prost(uint64, tag = "4")]
    pub epoch: u64,
}

impl Ownership {
    /// Numbers the leader of the term `epoch`. A registration that is retried in the same term gets the same number.
    pub(crate) fn register_leader(&mut self, epoch: u64) -> u64 {
        if self.leader_number == 0 || self.epoch != epoch {
            self.epoch = epoch;
            self.leader_number += 1;
        }
        self.leader_number
    }
}

impl Layout {
    /// Returns the phase, which follows from the version.
    pub fn phase(&self) -> Phase {
        match self.version % PHASES {
            0 => Phase::Settled,
            1 => Phase::Planned,
            2 => Phase::Importing,
            3 => Phase::Released,
            _ => Phase::Acquired,
        }
    }

    /// Returns the database that has slots outside group 0, or is about to.
    pub fn sharded_database(&self) -> Option<u8> {
        self.moving.map(|_| self.map.database()).or_else(|| self.map.sharded_database())
    }

    /// The group that releases the moving slots.
    pub fn source(&self) -> GroupId {
        GroupId(self.source)
    }

    /// Lists the groups that have slots or take part in the move, in order.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        let moving = self.moving.into_iter().flat_map(|span| [self.source(), span.group()]);
        BTreeSet::from_iter(self.map.groups().into_iter().chain(moving)).into_iter().collect()
    }

    /// The group in whose log this layout belongs.
    pub(crate) fn home(&self) -> GroupId {
        match (self.phase(), self.moving) {
            (Phase::Importing | Phase::Acquired, Some(span)) => span.group(),
            (Phase::Released, _) => self.source(),
            _ => GroupId(0),
        }
    }

    /// The number of moves that have ended. It identifies the one in progress.
    pub(crate) fn move_number(&self) -> u64 {
        self.version / PHASES
    }

    /// A number that rises whenever the map changes. A command that queries several groups compares it, to find out
    /// whether slots have moved meanwhile.
    pub(crate) fn generation(&self) -> u64 {
        self.move_number() + u64::from(matches!(self.phase(), Phase::Released | Phase::Acquired))
    }

    /// The version of [`Phase::Acquired`] in the next move that begins after this layout.
    pub(crate) fn next_move_acquired(&self) -> u64 {
        (self.version.div_ceil(PHASES) + 1) * PHASES - 1
    }

    pub(crate) fn is_at(&self, move_number: u64, phase: Phase) -> bool {
        (self.move_number(), self.phase()) == (move_number, phase)
    }

    /// Whether the source has released this slot and the move has not ended. Members may disagree about its group then,
    /// so they forward commands instead of replying with `MOVED`. It is false during the copy, which can take long.
    pub(crate) fn is_changing_group(&self, slot: u16) -> bool {
        matches!(self.phase(), Phase::Released | Phase::Acquired)
            && self.moving.is_some_and(|span| span.slots().contains(&slot))
    }

    pub(crate) fn is_valid(&self) -> bool {
        self.map.is_valid()
            && self.version < u64::MAX - PHASES
            && self.source < GROUP_LIMIT
            && self.moving.is_none() == (self.phase() == Phase::Settled)
            && self.moving.is_none_or(|span| span.is_valid())
    }

    /// Begins the next move towards `goal`, if one is needed and none is in progress.
    pub(crate) fn plan(&self, goal: &SlotMap) -> Option<Self> {
        if self.moving.is_some() {
            return None;
        }
        // The database can change only while group 0 has all slots. If the goal names another, they return there first.
        let database = self.map.sharded_database().unwrap_or_else(|| goal.database());
        let span = self.map.moves_to(goal.of_database(database)).next()?;
        let source = self.map.group_of(*span.slots().start()).0;
        Some(Self { version: self.version + 1, map: self.map.with_database(database), moving: Some(span), source })
    }

    /// Returns the layout that a data group must log to agree with this one, if `own`, its last, lacks a step. That happens
    /// only if a forced recovery has lost entries of the group.
    pub(crate) fn missed_by(&self, group: GroupId, own: &Self) -> Option<Self> {
        let settled = self.move_number() * PHASES;
        let before =
            self.moving.map_or_else(|| self.map.clone(), |span| self.map.with(Span::new(span.slots(), self.source())));
        let is_target = self.moving.is_some_and(|span| span.group() == group);
        let expected = match self.phase() {
            Phase::Acquired if is_target => self.clone(),
            Phase::Importing | Phase::Released if is_target => Self { version: settled + 2, map: before, ..*self },
            Phase::Released | Phase::Acquired if self.source() == group => {
                Self { version: settled + 3, ..self.clone() }
            }
            _ if before.slots_of(group) == own.map.slots_of(group) => return None,
            // A layout gives slots only to its home, so this one is the end of the previous move, as if the group were its target.
            _ => Self { version: settled.checked_sub(1)?, map: before, moving: Some(Span::new(0..=0, group)), ..*self },
        };
        (own.version < expected.version).then_some(expected)
    }

    /// Returns the layout of the move's next phase.
    pub(crate) fn next(&self) -> Self {
        let span = self.moving.expect("only a move has a next phase");
        let map = if self.phase() == Phase::Importing { self.map.with(span) } else { self.map.clone() };
        let moving = if self.phase() == Phase::Acquired { None } else { self.moving };
        Self { version: self.version + 1, map, moving, ..*self }
    }
}

const PHASES: u64 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_slots_return_to_group_0_before_another_database_is_sharded() {
        let first = SlotMap::default().with_database(3).spread(&[2000, 2001].map(GroupId));
        let second = first.with_database(5);
        let mut layout = Layout { map: first, ..Layout::default() };
        while let Some(next) = layout.plan(&second).or_else(|| layout.moving.map(|_| layout.next())) {
            assert!(next.map.database() == layout.map.database() || layout.sharded_database().is_none());
            layout = next;
        }
        assert_eq!(layout.map, second);
    }

    #[test]
    fn only_a_group_that_has_lost_entries_misses_a_layout_and_one_repairs_it() {
        let groups = [2000, 2001, 2002].map(GroupId);
        let spread = SlotMap::default().with_database(8).spread(&groups);
        let mut layout = Layout::default();
        let mut logged = groups.map(|_| Layout::default());
        for goal in [spread.clone(), spread.spread(&[GroupId(2001)])] {
            while let Some(next) = layout.plan(&goal).or_else(|| layout.moving.map(|_| layout.next())) {
                layout = next;
                for (group, own) in groups.into_iter().zip(&mut logged) {
                    if layout.home() == group {
                        own.clone_from(&layout);
                    }
                    assert_eq!(layout.missed_by(group, own), None);

                    let repaired = layout.missed_by(group, &Layout::default());
                    assert!(repaired.iter().all(|repaired| repaired.is_valid() && repaired.home() == group));
                    let repaired = repaired.unwrap_or_default();
                    assert_eq!(repaired.map.slots_of(group), own.map.slots_of(group));
                    assert_eq!(layout.missed_by(group, &repaired), None);
                }
            }
        }
    }
}
