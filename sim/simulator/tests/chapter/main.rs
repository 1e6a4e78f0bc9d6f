//! The book's chapter on the protocols, and the scenarios that it shows.
//!
//! The chapter's pictures and plots are generated. `TRIUNE_REWRITE=1` writes them again; then read the pages beside the
//! new pictures, because the text describes them.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod claims;
mod costs;
mod language;
mod pictures;

use std::path::{Path, PathBuf};
use std::{env, fs};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn chapter() -> PathBuf {
    root().join("docs/protocols")
}

/// The text of a named scenario.
fn script(name: &str) -> String {
    fs::read_to_string(root().join(format!("sim/simulator/scenarios/{name}.txt"))).unwrap()
}

/// Checks that a file in the chapter's directory of pictures has these contents, or rewrites it.
fn assert_current(file: &str, contents: &str) {
    let path = chapter().join("pictures").join(file);
    if env::var("TRIUNE_REWRITE").is_ok_and(|value| value == "1") {
        fs::write(&path, contents).unwrap();
    }
    let is_current = fs::read_to_string(&path).is_ok_and(|found| found == contents);
    assert!(is_current, "docs/protocols/pictures/{file} is out of date; run this test with TRIUNE_REWRITE=1");
}
