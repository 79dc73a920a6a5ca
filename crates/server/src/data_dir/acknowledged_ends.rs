//! The file in which a clean stop leaves the uncommitted records that the node has acknowledged.
//!
//! Each line has a topic id, a partition, an end offset and a leader epoch. A replica ignores a
//! line that doesn't match its log, so an old or incomplete file does no harm.

use std::{
    fmt::Write as _,
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use tidelog_broker::AcknowledgedEnd;
use tidelog_types::{LeaderEpoch, Offset, TopicId, TopicIdPartition};
use tracing::warn;

const FILE_NAME: &str = "acknowledged-ends";

/// Replaces the file. A failure only leaves a later loss unrecorded, so it is just logged.
pub fn store(data_dir: &Path, ends: &[AcknowledgedEnd]) {
    if let Err(error) = write(data_dir, ends) {
        warn!(
            file = %data_dir.join(FILE_NAME).display(), %error,
            "cannot note the records of acks=1 that followers may lack; if another replica leads \
             without them, the next start saves them but records no loss"
        );
    }
}

/// Returns the file's complete lines.
#[must_use]
pub fn read(data_dir: &Path) -> Vec<AcknowledgedEnd> {
    let path = data_dir.join(FILE_NAME);
    match fs::read(&path) {
        Ok(bytes) => {
            String::from_utf8_lossy(&bytes).split_inclusive('\n').filter_map(parse).collect()
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            warn!(file = %path.display(), %error, "cannot read which records were acknowledged");
            Vec::new()
        }
    }
}

fn write(data_dir: &Path, ends: &[AcknowledgedEnd]) -> io::Result<()> {
    let path = data_dir.join(FILE_NAME);
    if ends.is_empty() {
        return if path.exists() { fs::remove_file(path) } else { Ok(()) };
    }
    let mut text = String::new();
    for AcknowledgedEnd { id, offset, last_epoch } in ends {
        writeln!(text, "{} {} {offset} {last_epoch}", id.topic_id, id.partition)
            .expect("a string accepts any text");
    }
    let mut file = File::create(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    File::open(data_dir)?.sync_all()
}

fn parse(line: &str) -> Option<AcknowledgedEnd> {
    let fields = Vec::from_iter(line.strip_suffix('\n')?.split(' '));
    let [topic_id, partition, offset, last_epoch] = fields[..] else { return None };
    let topic_id = TopicId::parse(topic_id)?;
    Some(AcknowledgedEnd {
        id: TopicIdPartition { topic_id, partition: partition.parse().ok()? },
        offset: Offset(offset.parse().ok()?),
        last_epoch: LeaderEpoch(last_epoch.parse().ok()?),
    })
}

#[cfg(test)]
mod tests {
    use tidelog_types::Uuid;

    use super::*;

    #[test]
    fn complete_lines_are_read_back_until_the_next_stop() {
        let dir = tempfile::tempdir().unwrap();
        let ends = [0, 1].map(|partition| AcknowledgedEnd {
            id: TopicIdPartition { topic_id: Uuid([7; 16]), partition },
            offset: Offset(100),
            last_epoch: LeaderEpoch(12),
        });
        store(dir.path(), &ends);
        assert_eq!(read(dir.path()), ends);
        let path = dir.path().join(FILE_NAME);
        let text = fs::read(&path).unwrap();
        fs::write(&path, &text[..text.len() - 2]).unwrap();
        assert_eq!(read(dir.path()), ends[..1]);
        store(dir.path(), &[]);
        assert_eq!(read(dir.path()), []);
    }
}
