//! `triune member set`: reconciles the membership with a list. It is idempotent, so a tool that scales a cluster needs
//! no state.
//!
//! It checks the list, adds data groups if requested, and then adds or removes members. A `PlacementClient` exists only
//! for a cluster with data groups, where a removal first moves them to other members.

use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use triune_kv::internal::api::is_status_of;
use triune_kv::pb::etcdserverpb::{Member, MemberAddRequest, MemberRemoveRequest};
use triune_member::api::RequestError;

use super::{
    CommonOptions, MemberList, PlacementClient, Server, add_request, addresses, all_progress, label, peer_url,
};
use crate::cli::client::Target;
use crate::config::{InitialMember, check_distinct, parse_members};

#[derive(Debug, Args)]
pub(in crate::cli) struct Options {
    /// Names and peer addresses of all members, as in --initial-cluster
    #[arg(value_name = "NAME=HOST:PORT,...")]
    members: String,
    /// Fail unless every remaining member is running, so that a rolling restart can follow
    #[arg(long)]
    require_healthy: bool,
    /// First add data groups until there are this many; see `triune group add`
    #[arg(long, value_name = "N")]
    data_groups: Option<u32>,
    #[command(flatten)]
    common: CommonOptions,
}

pub(super) async fn run(Options { members, require_healthy, data_groups, common }: Options) -> anyhow::Result<()> {
    let wanted = parse_members(&members).map_err(|expected| anyhow!("{members}: expected {expected}"))?;
    check_distinct(&wanted).map_err(|problem| anyhow!("{members} {problem}"))?;

    // Every check that can be made in advance comes before the first change.
    let server = Server::connect(&common.target).await?;
    let members = server.named_members().await?;
    check_addresses(&members, &wanted)?;
    let (missing, surplus) = compare(&members, &wanted)?;
    if require_healthy || !surplus.is_empty() {
        let kept = members.iter().filter(|member| !member.is_learner && !surplus.contains(member));
        check_voters(&Vec::from_iter(kept.cloned()), require_healthy, &common.target).await?;
    }

    let kept = Vec::from_iter(members.iter().filter(|member| !surplus.contains(member)).cloned());
    if require_healthy {
        check_hosts(&kept, &common.target).await?;
    }

    let mut changes = Vec::new();
    if let Some(total) = data_groups
        && PlacementClient::grow(&common.target, total, &surplus).await?
    {
        changes.push(format!("new topics use {total} data groups"));
    }
    let mut placement = PlacementClient::find(&server, &common.target).await?;
    if let Some(placement) = &mut placement {
        for member in &kept {
            if placement.is_leaving(member) {
                placement.cancel_removal(member).await?;
                changes.push(format!("removal of member {} cancelled", label(member)));
            }
        }
    }

    let next = if placement.is_some() {
        "receives replicas once it starts"
    } else {
        "becomes a voter once it has started and caught up, if the cluster needs one"
    };
    for InitialMember { name, peer } in missing {
        let voter = MemberAddRequest { peer_ur_ls: vec![peer_url(peer, members.first())], is_learner: false };
        let request = add_request(name, voter)?;
        server.client().member_add(request).await.map_err(|status| server.rejected(&status))?;
        changes.push(format!("member {name} added; it {next}"));
    }

    changes.extend(surplus.iter().map(|member| format!("member {} removed", label(member))));
    let after = match placement {
        Some(placement) => placement.remove(&server, &common.target, &surplus).await?,
        None => remove_all(&server, &common.target, surplus).await?,
    };
    if changes.is_empty() {
        changes.push("the cluster already has these members".to_owned());
    }
    common.report(&after, &changes.join("\n"))
}

/// Fails if a listed member has another peer address. Names like m1 recur, so only the addresses reveal the list of another cluster.
fn check_addresses(members: &[Member], wanted: &[InitialMember]) -> anyhow::Result<()> {
    for InitialMember { name, peer } in wanted {
        let Some(member) = members.iter().find(|member| member.name == *name) else { continue };
        let actual = addresses(&member.peer_ur_ls);
        ensure!(
            actual.is_empty() || actual == peer.as_str(),
            "{name} has the peer address {actual}, not {peer}; nothing was changed. Check --endpoints, and use the \
             addresses that `triune member list` shows"
        );
    }
    Ok(())
}

