//! The `identity` file of a data directory, like Kafka's `meta.properties`: written once the
//! cluster is known, before any data.
//!
//! A first start makes the identity, the WAL and the metadata log durable in this order. So the
//! next start creates what is missing at the end, and refuses a directory with a gap.
//!
//! A cluster member rewrites it at each start, before any peer learns of that start. A peer that
//! remembers a later start therefore knows that the directory was restored from a copy.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::env::{Caching, File, FileSystem, OpenMode, read_exact_at, write_all_at};
use tidelog_peers::{PROTOCOL_VERSION, incarnation, start_number};
use tidelog_types::{BrokerId, Uuid};

/// The heading of version 1, which is only read. It implies a node that began standalone.
const HEADING_ALONE: &str = "tidelog identity 1";
/// The heading that is written. A reader skips the lines that it doesn't know.
const HEADING: &str = "tidelog identity 2";
const FILE: &str = "identity";
/// The temporary file that is renamed to `identity`. Between starts it reserves a disk block.
pub const NEXT_FILE: &str = "identity.new";
const NEXT_TEXT: &str = "keeps room for the next start on a full disk\n";
/// The previous identity, kept when a start without `raft/` replaces it.
const OLD_FILE: &str = "identity.old";
/// The file that identifies an Apache Kafka data directory.
const KAFKA_META_FILE: &str = "meta.properties";
/// The metadata log's path in the data directory. It exists once the node has metadata.
pub const METADATA_LOG: &str = "raft/group-0/log";
/// The largest Raft id. Metrics are `f64`, which represents integers exactly up to this value.
const RAFT_ID_MAX: u64 = (1 << 53) - 1;
/// The size limit of an identity file. A longer file counts as damaged.
const BYTES_MAX: u64 = 4096;

/// The ids that distinguish a data directory from every other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster id that clients see.
    pub cluster_id: Uuid,
    /// The broker's `node.id`.
    pub node_id: BrokerId,
    /// The id of this data directory.
    pub directory_id: Uuid,
    /// The directory's id in the metadata quorum, so that a wiped disk returns as a new member.
    /// Never 0.
    pub raft_id: u64,
    /// How the node entered its cluster.
    pub beginning: JoinMode,
    /// The incarnation of the node's latest start as a cluster member; `None` if there was none.
    pub incarnation_id: Option<Uuid>,
    /// The number of times an operator has forced the cluster to continue without a majority. Nodes
    /// of an older generation no longer belong to the cluster.
    pub generation: u32,
    /// A checksum of the host name and the directory's path at the latest start as a cluster
    /// member.
    pub location: Option<u32>,
    /// The version of the peer protocol at the latest start as a cluster member; `None` if that
    /// start recorded none.
    pub peer_protocol: Option<u32>,
}

/// How a node entered its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinMode {
    /// The node founded the cluster standalone. Other nodes may have joined later.
    Alone,
    /// The node founded a cluster of several nodes.
    Founded,
    /// The node joined an existing cluster. Such a node never makes itself a voter.
    Joined,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file system operation failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The identity file is malformed or incomplete.
    #[error("{}: damaged ({what})", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// A description of the damage.
        what: &'static str,
    },
    /// The directory holds data but no identity file.
    #[error(
        "{}: holds data but no identity file (the file with the node and cluster ids); refusing \
         to start as a new node over it",
        path.display()
    )]
    Missing {
        /// The directory.
        path: PathBuf,
    },
    /// The directory has no WAL, but has files that are created after it.
    #[error(
        "{}: was used before, but wal/checkpoint is missing; refusing to start with empty \
         partitions: is the disk of wal/ mounted?",
        path.display()
    )]
    LogMissing {
        /// The directory.
        path: PathBuf,
    },
    /// The directory belongs to Apache Kafka.
    #[error(
        "{}: holds data of Apache Kafka ({KAFKA_META_FILE}), which Tidelog cannot read; choose \
         another directory, and copy the topics with `tidelog mirror create`, which keeps offsets",
        path.display()
    )]
    KafkaDirectory {
        /// The directory.
        path: PathBuf,
    },
    /// The directory belongs to another broker.
    #[error(
        "{}: belongs to node.id {}, but the configured node.id is {}",
        path.display(), owner.0, node_id.0
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// The node id stored in the directory.
        owner: BrokerId,
        /// The configured node id.
        node_id: BrokerId,
    },
}

