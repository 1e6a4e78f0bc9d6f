//! The admin API's handlers for group placement and replica moves.
//!
//! A change only writes the desired state to the placement table, and the cluster does the work. Clients poll the list
//! to follow it.

use std::time::Duration;

use axum::http::{StatusCode, Uri};
use tokio::time::timeout;
use triune_console::Groups;
use triune_member::Topology;
use triune_member::api::Call;
use triune_member::placement::Throttle;
use triune_transport::{GroupId, NodeId};

use super::access::{Body, Monitor, Root};
use super::error::{ApiError, ApiResult, Json};
use super::types::{GrowGroups, MoveGroup, RecoverGroup, Recovered, SetThrottle};

/// Reads local state, which works without a leader, unless the query requests a linearizable read.
pub(super) async fn list(monitor: Monitor, uri: Uri) -> ApiResult<Groups> {
    match uri.query() {
        None | Some("linearizable=false") => monitor.api.console.groups().await.map(Json).map_err(ApiError::of_read),
        Some("linearizable=true") => {
            let root = monitor.into_root()?;
            root.await_member_table().await?;
            root.catch_up().await?;
            local_groups(&root).await
        }
        Some(_) => Err(ApiError::bad_request("the only parameter is linearizable=true")),
    }
}

pub(super) async fn grow(root: Root, Body(request): Body<GrowGroups>) -> ApiResult<Groups> {
    root.await_member_table().await?;
    root.catch_up().await?;
    change_placement(&root, Call::AddDataGroups { total: request.data_groups }).await
}

pub(super) async fn set_throttle(root: Root, Body(request): Body<SetThrottle>) -> ApiResult<Groups> {
    root.catch_up().await?;
    let old = root.topology().placement.throttle;
    let new = Throttle {
        bytes_per_s: request.bytes_per_s.or(old.bytes_per_s),
        is_paused: request.is_paused.unwrap_or(old.is_paused),
    };
    if new == old {
        return local_groups(&root).await;
    }
    change_placement(&root, Call::SetThrottle(new)).await
}

pub(super) async fn begin_move(root: Root, Body(request): Body<MoveGroup>) -> ApiResult<Groups> {
    root.catch_up().await?;
    let topology = root.topology();
    let target = request.to.iter().map(|name| disk_of(&topology, name)).collect::<Result<_, _>>()?;
    change_placement(&root, Call::MoveGroup { group: GroupId(request.group), target }).await
}

pub(super) async fn recover(root: Root, Body(request): Body<RecoverGroup>) -> ApiResult<Recovered> {
    if !request.force {
        return Err(ApiError::bad_request("a recovery can lose records; confirm it with \"force\": true"));
    }
    root.catch_up().await?;
    let group = GroupId(request.group);
    let before = root.topology();
    let former_voters = voters_of(&before, group);
    let from = request.from.map(|name| disk_of(&before, &name)).transpose()?;
    root.change(Call::RecoverGroup { group, from, allow_empty: request.allow_empty }).await?;

    // `MemberClient::topology` is a copy that may still have the old placement table when the reply arrives.
    let mut topology = root.member_client().topology();
    let changed = timeout(TABLE_TIMEOUT, topology.wait_for(|now| voters_of(now, group) != former_voters)).await;
    let Ok(Ok(after)) = changed else { return Err(ApiError::unavailable("see `triune group list`").after_change()) };
    let survivor = names_of(&after, &voters_of(&after, group)).into_iter().next().unwrap_or_default();
    Ok(Json(Recovered { survivor, former_voters: names_of(&after, &former_voters) }))
}

/// Makes the call, and returns the resulting placement.
pub(super) async fn change_placement(root: &Root, call: Call) -> ApiResult<Groups> {
    tracing::info!(?call, "changing the placement");
    root.change(call).await?;
    local_groups(root).await.map_err(ApiError::after_change)
}

pub(super) async fn local_groups(root: &Root) -> ApiResult<Groups> {
    root.api.console.groups().await.map(Json).map_err(ApiError::of_read)
}

/// Returns the disk ID of the named member. The placement table lists voters by that ID.
fn disk_of(topology: &Topology, name: &str) -> Result<NodeId, ApiError> {
    match topology.members.iter().find(|member| member.name == name) {
        Some(member) => Ok(member.node()),
        None => Err(ApiError::new(StatusCode::NOT_FOUND, format!("there is no member {name}"))),
    }
}

fn voters_of(topology: &Topology, group: GroupId) -> Vec<NodeId> {
    topology.placement.rows.get(&group).map(|row| row.voters().collect()).unwrap_or_default()
}

fn names_of(topology: &Topology, disks: &[NodeId]) -> Vec<String> {
    let members = topology.members.iter().filter(|member| disks.contains(&member.node()));
    members.map(|member| member.name.clone()).collect()
}

const TABLE_TIMEOUT: Duration = Duration::from_secs(2);
