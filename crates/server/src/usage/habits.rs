//! Names our commands and flags for those that users know from Kafka's tools, `rpk` and `kcat`.

use super::typed_line::TypedLine;

/// The first words of another tool's command, and our command.
const COMMANDS: &[(&str, &str)] = &[
    ("start", "serve"),
    ("run", "serve"),
    ("version", "--version"),
    ("topic consume", "consume TOPIC"),
    ("topic produce", "produce TOPIC"),
    ("topic add-partitions", "topic alter TOPIC --partitions NUMBER"),
    ("topic alter-config", "topic alter TOPIC -c KEY=VALUE"),
    ("topic trim-prefix", "topic trim TOPIC --before POSITION"),
    ("topic remove", "topic delete TOPIC"),
    ("group remove", "group delete GROUP"),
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

/// The first words of our commands, or none for all; other tools' flags; and what to do instead.
const FLAGS: &[(&str, &str, &str)] = &[
    ("", "--brokers --broker-list --zookeeper", "use -b HOST:PORT, with a broker's address"),
    ("", "-X", "use -b HOST:PORT, and --command-config FILE for TLS and SASL"),
    ("", "--consumer.config --producer.config", "use --command-config FILE"),
    ("", "--consumer-property --producer-property", "use --command-config FILE for TLS and SASL"),
    ("serve", "--override", "use --set KEY=VALUE"),
    ("consume", "--from-beginning", "leave it out: --from start is the default"),
    ("consume", "--offset", "use --from POSITION"),
    ("consume", "--num --max-messages -c", "use --max NUMBER"),
    ("consume", "--timeout-ms -e", "leave it out: only --follow waits for new records"),
    ("consume", "--property --formatter --formatter-property", r"use --format '%k %s\n'"),
    ("consume", "--isolation-level", "use --read-uncommitted, or nothing for read_committed"),
    ("consume", "--include --whitelist -t", "name the topics without a flag"),
    ("consume", "--use-schema-registry", "use --schema-registry URL"),
    ("produce", "--property --reader-property", "use --key-separator TEXT or --null TEXT"),
    ("produce", "--compression-codec", "use --compression CODEC"),
    ("topic alter", "--add-config", "use -c KEY=VALUE for each setting"),
    ("topic alter", "--delete-config", "use --unset KEY"),
    ("topic list", "--exclude-internal", "leave it out: that is the default"),
    ("topic", "--replica-assignment", "use `tidelog topic move` once the partitions exist"),
    ("topic", "--under-replicated-partitions --unavailable-partitions", "use `tidelog status`"),
    ("group", "--reset-offsets", "use `tidelog group reset GROUP --to POSITION --dry-run`"),
    ("group", "--all-groups", "name the groups; `tidelog group list` shows all"),
    ("group delete", "--topic --topics -t", "use `tidelog group delete-offsets GROUP -t TOPIC`"),
    ("group", "--topics", "use --topic TOPIC"),
    ("group describe", "--members --offsets --state", "leave it out: that is always shown"),
    ("group reset", "--to-earliest", "use --to start"),
    ("group reset", "--to-latest", "use --to end"),
    ("group reset", "--to-offset", "use --to OFFSET"),
    ("group reset", "--to-datetime", "use --to TIME, with a zone as in 2026-12-22T12:00Z"),
    ("group reset", "--by-duration", "use --to with an age, such as -1h"),
    (
        "group reset",
        "--shift-by",
        "look up the offset with `tidelog group describe`, and use --topic TOPIC --partition \
         NUMBER --to OFFSET. --to -N counts from the partition's end",
    ),
    ("group reset", "--all-topics", "leave it out: that is the default"),
    ("group reset", "--execute", "leave it out: the command asks before it changes anything"),
    ("config", "--alter --add-config", "use `tidelog config set` or `tidelog topic alter -c`"),
    ("config", "--describe", "use `tidelog config get` or `tidelog topic describe`"),
    ("config", "--entity-type --entity-name", "use --node ID, `tidelog topic` or `tidelog quota`"),
    ("acl", "--remove", "use `tidelog acl delete`"),
    ("acl", "--allow-principal", "use --principal TYPE:NAME"),
    ("acl", "--deny-principal", "use --deny --principal TYPE:NAME"),
    ("acl", "--allow-host", "use --host ADDRESS"),
    ("acl", "--deny-host", "use --deny --host ADDRESS"),
    ("acl", "--resource-pattern-type", "use --prefix, or nothing for a literal name"),
    ("mirror create", "--no-acls", "leave it out: that is the default"),
];

/// Returns a tip if the line begins with another tool's command, or if its `unknown` word is
/// another tool's flag.
pub(super) fn tip(line: &TypedLine<'_>, unknown: &str) -> Option<String> {
    let words = || line.path.iter().copied().chain(line.rest.iter().map(String::as_str));
    let begins_with = |start: &str| {
        let start = Vec::from_iter(start.split_whitespace());
        words().take(start.len()).eq(start)
    };
    if let Some((theirs, ours)) = COMMANDS.iter().find(|(theirs, _)| begins_with(theirs)) {
        return Some(format!("for `{theirs}`, use `tidelog {ours}`"));
    }
    let for_flag = |given: &str| {
        let mut rows = FLAGS.iter().filter(|(command, ..)| begins_with(command));
        let (.., advice) = rows.find(|(_, theirs, _)| theirs.split(' ').any(|it| it == given))?;
        Some(format!("for {given}, {advice}"))
    };
    // In `group --bootstrap-server a:1 --reset-offsets`, the parser stops at a flag that is right.
    // In `group delete --group g --topic t`, it stops before the flag that needs another command.
    let checks_all = line.lacks_subcommand() || line.path == ["group", "delete"];
    let mut flags = words().filter(|_| checks_all).filter_map(|word| word.split('=').next());
    for_flag(unknown).or_else(|| flags.find_map(for_flag))
}
