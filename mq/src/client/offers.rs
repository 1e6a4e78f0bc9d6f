//! The tasks that tell a worker where jobs are available.
//!
//! Each delivery counts towards a job's limit, so a worker must not acquire a job that it may not run. A scout for each
//! [`Shard`] therefore only waits, and then makes an [`Offer`]. The stream accepts one while it is being polled. Each
//! scout has one offer at a time, so the shards take turns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use triune_member::Error;
use triune_transport::GroupId;

use super::context::{ScopedTask, Subscription};
use super::errors::{Backoff, needs_attention};
use super::locks::{Locks, Offer, Outcome};
use super::membership::{GroupKind, Membership};
use super::share_session::{Shard, ShareSession};
use crate::TopicDescription;
use crate::names::retry_topic;

type Output = mpsc::Sender<Result<Offer, Error>>;

struct Scout {
    session: ShareSession,
    locks: Locks,
    output: Output,
    /// Whether the last offer yielded no job.
    was_empty: bool,
}

/// The scouts of one topic.
#[derive(Default)]
struct Scouts {
    /// The topic's id and its number of partitions.
    scouted: Option<([u8; 16], i32)>,
    tasks: Vec<ScopedTask>,
}

type Receiver = mpsc::Receiver<Result<Offer, Error>>;

/// Joins the share group, and returns its offers. Dropping the receiver leaves the group.
pub(super) fn start(subscription: Arc<Subscription>) -> BoxFuture<'static, Result<Receiver, Error>> {
    Box::pin(join(subscription))
}

async fn join(subscription: Arc<Subscription>) -> Result<Receiver, Error> {
    let membership = Membership::join(Arc::clone(&subscription), GroupKind::Share).await?;
    let (output, offers) = mpsc::channel(1);
    let mut shutdown = subscription.context.shutdown_guard();
    subscription.context.endpoint.spawn(async move {
        tokio::select! {
            () = follow_topic(membership, &output) => {}
            () = output.closed() => {}
            () = shutdown.stopping() => {}
        }
    });
    Ok(offers)
}

/// Sends heartbeats, and follows the topic and its retry topic. Every member gets all partitions.
async fn follow_topic(mut membership: Membership, output: &Output) {
    let subscription = Arc::clone(&membership.identity.subscription);
    let retries = Arc::new(Subscription {
        context: Arc::clone(&subscription.context),
        topic: retry_topic(&subscription.topic, &subscription.group).into(),
        group: subscription.group.clone(),
    });
    let mut scouts = Scouts::default();
    let mut retry_scouts = Scouts::default();
    loop {
        scouts.follow(&subscription, membership.topic.as_ref(), output);
        // The heartbeats do not name the retry topic, so a worker needs no permission on it until it exists.
        if retries.topic != subscription.topic {
            let topic = retries.context.endpoint.describe(&retries.topic).await;
            retry_scouts.follow(&retries, topic.as_ref(), output);
        }
        membership.heartbeat_due().await;
        if let Err(error) = membership.heartbeat(Vec::new()).await
            && needs_attention(&error)
        {
            _ = output.try_send(Err(error));
        }
    }
}

fn shards(subscription: &Arc<Subscription>, topic: &TopicDescription) -> Vec<Shard> {
    let mut by_group = BTreeMap::<_, Vec<_>>::new();
    for partition in 0..topic.partitions {
        by_group.entry(GroupId(topic.placement.group_of(partition))).or_default().push(partition);
    }
    let topic_id = u128::from_be_bytes(topic.id);
    let shard = |(group, partitions)| Shard { subscription: Arc::clone(subscription), topic_id, group, partitions };
    by_group.into_iter().map(shard).collect()
}

impl Scouts {
    /// Replaces the scouts when the topic is created, grows or is deleted.
    fn follow(&mut self, subscription: &Arc<Subscription>, topic: Option<&TopicDescription>, output: &Output) {
        let current = topic.map(|topic| (topic.id, topic.partitions));
        if current == self.scouted {
            return;
        }
        self.scouted = current;
        self.tasks.clear();
        for shard in topic.into_iter().flat_map(|topic| shards(subscription, topic)) {
            self.tasks.push(Scout::spawn(&Arc::new(shard), output.clone()));
        }
    }
}

impl Scout {
    fn spawn(shard: &Arc<Shard>, output: Output) -> ScopedTask {
        let session = ShareSession::new(Arc::clone(shard));
        let scout = Self { session, locks: Locks::spawn(shard), output, was_empty: false };
        ScopedTask(shard.subscription.context.endpoint.spawn(scout.run()))
    }

    async fn run(mut self) {
        let mut backoff = Backoff::default();
        loop {
            let Err(error) = self.offer().await else {
                backoff = Backoff::default();
                continue;
            };
            let pause = backoff.after(&error);
            if needs_attention(&error) {
                _ = self.output.send(Err(error)).await;
            }
            sleep(pause).await;
        }
    }

    /// Makes one offer, and waits until the next is due.
    async fn offer(&mut self) -> Result<(), Error> {
        let (report, outcome) = oneshot::channel();
        _ = self.output.send(Ok(Offer { locks: self.locks.clone(), report })).await;
        let outcome = outcome.await.unwrap_or_else(|_| Err(Error::stopped()))?;
        if let Outcome::Acquired { throttle } = outcome {
            self.was_empty = false;
            // The member would hold the next request back, and the acknowledgements behind it.
            if !throttle.is_zero() {
                sleep(throttle).await;
            }
            return Ok(());
        }
        // A job can look available but not be acquirable, as during an election. This loop must not spin then.
        if self.was_empty {
            sleep(EMPTY_PAUSE).await;
        }
        self.was_empty = true;
        self.session.wait().await
    }
}

const EMPTY_PAUSE: Duration = Duration::from_millis(20);
