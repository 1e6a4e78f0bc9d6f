//! The time to render the first page for five members with a full history.

#![allow(missing_docs, reason = "criterion's macros define public functions")]

use criterion::{Criterion, criterion_group, criterion_main};
use triune_console::{Cluster, Member, Point, overview_html};

fn overview(criterion: &mut Criterion) {
    let points = || (0..150).map(|n| Point { at_ms: n * 2_000, rate: (n % 7) as f32, mean_ms: Some(1.0) }).collect();
    let series = ["kv", "cache", "mq", "log"].map(|name| (name.into(), points())).into();
    let cluster =
        Cluster { at_ms: 300_000, members: vec![Member { series, ..Member::default() }; 5], ..Cluster::default() };
    criterion.bench_function("overview", |bencher| bencher.iter(|| overview_html(&cluster)));
}

criterion_group!(benches, overview);
criterion_main!(benches);
