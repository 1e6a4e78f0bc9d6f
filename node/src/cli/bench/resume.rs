//! Watches that resume far back, as they do when many clients reconnect.
//!
//! The watches divide the keys among them, and every revision is one put on one of these keys. So the watches have
//! caught up when they have seen as many old events as they went back in revisions.

use prost::Message as _;
use triune_kv::pb::etcdserverpb::watch_request::RequestUnion;
use triune_kv::pb::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest, WatchResponse};

use super::keys::{RANGE, WATCH, key};
use super::wire::{CallError, Connection, frame};

/// Opens `watchers` watches on one stream, `keys` revisions back, and returns when all have caught up.
pub(super) async fn resume(connection: &Connection, watchers: u32, keys: u32) -> Result<(), CallError> {
    let probe = frame(&RangeRequest { key: key(0), ..RangeRequest::default() });
    let present = connection.unary::<RangeResponse>(RANGE, probe).await?.header.unwrap_or_default().revision;
    let start_revision = present - i64::from(keys) + 1;
    if start_revision < 2 || watchers > keys {
        return Err(CallError::Malformed("run the load workload first, with at least as many keys as watchers"));
    }

    // Each watch covers the keys from its own bound to the next watch's.
    let bound = |watcher: u32| key((u64::from(watcher) * u64::from(keys) / u64::from(watchers)) as u32);
    let creates = (0..watchers).flat_map(|watcher| {
        let key = bound(watcher);
        let range_end = bound(watcher + 1);
        let create = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        frame(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
    });
    let (_requests, mut responses) = connection.stream(WATCH, creates.collect()).await?;
    let mut seen = 0;
    let reading = async {
        while seen < keys as usize {
            let message = responses.next().await?.ok_or(CallError::Malformed("the watch stream ended"))?;
            let response = WatchResponse::decode(message).map_err(|_| CallError::Malformed("watch response"))?;
            if response.canceled {
                return Err(CallError::Malformed("a watch was cancelled"));
            }
            seen += response.events.iter().flat_map(|event| &event.kv).filter(|kv| kv.mod_revision <= present).count();
        }
        Ok(())
    };
    tokio::time::timeout(CATCH_UP_MAX, reading).await.map_err(|_| CallError::Malformed("events are missing"))?
}

const CATCH_UP_MAX: std::time::Duration = std::time::Duration::from_secs(120);
