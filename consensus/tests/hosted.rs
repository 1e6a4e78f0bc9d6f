//! Replicas whose responses are futures: three of them in one process, over links and logs in memory.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use triune_consensus::driver::{CallError, DriverConfig, DriverExit, Hosted, MemLog};
use triune_consensus::raft::Raft;
use triune_consensus::replica::{App, AppError, RejectedError, Replica, ReplicaConfig};
use triune_consensus::{AdminOp, Config, Configuration, Entry, ProposeError, Recovered};
use triune_transport::mem::{MemConfig, MemNetwork};
use triune_transport::{GroupId, Nanos, NodeId};

const TIMEOUT: Duration = Duration::from_secs(60);
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

struct Sum(u64);

impl App for Sum {
    type Response = u64;
    type Query = ();
    type QueryResult = u64;

    fn apply(&mut self, entry: &Entry) -> u64 {
        self.0 += entry.head.clone().get_u64();
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_be_bytes())
    }

    fn restore(&mut self, mut state: Bytes) -> Result<(), AppError> {
        self.0 = state.try_get_u64()?;
        Ok(())
    }
}

fn start(network: &MemNetwork, nodes: &[NodeId]) -> Vec<Hosted<Raft, Sum>> {
    let one = |node: &NodeId| {
        let formed = Recovered { formed: Some(Configuration::of(NODES)), ..Recovered::default() };
        let config = Config::new(GroupId(0), *node, node.0);
        let replica = Replica::recover(config, ReplicaConfig::in_memory(), Nanos::ZERO, formed, Sum(0), None).unwrap();
        let transport = Arc::new(network.join(*node).unwrap());
        Hosted::spawn(replica, MemLog::new().open(), transport, DriverConfig::default()).unwrap()
    };
    nodes.iter().map(one).collect()
}

fn add(n: u64) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

#[tokio::test]
async fn a_command_is_answered_by_the_leader_and_read_everywhere() {
    let replicas = start(&MemNetwork::new(MemConfig::default()), &NODES);
    let worked = async {
        let leader = replicas[0].leader().await.unwrap();
        let (at, other) = (leader.0 as usize - 1, leader.0 as usize % 3);
        assert_eq!(replicas[at].propose(add(5)).await, Ok(5));
        assert_eq!(replicas[at].clone().propose(add(2)).await, Ok(7));
        for replica in &replicas {
            assert_eq!(replica.read(()).await, Ok(7));
        }
        // It knows the leader by now: its read was confirmed there.
        let rejected = ProposeError::NotLeader { leader: Some(leader) };
        assert_eq!(replicas[other].propose(add(1)).await, Err(CallError::Rejected(RejectedError::Protocol(rejected))));
        let to = Some(NODES[other]);
        assert_eq!(replicas[at].admin(AdminOp::Transfer { to }).await, Ok(()));
    };
    tokio::time::timeout(TIMEOUT, worked).await.unwrap();
}

#[tokio::test]
async fn waiting_calls_fail_when_the_replica_stops() {
    // One replica of three has no quorum, so no call succeeds.
    let replicas = start(&MemNetwork::new(MemConfig::default()), &NODES[..1]);
    let alone = &replicas[0];
    let stopped = async {
        let (read, exit) = tokio::join!(alone.read(()), alone.stop());
        assert!(read.is_err(), "{read:?}");
        assert!(matches!(exit, DriverExit::Stopped), "{exit:?}");
        assert_eq!(alone.propose(add(1)).await, Err(CallError::Stopped));
        assert_eq!(alone.leader().await, Err(CallError::Stopped));
    };
    tokio::time::timeout(TIMEOUT, stopped).await.unwrap();
}
