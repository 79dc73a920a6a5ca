//! Reads a Raft log on disk without modifying it, for `tidelog raft status` and `raft log`.

use std::{collections::BTreeSet, path::Path};

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeType, ConfChangeV2, Entry, EntryType};
use tidelog_journal::{chain::ChainFile, env::FileSystem};

use crate::{
    error::RaftError,
    log::{PositionIndex, Replay, list_files, read_files},
    recent_entry_cache::EntryCache,
    snapshot_file,
};

/// The contents of one group's log, as recovery would find them.
#[derive(Debug)]
pub struct Inspection {
    /// The newest term that the node knows.
    pub term: u64,
    /// The candidate that the node voted for in that term, or 0.
    pub vote: u64,
    /// The highest index that the node knows to be committed.
    pub commit: u64,
    /// The last index that the newest snapshot includes, and its term.
    pub snapshot: Option<(u64, u64)>,
    /// The newest snapshot's data; `None` if it cannot be read, for example because a running node
    /// has just replaced it.
    pub snapshot_data: Option<Bytes>,
    /// Raft ids of the voters as of that snapshot.
    pub voters: Vec<u64>,
    /// Whether the voters were changing at that snapshot.
    is_joint: bool,
    /// The first index on disk.
    pub first_index: u64,
    /// The last index on disk, `first_index - 1` where there is none.
    pub last_index: u64,
    /// The term of the last entry. Of two logs, the one with the higher last term is newer,
    /// regardless of length.
    pub last_term: u64,
    /// The files, oldest first.
    pub files: Vec<LogFile>,
    /// The entries from `first_index` to `last_index`.
    entries: EntryCache,
}

/// One file of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFile {
    /// The file's name in the log directory.
    pub name: String,
    /// The file's number, which increases with each new file.
    pub number: u64,
    /// The sequence of the file's first record.
    pub first_sequence: u64,
    /// The file's length, in bytes.
    pub bytes: u64,
}

impl Inspection {
    /// Reads the log in a group's directory (`<data dir>/raft/group-0`). If a process is writing to
    /// it, the result is what a crash at this instant would leave.
    ///
    /// # Errors
    /// [`RaftError::Damaged`] if startup would reject the log, or an I/O error.
    pub fn read(
        fs: &dyn FileSystem,
        group_dir: &Path,
        group: u32,
    ) -> Result<Inspection, RaftError> {
        let chain = list_files(fs, &group_dir.join("log"))?;
        let everything = EntryCache::new(0, u64::MAX, usize::MAX);
        let largest = chain.iter().map(|file| file.bytes).max().unwrap_or(0);
        let mut replay = Replay::new(everything, PositionIndex::new(largest));
        // Ignore a torn tail: a record that is being written looks torn, and inspection truncates
        // nothing.
        read_files(&chain, group, &mut replay, |_, _, _| {})?;
        let Replay { hard_state, snapshot, terms, cache, .. } = replay;
        let snapshots_dir = group_dir.join("snapshots");
        let data = |meta| snapshot_file::read_data(fs, &snapshots_dir, group, meta).ok();
        let members = snapshot.as_ref().map(|snapshot| &snapshot.conf_state);
        let files = chain.iter().map(|file| LogFile::of(file)).collect();
        Ok(Inspection {
            term: hard_state.term,
            vote: hard_state.vote,
            commit: hard_state.commit,
            voters: members.map(|members| members.voters.clone()).unwrap_or_default(),
            is_joint: members.is_some_and(|members| !members.voters_outgoing.is_empty()),
            snapshot_data: snapshot.as_ref().and_then(data),
            snapshot: snapshot.map(|snapshot| (snapshot.index, snapshot.term)),
            first_index: terms.first(),
            last_index: terms.last(),
            last_term: terms.term(terms.last()).unwrap_or_default(),
            files,
            entries: cache,
        })
    }

    /// Raft ids of the voters at the end of the log. `None` while a change of the members is in
    /// flight, and before the first snapshot.
    #[must_use]
    pub fn stable_voters(&self) -> Option<BTreeSet<u64>> {
        let (snapshot_index, _) = self.snapshot?;
        let mut voters: BTreeSet<u64> = self.voters.iter().copied().collect();
        let mut is_changing = self.is_joint;
        let entries = self.entries(snapshot_index + 1, u64::MAX).into_iter();
        for entry in entries.filter(|it| it.get_entry_type() == EntryType::EntryConfChangeV2) {
            let change = ConfChangeV2::parse_from_carllerche_bytes(&entry.data).ok()?;
            // Every change begins a joint configuration, and an empty one ends it.
            is_changing = !change.changes.is_empty() || entry.index > self.commit;
            for single in change.changes.iter() {
                match single.get_change_type() {
                    ConfChangeType::AddNode => voters.insert(single.node_id),
                    ConfChangeType::AddLearnerNode | ConfChangeType::RemoveNode => {
                        voters.remove(&single.node_id)
                    }
                };
            }
        }
        (!is_changing).then_some(voters)
    }

    /// Returns up to `entries_max` entries from index `from` on, or from the first index if that is
    /// higher.
    #[must_use]
    pub fn entries(&self, from: u64, entries_max: u64) -> Vec<Entry> {
        let low = from.max(self.first_index);
        let high = low.saturating_add(entries_max).min(self.last_index + 1);
        if low >= high {
            return Vec::new();
        }
        self.entries
            .slice(low, high, None)
            .expect("all entries of an inspected Raft log must be in memory")
    }
}

impl LogFile {
    fn of(file: &ChainFile) -> LogFile {
        let name = file.path.file_name().map(|name| name.to_string_lossy().into_owned());
        LogFile {
            name: name.unwrap_or_default(),
            number: file.header.number,
            first_sequence: file.header.first_sequence,
            bytes: file.bytes,
        }
    }
}
