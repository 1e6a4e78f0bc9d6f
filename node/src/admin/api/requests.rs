//! The admin API's handlers for the slow requests, and for the hottest keys, topics and clients.

use triune_console::{Hottest, SlowRequests};

use super::access::Root;
use super::error::{ApiResult, Json};

pub(super) async fn slow(root: Root) -> ApiResult<SlowRequests> {
    Ok(Json(root.api.console.slow_requests().await))
}

pub(super) async fn top(root: Root) -> ApiResult<Hottest> {
    Ok(Json(root.api.console.hottest().await))
}
