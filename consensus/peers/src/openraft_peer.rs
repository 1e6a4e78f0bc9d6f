//! openraft: its `Raft` on tokio, its network a function call, its log a `VecDeque`.
//!
//! Nothing is encoded: requests travel as Rust values, payloads are shared `Bytes`. Settings as in its own benchmark:
//! `max_payload_entries` and `purge_batch_size` 1,024. The log is compacted as often as ours.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::io::Cursor;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use openraft::storage::{LogFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{
    BasicNode, Config, Entry, EntryPayload, LogId, LogState, OptionalSend, Raft, RaftLogReader, RaftSnapshotBuilder,
    Snapshot, SnapshotMeta, SnapshotPolicy, StorageError, StoredMembership, Vote,
};

use crate::load::{COMPACT_EVERY, Cluster, Stats, closed_loop};
use crate::{WARM_UP, two_workers};

openraft::declare_raft_types!(
    /// What is replicated.
    pub Types:
        D = Bytes,
        R = u64,
);

type Node = Raft<Types>;

pub fn driver(proposers: usize, time: Duration) -> Stats {
    let runtime = two_workers();
    runtime.block_on(run(proposers, time))
}

/// The closest equivalent of stepping its core: everything runs on one thread, without cross-thread wake-ups.
pub fn one_thread(proposers: usize, time: Duration) -> Stats {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime of one thread");
    runtime.block_on(run(proposers, time))
}

async fn run(proposers: usize, time: Duration) -> Stats {
    let config = Config {
        heartbeat_interval: 100,
        election_timeout_min: 1000,
        election_timeout_max: 2000,
        max_payload_entries: 1024,
        purge_batch_size: 1024,
        max_in_snapshot_log_to_keep: COMPACT_EVERY,
        replication_lag_threshold: 4 * COMPACT_EVERY,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(COMPACT_EVERY),
        ..Config::default()
    };
    let config = Arc::new(config.validate().expect("the settings are valid"));
    let router = Router::default();
    for id in 1..=3 {
        let node = Raft::new(id, Arc::clone(&config), router.clone(), Log::default(), Machine::default()).await;
        router.nodes().insert(id, node.expect("a node starts"));
    }
    let members = (1..=3).map(|id| (id, BasicNode::default())).collect::<BTreeMap<_, _>>();
    let first = router.node(1);
    first.initialize(members).await.expect("the cluster forms");
    let elected = first.wait(Some(Duration::from_secs(10))).current_leader(1, "the first leads").await;
    elected.expect("a leader is elected");
    let stats = closed_loop(Leader(first), proposers, WARM_UP, time).await;
    let nodes = std::mem::take(&mut *router.nodes());
    for node in nodes.into_values() {
        node.shutdown().await.expect("a node stops");
    }
    stats
}

#[derive(Clone)]
struct Leader(Node);

impl Cluster for Leader {
    async fn propose(&self, payload: Bytes) {
        self.0.client_write(payload).await.expect("the leader stays");
    }
}

// The network.

#[derive(Clone, Default)]
struct Router(Arc<Mutex<BTreeMap<u64, Node>>>);

impl Router {
    fn nodes(&self) -> MutexGuard<'_, BTreeMap<u64, Node>> {
        self.0.lock().expect("the lock is not poisoned")
    }

    fn node(&self, id: u64) -> Node {
        self.nodes().get(&id).cloned().expect("all nodes are there")
    }
}

impl RaftNetworkFactory<Types> for Router {
    type Network = Link;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> Link {
        Link { target, node: self.node(target) }
    }
}

struct Link {
    target: u64,
    node: Node,
}

type RpcError<E = openraft::error::Infallible> = RPCError<u64, BasicNode, RaftError<u64, E>>;

impl RaftNetwork<Types> for Link {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        self.node.append_entries(rpc).await.map_err(|e| RemoteError::new(self.target, e).into())
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RpcError<InstallSnapshotError>> {
        self.node.install_snapshot(rpc).await.map_err(|e| RemoteError::new(self.target, e).into())
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, _: RPCOption) -> Result<VoteResponse<u64>, RpcError> {
        self.node.vote(rpc).await.map_err(|e| RemoteError::new(self.target, e).into())
    }
}

