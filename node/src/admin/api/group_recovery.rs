//! The method behind `triune group recover`. It is not part of etcd's API, and only root may call it.

use std::time::Duration;

use tokio::time::timeout;
use tonic::{Request, Response, Status};
use triune_kv::api::{CallOptions, EtcdApi};
use triune_member::Topology;
use triune_member::api::Call;
use triune_transport::{GroupId, NodeId};

use super::groups::disk_of;

pub(crate) const PATH: &str = "/triune.Cluster/RecoverGroup";

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RecoverRequest {
    #[prost(uint32, tag = "1")]
    pub(crate) group: u32,
    #[prost(bool, tag = "2")]
    pub(crate) allow_empty: bool,
    #[prost(string, optional, tag = "3")]
    pub(crate) from: Option<String>,
}

/// Members appear by name.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RecoverResponse {
    /// The member on which the group continues.
    #[prost(string, tag = "1")]
    pub(crate) heir: String,
    /// The voters before the recovery, as far as they are still members.
    #[prost(string, repeated, tag = "2")]
    pub(crate) voters: Vec<String>,
}

pub(crate) async fn serve(
    etcd: &EtcdApi,
    request: Request<RecoverRequest>,
) -> Result<Response<RecoverResponse>, Status> {
    let (options, RecoverRequest { group, allow_empty, from }) = (CallOptions::of(&request), request.into_inner());
    let (group, mut topology) = (GroupId(group), etcd.logins().bridge().topology());
    let voters_in = |topology: &Topology| -> Vec<NodeId> {
        topology.placement.rows.get(&group).map(|row| row.voters().collect()).unwrap_or_default()
    };
    // The member plans by its own table, which must be current.
    etcd.ask(&options, Call::Health).await?;
    let before = voters_in(&topology.borrow());
    let from = from.map(|name| disk_of(&topology.borrow(), &name)).transpose()?;
    etcd.ask(&options, Call::RecoverGroup { group, from, allow_empty }).await?;
    // The answer can overtake the new table.
    let changed = timeout(TABLE_TIMEOUT, topology.wait_for(|now| voters_in(now) != before)).await;
    let Ok(Ok(now)) = changed else { return Err(Status::unavailable("etcdserver: check `triune group list`")) };
    let names = |disks: Vec<NodeId>| {
        now.members.iter().filter(move |member| disks.contains(&member.node())).map(|member| member.name.clone())
    };
    let heir = names(voters_in(&now)).next().unwrap_or_default();
    Ok(Response::new(RecoverResponse { heir, voters: names(before).collect() }))
}

const TABLE_TIMEOUT: Duration = Duration::from_secs(2);
