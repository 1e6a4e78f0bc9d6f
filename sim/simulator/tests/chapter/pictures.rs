//! Each picture in the chapter is what the command beside it draws today.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use triune_simulator::scenario;

use crate::{assert_current, chapter, root, script};

fn pages() -> Vec<(PathBuf, String)> {
    let files = fs::read_dir(chapter()).unwrap().map(|file| file.unwrap().path());
    let pages = files.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

/// The word after each `prefix` in `text`.
fn names_after<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(prefix).skip(1).filter_map(|rest| rest.split(|c: char| !c.is_alphanumeric() && c != '-').next())
}

#[test]
fn each_picture_is_current_and_follows_its_command() {
    let mut shown = BTreeSet::from(["consensus-costs.svg", "commit-costs.svg"].map(str::to_owned));
    for (path, page) in pages() {
        for name in names_after(&page, "](pictures/").filter(|name| !name.ends_with("-costs")) {
            let command = format!("scripts/simulate scenario {name} --svg {name}.svg\n```\n\n![");
            let image = page.split_once(&command).and_then(|(_, rest)| rest.lines().next());
            let is_beside = image.is_some_and(|image| image.ends_with(&format!("](pictures/{name}.svg)")));
            assert!(is_beside, "in {}, the picture {name} does not follow its command", path.display());
            assert_current(&format!("{name}.svg"), &scenario::run(name).unwrap().to_svg());
            shown.insert(format!("{name}.svg"));
        }
    }
    let files = fs::read_dir(chapter().join("pictures")).unwrap();
    let stored = BTreeSet::from_iter(files.map(|file| file.unwrap().file_name().into_string().unwrap()));
    assert_eq!(stored, shown, "the pictures that are stored, and those that a page shows");
}

#[test]
fn the_scenarios_that_the_readme_and_the_chapter_name_exist() {
    let readme = fs::read_to_string(root().join("README.md")).unwrap();
    assert!(names_after(&readme, "scripts/simulate scenario ").count() >= 5, "the README's table is not understood");
    for text in pages().into_iter().map(|(_, page)| page).chain([readme]) {
        // The reader's own file begins with `my`.
        for name in names_after(&text, "scripts/simulate scenario ").filter(|name| *name != "my") {
            assert!(scenario::list().any(|(listed, _)| listed == name), "there is no scenario {name}");
        }
    }
}

#[test]
fn the_scripts_that_the_chapter_prints_are_scenarios() {
    let scripts = Vec::from_iter(scenario::list().map(|(name, _)| script(&name)));
    let pages = pages();
    let blocks = pages.iter().flat_map(|(_, page)| page.split("```text\n").skip(1));
    let blocks = blocks.filter_map(|rest| rest.split("```").next());
    let printed = Vec::from_iter(blocks.filter(|block| block.contains("\nprotocol ")));
    assert!(!printed.is_empty(), "the chapter's scripts are not understood");
    for block in printed {
        assert!(scripts.iter().any(|script| script == block), "no scenario has this text:\n{block}");
    }
}
