//! The file in which `tidelog wal accept-loss` leaves its losses for the next start to record.
//!
//! Each line is one [`AcceptedLoss`] as JSON. The node deletes the file once the controller has
//! stored them.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use tidelog_broker::Broker;
use tidelog_types::{
    BrokerId, Offset, TopicId,
    recorded_loss::{LossKey, LossKind, LossReport},
};
use tracing::warn;

const FILE_NAME: &str = "accepted-losses";

/// The records of one partition that an operator has given up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedLoss {
    /// The topic's name.
    pub topic: String,
    /// The topic's id, as text.
    pub topic_id: String,
    /// The partition's index.
    pub partition: i32,
    /// The start and the end of each lost range.
    pub offsets: Vec<(i64, i64)>,
    /// The offset at which the log continues, if its true end was unknown.
    pub resume_offset: Option<i64>,
}

/// Durably adds losses to the file.
///
/// # Errors
/// If the file can't be written or synced.
pub fn append(data_dir: &Path, losses: &[AcceptedLoss]) -> io::Result<()> {
    if losses.is_empty() {
        return Ok(());
    }
    // The first line break ends a line that a crash has left incomplete.
    let mut text = "\n".to_owned();
    for loss in losses {
        text += &(serde_json::to_string(loss)? + "\n");
    }
    let mut file = OpenOptions::new().create(true).append(true).open(data_dir.join(FILE_NAME))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    File::open(data_dir)?.sync_all()
}

/// Reports the file's losses to the broker. The future deletes the file once they are stored.
pub fn record(
    data_dir: &Path,
    node_id: BrokerId,
    broker: Arc<Broker>,
) -> impl Future<Output = ()> + use<> {
    let path = data_dir.join(FILE_NAME);
    let reports = match fs::read(&path) {
        Ok(bytes) => Some(reports_in(&String::from_utf8_lossy(&bytes), node_id)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            warn!(file = %path.display(), %error, "cannot record the losses that were accepted");
            None
        }
    };
    async move {
        if let Some(reports) = reports {
            broker.record_losses(reports).await;
            let _ = tokio::task::spawn_blocking(move || remove(path)).await; // the node may stop
        }
    }
}

/// Skips an incomplete line. The command writes the file before it changes the log.
fn reports_in(text: &str, node_id: BrokerId) -> Vec<LossReport> {
    let losses = text.lines().filter_map(|line| serde_json::from_str::<AcceptedLoss>(line).ok());
    losses.filter_map(|loss| loss.to_report(node_id)).collect()
}

fn remove(path: PathBuf) {
    if let Err(error) = fs::remove_file(&path) {
        warn!(file = %path.display(), %error, "cannot delete a list of losses that are recorded");
    }
}

impl AcceptedLoss {
    fn to_report(&self, node_id: BrokerId) -> Option<LossReport> {
        let AcceptedLoss { topic, partition, resume_offset, .. } = self;
        let mut subject = format!("broker {node_id}");
        let mut detail = format!(
            "an operator has given up damaged records of {topic}-{partition} on node {node_id}"
        );
        if let Some(offset) = resume_offset {
            // Each such loss gets its own entry, because its offsets are unknown.
            subject += &format!(" below offset {offset}");
            detail += &format!(", including any at its end; the log continues at offset {offset}");
        }
        let key = LossKey {
            kind: LossKind::DamageAccepted,
            topic: topic.clone(),
            topic_id: TopicId::parse(&self.topic_id)?,
            partition: Some(*partition),
            subject,
        };
        let offsets = self.offsets.iter().map(|(start, end)| Offset(*start)..Offset(*end));
        Some(LossReport { key, offsets: offsets.collect(), count: 1, detail })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_losses_of_several_commands_are_read_back_despite_a_torn_line() {
        let dir = tempfile::tempdir().unwrap();
        let loss = |partition| AcceptedLoss {
            topic: "orders".to_owned(),
            topic_id: tidelog_types::Uuid([7; 16]).to_string(),
            partition,
            offsets: vec![(10, 20)],
            resume_offset: None,
        };
        let path = dir.path().join(FILE_NAME);
        append(dir.path(), &[loss(0)]).unwrap();
        fs::write(&path, fs::read_to_string(&path).unwrap() + "{\"topic\":").unwrap();
        append(dir.path(), &[loss(1)]).unwrap();
        let reports = reports_in(&fs::read_to_string(&path).unwrap(), BrokerId(3));
        let found = Vec::from_iter(reports.iter().map(|it| (it.key.partition, it.total())));
        assert_eq!(found, [(Some(0), 10), (Some(1), 10)]);
    }
}
