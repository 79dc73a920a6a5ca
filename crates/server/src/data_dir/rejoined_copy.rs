//! The file that makes a copy of a data directory record its losses, once it has rejoined.

use std::{
    fs::{self, File},
    io,
    path::Path,
    sync::Arc,
};

use tidelog_broker::Broker;
use tracing::warn;

const FILE_NAME: &str = "rejoined-copy";

/// Durably creates the file, which is empty.
///
/// # Errors
/// If the file can't be created.
pub fn note(data_dir: &Path) -> io::Result<()> {
    File::create(data_dir.join(FILE_NAME))?.sync_all()?;
    File::open(data_dir)?.sync_all()
}

/// If the file exists, the future records the losses and then deletes it.
pub fn record(data_dir: &Path, broker: Arc<Broker>) -> impl Future<Output = ()> + use<> {
    let path = Some(data_dir.join(FILE_NAME)).filter(|path| path.exists());
    async move {
        let Some(path) = path else { return };
        broker.record_losses_of_copy().await;
        let remove = move || {
            if let Err(error) = fs::remove_file(&path) {
                warn!(file = %path.display(), %error, "cannot delete the mark of a recorded loss");
            }
        };
        let _ = tokio::task::spawn_blocking(remove).await; // the node may stop
    }
}
