//! Who a data directory belongs to: written once its cluster is known, before any data.
//!
//! A node among others writes it anew at each start, before anybody hears of that start: whoever
//! remembers a later one knows that the directory was put back from a copy.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::env::{Caching, File, FileSystem, Open, read_exact_at, write_all_at};
use tidelog_peers::{incarnation, start_number};
use tidelog_types::{BrokerId, Uuid};

/// Of a node that was alone when it began. The first release reads no other, and skips the lines
/// that it doesn't know.
const HEADING_ALONE: &str = "tidelog identity 1";
/// The same with a line that no release may skip: how the node came to its cluster.
const HEADING: &str = "tidelog identity 2";
const FILE: &str = "identity";
/// What is renamed to it. In between, it keeps a block of the disk.
const NEXT_FILE: &str = "identity.new";
const NEXT_TEXT: &str = "keeps room for the next start on a full disk\n";
/// That of before, where a start without `raft/` replaced it.
const KEPT_FILE: &str = "identity.old";
/// What says whose data a directory of Apache Kafka's holds.
const KAFKAS_FILE: &str = "meta.properties";
/// Metrics are floating point: up to here they show every whole number exactly.
const RAFT_ID_MAX: u64 = (1 << 53) - 1;
/// Bytes that an identity file never reaches; anything longer is something else.
const BYTES_MAX: u64 = 4096;

/// What distinguishes this directory from every other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster, as clients see it.
    pub cluster_id: Uuid,
    /// The broker.
    pub node_id: BrokerId,
    /// This directory.
    pub directory_id: Uuid,
    /// This directory's name in the metadata quorum, so that a wiped disk comes back as somebody
    /// else. Never 0.
    pub raft_id: u64,
    /// How the node came to its cluster.
    pub beginning: Beginning,
    /// Its newest start among other nodes; `None` if there was none.
    pub incarnation_id: Option<Uuid>,
    /// How often an operator has let its cluster go on without a majority. Nodes of an older
    /// generation don't belong to it any more.
    pub generation: u32,
    /// A checksum of the host name and the directory's path at its newest start among other nodes.
    pub location: Option<u32>,
}

/// How a node came to its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Beginning {
    /// There was no other node. It founded the cluster, which others may have joined later.
    Alone,
    /// It founded the cluster for others too.
    Founded,
    /// Others founded it. Such a node never begins to vote by itself.
    Joined,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file system refused.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// What it said.
        source: io::Error,
    },
    /// The file is not an identity, or not a whole one.
    #[error("{}: damaged ({what}); restore it from a backup of this directory", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        what: &'static str,
    },
    /// There is data, but nothing says whose.
    #[error(
        "{}: holds data but no identity file; refusing to start as a new node over it",
        path.display()
    )]
    Missing {
        /// The directory.
        path: PathBuf,
    },
    /// There is metadata, which comes after the log, and no log.
    #[error(
        "{}: holds metadata, but wal/checkpoint is missing; refusing to start with empty \
         partitions: is the disk of wal/ mounted?",
        path.display()
    )]
    LogMissing {
        /// The directory.
        path: PathBuf,
    },
    /// It is a directory of Apache Kafka's.
    #[error(
        "{}: holds data of Apache Kafka ({KAFKAS_FILE}), which Tidelog cannot read; choose another \
         directory, and copy the topics over with a tool such as MirrorMaker",
        path.display()
    )]
    Kafkas {
        /// The directory.
        path: PathBuf,
    },
    /// The directory is another broker's.
    #[error("{}: belongs to node.id {}, but node.id is {}", path.display(), owner.0, node_id.0)]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// Whose it is.
        owner: BrokerId,
        /// Who asked.
        node_id: BrokerId,
    },
}

