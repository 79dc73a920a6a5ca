//! The state of the in-memory file system: all files and directories, behind one lock.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    io,
    ops::Range,
    path::{Component, Path, PathBuf},
};

use super::{
    directory::{Directory, NodeId},
    inode::Inode,
    rng::Rng,
};

#[derive(Debug, Clone)]
pub(super) enum FileOrDir {
    File(Inode),
    Dir(Directory),
}

/// The files of a simulated machine, and its scheduled failures.
#[derive(Debug, Clone)]
pub(super) struct Machine {
    nodes: Vec<FileOrDir>,
    /// The number of the current simulated process. Handles from an earlier process are invalid.
    pub(super) process: u64,
    pub(super) locks: BTreeSet<NodeId>,
    /// The nodes of open files, one for each handle.
    pub(super) open_files: Vec<NodeId>,
    pub(super) open_files_max: usize,
    pub(super) capacity_bytes: u64,
    /// The number of mutating calls so far.
    pub(super) calls: u64,
    pub(super) crash_at: Option<u64>,
    pub(super) is_off: bool,
    /// The count of random numbers issued. It survives crashes, so no number repeats.
    pub(super) randoms: u64,
    /// File syncs so far.
    pub(super) syncs: u64,
    pub(super) failing_sync: Option<(u64, u64)>,
    pub(super) can_sync_all: bool,
    /// The nodes on the second volume. A sync of one volume does nothing for the other.
    pub(super) second_volume: BTreeSet<NodeId>,
    /// Direct overwrites of on-disk bytes, which the next sync of any file on their volume makes
    /// durable.
    direct_overwrites: Vec<(NodeId, Range<u64>)>,
}

pub(super) const ROOT: NodeId = 0;

impl Machine {
    pub(super) fn new() -> Machine {
        Machine {
            nodes: vec![FileOrDir::Dir(Directory::default())],
            process: 0,
            locks: BTreeSet::new(),
            open_files: Vec::new(),
            open_files_max: usize::MAX,
            capacity_bytes: u64::MAX,
            calls: 0,
            crash_at: None,
            is_off: false,
            randoms: 0,
            syncs: 0,
            failing_sync: None,
            can_sync_all: true,
            second_volume: BTreeSet::new(),
            direct_overwrites: Vec::new(),
        }
    }

    /// Counts a mutating call. Fails from the scheduled crash on.
    pub(super) fn tick(&mut self) -> io::Result<()> {
        self.alive()?;
        self.calls += 1;
        self.is_off = self.crash_at == Some(self.calls);
        self.alive()
    }

    pub(super) fn alive(&self) -> io::Result<()> {
        if self.is_off {
            Err(io::Error::other("the simulated machine is powered off"))
        } else {
            Ok(())
        }
    }

    /// The node that a path names.
    pub(super) fn find(&self, path: &Path) -> io::Result<NodeId> {
        let mut node = ROOT;
        for name in names_of(path)? {
            node = self.dir(node)?.get(&name).ok_or(io::ErrorKind::NotFound)?;
        }
        Ok(node)
    }

    /// Resolves a path to its parent directory and its last component.
    pub(super) fn parent_and_name(&self, path: &Path) -> io::Result<(NodeId, OsString)> {
        let mut names = names_of(path)?;
        let name = names.pop().ok_or(io::ErrorKind::InvalidInput)?;
        let parent: PathBuf = names.iter().collect();
        let parent = self.find(&parent)?;
        self.dir(parent)?;
        Ok((parent, name))
    }

    pub(super) fn dir(&self, node: NodeId) -> io::Result<&Directory> {
        match &self.nodes[node] {
            FileOrDir::Dir(names) => Ok(names),
            FileOrDir::File(_) => Err(io::ErrorKind::NotADirectory.into()),
        }
    }

    pub(super) fn dir_mut(&mut self, node: NodeId) -> io::Result<&mut Directory> {
        match &mut self.nodes[node] {
            FileOrDir::Dir(names) => Ok(names),
            FileOrDir::File(_) => Err(io::ErrorKind::NotADirectory.into()),
        }
    }

