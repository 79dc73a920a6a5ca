//! One simulated directory, with separate entries in the kernel's cache and on disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
};

use super::rng::Rng;

/// The index of a file or directory in the simulated file system.
pub(super) type NodeId = usize;

/// A change to a directory entry: its name, and its new target or `None` for a removal.
pub(super) type Change = (OsString, Option<NodeId>);

/// The cached and on-disk entries of one directory.
#[derive(Debug, Clone, Default)]
pub(super) struct Directory {
    cache: BTreeMap<OsString, NodeId>,
    disk: BTreeMap<OsString, NodeId>,
    /// The changes since the last sync, in order. Each element is applied atomically.
    pending: Vec<Vec<Change>>,
}

impl Directory {
    pub(super) fn get(&self, name: &OsString) -> Option<NodeId> {
        self.cache.get(name).copied()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&OsString, NodeId)> {
        self.cache.iter().map(|(name, node)| (name, *node))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.cache.is_empty()
    }

    pub(super) fn change(&mut self, changes: Vec<Change>) {
        apply(&mut self.cache, &changes);
        self.pending.push(changes);
    }

    pub(super) fn sync(&mut self) {
        self.disk = self.cache.clone();
        self.pending.clear();
    }

    /// Simulates a power failure: none, all, a prefix or a random subset of the unsynced changes
    /// survive. A renamed file keeps either its old or its new name.
    pub(super) fn lose_power(&mut self, rng: &mut Rng) {
        let pending = std::mem::take(&mut self.pending);
        if pending.is_empty() {
            return;
        }
        match rng.below(4) {
            0 => {}
            1 => self.disk = self.cache.clone(),
            2 => {
                let kept = rng.below(pending.len() as u64 + 1) as usize;
                pending[..kept].iter().for_each(|changes| apply(&mut self.disk, changes));
            }
            _ => self.persist_random_entries(&pending, rng),
        }
        self.cache = self.disk.clone();
    }

    fn persist_random_entries(&mut self, pending: &[Vec<Change>], rng: &mut Rng) {
        let before: Vec<NodeId> = self.disk.values().copied().collect();
        let touched: BTreeSet<&OsString> =
            pending.iter().flatten().map(|change| &change.0).collect();
        for name in touched {
            if rng.below(2) == 0 {
                apply(&mut self.disk, &[(name.clone(), self.cache.get(name).copied())]);
            }
        }
        for (name, node) in &self.cache {
            let has_new_name = self.disk.get(name) == Some(node);
            if has_new_name || before.contains(node) && !self.disk.values().any(|n| n == node) {
                self.disk.retain(|_, on_disk| on_disk != node);
                self.disk.insert(name.clone(), *node);
            }
        }
    }
}

fn apply(names: &mut BTreeMap<OsString, NodeId>, changes: &[Change]) {
    for (name, node) in changes {
        match node {
            Some(node) => names.insert(name.clone(), *node),
            None => names.remove(name),
        };
    }
}
