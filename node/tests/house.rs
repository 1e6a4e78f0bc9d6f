//! Project rules that the compiler does not check: dependencies between crates, and the purity of cores.
//!
//! The dependencies are read from the manifests, dev-dependencies included. The purity test reads every source file of
//! a crate except the paths in its `[package.metadata.triune] shell`.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

#[path = "house/alerts.rs"]
mod alerts;
#[path = "house/markdown.rs"]
mod markdown;
#[path = "house/packages.rs"]
mod packages;
#[path = "house/settings.rs"]
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const CRATES: [&str; 12] =
    ["transport", "storage", "sim", "consensus", "member", "listener", "txn", "kv", "cache", "mq", "console", "node"];

/// A program for maintainers, which no crate depends on.
const SIMULATOR: &str = "sim/simulator";

/// What each crate may depend on, and what only its tests may. Three have `sim` for a feature that only simulations
/// use: see [`the_simulation_is_a_separate_feature`].
fn allowed(name: &str) -> (&'static [&'static str], &'static [&'static str]) {
    match name {
        "transport" | "storage" => (&[], &["sim"]),
        "sim" => (&["transport", "storage"], &["transport", "storage"]),
        "consensus" => (&["transport", "storage", "sim"], &["transport", "storage", "sim"]),
        "txn" => (&["transport", "storage", "member"], &["transport", "storage", "sim"]),
        // The tests of snapshots need a state file with chunks, and the queue has the only one.
        "member" => (&["transport", "storage", "sim", "consensus"], &["storage", "sim", "mq"]),
        "listener" => (&["transport", "member"], &[]),
        "kv" | "cache" => (&["transport", "storage", "consensus", "member", "listener", "txn"], &["storage", "sim"]),
        "mq" => (&["transport", "storage", "sim", "consensus", "member", "listener", "txn"], &["storage", "sim"]),
        "console" => (&["transport", "member", "listener", "txn", "kv", "cache", "mq"], &[]),
        // `node` and `console` would lengthen its build, and have nothing that it can simulate.
        SIMULATOR => (&["transport", "storage", "sim", "consensus", "member", "txn", "kv", "cache", "mq"], &[]),
        "node" => (&CRATES, &CRATES),
        other => panic!("{other} is not one of the crates"),
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_path_buf()
}

fn manifest(name: &str) -> toml::Table {
    fs::read_to_string(root().join(name).join("Cargo.toml")).unwrap().parse().unwrap()
}

fn ours(table: Option<&toml::Value>) -> Vec<String> {
    let names =
        table.and_then(toml::Value::as_table).map(|t| t.keys().cloned().collect::<Vec<_>>()).unwrap_or_default();
    names.iter().filter_map(|n| n.strip_prefix("triune-")).map(str::to_owned).collect()
}

#[test]
fn the_workspace_has_these_crates_and_no_other() {
    let workspace: toml::Table = fs::read_to_string(root().join("Cargo.toml")).unwrap().parse().unwrap();
    let members: Vec<_> =
        workspace["workspace"]["members"].as_array().unwrap().iter().map(|m| m.as_str().unwrap()).collect();
    assert_eq!(members, [CRATES.as_slice(), &["examples/axum", SIMULATOR]].concat());
}

#[test]
fn dependencies_point_only_where_the_design_allows() {
    let mut seen = 0;
    for name in CRATES.into_iter().chain([SIMULATOR]) {
        let manifest = manifest(name);
        let (deps, dev) = allowed(name);
        for found in ours(manifest.get("dependencies")).iter().chain(&ours(manifest.get("build-dependencies"))) {
            assert!(deps.contains(&found.as_str()), "{name} must not depend on {found}");
            seen += 1;
        }
        for found in ours(manifest.get("dev-dependencies")) {
            // A crate may name itself, to turn its features on for its own tests.
            assert!(found == name || dev.contains(&found.as_str()), "the tests of {name} must not depend on {found}");
        }
    }
    assert!(seen >= 10, "only {seen} dependencies found: the manifests are no longer understood");
}

/// Users of a crate build `sim` only with one feature, which no other feature enables.
#[test]
fn the_simulation_is_a_separate_feature() {
    for (owner, feature) in [("consensus", "world"), ("member", "testing"), ("mq", "testing")] {
        let manifest = manifest(owner);
        assert_eq!(manifest["dependencies"]["triune-sim"]["optional"].as_bool(), Some(true));
        for (name, needs) in manifest["features"].as_table().unwrap() {
            let needs: Vec<_> = needs.as_array().unwrap().iter().map(|need| need.as_str().unwrap()).collect();
            assert_eq!(needs.contains(&"dep:triune-sim"), name == feature, "{owner}/{name} builds the simulator");
            assert!(!needs.contains(&feature), "{owner}/{name} enables {feature}");
        }
    }
}

#[test]
fn ci_runs_every_test_that_cargo_test_leaves_out() {
    let scripts = [".ci/run", ".ci/long"].map(|path| fs::read_to_string(root().join(path)).unwrap()).concat();
    let named: Vec<_> = scripts.split("--test ").filter_map(|rest| rest.split_whitespace().next()).collect();
    for manifest in CRATES.into_iter().chain([SIMULATOR]).map(manifest) {
        let tests = manifest.get("test").and_then(toml::Value::as_array).into_iter().flatten();
        for test in tests.filter(|test| test.get("test").and_then(toml::Value::as_bool) == Some(false)) {
            assert!(named.contains(&test["name"].as_str().unwrap()), "no script in .ci runs {:?}", test["name"]);
        }
    }
}

/// Identifiers that are forbidden in a core, with the reason.
const IMPURE: [(&str, &str); 15] = [
    ("tokio", "a runtime"),
    ("std::net", "a socket"),
    ("std::fs", "a file"),
    ("std::io::", "a file"),
    ("std::thread", "a thread"),
    ("std::process", "a process"),
    ("std::env", "the environment"),
    ("Instant::now", "an ambient clock"),
    ("SystemTime", "an ambient clock"),
    ("thread_rng", "ambient randomness"),
    ("getrandom", "ambient randomness"),
    ("RandomState", "ambient randomness"),
    ("HashMap::new", "nondeterministic iteration order"),
    ("HashSet::new", "nondeterministic iteration order"),
    ("mpsc", "a channel end"),
];

fn sources(dir: &Path, out: &mut Vec<PathBuf>) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, out);
        } else if path.extension().is_some_and(|e| e == "rs") {
            out.push(path);
        }
    }
}

