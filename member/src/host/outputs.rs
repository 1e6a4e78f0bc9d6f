//! Executes the outputs of the member's core. The driver calls [`Outputs`] for each, in order.
//!
//! An output first goes to the member client, which delivers replies to their callers and passes the rest to the
//! observers. What is left becomes a job for the store thread, a change of the [`Topology`] or of the peers, or a
//! signal to `lifecycle`.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::watch;
use triune_consensus::driver::OutputSink;
use triune_transport::GroupId;

use super::defrag::Caller;
use super::metrics::Metrics;
use super::peers::Peers;
use super::port::MemberPort;
use super::store_thread::{Job, Jobs};
use crate::api::{FIRST_GROUP, Fatal, Output, Reply, Request};
use crate::handle::{MemberClient, Port as _, Topology};
use crate::store::{self, Input};
use crate::system::MemberRecord;

/// The outputs that a shutdown waits for.
#[derive(Clone)]
pub(super) struct Signals {
    pub(super) fatal: watch::Sender<Option<Fatal>>,
    /// A group in whose state file a background read has found corruption. The member itself still works.
    pub(super) corrupt: watch::Sender<Option<GroupId>>,
    /// A group whose state differs from that of a majority. The member no longer serves it.
    pub(super) diverged: watch::Sender<Option<GroupId>>,
    pub(super) drained: watch::Sender<bool>,
}

/// The receivers of the outputs. It runs inside the member's turn, so it must not block.
pub(super) struct Outputs {
    pub(super) member_client: Arc<MemberClient>,
    pub(super) jobs: Jobs,
    pub(super) port: MemberPort,
    pub(super) metrics: Arc<Metrics>,
    pub(super) peers: Arc<Peers>,
    pub(super) signals: Signals,
}

impl OutputSink<Output> for Outputs {
    fn output(&mut self, mut output: Output) {
        if let Output::Reply { result: Ok(Reply::Status(status)), .. } = &mut output {
            status.db_bytes = self.metrics.store_bytes.load(Ordering::Relaxed);
            // Rows count from when they are applied, up to one flush before the file grows for them.
            status.db_bytes_in_use = status.db_bytes_in_use.min(status.db_bytes);
        }
        let Some(output) = self.member_client.deliver(output) else { return };
        match output {
            // These concern only observers, and there may be none.
            Output::Store { .. }
            | Output::Lease { .. }
            | Output::Replicas { .. }
            | Output::Responsive(_)
            | Output::Disconnected(_) => {}
            // No hosted service has consumed this, so the transfer need not wait.
            Output::HandOver { group, epoch, candidates } => {
                let member_client = Arc::clone(&self.member_client);
                let to = candidates.first().copied();
                tokio::spawn(async move {
                    member_client.request_with_retry(|| Request::HandedOver { group, epoch, to }).await
                });
            }
            Output::Offload { group, job } => offload(self.port.clone(), group, job),
            Output::Flush(flush) => self.jobs.push(Job::Flush(flush)),
            Output::Snapshot { group, op } => self.jobs.push(Job::Snapshot { group, op }),
            Output::OpenGroup(group) => self.jobs.push(Job::Open(group)),
            Output::DeleteGroup(group) => self.jobs.push(Job::Delete(group)),
            Output::Placement(table) => self.member_client.update_topology(|topology| topology.placement = table),
            Output::Leader { group, leader, .. } => {
                self.member_client.update_topology(|topology| {
                    topology.gossiped_leaders.insert(group, leader);
                });
            }
            Output::Hosting { group, is_hosted } => {
                tracing::info!(%group, is_hosted, "hosting of a data group changed");
                self.member_client.update_topology(|Topology { hosted, .. }| {
                    if is_hosted {
                        hosted.insert(group);
                    } else {
                        hosted.remove(&group);
                    }
                });
            }
            Output::Role { group, role, leader, epoch } if group != FIRST_GROUP => {
                tracing::debug!(%group, ?role, leader = leader.map(tracing::field::display), epoch, "role changed");
                self.member_client.update_topology(|topology| {
                    topology.other_leaders.insert(group, leader);
                });
            }
            Output::Role { group, role, leader, epoch } => {
                tracing::info!(%group, ?role, leader = leader.map(tracing::field::display), epoch, "role changed");
                self.member_client.update_topology(|topology| {
                    topology.leader = leader;
                    topology.epoch = epoch;
                });
            }
            Output::Following { group, is_following } => self.member_client.update_topology(|topology| {
                if is_following {
                    topology.not_following.remove(&group);
                } else {
                    topology.not_following.insert(group);
                }
            }),
            Output::Members(members) => {
                let described = describe(&members);
                if described != describe(&self.member_client.topology().borrow().members) {
                    tracing::info!(members = described, "member table updated");
                }
                self.peers.set_members(&members);
                self.member_client.update_topology(|topology| topology.members = members);
            }
            Output::Defragment { id, header } => {
                self.jobs.push(Job::Defragment(Caller { member_client: Arc::clone(&self.member_client), id, header }));
            }
            Output::ShortOfSpace(groups) => self.member_client.update_topology(|topology| topology.short = groups),
            Output::Stuck(nodes) => self.member_client.update_topology(|topology| topology.stuck = nodes),
            Output::Slow(nodes) => self.member_client.update_topology(|topology| topology.slow = nodes),
            Output::LowerPriority(nodes) => {
                self.member_client.update_topology(|topology| topology.lower_priority = nodes)
            }
            Output::OutOfService(nodes) => {
                self.member_client.update_topology(|topology| topology.out_of_service = nodes)
            }
            Output::DivergedPeers(nodes) => self.member_client.update_topology(|topology| topology.diverged = nodes),
            Output::RemovedPeer { node, addr } => self.peers.keep_removed(node, &addr),
            Output::Diverged(group) => {
                self.signals.diverged.send_replace(Some(group));
            }
            Output::Fatal(fatal) => {
                self.signals.fatal.send_replace(Some(fatal));
            }
            Output::Drained => {
                self.signals.drained.send_replace(true);
            }
            other => tracing::error!(?other, "unhandled output of the member"),
        }
    }
}

/// Runs a store's long job on a thread of its own. Nothing waits for it at a shutdown: an unfinished entry is applied
/// again after the restart.
fn offload(port: MemberPort, group: GroupId, job: store::Job<Input>) {
    let run = move || {
        let request = match catch_unwind(AssertUnwindSafe(|| job.run())) {
            Ok(input) => Request::Resume { group, input },
            Err(_) => Request::StoreFailed { group, corrupt: false },
        };
        let _stopped = port.request_wait(request);
    };
    std::thread::Builder::new().name("job".into()).spawn(run).expect("the member can start a thread");
}

fn describe(members: &[MemberRecord]) -> String {
    let describe = |member: &MemberRecord| {
        let role = if member.learner { "learner" } else { "voter" };
        format!("{} ({role}, member {:016x}, disk {:x})", member.name, member.member_id, member.node())
    };
    Vec::from_iter(members.iter().map(describe)).join(", ")
}
