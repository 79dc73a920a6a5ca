//! Conversion of the records of tiered storage to and from protobuf messages.

use tidelog_types::{
    LeaderEpoch, Offset, TopicIdPartition,
    backup::BackupChain,
    remote_log::{KeptPoint, ObjectId, RemoteLog, RemoteRecords, SweepEpoch},
};

use super::{MetadataRecord, backup_codec, codec::reject_unknown_fields, decode, encode, proto};
use crate::{error::DecodeError, image::StoreState};

pub(super) fn log_to_proto(id: TopicIdPartition, log: &RemoteLog) -> proto::RemoteLog {
    let mut m = proto::RemoteLog::new();
    m.set_topic_id(encode::uuid(&id.topic_id));
    m.set_partition(id.partition);
    m.set_start(log.start.0);
    if let Some(records) = log.records {
        let out = m.mut_records();
        out.set_end(records.end.0);
        out.set_last_epoch(records.last_epoch.0);
        out.set_bytes(records.bytes);
        out.set_first_chunk_end(records.first_chunk_end.0);
        out.set_first_chunk_ms(records.first_chunk_ms);
        out.set_manifest(id_to_proto(records.manifest));
    }
    m
}

pub(super) fn log_from_proto(m: &proto::RemoteLog) -> Result<MetadataRecord, DecodeError> {
    reject_unknown_fields("RemoteLog", m)?;
    let topic_id = decode::uuid("RemoteLog", "topic_id", m.get_topic_id())?;
    let records = m.records.as_ref().map(records_from_proto).transpose()?;
    Ok(MetadataRecord::RemoteLog {
        id: TopicIdPartition { topic_id, partition: m.get_partition() },
        log: RemoteLog { start: Offset(m.get_start()), records },
    })
}

fn records_from_proto(m: &proto::RemoteRecords) -> Result<RemoteRecords, DecodeError> {
    reject_unknown_fields("RemoteRecords", m)?;
    Ok(RemoteRecords {
        end: Offset(m.get_end()),
        last_epoch: LeaderEpoch(m.get_last_epoch()),
        bytes: m.get_bytes(),
        first_chunk_end: Offset(m.get_first_chunk_end()),
        first_chunk_ms: m.get_first_chunk_ms(),
        manifest: id_from_proto(m.get_manifest())?,
    })
}

pub(super) fn store_to_proto(state: &StoreState) -> proto::RemoteStore {
    let mut m = proto::RemoteStore::new();
    m.set_prefix(state.prefix.clone());
    m.set_first_epoch(state.first_epoch.0);
    m.set_epoch(state.epoch.0);
    m.set_token(encode::uuid(&state.token));
    m.set_is_claimed(state.is_claimed);
    state.next_token.iter().for_each(|token| m.set_next_token(encode::uuid(token)));
    m.set_running_ms(state.running_ms);
    m.set_epoch_start_ms(state.epoch_start_ms);
    m.set_points(state.points.iter().map(point_to_proto).collect());
    m.set_is_fork_requested(state.is_fork_requested);
    m.set_sources(state.sources.clone().into());
    m.set_finished_holds(state.finished_holds.clone().into());
    m.set_is_in_data_dir(state.is_in_data_dir);
    m
}

pub(super) fn store_from_proto(mut m: proto::RemoteStore) -> Result<MetadataRecord, DecodeError> {
    const NAME: &str = "RemoteStore";
    reject_unknown_fields(NAME, &m)?;
    let next_token = m.has_next_token().then(|| m.get_next_token());
    let next_token = next_token.map(|it| decode::uuid(NAME, "next_token", it)).transpose()?;
    Ok(MetadataRecord::RemoteStore(StoreState {
        prefix: m.take_prefix(),
        first_epoch: SweepEpoch(m.get_first_epoch()),
        epoch: SweepEpoch(m.get_epoch()),
        token: decode::uuid(NAME, "token", m.get_token())?,
        is_claimed: m.get_is_claimed(),
        next_token,
        running_ms: m.get_running_ms(),
        epoch_start_ms: m.get_epoch_start_ms(),
        points: m.get_points().iter().map(point_from_proto).collect::<Result<_, _>>()?,
        is_fork_requested: m.get_is_fork_requested(),
        sources: m.take_sources().into_vec(),
        finished_holds: m.take_finished_holds().into_vec(),
        is_in_data_dir: m.get_is_in_data_dir(),
    }))
}

fn point_to_proto(point: &KeptPoint) -> proto::KeptPoint {
    let mut m = proto::KeptPoint::new();
    m.set_id(id_to_proto(point.id));
    m.set_running_ms(point.running_ms);
    m.set_is_swept(point.is_swept);
    if point.backups != BackupChain::default() {
        m.set_backups(backup_codec::chain_to_proto(&point.backups));
    }
    m
}

fn point_from_proto(m: &proto::KeptPoint) -> Result<KeptPoint, DecodeError> {
    reject_unknown_fields("KeptPoint", m)?;
    let id = id_from_proto(m.get_id())?;
    let backups = backup_codec::chain_from_proto(m.get_backups())?;
    Ok(KeptPoint { id, running_ms: m.get_running_ms(), is_swept: m.get_is_swept(), backups })
}

fn id_to_proto(id: ObjectId) -> proto::ObjectId {
    let mut m = proto::ObjectId::new();
    m.set_epoch(id.epoch.0);
    m.set_random(id.random);
    m
}

fn id_from_proto(m: &proto::ObjectId) -> Result<ObjectId, DecodeError> {
    reject_unknown_fields("ObjectId", m)?;
    Ok(ObjectId { epoch: SweepEpoch(m.get_epoch()), random: m.get_random() })
}
