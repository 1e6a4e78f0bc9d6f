//! Automatic compaction: samples the revision periodically and compacts when `store::compactor` says so.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use triune_consensus::Role;
use triune_member::MemberClient;
use triune_member::api::Call;
use triune_transport::Nanos;

use crate::mvcc::CompactOp;
use crate::store::compactor::{CompactionPolicy, Compactor};
use crate::store::{self as kv, KvError};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Compacts the history until it is dropped.
pub(crate) async fn run(member_client: Arc<MemberClient>, policy: CompactionPolicy, clock: impl Fn() -> Nanos + Send) {
    let mut compactor = Compactor::new(policy, clock());
    loop {
        sleep(Duration::from_nanos(compactor.next_step_in(clock()).0)).await;
        let Some((header, status)) = member_client.status().await else { continue };
        let leads = status.role == Role::Leader;
        if let Some(revision) = compactor.step(clock(), header.revision, leads)
            && compact(&member_client, revision).await
        {
            compactor.compacted(clock(), revision);
        }
    }
}

/// Returns whether the history is now compacted up to `revision`, by this call or an earlier one.
async fn compact(member_client: &MemberClient, revision: i64) -> bool {
    let call = Call::write(kv::Op::Compact(CompactOp { revision, ..CompactOp::default() }));
    match member_client.call(call).timeout(CALL_TIMEOUT).await {
        Ok(_) => {
            tracing::info!(revision, "auto-compaction completed");
            true
        }
        Err(error) => {
            // A client that compacts more often, such as kube-apiserver, is always ahead.
            let done = matches!(error.rejection.as_own(), Some(KvError::Compacted { .. }));
            if !done {
                tracing::warn!(revision, reason = %error.rejection, "auto-compaction failed; retrying");
            }
            done
        }
    }
}
