//! Checks that the links between pages name existing files and headings.

use std::{fs, path::Path};

use super::sources::Source;

/// Returns a problem for each relative link in a Markdown file that doesn't resolve.
pub fn check(root: &Path, files: &[Source]) -> Vec<String> {
    let mut problems = Vec::new();
    for page in files.iter().filter(|file| file.path.extension().is_some_and(|it| it == "md")) {
        let starts = prose(&page.text).flat_map(|line| line.split("](").skip(1));
        let links = starts.filter_map(|rest| rest.split(')').next());
        let broken = links.filter(|link| !link.contains("://") && !resolves(root, page, link));
        problems.extend(broken.map(|link| format!("{}: {link}", page.path.display())));
    }
    problems
}

fn resolves(root: &Path, page: &Source, link: &str) -> bool {
    let beside = |file| root.join(&page.path).with_file_name(file);
    match link.split_once('#') {
        None => beside(link).exists(),
        Some(("", anchor)) => has_heading(&page.text, anchor),
        Some((file, anchor)) => {
            fs::read_to_string(beside(file)).is_ok_and(|text| has_heading(&text, anchor))
        }
    }
}

/// A heading's anchor is its text in lower case, with hyphens for spaces and no other punctuation.
fn has_heading(text: &str, anchor: &str) -> bool {
    prose(text).filter(|line| line.starts_with('#')).any(|heading| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).eq(anchor.chars())
    })
}

/// Returns the lines outside code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2).flat_map(str::lines)
}
