//! Computes the steps that move group 0's configuration towards the member table. The group's leader requests one step
//! at each tick until none is left.
//!
//! ```text
//! table says                                  step
//! ──────────────────────────────────────────  ─────────────────────────────────────
//! a started member is in no configuration     add it as a learner
//! a learner is being promoted                 promote it, or swap it with a voter
//! a voter has a new disk                      add it as a learner, then replace the old
//! a learner has a new disk                    add it as a learner, then remove the old
//! a member is being removed                   remove it
//! a voter is being demoted                    remove it; the first row then adds it again
//! a disk belongs to no member                 remove it
//! ```
//! 1. A step names one disk and the member it is about; the entry it becomes carries both ([`ConfigContext`]).
//! 2. Steps can run in any order. One that is not possible now is skipped.
//! 3. The data groups change their voters by their rows in the [placement table](crate::placement). A member is removed
//!    from group 0 after they have left it, because its process then stops.

use std::collections::BTreeSet;

use triune_consensus::{ConfigChange, Configuration};
use triune_transport::NodeId;

use super::op::ConfigContext;
use super::record::{Intent, MemberRecord};

/// One change of a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfigStep {
    pub(crate) change: ConfigChange,
    pub(crate) context: ConfigContext,
    /// The member and the kind of change, if the request for this step is withdrawn when it is not possible.
    pub(crate) intent: Option<(u64, Intent)>,
}

/// The steps that group 0's configuration lacks.
pub(crate) fn steps_of_first_group(members: &[MemberRecord], config: &Configuration) -> Vec<ConfigStep> {
    // An empty table is not known yet. A joint configuration is a change in progress, which must end first.
    if members.is_empty() || config.is_joint() {
        return Vec::new();
    }
    let mut steps = Vec::new();
    for record in members {
        let node = record.node();
        if record.intent() == Intent::Remove {
            let disk = record.peers().map(|(node, _)| node).find(|node| config.contains(*node));
            let context = ConfigContext { member: record.member_id, removes: true, ..ConfigContext::default() };
            let intent = Some((record.member_id, Intent::Remove));
            // Only an entry that removes a disk can remove the member, and a demotion may just have done that.
            // The disk is then added again, to be removed in the next step.
            steps.push(match disk {
                Some(disk) => ConfigStep { change: ConfigChange::Remove(disk), context, intent },
                None => step(record, node, &record.peer_addr, ConfigChange::AddLearner(node)),
            });
            continue;
        }
        if record.intent() == Intent::Demote && config.voters.contains(&node) {
            let intent = Some((record.member_id, Intent::Demote));
            steps.push(ConfigStep { change: ConfigChange::Remove(node), context: ConfigContext::default(), intent });
        }
        if record.is_started() && !config.contains(node) {
            steps.push(step(record, node, &record.peer_addr, ConfigChange::AddLearner(node)));
        } else if config.learners.contains(&node) && record.intent() == Intent::Promote {
            steps.push(promotion(record, members, config));
        }
        if let Some(step) = replacement(record, config) {
            steps.push(step);
        }
    }
    steps.extend(unlisted_disks(members, config));
    steps
}

/// The voters of group 0 without the disks that are to leave. Its leader chooses a successor among them.
pub(crate) fn staying_voters(members: &[MemberRecord], config: &Configuration) -> BTreeSet<NodeId> {
    let stays = |record: &&MemberRecord| {
        // Once the member's new disk is a learner, it is about to take over the vote of the old one.
        record.intent() != Intent::Remove && !config.learners.contains(&NodeId(record.joining_disk))
    };
    let disks = members.iter().filter(stays).flat_map(MemberRecord::peers).map(|(disk, _)| disk);
    // Of a joint configuration, only the new half counts.
    let staying: BTreeSet<_> = disks.filter(|disk| config.voters.contains(disk)).collect();
    // The table may not be known yet.
    if staying.is_empty() { config.voters.clone() } else { staying }
}

fn step(record: &MemberRecord, disk: NodeId, addr: &str, change: ConfigChange) -> ConfigStep {
    let context = ConfigContext {
        member: record.member_id,
        disk: disk.0,
        peer_addr: addr.to_owned(),
        ..ConfigContext::default()
    };
    ConfigStep { change, context, intent: None }
}

/// The step that makes a learner a voter, in place of the member that it replaces if that still votes.
fn promotion(record: &MemberRecord, members: &[MemberRecord], config: &Configuration) -> ConfigStep {
    let new = record.node();
    let replaced = members.iter().find(|other| other.member_id == record.replaces).map(MemberRecord::node);
    let change = match replaced {
        Some(old) if config.voters.contains(&old) => ConfigChange::Replace { old, new },
        _ => ConfigChange::Promote(new),
    };
    ConfigStep { intent: Some((record.member_id, Intent::Promote)), ..step(record, new, &record.peer_addr, change) }
}

/// The next step in replacing a member's disk.
fn replacement(record: &MemberRecord, config: &Configuration) -> Option<ConfigStep> {
    let old = record.node();
    let new = NodeId(record.joining_disk);
    if new.0 == 0 || config.voters.contains(&new) {
        return None;
    }
    let change = if !config.learners.contains(&new) {
        ConfigChange::AddLearner(new)
    } else if config.voters.contains(&old) {
        ConfigChange::Replace { old, new }
    } else if config.learners.contains(&old) {
        // Replacing a learner does not change the voters.
        ConfigChange::Remove(old)
    } else {
        return None;
    };
    Some(step(record, new, &record.joining_addr, change))
}

