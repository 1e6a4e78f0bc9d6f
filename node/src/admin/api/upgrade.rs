//! The method behind `triune upgrade`. It is not part of etcd's API, and only root may call it.

use tonic::{Request, Response, Status};
use triune_kv::api::{CallOptions, EtcdApi, mismatch};
use triune_member::api::Call;
use triune_member::system::{MemberRecord, MembershipReply, Query, SystemStore};

pub(crate) const PATH: &str = "/triune.Cluster/Upgrade";

/// An empty request changes nothing.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct UpgradeRequest {
    #[prost(bool, tag = "1")]
    pub(crate) finish: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct UpgradeResponse {
    #[prost(uint32, tag = "1")]
    pub(crate) cluster_version: u32,
    /// Those that have started.
    #[prost(message, repeated, tag = "2")]
    pub(crate) members: Vec<MemberRecord>,
    /// The names of those that the answering member is not connected to.
    #[prost(string, repeated, tag = "3")]
    pub(crate) unreachable: Vec<String>,
}

pub(crate) async fn serve(
    etcd: &EtcdApi,
    request: Request<UpgradeRequest>,
) -> Result<Response<UpgradeResponse>, Status> {
    let options = CallOptions::of(&request);
    if request.get_ref().finish {
        // The member decides by its own table, which must be current.
        etcd.ask(&options, Call::Health).await?;
        etcd.ask(&options, Call::RaiseVersion).await?;
    }
    let (_, reply) = etcd.ask_store(&options, Call::read::<SystemStore>(Query::Versions, true)).await?;
    let MembershipReply::Versions { cluster, mut members } = reply else { return Err(mismatch()) };
    members.retain(MemberRecord::is_started);
    let bridge = etcd.logins().bridge();
    let (own, transport) = (bridge.topology().borrow().node, bridge.transport());
    let is_up = |disk| disk == own || transport.as_ref().is_some_and(|transport| transport.is_connected(disk));
    let unreachable = members.iter().filter(|it| !is_up(it.node())).map(|it| it.name.clone()).collect();
    Ok(Response::new(UpgradeResponse { cluster_version: cluster.0.into(), members, unreachable }))
}
