//! The leader's part of leases. Renewals are not logged: only the leader knows how long a lease has left.
//!
//! The leader proposes a revocation when a lease expires. It also periodically checkpoints the remaining TTL of long
//! leases, so that leader changes cannot extend them indefinitely.
//!
//! The leader's timers also run `early_compaction`.

use bytes::Bytes;
use triune_member::store::{Context, LeaderReply};
use triune_transport::Nanos;

use super::KvStore;
use super::messages::{KvReply, Op};
use crate::mvcc::{self, LeaseId, Renewal};

/// A keep-alive or TTL request, which the leader serves.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Request {
    #[prost(sfixed64, tag = "1")]
    pub(crate) id: LeaseId,
    /// Whether to renew the lease. Otherwise only its remaining TTL is returned.
    #[prost(bool, tag = "2")]
    renew: bool,
    /// Whether the response lists the lease's keys.
    #[prost(bool, tag = "3")]
    keys: bool,
    /// The key at which that list begins.
    #[prost(bytes = "bytes", tag = "4")]
    from: Bytes,
}

impl Request {
    /// Renews a lease. The response is [`KvReply::LeaseKeepAlive`].
    pub const fn keep_alive(id: LeaseId) -> Self {
        Self { id, renew: true, keys: false, from: Bytes::new() }
    }

    /// Requests a lease's remaining TTL, and optionally its first keys. The response is [`KvReply::LeaseTimeToLive`].
    pub const fn time_to_live(id: LeaseId, keys: bool) -> Self {
        Self { id, renew: false, keys, from: Bytes::new() }
    }

    /// Like [`Self::time_to_live`], for the keys at and after `from`.
    pub const fn keys_from(id: LeaseId, from: Bytes) -> Self {
        Self { id, renew: false, keys: true, from }
    }
}

/// The leader's response to a [`Request`], as sent between members.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Response {
    #[prost(sfixed64, tag = "1")]
    id: LeaseId,
    #[prost(bool, tag = "2")]
    renew: bool,
    #[prost(sint64, tag = "3")]
    ttl: i64,
    /// The time to live that the lease was granted, in seconds.
    #[prost(int64, tag = "4")]
    granted: i64,
    #[prost(bytes = "bytes", repeated, tag = "5")]
    keys: Vec<Bytes>,
    /// The key at which the next page of `keys` begins.
    #[prost(bytes = "bytes", optional, tag = "6")]
    next: Option<Bytes>,
}

impl From<Response> for KvReply {
    fn from(Response { id, renew, ttl, granted, keys, next }: Response) -> Self {
        if renew { Self::LeaseKeepAlive { id, ttl } } else { Self::LeaseTimeToLive { id, ttl, granted, keys, next } }
    }
}

impl KvStore {
    pub(super) fn begin_term(&mut self, cx: &mut Context<Self>) {
        self.lease_clock.promote(cx.now, self.store.leases(), self.election_min);
    }

    pub(super) fn end_term(&mut self) {
        self.lease_clock.demote();
    }

    pub(super) fn serve_at_leader(&mut self, cx: &mut Context<Self>, request: Request) -> LeaderReply<Response> {
        let Request { id, renew, keys, from } = request;
        if !renew {
            return LeaderReply::Now(self.time_to_live(cx.now, id, keys.then_some(from)));
        }

        let ttl = match self.lease_clock.renew(cx.now, id) {
            Renewal::Renewed { ttl_s, checkpointed } => {
                // A remaining time of 0 clears the old checkpoint. Otherwise the next leader would give the lease less
                // than its full time.
                if checkpointed {
                    cx.propose(self.checkpoint(vec![(id, 0)]));
                }
                ttl_s
            }
            // As in etcd, a TTL of 0 tells the client that the lease is gone.
            Renewal::NotFound => 0,
            // The revocation is proposed but may still fail, so the lease is neither alive nor gone.
            Renewal::Expired | Renewal::NotLeader => return LeaderReply::Retry,
        };
        LeaderReply::Now(Response { id, renew, ttl, ..Response::default() })
    }

    pub(super) fn next_leader_timer(&self) -> Option<Nanos> {
        let compaction_at = self.early_compaction.as_ref().and_then(|early| early.due_at(&self.store));
        self.lease_clock.next_deadline().into_iter().chain(compaction_at).min()
    }

    pub(super) fn run_leader_timers(&mut self, cx: &mut Context<Self>) {
        if let Some(op) = self.early_compaction.as_mut().and_then(|early| early.tick(cx.now, &self.store)) {
            cx.propose(op);
        }
        let remaining = self.lease_clock.checkpoints(cx.now, LEASES_PER_TICK);
        if !remaining.is_empty() {
            cx.propose(self.checkpoint(remaining));
        }
        for id in self.lease_clock.expired(cx.now, LEASES_PER_TICK) {
            cx.propose(Op::LeaseRevoke(mvcc::LeaseRevokeOp { id, granted: self.grant_index(id) }));
        }
    }

    /// Returns the time that a lease has left, and one page of its keys if `keys_from` is set.
    fn time_to_live(&self, now: Nanos, id: LeaseId, keys_from: Option<Bytes>) -> Response {
        let (Some(lease), Some(left)) = (self.store.leases().get(id), self.lease_clock.remaining(now, id)) else {
            // As in etcd, -1 means that the lease does not exist.
            return Response { id, ttl: -1, ..Response::default() };
        };
        let ttl = (left.0 / 1_000_000_000).cast_signed();
        let mut response = Response { id, ttl, granted: lease.ttl_s, ..Response::default() };
        let Some(from) = keys_from else { return response };
        let mut page_bytes = 0;
        for key in lease.keys.range(from..) {
            if page_bytes >= PAGE_BYTES {
                response.next = Some(key.clone());
                break;
            }
            page_bytes += KEY_WEIGHT + key.len();
            // A large deletion leaves its keys in the lease for a while.
            if self.store.lease_of(key) == id {
                response.keys.push(key.clone());
            }
        }
        response
    }

    fn checkpoint(&self, remaining: Vec<(LeaseId, i64)>) -> Op {
        let checkpoint = |(id, remaining_s)| mvcc::LeaseCheckpoint { id, remaining_s, granted: self.grant_index(id) };
        Op::LeaseCheckpoint(mvcc::LeaseCheckpointOp { checkpoints: remaining.into_iter().map(checkpoint).collect() })
    }

    /// The log index of the grant, which distinguishes the current lease from a later one with the same id. 0 if the
    /// lease is unknown.
    fn grant_index(&self, id: LeaseId) -> u64 {
        self.store.leases().get(id).map_or(0, |lease| lease.granted)
    }
}

/// The size of one page of a lease's keys. Listing it takes a few milliseconds.
const PAGE_BYTES: usize = 512 << 10;
/// What listing a key costs in addition to its bytes.
const KEY_WEIGHT: usize = 128;
/// The most checkpoints, and the most revocations, that one tick proposes.
const LEASES_PER_TICK: usize = 1_000;
