//! Routes the member's outputs to the callers, the observers, the store thread and the transport.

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
use crate::handle::{Bridge, Port as _, Topology};
use crate::store::{self, Input};
use crate::system::MemberRecord;

/// The outputs that a shutdown waits for.
#[derive(Clone)]
pub(super) struct Signals {
    pub(super) fatal: watch::Sender<Option<Fatal>>,
    pub(super) drained: watch::Sender<bool>,
}

/// Runs inside the member's turn, so it must not block.
pub(super) struct Outputs {
    pub(super) bridge: Arc<Bridge>,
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
        match self.bridge.deliver(output) {
            // An event that nobody observes is dropped. Without a resident, a lease is of no use either.
            None | Some(Output::Store { .. } | Output::Lease { .. }) => {}
            // Nothing needs to be copied, or its resident would have taken this.
            Some(Output::HandOver { group, epoch, candidates }) => {
                let (bridge, to) = (Arc::clone(&self.bridge), candidates.first().copied());
                tokio::spawn(async move { bridge.tell(|| Request::HandedOver { group, epoch, to }).await });
            }
            Some(Output::Offload { group, job }) => offload(self.port.clone(), group, job),
            Some(Output::Flush(flush)) => self.jobs.push(Job::Flush(flush)),
            Some(Output::Snapshot { group, op }) => self.jobs.push(Job::Snapshot { group, op }),
            Some(Output::OpenGroup(group)) => self.jobs.push(Job::Open(group)),
            Some(Output::DeleteGroup(group)) => self.jobs.push(Job::Delete(group)),
            Some(Output::Placement(table)) => self.bridge.update_topology(|topology| topology.placement = table),
            Some(Output::Leader { group, leader }) => {
                self.bridge.update_topology(|topology| _ = topology.heard_leaders.insert(group, leader));
            }
            Some(Output::Hosting { group, is_hosted }) => {
                tracing::info!(%group, is_hosted, "this member's part in a data group has changed");
                self.bridge.update_topology(|Topology { hosted, .. }| {
                    _ = if is_hosted { hosted.insert(group) } else { hosted.remove(&group) };
                });
            }
            Some(Output::Role { group, role, leader, epoch }) if group != FIRST_GROUP => {
                tracing::debug!(%group, ?role, leader = leader.map(tracing::field::display), epoch, "role changed");
                self.bridge.update_topology(|topology| _ = topology.other_leaders.insert(group, leader));
            }
            Some(Output::Role { group, role, leader, epoch }) => {
                tracing::info!(%group, ?role, leader = leader.map(tracing::field::display), epoch, "role changed");
                self.bridge.update_topology(|topology| (topology.leader, topology.epoch) = (leader, epoch));
            }
            Some(Output::Members(members)) => {
                let described = describe(&members);
                if described != describe(&self.bridge.topology().borrow().members) {
                    tracing::info!(members = described, "member table updated");
                }
                self.peers.set_members(&members);
                self.bridge.update_topology(|topology| topology.members = members);
            }
            Some(Output::Defragment { id, header }) => {
                self.jobs.push(Job::Defragment(Caller { bridge: Arc::clone(&self.bridge), id, header }));
            }
            Some(Output::ShortOfSpace(groups)) => self.bridge.update_topology(|topology| topology.short = groups),
            Some(Output::Stuck(nodes)) => self.bridge.update_topology(|topology| topology.stuck = nodes),
            Some(Output::Farewell { node, addr }) => self.peers.keep_removed(node, &addr),
            Some(Output::Fatal(fatal)) => {
                self.signals.fatal.send_replace(Some(fatal));
            }
            Some(Output::Drained) => {
                self.signals.drained.send_replace(true);
            }
            Some(other) => tracing::error!(?other, "unhandled output of the member"),
        }
    }
}

/// Nothing waits for the thread at a shutdown. An unfinished entry is applied again after the restart.
fn offload(port: MemberPort, group: GroupId, job: store::Job<Input>) {
    let run = move || {
        let _stopped = port.request_wait(match catch_unwind(AssertUnwindSafe(|| job.run())) {
            Ok(input) => Request::Resume { group, input },
            Err(_) => Request::StoreFailed { group, corrupt: false },
        });
    };
    std::thread::Builder::new().name("job".into()).spawn(run).expect("the member can start a thread");
}

fn describe(members: &[MemberRecord]) -> String {
    let describe = |member: &MemberRecord| {
        let role = if member.learner { "learner" } else { "voter" };
        format!("{} ({role}, member {:016x}, disk {})", member.name, member.member_id, member.node())
    };
    Vec::from_iter(members.iter().map(describe)).join(", ")
}
