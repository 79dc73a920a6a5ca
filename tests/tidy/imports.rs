//! Finds what a Rust file imports from its own crate.

use std::collections::BTreeSet;

/// Every path that starts with `crate`, `super` or `self`, in `use` declarations and elsewhere, as
/// its segments below the crate root.
pub fn imported_paths<'a>(
    mut module: Vec<&'a str>,
    mut tokens: &[&'a str],
) -> BTreeSet<Vec<&'a str>> {
    let mut paths = BTreeSet::new();
    // For each open brace, whether it began an inline module.
    let mut braces = Vec::new();
    loop {
        tokens = match tokens {
            [] => return paths,
            ["crate" | "super" | "self", "::" | "as", ..] => {
                resolve(module.clone(), tokens, &mut paths)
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
    paths: &mut BTreeSet<Vec<&'a str>>,
) -> &'t [&'a str] {
    let (first, mut rest) = tokens.split_first().expect("a path does not end the file");
    match *first {
        "{" => loop {
            rest = match rest {
                ["}", after @ ..] => return after,
                [",", after @ ..] | ["as", _, after @ ..] => after,
                _ => resolve(path.clone(), rest, paths),
            };
        },
        "crate" => path.clear(),
        "super" => drop(path.pop()),
        "self" => {}
        segment => path.push(segment),
    }
    if let ["::", after @ ..] = rest {
        return resolve(path, after, paths);
    }
    paths.insert(path);
    rest
}

/// Words, `::` and single punctuation marks. Comments, strings and characters are left out.
pub fn tokenize(mut text: &str) -> Vec<&str> {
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
