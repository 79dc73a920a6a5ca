//! Sets `VERSION_AND_COMMIT`, the text of `tidelog --version`.
//!
//! It reads Git's files itself, because neither the image's build nor `cargo install --git` has a
//! `git` program. Cargo reruns it only when the checkout moves to another commit.

use std::{
    fs,
    path::{Path, PathBuf},
};

const WORKSPACE: &str = "../..";
const COMMIT_DIGITS: usize = 7;

fn main() {
    watch(Path::new("build.rs"));
    let suffix = head_commit().map(|commit| format!(" ({commit})")).unwrap_or_default();
    println!("cargo::rustc-env=VERSION_AND_COMMIT={}{suffix}", env!("CARGO_PKG_VERSION"));
}

/// Returns the abbreviated commit, or `None` outside a checkout.
fn head_commit() -> Option<String> {
    let git_dir = git_dir();
    let head = read_watched(&git_dir.join("HEAD"))?;
    let commit = match head.strip_prefix("ref: ") {
        Some(branch) => resolve(&git_dir, branch)?,
        None => head,
    };
    let digits = commit.get(..COMMIT_DIGITS)?;
    digits.chars().all(|digit| digit.is_ascii_hexdigit()).then(|| digits.to_owned())
}

/// In a linked worktree or a submodule, `.git` is a file that names the directory.
fn git_dir() -> PathBuf {
    let workspace = Path::new(WORKSPACE);
    let link = read(&workspace.join(".git")).unwrap_or_default();
    workspace.join(link.strip_prefix("gitdir: ").unwrap_or(".git"))
}

fn resolve(git_dir: &Path, branch: &str) -> Option<String> {
    // Linked worktrees share the branches of the main one.
    let shared = git_dir.join(read(&git_dir.join("commondir")).unwrap_or_default());
    read_watched(&shared.join(branch)).or_else(|| {
        // The next commit gives a packed branch a file again.
        watch(&shared.join("refs/heads"));
        let packed = read_watched(&shared.join("packed-refs"))?;
        let mut branches = packed.lines().filter_map(|line| line.split_once(' '));
        branches.find(|(_, name)| *name == branch).map(|(commit, _)| commit.to_owned())
    })
}

fn read_watched(file: &Path) -> Option<String> {
    watch(file);
    read(file)
}

fn read(file: &Path) -> Option<String> {
    Some(fs::read_to_string(file).ok()?.trim().to_owned())
}

/// Skips a missing path, for which Cargo would rebuild the binary every time.
fn watch(path: &Path) {
    if path.exists() {
        println!("cargo::rerun-if-changed={}", path.display());
    }
}
