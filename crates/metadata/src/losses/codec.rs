//! Encodes an entry as the key and the value of a config.

use crc_fast::{CrcAlgorithm, checksum};
use tidelog_types::{
    Offset, TopicId,
    recorded_loss::{LossKey, LossKind, LossReport, RecordedLoss},
};

use super::EntryState;

/// Returns the id by which an operator acknowledges an entry. It changes with the entry, so it
/// names only what the operator has seen.
#[must_use]
pub fn loss_id(loss: &RecordedLoss) -> String {
    let text = encode_key(EntryState::Open, &loss.report.key) + "=" + &encode_value(loss);
    format!("{:016x}", checksum(CrcAlgorithm::Crc64Nvme, text.as_bytes()))
}

pub(crate) fn encode_key(state: EntryState, key: &LossKey) -> String {
    let LossKey { kind, topic, topic_id, partition, subject } = key;
    let state = match state {
        EntryState::Open => "loss",
        EntryState::Acknowledged => "acknowledged",
    };
    let partition = partition.map(|it| it.to_string()).unwrap_or_default();
    // A mirror's source may send any text as a topic's name.
    let topic = topic.replace('%', "%25").replace('/', "%2F");
    format!("{state}/{}/{topic}/{topic_id}/{partition}/{subject}", kind.code())
}

pub(crate) fn decode_key(text: &str) -> Option<(EntryState, LossKey)> {
    let mut fields = text.splitn(6, '/');
    let state = match fields.next()? {
        "loss" => EntryState::Open,
        "acknowledged" => EntryState::Acknowledged,
        _ => return None,
    };
    let key = LossKey {
        kind: LossKind::from_code(fields.next()?.parse().ok()?),
        topic: fields.next()?.replace("%2F", "/").replace("%25", "%"),
        topic_id: TopicId::parse(fields.next()?)?,
        partition: match fields.next()? {
            "" => None,
            number => Some(number.parse().ok()?),
        },
        subject: fields.next()?.to_owned(),
    };
    Some((state, key))
}

pub(super) fn encode_value(RecordedLoss { report, first_ms, last_ms }: &RecordedLoss) -> String {
    let ranges = report.offsets.iter().map(|it| format!("{}..{}", it.start.0, it.end.0));
    let offsets = Vec::from_iter(ranges).join(",");
    format!("{first_ms}/{last_ms}/{}/{offsets}/{}", report.count, report.detail)
}

pub(super) fn decode_value(key: LossKey, text: &str) -> Option<RecordedLoss> {
    let range = |text: &str| {
        let (start, end) = text.split_once("..")?;
        Some(Offset(start.parse().ok()?)..Offset(end.parse().ok()?))
    };
    let mut fields = text.splitn(5, '/');
    Some(RecordedLoss {
        first_ms: fields.next()?.parse().ok()?,
        last_ms: fields.next()?.parse().ok()?,
        report: LossReport {
            key,
            count: fields.next()?.parse().ok()?,
            offsets: fields.next()?.split_terminator(',').map(range).collect::<Option<_>>()?,
            detail: fields.next()?.to_owned(),
        },
    })
}
