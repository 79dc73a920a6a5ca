//! The order of the folders of `crates/broker/src`, and the check that imports follow it.

use std::collections::BTreeSet;

use crate::{
    imports::{imported_paths, tokenize},
    sources::Source,
};

const SOURCE_DIR: &str = "crates/broker/src";

/// Lowest first. A folder imports only from those before it, so no import cycle spans two folders.
/// A top-level file counts as the folder of the same name.
const FOLDERS: &[&str] = &[
    "common",
    "config",
    "metrics",
    "remote_store",
    "partition",
    "lifecycle",
    "replication",
    "metadata",
    "node_context",
    "range_repair",
    "tiering",
    "coordinator",
    "transactions",
    "share",
    "backup",
    "mirror",
    "security",
    "api",
    "startup",
];

/// The folders that may name `Broker`.
const BROKER_USERS: &[&str] = &["api", "startup"];

/// The module path of a file of the broker crate; `None` for `lib.rs` and for all other files.
pub fn module_path(file: &Source) -> Option<Vec<&str>> {
    let path = file.path.strip_prefix(SOURCE_DIR).ok()?.to_str()?.strip_suffix(".rs")?;
    (path != "lib").then(|| path.split('/').filter(|segment| *segment != "mod").collect())
}

/// One sentence for each violation. Unit tests are checked too.
pub fn check(files: &[Source]) -> Vec<String> {
    let rank = |folder: &str| FOLDERS.iter().position(|known| *known == folder);
    let mut problems = Vec::new();
    for file in files {
        let Some(module) = module_path(file) else { continue };
        let mut report = |problem| problems.push(format!("{}: {problem}", file.path.display()));
        let folder = module[0];
        let Some(own_rank) = rank(folder) else {
            report(format!("{folder} is not in the order of folders"));
            continue;
        };
        let tokens = tokenize(&file.text);
        // Its unit tests need some shard, and use the group coordinator's.
        if module.starts_with(&["coordinator", "runtime"]) && !module.contains(&"tests") {
            let about_groups = tokens.iter().find(|token| token.to_lowercase().contains("group"));
            if let Some(name) = about_groups {
                report(format!("the coordinator runtime names {name}"));
            }
        }
        let paths = imported_paths(module, &tokens);
        let roots = paths.iter().map(|path| path.first().copied().unwrap_or("crate"));
        for target in BTreeSet::from_iter(roots) {
            match rank(target) {
                Some(target_rank) if target_rank <= own_rank => {}
                Some(_) => report(format!("{folder} imports {target}, which is above it")),
                // A re-export would hide the folder that defines the item.
                None => report(format!("imports {target} through lib.rs: name its folder")),
            }
        }
        // After `::` it is an enum variant, or the end of a path that was checked above.
        let names_broker = tokens.windows(2).any(|pair| pair[0] != "::" && pair[1] == "Broker");
        if names_broker && !BROKER_USERS.contains(&folder) {
            report(format!("{folder} names Broker"));
        }
    }
    problems
}