fn paths(meta: &toml::Table, key: &str) -> Vec<String> {
    let list =
        meta.get("package").and_then(|p| p.get("metadata")).and_then(|m| m.get("triune")).and_then(|t| t.get(key));
    list.and_then(toml::Value::as_array)
        .map(|a| a.iter().map(|v| v.as_str().unwrap().to_owned()).collect())
        .unwrap_or_default()
}

/// The text of a file without comments and without its test module, which may use what it likes.
fn code(text: &str) -> BTreeMap<usize, &str> {
    let end = text.find("\n#[cfg(test)]\nmod ").unwrap_or(text.len());
    text[..end]
        .lines()
        .enumerate()
        .map(|(n, line)| (n + 1, line.split("//").next().unwrap_or_default()))
        .filter(|(_, line)| !line.trim().is_empty())
        .collect()
}

#[test]
fn cores_name_no_runtime_socket_file_thread_clock_or_randomness() {
    let mut files = 0;
    let mut faults = Vec::new();
    for name in CRATES {
        let meta = manifest(name);
        let shell = paths(&meta, "shell");
        for path in &shell {
            assert!(root().join(name).join(path).exists(), "{name}: the shell path {path} does not exist");
        }
        let mut found = Vec::new();
        sources(&root().join(name).join("src"), &mut found);
        for path in found {
            let inside = path.strip_prefix(root().join(name)).unwrap().to_str().unwrap().to_owned();
            if shell.iter().any(|s| inside.starts_with(s)) {
                continue;
            }
            files += 1;
            let text = fs::read_to_string(&path).unwrap();
            for (line, code) in code(&text) {
                for (word, what) in IMPURE {
                    if code.contains(word) {
                        faults.push(format!("{name}/{inside}:{line}: a core names {what}: {word}"));
                    }
                }
            }
        }
    }
    assert!(files >= 20, "only {files} core files found: the paths are no longer understood");
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

#[test]
fn every_source_file_has_a_module_comment() {
    for name in CRATES.into_iter().chain([SIMULATOR]) {
        let mut found = Vec::new();
        for dir in ["src", "tests", "benches", "examples"] {
            sources(&root().join(name).join(dir), &mut found);
        }
        for path in found {
            let text = fs::read_to_string(&path).unwrap();
            assert!(text.starts_with("//!"), "{} has no module comment", path.display());
        }
    }
}

/// Every file of a crate, by its module path.
fn modules(name: &str) -> BTreeMap<Vec<String>, String> {
    let (dir, mut files) = (root().join(name).join("src"), Vec::new());
    sources(&dir, &mut files);
    let module = |file: &Path| {
        let path = file.strip_prefix(&dir).unwrap().with_extension("");
        path.iter()
            .map(|part| part.to_str().unwrap().to_owned())
            .filter(|part| !["mod", "lib"].contains(&part.as_str()))
            .collect()
    };
    files.iter().map(|file| (module(file), fs::read_to_string(file).unwrap())).collect()
}

/// The paths that a module names through `super` or `crate`, outside its tests and comments.
fn imports(module: &[String], text: &str) -> Vec<Vec<String>> {
    let text = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap();
    let code: String = text.lines().flat_map(|line| [line.split("//").next().unwrap(), " "]).collect();
    let mut paths = Vec::new();
    for statement in code.split(';') {
        let mut words =
            statement.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c)).filter(|word| !word.is_empty());
        while let Some(word) = words.next() {
            // A word that ends in `::` opens a list of imports.
            paths.extend(words.clone().take_while(|_| word.ends_with("::")).map(|item| format!("{word}{item}")));
            paths.push(word.to_owned());
        }
    }
    let resolve = |path: &String| {
        let up = path.matches("super::").count();
        let (base, rest) = match path.strip_prefix("crate::") {
            Some(rest) => (&[][..], rest),
            None => {
                (&module[..module.len().checked_sub(up)?], path.strip_prefix("super::")?.trim_start_matches("super::"))
            }
        };
        Some(base.iter().cloned().chain(rest.split("::").map(str::to_owned)).collect())
    };
    paths.iter().filter_map(resolve).collect()
}