impl Identity {
    /// Reads and validates the directory's identity. Returns `None` for a new directory.
    ///
    /// # Errors
    /// If the identity is damaged or another node's, there is data without an identity, or I/O
    /// fails.
    pub fn find(
        fs: &dyn FileSystem,
        dir: &Path,
        node_id: BrokerId,
    ) -> Result<Option<Identity>, IdentityError> {
        let path = dir.join(FILE);
        let io = |source| IdentityError::Io { path: path.clone(), source };
        if fs.exists(&path).map_err(io)? {
            let identity = Identity::read(fs, dir)?;
            if identity.node_id != node_id {
                let owner = identity.node_id;
                return Err(IdentityError::Foreign { path: dir.to_owned(), owner, node_id });
            }
            reject_missing_wal(fs, dir)?;
            return Ok(Some(identity));
        }
        reject_kafka_dir(fs, dir)?;
        if holds_data(fs, dir).map_err(io)? {
            return Err(IdentityError::Missing { path: dir.to_owned() });
        }
        Ok(None)
    }

    /// Returns whether the directory has an identity file.
    pub fn exists(fs: &dyn FileSystem, dir: &Path) -> bool {
        fs.exists(&dir.join(FILE)).unwrap_or(false)
    }

    /// Reads a directory's identity file.
    ///
    /// # Errors
    /// If the file is missing or damaged.
    pub fn read(fs: &dyn FileSystem, dir: &Path) -> Result<Identity, IdentityError> {
        let path = dir.join(FILE);
        let io = |source| IdentityError::Io { path: path.clone(), source };
        let damaged = |what| IdentityError::Damaged { path: path.clone(), what };
        let file = fs.open(&path, OpenMode::Read, Caching::Buffered).map_err(io)?;
        let len = file.len().map_err(io)?;
        if len > BYTES_MAX {
            return Err(damaged("too long"));
        }
        let mut bytes = vec![0; len as usize];
        read_exact_at(&*file, &mut bytes, 0).map_err(io)?;
        let text = std::str::from_utf8(&bytes).map_err(|_| damaged("not text"))?;
        decode(text).map_err(damaged)
    }

    /// Generates a random identity for the new directory of a standalone node.
    pub fn generate(node_id: BrokerId, random: &mut dyn FnMut() -> Uuid) -> Identity {
        let mut raft_id = 0;
        while raft_id == 0 {
            let bytes = random().0;
            let half: [u8; 8] = std::array::from_fn(|i| bytes[i] ^ bytes[i + 8]);
            raft_id = u64::from_be_bytes(half) & RAFT_ID_MAX;
        }
        let (cluster_id, directory_id) = (random(), random());
        Identity {
            cluster_id,
            node_id,
            directory_id,
            raft_id,
            beginning: JoinMode::Alone,
            incarnation_id: None,
            generation: 0,
            location: None,
            peer_protocol: None,
        }
    }

    /// Returns this identity as of its next start as a cluster member.
    #[must_use]
    pub fn next_start(self, random: &mut dyn FnMut() -> Uuid) -> Identity {
        let last = self.incarnation_id.as_ref().and_then(start_number).unwrap_or(0);
        let incarnation_id = Some(incarnation(last.saturating_add(1), random()));
        Identity { incarnation_id, peer_protocol: Some(PROTOCOL_VERSION), ..self }
    }

    /// Writes this identity to a directory, atomically and durably.
    ///
    /// # Errors
    /// If a file system operation fails.
    pub fn create(&self, fs: &dyn FileSystem, dir: &Path) -> Result<(), IdentityError> {
        let written = self.write(fs, dir, FILE);
        written.map_err(|source| IdentityError::Io { path: dir.join(FILE), source })
    }

    /// Saves this identity as `identity.old` before it is replaced. Without it, a metadata log that
    /// turns up later could not be matched to an identity.
    ///
    /// # Errors
    /// If a file system operation fails.
    pub fn save_as_old(&self, fs: &dyn FileSystem, dir: &Path) -> Result<(), IdentityError> {
        let written = self.write(fs, dir, OLD_FILE);
        written.map_err(|source| IdentityError::Io { path: dir.join(OLD_FILE), source })
    }

