//! Tests `tidelog generate` and `tidelog --version`.

use std::{
    fs::{self, File},
    process::Command,
};

use tidelog_tests::external_programs::{root, run, tidelog};

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(tidelog());
    command.args(arguments);
    command
}

#[test]
fn generate_prints_the_files_of_the_manual() {
    for (name, file) in [
        ("alerts", "alerts.yml"),
        ("dashboard", "dashboard.json"),
        ("kafka-metrics", "kafka-metrics.yml"),
        ("systemd", "deploy/tidelog.service"),
        ("systemd-copy-back", "deploy/tidelog-copy-back@.service"),
    ] {
        let expected = fs::read_to_string(root().join("docs/operations").join(file)).unwrap();
        assert!(run(command(&["generate", name]), "") == expected, "{name} differs from {file}");
    }
    assert!(run(command(&["generate", "completions", "zsh"]), "").starts_with("#compdef tidelog"));
}

#[test]
fn generate_fails_if_its_file_cannot_be_written() {
    let full_disk = File::options().write(true).open("/dev/full").unwrap();
    let output = command(&["generate", "alerts"]).stdout(full_disk).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("cannot write to standard output"), "{error}");
}

#[test]
fn the_version_of_a_checkout_names_a_commit() {
    let line = run(command(&["--version"]), "");
    let suffix = line.trim_end().strip_prefix(concat!("tidelog ", env!("CARGO_PKG_VERSION")));
    let suffix = suffix.unwrap_or_else(|| panic!("{line}"));
    if root().join(".git").exists() {
        // HEAD may have moved since the build; the step cargo-install compares with it.
        let commit = suffix.strip_prefix(" (").and_then(|rest| rest.strip_suffix(')'));
        assert!(commit.is_some_and(|it| u32::from_str_radix(it, 16).is_ok()), "{line}");
    } else {
        assert_eq!(suffix, "");
    }
}
