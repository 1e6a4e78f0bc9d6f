//! Process faults, spread evenly over the requests and injected only while all three members serve.

use std::time::Duration;

use triune_kv::pb::etcdserverpb::StatusRequest;
use triune_kv::pb::etcdserverpb::maintenance_client::MaintenanceClient;

use super::survey;
use super::workload::{Random, Shared};
use crate::harness::{Cluster, MEMBERS};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    KillLeader,
    PauseLeader,
    KillAll,
    KillAny,
    PauseAny,
}

/// Returns `count` faults, cycling through the kinds.
pub fn mixed(count: usize) -> Vec<Fault> {
    let kinds = [Fault::KillLeader, Fault::PauseLeader, Fault::KillAll, Fault::KillAny, Fault::PauseAny];
    kinds.into_iter().cycle().take(count).collect()
}

/// Injects the faults in order, and returns when the cluster serves again after the last.
pub async fn inject(cluster: &mut Cluster, shared: &Shared, faults: &[Fault], random: &mut Random) {
    let count = faults.len();
    for (number, &fault) in faults.iter().enumerate() {
        let due = shared.goal * (number + 1) / (count + 1);
        while shared.sent() < due {
            tokio::time::sleep(POLL).await;
        }
        let victim = match fault {
            Fault::KillLeader | Fault::PauseLeader => leader(shared).await.unwrap_or_else(|| random.below(MEMBERS)),
            Fault::KillAll | Fault::KillAny | Fault::PauseAny => random.below(MEMBERS),
        };
        eprintln!("fault {} of {count}: {fault:?}, member {victim}, after {} requests", number + 1, shared.sent());
        strike(cluster, fault, victim, random).await;
        survey::await_service(cluster, &shared.channels).await;
    }
}

async fn strike(cluster: &mut Cluster, fault: Fault, victim: usize, random: &mut Random) {
    let pause = Duration::from_millis(200 + random.below(2_000) as u64);
    match fault {
        Fault::KillLeader | Fault::KillAny => {
            cluster.kill(victim);
            tokio::time::sleep(pause).await;
            cluster.launch(victim);
        }
        Fault::PauseLeader | Fault::PauseAny => {
            cluster.pause(victim);
            tokio::time::sleep(pause).await;
            cluster.resume(victim);
        }
        Fault::KillAll => {
            cluster.kill_all();
            (0..MEMBERS).for_each(|at| cluster.launch(at));
        }
    }
}

/// The member that reports itself as leader.
async fn leader(shared: &Shared) -> Option<usize> {
    for (at, channel) in shared.channels.iter().enumerate() {
        let mut client = MaintenanceClient::new(channel.clone());
        let Ok(Ok(status)) = tokio::time::timeout(TIMEOUT, client.status(StatusRequest {})).await else { continue };
        let status = status.into_inner();
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            return Some(at);
        }
    }
    None
}

const POLL: Duration = Duration::from_millis(2);
const TIMEOUT: Duration = Duration::from_secs(1);
