//! The admin API's handlers for the log level. Unlike the others, they concern only the member that receives the
//! request.
//!
//! They need no leader, because an operator raises the level to learn why there is none.

use super::access::{Body, Root};
use super::error::{ApiError, ApiResult, Json};
use super::types::{Levels, NewLevel};
use crate::config::parse_log_level;
use crate::log_level::LogLevel;

pub(super) async fn level(_: Root) -> ApiResult<Levels> {
    Ok(describe(installed()?))
}

pub(super) async fn set_level(_: Root, Body(request): Body<NewLevel>) -> ApiResult<Levels> {
    let log = installed()?;
    let level = parse_log_level(request.level.as_ref().unwrap_or(&log.configured));
    let level = level.map_err(|expected| ApiError::bad_request(format!("invalid level; expected {expected}")))?;
    log.set(&level).map_err(|error| ApiError::bad_request(format!("invalid level: {error}")))?;
    Ok(describe(log))
}

fn installed() -> Result<&'static LogLevel, ApiError> {
    LogLevel::installed()
        .ok_or_else(|| ApiError::conflict("the application that embeds this member sets the log level"))
}

fn describe(log: &LogLevel) -> Json<Levels> {
    Json(Levels { level: log.current(), configured: log.configured.clone() })
}
