//! Reports the partitions that were set aside with records, until the operator deletes them.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        mpsc::{RecvTimeoutError, SyncSender, sync_channel},
    },
    thread,
    time::Duration,
};

use tidelog_base::lock;
use tidelog_types::TopicIdPartition;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The folders of the stray logs that have records. Reading this never waits for the disk.
#[derive(Clone)]
pub struct StrayLogs {
    folders: Arc<Mutex<BTreeSet<PathBuf>>>,
    /// The thread ends when the last clone of this is dropped.
    _watching: SyncSender<()>,
}

impl StrayLogs {
    /// Finds the folders. Only a start sets logs aside, so a thread follows just their topics, and
    /// those of the logs that are `unknown` to the metadata, which the WAL may still rename.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub fn watch(data_dir: &Path, unknown: &[TopicIdPartition]) -> io::Result<StrayLogs> {
        let root = data_dir.join("topics");
        let found = find(&list(&root));
        let mut topics: BTreeSet<PathBuf> = BTreeSet::new();
        topics.extend(found.iter().filter_map(|it| it.parent()).map(Path::to_path_buf));
        topics.extend(unknown.iter().map(|id| root.join(id.topic_id.to_string())));
        let folders = Arc::new(Mutex::new(found));
        let (_watching, stop) = sync_channel(0);
        if !topics.is_empty() {
            let folders = Arc::clone(&folders);
            thread::Builder::new().name("stray-logs".to_owned()).spawn(move || {
                while stop.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    let found = find(&topics);
                    *lock(&folders) = found;
                }
            })?;
        }
        Ok(StrayLogs { folders, _watching })
    }

    /// Returns the warning for `tidelog status`, if there is a folder.
    pub fn warning(&self) -> Option<String> {
        let folders = lock(&self.folders);
        let (first, count) = (folders.first()?.display(), folders.len());
        Some(format!(
            "partitions that the metadata didn't know were set aside with their records ({count} \
             in all, the first in {first}). `tidelog wal dump FOLDER/*.log` prints the records. \
             Delete each folder topics/*/*-stray.* once you no longer need it"
        ))
    }
}

fn find(topics: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let folders = topics.iter().map(PathBuf::as_path).flat_map(list);
    folders.filter(|folder| is_stray(folder) && has_records(folder)).collect()
}

fn is_stray(folder: &Path) -> bool {
    folder.file_name().is_some_and(|name| name.to_string_lossy().contains("-stray."))
}

fn has_records(folder: &Path) -> bool {
    list(folder).iter().any(|file| {
        file.extension().is_some_and(|it| it == "log")
            && fs::metadata(file).is_ok_and(|it| it.len() > 0)
    })
}

/// Returns nothing for a folder that can't be read: the operator may just have deleted it.
fn list(folder: &Path) -> BTreeSet<PathBuf> {
    fs::read_dir(folder).into_iter().flatten().map_while(Result::ok).map(|it| it.path()).collect()
}
