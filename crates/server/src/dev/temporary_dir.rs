//! The temporary directory of `tidelog dev`, which is removed even after SIGKILL.
//!
//! A separate process, the *cleaner*, creates the directory, so nothing can make it delete another
//! one. It waits for the end of a pipe that `tidelog dev` and all its nodes hold open.

use std::{
    env,
    fs::{self, DirBuilder},
    io::{self, BufRead as _, BufReader, Write as _},
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::{fs::DirBuilderExt as _, process::CommandExt as _},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context as _, ensure};
use tidelog_broker::random_uuid;
use tidelog_journal::env::os_file_system::StdFileSystem;

use super::node_layout;
use crate::runtime::acquire_dir_and_ports::{is_in_use, wait_until_unused};

/// A directory with its cleaner.
pub struct TemporaryDir {
    /// The directory.
    pub path: PathBuf,
    cleaner: Child,
    nodes: usize,
}

impl TemporaryDir {
    /// Starts the cleaner, and waits until it has created the directory.
    pub fn create(nodes: usize) -> anyhow::Result<TemporaryDir> {
        let mut cleaner = Command::new(env::current_exe()?)
            .args(["dev", "--cleaner", "--nodes", &nodes.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // It must outlive a signal to the process group of `tidelog dev`.
            .process_group(0)
            .spawn()
            .context("cannot start the process that removes the temporary directory")?;
        let (out, mut name) = (cleaner.stdout.take().expect("a piped output"), String::new());
        BufReader::new(out).read_line(&mut name)?;
        let name = name.trim_end();
        ensure!(!name.is_empty(), "no temporary directory; set TMPDIR, or pass --data-dir");
        Ok(TemporaryDir { path: env::temp_dir().join(name), cleaner, nodes })
    }

    /// Returns a descriptor that keeps the cleaner waiting while it is open.
    pub fn keep_alive(&self) -> io::Result<OwnedFd> {
        self.cleaner.stdin.as_ref().expect("a piped input").as_fd().try_clone_to_owned()
    }

    /// Removes the directory and ends the cleaner. If a node that was restarted by hand still runs,
    /// the directory stays, and this returns the node's index.
    pub fn remove(mut self) -> anyhow::Result<Option<usize>> {
        let removed = remove_unless_in_use(&self.path, self.nodes);
        self.cleaner.kill()?;
        self.cleaner.wait()?;
        removed
    }
}

/// Runs the cleaner: creates a directory, prints its name, and removes it when the input ends.
pub fn run_cleaner(nodes: usize) -> anyhow::Result<()> {
    let (parent, name) = (env::temp_dir(), format!("tidelog-dev-{}", random_uuid()));
    let dir = parent.join(&name);
    // Mode 0700 keeps other users from reading the records. An existing directory is an error.
    let created = fs::create_dir_all(parent).and(DirBuilder::new().mode(0o700).create(&dir));
    created.with_context(|| format!("cannot create {}", dir.display()))?;
    // If the write fails, `tidelog dev` has ended already, and so has the input.
    let _ = writeln!(io::stdout(), "{name}");
    io::copy(&mut io::stdin(), &mut io::sink())?;
    // A killed node may close the pipe before its lock.
    (0..nodes).try_for_each(|node| wait_until_unused(&dir.join(node_layout::name(node))))?;
    remove_unless_in_use(&dir, nodes).map(drop)
}

/// Removes the directory, or returns the index of a node that still uses it.
fn remove_unless_in_use(dir: &Path, nodes: usize) -> anyhow::Result<Option<usize>> {
    let running =
        (0..nodes).find(|it| is_in_use(&StdFileSystem, &dir.join(node_layout::name(*it))));
    if running.is_none() && dir.exists() {
        fs::remove_dir_all(dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    }
    Ok(running)
}