// The log.

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Entries>>);

#[derive(Default)]
struct Entries {
    vote: Option<Vote<u64>>,
    purged: Option<LogId<u64>>,
    /// Contiguous.
    entries: VecDeque<Entry<Types>>,
}

impl Entries {
    /// How many entries lie before `index`.
    fn offset(&self, index: u64) -> usize {
        let first = self.entries.front().map_or(index, |entry| entry.log_id.index);
        (index.saturating_sub(first) as usize).min(self.entries.len())
    }
}

impl Log {
    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<Types>>, StorageError<u64>> {
        let log = self.lock();
        let begin = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        Ok(log.entries.range(log.offset(begin)..log.offset(end)).cloned().collect())
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError<u64>> {
        let log = self.lock();
        let last_log_id = log.entries.back().map(|entry| entry.log_id).or(log.purged);
        Ok(LogState { last_purged_log_id: log.purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), StorageError<u64>> {
        self.lock().vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, StorageError<u64>> {
        Ok(self.lock().vote)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result<(), StorageError<u64>>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.lock().entries.extend(entries);
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, from: LogId<u64>) -> Result<(), StorageError<u64>> {
        let mut log = self.lock();
        let keep = log.offset(from.index);
        log.entries.truncate(keep);
        Ok(())
    }

    async fn purge(&mut self, upto: LogId<u64>) -> Result<(), StorageError<u64>> {
        let mut log = self.lock();
        let gone = log.offset(upto.index + 1);
        log.entries.drain(..gone);
        log.purged = Some(upto);
        Ok(())
    }
}

// The state machine: counts.

#[derive(Clone, Default)]
struct Machine(Arc<Mutex<Counted>>);

#[derive(Default)]
struct Counted {
    count: u64,
    applied: Option<LogId<u64>>,
    membership: StoredMembership<u64, BasicNode>,
    snapshots: u64,
    /// The last one, for a follower that fell behind what the leader's log still holds.
    snapshot: Option<(SnapshotMeta<u64, BasicNode>, u64)>,
}

/// Builds a snapshot, which contains only the count.
fn snapshot(meta: SnapshotMeta<u64, BasicNode>, count: u64) -> Snapshot<Types> {
    Snapshot { meta, snapshot: Box::new(Cursor::new(count.to_le_bytes().to_vec())) }
}

impl Machine {
    fn lock(&self) -> MutexGuard<'_, Counted> {
        self.0.lock().expect("the lock is not poisoned")
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError<u64>> {
        let mut counted = self.lock();
        counted.snapshots += 1;
        let meta = SnapshotMeta {
            last_log_id: counted.applied,
            last_membership: counted.membership.clone(),
            snapshot_id: counted.snapshots.to_string(),
        };
        let count = counted.count;
        counted.snapshot = Some((meta.clone(), count));
        Ok(snapshot(meta, count))
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<u64>>, StoredMembership<u64, BasicNode>), StorageError<u64>> {
        let counted = self.lock();
        Ok((counted.applied, counted.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<u64>, StorageError<u64>>
    where
        I: IntoIterator<Item = Entry<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut counted = self.lock();
        let entries = entries.into_iter();
        let mut answers = Vec::with_capacity(entries.size_hint().0);
        for entry in entries {
            counted.applied = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(command) => {
                    std::hint::black_box(&command);
                    counted.count += 1;
                }
                EntryPayload::Membership(membership) => {
                    counted.membership = StoredMembership::new(Some(entry.log_id), membership);
                }
            }
            answers.push(counted.count);
        }
        Ok(answers)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError<u64>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, BasicNode>,
        state: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError<u64>> {
        let mut counted = self.lock();
        counted.count = u64::from_le_bytes(state.into_inner().try_into().expect("eight bytes, as built"));
        counted.snapshot = Some((meta.clone(), counted.count));
        counted.applied = meta.last_log_id;
        counted.membership = meta.last_membership.clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError<u64>> {
        Ok(self.lock().snapshot.clone().map(|(meta, count)| snapshot(meta, count)))
    }
}
