//! The method behind `triune slots`. It is not part of etcd's API, and only root may call it.

use tonic::{Request, Response, Status};
use triune_cache::partition::{GROUPS_MAX, Ownership, Span, Step};
use triune_cache::store::{CacheReply, CacheStore, Op, Query};
use triune_kv::api::{CallOptions, EtcdApi, mismatch};
use triune_member::api::{Call, Reply};

pub(crate) const PATH: &str = "/triune.Cache/Slots";

/// An empty request changes nothing.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct SlotsRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) assign: Option<Span>,
    #[prost(bool, tag = "2")]
    pub(crate) rebalance: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SlotsResponse {
    /// That of group 0.
    #[prost(message, required, tag = "1")]
    pub(crate) ownership: Ownership,
    /// The name of each group's leader, or an empty string.
    #[prost(string, repeated, tag = "2")]
    pub(crate) owners: Vec<String>,
}

pub(crate) async fn serve(etcd: &EtcdApi, request: Request<SlotsRequest>) -> Result<Response<SlotsResponse>, Status> {
    let (options, SlotsRequest { assign, rebalance }) = (CallOptions::of(&request), *request.get_ref());
    // After this read the member has started all its groups.
    ownership(etcd, &options).await?;
    let owners = owner_names(etcd, &options).await?;
    let groups = owners.len() as u32;
    if assign.is_some_and(|span| !span.is_valid() || span.group().0 >= groups) {
        let text = format!("slots are numbered from 0 to 16383, and their groups from 0 to {}", groups - 1);
        return Err(Status::invalid_argument(text));
    }
    for step in [rebalance.then_some(Step::Rebalance(groups)), assign.map(Step::Assign)].into_iter().flatten() {
        tracing::info!(?step, "changing the slot map");
        etcd.ask(&options, Call::write(Op::Step(step))).await?;
    }
    Ok(Response::new(SlotsResponse { ownership: ownership(etcd, &options).await?, owners }))
}

async fn ownership(etcd: &EtcdApi, options: &CallOptions) -> Result<Ownership, Status> {
    match etcd.ask_store(options, Call::read::<CacheStore>(Query::Ownership, true)).await? {
        (_, CacheReply::Ownership(ownership)) => Ok(*ownership),
        _ => Err(mismatch()),
    }
}

async fn owner_names(etcd: &EtcdApi, options: &CallOptions) -> Result<Vec<String>, Status> {
    let (_, Reply::Groups(groups)) = etcd.ask(options, Call::Groups).await? else { return Err(mismatch()) };
    let members = etcd.logins().bridge().topology().borrow().members.clone();
    let name = |disk| members.iter().find(|member| disk != 0 && member.disk == disk).map(|member| member.name.clone());
    Ok(groups
        .iter()
        .take_while(|it| (it.group as usize) < GROUPS_MAX)
        .map(|group| name(group.leader_disk).unwrap_or_default())
        .collect())
}
