//! Takes mutually consistent views of several groups, although their logs have no common position.
//!
//! The views are from different moments. So one could have a committed consumer offset, and an earlier one lack the
//! records below it. Each store prevents such contradictions with its [`BackupGuard`](crate::store::BackupGuard).
//!
//! ```text
//! layouts at rest ─ freeze group 0, then the others ─ a no-op in each ─ flushes ─ views ─ release ─ layouts unchanged
//! ```
//! 1. Each view has all that its group had committed when the last group was frozen.
//! 2. The views are used only if every freeze has lasted, and no layout has changed. Otherwise the attempt is retried.
//! 3. A freeze expires automatically, so a member that dies here delays the clients only briefly.
//! 4. A data group is frozen and viewed by one of its voters, in step with the others. Its bytes travel after the release.
//!
//! `member/docs/archive.md` explains why a backup does not use a [cut](crate::format::cut).

use std::time::Duration;

use super::error::{BackupError, failed};
use super::io::{Io, POLL_INTERVAL};
use super::parts::Parts;
use super::source::Step;
use super::views::{Freeze, current, placement};
use crate::api::{Call, Consistency, FIRST_GROUP, WaitPolicy};
use crate::handle::View;
use crate::random::Rng;

/// Returns views of group 0 and of all data groups, with every write that was acknowledged before the call.
pub(super) async fn consistent(io: &Io, mut ids: Rng) -> Result<(View, Parts), BackupError> {
    let deadline = io.now() + RETRY_TIME_MAX;
    let mut failures = 0;
    while io.now() < deadline {
        let freeze = Freeze { io, id: ids.draw() };
        let groups = Vec::from_iter(io.topology().placement.rows.keys().copied());
        let parts = Parts::choose(io, freeze.id, &groups).await?;
        match attempt(freeze, &parts).await {
            // Only the view knows the groups for certain: a data group may have been added since.
            Ok(Some(view)) if placement(&view)?.rows.len() == groups.len() => return Ok((view, parts)),
            Ok(_) => {}
            // A data group may have moved, or its member may have stopped. The next attempt chooses again.
            Err(BackupError::DataGroup(_)) if failures < FAILURES_MAX => failures += 1,
            Err(error) => return Err(error),
        }
        io.sleep(POLL_INTERVAL).await;
    }
    Err(failed("data such as cache slots keeps moving between groups, or a disk is too slow; try again later"))
}

/// Returns `None` if data is moving, another backup holds a freeze, or one has expired.
async fn attempt(freeze: Freeze<'_>, parts: &Parts) -> Result<Option<View>, BackupError> {
    let layouts = layout_versions(freeze.io).await?;
    if layouts.contains(&None) {
        return Ok(None);
    }
    // Group 0 is frozen first and released last. A second backup fails to freeze it and retries, so they take turns.
    let is_frozen = freeze.begin(&[FIRST_GROUP]).await?;
    let view = if is_frozen { while_data_groups_frozen(freeze.io, parts).await } else { Ok(None) };
    let has_lasted = freeze.end(&[FIRST_GROUP]).await;

    let Some(view) = view? else { return Ok(None) };
    let is_consistent = has_lasted? && layout_versions(freeze.io).await? == layouts;
    Ok(is_consistent.then_some(view))
}

/// Freezes the data groups while it takes all views. Returns `None` unless every freeze has begun and lasted.
async fn while_data_groups_frozen(io: &Io, parts: &Parts) -> Result<Option<View>, BackupError> {
    let view = match parts.step(Step::Freeze).await {
        Ok(true) => tokio::try_join!(current(io, &[FIRST_GROUP]), parts.step(Step::View)).map(|(view, _)| Some(view)),
        Ok(false) => Ok(None),
        Err(error) => Err(error),
    };

    // Release also after a failure, because some of the groups may be frozen.
    let has_lasted = parts.step(Step::Release).await;
    let Some(view) = view? else { return Ok(None) };
    Ok(has_lasted?.then_some(view))
}

/// Reads the version of each store's layout, which is `None` while its data moves.
async fn layout_versions(io: &Io) -> Result<Vec<Option<u64>>, BackupError> {
    let mut versions = Vec::new();
    for query in io.stores().layout_queries() {
        let store = query.store;
        let read = Call::Read { group: FIRST_GROUP, query, consistency: Consistency::Linearizable };
        let reply = io.call(read, WaitPolicy::default()).await?;
        versions.push(io.stores().layout_version(store, reply));
    }
    Ok(versions)
}

/// No attempt begins after this.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60);
/// How many failed attempts are retried. The number is small, because each delays the clients.
const FAILURES_MAX: u32 = 2;