/// The steps that remove the disks that are in the configuration, but not in the table.
fn unlisted_disks(members: &[MemberRecord], config: &Configuration) -> impl Iterator<Item = ConfigStep> {
    let known = |node: &NodeId| members.iter().any(|record| record.peers().any(|(disk, _)| disk == *node));
    let unlisted_disks: Vec<NodeId> = config.members().into_iter().filter(|node| !known(node)).collect();
    unlisted_disks.into_iter().map(|node| ConfigStep {
        change: ConfigChange::Remove(node),
        context: ConfigContext::default(),
        intent: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(disk: u64) -> MemberRecord {
        let ordinal = u32::try_from(disk / 10).unwrap();
        MemberRecord { name: format!("m{ordinal}"), ordinal, disk, member_id: disk * 7, ..MemberRecord::default() }
    }

    fn config(voters: &[u64], learners: &[u64]) -> Configuration {
        let set = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect::<BTreeSet<_>>();
        Configuration { voters: set(voters), learners: set(learners), ..Configuration::default() }
    }

    fn changes(steps: Vec<ConfigStep>) -> Vec<ConfigChange> {
        steps.into_iter().map(|step| step.change).collect()
    }

    /// Checks the steps of group 0, and the voters that stay.
    fn check(members: &[MemberRecord], config: &Configuration, system: &[ConfigChange], staying: &[u64]) {
        assert_eq!(changes(steps_of_first_group(members, config)), system);
        assert_eq!(Vec::from_iter(staying_voters(members, config).into_iter().map(|disk| disk.0)), staying);
    }

    #[test]
    fn a_table_that_agrees_asks_for_nothing() {
        let members = [record(10), record(20), MemberRecord { learner: true, ..record(30) }];
        check(&members, &config(&[10, 20], &[30]), &[], &[10, 20]);
        check(&[], &config(&[10, 20], &[30]), &[], &[10, 20]);
    }

    #[test]
    fn an_added_member_is_taken_in_once_it_has_started() {
        let pending = MemberRecord { disk: 0, learner: true, ..record(30) };
        check(&[record(10), pending.clone()], &config(&[10], &[]), &[], &[10]);
        let started = MemberRecord { disk: 30, ..pending };
        let members = [record(10), started];
        let add = ConfigChange::AddLearner(NodeId(30));
        check(&members, &config(&[10], &[]), &[add], &[10]);
        check(&members, &config(&[10], &[30]), &[], &[10]);
    }

    #[test]
    fn a_learner_takes_the_vote_of_the_member_that_it_replaces_in_one_step() {
        let new = MemberRecord { learner: true, intent: Intent::Promote.into(), replaces: 140, ..record(30) };
        let members = [record(10), record(20), new];
        let swap = ConfigChange::Replace { old: NodeId(20), new: NodeId(30) };
        check(&members, &config(&[10, 20], &[30]), &[swap], &[10, 20]);
        check(&members, &config(&[10], &[20, 30]), &[ConfigChange::Promote(NodeId(30))], &[10]);
    }

    #[test]
    fn a_learner_waits_for_manual_promotion() {
        let learner = MemberRecord { learner: true, ..record(30) };
        let wished = MemberRecord { intent: Intent::Promote.into(), ..learner.clone() };
        assert_eq!(steps_of_first_group(&[record(10), learner], &config(&[10], &[30])), []);
        let steps = steps_of_first_group(&[record(10), wished], &config(&[10], &[30]));
        assert_eq!(steps[0].intent, Some((210, Intent::Promote)));
        assert_eq!((steps[0].context.member, steps[0].context.disk), (210, 30));
    }

    #[test]
    fn removing_a_member_removes_its_incoming_disk() {
        let going = MemberRecord { intent: Intent::Remove.into(), joining_disk: 31, ..record(30) };
        let members = [record(10), record(20), going];
        check(&members, &config(&[10, 20, 30], &[]), &[ConfigChange::Remove(NodeId(30))], &[10, 20]);
        let steps = steps_of_first_group(&members, &config(&[10, 20, 30], &[31]));
        assert_eq!(steps.len(), 1);
        assert_eq!((&steps[0].change, steps[0].context.removes), (&ConfigChange::Remove(NodeId(30)), true));
        // The other disk is then no longer listed.
        let rest = [record(10), record(20)];
        check(&rest, &config(&[10, 20], &[31]), &[ConfigChange::Remove(NodeId(31))], &[10, 20]);
    }

    #[test]
    fn an_incoming_disk_is_a_learner_before_it_replaces_the_old_one() {
        let coming = [record(10), MemberRecord { joining_disk: 21, ..record(20) }];
        let add = ConfigChange::AddLearner(NodeId(21));
        let replace = ConfigChange::Replace { old: NodeId(20), new: NodeId(21) };
        check(&coming, &config(&[10, 20], &[]), &[add], &[10, 20]);
        check(&coming, &config(&[10, 20], &[21]), &[replace], &[10]);
        // Replacing a learner does not change the voters.
        let learner = [record(10), MemberRecord { joining_disk: 21, learner: true, ..record(20) }];
        let steps = steps_of_first_group(&learner, &config(&[10], &[20, 21]));
        assert_eq!((&steps[0].change, steps[0].context.disk), (&ConfigChange::Remove(NodeId(20)), 21));
    }
}
