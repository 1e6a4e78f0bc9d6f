//! The task of a consumer: sends its heartbeats and commits, and starts and stops the fetchers of its partitions.
//!
//! ```text
//! assigned ─▶ Reading ─ revoked, or the stream is dropped ─▶ Revoking ─ no record is in use ─▶ released
//! ```
//! 1. A partition is released only when the program has committed or dropped its records, or after
//!    [`REVOKE_WAIT_MAX`]. So a rebalance repeats no record that is committed in time.
//! 2. Commits and heartbeats share one connection, so a commit has the current epoch and never overtakes another.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use triune_member::{Error, ErrorKind};

use super::claim::{Claim, Commit, Senders};
use super::context::{ScopedTask, Subscription};
use super::errors::{check, needs_attention, only};
use super::fetcher::{self, Decoded, Output, Position};
use super::membership::{GroupKind, Membership};
use crate::share::Partition;
use crate::wire::{
    AssignedTopic, ErrorCode, OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};

struct Assignment {
    /// It is dropped before `membership`, so the stream stops before another consumer takes over.
    owned: BTreeMap<Partition, Owned>,
    membership: Membership,
    output: Output,
    senders: Senders,
}

struct Owned {
    claim: Arc<Claim>,
    phase: Phase,
}

enum Phase {
    Reading { _fetcher: ScopedTask },
    Revoking { since: Instant },
}

type Receiver = mpsc::Receiver<Result<Decoded, Error>>;

/// Joins the consumer group, and returns the records of its partitions. Dropping the receiver leaves the group.
pub(super) fn start(subscription: Arc<Subscription>) -> BoxFuture<'static, Result<Receiver, Error>> {
    Box::pin(join(subscription))
}

async fn join(subscription: Arc<Subscription>) -> Result<Receiver, Error> {
    let membership = Membership::join(Arc::clone(&subscription), GroupKind::Consumer).await?;
    let (output, batches) = mpsc::channel(BATCHES_AHEAD);
    let (commits, inbox) = mpsc::unbounded_channel();
    let (resets, reset_claims) = mpsc::unbounded_channel();
    let assignment = Assignment { owned: BTreeMap::new(), membership, output, senders: Senders { commits, resets } };
    let mut shutdown = subscription.context.shutdown_guard();
    subscription.context.endpoint.spawn(async move {
        tokio::select! {
            () = assignment.run(inbox, reset_claims) => {}
            () = shutdown.stopping() => {}
        }
    });
    Ok(batches)
}

impl Assignment {
    async fn run(
        mut self,
        mut inbox: mpsc::UnboundedReceiver<Commit>,
        mut resets: mpsc::UnboundedReceiver<(Arc<Claim>, Option<i64>)>,
    ) {
        self.reconcile();
        let mut is_dropped = false;
        loop {
            self.release_settled();
            if is_dropped && self.owned.is_empty() {
                return;
            }
            let is_revoking = self.owned.values().any(|owned| matches!(owned.phase, Phase::Revoking { .. }));
            let mut commits = Vec::new();
            tokio::select! {
                _ = inbox.recv_many(&mut commits, COMMITS_MAX) => self.commit(commits).await,
                Some((claim, stored)) = resets.recv() => self.restart(&claim, stored),
                () = self.membership.heartbeat_due() => self.heartbeat().await,
                () = self.output.closed(), if !is_dropped => {
                    is_dropped = true;
                    self.reconcile();
                }
                () = sleep(REVOKE_POLL_INTERVAL), if is_revoking => {}
            }
        }
    }

    async fn heartbeat(&mut self) {
        let mut by_topic = BTreeMap::<_, Vec<_>>::new();
        for (topic_id, index) in self.owned.keys() {
            by_topic.entry(*topic_id).or_default().push(*index);
        }
        let owned = by_topic.into_iter().map(|(topic_id, partitions)| AssignedTopic { topic_id, partitions }).collect();
        match self.membership.heartbeat(owned).await {
            Ok(()) => self.reconcile(),
            // The session has expired, and other consumers have the partitions.
            Err(error) if error.kind() == ErrorKind::Conflict => self.owned.clear(),
            // If the channel is full, a later heartbeat reports the error.
            Err(error) if needs_attention(&error) => _ = self.output.try_send(Err(error)),
            Err(_) => {}
        }
    }

    /// Revokes the partitions that are no longer assigned, and starts to read the new ones.
    fn reconcile(&mut self) {
        let mut wanted = BTreeSet::new();
        if !self.output.is_closed() {
            for topic in &self.membership.assigned {
                wanted.extend(topic.partitions.iter().map(|index| (topic.topic_id, *index)));
            }
        }
        for (partition, owned) in &mut self.owned {
            let is_wanted = wanted.remove(partition);
            if !is_wanted && matches!(owned.phase, Phase::Reading { .. }) {
                owned.claim.revoke();
                owned.phase = Phase::Revoking { since: Instant::now() };
            }
        }

        for partition in wanted {
            self.read(partition, |_| Position::Committed);
        }
    }