    fn write(&self, fs: &dyn FileSystem, dir: &Path, name: &str) -> io::Result<()> {
        let temporary = dir.join(NEXT_FILE);
        let file = overwrite(fs, &temporary, &self.encode())?;
        file.sync()?;
        fs.rename(&temporary, &dir.join(name))?;
        fs.sync_dir(dir)?;
        if self.incarnation_id.is_some() {
            // Reserve a block for the next start's write, when the disk may be full. If this fails,
            // the next start merely needs a free block.
            let kept = overwrite(fs, &temporary, NEXT_TEXT).and_then(|file| file.sync());
            if let Err(error) = kept.and_then(|()| fs.sync_dir(dir)) {
                let path = temporary.display();
                tracing::warn!(
                    %path, %error,
                    "cannot reserve disk space, so the next start needs a free block on the disk \
                     and fails if the disk is full"
                );
            }
        }
        match dir.parent() {
            Some(parent) if parent != Path::new("") => fs.sync_dir(parent),
            Some(_) => fs.sync_dir(Path::new(".")),
            None => Ok(()),
        }
    }

    fn encode(&self) -> String {
        let beginning = match self.beginning {
            JoinMode::Alone => "alone",
            JoinMode::Founded => "founded",
            JoinMode::Joined => "joined",
        };
        let mut text = format!(
            "{HEADING}\ncluster_id={}\nnode_id={}\ndirectory_id={}\nraft_id={}\n",
            self.cluster_id, self.node_id, self.directory_id, self.raft_id
        );
        let mut add = |line: String| text.push_str(&line);
        add(format!("beginning={beginning}\n"));
        self.incarnation_id.iter().for_each(|id| add(format!("incarnation_id={id}\n")));
        if self.generation > 0 {
            add(format!("generation={}\n", self.generation));
        }
        if let Some(location) = self.location {
            add(format!("location={location}\n"));
        }
        if let Some(version) = self.peer_protocol {
            add(format!("peer_protocol={version}\n"));
        }
        let crc = checksum(&text);
        let written = writeln!(text, "crc32c={crc:08x}");
        assert!(written.is_ok(), "writing to a String cannot fail");
        text
    }
}

/// Overwrites a file in place, reusing its disk block.
fn overwrite(fs: &dyn FileSystem, path: &Path, text: &str) -> io::Result<Arc<dyn File>> {
    let mut file = fs.open(path, OpenMode::CreateOrOpen, Caching::Buffered)?;
    if file.has_other_links() {
        // Overwriting would also change a backup that is a hard link to this file.
        fs.remove_file(path)?;
        file = fs.open(path, OpenMode::CreateNew, Caching::Buffered)?;
    }
    write_all_at(&*file, &mut [IoSlice::new(text.as_bytes())], 0)?;
    file.set_len(text.len() as u64)?;
    Ok(file)
}

/// Rejects an Apache Kafka data directory.
///
/// # Errors
/// If the directory is Kafka's, or I/O fails.
pub fn reject_kafka_dir(fs: &dyn FileSystem, dir: &Path) -> Result<(), IdentityError> {
    let has = |name: &str| {
        let path = dir.join(name);
        fs.exists(&path).map_err(|source| IdentityError::Io { path, source })
    };
    if has(KAFKA_META_FILE)? && !has(FILE)? {
        return Err(IdentityError::KafkaDirectory { path: dir.to_owned() });
    }
    Ok(())
}

/// Rejects a directory whose WAL is missing, for example because its disk is not mounted. Opening
/// it would create a new WAL and hide the loss.
///
/// The WAL is created before the metadata log, and a WAL that was ever opened has a checkpoint or
/// at least one copy of it.
///
/// # Errors
/// If the WAL is missing, or I/O fails.
pub fn reject_missing_wal(fs: &dyn FileSystem, dir: &Path) -> Result<(), IdentityError> {
    require_wal_beside(fs, dir, METADATA_LOG)
}

/// Rejects a directory that has no WAL, but has an entry which the node creates after the WAL.
///
/// # Errors
/// If the WAL is missing, or I/O fails.
pub fn require_wal_beside(
    fs: &dyn FileSystem,
    dir: &Path,
    entry: &str,
) -> Result<(), IdentityError> {
    let exists = |name: &str| {
        let path = dir.join(name);
        fs.exists(&path).map_err(|source| IdentityError::Io { path, source })
    };
    if exists(entry)? && !exists("wal/checkpoint")? && !exists("wal/checkpoint.copy")? {
        return Err(IdentityError::LogMissing { path: dir.to_owned() });
    }
    Ok(())
}

