//! Decodes the topic arrays of Produce and Fetch requests into two flat vectors, each allocated
//! once.

use std::ops::Range;

use bytes::Bytes;
use kafka_protocol::protocol::StrBytes;
use tidelog_types::{TopicId, Uuid};

use crate::{
    ApiKey,
    error::{Malformed, RequestError},
    header::text,
    primitive_types::{Reader, Writer},
};

/// The memory that decoded topics may use in addition to the size-based limit: the crate's
/// guaranteed 64 KiB, minus the overhead of slicing a frame.
pub(crate) const SLACK_BYTES: usize = 63 * 1024;
/// The minimum encoded size of a partition: its index.
const PARTITION_BYTES_MIN: usize = 4;

/// A topic's name or id as given in a request. The response uses the same form.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TopicRef {
    /// By name, in Produce up to version 12 and Fetch up to 12.
    Name(StrBytes),
    /// By topic id, in later versions (KIP-516).
    Id(TopicId),
}

impl TopicRef {
    /// A copy that doesn't keep the request's frame in memory.
    #[must_use]
    pub fn detached(&self) -> TopicRef {
        match self {
            TopicRef::Name(name) => TopicRef::Name(StrBytes::from_string(name.as_str().to_owned())),
            TopicRef::Id(id) => TopicRef::Id(*id),
        }
    }

    /// Appends the topic as the request named it.
    pub(crate) fn put(&self, flexible: bool, out: &mut Vec<u8>) {
        match self {
            TopicRef::Name(name) => out.put_string(flexible, Some(name)),
            TopicRef::Id(id) => out.raw(&id.0),
        }
    }

    /// Returns the approximate encoded size of the name or id.
    pub(crate) fn wire_bytes(&self) -> usize {
        match self {
            TopicRef::Name(name) => name.len() + 3,
            TopicRef::Id(id) => id.0.len(),
        }
    }
}

/// Topics in the request's order, each with its partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Topics<P> {
    /// Each topic with the end index of its partitions in `partitions`.
    topics: Vec<(TopicRef, usize)>,
    partitions: Vec<P>,
}

/// The version-dependent layout of a topic array, and the memory limit for decoding it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TopicsLayout {
    pub(crate) api_key: ApiKey,
    pub(crate) flexible: bool,
    pub(crate) has_ids: bool,
    pub(crate) body_bytes: usize,
    /// The memory limit for the decoded topics and partitions.
    pub(crate) memory_bytes_max: usize,
}

/// An element encountered while scanning a topic array.
enum Element<R> {
    /// A topic and its declared number of partitions.
    Topic(RawTopicRef, usize),
    Partition(R),
}

/// The byte range of a topic's name, or the topic's id.
enum RawTopicRef {
    Name(Range<usize>),
    Id(TopicId),
}

impl<P> Default for Topics<P> {
    fn default() -> Self {
        Topics { topics: Vec::new(), partitions: Vec::new() }
    }
}

