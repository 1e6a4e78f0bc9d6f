//! The crates must behave as published crates do. Cargo reports none of these mistakes.

use toml::{Table, Value};

use super::{CRATES, manifest};

/// The benchmarks that do not use criterion, and so run only if they are named.
const LOAD_BENCHMARKS: [(&str, &str); 2] = [("storage", "group_commit"), ("txn", "load")];

/// Cargo silently skips a benchmark whose `required-features` are off. If it needs a feature, the crate enables that by
/// a dev-dependency on itself.
#[test]
fn cargo_bench_runs_every_criterion_benchmark() {
    for name in CRATES {
        let manifest = manifest(name);
        let benchmarks = targets(&manifest, "bench");
        assert!(benchmarks.iter().any(is_benchmarked), "`cargo bench` runs nothing in {name}");
        for benchmark in benchmarks {
            let target = benchmark["name"].as_str().unwrap();
            assert_eq!(benchmark.get("required-features"), None, "`cargo bench` may skip {target} of {name}");
            let is_load = LOAD_BENCHMARKS.contains(&(name, target));
            assert_eq!(is_benchmarked(benchmark), !is_load, "whether `cargo bench` runs {target} of {name}");
        }
    }
}

/// Otherwise `cargo bench` builds the unit tests with optimisations, and their harness rejects criterion's options.
#[test]
fn cargo_bench_leaves_out_the_unit_tests() {
    for name in CRATES {
        let manifest = manifest(name);
        let library = manifest.get("lib");
        assert!(library.is_some_and(|lib| !is_benchmarked(lib)), "the library of {name} needs `bench = false`");
        assert!(!targets(&manifest, "bin").iter().any(is_benchmarked), "the binary of {name} needs `bench = false`");
    }
}

fn targets<'a>(manifest: &'a Table, kind: &str) -> &'a [Value] {
    manifest.get(kind).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn is_benchmarked(target: &Value) -> bool {
    target.get("bench").and_then(Value::as_bool).unwrap_or(true)
}
