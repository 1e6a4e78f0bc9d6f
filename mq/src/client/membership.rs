//! Joins, stays in and leaves a consumer group (KIP-848) or a share group (KIP-932). All three are heartbeats.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use triune_listener::RequestKind;
use triune_listener::login::random;
use triune_member::{Error, ErrorKind};

use super::context::{Connection, ShutdownGuard, Subscription};
use super::errors::{Backoff, check, is_transient};
use crate::wire::{
    AssignedTopic, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, ShareGroupHeartbeatRequest,
};
use crate::{TopicDescription, check_topic_name};

/// A place in a consumer group or a share group. Dropping it leaves in the background.
pub(super) struct Membership {
    pub(super) identity: Identity,
    pub(super) epoch: i32,
    pub(super) connection: Connection,
    /// The partitions that the coordinator has assigned.
    pub(super) assigned: Vec<AssignedTopic>,
    /// The topic at the last heartbeat, if it existed.
    pub(super) topic: Option<TopicDescription>,
    next_heartbeat: Instant,
    backoff: Backoff,
    /// `None` if the coordinator cannot know this member, so that it need not leave.
    must_leave: Option<ShutdownGuard>,
}

#[derive(Clone)]
pub(super) struct Identity {
    pub(super) subscription: Arc<Subscription>,
    pub(super) id: String,
    kind: GroupKind,
}

#[derive(Clone, Copy)]
pub(super) enum GroupKind {
    Consumer,
    Share,
}

impl Membership {
    /// Joins within the client's timeout.
    pub(super) async fn join(subscription: Arc<Subscription>, kind: GroupKind) -> Result<Self, Error> {
        let context = Arc::clone(&subscription.context);
        // The coordinator accepts any name, and the stream would wait forever.
        check_topic_name(&subscription.topic).map_err(|error| Error::new(ErrorKind::Invalid, error))?;
        if context.is_stopping() {
            return Err(Error::stopped());
        }
        let membership = Self {
            identity: Identity { subscription, id: new_member_id(), kind },
            epoch: JOIN,
            connection: context.connect(),
            assigned: Vec::new(),
            topic: None,
            next_heartbeat: Instant::now(),
            backoff: Backoff::default(),
            must_leave: None,
        };
        // A task finishes the request even if the caller is dropped. Otherwise the leave could overtake it, and a
        // member that does not exist would own partitions until its session expires.
        let (reply, joined) = oneshot::channel();
        context.endpoint.spawn(membership.keep_joining(reply));
        match timeout(context.session.timeout(), joined).await {
            Ok(result) => result.unwrap_or_else(|_| Err(Error::stopped())),
            Err(_) => Err(Error::new(ErrorKind::Unavailable, "timed out joining the group")),
        }
    }

    /// Waits until the next heartbeat is due, or a missing topic has been created. Cancel safe.
    pub(super) async fn heartbeat_due(&self) {
        if self.topic.is_some() {
            return sleep_until(self.next_heartbeat).await;
        }
        let Subscription { context, topic, .. } = &*self.identity.subscription;
        let created = async {
            while context.endpoint.describe(topic).await.is_none() {
                sleep(TOPIC_POLL_INTERVAL).await;
            }
        };
        _ = timeout_at(self.next_heartbeat, created).await;
    }

    pub(super) fn heartbeat_soon(&mut self) {
        self.next_heartbeat = Instant::now();
    }

    /// Reports the partitions that this member still reads. After a `Conflict` it has none, and rejoins.
    pub(super) async fn heartbeat(&mut self, owned: Vec<AssignedTopic>) -> Result<(), Error> {
        let Subscription { context, topic, .. } = &*self.identity.subscription;
        self.topic = context.endpoint.describe(topic).await;
        let result = self.identity.heartbeat(&mut self.connection, self.epoch, owned).await;
        if result.as_ref().err().is_none_or(is_transient) {
            self.must_leave = Some(context.shutdown_guard());
        }
        match result {
            Ok(response) => {
                self.epoch = response.member_epoch;
                if let Some(assignment) = response.assignment {
                    self.assigned = assignment.topic_partitions;
                }
                self.backoff = Backoff::default();
                self.next_heartbeat = Instant::now() + millis(response.heartbeat_interval_ms);
                Ok(())
            }
            Err(error) => {
                if error.kind() == ErrorKind::Conflict {
                    self.epoch = JOIN;
                    self.assigned.clear();
                }
                self.next_heartbeat = Instant::now() + self.backoff.after(&error);
                Err(error)
            }
        }
    }

    async fn keep_joining(mut self, reply: oneshot::Sender<Result<Self, Error>>) {
        while !reply.is_closed() {
            let result = self.heartbeat(Vec::new()).await;
            if !result.as_ref().is_err_and(is_transient) {
                _ = reply.send(result.map(|()| self));
                return;
            }
            sleep_until(self.next_heartbeat).await;
        }
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        if let Some(guard) = self.must_leave.take() {
            self.identity.subscription.context.endpoint.spawn(self.identity.clone().leave(guard));
        }
    }
}

impl Identity {
    /// Sends all fields each time, so that the response has the assignment even after one was lost.
    async fn heartbeat(
        &self,
        connection: &mut Connection,
        member_epoch: i32,
        owned: Vec<AssignedTopic>,
    ) -> Result<ConsumerGroupHeartbeatResponse, Error> {
        let group_id = self.subscription.group.clone();
        let member_id = self.id.clone();
        let subscribed_topic_names = Some(vec![self.subscription.topic.to_string()]);
        let mut response = match self.kind {
            GroupKind::Consumer => {
                let request = ConsumerGroupHeartbeatRequest {
                    group_id,
                    member_id,
                    member_epoch,
                    subscribed_topic_names,
                    rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
                    topic_partitions: Some(owned),
                    ..Default::default()
                };
                connection.call(&request).await?
            }
            GroupKind::Share => {
                let request = ShareGroupHeartbeatRequest {
                    group_id,
                    member_id,
                    member_epoch,
                    rack_id: None,
                    subscribed_topic_names,
                };
                connection.call(&request).await?
            }
        };
        check(&self.subscription.group, response.error_code, response.error_message.take())?;
        Ok(response)
    }

    async fn leave(self, _guard: ShutdownGuard) {
        let session = self.subscription.context.session.with_timeout(LEAVE_TIMEOUT);
        let _expires_otherwise = session.retry(RequestKind::IdempotentWrite, |_| self.try_leave()).await;
    }

    async fn try_leave(&self) -> Result<(), Error> {
        self.heartbeat(&mut self.subscription.context.connect(), LEAVE, Vec::new()).await.map(drop)
    }
}

pub(super) fn new_member_id() -> String {
    format!("triune-{:032x}", u128::from_le_bytes(random()))
}

/// Converts a time in a response.
pub(super) fn millis(count: i32) -> Duration {
    Duration::from_millis(u64::try_from(count).unwrap_or(0))
}

/// The epoch of a member that joins.
const JOIN: i32 = 0;
/// The epoch of a member that leaves.
const LEAVE: i32 = -1;
/// The coordinator removes a consumer that takes longer to release a partition.
const REBALANCE_TIMEOUT_MS: i32 = 45_000;
/// How long a member tries to leave. It does not depend on the client's timeout, because no caller waits.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(45);
const TOPIC_POLL_INTERVAL: Duration = Duration::from_millis(100);
