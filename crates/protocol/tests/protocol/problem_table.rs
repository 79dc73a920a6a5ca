//! Checks the table of problems against the alerts, the runbooks and the tests that it names.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use tidelog_protocol::extensions::problem_kinds::{ProblemKind, ProblemRow};

#[test]
fn no_two_kinds_share_a_code_or_a_metric_label() {
    let codes = Vec::from_iter(rows().filter_map(|row| row.code));
    assert_eq!(BTreeSet::from_iter(&codes).len(), codes.len());
    let labels = Vec::from_iter(rows().filter_map(|row| row.metric_label));
    assert_eq!(BTreeSet::from_iter(&labels).len(), labels.len());
}

#[test]
fn every_named_alert_has_a_rule_and_a_runbook() {
    let (alerts, runbooks) = (page("alerts.yml"), page("runbooks.md"));
    for alert in rows().filter_map(|row| row.alert) {
        assert!(alerts.contains(&format!("- alert: {alert}\n")), "no rule for {alert}");
        assert!(runbooks.contains(&format!("\n## {alert}\n")), "no runbook for {alert}");
    }
}

#[test]
fn a_rule_that_selects_kinds_selects_those_whose_rows_name_it() {
    let alerts = page("alerts.yml");
    let mut checked = Vec::new();
    for rule in alerts.split("- alert: ").skip(1) {
        let (alert, rest) = rule.split_once('\n').expect("a rule has several lines");
        let Some((_, selector)) = rest.split_once("tidelog_node_problem{") else { continue };
        let (_, kinds) = selector.split_once("kind=").expect("a rule lists its kinds");
        let kinds = kinds.split('"').nth(1).expect("a quoted label");
        assert_eq!(BTreeSet::from_iter(kinds.split('|')), labels_of(alert), "{alert}");
        checked.push(alert);
    }
    assert!(checked.contains(&"NodeProblem"), "{checked:?}");
}

#[test]
fn the_runbook_of_node_problem_has_one_row_for_each_of_its_kinds() {
    let runbooks = page("runbooks.md");
    let runbook = runbooks.split("\n## ").find(|it| it.starts_with("NodeProblem\n"));
    let table = runbook.expect("the runbook").lines().filter_map(|line| line.strip_prefix("| `"));
    let kinds = table.skip(1).filter_map(|line| line.split('`').next());
    assert_eq!(BTreeSet::from_iter(kinds), labels_of("NodeProblem"));
}

#[test]
fn every_named_test_exists() {
    let folders = ["tests/cluster", "crates/broker/tests"];
    let sources = String::from_iter(folders.map(|folder| text_below(&root().join(folder))));
    for test in rows().filter_map(|row| row.advice_test) {
        assert!(sources.contains(&format!("\nfn {test}() {{")), "{folders:?} lack {test}");
    }
}

#[test]
fn a_remedy_that_quotes_a_change_names_its_test() {
    let read_only = ["acl list", "acl preview", "acl why"];
    let mut untested = Vec::new();
    for row in rows().filter(|row| row.advice_test.is_none()) {
        for command in row.remedy.unwrap_or_default().split("`tidelog ").skip(1) {
            if !read_only.iter().any(|name| command.starts_with(name)) {
                untested.push(row.name);
            }
        }
    }
    assert_eq!(untested, [""; 0]);
}

fn rows() -> impl Iterator<Item = &'static ProblemRow> {
    ProblemKind::ALL.iter().map(|kind| kind.row())
}

fn labels_of(alert: &str) -> BTreeSet<&'static str> {
    rows().filter(|row| row.alert == Some(alert)).filter_map(|row| row.metric_label).collect()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn page(name: &str) -> String {
    fs::read_to_string(root().join("docs/operations").join(name)).expect("a page of the manual")
}

fn text_below(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| text_below(&entry.expect("an entry").path())).collect(),
        Err(_) => fs::read_to_string(path).unwrap_or_default(),
    }
}
