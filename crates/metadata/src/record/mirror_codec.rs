//! Conversion of the records of mirrors to and from protobuf messages.

use tidelog_types::{
    LeaderEpoch, Offset, TopicId, TopicIdPartition,
    mirror::{CutOver, Stop, StopCause},
};

use super::{
    MetadataRecord,
    codec::reject_unknown_fields,
    decode::{self, invalid},
    encode, proto, security_codec,
};
use crate::{
    error::DecodeError,
    image::mirrors::{AccessItem, Mirror, MirroredPartition, MirroredTopic},
};

type Decoded = Result<MetadataRecord, DecodeError>;

pub(super) fn mirror_to_proto(name: &str, mirror: Option<&Mirror>) -> proto::Mirror {
    let mut m = proto::Mirror::new();
    m.set_name(name.to_owned());
    let Some(mirror) = mirror else { return m };
    m.set_pattern(mirror.pattern.clone());
    m.set_source_cluster_id(mirror.source_cluster_id.clone());
    m.set_copies_acls(mirror.copies_acls);
    for (key, value) in &mirror.configs {
        let config = m.mut_configs().push_default();
        config.set_key(key.clone());
        config.set_value(value.clone());
    }
    m.set_is_promoted(mirror.is_promoted);
    m.set_created_ms(mirror.created_ms);
    m.set_rounds(mirror.rounds);
    mirror.last_round_ms.iter().for_each(|ms| m.set_last_round_ms(*ms));
    mirror.exclude.iter().for_each(|pattern| m.set_exclude(pattern.clone()));
    m.set_promoted_patterns(mirror.promoted_patterns.iter().cloned().collect());
    m
}

pub(super) fn mirror_from_proto(mut m: proto::Mirror) -> Decoded {
    reject_unknown_fields("Mirror", &m)?;
    m.get_configs().iter().try_for_each(|it| reject_unknown_fields("MirrorConfig", it))?;
    let configs = m.take_configs().into_iter().map(|mut it| (it.take_key(), it.take_value()));
    let mirror = m.has_pattern().then(|| Mirror {
        pattern: m.take_pattern(),
        source_cluster_id: m.take_source_cluster_id(),
        copies_acls: m.get_copies_acls(),
        configs: configs.collect(),
        is_promoted: m.get_is_promoted(),
        created_ms: m.get_created_ms(),
        rounds: m.get_rounds(),
        last_round_ms: m.has_last_round_ms().then(|| m.get_last_round_ms()),
        exclude: m.has_exclude().then(|| m.take_exclude()),
        promoted_patterns: m.take_promoted_patterns().into_iter().collect(),
    });
    Ok(MetadataRecord::Mirror { name: m.take_name(), mirror })
}

pub(super) fn topic_to_proto(id: &TopicId, topic: &MirroredTopic) -> proto::MirroredTopic {
    let mut m = proto::MirroredTopic::new();
    m.set_topic_id(encode::uuid(id));
    topic.mirror.iter().for_each(|name| m.set_mirror(name.clone()));
    m.set_source_id(encode::uuid(&topic.source_id));
    m.set_first_epoch(topic.first_epoch.0);
    m.set_partitions(topic.partitions);
    m.set_created_ms(topic.created_ms);
    topic.promoted_ms.iter().for_each(|ms| m.set_promoted_ms(*ms));
    if topic.is_forced {
        m.set_is_forced(true);
    }
    m
}

pub(super) fn topic_from_proto(mut m: proto::MirroredTopic) -> Decoded {
    const NAME: &str = "MirroredTopic";
    reject_unknown_fields(NAME, &m)?;
    let topic = MirroredTopic {
        mirror: m.has_mirror().then(|| m.take_mirror()),
        source_id: decode::uuid(NAME, "source_id", m.get_source_id())?,
        first_epoch: LeaderEpoch(m.get_first_epoch()),
        partitions: m.get_partitions(),
        created_ms: m.get_created_ms(),
        promoted_ms: m.has_promoted_ms().then(|| m.get_promoted_ms()),
        is_forced: m.get_is_forced(),
    };
    let topic_id = decode::uuid(NAME, "topic_id", m.get_topic_id())?;
    Ok(MetadataRecord::MirroredTopic { topic_id, topic })
}

pub(super) fn partition_to_proto(
    id: TopicIdPartition,
    state: MirroredPartition,
) -> proto::MirroredPartition {
    let mut m = proto::MirroredPartition::new();
    m.set_topic_id(encode::uuid(&id.topic_id));
    m.set_partition(id.partition);
    if let Some(stop) = state.stop {
        m.set_stop_cause(stop.cause as i32);
        m.set_stop_offset(stop.offset.0);
    }
    state.unverified_below.iter().for_each(|below| m.set_unverified_below(below.0));
    state.missed_below.iter().for_each(|below| m.set_missed_below(below.0));
    if let Some(cut_over) = state.cut_over {
        m.set_cut_over_offset(cut_over.offset.0);
        m.set_cut_over_epoch(cut_over.leader_epoch.0);
    }
    m
}

pub(super) fn partition_from_proto(m: &proto::MirroredPartition) -> Decoded {
    const NAME: &str = "MirroredPartition";
    reject_unknown_fields(NAME, m)?;
    let stop = || {
        let cause = StopCause::ALL.into_iter().find(|it| *it as i32 == m.get_stop_cause());
        let cause = cause.ok_or_else(|| invalid(NAME, "stop_cause", m.get_stop_cause()));
        cause.map(|cause| Stop { cause, offset: Offset(m.get_stop_offset()) })
    };
    let state = MirroredPartition {
        stop: m.has_stop_cause().then(stop).transpose()?,
        unverified_below: m.has_unverified_below().then(|| Offset(m.get_unverified_below())),
        missed_below: m.has_missed_below().then(|| Offset(m.get_missed_below())),
        cut_over: m.has_cut_over_offset().then(|| CutOver {
            offset: Offset(m.get_cut_over_offset()),
            leader_epoch: LeaderEpoch(m.get_cut_over_epoch()),
        }),
    };
    let topic_id = decode::uuid(NAME, "topic_id", m.get_topic_id())?;
    let id = TopicIdPartition { topic_id, partition: m.get_partition() };
    Ok(MetadataRecord::MirroredPartition { id, state })
}

pub(super) fn access_to_proto(
    mirror: &str,
    item: &AccessItem,
    is_copied: bool,
) -> proto::MirroredAccess {
    let mut m = proto::MirroredAccess::new();
    m.set_mirror(mirror.to_owned());
    match item {
        AccessItem::Acl(acl) => m.set_acl(security_codec::acl_to_proto(acl, true)),
        AccessItem::Quota(entity, kind) => {
            m.set_quota(security_codec::quota_to_proto(entity, *kind, None));
        }
    }
    m.set_is_copied(is_copied);
    m
}

pub(super) fn access_from_proto(mut m: proto::MirroredAccess) -> Decoded {
    reject_unknown_fields("MirroredAccess", &m)?;
    let record = match m.has_acl() {
        true => security_codec::acl_from_proto(m.take_acl())?,
        false => security_codec::quota_from_proto(m.get_quota())?,
    };
    let (item, _) = AccessItem::changed_by(record).expect("an ACL or a quota must name an item");
    let is_copied = m.get_is_copied();
    Ok(MetadataRecord::MirroredAccess { mirror: m.take_mirror(), item, is_copied })
}
