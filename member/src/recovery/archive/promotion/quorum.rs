//! Whether enough members of a standby are ready for each group of the new cluster to elect a leader.

use triune_storage::ListedMember;
use triune_transport::GroupId;

use super::records::StandbyRecord;
use crate::recovery::archive::error::ArchiveError;
use crate::recovery::archive::manifest::Manifest;
use crate::system::initial_placement::Share;

/// Returns the members of the cluster that the standby with these `records` would form at `cut`. One that has never
/// started has the disk ID 0. `obstacle` says why a member does not count.
///
/// It fails unless each group has a voter that is connected, in both directions, to a majority of its voters.
pub(super) fn check(
    records: &[StandbyRecord],
    cut: &Manifest,
    obstacle: &dyn Fn(&StandbyRecord) -> Option<String>,
) -> Result<Vec<ListedMember>, ArchiveError> {
    // The records of one standby list the same names.
    let mut members = records.first().map(|record| record.members.clone()).unwrap_or_default();
    let mut reasons = Vec::new();
    for member in &mut members {
        let record = records.iter().find(|record| record.member == member.name);
        member.disk = record.and_then(|record| record.disk_of(&member.name)).unwrap_or(0);
        if record.is_none() {
            reasons.push(format!("{} has never started", member.name));
        }
    }
    let mut ready = Vec::new();
    for record in records {
        match obstacle(record) {
            Some(reason) => reasons.push(format!("{} {reason}", record.member)),
            None => ready.push(record),
        }
    }

    let Some(group) = cut.groups.iter().find(|group| !can_elect(GroupId(group.group), &members, &ready)) else {
        return Ok(members);
    };
    for from in &ready {
        for to in ready.iter().filter(|to| !reaches(from, to)) {
            reasons.push(format!("{} cannot reach the peer port of {}", from.member, to.member));
        }
    }
    let reasons = reasons.join("; ");
    Err(ArchiveError::Unavailable(format!(
        "the standby is not ready, as group {} lacks a majority: {reasons}",
        group.group
    )))
}

/// Lists the members that report a problem or that no other member reaches, each with the cause.
pub(super) fn failing_members(records: &[StandbyRecord]) -> Vec<(&str, &str)> {
    let mut failing = Vec::new();
    for ListedMember { name, .. } in records.iter().take(1).flat_map(|record| &record.members) {
        let (own, others): (Vec<_>, Vec<_>) = records.iter().partition(|record| record.member == *name);
        if let Some(error) = own.first().and_then(|record| record.error.as_deref()) {
            failing.push((name.as_str(), error));
        } else if !others.is_empty() && others.iter().all(|record| record.disk_of(name).is_none()) {
            failing.push((name.as_str(), "the other members do not reach it"));
        }
    }
    failing
}

fn can_elect(group: GroupId, members: &[ListedMember], ready: &[&StandbyRecord]) -> bool {
    let names = || members.iter().map(|member| member.name.as_str());
    let is_voter = |name: &str| Share::of(name, names()).is_some_and(|share| share.has(group));
    let majority = names().filter(|name| is_voter(name)).count() / 2 + 1;
    let voters = Vec::from_iter(ready.iter().copied().filter(|record| is_voter(&record.member)));
    voters.iter().any(|leader| {
        let connected = voters.iter().filter(|voter| reaches(leader, voter) && reaches(voter, leader));
        connected.count() >= majority
    })
}

/// It compares disk IDs, so that the members of two standbys with the same settings do not count together.
fn reaches(from: &StandbyRecord, to: &StandbyRecord) -> bool {
    from.disk_of(&to.member).is_some_and(|disk| to.disk_of(&to.member) == Some(disk))
}
