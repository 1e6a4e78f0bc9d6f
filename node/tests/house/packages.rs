//! The crates must behave as published crates do. Cargo reports none of these mistakes.

use std::collections::BTreeSet;
use std::fs;

use toml::{Table, Value};

use super::{CRATES, manifest, root};

/// The benchmarks that do not use criterion, and so run only if they are named.
const LOAD_BENCHMARKS: [(&str, &str); 2] = [("storage", "group_commit"), ("txn", "load")];

/// The features that only this project's tests use.
const UNDOCUMENTED_FEATURES: [&str; 2] = ["mutants", "testing"];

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

#[test]
fn the_published_documentation_has_every_optional_module() {
    for name in CRATES {
        let documented = documented_features(&manifest(name));
        let library = fs::read_to_string(root().join(name).join("src/lib.rs")).unwrap();
        let gates = library.split("#[cfg(feature = \"").skip(1).filter_map(|rest| rest.split('"').next());
        for feature in gates {
            let is_wanted = !UNDOCUMENTED_FEATURES.contains(&feature);
            assert_eq!(documented.contains(feature), is_wanted, "whether {name} documents its feature {feature}");
        }
    }
}

#[test]
fn the_crates_require_exact_versions_of_each_other() {
    let workspace = &manifest(".")["workspace"];
    let exact = format!("={}", workspace["package"]["version"].as_str().unwrap());
    for (name, dependency) in workspace["dependencies"].as_table().unwrap() {
        if dependency.get("path").is_some() {
            assert_eq!(dependency.get("version").and_then(Value::as_str), Some(exact.as_str()), "{name}");
        }
    }
}

fn targets<'a>(manifest: &'a Table, kind: &str) -> &'a [Value] {
    manifest.get(kind).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn is_benchmarked(target: &Value) -> bool {
    target.get("bench").and_then(Value::as_bool).unwrap_or(true)
}

/// The default features, those in the metadata for the documentation, and all that these enable in the same crate.
fn documented_features(manifest: &Table) -> BTreeSet<String> {
    let names = |list: &Value| list.clone().try_into::<Vec<String>>().unwrap();
    let definition = |feature: &str| manifest.get("features").and_then(|features| features.get(feature));
    let docs = manifest["package"]["metadata"].get("docs");
    let mut pending = docs.map(|docs| names(&docs["rs"]["features"])).unwrap_or_default();
    for feature in &pending {
        assert!(definition(feature).is_some(), "the documentation needs the unknown feature {feature}");
    }

    pending.push("default".to_owned());
    let mut enabled = BTreeSet::new();
    while let Some(feature) = pending.pop() {
        pending.extend(definition(&feature).into_iter().flat_map(names));
        enabled.insert(feature);
    }
    enabled
}
