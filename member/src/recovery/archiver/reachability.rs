//! Keeps the archive going while only some members can write to the bucket.
//!
//! 1. A member whose upload has failed is asked last, until an upload or a probe succeeds. Each of its attempts could
//!    otherwise delay a cut by a timeout.
//! 2. The coordinator writes the manifests itself. If it is stalled and fails two probes, it transfers the leadership
//!    of group 0 to a voter that passes one. So a bucket that is down for all members moves no leader.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::select_ok;
use parking_lot::Mutex;
use triune_transport::{GroupId, NodeId};

use super::io::CoordinatorIo;
use crate::handle::Topology;
use crate::ids::is_data_group;

/// What the coordinator knows about the members' access to the bucket.
#[derive(Default)]
pub(super) struct Reachability(Mutex<State>);

#[derive(Default)]
struct State {
    failing: BTreeSet<NodeId>,
    /// When the next round begins. Each reads the fence, so an idle cluster's rounds need the bucket too.
    round_due_at: Duration,
}

impl Reachability {
    /// Forgets the previous term.
    pub(super) fn reset(&self, now: Duration) {
        *self.0.lock() = State { failing: BTreeSet::new(), round_due_at: now };
    }

    /// Records that a round has ended without a failure of the bucket.
    pub(super) fn on_round(&self, next_at: Duration) {
        self.0.lock().round_due_at = next_at;
    }

    /// Records the result of a member's upload or probe.
    pub(super) fn on_upload<T>(&self, member: NodeId, result: &Result<T, String>) {
        let mut state = self.0.lock();
        if result.is_ok() {
            state.failing.remove(&member);
        } else {
            state.failing.insert(member);
        }
    }

    pub(super) fn is_failing(&self, member: NodeId) -> bool {
        self.0.lock().failing.contains(&member)
    }

    /// Lists the connected members, with the failing ones last.
    pub(super) fn uploaders(&self, io: &impl CoordinatorIo) -> Vec<NodeId> {
        let mut members = Vec::from_iter(io.topology().members.iter().map(|record| record.node()));
        members.retain(|member| io.is_connected(*member));
        members.sort_by_key(|member| self.is_failing(*member));
        members
    }

    /// Chooses the member that uploads a group's base snapshot: its leader, unless only another replica works.
    pub(super) fn base_uploader(&self, io: &impl CoordinatorIo, group: GroupId) -> Option<NodeId> {
        let topology = io.topology();
        let leader = topology.leader_of(group)?;
        let replicas = self.uploaders(io).into_iter().filter(|member| has_replica(&topology, *member, group));
        [leader].into_iter().chain(replicas).min_by_key(|member| self.is_failing(*member))
    }

    /// Applies both rules until it is dropped.
    pub(super) async fn watch(&self, io: &impl CoordinatorIo) {
        loop {
            io.sleep(CHECK_INTERVAL).await;
            if self.is_stalled(io.now()) {
                transfer_if_cut_off(io).await;
            } else {
                self.probe_failing(io).await;
            }
        }
    }

    fn is_stalled(&self, now: Duration) -> bool {
        now > self.0.lock().round_due_at + DELAY_MAX
    }

    async fn probe_failing(&self, io: &impl CoordinatorIo) {
        let mut members = self.uploaders(io);
        members.retain(|member| self.is_failing(*member));
        for member in members {
            let result = io.probe(member).await;
            self.on_upload(member, &result);
            if let Err(cause) = result {
                tracing::warn!(%member, cause, "a member cannot write to the archive");
                io.record_failure(MEMBER_FAILS);
            }
        }
    }
}

/// Whether `member` has the log of `group`. One to which the group is still moving may have nothing, or a replica from
/// before a forced recovery.
pub(super) fn has_replica(topology: &Topology, member: NodeId, group: GroupId) -> bool {
    let row = topology.placement.rows.get(&group);
    !is_data_group(group) || row.is_some_and(|row| row.names(member) && row.incoming().all(|disk| disk != member))
}

async fn transfer_if_cut_off(io: &impl CoordinatorIo) {
    let own = io.topology().node;
    let candidates = candidates(io);
    if candidates.is_empty() || io.probe(own).await.is_ok() {
        return;
    }
    let Some(successor) = choose_successor(io, candidates).await else { return };
    // The bucket may just have come back for all members.
    let Err(cause) = io.probe(own).await else { return };

    tracing::warn!(%successor, cause, "this member cannot write to the archive; transferring its leadership");
    io.record_failure(MEMBER_FAILS);
    if let Err(error) = io.transfer_leadership(successor).await {
        tracing::warn!(%error, "cannot transfer the leadership; retrying later");
    }
    io.sleep(TRANSFER_PAUSE).await;
}

/// Returns the first candidate that passes a probe, which is likely to be near both this member and the bucket.
///
/// A candidate with a lower election priority is probed only if all others fail. If it is in the bucket's region, it
/// would respond first, may be too distant from the other leaders for a cut, and does not hand group 0 back.
async fn choose_successor(io: &impl CoordinatorIo, candidates: Vec<NodeId>) -> Option<NodeId> {
    let lower_priority = io.topology().lower_priority;
    let (lower, preferred): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|it| lower_priority.contains(it));
    for members in [preferred, lower].into_iter().filter(|members| !members.is_empty()) {
        let mut probes = Vec::new();
        for member in members {
            probes.push(Box::pin(async move { io.probe(member).await.map(|()| member) }));
        }
        if let Ok((successor, _)) = select_ok(probes).await {
            return Some(successor);
        }
    }
    None
}

/// Lists the other voters of group 0 that are fit to lead.
fn candidates(io: &impl CoordinatorIo) -> Vec<NodeId> {
    let Topology { node, members, stuck, slow, out_of_service, diverged, .. } = io.topology();
    let unfit = [stuck, slow, out_of_service, diverged].concat();
    let voters = members.iter().filter(|record| !record.learner).map(|record| record.node());
    voters.filter(|voter| *voter != node && !unfit.contains(voter) && io.is_connected(*voter)).collect()
}

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The coordinator is stalled if a round has not succeeded this long after it was due.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// A transfer that fails blocks writes for an election timeout.
const TRANSFER_PAUSE: Duration = Duration::from_secs(30);

const MEMBER_FAILS: &str = "A member cannot write to the archive's bucket";
