//! Reads the findings of `tidelog status`, and runs the commands that they suggest.

use std::process::Command;

use serde_json::Value;

use crate::{
    cluster::CLUSTER_TIMEOUT,
    external_programs::{finish, tidelog, wait_with_backoff},
    node::Node,
};

/// A problem or a warning.
#[derive(Debug, Clone)]
pub struct Finding {
    /// Its name for programs, such as `node_down`.
    pub kind: String,
    /// What is wrong.
    pub text: String,
    /// What to do about it.
    pub remedy: String,
    /// The suggested command, or an empty string.
    pub command: String,
}

/// Runs a shell line in which `tidelog` is the binary under test. Returns the exit code, and the
/// standard output followed by the standard error.
#[must_use]
pub fn run_line(line: &str) -> (i32, String) {
    let mut shell = Command::new("bash");
    shell.arg("-c").arg(format!("tidelog() {{ \"$0\" \"$@\"; }}; {line}")).arg(tidelog());
    let output = finish(shell, "");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().expect("no signal"), text)
}

/// Joins the lines that `tidelog status` has wrapped, so that a test can match a whole sentence.
#[must_use]
pub fn unwrapped(text: &str) -> String {
    text.replace("\n         ", " ")
}

/// Runs `tidelog status` with these flags until its findings satisfy `condition`, and returns them.
///
/// # Panics
/// On timeout. Each change of the output is printed for that case.
pub fn wait_for_findings(flags: &str, condition: impl Fn(&[Finding]) -> bool) -> Vec<Finding> {
    let (mut found, mut printed) = (Vec::new(), String::new());
    wait_with_backoff(
        &format!("status {flags} has the expected findings"),
        CLUSTER_TIMEOUT,
        || {
            let (_, output) = run_line(&format!("tidelog status -o json {flags}"));
            let parsed = parse(&output);
            let shown = parsed.as_ref().map_or(output, |findings| format!("{findings:?}"));
            if shown != printed {
                eprintln!("status: {shown}");
                printed = shown;
            }
            parsed.is_some_and(|findings| {
                found = findings;
                condition(&found)
            })
        },
    );
    found
}

/// Waits until `tidelog status` has a finding of this kind, and returns it.
pub fn wait_for_finding(flags: &str, kind: &str) -> Finding {
    let found = wait_for_findings(flags, |all| all.iter().any(|finding| finding.kind == kind));
    found.into_iter().find(|finding| finding.kind == kind).expect("it was waited for")
}

/// Waits until `tidelog status` has no finding of this kind.
pub fn wait_until_fixed(flags: &str, kind: &str) {
    wait_for_findings(flags, |all| all.iter().all(|finding| finding.kind != kind));
}

/// Waits for the next check of these nodes' groups.
///
/// # Panics
/// If a group has more than a note, which any late commit may cause.
pub fn assert_no_group_misses_records(nodes: &[&Node]) {
    let checks = |node: &Node| node.metric("tidelog_group_unread_checks_total").expect("a metric");
    for (node, before) in Vec::from_iter(nodes.iter().map(|node| (node, checks(node)))) {
        wait_with_backoff("the groups are checked", CLUSTER_TIMEOUT, || checks(node) > before);
    }
    let kinds = ["deleted_unread", "offset_invalid", "unread_at_risk"];
    let findings = wait_for_findings(&format!("-b {}", nodes[0].bootstrap()), |_| true);
    assert!(findings.iter().all(|it| !kinds.contains(&&*it.kind)), "{findings:?}");
}

impl Finding {
    /// Runs the suggested command with more flags.
    ///
    /// # Panics
    /// If there is no command, or it fails.
    pub fn run_command(&self, flags: &str) {
        assert!(self.command.starts_with("tidelog "), "{self:?}");
        succeed(&format!("{} {flags}", self.command));
    }

    /// Runs the command that the remedy quotes and that begins with `start`, with more flags.
    /// Returns its output.
    ///
    /// # Panics
    /// If there is no such command, or it fails.
    pub fn run_quoted(&self, start: &str, flags: &str) -> String {
        let mut quoted = self.remedy.split('`').skip(1).step_by(2);
        let command = quoted.find(|command| command.starts_with(start));
        succeed(&format!("{} {flags}", command.unwrap_or_else(|| panic!("no {start}: {self:?}"))))
    }
}

/// Like [`run_line`], but returns only the output.
///
/// # Panics
/// If the line fails.
pub fn succeed(line: &str) -> String {
    let (code, output) = run_line(line);
    assert_eq!(code, 0, "{line}: {output}");
    output
}

fn parse(output: &str) -> Option<Vec<Finding>> {
    let status: Value = serde_json::from_str(output).ok()?;
    let finding = |finding: &Value| {
        let field = |name: &str| finding[name].as_str().unwrap_or_default().to_owned();
        let [kind, text, remedy, command] = ["kind", "text", "remedy", "command"].map(field);
        Finding { kind, text, remedy, command }
    };
    Some(status["findings"].as_array()?.iter().map(finding).collect())
}