impl Identity {
    /// Finds the directory's identity; `None` for a new directory, which has none yet.
    ///
    /// # Errors
    /// For a damaged or foreign identity, data without one, or a file system that refuses.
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
            refuse_lost_log(fs, dir)?;
            return Ok(Some(identity));
        }
        refuse_kafkas(fs, dir)?;
        if holds_data(fs, dir).map_err(io)? {
            return Err(IdentityError::Missing { path: dir.to_owned() });
        }
        Ok(None)
    }

    /// Whether a node has used this directory before.
    pub fn exists(fs: &dyn FileSystem, dir: &Path) -> bool {
        fs.exists(&dir.join(FILE)).unwrap_or(false)
    }

    /// Reads the identity that a directory has.
    ///
    /// # Errors
    /// Where there is none, or it is damaged.
    pub fn read(fs: &dyn FileSystem, dir: &Path) -> Result<Identity, IdentityError> {
        let path = dir.join(FILE);
        let io = |source| IdentityError::Io { path: path.clone(), source };
        let damaged = |what| IdentityError::Damaged { path: path.clone(), what };
        let file = fs.open(&path, Open::Read, Caching::Buffered).map_err(io)?;
        let len = file.len().map_err(io)?;
        if len > BYTES_MAX {
            return Err(damaged("too long"));
        }
        let mut bytes = vec![0; len as usize];
        read_exact_at(&*file, &mut bytes, 0).map_err(io)?;
        let text = std::str::from_utf8(&bytes).map_err(|_| damaged("not text"))?;
        decode(text).map_err(damaged)
    }

    /// Draws the identity of a new directory whose node is alone.
    pub fn draw(node_id: BrokerId, random: &mut dyn FnMut() -> Uuid) -> Identity {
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
            beginning: Beginning::Alone,
            incarnation_id: None,
            generation: 0,
            location: None,
        }
    }

    /// The same directory in its next start among other nodes.
    #[must_use]
    pub fn next_start(self, random: &mut dyn FnMut() -> Uuid) -> Identity {
        let last = self.incarnation_id.as_ref().and_then(start_number).unwrap_or(0);
        let incarnation_id = Some(incarnation(last.saturating_add(1), random()));
        Identity { incarnation_id, ..self }
    }

    /// Gives a directory this identity, in one step, and makes it durable.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn create(&self, fs: &dyn FileSystem, dir: &Path) -> Result<(), IdentityError> {
        let written = self.write(fs, dir, FILE);
        written.map_err(|source| IdentityError::Io { path: dir.join(FILE), source })
    }

    /// Keeps a directory's identity beside the one that follows: without it, a metadata log that is
    /// found later belongs to nobody.
    ///
    /// # Errors
    /// When the file system refuses.
    pub fn keep(&self, fs: &dyn FileSystem, dir: &Path) -> Result<(), IdentityError> {
        let written = self.write(fs, dir, KEPT_FILE);
        written.map_err(|source| IdentityError::Io { path: dir.join(KEPT_FILE), source })
    }

    fn write(&self, fs: &dyn FileSystem, dir: &Path, name: &str) -> io::Result<()> {
        let temporary = dir.join(NEXT_FILE);
        let file = write_over(fs, &temporary, &self.encode())?;
        file.sync()?;
        fs.rename(&temporary, &dir.join(name))?;
        fs.sync_dir(dir)?;
        if self.incarnation_id.is_some() {
            // The next start writes again, and the disk may be full then. Without this block, it
            // only needs a free one.
            let kept = write_over(fs, &temporary, NEXT_TEXT).and_then(|file| file.sync());
            if let Err(error) = kept.and_then(|()| fs.sync_dir(dir)) {
                let path = temporary.display();
                tracing::warn!(%path, %error, "the next start needs a free block on the disk");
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
            Beginning::Alone if self.generation == 0 => None,
            Beginning::Alone => Some("alone"),
            Beginning::Founded => Some("founded"),
            Beginning::Joined => Some("joined"),
        };
        let mut text = format!(
            "{}\ncluster_id={}\nnode_id={}\ndirectory_id={}\nraft_id={}\n",
            beginning.map_or(HEADING_ALONE, |_| HEADING),
            self.cluster_id,
            self.node_id,
            self.directory_id,
            self.raft_id
        );
        let mut add = |line: String| text.push_str(&line);
        beginning.iter().for_each(|beginning| add(format!("beginning={beginning}\n")));
        self.incarnation_id.iter().for_each(|id| add(format!("incarnation_id={id}\n")));
        if self.generation > 0 {
            add(format!("generation={}\n", self.generation));
        }
        if let Some(location) = self.location {
            add(format!("location={location}\n"));
        }
        let crc = checksum(&text);
        let written = writeln!(text, "crc32c={crc:08x}");
        assert!(written.is_ok(), "writing to a String cannot fail");
        text
    }
}

