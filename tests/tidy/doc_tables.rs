//! Checks that each table in the docs has rows.

use super::sources::Source;

/// Returns a problem for each table that ends after its header.
pub fn check(files: &[Source]) -> Vec<String> {
    let mut problems = Vec::new();
    for Source { path, text } in files {
        if path.extension().is_none_or(|extension| extension != "md") {
            continue;
        }
        let mut lines = (1..).zip(text.lines().map(str::trim)).peekable();
        while let Some((number, line)) = lines.next() {
            let ends_header = line.starts_with('|') && line.chars().all(|it| "|-: ".contains(it));
            let has_rows = lines.peek().is_some_and(|(_, next)| next.starts_with('|'));
            if ends_header && !has_rows {
                problems.push(format!("{}:{number}: the table has no rows", path.display()));
            }
        }
    }
    problems
}
