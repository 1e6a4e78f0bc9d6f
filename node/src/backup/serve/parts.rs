//! The data groups of a backup, on the member that writes the file.
//!
//! A data group is stored only on its voters. This module chooses one voter for each group, and sends it the requests
//! that `source.rs` serves.
//!
//! The order is `choose`, then `step` to freeze the groups (they then accept only appends), to take a view of their
//! rows and to release them, then `measure` and `fetch`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::Status;
use triune_member::host::Relay;
use triune_member::placement::FIRST_DATA_GROUP;
use triune_member::system::MemberRecord;
use triune_member::{MemberClient, Topology};
use triune_transport::{GroupId, NodeId};

use super::source::{BackupSource, READ_BYTES, Request, Response, Step};
use super::{STALL_TIMEOUT, failed};
use crate::backup::native::length_field;

/// All parts of one attempt. Dropping it closes their sources.
#[derive(Default)]
pub(super) struct Parts(Vec<Arc<Part>>);

/// The groups that come from one member.
struct Part {
    /// Identifies the attempt.
    id: u64,
    /// The member's name, for errors.
    name: String,
    groups: Vec<u32>,
    source: Source,
}

enum Source {
    Here(Box<BackupSource>),
    Peer(Arc<Relay>, NodeId),
}

impl Parts {
    /// Chooses a voter for each of the first `count` data groups. It waits for elections, and freezes nothing yet.
    pub(super) async fn choose(
        member_client: &Arc<MemberClient>,
        relay: &Arc<Relay>,
        id: u64,
        count: u32,
    ) -> Result<Self, Status> {
        let groups = || (FIRST_DATA_GROUP.0..FIRST_DATA_GROUP.0 + count).map(GroupId);
        let mut watched = member_client.topology();
        let is_led = |topology: &Topology| groups().all(|group| best_voter(member_client, topology, group).is_some());
        // A group that still has no leader after this wait is reported by the loop below.
        let _reported_below = timeout(ELECTION_TIMEOUT, watched.wait_for(is_led)).await.is_ok();

        let topology = watched.borrow().clone();
        let mut parts = BTreeMap::new();
        for group in groups() {
            let member = best_voter(member_client, &topology, group).ok_or_else(|| no_quorum(&topology, group))?;
            parts.entry((member.node(), &member.name)).or_insert_with(Vec::new).push(group.0);
        }
        let part = |((disk, name), groups): ((NodeId, &String), Vec<u32>)| {
            // A voter is identified by the ID of its disk, and `topology.node` is this member's.
            let is_here = disk == topology.node;
            let source = if is_here {
                Source::Here(BackupSource::new(member_client, &groups).into())
            } else {
                Source::Peer(Arc::clone(relay), disk)
            };
            Arc::new(Part { id, name: name.clone(), groups, source })
        };
        Ok(Self(parts.into_iter().map(part).collect()))
    }

    /// Sends `Freeze`, `View` or `Release` to all sources. Returns whether all report their groups as frozen, or after
    /// `Release` as having stayed frozen. The result of `View` means nothing.
    pub(super) async fn step(&self, step: Step) -> Result<bool, Status> {
        let responses = join_all(self.0.iter().map(|part| part.call(step, STEP_TIMEOUT))).await;
        let mut are_all_frozen = true;
        for answer in responses {
            if !answer?.is_frozen {
                are_all_frozen = false;
            }
        }
        Ok(are_all_frozen)
    }

    /// Returns the length of each group's snapshot, in the order of the groups.
    pub(super) async fn measure(&self) -> Result<Vec<u64>, Status> {
        // Measuring visits every row, so it has no timeout. `keep_alive` notices a source that has ended.
        let responses = try_join_all(self.0.iter().map(|part| part.call(Step::Measure, Duration::MAX))).await?;
        let lengths = self.0.iter().zip(responses).flat_map(|(part, answer)| part.groups.iter().zip(answer.lengths));
        Ok(BTreeMap::from_iter(lengths).into_values().collect())
    }

