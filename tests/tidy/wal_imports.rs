//! The layers of `crates/wal/src`, and the check that imports follow them.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    imports::{imported_paths, tokenize},
    sources::Source,
};

const SOURCE_DIR: &str = "crates/wal/src";

/// Lowest first. A layer imports only from those before it.
const LAYERS: &[&str] =
    &["sync", "common", "formats", "files", "decisions", "shared", "threads", "interface", "tools"];

/// What the test of interleavings can't control. Only `sync` may use it.
const UNSCHEDULED: &[&[&str]] = &[
    &["tidelog_base", "::", "lock"],
    &["Instant", "::", "now"],
    &[".", "elapsed", "("],
    &["thread", "::"],
];
/// Its lock is a static, which the schedules of concurrent tests would share.
const HAS_OWN_LOCK: &str = "interface/truncated_records/mod.rs";

/// A file of the crate.
pub struct Module<'a> {
    /// Its path below the crate's sources.
    file: &'a str,
    path: Vec<&'a str>,
    /// Its text without the unit tests.
    text: String,
}

impl Module<'_> {
    /// Returns `None` for `lib.rs`, for tests, and for the files of other crates.
    pub fn of(source: &Source) -> Option<Module<'_>> {
        let file = source.path.strip_prefix(SOURCE_DIR).ok()?.to_str()?;
        let path: Vec<_> = file.strip_suffix(".rs")?.split('/').filter(|it| *it != "mod").collect();
        let is_checked = path != ["lib"] && !path.contains(&"tests");
        is_checked.then(|| Module { file, path, text: source.product_lines().join("\n") + "\n" })
    }
}

/// One sentence for each violation. Tests may import anything.
pub fn check(sources: &[Source]) -> Vec<String> {
    let modules: Vec<Module<'_>> = sources.iter().filter_map(Module::of).collect();
    let mut problems = Vec::new();
    let mut imported_files = BTreeMap::new();
    for module in &modules {
        let tokens = tokenize(&module.text);
        let mut imports = imported_paths(module.path.clone(), &tokens);
        // The compiler accepts these only under `cfg(test)`: they plant bugs and races.
        imports.retain(|import| import.first() != Some(&"tests"));
        let found = imports.iter().filter_map(|import| check_import(&module.path, import));
        for problem in found.chain(check_names(module, &tokens, &imports)) {
            problems.push(format!("{}: {problem}", module.file));
        }
        let files = imports.iter().filter_map(|import| defining_file(&modules, import));
        imported_files.insert(module.file, files.collect());
    }
    problems.extend(find_circles(&imported_files));
    problems
}

fn check_import(module: &[&str], import: &[&str]) -> Option<String> {
    let rank = |layer: &str| LAYERS.iter().position(|known| *known == layer);
    let layer = module[0];
    let target = import.first().copied().unwrap_or("crate");
    let Some(target_rank) = rank(target) else {
        // A re-export would hide the layer that defines the item.
        return Some(format!("imports {target} through lib.rs: name its layer"));
    };
    if target_rank > rank(layer)? {
        return Some(format!("{layer} imports {target}, which is above it"));
    }
    match (module, import) {
        (["decisions", ..], ["sync", ..]) => Some("a decision uses a lock or the clock".to_owned()),
        (["threads", own, ..], ["threads", other, _, ..]) if own != other && is_module(other) => {
            Some(format!("the thread {own} imports the thread {other}"))
        }
        _ => None,
    }
}

fn is_module(segment: &str) -> bool {
    segment.starts_with(char::is_lowercase)
}

fn check_names(module: &Module<'_>, tokens: &[&str], imports: &BTreeSet<Vec<&str>>) -> Vec<String> {
    let layer = module.path[0];
    let mut problems = Vec::new();
    if !LAYERS.contains(&layer) {
        problems.push(format!("{layer} is not a layer"));
    }
    if layer == "decisions" && tokens.iter().any(|it| ["FileSystem", "FileCache"].contains(it)) {
        problems.push("a decision uses files".to_owned());
    }
    if layer == "sync" || module.file == HAS_OWN_LOCK {
        return problems;
    }
    let calls = UNSCHEDULED.iter().filter(|call| tokens.windows(call.len()).any(|it| it == **call));
    let is_foreign_atomic =
        |name: &&str| name.starts_with("Atomic") && !imports.contains(&vec!["sync", *name]);
    let atomics = tokens.iter().copied().filter(is_foreign_atomic).map(str::to_owned);
    for name in BTreeSet::from_iter(calls.map(|call| call.concat()).chain(atomics)) {
        problems.push(format!("{name} hides from the test of interleavings: use crate::sync"));
    }
    problems
}

/// Returns the file of the innermost module on the path.
fn defining_file<'a>(modules: &[Module<'a>], import: &[&str]) -> Option<&'a str> {
    let enclosing = modules.iter().filter(|module| import.starts_with(&module.path));
    enclosing.max_by_key(|module| module.path.len()).map(|module| module.file)
}

/// Reports each import into another folder from which imports lead back.
fn find_circles(imported_files: &BTreeMap<&str, BTreeSet<&str>>) -> Vec<String> {
    let folder = |file: &str| file.rsplit_once('/').map(|(folder, _)| folder.to_owned());
    let mut problems = Vec::new();
    for (&file, imports) in imported_files {
        for &import in imports.iter().filter(|import| folder(import) != folder(file)) {
            let mut reached = BTreeSet::new();
            let mut unvisited = vec![import];
            while let Some(next) = unvisited.pop() {
                if reached.insert(next) {
                    unvisited.extend(&imported_files[next]);
                }
            }
            if reached.contains(file) {
                problems.push(format!("{file}: is in a circle of imports with {import}"));
            }
        }
    }
    problems
}