fn decode(text: &str) -> Result<Identity, &'static str> {
    let (body, tail) = text.rsplit_once("crc32c=").ok_or("no checksum")?;
    if tail != format!("{:08x}\n", checksum(body)) {
        return Err("wrong checksum");
    }
    let (heading, lines) = body.split_once('\n').unwrap_or_default();
    let fields: BTreeMap<_, _> = lines.lines().filter_map(|line| line.split_once('=')).collect();
    let field = |name: &str| fields.get(name).copied();
    let identity = Identity {
        cluster_id: field("cluster_id").and_then(Uuid::parse).ok_or("no cluster_id")?,
        node_id: BrokerId(field("node_id").and_then(|n| n.parse().ok()).ok_or("no node_id")?),
        directory_id: field("directory_id").and_then(Uuid::parse).ok_or("no directory_id")?,
        raft_id: field("raft_id").and_then(|n| n.parse().ok()).ok_or("no raft_id")?,
        beginning: match (heading, field("beginning")) {
            (HEADING_ALONE, _) | (HEADING, Some("alone")) => JoinMode::Alone,
            (HEADING, Some("founded")) => JoinMode::Founded,
            (HEADING, Some("joined")) => JoinMode::Joined,
            (HEADING, _) => return Err("the field `beginning` is missing or invalid"),
            _ => return Err("unknown file format: not an identity file of version 1 or 2"),
        },
        incarnation_id: match field("incarnation_id") {
            Some(id) => Some(Uuid::parse(id).ok_or("no incarnation_id")?),
            None => None,
        },
        generation: field("generation").map_or(Ok(0), str::parse).map_err(|_| "no generation")?,
        location: field("location").and_then(|location| location.parse().ok()),
        peer_protocol: field("peer_protocol").and_then(|version| version.parse().ok()),
    };
    if identity.raft_id == 0 { Err("raft_id is 0") } else { Ok(identity) }
}

/// CRC-32C of a text.
pub fn checksum(text: &str) -> u32 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, text.as_bytes()) as u32
}

