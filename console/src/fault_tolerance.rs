//! Computes a cluster's fault tolerance from the voters of each group and the members that are reachable.
//!
//! The cluster tolerates the loss of a member or a zone if every group keeps a quorum.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use triune_member::Topology;
use triune_member::system::MemberRecord;
use triune_transport::NodeId;

/// The losses after which every group still has a majority, in addition to the members that are down now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct FaultTolerance {
    /// The groups that have no majority now. The other fields leave them out.
    pub stopped_groups: Vec<u32>,
    /// How many arbitrary members may fail simultaneously.
    pub members: usize,
    /// The names of the members whose loss alone would stop a group.
    pub needed_members: Vec<String>,
    /// For each zone with a reachable member, whether the cluster tolerates its loss.
    pub zones: BTreeMap<String, bool>,
}

impl FaultTolerance {
    /// Evaluates a cluster whose reachable members are `running`. Returns `None` if it has no voters yet.
    pub(crate) fn new(topology: &Topology, running: &[&MemberRecord]) -> Option<Self> {
        let first = topology.members.iter().filter(|record| record.is_started() && !record.learner);
        let first = Vec::from_iter(first.map(MemberRecord::node));
        if first.is_empty() {
            return None;
        }
        // During a move, a group may need a majority of both its old and its new voters.
        let mut quorums: Vec<(u32, Vec<NodeId>)> = vec![(0, first)];
        for (group, row) in &topology.placement.rows {
            quorums.push((group.0, row.voters().collect()));
            quorums.push((group.0, row.target().collect()));
        }

        let mut zones: BTreeMap<_, _> = running.iter().filter_map(|it| Some((it.zone()?.to_owned(), true))).collect();
        let mut stopped = BTreeSet::new();
        let mut needed = BTreeSet::new();
        let mut margins = Vec::new();
        for (group, voters) in quorums {
            let living = Vec::from_iter(running.iter().filter(|record| voters.contains(&record.node())));
            let Some(margin) = living.len().checked_sub(voters.len() / 2 + 1) else {
                stopped.insert(group);
                continue;
            };
            margins.push(margin);
            if margin == 0 {
                needed.extend(living.iter().map(|record| record.name.clone()));
            }
            for (zone, survives) in &mut zones {
                *survives &= living.iter().filter(|record| record.zone() == Some(zone.as_str())).count() <= margin;
            }
        }
        Some(Self {
            stopped_groups: stopped.into_iter().collect(),
            members: margins.into_iter().min().unwrap_or(0),
            needed_members: needed.into_iter().collect(),
            zones,
        })
    }

    /// Whether every group keeps its quorum if any one member stops.
    pub(crate) const fn tolerates_a_loss(&self) -> bool {
        self.stopped_groups.is_empty() && self.members > 0
    }

    /// Summarizes the failures that the cluster tolerates.
    pub fn summary(&self) -> String {
        if !self.stopped_groups.is_empty() {
            let groups = Vec::from_iter(self.stopped_groups.iter().map(u32::to_string)).join(", ");
            return format!("These groups have lost quorum: {groups}.");
        }
        let members = match self.members {
            0 => format!("It cannot tolerate the loss of {}.", alternatives(&self.needed_members)),
            1 => "It tolerates the loss of any one member.".into(),
            count => format!("It tolerates the loss of any {count} members."),
        };
        let fatal = Vec::from_iter(self.zones.iter().filter(|(_, survives)| !**survives).map(|(zone, _)| zone.clone()));
        if self.zones.is_empty() {
            members
        } else if fatal.is_empty() {
            format!("{members} It tolerates the loss of any one zone.")
        } else {
            format!("{members} It cannot tolerate the loss of zone {}.", alternatives(&fatal))
        }
    }
}

/// Lists the zones that have a vote in group 0, and none of whose members is `running`.
pub(crate) fn lost_zones<'a>(topology: &'a Topology, running: &[&MemberRecord]) -> BTreeSet<&'a str> {
    let voting = topology.members.iter().filter(|record| !record.learner).filter_map(MemberRecord::zone);
    voting.filter(|zone| running.iter().all(|record| record.zone() != Some(zone))).collect()
}

/// Joins names as in "a, b or c".
fn alternatives(names: &[String]) -> String {
    match names {
        [others @ .., last] if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        _ => names.concat(),
    }
}

#[cfg(test)]
mod tests {
    use triune_member::system::ClientAddrs;

    use super::*;

    /// Each letter is a member in that zone, and a capital one votes. The members at the positions `down` are
    /// unreachable.
    fn summary(members: &str, down: &[u64]) -> String {
        let mut topology = Topology::default();
        for (disk, letter) in (1..).zip(members.chars()) {
            let mut addrs = ClientAddrs::default();
            addrs.set(ClientAddrs::ZONE, letter.to_lowercase().to_string());
            let mut record = MemberRecord::default();
            record.name = format!("m{disk}");
            record.disk = disk;
            record.learner = letter.is_lowercase();
            record.addrs = Some(Box::new(addrs));
            topology.members.push(record);
        }
        let running = Vec::from_iter(topology.members.iter().filter(|record| !down.contains(&record.disk)));
        FaultTolerance::new(&topology, &running).unwrap().summary()
    }

    #[test]
    fn only_voters_that_answer_count() {
        assert_eq!(
            summary("AaBC", &[]),
            "It tolerates the loss of any one member. It tolerates the loss of any one zone."
        );
        assert_eq!(
            summary("AABC", &[]),
            "It tolerates the loss of any one member. It cannot tolerate the loss of zone a."
        );
        assert_eq!(
            summary("AABBC", &[]),
            "It tolerates the loss of any 2 members. It tolerates the loss of any one zone."
        );
        assert_eq!(
            summary("AaBC", &[1]),
            "It cannot tolerate the loss of m3 or m4. It cannot tolerate the loss of zone b or c."
        );
        assert_eq!(summary("AaBC", &[1, 3]), "These groups have lost quorum: 0.");
    }
}
