//! Hit ratio and throughput of the local cache, moka and quick_cache: `cargo bench --manifest-path cache/peers/Cargo.toml`.
//!
//! All three hold `u64` keys and values, use the standard library's hasher, and otherwise have their defaults.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, RandomState};
use std::hint::black_box;
use std::thread;
use std::time::Instant;

use criterion::{Criterion, Throughput};
use quick_cache::UnitWeighter;
use quick_cache::sync::DefaultLifecycle;

type Triune = triune_cache::local::Cache<u64, u64>;
type Moka = moka::sync::Cache<u64, u64>;
type Quick = quick_cache::sync::Cache<u64, u64, UnitWeighter, RandomState>;

trait Peer: Sync {
    const NAME: &str;
    fn bounded_to(entries: u64) -> Self;
    fn read(&self, key: u64) -> Option<u64>;
    fn write(&self, key: u64);
    /// Reads through the call that lets many misses share one load.
    fn load(&self, key: u64) -> u64;

    /// Stores the key if it is missing. Returns whether it was a hit.
    fn access(&self, key: u64) -> bool {
        self.read(key).ok_or_else(|| self.write(key)).is_ok()
    }
}

impl Peer for Triune {
    const NAME: &str = "triune";

    fn bounded_to(entries: u64) -> Self {
        Self::new(entries)
    }

    fn read(&self, key: u64) -> Option<u64> {
        self.get(&key)
    }

    fn write(&self, key: u64) {
        self.insert(key, key);
    }

    fn load(&self, key: u64) -> u64 {
        self.get_or_load(&key, || Ok::<_, ()>(key)).unwrap()
    }
}

impl Peer for Moka {
    const NAME: &str = "moka";

    fn bounded_to(entries: u64) -> Self {
        Self::new(entries)
    }

    fn read(&self, key: u64) -> Option<u64> {
        self.get(&key)
    }

    fn write(&self, key: u64) {
        self.insert(key, key);
    }

    fn load(&self, key: u64) -> u64 {
        self.get_with(key, || key)
    }
}

impl Peer for Quick {
    const NAME: &str = "quick_cache";

    fn bounded_to(entries: u64) -> Self {
        Self::with(entries as usize, entries, UnitWeighter, RandomState::new(), DefaultLifecycle::default())
    }

    fn read(&self, key: u64) -> Option<u64> {
        self.get(&key)
    }

    fn write(&self, key: u64) {
        self.insert(key, key);
    }

    fn load(&self, key: u64) -> u64 {
        self.get_or_insert_with(&key, || Ok::<_, ()>(key)).unwrap()
    }
}

/// The same keys in every run, with a Zipf distribution whose exponent is below 1.
fn zipf(exponent: f64) -> Vec<u64> {
    let power = 1.0 - exponent;
    let low = 0.5f64.powf(power);
    let high = (KEYS as f64 + 0.5).powf(power);
    let uniform = |index: u64| BuildHasherDefault::<DefaultHasher>::new().hash_one(index) as f64 / u64::MAX as f64;
    (0..3 * KEYS).map(|index| (low + uniform(index) * (high - low)).powf(1.0 / power).round() as u64).collect()
}

/// The first third of the trace warms the cache up.
fn hit_percent<P: Peer>(trace: &[u64], entries: u64) -> f64 {
    let cache = P::bounded_to(entries);
    let (warm, rest) = trace.split_at(trace.len() / 3);
    warm.iter().for_each(|key| _ = cache.access(*key));
    100.0 * rest.iter().filter(|key| cache.access(**key)).count() as f64 / rest.len() as f64
}

fn print_hit_ratios() {
    let skewed = zipf(0.9);
    // Every fourth block of 10,000 accesses goes to keys that never come again.
    let scan = |(key, index): (&u64, u64)| if index / 10_000 % 4 == 0 { 2 * KEYS + index } else { *key };
    let scanned = skewed.iter().zip(0..).map(scan).collect();
    println!("| trace | room | {} | {} | {} |\n|---|---|---|---|---|", Triune::NAME, Moka::NAME, Quick::NAME);
    for (name, trace) in [("Zipf 0.9", skewed), ("Zipf 0.7", zipf(0.7)), ("Zipf 0.9 with scans", scanned)] {
        for percent in [1, 10] {
            let peers = [hit_percent::<Triune>, hit_percent::<Moka>, hit_percent::<Quick>];
            let [ours, moka, quick] = peers.map(|measure| measure(&trace, KEYS * percent / 100));
            println!("| {name} | {percent} % | {ours:.1} % | {moka:.1} % | {quick:.1} % |");
        }
    }
}

/// Each case has space for 10 % of the keys. An iteration is one operation on each thread.
fn measure<P: Peer>(criterion: &mut Criterion, trace: &[u64]) {
    type Operation<P> = fn(&P, u64);
    let cases: [(&str, Operation<P>); 4] = [
        ("get", |cache, key| _ = black_box(cache.read(key))),
        ("insert", P::write),
        ("get or insert", |cache, key| _ = black_box(cache.access(key))),
        ("get or load", |cache, key| _ = black_box(cache.load(key))),
    ];
    for (name, operation) in cases {
        let cache = P::bounded_to(KEYS / 10);
        trace.iter().take(KEYS as usize).for_each(|key| _ = cache.access(*key));
        for threads in [1, thread::available_parallelism().map_or(2, usize::from).max(2)] {
            let mut group = criterion.benchmark_group(format!("{name}, threads: {threads}"));
            let mut done = 0;
            group.throughput(Throughput::Elements(threads as u64)).bench_function(P::NAME, |bencher| {
                bencher.iter_custom(|count| {
                    let cache = &cache;
                    let began = Instant::now();
                    thread::scope(|scope| {
                        for index in 0..threads {
                            let (before, after) = trace.split_at((done + index * trace.len() / threads) % trace.len());
                            let keys = after.iter().chain(before).cycle().take(count as usize);
                            scope.spawn(move || keys.for_each(|key| operation(cache, *key)));
                        }
                    });
                    done += count as usize;
                    began.elapsed()
                });
            });
        }
    }
}

fn main() {
    print_hit_ratios();
    let mut criterion = Criterion::default().configure_from_args();
    let trace = zipf(0.9);
    measure::<Triune>(&mut criterion, &trace);
    measure::<Moka>(&mut criterion, &trace);
    measure::<Quick>(&mut criterion, &trace);
    criterion.final_summary();
}

const KEYS: u64 = 1_000_000;