/// Replaces a file's text in the block that it has.
fn write_over(fs: &dyn FileSystem, path: &Path, text: &str) -> io::Result<Arc<dyn File>> {
    let mut file = fs.open(path, Open::CreateOrOpen, Caching::Buffered)?;
    if file.has_other_names() {
        // A backup's hard link would get this text too.
        fs.remove_file(path)?;
        file = fs.open(path, Open::CreateNew, Caching::Buffered)?;
    }
    write_all_at(&*file, &mut [IoSlice::new(text.as_bytes())], 0)?;
    file.set_len(text.len() as u64)?;
    Ok(file)
}

/// Refuses a directory that Apache Kafka keeps its data in.
///
/// # Errors
/// Says what the directory is, or that the file system refused.
pub fn refuse_kafkas(fs: &dyn FileSystem, dir: &Path) -> Result<(), IdentityError> {
    let has = |name: &str| {
        let path = dir.join(name);
        fs.exists(&path).map_err(|source| IdentityError::Io { path, source })
    };
    if has(KAFKAS_FILE)? && !has(FILE)? {
        return Err(IdentityError::Kafkas { path: dir.to_owned() });
    }
    Ok(())
}

/// Refuses a directory whose log of records is gone, be it that its disk is not mounted: whoever
/// opens it makes a new log, and nothing shows any more that there was another.
///
/// A start opens the log before the metadata, and a log that was opened once has a checkpoint, or
/// at least one copy of it.
///
/// # Errors
/// Says that the log is gone, or that the file system refused.
pub fn refuse_lost_log(fs: &dyn FileSystem, dir: &Path) -> Result<(), IdentityError> {
    let exists = |name: &str| {
        let path = dir.join(name);
        fs.exists(&path).map_err(|source| IdentityError::Io { path, source })
    };
    if exists("raft/group-0/log")? && !exists("wal/checkpoint")? && !exists("wal/checkpoint.copy")?
    {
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
            (HEADING_ALONE, _) | (HEADING, Some("alone")) => Beginning::Alone,
            (HEADING, Some("founded")) => Beginning::Founded,
            (HEADING, Some("joined")) => Beginning::Joined,
            (HEADING, _) => return Err("neither founded nor joined"),
            _ => return Err("not an identity of version 1 or 2"),
        },
        incarnation_id: match field("incarnation_id") {
            Some(id) => Some(Uuid::parse(id).ok_or("no incarnation_id")?),
            None => None,
        },
        generation: field("generation").map_or(Ok(0), str::parse).map_err(|_| "no generation")?,
        location: field("location").and_then(|location| location.parse().ok()),
    };
    if identity.raft_id == 0 { Err("raft_id is 0") } else { Ok(identity) }
}

/// CRC-32C of a text.
pub fn checksum(text: &str) -> u32 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, text.as_bytes()) as u32
}

