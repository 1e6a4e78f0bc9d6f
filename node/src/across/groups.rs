//! The method behind `triune group`. It is not part of etcd's API, and only root may call it.

use serde::{Deserialize, Serialize};
use tonic::{Request, Response, Status};
use triune_kv::api::{CallOptions, EtcdApi, mismatch};
use triune_member::api::{Call, Reply};
use triune_member::placement::{GroupPlacement, PlacementStatus, Wait, is_data_group};
use triune_member::system::MemberRecord;
use triune_transport::NodeId;

pub(crate) const PATH: &str = "/triune.Cluster/Groups";

/// An empty request changes nothing. The response is [`Groups`] as JSON.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct GroupsRequest {
    /// Adds data groups until there are this many.
    #[prost(uint32, optional, tag = "1")]
    pub(crate) data_groups: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Groups {
    pub(crate) groups: Vec<Group>,
    pub(crate) is_balanced: bool,
}

/// Members appear by name.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Group {
    pub(crate) group: u32,
    pub(crate) is_data: bool,
    pub(crate) leader: Option<String>,
    pub(crate) voters: Vec<String>,
    pub(crate) target: Option<Vec<String>>,
    pub(crate) bytes: Option<u64>,
    pub(crate) bytes_left: Option<u64>,
    pub(crate) waits_for: Option<String>,
}

pub(super) async fn serve(etcd: &EtcdApi, request: Request<GroupsRequest>) -> Result<Response<String>, Status> {
    let options = CallOptions::of(&request);
    if let Some(total) = request.get_ref().data_groups {
        // The member plans by its own table, which must be current.
        etcd.ask(&options, Call::Health).await?;
        etcd.ask(&options, Call::AddDataGroups { total }).await?;
    }
    let (_, Reply::Placement(status)) = etcd.ask(&options, Call::Placement).await? else { return Err(mismatch()) };
    let groups = describe(*status, &etcd.logins().bridge().topology().borrow().members);
    Ok(Response::new(serde_json::to_string(&groups).expect("it has only texts and numbers")))
}

fn describe(PlacementStatus { groups, is_balanced, .. }: PlacementStatus, members: &[MemberRecord]) -> Groups {
    let name = |disk: NodeId| {
        let record = members.iter().find(|record| record.node() == disk);
        record.map_or_else(|| format!("lost disk {disk}"), |record| record.name.clone())
    };
    let names = |disks: Vec<NodeId>| disks.into_iter().map(name).collect();
    let describe = |GroupPlacement { group, leader, voters, target, bytes, transferred, wait }| Group {
        group: group.0,
        is_data: is_data_group(group),
        leader: leader.map(name),
        voters: names(voters),
        target: target.map(names),
        bytes,
        bytes_left: transferred.map(|it| it.total_bytes.saturating_sub(it.bytes)),
        waits_for: wait.map(|wait| match wait {
            Wait::Turn => "its turn".to_owned(),
            Wait::Leader => "a leader".to_owned(),
            Wait::Unreachable(disk) => name(disk),
            Wait::Room => "a member with room".to_owned(),
        }),
    };
    Groups { groups: groups.into_iter().map(describe).collect(), is_balanced }
}
