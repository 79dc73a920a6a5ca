//! Encodes Produce requests from batch templates, without copying large batches.

use bytes::{BufMut as _, Bytes, BytesMut};
use tidelog_protocol::ApiKey;
use tidelog_types::BATCH_HEADER_LEN;

use super::{
    produce_template::{BatchTemplate, EncodedBatch, IdempotenceFields},
    topic_set::TopicSet,
};
use crate::{args::LoadArgs, request_builders::PRODUCE_VERSION, run::now_ms};

const CLIENT_ID: &str = "tidelog-bench";
/// Records up to this size are copied into the frame, which costs less than another slice in a
/// vectored write.
const COPIED_BYTES_MAX: usize = 4096;
/// The size of a request with no topics, after the frame's length prefix.
const REQUEST_LEN: usize = 2 + 2 + 4 + 2 + CLIENT_ID.len() + 2 + 2 + 4 + 4;
/// The size of a topic without its name and partitions.
const TOPIC_LEN: usize = 2 + 4;
/// The size of a partition without its batch's records.
const PARTITION_LEN: usize = 4 + 4 + BATCH_HEADER_LEN;

/// The batches of one Produce request of [`PRODUCE_VERSION`], in ascending partition order.
pub(crate) struct ProduceRequest<'a> {
    pub args: &'a LoadArgs,
    pub topics: &'a TopicSet,
    /// Each partition's template, and the variant of it to send.
    pub batches: &'a [(&'a BatchTemplate, &'a EncodedBatch)],
}

impl ProduceRequest<'_> {
    /// Passes the frame to `push` in pieces. `idempotence` supplies each batch's producer fields.
    pub fn encode(
        &self,
        correlation_id: i32,
        mut idempotence: impl FnMut(&BatchTemplate) -> Option<IdempotenceFields>,
        mut push: impl FnMut(Bytes),
    ) {
        let (mut frame, now_ms) = (self.start_frame(correlation_id), now_ms());
        for batches in self.by_topic() {
            put_string(&mut frame, self.topics.locate(batches[0].0.partition).0);
            frame.put_i32(batches.len() as i32);
            for (template, batch) in batches {
                frame.put_i32(self.topics.locate(template.partition).1);
                frame.put_i32((BATCH_HEADER_LEN + batch.body.len()) as i32);
                frame.put_slice(&batch.stamp(now_ms, idempotence(template)));
                if batch.body.len() <= COPIED_BYTES_MAX {
                    frame.put_slice(&batch.body);
                } else {
                    push(frame.split().freeze());
                    push(batch.body.clone());
                }
            }
        }
        push(frame.freeze());
    }

    /// Allocates the frame, and encodes everything before the first topic.
    fn start_frame(&self, correlation_id: i32) -> BytesMut {
        let names = self.by_topic().map(|batches| self.topics.locate(batches[0].0.partition).0);
        let bodies = self.batches.iter().map(|(_, batch)| batch.body.len());
        let length = REQUEST_LEN
            + names.map(|name| TOPIC_LEN + name.len()).sum::<usize>()
            + bodies.clone().map(|body| PARTITION_LEN + body).sum::<usize>();
        let shared: usize = bodies.filter(|body| *body > COPIED_BYTES_MAX).sum();
        let mut frame = BytesMut::with_capacity(4 + length - shared);
        frame.put_i32(length as i32);
        frame.put_i16(ApiKey::Produce as i16);
        frame.put_i16(PRODUCE_VERSION);
        frame.put_i32(correlation_id);
        put_string(&mut frame, CLIENT_ID);
        frame.put_i16(-1); // no transactional id
        frame.put_i16(self.args.acks.wire());
        frame.put_i32(self.args.timeout_ms);
        frame.put_i32(self.by_topic().count() as i32);
        frame
    }

    fn by_topic(&self) -> impl Iterator<Item = &[(&BatchTemplate, &EncodedBatch)]> {
        self.batches
            .chunk_by(|(one, _), (next, _)| self.topics.share_topic(one.partition, next.partition))
    }
}

fn put_string(frame: &mut BytesMut, text: &str) {
    frame.put_i16(text.len() as i16);
    frame.put_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use kafka_protocol::{
        messages::{self, RequestHeader},
        protocol::Decodable as _,
        records::RecordBatchDecoder,
    };

    use super::*;
    use crate::load::{
        produce_template::{templates, tests::load},
        topic_set::tests::two_topics,
    };

    #[test]
    fn a_request_for_several_topics_decodes_with_an_independent_decoder() {
        for size in [10, 2 * COPIED_BYTES_MAX] {
            let args = load(&format!("--message-size {size} --batch-records 2 --acks 1"));
            let templates = templates(&args, &[0, 2, 4]);
            let batches: Vec<_> = templates.iter().map(|t| (t, &t.variants[0])).collect();
            let mut frame = Vec::new();
            let request = ProduceRequest { args: &args, topics: &two_topics(), batches: &batches };
            request.encode(77, |_| None, |piece| frame.extend_from_slice(&piece));
            assert_eq!(frame[..4], (frame.len() as u32 - 4).to_be_bytes());
            let mut frame = Bytes::from(frame).split_off(4);
            assert_eq!(RequestHeader::decode(&mut frame, 1).unwrap().correlation_id, 77);
            let decoded = messages::ProduceRequest::decode(&mut frame, PRODUCE_VERSION).unwrap();
            assert_eq!((decoded.acks, decoded.timeout_ms, frame.len()), (1, 30_000, 0));
            let mut found = Vec::new();
            for topic in &decoded.topic_data {
                for partition in &topic.partition_data {
                    let mut batch = partition.records.clone().unwrap();
                    let records = RecordBatchDecoder::decode(&mut batch).unwrap().records;
                    found.push((topic.name.as_str(), partition.index, records.len()));
                }
            }
            assert_eq!(found, [("a", 0, 2), ("a", 2, 2), ("b", 1, 2)]);
            assert_eq!(decoded.topic_data.len(), 2);
        }
    }
}
