//! The time to render the first page for five members with a full history.

#![allow(missing_docs, reason = "criterion's macros define public functions")]

use criterion::{Criterion, criterion_group, criterion_main};
use triune_console::{Cluster, Member, Point, overview_html};

fn overview(criterion: &mut Criterion) {
    let point = |n: u64| {
        let rate = (n % 7) as f32;
        Point { at_ms: n * 20_000, rate, mean_ms: Some(1.0), p50_ms: Some(0.9), p99_ms: Some(2.0 + rate) }
    };
    let names = ["commit", "etcd", "redis", "kafka", "log"];
    let series = names.map(|name| (name.into(), (0..180).map(point).collect())).into();
    let members = vec![Member { series, ..Member::default() }; 5];
    let cluster = Cluster { at_ms: 3_600_000, members, ..Cluster::default() };
    criterion.bench_function("overview", |bencher| bencher.iter(|| overview_html(&cluster)));
}

criterion_group!(benches, overview);
criterion_main!(benches);
