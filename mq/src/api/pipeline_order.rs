//! Keeps the entries of one connection in order while several of its pipelines are in flight.
//!
//! A pipeline's first entry in a group names the last entry of the preceding pipeline as its predecessor, so that the
//! log applies the two in order, even across elections.
//!
//! ```text
//! pipeline 1   entry ─ entry ──────── answered ─ ended
//!                        ▲ names
//! pipeline 2           entry ──────────── answered ─ ended
//!                         rejected as busy? ─▶ wait until pipeline 1 has resent its entry, or has ended
//! ```
//! 1. A pipeline announces the call of its last entry in a group, again after each retry.
//! 2. An entry is sent only behind an announced call, or after the pipeline ahead has ended.
//! 3. A pipeline ends when its [`PipelineOrder`] is dropped. The connection drops them in order.
//! 4. A Produce is never rejected as busy when it is applied, so its retry cannot come after a successor.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use triune_member::api::{Call, RequestError, RequestId};
use triune_member::store::Ops;
use triune_member::{DisconnectSignal, MemberClient};
use triune_transport::GroupId;

use super::cluster::Cluster;
use super::sequence_gaps::SequenceGaps;
use super::{BUSY_PAUSE, LEADER_WAIT_MAX, request_stamp};
use crate::store::Op;
use crate::store::requests::{ItemResults, append_results};
use crate::{Append, Appended};

/// Orders the pipelines of one connection.
#[derive(Default)]
pub(super) struct PipelineChain {
    /// The announcements of the newest pipeline.
    newest: Option<watch::Receiver<LastCalls>>,
    gaps: Arc<SequenceGaps>,
}

/// One pipeline's position in its [`PipelineChain`].
pub(super) struct PipelineOrder {
    ahead: Option<watch::Receiver<LastCalls>>,
    own: watch::Sender<LastCalls>,
    /// Shared by all pipelines of the connection.
    pub(super) gaps: Arc<SequenceGaps>,
}

/// The announced call in each group.
type LastCalls = BTreeMap<GroupId, RequestId>;

impl PipelineChain {
    /// Adds a pipeline behind all others.
    pub(super) fn join(&mut self) -> PipelineOrder {
        let (own, announcements) = watch::channel(LastCalls::new());
        PipelineOrder { ahead: self.newest.replace(announcements), own, gaps: Arc::clone(&self.gaps) }
    }
}

impl PipelineOrder {
    /// Waits until all earlier pipelines have ended.
    pub(super) async fn wait_until_first(&self) {
        let Some(mut ahead) = self.ahead.clone() else { return };
        while ahead.changed().await.is_ok() {}
    }

    /// Logs one entry of a pipeline behind those of the earlier pipelines, and retries it while the member is busy.
    /// `is_last` says that the pipeline has no further entry for this group.
    pub(super) async fn produce(
        &self,
        member_client: &MemberClient,
        cluster: &Cluster,
        group: GroupId,
        appends: Vec<Append>,
        is_last: bool,
    ) -> Result<ItemResults<Appended>, RequestError> {
        let op = Op::Produce(appends);
        debug_assert!(op.stamp().is_none(), "a batch outside a transaction needs no stamp");
        let mut previous = self.predecessor(group, None).await;
        if cluster.is_leaderless(group) {
            return Err(RequestError::NoLeader);
        }
        cluster.redirect_if_slow(group)?;

        let ops = Ops::One(op.into());
        let deadline = Instant::now() + LEADER_WAIT_MAX;
        loop {
            // The producer may have disconnected while this entry waited, and have sent newer batches to another
            // member.
            if DisconnectSignal::current().has_hung_up() {
                return Err(RequestError::NeverProposed);
            }
            let call = match previous {
                Some(previous) => Call::WriteAfter { previous, group, ops: ops.clone() },
                None => Call::Write { group, ops: ops.clone() },
            };
            let left = deadline.saturating_duration_since(Instant::now());
            let pending = member_client.call(call).timeout(left).start();
            if is_last {
                self.announce(group, pending.id());
            }

            match pending.await.map_err(|error| error.rejection) {
                Ok((_, reply)) => {
                    return Ok(append_results(reply.downcast().expect("the queue responds to its own calls")));
                }
                Err(RequestError::Busy) if previous.is_some() => previous = self.predecessor(group, previous).await,
                Err(RequestError::Busy) if left > 2 * BUSY_PAUSE => sleep(BUSY_PAUSE).await,
                Err(rejection) => {
                    request_stamp::after_failure(&rejection);
                    return Err(rejection);
                }
            }
        }
    }

    /// Waits until the pipeline ahead has announced a call other than `tried`. Returns `None` once that pipeline has
    /// ended.
    async fn predecessor(&self, group: GroupId, tried: Option<RequestId>) -> Option<RequestId> {
        let mut ahead = self.ahead.clone().filter(|ahead| ahead.has_changed().is_ok())?;
        let untried = |calls: &LastCalls| calls.get(&group).copied().filter(|call| Some(*call) != tried);
        let calls = ahead.wait_for(|calls| untried(calls).is_some()).await.ok()?;
        untried(&calls)
    }

    fn announce(&self, group: GroupId, call: RequestId) {
        self.own.send_modify(|calls| _ = calls.insert(group, call));
    }
}
