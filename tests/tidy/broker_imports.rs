//! The order of the folders of `crates/broker/src`, and the check that imports follow it.

use std::collections::BTreeSet;

use crate::sources::Source;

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
        for target in imported_roots(module, &tokens) {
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

/// The first segment below the crate root of every path that starts with `crate`, `super` or
/// `self`, in `use` declarations and elsewhere. An import of the root itself yields `crate`.
fn imported_roots<'a>(mut module: Vec<&'a str>, mut tokens: &[&'a str]) -> BTreeSet<&'a str> {
    let mut roots = BTreeSet::new();
    // For each open brace, whether it began an inline module.
    let mut braces = Vec::new();
    loop {
        tokens = match tokens {
            [] => return roots,
            ["crate" | "super" | "self", "::" | "as", ..] => {
                resolve(module.clone(), tokens, &mut roots)
            }
            ["mod", name, "{", rest @ ..] => {
                module.push(name);
                braces.push(true);
                rest
            }
            ["{", rest @ ..] => {
                braces.push(false);
                rest
            }
            ["}", rest @ ..] => {
                if braces.pop().expect("braces are balanced") {
                    module.pop();
                }
                rest
            }
            [_, rest @ ..] => rest,
        };
    }
}

/// Resolves the path or `use` tree that `tokens` start with. Returns the tokens after it.
fn resolve<'a, 't>(
    mut path: Vec<&'a str>,
    tokens: &'t [&'a str],
    roots: &mut BTreeSet<&'a str>,
) -> &'t [&'a str] {
    let (first, mut rest) = tokens.split_first().expect("a path does not end the file");
    match *first {
        "{" => loop {
            rest = match rest {
                ["}", after @ ..] => return after,
                [",", after @ ..] | ["as", _, after @ ..] => after,
                _ => resolve(path.clone(), rest, roots),
            };
        },
        "crate" => path.clear(),
        "super" => drop(path.pop()),
        "self" => {}
        segment => path.push(segment),
    }
    if let ["::", after @ ..] = rest {
        return resolve(path, after, roots);
    }
    roots.insert(path.first().copied().unwrap_or("crate"));
    rest
}

/// Words, `::` and single punctuation marks. Comments, strings and characters are left out.
fn tokenize(mut text: &str) -> Vec<&str> {
    let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        let ignored = ignored_len(text);
        let len = ignored.unwrap_or_else(|| match first {
            ':' if text.starts_with("::") => 2,
            _ if is_word(first) => text.find(|letter| !is_word(letter)).unwrap_or(text.len()),
            _ => first.len_utf8(),
        });
        if ignored.is_none() && !first.is_whitespace() {
            tokens.push(&text[..len]);
        }
        text = &text[len..];
    }
    tokens
}

/// The length of the comment, string or character literal that `text` starts with.
fn ignored_len(text: &str) -> Option<usize> {
    let through = |from: usize, end: &str| Some(from + text[from..].find(end)? + end.len());
    match text.as_bytes() {
        [b'/', b'/', ..] => through(2, "\n"),
        [b'/', b'*', ..] => through(2, "*/"),
        [b'r', b'"', ..] => through(2, "\""),
        [b'r', b'#', b'"', ..] => through(3, "\"#"),
        [b'\'', b'\\', ..] => through(3, "'"),
        [b'\'', _, b'\'', ..] => Some(3),
        [b'"', rest @ ..] => {
            let mut index = 0;
            while rest[index] != b'"' {
                index += if rest[index] == b'\\' { 2 } else { 1 };
            }
            Some(index + 2)
        }
        _ => None,
    }
}
