//! Conversion of the records of backups and restores to and from protobuf messages.

use tidelog_types::{
    Offset, ProducerEpoch, ProducerId, TopicId, TopicIdPartition,
    backup::{BackupChain, DamagedRange, PointName, RestoreSource},
    transaction_messages::{ProducerIdAndEpoch, TransactionVersion},
};

use super::{MetadataRecord, codec::reject_unknown_fields, decode, encode, proto};
use crate::{
    error::DecodeError,
    image::backup::{PreparedCommit, Restore, RestorePhase, RestoredTopic},
};

pub(super) fn chain_to_proto(chain: &BackupChain) -> proto::BackupChain {
    let mut m = proto::BackupChain::new();
    m.set_sequence(chain.sequence);
    chain.latest.iter().for_each(|name| m.set_latest(name.to_string()));
    chain.complete.iter().for_each(|name| m.set_complete(name.to_string()));
    chain.current_ms.iter().for_each(|ms| m.set_current_ms(*ms));
    m
}

pub(super) fn chain_from_proto(m: &proto::BackupChain) -> Result<BackupChain, DecodeError> {
    reject_unknown_fields("BackupChain", m)?;
    Ok(BackupChain {
        sequence: m.get_sequence(),
        latest: m.has_latest().then(|| point_name(m.get_latest())).transpose()?,
        complete: m.has_complete().then(|| point_name(m.get_complete())).transpose()?,
        current_ms: m.has_current_ms().then(|| m.get_current_ms()),
    })
}

pub(super) fn restore_to_proto(restore: &Restore) -> proto::Restore {
    let Restore { source, phase, error, left_out } = restore;
    let mut m = proto::Restore::new();
    m.set_prefix(source.prefix.clone());
    m.set_point(source.point.to_string());
    if let Some((topic_id, name)) = &source.topic {
        m.set_source_topic_id(encode::uuid(topic_id));
        m.set_topic_name(name.clone());
    }
    m.set_phase(*phase as i32);
    error.iter().for_each(|text| m.set_error(text.clone()));
    m.set_left_out(left_out.iter().map(range_to_proto).collect());
    m
}

pub(super) fn restore_from_proto(mut m: proto::Restore) -> Result<MetadataRecord, DecodeError> {
    reject_unknown_fields("Restore", &m)?;
    let topic_id = m.has_source_topic_id().then(|| m.get_source_topic_id());
    let topic_id = topic_id.map(|it| decode::uuid("Restore", "source_topic_id", it)).transpose()?;
    let source = RestoreSource {
        prefix: m.take_prefix(),
        point: point_name(m.get_point())?,
        topic: topic_id.map(|id| (id, m.take_topic_name())),
    };
    let phase = RestorePhase::ALL.into_iter().find(|phase| *phase as i32 == m.get_phase());
    let phase = phase.ok_or_else(|| malformed("restore phase", m.get_phase()))?;
    let error = m.has_error().then(|| m.take_error());
    let left_out = m.get_left_out().iter().map(range_from_proto).collect::<Result<_, _>>()?;
    Ok(MetadataRecord::Restore(Restore { source, phase, error, left_out }))
}

pub(super) fn topic_to_proto(id: &TopicId, state: Option<&RestoredTopic>) -> proto::RestoredTopic {
    let mut m = proto::RestoredTopic::new();
    m.set_topic_id(encode::uuid(id));
    if let Some(state) = state {
        m.set_source_id(encode::uuid(&state.source_id));
        m.set_commits(state.commits.iter().map(commit_to_proto).collect());
        state.retained_until_ms.iter().for_each(|ms| m.set_retained_until_ms(*ms));
    }
    m
}

pub(super) fn topic_from_proto(m: &proto::RestoredTopic) -> Result<MetadataRecord, DecodeError> {
    const NAME: &str = "RestoredTopic";
    reject_unknown_fields(NAME, m)?;
    let state = || {
        Ok(RestoredTopic {
            source_id: decode::uuid(NAME, "source_id", m.get_source_id())?,
            commits: m.get_commits().iter().map(commit_from_proto).collect::<Result<_, _>>()?,
            retained_until_ms: m.has_retained_until_ms().then(|| m.get_retained_until_ms()),
        })
    };
    let state: Result<_, DecodeError> = m.has_source_id().then(state).transpose();
    let topic_id = decode::uuid(NAME, "topic_id", m.get_topic_id())?;
    Ok(MetadataRecord::RestoredTopic { topic_id, state: state? })
}

fn range_to_proto(range: &DamagedRange) -> proto::DamagedRange {
    let mut m = proto::DamagedRange::new();
    m.set_source_topic_id(encode::uuid(&range.id.topic_id));
    m.set_partition(range.id.partition);
    m.set_start_offset(range.start.0);
    m.set_end_offset(range.end.0);
    m
}

fn range_from_proto(m: &proto::DamagedRange) -> Result<DamagedRange, DecodeError> {
    reject_unknown_fields("DamagedRange", m)?;
    let topic_id = decode::uuid("DamagedRange", "source_topic_id", m.get_source_topic_id())?;
    Ok(DamagedRange {
        id: TopicIdPartition { topic_id, partition: m.get_partition() },
        start: Offset(m.get_start_offset()),
        end: Offset(m.get_end_offset()),
    })
}

fn commit_to_proto(commit: &PreparedCommit) -> proto::PreparedCommit {
    let mut m = proto::PreparedCommit::new();
    m.set_partition(commit.partition);
    m.set_producer_id(commit.producer.id.0);
    m.set_producer_epoch(commit.producer.epoch.0.into());
    m.set_is_version_2(commit.version == TransactionVersion::V2);
    m
}

fn commit_from_proto(m: &proto::PreparedCommit) -> Result<PreparedCommit, DecodeError> {
    reject_unknown_fields("PreparedCommit", m)?;
    let epoch = i16::try_from(m.get_producer_epoch());
    let epoch = epoch.map_err(|_| malformed("producer epoch", m.get_producer_epoch()))?;
    let id = ProducerId(m.get_producer_id());
    Ok(PreparedCommit {
        partition: m.get_partition(),
        producer: ProducerIdAndEpoch { id, epoch: ProducerEpoch(epoch) },
        version: if m.get_is_version_2() { TransactionVersion::V2 } else { TransactionVersion::V1 },
    })
}

fn point_name(text: &str) -> Result<PointName, DecodeError> {
    PointName::parse(text).ok_or_else(|| malformed("name of a restore point", text))
}

fn malformed(what: &str, value: impl std::fmt::Debug) -> DecodeError {
    DecodeError::Malformed(format!("{value:?} is no {what}"))
}
