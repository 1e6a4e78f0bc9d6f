//! Limits this member's clients to their quotas.
//!
//! The clients that share a quota form one [`QuotaBucket`]. A connection waits for its [`QuotaPermit`], and then
//! charges the request.
//!
//! Each bucket has a debt in bytes, which shrinks at the quota's rate. A debt of up to one second is free. Beyond that,
//! the response tells the client how long to pause (KIP-219), and its next request waits that long on any connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep_until};

use crate::wire::{ApiKey, RequestHeader};
use crate::{Entity, QuotaKey, Quotas};

/// The quotas, and the debts of the clients that have used theirs.
#[derive(Debug)]
pub(super) struct Throttle {
    buckets_max: usize,
    has_quotas: AtomicBool,
    quotas: Mutex<Quotas>,
    /// The debt of each bucket. A new rate starts a new bucket.
    buckets: Mutex<BTreeMap<QuotaBucket, Debt>>,
}

#[derive(Debug)]
struct Debt {
    /// When the debt will be paid.
    paid: Instant,
    /// The requests that wait, in order. Only the first watches the time.
    queue: Arc<tokio::sync::Mutex<()>>,
}

/// Keeps the next request of the bucket waiting. Drop it when this request is charged.
#[derive(Default)]
pub(super) struct QuotaPermit {
    _first_in_queue: Option<OwnedMutexGuard<()>>,
}

/// The clients that share a quota.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QuotaBucket {
    key: QuotaKey,
    pub(super) bytes_per_second: u64,
}

impl Throttle {
    pub(super) fn new(buckets_max: usize) -> Self {
        Self { buckets_max, has_quotas: AtomicBool::new(false), quotas: Mutex::default(), buckets: Mutex::default() }
    }

    pub(super) fn bucket_count(&self) -> usize {
        self.buckets.lock().len()
    }

    /// Replaces the quotas, and drops the buckets without debt.
    pub(super) fn set_quotas(&self, quotas: Quotas) {
        let now = Instant::now();
        self.has_quotas.store(quotas.iter().next().is_some(), Ordering::Relaxed);
        *self.quotas.lock() = quotas;
        self.buckets.lock().retain(|_, debt| debt.paid > now);
    }

    /// Returns the bucket of a request, or `None` if no quota applies to it.
    pub(super) fn bucket(&self, user: &[u8], header: &RequestHeader) -> Option<QuotaBucket> {
        let has_byte_rate = matches!(header.key, ApiKey::Produce | ApiKey::Fetch | ApiKey::ShareFetch);
        if !self.has_quotas.load(Ordering::Relaxed) || !has_byte_rate {
            return None;
        }

        let user = String::from_utf8_lossy(if user.is_empty() { b"ANONYMOUS" } else { user });
        let client_id = String::from_utf8_lossy(header.client_id.get(..NAME_BYTES_MAX).unwrap_or(&header.client_id));
        let quotas = self.quotas.lock().clone();
        let consumes = header.key != ApiKey::Produce;
        let (key, &bytes_per_second) = quotas.find(&user, &client_id, consumes)?;
        // A default quota applies to each client separately. So the bucket has the client's own names, for those parts
        // that the quota has.
        let entity = Entity {
            user: key.entity.user.as_ref().map(|_| user.into()),
            client_id: key.entity.client_id.as_ref().map(|_| client_id.into()),
        };
        let own = QuotaBucket { key: QuotaKey { entity, consumes }, bytes_per_second };

        let buckets = self.buckets.lock();
        // When there are `buckets_max` buckets, further clients of a default quota share one bucket instead of getting
        // their own.
        let has_capacity = buckets.len() < self.buckets_max || buckets.contains_key(&own);
        Some(if has_capacity { own } else { QuotaBucket { key: key.clone(), bytes_per_second } })
    }

    /// Waits until the debt is paid, or `applies` says that the quota has changed. Requests pass in order of arrival.
    pub(super) async fn wait(&self, bucket: &QuotaBucket, applies: impl Fn() -> bool) -> QuotaPermit {
        let Some(queue) = self.buckets.lock().get(bucket).map(|debt| Arc::clone(&debt.queue)) else {
            return QuotaPermit::default();
        };
        let first_in_queue = queue.lock_owned().await;
        let mut has_waited = false;
        let paid = || self.buckets.lock().get(bucket).map(|debt| debt.paid);
        while let Some(paid) = paid().filter(|paid| Instant::now() + BURST < *paid && applies()) {
            has_waited = true;
            sleep_until((paid - BURST).min(Instant::now() + REFRESH_INTERVAL)).await;
        }
        // Only a request that had to wait keeps the queue locked until it is charged. Otherwise clients within their
        // rate would wait for each other's large requests to arrive.
        QuotaPermit { _first_in_queue: has_waited.then_some(first_in_queue) }
    }

    /// Adds `bytes` to the bucket's debt, and returns the throttle time in ms.
    pub(super) fn charge(&self, bucket: QuotaBucket, bytes: usize) -> i32 {
        let cost = Duration::from_secs_f64(bytes as f64 / bucket.bytes_per_second as f64);
        let now = Instant::now();
        let mut buckets = self.buckets.lock();
        let debt = buckets.entry(bucket).or_insert_with(|| Debt { paid: now, queue: Arc::default() });
        debt.paid = debt.paid.max(now) + cost;
        (debt.paid - now).min(WAIT_MAX).saturating_sub(BURST).as_millis() as i32
    }
}

/// How often a member with clients reads the quotas.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const NAME_BYTES_MAX: usize = 255;
/// The debt that needs no pause.
const BURST: Duration = Duration::from_secs(1);
/// Bounds a response's pause, and how long a request blocks its connection. The debt itself has no bound.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(300);

#[cfg(test)]
pub(super) mod tests {
    use triune_storage::MemStore;

    use super::*;
    use crate::{Queue, QuotaChange};

    const BUCKETS_MAX: usize = 100;

    /// Limits every producer to 1,000 bytes per second, and returns the bucket of one client id.
    pub(in crate::api) fn limited(throttle: &Throttle, id: usize) -> QuotaBucket {
        if !throttle.has_quotas.load(Ordering::Relaxed) {
            let mut queue = Queue::load(Arc::new(MemStore::new())).unwrap();
            let key = QuotaKey { entity: Entity { user: None, client_id: Some(String::new()) }, consumes: false };
            queue.alter_quotas(vec![QuotaChange { key, bytes_per_second: 1_000 }]);
            throttle.set_quotas(queue.quotas());
        }
        let client_id = id.to_string().into();
        throttle.bucket(b"", &RequestHeader { key: ApiKey::Produce, version: 9, correlation_id: 0, client_id }).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn more_connections_do_not_raise_the_rate() {
        let throttle = Throttle::new(BUCKETS_MAX);
        let began = Instant::now();
        let bucket = limited(&throttle, 0);
        throttle.charge(bucket.clone(), 401_000);
        let produce = async |_| {
            let _turn = throttle.wait(&bucket, || true).await;
            tokio::task::yield_now().await;
            throttle.charge(bucket.clone(), 10_000);
            began.elapsed().as_secs()
        };
        assert_eq!(futures_util::future::join_all((0..3).map(produce)).await, [400, 410, 420]);
    }

    #[tokio::test(start_paused = true)]
    async fn each_client_keeps_its_rate_and_the_buckets_are_bounded() {
        let throttle = Throttle::new(BUCKETS_MAX);
        let bucket = |id| limited(&throttle, id);
        let began = Instant::now();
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
