//! The local cache: seeded runs against a model, and loads by many threads and tasks.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use triune_cache::local::{Cache, Lookup};
use triune_sim::Rng;

use crate::seeds;

/// An unbounded cache. The real one may lack a value only if it has evicted or rejected some.
#[derive(Default)]
struct Model {
    /// The value and the last millisecond of its life.
    values: BTreeMap<u64, (u64, u64)>,
    /// The step that got the live token, and when that expires.
    tokens: BTreeMap<u64, (u64, u64)>,
}

#[test]
fn it_agrees_with_a_model_and_stays_within_its_weight() {
    for seed in seeds(12) {
        run_model(seed, [u64::MAX, 150, 20][seed as usize % 3]);
    }
}

fn run_model(seed: u64, weight_max: u64) {
    let mut rng = Rng::new(seed);
    let mut model = Model::default();
    let time = Arc::new(AtomicU64::new(0));
    let clock = Arc::clone(&time);
    let cache = Cache::builder(weight_max)
        .weigher(|_: &u64, value: &u64| (value % 10) as u32)
        .time_to_live(Duration::from_millis(TIME_TO_LIVE_MS))
        .fill_lease(Duration::from_millis(LEASE_MS))
        .stripes(1 + seed as u16 % 4)
        .clock(move || Duration::from_millis(clock.load(SeqCst)))
        .hasher(BuildHasherDefault::<DefaultHasher>::new())
        .build();
    let mut fills = Vec::new();
    let mut outcomes = [0; 2];
    for step in 0..4000 {
        time.fetch_add(rng.below(3), SeqCst);
        let now = time.load(SeqCst);
        let key = rng.below(60);
        let at = format!("seed {seed}, step {step}");
        model.values.retain(|_, (_, deadline)| now <= *deadline);
        model.tokens.retain(|_, (_, until)| now < *until);
        let expected = model.values.get(&key).map(|(value, _)| *value);
        let check = |found: Option<u64>| assert!(found == expected || found.is_none() && weight_max < u64::MAX, "{at}");
        match rng.below(200) {
            0 => {
                cache.clear();
                model = Model::default();
            }
            1..30 => {
                let life = if rng.coin() { TIME_TO_LIVE_MS } else { rng.below(50) };
                match life {
                    TIME_TO_LIVE_MS => cache.insert(key, step),
                    _ => cache.insert_for(key, step, Duration::from_millis(life)),
                }
                model.values.insert(key, (step, now + life));
                model.tokens.remove(&key);
            }
            30..50 => {
                check(cache.remove(&key));
                model.values.remove(&key);
                model.tokens.remove(&key);
            }
            50..100 => match cache.lookup(&key) {
                Lookup::Hit(value) => check(Some(value)),
                Lookup::Loading(left) => assert_eq!(model.tokens[&key].1, now + left.as_millis() as u64, "{at}"),
                Lookup::Miss(fill) => {
                    check(None);
                    assert_eq!(model.tokens.insert(key, (step, now + LEASE_MS)), None, "two loads at {at}");
                    model.values.remove(&key);
                    fills.push((key, step, fill));
                }
            },
            100..135 if !fills.is_empty() => {
                let (key, began, fill) = fills.swap_remove(rng.index(fills.len()).unwrap());
                let is_live = model.tokens.extract_if(key..=key, |_, (step, _)| *step == began).count() == 1;
                if rng.below(4) > 0 {
                    assert_eq!(fill.store(step), is_live, "{at}");
                    model.values.extend(is_live.then_some((key, (step, now + TIME_TO_LIVE_MS))));
                    outcomes[usize::from(is_live)] += 1;
                }
            }
            135..140 => {
                cache.remove_expired();
                let stats = cache.stats();
                let weights: Vec<_> =
                    (0..60).filter_map(|key| cache.get(&key)).map(|value| (value % 10).max(1)).collect();
                assert_eq!((stats.entries, stats.weight), (weights.len() as u64, weights.iter().sum()), "{at}");
            }
            _ => check(cache.get(&key)),
        }
        assert!(cache.stats().weight <= weight_max, "{at}");
    }
    let stats = cache.stats();
    assert!(outcomes.iter().all(|count| *count > 5) && stats.hits > 50 && stats.expired > 0, "seed {seed}: {stats:?}");
    assert!(weight_max != 20 || stats.evicted > 0, "seed {seed}");
}

#[test]
fn keys_that_are_used_once_do_not_displace_hot_keys() {
    let cache = Cache::new(200);
    for key in 0..100 {
        cache.insert(key, ());
        cache.get(&key);
    }
    (100..5000).for_each(|key| cache.insert(key, ()));
    assert!((0..100).all(|key| cache.get(&key).is_some()));
    assert_eq!(cache.stats().entries, 200);
}

#[test]
fn many_threads_that_miss_cause_one_load_after_an_error_and_a_panic() {
    // A lost wake-up must not be masked by the lease's expiry.
    let cache = Cache::<String, u64>::builder(10).fill_lease(Duration::MAX).build();
    let loads = AtomicU64::new(0);
    let load = || {
        // Each of the other threads misses twice before it sleeps.
        while cache.stats().misses < 15 {
            thread::yield_now();
        }
        match loads.fetch_add(1, SeqCst) {
            0 => Err(()),
            1 => panic!("this load is meant to fail"),
            count => Ok(count),
        }
    };
    let results: Vec<_> = thread::scope(|scope| {
        let read = || catch_unwind(AssertUnwindSafe(|| cache.get_or_load("key", load))).unwrap_or(Err(()));
        [(); 8].map(|()| scope.spawn(read)).into_iter().filter_map(|thread| thread.join().unwrap().ok()).collect()
    });
    assert_eq!((results, loads.into_inner()), (vec![2; 6], 3));
}

#[test]
fn a_thread_loads_for_itself_when_the_lease_of_a_hung_load_ends() {
    let cache = Cache::builder(10).fill_lease(Duration::from_millis(20)).build();
    let Lookup::Miss(hung) = cache.lookup(&1) else { panic!("the cache is empty") };
    assert_eq!(cache.get_or_load(&1, || Ok::<_, ()>("new")), Ok("new"));
    assert!(!hung.store("old"));
}

#[test]
fn a_waiting_task_is_woken_by_a_value_and_by_a_cancelled_load() {
    struct Wakes(AtomicU64);
    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }
    fn sendable<T: Send>(future: T) -> T {
        future
    }
    let cache = Cache::<u8, u8>::builder(10).fill_lease(Duration::MAX).build();
    let wakes = Arc::new(Wakes(0.into()));
    let waker = Waker::from(Arc::clone(&wakes));
    let cx = &mut Context::from_waker(&waker);
    let mut first = Box::pin(cache.get_or_load_async(&1, pending::<Result<_, ()>>()));
    let mut second = pin!(sendable(cache.get_or_load_async(&1, ready(Ok::<_, ()>(2)))));
    assert!(first.as_mut().poll(cx).is_pending() && second.as_mut().poll(cx).is_pending());
    drop(first);
    assert_eq!((wakes.0.load(SeqCst), second.poll(cx)), (1, Poll::Ready(Ok(2))));

    let Lookup::Miss(fill) = cache.lookup(&2) else { panic!("the key is new") };
    let mut third = pin!(cache.get_or_load_async(&2, ready(Err(()))));
    assert!(third.as_mut().poll(cx).is_pending() && fill.store_for(3, Duration::MAX));
    assert_eq!((wakes.0.load(SeqCst), third.poll(cx)), (2, Poll::Ready(Ok(3))));
}

const TIME_TO_LIVE_MS: u64 = 300;
const LEASE_MS: u64 = 80;
