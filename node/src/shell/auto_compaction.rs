//! Automatic compaction: samples the revision every second and compacts when `member::compactor` says so.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};
use triune_consensus::Role;
use triune_transport::Nanos;
use triune_txn::mvcc::CompactOp;

use crate::config::AutoCompaction;
use crate::doors::Bridge;
use crate::member::api::{Call, Header, KvError, Refusal, Reply, Status};
use crate::member::compactor::{Compactor, Keep};
use crate::member::stores::kv;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Compacts the history until it is dropped. Returns at once if auto-compaction is off.
pub(super) async fn run(bridge: Arc<Bridge>, history: AutoCompaction, clock: impl Fn() -> Nanos + Send) {
    let keep = match history {
        AutoCompaction::Off => return,
        AutoCompaction::Periodic(time) => Keep::Time(time.into()),
        AutoCompaction::Revision(count) => Keep::Revisions(count),
    };
    let mut compactor = Compactor::new(keep, clock());
    let mut ticks = interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some((header, status)) = status(&bridge).await else { continue };
        let leads = status.role == Role::Leader;
        if let Some(revision) = compactor.step(clock(), header.revision, leads)
            && compact(&bridge, revision).await
        {
            compactor.compacted(clock(), revision);
        }
    }
}

async fn status(bridge: &Bridge) -> Option<(Header, Box<Status>)> {
    match tokio::time::timeout(CALL_TIMEOUT, bridge.call(Call::Status, Some(CALL_TIMEOUT.into()), false)).await {
        Ok(Ok((header, Reply::Status(status)))) => Some((header, status)),
        _ => None,
    }
}

/// Returns whether the history is now compacted up to `revision`, by this call or an earlier one.
async fn compact(bridge: &Bridge, revision: i64) -> bool {
    let call = Call::write(kv::Op::Compact(CompactOp { revision, ..CompactOp::default() }));
    match bridge.call(call, Some(CALL_TIMEOUT.into()), false).await {
        Ok(_) => {
            tracing::info!(revision, "auto-compaction completed");
            true
        }
        Err(error) => {
            let done = matches!(error.refusal, Refusal::Kv(KvError::Compacted { .. }));
            if !done {
                tracing::warn!(revision, reason = %error.refusal, "auto-compaction failed; it will be retried");
            }
            done
        }
    }
}