impl<P> Topics<P> {
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&TopicRef, &[P])> {
        let mut start = 0;
        self.topics.iter().map(move |(topic, end)| {
            let partitions = &self.partitions[start..*end];
            start = *end;
            (topic, partitions)
        })
    }

    /// Returns the bytes allocated by the two vectors.
    pub(crate) fn memory_bytes(&self) -> usize {
        Topics::<P>::memory_bytes_of(self.topics.capacity(), self.partitions.capacity())
    }

    fn memory_bytes_of(topic_count: usize, partition_count: usize) -> usize {
        topic_count * size_of::<(TopicRef, usize)>() + partition_count * size_of::<P>()
    }

    /// Decodes a topic array. `read` parses one partition, and `keep` converts it to the stored
    /// type.
    pub(crate) fn decode<R>(
        layout: TopicsLayout,
        body: &Bytes,
        reader: &mut Reader<'_>,
        read: impl Fn(&mut Reader<'_>) -> Result<R, Malformed>,
        keep: impl Fn(R) -> P,
    ) -> Result<Topics<P>, RequestError> {
        let mut decoded = Topics::default();
        if reader.clone().required_count(layout.flexible)? > 1 {
            let (topic_count, partition_count) = count(layout, reader.clone(), &read)?;
            decoded.reserve(layout, topic_count, partition_count)?;
        }
        walk(layout, reader, read, |element| {
            match element {
                Element::Topic(topic, partition_count) => {
                    decoded.reserve(layout, 1, partition_count)?;
                    decoded.topics.push((topic.resolve(body)?, decoded.partitions.len()));
                }
                Element::Partition(partition) => {
                    decoded.partitions.push(keep(partition));
                    let (_, end) = decoded
                        .topics
                        .last_mut()
                        .expect("a request's topic must be decoded before its partitions");
                    *end = decoded.partitions.len();
                }
            }
            Ok(())
        })?;
        let kept = decoded.memory_bytes();
        assert!(
            kept <= layout.memory_bytes_max,
            "the decoded request uses {kept} bytes of memory; the limit is {}",
            layout.memory_bytes_max
        );
        Ok(decoded)
    }

    /// Reserves capacity for the declared topics and partitions, or fails if that exceeds the
    /// request's memory limit. Allocates nothing if the capacity already suffices.
    fn reserve(
        &mut self,
        layout: TopicsLayout,
        topic_count: usize,
        partition_count: usize,
    ) -> Result<(), RequestError> {
        let memory_bytes = Topics::<P>::memory_bytes_of(
            self.topics.len() + topic_count,
            self.partitions.len() + partition_count,
        );
        if memory_bytes > layout.memory_bytes_max {
            let api = layout.api_key.name();
            return Err(RequestError::TooCostly { api, bytes: layout.body_bytes, memory_bytes });
        }
        self.topics.reserve_exact(topic_count);
        self.partitions.reserve_exact(partition_count);
        Ok(())
    }
}

impl RawTopicRef {
    fn resolve(self, body: &Bytes) -> Result<TopicRef, Malformed> {
        Ok(match self {
            RawTopicRef::Name(range) => TopicRef::Name(text(body.slice(range))?),
            RawTopicRef::Id(id) => TopicRef::Id(id),
        })
    }
}

/// Counts the topics and partitions in a first pass, so that each vector is allocated once.
fn count<R>(
    layout: TopicsLayout,
    mut ahead: Reader<'_>,
    read: impl Fn(&mut Reader<'_>) -> Result<R, Malformed>,
) -> Result<(usize, usize), RequestError> {
    let (mut topic_count, mut partition_count) = (0, 0);
    walk(layout, &mut ahead, read, |element| {
        match element {
            Element::Topic(..) => topic_count += 1,
            Element::Partition(_) => partition_count += 1,
        }
        Ok(())
    })?;
    Ok((topic_count, partition_count))
}

fn walk<R>(
    layout: TopicsLayout,
    reader: &mut Reader<'_>,
    read: impl Fn(&mut Reader<'_>) -> Result<R, Malformed>,
    mut visit: impl FnMut(Element<R>) -> Result<(), RequestError>,
) -> Result<(), RequestError> {
    for _ in 0..reader.required_count(layout.flexible)? {
        let topic = match layout.has_ids {
            true => RawTopicRef::Id(Uuid(reader.array()?)),
            false => RawTopicRef::Name(reader.required_string(layout.flexible)?),
        };
        let partition_count = reader
            .count_of(layout.flexible, PARTITION_BYTES_MIN)?
            .ok_or_else(|| reader.malformed("a non-nullable array is null"))?;
        visit(Element::Topic(topic, partition_count))?;
        for _ in 0..partition_count {
            visit(Element::Partition(read(reader)?))?;
        }
        if layout.flexible {
            reader.skip_tagged_fields()?;
        }
    }
    Ok(())
}
