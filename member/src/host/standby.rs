//! The host's part in a [standby](crate::recovery::standby): the rehearsal of a start, and the first write after a
//! promotion.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use triune_storage::bucket::ObjectStore;
use triune_transport::GroupId;

use super::end::End;
use super::lifecycle::add_archiver;
use super::setup::Host;
use crate::api::Call;
use crate::handle::MemberClient;
use crate::ids::FIRST_GROUP;
use crate::recovery::StartError;
use crate::recovery::archive::Archive;
use crate::recovery::archiver::on_archive;
use crate::recovery::standby::promoted_from;

impl Host {
    /// Makes the remaining checks of a new cluster's start, and then [abandons](Self::abandon) it.
    ///
    /// # Errors
    /// If the stores clash, or the archive is unusable.
    pub async fn rehearse(mut self) -> Result<(), End> {
        let mut probed = Ok(());
        if let Some(archiver) = add_archiver(&mut self) {
            let late = |_| Err(StartError::BucketUnusable(format!("no response within {PROBE_TIMEOUT:?}")));
            probed = timeout(PROBE_TIMEOUT, archiver.probe()).await.unwrap_or_else(late);
        }
        let clash = self.store_clash.take();
        self.abandon().await;
        match clash {
            Some(clash) => Err(End::rejected(clash)),
            None => Ok(probed?),
        }
    }

    /// Reports the cluster's first write to `triune promote`, through the `bucket` that this member has followed as a
    /// standby. It does nothing for a member that was not promoted.
    pub fn report_promotion(&mut self, bucket: Arc<dyn ObjectStore>) {
        let Some(parent) = promoted_from(&*self.disk) else { return };
        let archive = Archive::new(bucket, parent);
        let member_client = Arc::clone(&self.member_client);
        let has_lag_max = self.archive.as_ref().is_some_and(|settings| !settings.lag_max.is_zero());
        let status = Arc::clone(&self.metrics.archive);
        self.spawn(async move {
            while has_lag_max && !status.get().is_some_and(|status| status.has_admitted_writes()) {
                sleep(POLL_INTERVAL).await;
            }
            while !try_write(&member_client).await {
                sleep(POLL_INTERVAL).await;
            }
            while let Err(error) = on_archive(&archive, Archive::put_serving).await {
                tracing::warn!(%error, "cannot report the promotion; if `triune promote` has ended, remove --standby");
                sleep(RETRY_INTERVAL).await;
            }
        });
    }
}

/// Commits an entry in each group that this member hosts. Returns whether that worked, and the others have leaders.
async fn try_write(member_client: &MemberClient) -> bool {
    if member_client.not_ready().await.is_some() {
        return false;
    }
    let topology = member_client.topology().borrow().clone();
    for GroupId(group) in [FIRST_GROUP].into_iter().chain(topology.hosted.iter().copied()) {
        if member_client.execute(Call::Probe { group }).await.is_err() {
            return false;
        }
    }
    topology.placement.data_rows().all(|(group, _)| topology.leader_of(group).is_some())
}

/// A rehearsal must end while `triune promote` waits for its roll call.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
