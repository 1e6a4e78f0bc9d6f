//! A cache in front of a slow database: `cargo run -p triune-cache --no-default-features --features examples --example local`.

#![allow(clippy::print_stdout, reason = "an example")]

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use triune_cache::local::{Cache, Lookup};

struct Database {
    price: AtomicU32,
    queries: AtomicU32,
}

impl Database {
    fn render(&self, product: u64) -> Result<Arc<str>, Infallible> {
        self.queries.fetch_add(1, Ordering::SeqCst);
        thread::sleep(Duration::from_millis(50));
        Ok(format!("product {product} costs {}", self.price.load(Ordering::SeqCst)).into())
    }
}

fn main() -> Result<(), Infallible> {
    let database = Database { price: AtomicU32::new(100), queries: AtomicU32::new(0) };
    let pages: Cache<u64, Arc<str>> = Cache::builder(1 << 20)
        .weigher(|_, page: &Arc<str>| page.len() as u32)
        .time_to_live(Duration::from_secs(60))
        .build();

    // Many threads miss concurrently, and one of them queries the database.
    thread::scope(|scope| {
        for _ in 0..32 {
            scope.spawn(|| pages.get_or_load(&7, || database.render(7)));
        }
    });
    println!("32 readers, {} query", database.queries.load(Ordering::SeqCst));

    // The price changes during a load. The stale page is not stored.
    if let Lookup::Miss(fill) = pages.lookup(&8) {
        let outdated = database.render(8)?;
        database.price.store(120, Ordering::SeqCst);
        pages.clear();
        println!("stored \"{outdated}\": {}", fill.store(Arc::clone(&outdated)));
    }
    println!("{}", pages.get_or_load(&8, || database.render(8))?);
    println!("{:?}", pages.stats());
    Ok(())
}
