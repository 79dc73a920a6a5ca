//! Tests the state machines of the active controller's claims, sweeps and forks.

mod folder_sweep;
mod fork;
mod sweep;
mod tick;

use tidelog_remote::{
    log_copy::{LogCopy, Piece},
    maintenance::{MaintenanceError, PrefixState},
    restore_point::{PartitionBackup, RestorePoint, TopicBackup},
};
use tidelog_types::{
    Offset, TopicIdPartition, Uuid,
    backup::PackRange,
    remote_log::{ObjectId, RemoteLog, SweepEpoch},
};

const TOKEN: Uuid = Uuid([1; 16]);

fn object(epoch: u32, random: u64) -> ObjectId {
    ObjectId { epoch: SweepEpoch(epoch), random }
}

fn partition(partition: i32) -> TopicIdPartition {
    TopicIdPartition { topic_id: Uuid([7; 16]), partition }
}

fn strings<const N: usize>(texts: [&str; N]) -> Vec<String> {
    texts.map(String::from).into()
}

/// Returns the claimed prefix `new`, in epoch 5.
fn claimed() -> PrefixState {
    PrefixState {
        prefix: "new".to_owned(),
        epoch: SweepEpoch(5),
        token: TOKEN,
        is_claimed: true,
        ..PrefixState::default()
    }
}

/// Returns a restore point whose partition 0 has this remote log and these packs.
fn restore_point(remote: Option<RemoteLog>, packs: &[ObjectId]) -> RestorePoint {
    let piece = |&pack| {
        let range = PackRange { pack, ..PackRange::default() };
        Piece { end: Offset(1), range, is_shared: false }
    };
    let copy = LogCopy { remote, pieces: packs.iter().map(piece).collect(), ..LogCopy::default() };
    let partitions = vec![PartitionBackup { copy, ..PartitionBackup::default() }];
    let topic = TopicBackup { partitions, ..TopicBackup::default() };
    RestorePoint { topics: [(partition(0).topic_id, topic)].into(), ..RestorePoint::default() }
}

#[test]
fn each_error_names_its_object() {
    assert_eq!(
        MaintenanceError::Held("holder".to_owned()).to_string(),
        "a restore from this cluster's backup, or a copy of this cluster, holds its prefix in the \
         remote store (a hold protects this cluster's objects from deletion), so this cluster \
         deletes no objects there; if that restore or copy has ended, run `tidelog backup release \
         holder`"
    );
    let incomplete = MaintenanceError::IncompleteCopy("key".to_owned());
    assert_eq!(incomplete.to_string(), "the copy key in the remote store is incomplete");
}
