//! The admin API's handlers for the cluster as a whole: its status, its name and its version.
//!
//! Finishing an upgrade raises the cluster version to the newest one that all members support.

use triune_console::Cluster;
use triune_member::api::Call;
use triune_member::calls;
use triune_member::system::{MemberRecord, Op};

use super::access::{Body, Monitor, Root};
use super::error::{ApiError, ApiResult, Json};
use super::types::{Empty, MemberRelease, Name, Upgrade};

/// Polls all members for their state. This needs no leader.
pub(super) async fn status(monitor: Monitor) -> Json<Cluster> {
    let cluster = monitor.api.console.cluster().await;
    Json(Cluster::clone(&cluster))
}

pub(super) async fn name(root: Root) -> ApiResult<Name> {
    root.catch_up().await?;
    let status = root.read(calls::status()).await?;
    Ok(Json(Name { name: status.cluster_name }))
}

pub(super) async fn set_name(root: Root, Body(request): Body<Name>) -> ApiResult<Name> {
    root.catch_up().await?;
    root.change(Call::write(Op::SetName(request.name.clone()))).await?;
    Ok(Json(request))
}

pub(super) async fn finish_upgrade(root: Root, _: Body<Empty>) -> ApiResult<Upgrade> {
    root.catch_up().await?;
    root.change(Call::RaiseVersion).await?;
    upgrade(root).await.map_err(ApiError::after_change)
}

pub(super) async fn upgrade(root: Root) -> ApiResult<Upgrade> {
    let (cluster, mut members) = root.read(calls::versions()).await?;
    members.retain(MemberRecord::is_started);

    let mut upgrade = Upgrade {
        cluster_version: cluster.0.into(),
        members: members.iter().map(release_of).collect(),
        behind: Vec::new(),
        unreachable: Vec::new(),
    };
    let newest = upgrade.newest_version();
    let own = root.topology().node;
    let transport = root.member_client().transport();
    for member in &members {
        if u32::from(member.version_max().0) < newest {
            upgrade.behind.push(member.name.clone());
        }
        let is_connected = transport.as_ref().is_some_and(|transport| transport.is_connected(member.node()));
        if member.node() != own && !is_connected {
            upgrade.unreachable.push(member.name.clone());
        }
    }
    Ok(Json(upgrade))
}

fn release_of(member: &MemberRecord) -> MemberRelease {
    MemberRelease {
        name: member.name.clone(),
        release: member.version.clone(),
        cluster_version_max: member.version_max().0.into(),
    }
}
