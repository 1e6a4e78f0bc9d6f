//! Every relative link, heading anchor and source path in the Markdown pages must exist.

use std::fs;
use std::path::{Path, PathBuf};

use super::{CRATES, root};

#[test]
fn links_and_named_files_in_markdown_pages_exist() {
    let (mut checked, mut broken) = (0, Vec::new());
    for page in pages(&root()) {
        let text = prose(&page);
        let links = relative_links(&text).map(|link| (link, link_exists(&page, link)));
        let paths = source_paths(&text).map(|path| (path, path_exists(&page, path)));
        for (target, exists) in links.chain(paths) {
            checked += 1;
            broken.extend((!exists).then(|| format!("{}: {target}", page.display())));
        }
    }
    assert!(checked >= 100, "only {checked} references found: the pages are no longer understood");
    assert!(broken.is_empty(), "these do not exist:\n{}", broken.join("\n"));
}

fn pages(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_generated = name.starts_with('.') || ["target", "node_modules"].contains(&name.as_str());
        if entry.file_type().unwrap().is_dir() && !is_generated {
            found.extend(pages(&entry.path()));
        } else if name.ends_with(".md") {
            found.push(entry.path());
        }
    }
    found
}

/// The text of a page without its code blocks.
fn prose(page: &Path) -> String {
    fs::read_to_string(page).unwrap().split("```").step_by(2).collect()
}

/// Skips URLs, and the Rust paths in pages that rustdoc includes.
fn relative_links(text: &str) -> impl Iterator<Item = &str> {
    text.split("](").skip(1).filter_map(|rest| rest.split(')').next()).filter(|link| !link.contains(':'))
}

/// The words in code spans that start with a top-level directory, except patterns and build output.
fn source_paths(text: &str) -> impl Iterator<Item = &str> {
    let is_top_level = |dir: &str| {
        CRATES.contains(&dir) || [".ci", "bench", "docs", "examples", "findings", "fuzz", "scripts"].contains(&dir)
    };
    let is_pattern = |word: &str| word.contains(['*', '{', '<', '…']) || word.to_lowercase().contains("/target/");
    let words = text.split('`').skip(1).step_by(2).flat_map(str::split_whitespace);
    words.filter(move |word| word.split_once('/').is_some_and(|(dir, _)| is_top_level(dir)) && !is_pattern(word))
}

fn path_exists(page: &Path, path: &str) -> bool {
    root().join(path).exists() || page.with_file_name(path).exists()
}

fn link_exists(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    target.exists() && (anchor.is_empty() || prose(&target).lines().filter_map(anchor_of).any(|found| found == anchor))
}

/// The anchor that GitHub and mdBook generate for a heading.
fn anchor_of(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    Some(title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect())
}
