//! Checks that only decoders, migrations and the refusal of old nodes know of earlier releases.

use crate::sources::Source;

const FILES_MAX: usize = 15;

/// The shipped files that may mention an earlier release. Each reads or rewrites data that such a
/// release stored, or refuses its nodes.
pub const ALLOWED: &[&str] = &[
    "crates/broker/src/coordinator/runtime/shard_loader.rs",
    "crates/journal/src/chain/file_header.rs",
    "crates/journal/src/chain/log_file_discovery.rs",
    "crates/journal/src/env/disk_reserve.rs",
    "crates/metadata/src/upgrade.rs",
    "crates/peers/src/discovery/outdated_nodes.rs",
    "crates/registry/src/guid.rs",
    "crates/replica/src/replica/restored_log.rs",
    "crates/server/src/settings/bitnami.rs",
    "crates/types/src/throttled_replicas.rs",
    "crates/wal/src/files/segment/timestamp_search.rs",
];
const _: () = assert!(ALLOWED.len() <= FILES_MAX, "move the knowledge into a listed file");

/// Returns one message for each mention outside [`ALLOWED`].
pub fn check(files: &[Source]) -> Vec<String> {
    let is_checked = |file: &&Source| {
        let is_allowed = ALLOWED.iter().any(|allowed| file.path.as_os_str() == *allowed);
        file.is_rust() && file.path.starts_with("crates") && !is_allowed
    };
    let problem = |file: &Source| {
        let path = file.path.display();
        let words = first_mention(file)?;
        Some(format!("{path}: \"{words}\": only decoders and migrations know earlier releases"))
    };
    files.iter().filter(is_checked).filter_map(problem).collect()
}

/// Reads the file as a list of words, so that it also finds a phrase that spans two lines.
pub fn first_mention(file: &Source) -> Option<String> {
    let text = file.product_lines().join(" ").to_lowercase();
    let words: Vec<&str> = text
        .split(|character: char| !character.is_alphanumeric() && !"._=".contains(character))
        .map(|word| word.trim_end_matches('.'))
        .filter(|word| !word.is_empty())
        .collect();
    let is_mention = |pair: &&[&str]| match **pair {
        [before, word] if is_version(word) => before != "kafka",
        ["old" | "older" | "earlier" | "previous", "release" | "releases"]
        | ["first", "release"]
        | ["release", "1" | "2" | "3"]
        | ["older", "node" | "nodes" | "controller" | "command" | "commands"] => true,
        _ => false,
    };
    words.windows(2).find(is_mention).map(|pair| pair.join(" "))
}

/// Whether `word` has the form of Tidelog's versions, such as 0.3.0.
fn is_version(word: &str) -> bool {
    let parts: Vec<&str> = word.split('.').collect();
    matches!(parts[..], ["0", minor, "0"] if minor.parse::<u8>().is_ok_and(|minor| minor > 0))
}
