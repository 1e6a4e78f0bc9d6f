//! Takes mutually consistent read views of several groups, although their logs have no common position. A backup of a
//! cluster with more than one group needs this.
//!
//! A freeze makes a group's queue defer the changes that could refer to another group.
//!
//! ```text
//! slots at rest ─ freeze each group ─ read index of each ─ flushes ─ views ─ release ─ slots still at rest
//! ```
//! 1. A frozen group accepts records, but no decision, offset or message of another group. So each view has every record
//!    that a decision or an offset in any other view refers to, and no view has a message that its sender's lacks.
//! 2. Group 0 decides and forgets no transaction across groups meanwhile. So each one that it has decided is prepared
//!    or finished in every view, and no other has committed in any. After a restore, recovery finishes them.
//! 3. The views are used only if every freeze has lasted, and no cache slot has moved. Otherwise the attempt is
//!    retried.
//! 4. A freeze expires automatically, so a member that dies here pauses the consumers only briefly.
//! 5. A data group is frozen and viewed by one of its voters, in step with the others. Its bytes travel after the release.

use std::sync::Arc;

use tokio::time::sleep;
use tonic::Status;
use triune_cache::partition::{Layout, Phase};
use triune_cache::store as cache;
use triune_kv::api::mismatch;
use triune_listener::login::random;
use triune_member::api::{Call, FIRST_GROUP};
use triune_member::host::Relay;
use triune_member::{MemberClient, View};
use triune_transport::GroupId;
use triune_txn::global::DecisionOp;

use super::POLL_INTERVAL;
use super::parts::Parts;
use super::source::Step;
use super::views::{FREEZE_MS, Freeze, call, current, data_groups};

/// Returns views of the `global` groups and of all data groups, with every write that was acknowledged before the call.
pub(super) async fn consistent(
    member_client: &Arc<MemberClient>,
    relay: &Arc<Relay>,
    global: &[GroupId],
) -> Result<(View, Parts), Status> {
    // `data_groups` and `slot_layout` are read before and after the views. A difference voids the attempt.
    let mut failures = 0;
    loop {
        let freeze = Freeze { member_client, id: u64::from_le_bytes(random()) };
        let slots = slot_layout(member_client).await?;
        let count = data_groups(member_client).await?;
        let parts = Parts::choose(member_client, relay, freeze.id, count).await?;

        // Group 0 is frozen first and released last. A second backup fails to freeze it and retries, so they take
        // turns.
        if slots.phase() == Phase::Settled && freeze.begin(&[FIRST_GROUP]).await? {
            // While group 0 has all cache slots, no transaction spans groups, so there are no decisions to pause.
            let has_decisions = slots.map.sole_group() != Some(FIRST_GROUP);
            let view = while_frozen(freeze, global, &parts, has_decisions).await;
            let first_lasted = freeze.end(&[FIRST_GROUP]).await;
            match view {
                Ok(Some(view)) => {
                    let is_consistent = first_lasted?
                        && slot_layout(member_client).await? == slots
                        && data_groups(member_client).await? == count;
                    if is_consistent {
                        return Ok((view, parts));
                    }
                }
                // Another backup holds a freeze, or one has expired. The caller's timeout bounds these retries.
                Ok(None) => {}
                // A data group may have moved, or its member may have stopped. The next attempt chooses again.
                Err(_) if count > 0 && failures < RETRIES_MAX => failures += 1,
                Err(status) => return Err(status),
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Freezes all groups but 0 while it takes the views. Returns `None` unless every freeze has begun and lasted.
async fn while_frozen(
    freeze: Freeze<'_>,
    global: &[GroupId],
    parts: &Parts,
    has_decisions: bool,
) -> Result<Option<View>, Status> {
    let others = global.get(1..).unwrap_or_default();
    let take_views = async {
        let (view, _) = tokio::try_join!(current(freeze.member_client, global), parts.step(Step::View))?;
        Ok::<_, Status>(view)
    };
    let view = match both(tokio::join!(freeze.begin(others), parts.step(Step::Freeze))) {
        Ok(true) if has_decisions => without_decisions(freeze.member_client, freeze.id, take_views).await,
        Ok(true) => take_views.await.map(Some),
        Ok(false) => Ok(None),
        Err(status) => Err(status),
    };

    // Release also after a failure, because some of the groups may be frozen.
    let has_lasted = both(tokio::join!(freeze.end(others), parts.step(Step::Release)));
    let Some(view) = view? else { return Ok(None) };
    Ok(has_lasted?.then_some(view))
}

/// Combines the responses of the global groups and of the data groups.
fn both((global, data): (Result<bool, Status>, Result<bool, Status>)) -> Result<bool, Status> {
    let is_global_frozen = global?;
    let is_data_frozen = data?;
    Ok(is_global_frozen && is_data_frozen)
}

/// Pauses group 0's decisions on transactions across groups while it awaits `views`. Returns `None` unless the pause has
/// begun and lasted.
async fn without_decisions(
    member_client: &MemberClient,
    id: u64,
    views: impl Future<Output = Result<View, Status>>,
) -> Result<Option<View>, Status> {
    let pause = async |ms| {
        let reply = call(member_client, FIRST_GROUP, Call::write(DecisionOp::Pause { id, ms })).await?;
        reply.downcast::<bool>().ok_or_else(mismatch)
    };
    if !pause(FREEZE_MS).await? {
        return Ok(None);
    }
    let view = views.await;
    // 0 ends the pause. The response is false if it had already expired.
    let has_lasted = pause(0).await;
    Ok(has_lasted?.then_some(view?))
}

/// Reads linearizably which group has each cache slot, and whether slots are moving.
async fn slot_layout(member_client: &MemberClient) -> Result<Layout, Status> {
    let read = Call::read::<cache::CacheStore>(cache::Query::Ownership);
    match call(member_client, FIRST_GROUP, read).await?.downcast() {
        Some(cache::CacheReply::Ownership(ownership)) => Ok(ownership.layout),
        _ => Err(mismatch()),
    }
}

/// The maximum number of retries. The number is small, because each attempt pauses the consumers.
const RETRIES_MAX: u32 = 2;
