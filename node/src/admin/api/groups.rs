//! The method behind `triune group`, and the metrics of placement. The method is not part of etcd's API, and only root
//! may call it.

use tonic::{Request, Response, Status};
use triune_console::{Console, Group};
use triune_kv::api::{CallOptions, EtcdApi, status_of};
use triune_listener::metrics::{Collector, Page};
use triune_member::Topology;
use triune_member::api::{self, Call, Header};
use triune_member::placement::Pace;
use triune_member::system::MemberRecord;
use triune_transport::{GroupId, NodeId};

pub(crate) const PATH: &str = "/triune.Cluster/Groups";

/// An empty request changes nothing, and needs no leader. The response is [`triune_console::Groups`] as JSON.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct GroupsRequest {
    /// Adds data groups until there are this many.
    #[prost(uint32, optional, tag = "1")]
    pub(crate) data_groups: Option<u32>,
    /// The response reflects all earlier changes. Any change implies it.
    #[prost(bool, tag = "2")]
    pub(crate) is_linearizable: bool,
    #[prost(uint64, optional, tag = "3")]
    pub(crate) bytes_per_s: Option<u64>,
    #[prost(bool, optional, tag = "4")]
    pub(crate) is_paused: Option<bool>,
    /// Moves this group to the members named in `to`.
    #[prost(uint32, optional, tag = "5")]
    pub(crate) move_group: Option<u32>,
    #[prost(string, repeated, tag = "6")]
    pub(crate) to: Vec<String>,
    /// Cancels the removal of the member with this ID.
    #[prost(uint64, optional, tag = "7")]
    pub(crate) keep_member: Option<u64>,
}

impl GroupsRequest {
    pub(crate) fn linearizable() -> Self {
        Self { is_linearizable: true, ..Self::default() }
    }

    fn into_calls(self, topology: &Topology) -> Result<Vec<Call>, Status> {
        let Self { data_groups, bytes_per_s, is_paused, move_group, to, keep_member, .. } = self;
        let target = to.iter().map(|name| disk_of(topology, name)).collect::<Result<_, _>>()?;
        let old = topology.placement.pace;
        let pace = Pace { bytes_per_s: bytes_per_s.or(old.bytes_per_s), is_paused: is_paused.unwrap_or(old.is_paused) };
        let calls = [
            data_groups.map(|total| Call::AddDataGroups { total }),
            (pace != old).then_some(Call::SetPace(pace)),
            move_group.map(|group| Call::MoveGroup { group: GroupId(group), target }),
            keep_member.map(|member| Call::MemberKeep { member }),
        ];
        Ok(calls.into_iter().flatten().collect())
    }
}

pub(crate) fn disk_of(topology: &Topology, name: &str) -> Result<NodeId, Status> {
    let record = topology.members.iter().find(|record| record.name == name);
    record.map(MemberRecord::node).ok_or_else(|| Status::invalid_argument(format!("there is no member {name}")))
}

pub(crate) async fn serve(
    etcd: &EtcdApi,
    console: &Console,
    request: Request<GroupsRequest>,
) -> Result<Response<String>, Status> {
    let (options, request) = (CallOptions::of(&request), request.into_inner());
    if request != GroupsRequest::default() {
        // The member plans by its own table, which must be current.
        etcd.ask(&options, Call::Health).await?;
    }
    let calls = request.into_calls(&etcd.logins().bridge().topology().borrow())?;
    for call in calls {
        tracing::info!(?call, "changing the placement");
        etcd.ask(&options, call).await?;
    }
    let groups = console.groups().await.map_err(|refusal| status_of(&refusal))?;
    Ok(Response::new(serde_json::to_string(&groups).expect("it has only texts and numbers")))
}

/// Every member reports on the whole cluster, also on the groups that it does not host.
pub(crate) struct Metrics(pub(super) Console);

#[tonic::async_trait]
impl Collector for Metrics {
    async fn collect(&self, page: &mut Page, member: Option<(&Header, &api::Status)>) {
        if member.is_none() {
            return;
        }
        let Ok(groups) = self.0.groups().await else { return };
        let count = |which: fn(&Group) -> bool| groups.groups.iter().filter(|group| which(group)).count() as u64;
        let leaderless = count(|group| group.is_data && group.leader.is_none());
        page.gauge("triune_data_groups", "Data groups of the cluster", count(|group| group.is_data));
        page.gauge("triune_data_groups_leaderless", "Data groups of the cluster without a known leader", leaderless);
        page.gauge("triune_groups_degraded", "Groups with a voter whose disk is lost", count(|it| it.has_lost_disk));
        page.gauge("triune_moves", "Groups that move or are to move", groups.moves().count() as u64);
        page.gauge("triune_moves_blocked", "Moves that wait for more than their turn", count(|it| it.is_blocked));
        page.gauge("triune_moves_left_bytes", "What the moves have yet to copy", groups.bytes_left());
    }
}
