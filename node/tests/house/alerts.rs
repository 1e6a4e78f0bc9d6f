//! The problems of `triune status` and the Prometheus alerts are one list.

use std::fs;

use triune_console::Alert;

use super::root;

/// A member cannot know which targets Prometheus has.
const ONLY_PROMETHEUS: &str = "TriuneMemberMissing";

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// Returns the names of the alerts that follow `prefix` at the start of a line, without [`ONLY_PROMETHEUS`].
fn listed<'a>(text: &'a str, prefix: &str) -> Vec<&'a str> {
    let names = text.lines().filter_map(|line| line.trim_start().strip_prefix(prefix));
    names.filter(|name| name.starts_with("Triune") && *name != ONLY_PROMETHEUS).collect()
}

#[test]
fn each_alert_has_a_problem_a_rule_a_test_and_a_runbook() {
    let names = Vec::from_iter(Alert::ALL.iter().map(|alert| alert.name()));
    assert_eq!(listed(&read("deploy/monitoring/alerts.yml"), "- alert: "), names, "the rules");
    assert_eq!(listed(&read("docs/operating/monitoring.md"), "### "), names, "the runbook");

    let problems = ["console/src/problems.rs", "console/src/backlogs.rs"].map(read).concat();
    let tests = read("deploy/monitoring/alerts.test.yml");
    for alert in Alert::ALL {
        let is_used = [",", ".name()"].iter().any(|end| problems.contains(&format!("Alert::{alert:?}{end}")));
        assert!(is_used, "no problem has the alert {alert:?}");
        assert!(tests.contains(&format!("alertname=\"{}\"", alert.name())), "no test fires {alert:?}");
    }
}

#[test]
fn a_rule_that_counts_problems_counts_its_own() {
    for rule in read("deploy/monitoring/alerts.yml").split("- alert: ").skip(1) {
        let name = rule.lines().next().unwrap();
        for selector in rule.split("triune_problems{").skip(1) {
            assert!(selector.starts_with(&format!("alert=\"{name}\"}}")), "{name}");
        }
    }
}
