//! Counts the words of the users' manual, as `wc -w` does.

use std::path::Path;

use super::sources::Source;

pub const WORDS_MAX: usize = 50_000;

const FOLDERS: [&str; 2] = ["docs", "docs/operations"];
/// The references whose tables are generated from the code.
const GENERATED: [&str; 3] = ["docs/apis.md", "docs/configuration.md", "docs/metrics.md"];

pub fn words(files: &[Source]) -> usize {
    let pages = files.iter().filter(|file| is_users_page(&file.path));
    pages.map(|page| page.text.split_whitespace().count()).sum()
}

fn is_users_page(path: &Path) -> bool {
    let is_page = path.extension().is_some_and(|it| it == "md")
        && FOLDERS.iter().any(|folder| path.parent() == Some(Path::new(folder)));
    let is_generated = GENERATED.iter().any(|page| path == Path::new(page));
    path == Path::new("README.md") || (is_page && !is_generated)
}
