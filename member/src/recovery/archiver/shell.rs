//! The coordinator's I/O in a running member: timers, threads for the bucket, and jobs for the uploaders.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};
use triune_transport::{GroupId, NodeId};

use super::io::CoordinatorIo;
use super::threads::on_archive;
use super::uploader::{Job, JobState, POLL_WAIT, PeerRequest, SILENCE_MAX, Uploader};
use crate::api::{Call, RequestError};
use crate::format::cut::CutOutcome;
use crate::format::time::Time;
use crate::handle::calls;
use crate::handle::{MemberClient, Relay, Topology};
use crate::random::random_id;
use crate::recovery::archive::{Archive, ArchiveError, Base, BaseRequest, EntriesObject, EntryRange, Manifest};

pub(super) struct MemberIo {
    pub(super) archive: Archive,
    pub(super) member_client: Arc<MemberClient>,
    pub(super) relay: Arc<Relay>,
    pub(super) uploader: Arc<Uploader>,
    /// The origin of [`CoordinatorIo::now`].
    pub(super) started: Instant,
}

impl MemberIo {
    /// Runs a job on a member, and waits as long as the member responds.
    async fn run_job(&self, member: NodeId, job: Job) -> Result<JobState, String> {
        let job = Job { id: random_id().map_err(|error| error.to_string())?, ..job };
        let is_local = member == self.member_client.topology().borrow().node;
        loop {
            let state = if is_local {
                Arc::clone(&self.uploader).poll(job.clone()).await
            } else {
                let request = PeerRequest { job: Some(job.clone()) }.encode_to_vec().into();
                let response =
                    timeout(SILENCE_MAX, self.relay.call_with_retry_delay(member, request, 2 * POLL_WAIT)).await;
                let state = response.ok().and_then(|response| JobState::decode(response).ok());
                state.ok_or_else(|| format!("member {member} is not responding, or has no --archive"))?
            };
            if let Some(error) = state.error {
                return Err(error);
            }
            if state.has_ended {
                return Ok(state);
            }
        }
    }
}

impl CoordinatorIo for MemberIo {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn time(&self) -> Option<Time> {
        self.member_client.clock.known()
    }

    fn topology(&self) -> Topology {
        self.member_client.topology().borrow().clone()
    }

    fn is_connected(&self, member: NodeId) -> bool {
        let is_own = member == self.member_client.topology().borrow().node;
        is_own || self.member_client.transport().is_some_and(|transport| transport.is_connected(member))
    }

    fn record_failure(&self, what: &'static str) {
        self.member_client.record_failure(what);
    }

    async fn sleep(&self, duration: Duration) {
        sleep(duration).await;
    }

    async fn cut(&self, unless_at: BTreeMap<GroupId, u64>) -> Result<CutOutcome, RequestError> {
        self.member_client.execute(calls::cut(unless_at)).await
    }

    async fn put_entries(
        &self,
        member: NodeId,
        log_ms: u64,
        entries: Vec<EntryRange>,
        recipients: String,
    ) -> Result<Vec<EntriesObject>, String> {
        let state = self.run_job(member, Job { log_ms, entries, recipients, ..Job::default() }).await?;
        Ok(state.objects)
    }

    async fn put_base(&self, member: NodeId, request: BaseRequest, recipients: String) -> Result<Base, String> {
        let state = self.run_job(member, Job { base: Some(request), recipients, ..Job::default() }).await?;
        state.base.ok_or_else(|| format!("member {member} responded without a base snapshot"))
    }

    async fn probe(&self, member: NodeId) -> Result<(), String> {
        match timeout(PROBE_WAIT, self.run_job(member, Job { is_probe: true, ..Job::default() })).await {
            Ok(result) => result.map(drop),
            Err(_) => Err(format!("no response within {PROBE_WAIT:?}")),
        }
    }

    async fn transfer_leadership(&self, member: NodeId) -> Result<(), RequestError> {
        let record = self.topology().members.into_iter().find(|record| record.node() == member);
        let member_id = record.ok_or(RequestError::BadTransferee)?.member_id;
        self.member_client.execute(Call::MoveLeader(member_id)).await.map(drop)
    }

    async fn put_manifest(&self, manifest: Manifest) -> Result<(), ArchiveError> {
        on_archive(&self.archive, move |archive| archive.put_manifest(&manifest)).await
    }

    async fn on_archive<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Archive) -> Result<T, ArchiveError> + Send + 'static,
    ) -> Result<T, ArchiveError> {
        on_archive(&self.archive, work).await
    }
}

const PROBE_WAIT: Duration = Duration::from_secs(5);