/// Whether a node ever got further here than writing its identity.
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
    use tidelog_journal::env::std::StdFileSystem;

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
        let made = Identity::draw(node_id, &mut counting());
        made.create(&StdFileSystem, dir).map_err(said).map(|()| made)
    }

    #[test]
    fn an_identity_is_made_once_and_read_ever_after() {
        let dir = tempfile::tempdir().expect("a directory");
        let made = load(dir.path(), 3).expect("made");
        std::fs::create_dir_all(dir.path().join("wal/x")).expect("data");
        assert_eq!(load(dir.path(), 3), Ok(made));
        let foreign = "DIR: belongs to node.id 3, but node.id is 4".to_owned();
        assert_eq!(load(dir.path(), 4), Err(foreign));
    }

    #[test]
    fn only_a_node_that_began_with_others_needs_the_second_version() {
        for (beginning, heading) in [
            (Beginning::Alone, "tidelog identity 1\n"),
            (Beginning::Founded, "tidelog identity 2\n"),
            (Beginning::Joined, "tidelog identity 2\n"),
        ] {
            let dir = tempfile::tempdir().expect("a directory");
            let made = Identity { beginning, ..Identity::draw(BrokerId(1), &mut counting()) };
            made.create(&StdFileSystem, dir.path()).expect("a file");
            let text = std::fs::read_to_string(dir.path().join(FILE)).expect("text");
            assert!(text.starts_with(heading), "{text}");
            assert_eq!(load(dir.path(), 1), Ok(made));
        }
    }

    #[test]
    fn each_start_among_others_is_known_before_anybody_hears_of_it() {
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

    /// What the first release makes of an identity file.
    fn first_release_reads(text: &str) -> Result<Vec<&str>, &'static str> {
        let (body, tail) = text.rsplit_once("crc32c=").ok_or("no checksum")?;
        if tail != format!("{:08x}\n", checksum(body)) {
            return Err("wrong checksum");
        }
        let mut lines = body.lines();
        if lines.next() != Some("tidelog identity 1") {
            return Err("not an identity of version 1");
        }
        let fields = ["cluster_id", "node_id", "directory_id", "raft_id"];
        let read = fields.map(|name| {
            let (key, value) = lines.next()?.split_once('=')?;
            (key == name).then_some(value)
        });
        read.into_iter().collect::<Option<_>>().ok_or("a field is missing")
    }

    #[test]
    fn the_first_release_opens_what_began_alone_and_refuses_what_went_on_without_a_majority() {
        let alone = Identity::draw(BrokerId(1), &mut counting()).next_start(&mut counting());
        let raft_id = alone.raft_id.to_string();
        let text = alone.encode();
        let read = first_release_reads(&text).expect("lines that it doesn't know are skipped");
        assert_eq!((read[1], read[3]), ("1", &*raft_id));
        for (beginning, generation) in
            [(Beginning::Alone, 1), (Beginning::Founded, 0), (Beginning::Joined, 2)]
        {
            let later = Identity { beginning, generation, ..alone };
            assert_eq!(decode(&later.encode()), Ok(later));
            assert_eq!(first_release_reads(&later.encode()), Err("not an identity of version 1"));
        }
    }

    #[test]
    fn a_raft_id_is_never_0_and_a_metric_shows_it_exactly() {
        for (first, expected) in [(0_u128, 1), (u128::from(u64::MAX), RAFT_ID_MAX), (7, 7)] {
            let mut drawn = [first, 1, 2, 3].into_iter().map(|bits| Uuid(bits.to_be_bytes()));
            let made = Identity::draw(BrokerId(1), &mut || drawn.next().expect("enough"));
            assert_eq!(made.raft_id, expected);
            assert_eq!(made.raft_id as f64 as u64, made.raft_id);
        }
    }

    #[test]
    fn data_without_an_identity_is_nobodys() {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir_all(dir.path().join("wal/x")).expect("data");
        let refused = load(dir.path(), 1).expect_err("data");
        assert!(refused.starts_with("DIR: holds data but no identity file"), "{refused}");
    }

    #[test]
    fn a_directory_of_apache_kafkas_is_called_so_and_left_alone() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join(KAFKAS_FILE);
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
    fn metadata_without_a_log_has_lost_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let made = load(dir.path(), 1).expect("made");
        std::fs::create_dir_all(dir.path().join("raft/group-0/log")).expect("metadata");
        let refused = load(dir.path(), 1).expect_err("no log");
        assert!(refused.starts_with("DIR: holds metadata, but wal/checkpoint"), "{refused}");
        std::fs::create_dir_all(dir.path().join("wal")).expect("a log");
        for name in ["wal/checkpoint", "wal/checkpoint.copy"] {
            let path = dir.path().join(name);
            std::fs::write(&path, "").expect("a checkpoint");
            assert_eq!(load(dir.path(), 1), Ok(made), "{name} is there");
            std::fs::remove_file(&path).expect("it was there");
        }
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed() {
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
