//! Automatic compaction: samples the revision periodically and compacts when `store::compactor` says so.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use triune_consensus::Role;
use triune_member::MemberClient;
use triune_member::api::Call;
use triune_member::clock::boot_time;
use triune_member::host::Host;

use crate::mvcc::CompactOp;
use crate::store::compactor::{CompactionPolicy, Compactor};
use crate::store::{self as kv, KvError};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Compacts the history while `host` runs. A read-only host is skipped, because it would reject every attempt.
pub(super) fn spawn(host: &mut Host, policy: CompactionPolicy) {
    if !host.is_read_only {
        host.spawn(run(Arc::clone(host.member_client()), policy));
    }
}

async fn run(member_client: Arc<MemberClient>, policy: CompactionPolicy) {
    let mut compactor = Compactor::new(policy, boot_time());
    loop {
        sleep(Duration::from_nanos(compactor.next_step_in(boot_time()).0)).await;
        let Some((header, status)) = member_client.status().await else { continue };
        let leads = status.role == Role::Leader;
        if let Some(revision) = compactor.step(boot_time(), header.revision, leads)
            && compact(&member_client, revision).await
        {
            compactor.compacted(boot_time(), revision);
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

#[cfg(test)]
mod tests {
    use triune_member::host::Settings;

    use super::*;

    #[tokio::test]
    async fn a_read_only_host_gets_no_compaction_task() {
        let dir = std::env::temp_dir().join(format!("triune-auto-compaction-{}", std::process::id()));
        let mut host = Host::open(Settings::new("m0", &dir, &[("m0", "127.0.0.1:2380")])).await.unwrap();
        // The task holds a reference to the client.
        let references = Arc::strong_count(host.member_client());

        host.is_read_only = true;
        spawn(&mut host, CompactionPolicy::Revisions(1));
        assert_eq!(Arc::strong_count(host.member_client()), references);

        host.is_read_only = false;
        spawn(&mut host, CompactionPolicy::Revisions(1));
        assert_eq!(Arc::strong_count(host.member_client()), references + 1);

        drop(host);
        std::fs::remove_dir_all(dir).unwrap();
    }
}