/// The imports between the modules of a crate, outside tests.
///
/// A directory counts as one module among its siblings. Its files may use its `mod.rs`, whose types they implement.
fn edges(name: &str) -> BTreeSet<(String, String)> {
    let (modules, mut edges) = (modules(name), BTreeSet::new());
    // A re-export in `lib.rs` counts as an import of the module that defines the item.
    let exports =
        imports(&[], &modules[&Vec::new()].replace("pub use ", "use crate::").replace("(crate) use ", " use crate::"));
    let origin = |item: &String| exports.iter().find(|path| !item.is_empty() && path.last() == Some(item));
    for (from, text) in modules.iter().filter(|(module, _)| !module.iter().any(|part| part == "tests")) {
        for to in imports(from, text) {
            let to = if modules.contains_key(&to[..1]) { &to } else { origin(&to[0]).unwrap_or(&to) };
            let Some(depth) = from.iter().zip(to).position(|(a, b)| a != b) else { continue };
            if modules.contains_key(&to[..=depth]) {
                edges.insert((from[..=depth].join("/"), to[..=depth].join("/")));
            }
        }
    }
    edges
}

#[test]
fn no_crate_has_an_import_cycle() {
    let mut cycles = Vec::new();
    for name in CRATES {
        let mut edges = Vec::from_iter(edges(name));
        assert!(edges.len() > 5, "only {} imports found in {name}", edges.len());
        let is_loose = |edges: &[(String, String)], (from, to): &(String, String)| {
            edges.iter().all(|other| other.0 != *to) || edges.iter().all(|other| other.1 != *from)
        };
        while let Some(at) = edges.iter().position(|edge| is_loose(&edges, edge)) {
            edges.remove(at);
        }
        cycles.extend(edges.iter().map(|(from, to)| format!("{name}: {from} imports {to}")));
    }
    assert!(cycles.is_empty(), "these imports contain a cycle:\n{}", cycles.join("\n"));
}

#[test]
fn the_machines_of_the_member_meet_only_in_their_queues() {
    let is_machine = |module: &str| ["machine/replicator", "machine/state", "machine/frontend"].contains(&module);
    assert_eq!(edges("member").iter().find(|(_, to)| is_machine(to)), None, "only machine/mod.rs may import a machine");
}
