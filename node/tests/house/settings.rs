//! The book's list of settings is generated from the code. `TRIUNE_SETTINGS_WRITE=1` rewrites it.

use std::fmt::Write as _;
use std::fs;

use triune_member::settings::Key;
use triune_node::testing::{heading, settings, value_name};

use super::root;

const PAGE: &str = "docs/settings.md";

#[test]
fn the_book_lists_every_setting() {
    let path = root().join(PAGE);
    let written = fs::read_to_string(&path).unwrap();
    // The text before the first section is written by hand.
    let expected = format!("{}{}", written.split("\n## ").next().unwrap(), sections());
    if std::env::var_os("TRIUNE_SETTINGS_WRITE").is_some() {
        return fs::write(path, expected).unwrap();
    }
    assert!(
        written == expected,
        "{PAGE} is out of date; run `TRIUNE_SETTINGS_WRITE=1 cargo test --workspace --test house settings`"
    );
}

/// One table for each heading of `--help`, in the same order.
fn sections() -> String {
    let (mut text, mut headings) = (String::new(), Vec::new());
    for title in settings().iter().map(heading) {
        if headings.contains(&title) {
            continue;
        }
        headings.push(title);
        writeln!(text, "\n## {title}\n\n| flag and key | default | shared | meaning |\n|---|---|---|---|").unwrap();
        text.extend(settings().iter().filter(|key| heading(key) == title).map(row));
    }
    text
}

fn row(key: &Key) -> String {
    // A default that the program computes is described at the end of the help text.
    let (help, default) = match key.help.split_once(" [default: ") {
        Some((help, default)) => (help, default.trim_end_matches(']')),
        None => (key.help, key.default),
    };
    let separator = if key.default == "false" { '=' } else { ' ' };
    let names = format!("`--{}{separator}{}`<br>`{}`", key.flag, value_name(key), key.path).replace('|', "\\|");
    let shared = if key.is_shared { "yes" } else { "" };
    format!("| {names} | {} | {shared} | {}. |\n", cell(default), cell(help))
}

/// Turns plain text into Markdown for a table. Flags become code, or mdBook would print their dashes as one.
fn cell(text: &str) -> String {
    let word = |word: &str| {
        if word.starts_with("--") {
            let (flag, punctuation) = word.split_at(word.trim_end_matches(|c: char| !c.is_alphanumeric()).len());
            format!("`{flag}`{punctuation}")
        } else {
            word.replace('<', "&lt;").replace('|', "\\|")
        }
    };
    Vec::from_iter(text.split_whitespace().map(word)).join(" ")
}