    /// Reads a partition again from the offset to which it was reset. The records of the old claim cannot be committed.
    fn restart(&mut self, claim: &Arc<Claim>, stored: Option<i64>) {
        let is_reading =
            |owned: &Owned| Arc::ptr_eq(&owned.claim, claim) && matches!(owned.phase, Phase::Reading { .. });
        if self.owned.get(&claim.partition).is_some_and(is_reading) {
            self.owned.remove(&claim.partition);
            self.read(claim.partition, |claim| Position::begin_at(claim, stored));
        }
    }

    /// Starts to read a partition under a new claim.
    fn read(&mut self, partition: Partition, begin: impl FnOnce(&Claim) -> Position) {
        // The assignment can be newer than the description. The next heartbeat has both.
        let topic = self.membership.topic.as_ref().filter(|topic| u128::from_be_bytes(topic.id) == partition.0);
        let Some(topic) = topic else { return };
        let subscription = Arc::clone(&self.membership.identity.subscription);
        let claim = Arc::new(Claim::new(subscription, partition, self.senders.clone()));
        let phase = Phase::Reading { _fetcher: fetcher::spawn(&claim, topic, begin(&claim), self.output.clone()) };
        self.owned.insert(partition, Owned { claim, phase });
    }

    fn release_settled(&mut self) {
        let count = self.owned.len();
        self.owned.retain(|_, owned| match owned.phase {
            Phase::Reading { .. } => true,
            Phase::Revoking { since } => !owned.claim.is_settled() && since.elapsed() < REVOKE_WAIT_MAX,
        });
        if self.owned.len() < count {
            self.membership.heartbeat_soon();
        }
    }

    /// Answers the commits that need no request, and sends the others together.
    async fn commit(&mut self, commits: Vec<Commit>) {
        // A topic that was deleted and created again has two ids for a moment.
        let mut by_topic = BTreeMap::<_, Vec<_>>::new();
        for commit in commits {
            let claim = &commit.claim;
            if claim.has_committed(commit.end) {
                _ = commit.reply.send(Ok(()));
            } else if !self.owned.get(&claim.partition).is_some_and(|owned| Arc::ptr_eq(&owned.claim, claim)) {
                _ = commit.reply.send(Err(claim.lost()));
            } else if !commit.reply.is_closed() {
                by_topic.entry(claim.partition.0).or_default().push(commit);
            }
        }
        for (topic_id, commits) in by_topic {
            self.commit_topic(topic_id, commits).await;
        }
    }

    async fn commit_topic(&mut self, topic_id: u128, mut commits: Vec<Commit>) {
        // The highest offset of each partition comes last, and so replaces the others.
        commits.sort_by_key(|commit| commit.end);
        let mut ends = BTreeMap::new();
        for commit in &commits {
            ends.insert(commit.claim.partition.1, commit.end);
        }
        let codes = self.send_offsets(topic_id, ends).await;
        for Commit { claim, end, reply } in commits {
            let result = codes.as_ref().map_err(Error::clone).and_then(|codes| {
                let code = codes.get(&claim.partition.1).copied().unwrap_or(ErrorCode::UNKNOWN_SERVER_ERROR);
                check(&claim.subscription.group, code, None)
            });
            if result.is_ok() {
                claim.set_committed(end);
            } else {
                // The epoch may be out of date.
                self.membership.heartbeat_soon();
            }
            _ = reply.send(result);
        }
    }

    async fn send_offsets(
        &mut self,
        topic_id: u128,
        ends: BTreeMap<i32, i64>,
    ) -> Result<BTreeMap<i32, ErrorCode>, Error> {
        let partitions = ends.into_iter().map(|(partition_index, committed_offset)| OffsetCommitRequestPartition {
            partition_index,
            committed_offset,
            ..Default::default()
        });
        let request = OffsetCommitRequest {
            group_id: self.membership.identity.subscription.group.clone(),
            generation_id: self.membership.epoch,
            member_id: self.membership.identity.id.clone(),
            topics: vec![OffsetCommitRequestTopic { name: String::new(), topic_id, partitions: partitions.collect() }],
            ..Default::default()
        };
        let response = self.membership.connection.call(&request).await?;
        Ok(only(response.topics)?.partitions.into_iter().map(|it| (it.partition_index, it.error_code)).collect())
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        self.claim.revoke();
    }
}

/// How long a rebalance waits for the records that the program holds. It is shorter than the rebalance timeout.
const REVOKE_WAIT_MAX: Duration = Duration::from_secs(30);
const REVOKE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of decoded batches that wait for the stream.
const BATCHES_AHEAD: usize = 4;
const COMMITS_MAX: usize = 1024;
