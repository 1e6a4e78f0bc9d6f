//! `triune group add`: chooses a number of data groups, says what they will change, and adds them.
//!
//! A data group stores queue partitions and cache slots on three members only, so both stores can grow with the
//! members. Groups cannot be removed.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use clap::Args;
use triune_console::{Groups, MemberLoad};
use triune_member::placement::{DATA_GROUPS_MAX, DATA_VOTERS, MEMBERS_MAX};

use super::follow::follow;
use crate::admin::api::types::{GrowGroups, path};
use crate::cli::admin::AdminClient;
use crate::cli::client::Target;
use crate::cli::output::print_line;

/// Partitions never change their group, so even the first topics need enough groups for later members.
const MEMBERS_DEFAULT: u32 = 9;
/// With fewer replicas on each member, one group more or less makes a large difference between two of them.
const REPLICAS_PER_MEMBER: u32 = 8;

#[derive(Debug, Args)]
pub(in crate::cli) struct Options {
    /// Number of data groups to add. Without this option, the command is idempotent
    #[arg(conflicts_with = "members", value_parser = clap::value_parser!(u32).range(1..=i64::from(DATA_GROUPS_MAX)))]
    count: Option<u32>,
    /// Plan for a cluster of this size, at 8 replicas per member [default: the current size, at least 9]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=MEMBERS_MAX as i64))]
    members: Option<u32>,
    /// Print the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    target: Target,
}

/// Prints the plan, carries it out, and returns the closing line.
pub(super) async fn run(Options { count, members, dry_run, target }: Options) -> anyhow::Result<String> {
    let mut admin = AdminClient::new(&target);
    let groups: Groups = admin.get(path::GROUPS_LINEARIZABLE).await?;

    let before = groups.data().count() as u32;
    let members = members.unwrap_or(MEMBERS_DEFAULT.max(groups.members.len() as u32));
    let enough = groups_for(members);
    let total = count.map_or(enough.max(before), |count| count.saturating_add(before));
    ensure!(total <= DATA_GROUPS_MAX, "a cluster has at most {DATA_GROUPS_MAX} data groups, and this one has {before}");

    if total == before {
        print_line(&format!("The cluster has enough data groups for {members} members."));
    } else {
        print_line(&plan(&groups, total));
    }
    if let Some(warning) = zone_warning(&groups.members) {
        eprintln!("warning: {warning}");
    }
    if dry_run {
        return Ok("Nothing was changed.".to_owned());
    }
    grow(&mut admin, groups, total).await?;
    Ok(format!("New topics use {total} data groups."))
}

/// Returns the number of data groups that suits a cluster of this size.
fn groups_for(members: u32) -> u32 {
    (members * REPLICAS_PER_MEMBER).div_ceil(DATA_VOTERS as u32).min(DATA_GROUPS_MAX)
}

/// Adds data groups until there are `total`, and returns when new topics use them.
pub(in crate::cli) async fn grow(admin: &mut AdminClient, mut groups: Groups, total: u32) -> anyhow::Result<Groups> {
    if groups.data().count() < total as usize {
        let request = GrowGroups { data_groups: total };
        groups = admin.post(path::GROUPS_GROW, &request).await.context("cannot add the groups")?;
    }
    follow(admin, "starting", groups, |groups| groups.data_groups_in_use >= total).await
}

/// Explains what having `total` data groups will change.
fn plan(groups: &Groups, total: u32) -> String {
    let before = groups.data().count();
    let total = total as usize;
    let members = groups.members.iter().filter(|it| it.is_started && !it.is_leaving).count().max(1);
    let voters = DATA_VOTERS.min(members);
    let all = total + 1;

    let mut lines = vec![
        format!("The cluster grows from {before} to {total} data groups. This cannot be undone."),
        format!(
            "New topics are spread over them. Each group is stored on {voters} of the {members} members, so a \
             member holds about {}.",
            (total * voters).div_ceil(members)
        ),
    ];
    if before == 0 {
        lines.extend([
            "Existing topics do not move: they stay on every member, also on those that you add later.".to_owned(),
            format!("The cluster can have {MEMBERS_MAX} members, and moves groups to those that you add."),
            format!(
                "A data group tolerates the loss of one of its {DATA_VOTERS} voters, however many members there are."
            ),
            "Learners also host groups and vote in them. No member has all records, so take backups with `triune backup`."
                .to_owned(),
        ]);
    } else {
        lines.push("Existing topics stay in their current groups.".to_owned());
    }
    lines.push(format!("The limit on topics becomes mq.topic_copies_max divided by {all}, the number of all groups."));
    lines.join("\n  - ")
}

/// Warns unless the members are spread over enough zones. The planner counts a member without a zone as a zone of its own.
fn zone_warning(members: &[MemberLoad]) -> Option<String> {
    let staying = members.iter().filter(|it| it.is_started && !it.is_leaving);
    let zones = BTreeSet::from_iter(staying.clone().filter_map(|it| it.zone.as_deref()));
    let without = Vec::from_iter(staying.filter(|it| it.zone.is_none()).map(|it| it.name.as_str()));
    Some(if zones.is_empty() {
        "no member has a zone, so a group's voters may share a rack. Start each member with --zone ZONE".to_owned()
    } else if !without.is_empty() {
        format!("these members have no zone: {}. Restart them with --zone ZONE", without.join(", "))
    } else if zones.len() < DATA_VOTERS {
        let zones = Vec::from_iter(zones).join(" and ");
        format!("the members are only in {zones}. To tolerate the loss of a zone, a cluster needs {DATA_VOTERS} zones")
    } else {
        return None;
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_three_zones_on_all_members_cause_no_warning() {
        let warning = |zones: &str| {
            let zone = |zone: char| Some(zone.to_string()).filter(|zone| zone != "-");
            let share = |it| MemberLoad { name: "m".into(), zone: zone(it), is_started: true, ..MemberLoad::default() };
            zone_warning(&Vec::from_iter(zones.chars().map(share))).unwrap_or_default()
        };
        assert!(warning("---").starts_with("no member"));
        assert!(warning("abc-").contains("no zone: m."));
        assert!(warning("abab").contains("only in a and b"));
        assert_eq!(warning("abca"), "");
    }
}