/// Returns the members to add and those to remove. A list that needs both is more likely a mistake, such as the list of
/// another cluster, and would remove voters before their successors have the data.
fn compare<'a>(
    members: &'a [Member],
    wanted: &'a [InitialMember],
) -> anyhow::Result<(Vec<&'a InitialMember>, Vec<&'a Member>)> {
    // A member that was added without a name has none until it starts, so its address identifies it.
    let is = |member: &Member, it: &InitialMember| match member.name.as_str() {
        "" => addresses(&member.peer_ur_ls) == it.peer.as_str(),
        name => name == it.name,
    };
    let missing = Vec::from_iter(wanted.iter().filter(|it| !members.iter().any(|member| is(member, it))));
    let surplus = Vec::from_iter(members.iter().filter(|member| !wanted.iter().any(|it| is(member, it))));
    ensure!(
        missing.is_empty() || surplus.is_empty(),
        "this list would add {} and remove {}; nothing was changed. Add the new members first, and remove the old ones \
         when the new ones are voters",
        Vec::from_iter(missing.iter().map(|it| it.name.as_str())).join(", "),
        Vec::from_iter(surplus.iter().map(|member| label(member))).join(", ")
    );
    Ok((missing, surplus))
}

/// Fails unless a majority of the `kept` voters runs, or all of them with `needs_all`. The cluster checks one removal
/// at a time, so it would fail only halfway through.
async fn check_voters(kept: &[Member], needs_all: bool, target: &Target) -> anyhow::Result<()> {
    let progress = kept.iter().zip(all_progress(kept, target, CHECK_TIMEOUT).await);
    let down = Vec::from_iter(progress.filter(|(_, progress)| !progress.votes).map(|(member, _)| label(member)));
    ensure!(!kept.is_empty(), "none of the listed members votes yet; nothing was changed");
    ensure!(
        if needs_all { down.is_empty() } else { 2 * down.len() < kept.len() },
        "these voters would stay, but are unreachable or do not vote: {}; nothing was changed",
        down.join(", ")
    );
    Ok(())
}

/// Fails if one of the `kept` members has run before and is unreachable now. This includes the members that etcd's API
/// lists as learners, because they may vote in data groups, or have lost their votes by being down. A member without client URLs has never run.
async fn check_hosts(kept: &[Member], target: &Target) -> anyhow::Result<()> {
    let progress = kept.iter().zip(all_progress(kept, target, CHECK_TIMEOUT).await);
    // `leads` is `None` if the member has not responded.
    let down = progress.filter(|(member, progress)| progress.leads.is_none() && !member.client_ur_ls.is_empty());
    let down = Vec::from_iter(down.map(|(member, _)| label(member)));
    ensure!(
        down.is_empty(),
        "these members would stay, but are unreachable: {}; no member was changed",
        down.join(", ")
    );
    Ok(())
}

/// Returns the members that remain. If the server itself leaves, it is removed last, because it then stops responding.
async fn remove_all(server: &Server, target: &Target, leaving: Vec<&Member>) -> anyhow::Result<MemberList> {
    let header = server.members().await?.header;
    let (own, others): (Vec<_>, _) = leaving.into_iter().partition(|member| member.id == header.member_id);
    remove_others(server, others).await?;
    match own.first() {
        Some(own) => server.remove(target, own).await.with_context(|| format!("cannot remove {}", label(own))),
        None => server.members().await,
    }
}

/// Removes the members in any order that works. The cluster refuses to remove a running voter that it needs for a
/// quorum until the stopped ones are gone, so a rejected member is retried last.
async fn remove_others(server: &Server, mut members: Vec<&Member>) -> anyhow::Result<()> {
    let mut rejections = 0;
    while let Some(member) = members.pop() {
        match server.client().member_remove(MemberRemoveRequest { id: member.id }).await {
            Ok(_) => rejections = 0,
            // Once every remaining member has been rejected consecutively, no order works.
            Err(status) if is_status_of(&status, RequestError::Unhealthy) && rejections < members.len() => {
                rejections += 1;
                members.insert(0, member);
            }
            Err(status) => return Err(server.rejected(&status).context(format!("cannot remove {}", label(member)))),
        }
    }
    Ok(())
}

/// A busy member can take seconds for a login, and the command fails if it counts that member as down.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
