//! Names our commands and flags for those that users know from Redpanda's `rpk`.

/// The first words of an `rpk` command, and our command.
const COMMANDS: &[(&str, &str)] = &[
    ("topic consume", "consume TOPIC"),
    ("topic produce", "produce TOPIC"),
    ("topic add-partitions", "topic alter TOPIC --partitions NUMBER"),
    ("topic alter-config", "topic alter TOPIC -c KEY=VALUE"),
    ("topic trim-prefix", "topic trim TOPIC --before POSITION"),
    ("group seek", "group reset GROUP --to POSITION"),
    ("cluster health", "status"),
    ("cluster info", "status"),
    ("cluster metadata", "status"),
    ("cluster config", "config"),
    ("cluster quotas", "quota"),
    ("cluster txn", "transaction"),
    ("cluster partitions", "topic move TOPIC --partition NUMBER --to NODES"),
    ("security acl", "acl"),
    ("security user", "user"),
    ("profile create", "profile set NAME -b HOST:PORT"),
];

/// The command that a flag belongs to, or none for all; the flag; and ours.
const FLAGS: &[(&str, &str, &str)] = &[
    ("", "--brokers", "-b HOST:PORT"),
    ("", "-X", "-b HOST:PORT, and --command-config FILE for TLS and SASL"),
    ("consume", "--offset", "--from POSITION"),
    ("consume", "--num", "--max NUMBER"),
    ("consume", "--use-schema-registry", "--schema-registry URL"),
    ("group", "--topics", "--topic TOPIC"),
];

/// Returns a tip for arguments that begin with one of `rpk`'s commands, or whose `unknown` one is
/// among its flags.
pub fn tip(arguments: &[String], unknown: Option<&str>) -> Option<String> {
    let start = arguments[..arguments.len().min(2)].join(" ");
    if let Some((theirs, ours)) = COMMANDS.iter().find(|(theirs, _)| *theirs == start) {
        return Some(format!("for rpk's `{theirs}`, use `tidelog {ours}`"));
    }
    let is_match = |it: &&(&str, &str, &str)| start.starts_with(it.0) && unknown == Some(it.1);
    FLAGS.iter().find(is_match).map(|(_, theirs, ours)| format!("for rpk's {theirs}, use {ours}"))
}
