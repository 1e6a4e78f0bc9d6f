//! The admin API's handlers for SQL sources: their states, resuming a stopped one, retrying rejected transactions, and
//! forgetting a removed one.

use std::time::Duration;

use triune_member::api::Call;
use triune_txn::source::{self, Op, Report, SourceError};

use super::access::{Body, Root};
use super::error::{ApiError, ApiResult, Json};
use super::types::{Name, ResumeSource, Retried, SourceStatus};

pub(super) async fn list(root: Root) -> ApiResult<Vec<SourceStatus>> {
    root.catch_up().await?;
    statuses(&root).await
}

pub(super) async fn resume(
    root: Root,
    Body(ResumeSource { name, skip }): Body<ResumeSource>,
) -> ApiResult<Vec<SourceStatus>> {
    root.catch_up().await?;
    let op = if skip { Op::skip(name.clone()) } else { Op::resume(name.clone()) };
    if !change(&root, op).await? {
        return Err(ApiError::conflict(format!("no source named {name} is stopped")));
    }
    tracing::warn!(source = name, skip, "source resumed by an operator");
    // The leader reads the sources. Waiting for this one makes the leader notice the change immediately. The result of
    // the wait is dropped, because the statuses below show the outcome.
    let _ = root.api.sources.wait(&name, RESUME_WAIT).await;
    statuses(&root).await.map_err(ApiError::after_change)
}

pub(super) async fn retry(root: Root, Body(Name { name }): Body<Name>) -> ApiResult<Retried> {
    root.catch_up().await?;
    let transactions = root.api.sources.retry(&name).await.map_err(|error| match error {
        SourceError::Database(source::Error::Unavailable(_)) => ApiError::outcome_unknown(error.to_string()),
        _ => ApiError::conflict(error.to_string()),
    })?;
    tracing::info!(source = name, transactions, "rejected transactions requeued by an operator");
    Ok(Json(Retried { transactions }))
}

pub(super) async fn forget(root: Root, Body(Name { name }): Body<Name>) -> ApiResult<Vec<SourceStatus>> {
    root.catch_up().await?;
    if reports(&root).await?.iter().any(|report| report.name == name && report.is_configured) {
        return Err(ApiError::conflict(format!("remove --source {name} from all members first")));
    }
    if !change(&root, Op::forget(name.clone())).await? {
        return Err(ApiError::conflict(format!("there is no source named {name}")));
    }
    statuses(&root).await.map_err(ApiError::after_change)
}

/// Returns whether the operation has changed the source's cursor.
async fn change(root: &Root, op: Op) -> Result<bool, ApiError> {
    let reply = root.change(Call::write(op)).await?;
    Ok(matches!(reply.downcast(), Some(source::SourceReply::Changed(true))))
}

async fn reports(root: &Root) -> Result<Vec<Report>, ApiError> {
    root.api.sources.reports().await.map_err(|error| ApiError::unavailable(error.to_string()))
}

async fn statuses(root: &Root) -> ApiResult<Vec<SourceStatus>> {
    Ok(Json(reports(root).await?.iter().map(status_of).collect()))
}

fn status_of(report: &Report) -> SourceStatus {
    let (state, reason) = report.state();
    let backlog = report.backlog.as_ref();
    SourceStatus {
        name: report.name.clone(),
        state: state.to_owned(),
        reason: reason.map(str::to_owned),
        applied: report.cursor.as_ref().map_or(0, |cursor| cursor.applied),
        backlog: backlog.map(|backlog| backlog.transactions),
        oldest_ms: backlog.map(|backlog| backlog.oldest_ms),
        rejected: backlog.map(|backlog| backlog.rejected),
        tracking_failure: backlog.and_then(|backlog| backlog.tracking_failure.clone()),
    }
}

const RESUME_WAIT: Duration = Duration::from_secs(1);
