//! Copies the folder of one remote log from a fork's sources to its new prefix, and verifies it.
//!
//! Only the copied objects are durable. After a crash, the next controller lists the new folder,
//! and copies what is missing or too short. An object that the sources lack too is only reported,
//! because waiting won't bring it back.

use std::collections::{BTreeMap, VecDeque};

use tidelog_types::TopicIdPartition;

use super::{MaintenanceError, PrefixState, take_group};
use crate::{Extent, keys, sweep::LogObject};

/// How many objects of one folder are copied at once.
const COPIES_IN_FLIGHT: usize = 4;

/// The objects in a log's folder, with their sizes.
pub type ObjectSizes = BTreeMap<LogObject, u64>;

/// What the shell has to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FolderCopyState {
    /// Lists the folder under the new prefix.
    ListingTarget,
    /// Lists the folder under this source.
    ListingSource(String),
    /// Copies objects to the new prefix.
    Copying {
        /// The prefix that has them.
        source: String,
        /// The objects.
        objects: Vec<LogObject>,
    },
    /// Notes the committed remote log, and then lists the folder under the new prefix again.
    ListingCopies,
    /// Reads the pages and chunks that this remote log lists.
    ReadingExtents,
    /// The copy has ended. The shell records these extents as damaged, because no prefix has them.
    Ended(Vec<Extent>),
    /// The copy must be repeated.
    Failed(MaintenanceError),
}

/// The result of the shell's action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FolderCopyEvent {
    /// The folder has these objects.
    Listed(ObjectSizes),
    /// These objects were copied. A sweep has deleted the others meanwhile.
    Copied(Vec<LogObject>),
    /// The remote log has these extents.
    ExtentsRead(Vec<Extent>),
}

/// The copy of one folder.
#[derive(Debug)]
pub struct FolderCopy {
    state: FolderCopyState,
    id: TopicIdPartition,
    prefix: String,
    unlisted_sources: VecDeque<String>,
    /// The objects under the source that was listed last, and those that remain to be copied.
    in_source: ObjectSizes,
    uncopied: VecDeque<LogObject>,
    /// What the folder under the new prefix has, as far as the store has confirmed it.
    in_target: ObjectSizes,
}

impl FolderCopy {
    /// Begins to copy a partition's folder.
    #[must_use]
    pub fn new(committed: &PrefixState, id: TopicIdPartition) -> FolderCopy {
        FolderCopy {
            state: FolderCopyState::ListingTarget,
            id,
            prefix: committed.prefix.clone(),
            unlisted_sources: committed.sources.clone().into(),
            in_source: ObjectSizes::new(),
            uncopied: VecDeque::new(),
            in_target: ObjectSizes::new(),
        }
    }

    /// Returns what the shell has to do next.
    #[must_use]
    pub fn state(&self) -> &FolderCopyState {
        &self.state
    }

    /// Takes the result of the present state's action.
    pub fn on_event(&mut self, event: FolderCopyEvent) {
        use {FolderCopyEvent::*, FolderCopyState::*};
        self.state = match (&self.state, event) {
            (ListingTarget, Listed(objects)) => {
                self.in_target = objects;
                self.list_next_source()
            }
            (ListingSource(source), Listed(objects)) => {
                let source = source.clone();
                self.on_source_listed(source, objects)
            }
            (Copying { source, .. }, Copied(objects)) => {
                let source = source.clone();
                for object in objects {
                    self.in_target.insert(object, self.in_source[&object]);
                }
                self.copy_next_objects(source)
            }
            (ListingCopies, Listed(objects)) => self.verify(objects),
            (ReadingExtents, ExtentsRead(mut extents)) => {
                extents.retain(|extent| !self.in_target.contains_key(&(extent.kind, extent.id)));
                Ended(extents)
            }
            (state, event) => panic!("the copy of a folder in {state:?} got {event:?}"),
        };
        self.check_invariants();
    }

    fn check_invariants(&self) {
        if self.state == FolderCopyState::ListingCopies {
            assert!(self.uncopied.is_empty(), "a fork would skip {:?}", self.uncopied);
        }
    }

    fn list_next_source(&mut self) -> FolderCopyState {
        match self.unlisted_sources.pop_front() {
            Some(source) => FolderCopyState::ListingSource(source),
            None => FolderCopyState::ListingCopies,
        }
    }

    fn on_source_listed(&mut self, source: String, objects: ObjectSizes) -> FolderCopyState {
        for (object, bytes) in &objects {
            if self.in_target.get(object).is_none_or(|copied_bytes| copied_bytes < bytes) {
                self.uncopied.push_back(*object);
            }
        }
        self.in_source = objects;
        self.copy_next_objects(source)
    }

    fn copy_next_objects(&mut self, source: String) -> FolderCopyState {
        if self.uncopied.is_empty() {
            return self.list_next_source();
        }
        let objects = take_group(&mut self.uncopied, COPIES_IN_FLIGHT);
        FolderCopyState::Copying { source, objects }
    }

    fn verify(&mut self, found: ObjectSizes) -> FolderCopyState {
        for (&(kind, object_id), bytes) in &self.in_target {
            if found.get(&(kind, object_id)) != Some(bytes) {
                let key = keys::object(&self.prefix, self.id, kind, object_id);
                return FolderCopyState::Failed(MaintenanceError::IncompleteCopy(key));
            }
        }
        self.in_target = found; // a leader may have uploaded more
        FolderCopyState::ReadingExtents
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "a fork would skip")]
    fn no_copy_is_verified_while_objects_remain() {
        let mut copy = FolderCopy::new(&PrefixState::default(), TopicIdPartition::default());
        copy.uncopied.push_back((crate::ObjectKind::Chunk, Default::default()));
        copy.state = FolderCopyState::ListingCopies;
        copy.check_invariants();
    }
}
