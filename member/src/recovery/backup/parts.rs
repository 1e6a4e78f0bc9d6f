//! The data groups of a backup, on the member that writes the file.
//!
//! A data group is stored only on its voters. This module chooses one voter for each group, and sends it the requests
//! that `source.rs` serves.
//!
//! The order is `choose`, then `step` to freeze the groups, to take a view of their rows and to release them, then
//! `measure` and `read`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use prost::Message as _;
use triune_transport::{GroupId, NodeId};

use super::error::BackupError;
use super::io::{Io, POLL_INTERVAL, STALL_TIMEOUT};
use super::source::{BackupSource, Request, Response, Step};
use crate::handle::Topology;
use crate::system::MemberRecord;

/// All parts of one attempt. Dropping it closes their sources.
pub(super) struct Parts {
    io: Io,
    parts: Vec<Part>,
}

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
    Peer(Io, NodeId),
}

impl Parts {
    /// For a cluster without data groups.
    pub(super) fn none(io: &Io) -> Self {
        Self { io: Arc::clone(io), parts: Vec::new() }
    }

    /// Chooses a voter for each of these data groups. It waits for elections, and freezes nothing yet.
    pub(super) async fn choose(io: &Io, id: u64, groups: &[GroupId]) -> Result<Self, BackupError> {
        let deadline = io.now() + ELECTION_TIMEOUT;
        loop {
            let chosen = Self::choose_now(io, id, groups);
            if chosen.is_ok() || io.now() >= deadline {
                return chosen;
            }
            io.sleep(POLL_INTERVAL).await;
        }
    }

    fn choose_now(io: &Io, id: u64, groups: &[GroupId]) -> Result<Self, BackupError> {
        let topology = io.topology();
        let mut parts = BTreeMap::new();
        for &group in groups {
            let member = best_voter(io, &topology, group).ok_or_else(|| no_quorum(&topology, group))?;
            parts.entry((member.node(), &member.name)).or_insert_with(Vec::new).push(group.0);
        }
        let part = |((disk, name), groups): ((NodeId, &String), Vec<u32>)| {
            // A voter is identified by the ID of its disk, and `topology.node` is this member's.
            let is_here = disk == topology.node;
            let source = if is_here {
                Source::Here(BackupSource::new(io, &groups).into())
            } else {
                Source::Peer(Arc::clone(io), disk)
            };
            Part { id, name: name.clone(), groups, source }
        };
        Ok(Self { io: Arc::clone(io), parts: parts.into_iter().map(part).collect() })
    }

    /// Sends `Freeze`, `View` or `Release` to all sources. Returns whether all report their groups as frozen, or after
    /// `Release` as having stayed frozen. The result of `View` means nothing.
    pub(super) async fn step(&self, step: Step) -> Result<bool, BackupError> {
        let responses = join_all(self.parts.iter().map(|part| part.call(step, STEP_TIMEOUT))).await;
        let mut are_all_frozen = true;
        for answer in responses {
            if !answer?.is_frozen {
                are_all_frozen = false;
            }
        }
        Ok(are_all_frozen)
    }

    /// Returns the length of each group's snapshot, in the order of the groups.
    pub(super) async fn measure(&self) -> Result<Vec<u64>, BackupError> {
        // Measuring visits every row, so it has no timeout. `keep_alive` notices a source that has ended.
        let responses = try_join_all(self.parts.iter().map(|part| part.call(Step::Measure, Duration::MAX))).await?;
        let lengths =
            self.parts.iter().zip(responses).flat_map(|(part, answer)| part.groups.iter().zip(answer.lengths));
        Ok(BTreeMap::from_iter(lengths).into_values().collect())
    }

    /// Returns the next bytes of a group's snapshot.
    pub(super) async fn read(&self, group: GroupId, offset: u64) -> Result<Bytes, BackupError> {
        let part = self.parts.iter().find(|part| part.groups.contains(&group.0)).expect("each data group has a part");
        let request = Request { id: part.id, step: Step::Read.into(), groups: vec![group.0], offset };
        Ok(part.send(request, STALL_TIMEOUT).await?.bytes)
    }

    /// Keeps the sources from expiring while other groups are sent. Returns only when one of them has ended.
    pub(super) async fn keep_alive(&self) -> Result<Infallible, BackupError> {
        loop {
            try_join_all(self.parts.iter().map(|part| part.call(Step::KeepAlive, STEP_TIMEOUT))).await?;
            self.io.sleep(STALL_TIMEOUT / 6).await;
        }
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        if let Source::Peer(io, disk) = &self.source {
            io.notify_peer(*disk, self.request(Step::Close).encode_to_vec().into());
        }
    }
}

impl Part {
    fn request(&self, step: Step) -> Request {
        Request { id: self.id, step: step.into(), groups: self.groups.clone(), offset: 0 }
    }

    async fn call(&self, step: Step, limit: Duration) -> Result<Response, BackupError> {
        self.send(self.request(step), limit).await
    }

    /// Sends a request, and names the member and the groups in any error.
    async fn send(&self, request: Request, limit: Duration) -> Result<Response, BackupError> {
        let groups = Vec::from_iter(request.groups.iter().map(u32::to_string)).join(", ");
        let response = match &self.source {
            Source::Here(source) => Some(source.serve(request).await),
            Source::Peer(io, disk) => {
                let encoded = io.call_peer(*disk, request.encode_to_vec().into(), limit).await;
                encoded.and_then(|encoded| Response::decode(encoded).ok())
            }
        };
        let reason = match response {
            Some(Response { error: Some(reason), .. }) => reason,
            Some(response) => return Ok(response),
            None => "no response".into(),
        };
        let name = &self.name;
        Err(BackupError::DataGroup(format!("cannot get group {groups} from {name}: {reason}")))
    }
}

/// Chooses the member from which to read a group, or `None` if the group has no leader or no usable voter.
///
/// The best voter stays in the cluster, and keeps the group after any move that is under way (the target in the group's
/// row of the placement table). Among those it is this member, which needs no network, and then the leader.
fn best_voter<'a>(io: &Io, topology: &'a Topology, group: GroupId) -> Option<&'a MemberRecord> {
    let row = topology.placement.rows.get(&group)?;
    let leader = topology.leader_of(group)?;
    let is_able = |disk| {
        if disk == topology.node {
            return topology.hosts(group);
        }
        let has_replica = disk == leader || row.voters().any(|voter| voter == disk);
        // A member that is stuck has a full disk, and falls behind.
        let keeps_up = !topology.stuck.contains(&disk);
        has_replica && keeps_up && io.is_connected(disk)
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

fn no_quorum(topology: &Topology, group: GroupId) -> BackupError {
    let votes =
        |member: &&MemberRecord| topology.placement.rows.get(&group).is_some_and(|row| row.names(member.node()));
    let names = Vec::from_iter(topology.members.iter().filter(votes).map(|member| member.name.as_str())).join(", ");
    BackupError::DataGroup(format!(
        "group {group} has no leader, and a backup would miss its data; start its voters ({names}), or \
         see `triune group recover --help`"
    ))
}

const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than a member waits for a write, so that its own error arrives.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