    /// Passes on each snapshot and its length, as the file has them.
    pub(super) async fn fetch(&self, lengths: &[u64], out: mpsc::Sender<Bytes>) -> Result<(), Status> {
        for (group, length) in (FIRST_DATA_GROUP.0..).zip(lengths.iter().copied()) {
            let part =
                self.0.iter().find(|part| part.groups.contains(&group)).ok_or_else(|| failed("no such group"))?;
            let read = |offset| {
                part.send(Request { id: part.id, step: Step::Read.into(), groups: vec![group], offset }, STALL_TIMEOUT)
            };
            let mut pieces = stream::iter((0..length).step_by(READ_BYTES)).map(read).buffered(READS_IN_FLIGHT);
            while let Some(piece) = pieces.next().await {
                // The encoder reports its own failure.
                let Ok(()) = out.send(piece?.bytes).await else { return Ok(()) };
            }
            let _reported_by_the_encoder = out.send(length_field(length).to_vec().into()).await;
        }
        Ok(())
    }

    /// Keeps the sources from expiring while other groups are sent. Returns only when one of them has ended.
    pub(super) async fn keep_alive(&self) -> Result<(), Status> {
        loop {
            try_join_all(self.0.iter().map(|part| part.call(Step::KeepAlive, STEP_TIMEOUT))).await?;
            sleep(STALL_TIMEOUT / 6).await;
        }
    }
}

impl Drop for Parts {
    fn drop(&mut self) {
        for part in self.0.drain(..) {
            tokio::spawn(async move { part.call(Step::Close, STEP_TIMEOUT).await.is_ok() });
        }
    }
}

impl Part {
    async fn call(&self, step: Step, limit: Duration) -> Result<Response, Status> {
        self.send(Request { id: self.id, step: step.into(), groups: self.groups.clone(), offset: 0 }, limit).await
    }

    /// Sends a request, and names the member and the groups in any error.
    async fn send(&self, request: Request, limit: Duration) -> Result<Response, Status> {
        let groups = Vec::from_iter(request.groups.iter().map(u32::to_string)).join(", ");
        let answer = async {
            match &self.source {
                Source::Here(source) => Some(source.serve(request).await),
                Source::Peer(relay, disk) => {
                    // The relay retransmits a request that has no response after this interval. A step without a
                    // timeout needs that too, or one lost frame would stall the backup while the keep-alives succeed.
                    let pause = limit.min(STALL_TIMEOUT) / 8;
                    Response::decode(relay.call_with_retry_delay(*disk, request.encode_to_vec().into(), pause).await)
                        .ok()
                }
            }
        };
        let reason = match timeout(limit, answer).await.ok().flatten() {
            Some(Response { error: Some(reason), .. }) => reason,
            Some(response) => return Ok(response),
            None => "no response".into(),
        };
        let name = &self.name;
        let reason = reason.trim_start_matches("etcdserver: ");
        Err(Status::unavailable(format!("etcdserver: cannot get group {groups} from {name}: {reason}")))
    }
}

/// Chooses the member from which to read a group, or `None` if the group has no leader or no usable voter.
///
/// The best voter stays in the cluster, and keeps the group after any move that is under way (the target in the group's
/// row of the placement table). Among those it is this member, which needs no network, and then the leader.
fn best_voter<'a>(member_client: &MemberClient, topology: &'a Topology, group: GroupId) -> Option<&'a MemberRecord> {
    let row = topology.placement.rows.get(&group)?;
    let leader = topology.leader_of(group)?;
    let is_able = |disk| {
        if disk == topology.node {
            return topology.hosts(group);
        }
        let has_replica = disk == leader || row.voters().any(|voter| voter == disk);
        // A member that is stuck has a full disk, and falls behind.
        let keeps_up = !topology.stuck.contains(&disk);
        has_replica && keeps_up && member_client.transport().is_some_and(|transport| transport.is_connected(disk))
    };
    topology.members.iter().filter(|member| is_able(member.node())).max_by_key(|member| {
        let disk = member.node();
        let stays = !member.is_leaving();
        let keeps_group = row.target().any(|it| it == disk);
        let is_here = disk == topology.node;
        // Tuples compare from the left, and `true` is greater.
        (stays, keeps_group, is_here, disk == leader)
    })
}

fn no_quorum(topology: &Topology, group: GroupId) -> Status {
    let votes =
        |member: &&MemberRecord| topology.placement.rows.get(&group).is_some_and(|row| row.names(member.node()));
    let names = Vec::from_iter(topology.members.iter().filter(votes).map(|member| member.name.as_str())).join(", ");
    Status::unavailable(format!(
        "etcdserver: group {group} has no leader, and a backup would miss its records; start its voters ({names}), or \
         see `triune group recover --help`"
    ))
}

const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than a member waits for a write, so that its own error arrives.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
const READS_IN_FLIGHT: usize = 8;
