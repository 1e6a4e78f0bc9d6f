//! Takes views of several groups that fit together, although their logs have no common position.
//!
//! ```text
//! slots at rest ─ hold each group ─ read index of each ─ flushes ─ views ─ end the holds ─ slots still at rest
//! ```
//! 1. A held group accepts records, but no decision, offset or message of another group. So each view has every record
//!    that a decision or an offset in any other view refers to, and no view has a message that its sender's lacks.
//! 2. Group 0 decides and forgets no transaction across groups meanwhile. So each one that it has decided is prepared
//!    or finished in every view, and no other has committed in any. After a restore, recovery finishes them.
//! 3. The views are used only if every hold has lasted, and no cache slot has moved. Otherwise the attempt is repeated.
//! 4. A hold ends by itself, so a member that dies here pauses the consumers only briefly.
//! 5. A data group is held and viewed by one of its voters, in step with the others. Its bytes travel after the holds.

use std::sync::Arc;

use tokio::time::sleep;
use tonic::Status;
use triune_cache::partition::{Layout, Phase};
use triune_cache::store as cache;
use triune_kv::api::mismatch;
use triune_listener::login::random;
use triune_member::api::{Call, FIRST_GROUP};
use triune_member::host::Relay;
use triune_member::{Bridge, View};
use triune_transport::GroupId;
use triune_txn::global::DecisionOp;

use super::POLL_INTERVAL;
use super::parts::Parts;
use super::source::Step;
use super::views::{HOLD_MS, call, current, data_groups, hold, hold_all};

/// Returns views of the `global` groups and of all data groups, with every write that was acknowledged before the call.
pub(super) async fn consistent(
    bridge: &Arc<Bridge>,
    relay: &Arc<Relay>,
    global: &[GroupId],
) -> Result<(View, Parts), Status> {
    let mut failures = 0;
    loop {
        let (id, slots) = (u64::from_le_bytes(random()), slot_layout(bridge).await?);
        let count = data_groups(bridge).await?;
        let parts = Parts::choose(bridge, relay, id, count).await?;
        // Group 0 is held first and released last, so that two backups take turns.
        if slots.phase() == Phase::Settled && hold(bridge, FIRST_GROUP, id, HOLD_MS).await? {
            let has_decisions = slots.map.sole_group() != Some(FIRST_GROUP);
            let view = while_held(bridge, id, global, &parts, has_decisions).await;
            let first_lasted = hold(bridge, FIRST_GROUP, id, 0).await;
            match view {
                Ok(Some(view)) => {
                    if first_lasted? && slot_layout(bridge).await? == slots && data_groups(bridge).await? == count {
                        return Ok((view, parts));
                    }
                }
                Ok(None) => {}
                // A data group may have moved, or its member may have stopped. The next attempt chooses again.
                Err(_) if count > 0 && failures < RETRIES_MAX => failures += 1,
                Err(status) => return Err(status),
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Holds all groups but 0 while it takes the views. Returns `None` unless the holds have lasted.
async fn while_held(
    bridge: &Bridge,
    id: u64,
    global: &[GroupId],
    parts: &Parts,
    has_decisions: bool,
) -> Result<Option<View>, Status> {
    let others = global.get(1..).unwrap_or_default();
    let hold = async |ms, step| {
        let (global, data) = tokio::join!(hold_all(bridge, others, id, ms), parts.step(step));
        Ok::<_, Status>(global? & data?)
    };
    let views = async { Ok::<_, Status>(tokio::try_join!(current(bridge, global), parts.step(Step::View))?.0) };
    let view = match hold(HOLD_MS, Step::Hold).await {
        Ok(true) if has_decisions => without_decisions(bridge, id, views).await,
        Ok(true) => views.await.map(Some),
        other => other.map(|_| None),
    };
    let has_lasted = hold(0, Step::Release).await;
    Ok(if let Some(view) = view? { has_lasted?.then_some(view) } else { None })
}

/// Returns `None` unless the pause has lasted until the views were there.
async fn without_decisions(
    bridge: &Bridge,
    id: u64,
    views: impl Future<Output = Result<View, Status>>,
) -> Result<Option<View>, Status> {
    let pause = async |ms| {
        let reply = call(bridge, FIRST_GROUP, Call::write(DecisionOp::Pause { id, ms })).await?;
        reply.answer::<bool>().ok_or_else(mismatch)
    };
    if !pause(HOLD_MS).await? {
        return Ok(None);
    }
    let (view, has_lasted) = (views.await, pause(0).await);
    Ok(has_lasted?.then_some(view?))
}

async fn slot_layout(bridge: &Bridge) -> Result<Layout, Status> {
    match call(bridge, FIRST_GROUP, Call::read::<cache::CacheStore>(cache::Query::Ownership, true)).await?.answer() {
        Some(cache::CacheReply::Ownership(ownership)) => Ok(ownership.layout),
        _ => Err(mismatch()),
    }
}

/// Each attempt pauses the consumers.
const RETRIES_MAX: u32 = 2;