    pub(super) fn file(&self, node: NodeId) -> io::Result<&Inode> {
        match &self.nodes[node] {
            FileOrDir::File(inode) => Ok(inode),
            FileOrDir::Dir(_) => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    pub(super) fn file_mut(&mut self, node: NodeId) -> io::Result<&mut Inode> {
        match &mut self.nodes[node] {
            FileOrDir::File(inode) => Ok(inode),
            FileOrDir::Dir(_) => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    pub(super) fn create(
        &mut self,
        parent: NodeId,
        name: OsString,
        node: FileOrDir,
    ) -> io::Result<NodeId> {
        let id = self.nodes.len();
        self.nodes.push(node);
        if self.second_volume.contains(&parent) {
            self.second_volume.insert(id);
        }
        self.dir_mut(parent)?.change(vec![(name, Some(id))]);
        Ok(id)
    }

    pub(super) fn create_dir_all(&mut self, path: &Path) -> io::Result<()> {
        let mut node = ROOT;
        for name in names_of(path)? {
            node = match self.dir(node)?.get(&name) {
                Some(there) => there,
                None => {
                    self.tick()?;
                    self.create(node, name, FileOrDir::Dir(Directory::default()))?
                }
            };
        }
        self.dir(node).map(|_| ())
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let (from_dir, from_name) = self.parent_and_name(from)?;
        let (to_dir, to_name) = self.parent_and_name(to)?;
        let node = self.dir(from_dir)?.get(&from_name).ok_or(io::ErrorKind::NotFound)?;
        if from_dir == to_dir {
            if from_name != to_name {
                let step = vec![(from_name, None), (to_name, Some(node))];
                self.dir_mut(from_dir)?.change(step);
            }
        } else {
            self.dir_mut(to_dir)?.change(vec![(to_name, Some(node))]);
            self.dir_mut(from_dir)?.change(vec![(from_name, None)]);
        }
        Ok(())
    }

    pub(super) fn link(&mut self, file: &Path, name: &Path) -> io::Result<()> {
        let node = self.find(file)?;
        self.file(node)?;
        let (parent, name) = self.parent_and_name(name)?;
        if self.dir(parent)?.get(&name).is_some() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.dir_mut(parent)?.change(vec![(name, Some(node))]);
        Ok(())
    }

    /// Returns the number of hard links to a file.
    pub(super) fn links(&self, file: NodeId) -> usize {
        let names = |node: &FileOrDir| match node {
            FileOrDir::Dir(names) => names.all().filter(|(_, node)| *node == file).count(),
            FileOrDir::File(_) => 0,
        };
        self.nodes.iter().map(names).sum()
    }

    /// Removes a directory entry. An open file stays readable through its handle.
    pub(super) fn remove(&mut self, path: &Path, want_dir: bool) -> io::Result<()> {
        let (parent, name) = self.parent_and_name(path)?;
        let node = self.dir(parent)?.get(&name).ok_or(io::ErrorKind::NotFound)?;
        match &self.nodes[node] {
            FileOrDir::Dir(_) if !want_dir => return Err(io::ErrorKind::IsADirectory.into()),
            FileOrDir::File(_) if want_dir => return Err(io::ErrorKind::NotADirectory.into()),
            FileOrDir::Dir(names) if !names.is_empty() => {
                return Err(io::ErrorKind::DirectoryNotEmpty.into());
            }
            FileOrDir::Dir(_) | FileOrDir::File(_) => {}
        }
        self.dir_mut(parent)?.change(vec![(name, None)]);
        Ok(())
    }

    /// Returns the remaining capacity. Each file uses its full length, even if sparse.
    pub(super) fn free_bytes(&self) -> u64 {
        if self.capacity_bytes == u64::MAX {
            return u64::MAX;
        }
        let mut files = BTreeSet::new();
        self.walk(|node| {
            files.insert(node);
        });
        let used: u64 = files.iter().map(|node| self.file(*node).map_or(0, Inode::len)).sum();
        self.capacity_bytes.saturating_sub(used)
    }

    /// Counts a sync. Returns the failure's seed if this sync is scheduled to fail.
    pub(super) fn next_sync_fails(&mut self) -> Option<u64> {
        self.syncs += 1;
        let (sync, seed) = self.failing_sync?;
        (sync == self.syncs).then_some(seed)
    }

    /// Records a direct write, if it overwrites bytes that are already on disk.
    pub(super) fn record_direct_write(&mut self, node: NodeId, position: u64, bytes: u64) {
        if self.file(node).is_ok_and(|inode| position + bytes <= inode.on_disk().len()) {
            self.direct_overwrites.push((node, position..position + bytes));
        }
    }

    /// Makes the recorded direct overwrites durable, as any file sync does by flushing the disk's
    /// write cache.
    pub(super) fn flush_disk_cache(&mut self, synced: NodeId) {
        for (node, bytes) in std::mem::take(&mut self.direct_overwrites) {
            if !self.is_same_volume(node, synced) {
                self.direct_overwrites.push((node, bytes));
            } else if let FileOrDir::File(inode) = &mut self.nodes[node] {
                inode.sync_part(bytes);
            }
        }
    }

    pub(super) fn is_same_volume(&self, node: NodeId, other: NodeId) -> bool {
        self.second_volume.contains(&node) == self.second_volume.contains(&other)
    }

    pub(super) fn sync_all(&mut self, synced: NodeId, failing: Option<u64>) -> io::Result<()> {
        let mut rng = failing.map(Rng::new);
        let mut done = Ok(());
        let is_second = |node: &NodeId| self.second_volume.contains(node);
        let nodes = self.nodes.iter_mut().enumerate();
        for (_, node) in nodes.filter(|(id, _)| is_second(id) == is_second(&synced)) {
            match (node, &mut rng) {
                (FileOrDir::File(inode), None) => inode.sync(),
                (FileOrDir::File(inode), Some(rng)) => done = inode.fail_sync(rng),
                (FileOrDir::Dir(names), _) => names.sync(),
            }
        }
        done
    }

    /// Ends the simulated process: releases its locks and handles, and keeps all written data.
    pub(super) fn end_process(&mut self) {
        self.direct_overwrites.clear();
        self.process += 1;
        self.locks.clear();
        self.open_files.clear();
        self.is_off = false;
        self.crash_at = None;
        self.failing_sync = None;
    }

    pub(super) fn lose_power(&mut self, seed: u64) {
        self.end_process();
        let mut rng = Rng::new(seed);
        for node in &mut self.nodes {
            match node {
                FileOrDir::File(inode) => inode.lose_power(&mut rng),
                FileOrDir::Dir(names) => names.lose_power(&mut rng),
            }
        }
        self.forget_unreachable();
    }

    /// Evicts random clean pages, as a kernel under memory pressure does.
    pub(super) fn evict(&mut self, seed: u64) {
        let mut rng = Rng::new(seed);
        for node in &mut self.nodes {
            if let FileOrDir::File(inode) = node {
                inode.evict(|| rng.below(2) == 0);
            }
        }
    }

    /// Every file's path, sorted.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        let mut found = Vec::new();
        let mut below = vec![(PathBuf::new(), ROOT)];
        while let Some((path, node)) = below.pop() {
            match &self.nodes[node] {
                FileOrDir::Dir(names) => {
                    below.extend(names.all().map(|(n, id)| (path.join(n), id)))
                }
                FileOrDir::File(_) => found.push(path),
            }
        }
        found.sort();
        found
    }

    fn forget_unreachable(&mut self) {
        let mut reachable = BTreeSet::new();
        self.walk(|node| {
            reachable.insert(node);
        });
        for (id, node) in self.nodes.iter_mut().enumerate() {
            if !reachable.contains(&id) {
                *node = FileOrDir::File(Inode::default());
            }
        }
    }

    fn walk(&self, mut visit: impl FnMut(NodeId)) {
        let mut below = vec![ROOT];
        while let Some(node) = below.pop() {
            visit(node);
            if let FileOrDir::Dir(names) = &self.nodes[node] {
                below.extend(names.all().map(|(_, id)| id));
            }
        }
    }
}

fn names_of(path: &Path) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => names.push(name.to_owned()),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(io::ErrorKind::InvalidInput.into());
            }
        }
    }
    Ok(names)
}
