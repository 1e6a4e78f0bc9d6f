//! Holds this member's clients to their quotas.
//!
//! Each bucket has a debt in bytes, which shrinks at the quota's rate. A debt of up to one second is free. Beyond that, the
//! response tells the client how long to pause (KIP-219), and its next request waits that long on any connection.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use triune_mq::wire::{ApiKey, RequestHeader};
use triune_mq::{Entity, QuotaKey, Quotas};

#[derive(Debug, Default)]
pub(super) struct Throttle {
    has_quotas: AtomicBool,
    quotas: Mutex<Quotas>,
    /// When each bucket's debt is paid. A new rate starts a new bucket.
    buckets: Mutex<BTreeMap<Bucket, Instant>>,
}

/// The clients that share a quota.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Bucket {
    key: QuotaKey,
    pub(super) bytes_per_second: u64,
}

impl Throttle {
    /// Also forgets the buckets without debt.
    pub(super) fn set_quotas(&self, quotas: Quotas) {
        let now = Instant::now();
        self.has_quotas.store(quotas.iter().next().is_some(), Ordering::Relaxed);
        *self.quotas.lock() = quotas;
        self.buckets.lock().retain(|_, paid| *paid > now);
    }

    /// Returns `None` if no quota applies to the request.
    pub(super) fn bucket(&self, user: &[u8], header: &RequestHeader) -> Option<Bucket> {
        if !self.has_quotas.load(Ordering::Relaxed) || !matches!(header.key, ApiKey::Produce | ApiKey::Fetch) {
            return None;
        }
        let user = String::from_utf8_lossy(if user.is_empty() { b"ANONYMOUS" } else { user });
        let client_id = String::from_utf8_lossy(header.client_id.get(..NAME_BYTES_MAX).unwrap_or(&header.client_id));
        let (quotas, consumes) = (self.quotas.lock().clone(), header.key != ApiKey::Produce);
        let (key, &bytes_per_second) = quotas.find(&user, &client_id, consumes)?;
        let entity = Entity {
            user: key.entity.user.as_ref().map(|_| user.into()),
            client_id: key.entity.client_id.as_ref().map(|_| client_id.into()),
        };
        let (own, buckets) = (Bucket { key: QuotaKey { entity, consumes }, bytes_per_second }, self.buckets.lock());
        // Without room, the clients of a default quota share one bucket.
        let has_room = buckets.len() < BUCKETS_MAX || buckets.contains_key(&own);
        Some(if has_room { own } else { Bucket { key: key.clone(), bytes_per_second } })
    }

    /// Waits until the present debt is paid, or `applies` says that the quota has changed.
    pub(super) async fn wait(&self, bucket: &Bucket, applies: impl Fn() -> bool) {
        let Some(paid) = self.buckets.lock().get(bucket).copied() else { return };
        while Instant::now() + BURST < paid && applies() {
            sleep_until((paid - BURST).min(Instant::now() + REFRESH_INTERVAL)).await;
        }
    }

    /// Returns the pause in ms that the client owes now.
    pub(super) fn charge(&self, bucket: Bucket, bytes: usize) -> i32 {
        let cost = Duration::from_secs_f64(bytes as f64 / bucket.bytes_per_second as f64);
        let (now, mut buckets) = (Instant::now(), self.buckets.lock());
        let paid = buckets.entry(bucket).or_insert(now);
        let debt = (paid.saturating_duration_since(now) + cost).min(DEBT_MAX);
        *paid = now + debt;
        debt.saturating_sub(BURST).as_millis() as i32
    }
}

/// How often a member with clients reads the quotas.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const NAME_BYTES_MAX: usize = 255;
const BURST: Duration = Duration::from_secs(1);
/// Bounds how long a request holds its connection and its memory.
const DEBT_MAX: Duration = Duration::from_secs(300);
const BUCKETS_MAX: usize = 10_000;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use triune_mq::{Queue, QuotaChange};
    use triune_storage::MemStore;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_client_keeps_its_rate_and_the_buckets_are_bounded() {
        let (mut queue, throttle) = (Queue::load(Arc::new(MemStore::new())).unwrap(), Throttle::default());
        let key = QuotaKey { entity: Entity { user: None, client_id: Some(String::new()) }, consumes: false };
        queue.alter_quotas(vec![QuotaChange { key, bytes_per_second: 1_000 }]);
        throttle.set_quotas(queue.quotas());
        let header = |id: usize| RequestHeader {
            key: ApiKey::Produce,
            version: 9,
            correlation_id: 0,
            client_id: id.to_string().into(),
        };
        let (bucket, began) = (|id| throttle.bucket(b"", &header(id)).unwrap(), Instant::now());
        for _ in 0..10 {
            throttle.charge(bucket(0), 500);
            throttle.wait(&bucket(0), || true).await;
        }
        assert_eq!(began.elapsed().as_secs(), 4);
        let pauses: Vec<_> =
            (1..BUCKETS_MAX + 3).map(|id| throttle.charge(bucket(id), 1_000)).filter(|ms| *ms > 0).collect();
        assert_eq!((pauses, throttle.buckets.lock().len()), (vec![1_000, 2_000], BUCKETS_MAX + 1));
    }
}
