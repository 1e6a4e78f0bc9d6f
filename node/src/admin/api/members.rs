//! The admin API's handlers that begin and cancel the removal of a member. Other membership changes use etcd's API.
//!
//! A removal can last for hours, because the member's groups first move to others. The removed member may also be the
//! one that serves the request. So the response is sent as soon as the member table marks the member as leaving, and
//! the client then polls.

use axum::http::StatusCode;
use triune_console::Groups;
use triune_member::api::{Call, Consistency, RequestError};
use triune_member::system::MemberRecord;
use triune_member::{Topology, calls};

use super::access::{Body, Root};
use super::error::{ApiError, ApiResult, Json};
use super::groups::change_placement;
use super::types::{Removal, SelectMember};

pub(super) async fn remove(
    root: Root,
    Body(request): Body<SelectMember>,
) -> Result<(StatusCode, Json<Removal>), ApiError> {
    root.catch_up().await?;
    let member = find(&root, &request.member).await?;
    let id = member.member_id;
    let is_this_member = member.node() == root.topology().node;
    tracing::info!(member = member.name, "removing a member");

    let mut topology = root.member_client().topology();
    let is_leaving = |now: &Topology| now.members.iter().any(|member| member.member_id == id && member.is_leaving());
    // The call completes only at the end of the removal, so the handler also watches the member table. Once the member
    // is listed as leaving, the removal is in the log, and dropping the call does not stop it.
    let is_removed = tokio::select! {
        true = async { topology.wait_for(is_leaving).await.is_ok() } => false,
        result = root.call(Call::MemberRemove { member: id }) => match result {
            Ok(_) => true,
            // A member can learn of its removal from a peer, and stop before it has applied the entry. The
            // client's poll at another member confirms the removal.
            Err(RequestError::Ended) if is_this_member => false,
            Err(error) => return Err(ApiError::of_change(error)),
        },
    };
    Ok((StatusCode::ACCEPTED, Json(Removal { id: format!("{id:016x}"), is_removed })))
}

/// Cancels the removal of a member whose groups are still moving away.
pub(super) async fn cancel_removal(root: Root, Body(request): Body<SelectMember>) -> ApiResult<Groups> {
    root.catch_up().await?;
    let member = find(&root, &request.member).await?;
    change_placement(&root, Call::MemberKeep { member: member.member_id }).await
}

/// Finds a member by name or ID. Names take precedence, because a name can look like an ID.
async fn find(root: &Root, wanted: &str) -> Result<MemberRecord, ApiError> {
    let members = root.read(calls::list_members(Consistency::Local)).await?;

    // A member that has not started may have the empty name, which must not select it.
    let may_be_name = !wanted.is_empty() && !wanted.starts_with("0x");
    let by_name = members.iter().find(|member| may_be_name && member.name == wanted);
    let id = u64::from_str_radix(wanted.strip_prefix("0x").unwrap_or(wanted), 16).ok();
    let by_id = members.iter().find(|member| Some(member.member_id) == id);
    let found = by_name.or(by_id).cloned();
    found.ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, format!("there is no member {wanted}")))
}
