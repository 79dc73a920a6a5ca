//! Tests the syntax and the meaning of a policy's rules.

use super::*;

/// Returns the violations of the topic `a.b`, with 4 partitions, 3 replicas and this setting.
fn violations(rules: &str, setting: &str) -> Vec<Violation> {
    let pair = setting.split_once('=');
    let overrides = &BTreeMap::from_iter(pair.map(|(key, value)| (key.into(), value.into())));
    let topic = TopicFacts { name: "a.b", partitions: 4, replicas: 3, overrides };
    let policy = TopicPolicy::parse(&format!("[*]\n{rules}")).unwrap();
    policy.violations(topic, &TopicSettings::default().with_overrides(pair).unwrap())
}

#[test]
fn the_longest_prefix_with_a_rule_checks_the_effective_value() {
    for (rules, setting, is_allowed) in [
        (r"name = a\.\w # comment", "", true),
        ("name = a|b", "", false),
        ("partitions = 4..4\r\nreplicas = 1|3..", "", true),
        ("partitions = ..3 | 5..", "", false),
        ("replicas = 1\n[a.]\nreplicas = any\n[a]\nreplicas = 2", "", true),
        ("replicas = 1\n[a.]\nname = any\n[a.bc]\nreplicas = any", "", false),
        ("retention.ms = ..5", "", false),
        ("retention.ms = ..5", "retention.ms=+05", true),
        ("retention.ms = ..9223372036854775807", "retention.ms=-01", false),
        ("retention.ms = ..5|-1", "retention.ms=-1", true),
        ("min.insync.replicas = 3..", "min.insync.replicas=4", true),
        ("min.insync.replicas = 4..", "min.insync.replicas=4", false),
        ("retention.bytes = 5..", "", true),
        ("local.retention.ms = ..5", "retention.ms=5", true),
        ("local.retention.ms = ..5", "local.retention.ms=-2", false),
        ("compression.gzip.level = ..5", "", true),
        ("min.cleanable.dirty.ratio = 0.1..0.4", "", false),
        ("cleanup.policy = delete|compact", "cleanup.policy=delete, compact", true),
        ("cleanup.policy = delete", "cleanup.policy=compact,delete", false),
        ("cleanup.policy = delete|compact", "cleanup.policy=", false),
        ("retention.groups = a|b", "", true),
        ("preallocate = FALSE", "", true),
        ("preallocate = unset", "", true),
        ("preallocate = unset", "preallocate=false", false),
    ] {
        assert_eq!(violations(rules, setting).is_empty(), is_allowed, "{rules} with {setting}");
    }
}

#[test]
fn a_violation_names_the_value_the_section_and_the_rule() {
    let found = violations("partitions = 1..2\n[a.]\nsegment.ms = unset", "segment.ms=7");
    let expected = [
        "partitions is 4, but topic.policy [*] allows '1..2'",
        "segment.ms is 7, but topic.policy [a.] doesn't allow setting it",
    ];
    assert_eq!(Vec::from_iter(found.iter().map(Violation::to_string)), expected);
}

#[test]
fn a_mistake_is_rejected_with_its_line() {
    let patterns: String = (0..=PATTERNS_MAX).map(|it| format!("[{it}]\nname=a\n")).collect();
    for (text, expected) in [
        ("replicas = 3", "line 1: expected a section"),
        ("[a.*]", "line 1: expected [*]"),
        ("[a]\n\n[a]", "line 3: the section [a] appears twice"),
        ("[*]\nreplicas", "KEY = RULE"),
        ("[*]\nreplicas=1\nreplicas=2", "line 3: replicas appears twice"),
        ("[*]\npartition=1", "did you mean \"partitions\""),
        ("[*]\nleader.replication.throttled.replicas=unset", "takes no rule"),
        ("[*]\nname=unset", "needs its allowed values"),
        ("[*]\nname=a)|(b", "regular expression"),
        ("[*]\nname=(a{200}){200}", "regular expression"),
        ("[*]\nname=\"a\"", "without quotes"),
        ("[*]\nname=a | b", "has ' '"),
        ("[*]\nname=a;comment", "has ';'"),
        ("# rules\r[*]\rreplicas=3\r", "line 1: expected LF"),
        ("[*]\nreplicas=3|", "expected a whole number"),
        ("[*]\nretention.ms=..7d", "of milliseconds"),
        ("[*]\nretention.ms=-1..5", "is empty"),
        ("[*]\nlocal.retention.ms=-2", "write unset"),
        ("[*]\ncleanup.policy=compact,delete", "separated by |"),
        ("[*]\ncompression.type=zip", "expected one of"),
        (&patterns, "line 130: a policy has at most 64 patterns"),
        (&"#".repeat(TEXT_BYTES_MAX + 1), "the limit is"),
    ] {
        let error = TopicPolicy::parse(text).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
    assert!(TopicPolicy::parse("[*]\nname=[a-zA-Z0-9._-]{1,249}").is_ok());
}
