//! The admin API's handlers for the cache's slot map, which assigns each slot to a group.
//!
//! A change only sets the target map. The cluster then migrates the slot ranges sequentially, and clients poll the
//! list.

use triune_cache::partition::{GROUPS_MAX, Ownership, Span, Step};
use triune_cache::store::{CacheReply, CacheStore, Op, Query};
use triune_member::api::Call;
use triune_member::calls;
use triune_transport::GroupId;

use super::access::{Body, Root};
use super::error::{ApiError, ApiResult, Json};
use super::types::{Empty, MoveSlots, SlotMove, SlotRange, Slots};

pub(super) async fn list(root: Root) -> ApiResult<Slots> {
    let owners = owners(&root).await?;
    describe(&root, &owners).await
}

pub(super) async fn begin_move(root: Root, Body(request): Body<MoveSlots>) -> ApiResult<Slots> {
    let owners = owners(&root).await?;
    let span = Span::new(request.first..=request.last, GroupId(request.to));
    if !span.is_valid() || request.to as usize >= owners.len() {
        let last_group = owners.len().saturating_sub(1);
        let message = format!("slots are numbered from 0 to 16383, and their groups from 0 to {last_group}");
        return Err(ApiError::bad_request(message));
    }
    change_goal(&root, Step::Assign(span), &owners).await
}

pub(super) async fn rebalance(root: Root, _: Body<Empty>) -> ApiResult<Slots> {
    let owners = owners(&root).await?;
    change_goal(&root, Step::Rebalance(owners.len() as u32), &owners).await
}

/// Proposes `step`, which changes the target map, and returns the resulting state.
async fn change_goal(root: &Root, step: Step, owners: &[Option<String>]) -> ApiResult<Slots> {
    tracing::info!(?step, "changing the slot map");
    root.change(Call::write(Op::Step(step))).await?;
    describe(root, owners).await.map_err(ApiError::after_change)
}

/// Returns one entry for each group that can have slots: the name of its leader, if it has one.
async fn owners(root: &Root) -> Result<Vec<Option<String>>, ApiError> {
    // After this read the member has started all its groups.
    root.catch_up().await?;
    let groups = root.read(calls::groups()).await?;
    let members = root.topology().members;
    // A leader is identified by its disk ID. A group without a leader has 0 there, and so has a member that has not
    // started. The two must not match.
    let name_of = |disk| members.iter().find(|member| disk != 0 && member.disk == disk).map(|it| it.name.clone());
    // The groups are in the order of their numbers, and only the first `GROUPS_MAX` can have slots.
    let with_slots = groups.iter().take_while(|status| (status.group as usize) < GROUPS_MAX);
    Ok(with_slots.map(|status| name_of(status.leader_disk)).collect())
}

async fn describe(root: &Root, owners: &[Option<String>]) -> ApiResult<Slots> {
    let reply = root.read(Call::read::<CacheStore>(Query::Ownership)).await?;
    let Some(CacheReply::Ownership(ownership)) = reply.downcast() else { return Err(ApiError::unexpected_reply()) };
    let mut ranges = Vec::new();
    for span in ownership.layout.map.spans() {
        let group = span.group().0;
        let owner = owners.get(group as usize).cloned().flatten();
        ranges.push(SlotRange { slots: range_text(span), count: span.slots().len() as u64, group, owner });
    }
    Ok(Json(Slots { ranges, moves: remaining_moves(&ownership), is_spread: ownership.goal.sole_group().is_none() }))
}

fn remaining_moves(ownership: &Ownership) -> Vec<SlotMove> {
    let describe = |state: &str, span: Span| SlotMove {
        state: state.to_owned(),
        slots: range_text(&span),
        count: span.slots().len() as u64,
        group: span.group().0,
    };
    let in_progress = ownership.layout.moving;
    let waiting = ownership.layout.map.moves_to(&ownership.goal).filter(|span| Some(*span) != in_progress);
    let moving = in_progress.map(|span| describe("moving", span));
    moving.into_iter().chain(waiting.map(|span| describe("waiting", span))).collect()
}

fn range_text(span: &Span) -> String {
    format!("{}-{}", span.slots().start(), span.slots().end())
}