/// Returns whether the directory holds WAL, Raft or topic data.
fn holds_data(fs: &dyn FileSystem, dir: &Path) -> io::Result<bool> {
    for name in ["wal", "raft", "topics"] {
        let path = dir.join(name);
        if fs.exists(&path)? && !fs.list(&path)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_journal::env::{mem::MemFileSystem, os_file_system::StdFileSystem};

    fn counting() -> impl FnMut() -> Uuid {
        let mut count = 0_u128;
        move || {
            count += 1;
            Uuid(count.to_be_bytes())
        }
    }

    fn load(dir: &Path, node_id: i32) -> Result<Identity, String> {
        let node_id = BrokerId(node_id);
        let shown = dir.display().to_string();
        let said = |error: IdentityError| error.to_string().replace(&shown, "DIR");
        if let Some(found) = Identity::find(&StdFileSystem, dir, node_id).map_err(said)? {
            return Ok(found);
        }
        let made = Identity::generate(node_id, &mut counting());
        made.create(&StdFileSystem, dir).map_err(said).map(|()| made)
    }

    #[test]
    fn an_identity_is_created_once_and_then_read_back() {
        let dir = tempfile::tempdir().expect("a directory");
        let made = load(dir.path(), 3).expect("made");
        std::fs::create_dir_all(dir.path().join("wal/x")).expect("data");
        assert_eq!(load(dir.path(), 3), Ok(made));
        let foreign = "DIR: belongs to node.id 3, but the configured node.id is 4".to_owned();
        assert_eq!(load(dir.path(), 4), Err(foreign));
    }

    #[test]
    fn every_identity_is_written_in_version_2_and_read_back() {
        let started = Identity::generate(BrokerId(1), &mut counting()).next_start(&mut counting());
        for (beginning, generation) in [
            (JoinMode::Alone, 0),
            (JoinMode::Alone, 1),
            (JoinMode::Founded, 0),
            (JoinMode::Joined, 2),
        ] {
            let identity = Identity { beginning, generation, ..started };
            let text = identity.encode();
            assert!(text.starts_with("tidelog identity 2\n"), "{text}");
            assert_eq!(decode(&text), Ok(identity));
        }
    }

    #[test]
    fn each_start_in_a_cluster_is_persisted_with_a_higher_number() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut known = load(dir.path(), 1).expect("made");
        assert_eq!(known.incarnation_id, None);
        for start in 1..4 {
            known = known.next_start(&mut || Uuid([7; 16]));
            assert_eq!(known.incarnation_id.as_ref().and_then(start_number), Some(start));
            known.create(&StdFileSystem, dir.path()).expect("a file");
            assert_eq!(load(dir.path(), 1), Ok(known));
        }
    }

    #[test]
    fn version_1_survives_a_power_cut_at_each_call_of_its_replacement() {
        let dir = Path::new("/data");
        let before = Identity::generate(BrokerId(1), &mut counting());
        let Identity { cluster_id, directory_id, raft_id, .. } = before;
        let body = format!(
            "tidelog identity 1\ncluster_id={cluster_id}\nnode_id=1\n\
             directory_id={directory_id}\nraft_id={raft_id}\n"
        );
        let stored = MemFileSystem::new();
        stored.create_dir_all(dir).unwrap();
        let text = format!("{body}crc32c={:08x}\n", checksum(&body));
        overwrite(&stored, &dir.join(FILE), &text).unwrap().sync().unwrap();
        dir.ancestors().for_each(|dir| stored.sync_dir(dir).unwrap());
        let after = before.next_start(&mut counting());
        for call in 1.. {
            let mut is_written = false;
            for seed in 0..16 {
                let fs = stored.fork();
                fs.crash_at(fs.calls() + call);
                is_written = after.create(&fs, dir).is_ok();
                fs.crash(seed);
                let found = Identity::read(&fs, dir).expect("one of the two");
                assert!(found == after || found == before && !is_written, "call {call}: {found:?}");
                after.create(&fs, dir).expect("the next start repeats the step");
                assert_eq!(Identity::read(&fs, dir).unwrap(), after);
            }
            if is_written {
                return;
            }
        }
    }

    #[test]
    fn a_raft_id_is_never_0_and_a_metric_shows_it_exactly() {
        for (first, expected) in [(0_u128, 1), (u128::from(u64::MAX), RAFT_ID_MAX), (7, 7)] {
            let mut drawn = [first, 1, 2, 3].into_iter().map(|bits| Uuid(bits.to_be_bytes()));
            let made = Identity::generate(BrokerId(1), &mut || drawn.next().expect("enough"));
            assert_eq!(made.raft_id, expected);
            assert_eq!(made.raft_id as f64 as u64, made.raft_id);
        }
    }

    #[test]
    fn data_without_an_identity_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir_all(dir.path().join("wal/x")).expect("data");
        let refused = load(dir.path(), 1).expect_err("data");
        assert!(refused.starts_with("DIR: holds data but no identity file"), "{refused}");
    }

    #[test]
    fn a_kafka_directory_is_rejected_and_left_untouched() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join(KAFKA_META_FILE);
        std::fs::write(&path, "version=1\nnode.id=1\n").expect("a file");
        let refused = load(dir.path(), 1).expect_err("Kafka's");
        let said = "DIR: holds data of Apache Kafka (meta.properties), which Tidelog cannot read; ";
        assert!(refused.starts_with(said), "{refused}");
        let names = std::fs::read_dir(dir.path()).expect("a directory").count();
        assert_eq!(names, 1, "nothing was written");
        std::fs::remove_file(&path).expect("a file");
        let made = load(dir.path(), 1).expect("a new directory");
        std::fs::write(&path, "somebody's\n").expect("a file");
        assert_eq!(load(dir.path(), 1), Ok(made), "a node's own directory stays so");
    }

    #[test]
    fn metadata_without_a_wal_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        let made = load(dir.path(), 1).expect("made");
        std::fs::create_dir_all(dir.path().join("raft/group-0/log")).expect("metadata");
        let refused = load(dir.path(), 1).expect_err("no log");
        assert!(refused.starts_with("DIR: was used before, but wal/checkpoint"), "{refused}");
        std::fs::create_dir_all(dir.path().join("wal")).expect("a log");
        for name in ["wal/checkpoint", "wal/checkpoint.copy"] {
            let path = dir.path().join(name);
            std::fs::write(&path, "").expect("a checkpoint");
            assert_eq!(load(dir.path(), 1), Ok(made), "{name} is there");
            std::fs::remove_file(&path).expect("it was there");
        }
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let dir = tempfile::tempdir().expect("a directory");
        load(dir.path(), 1).expect("made");
        let path = dir.path().join(FILE);
        let whole = std::fs::read(&path).expect("text");
        for position in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[position] ^= 1;
            for bytes in [&flipped[..], &whole[..position]] {
                std::fs::write(&path, bytes).expect("a file");
                let refused = load(dir.path(), 1).expect_err("damage");
                assert!(refused.starts_with("DIR/identity: damaged"), "{refused}");
            }
        }
    }
}
