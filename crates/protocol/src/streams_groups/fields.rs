//! The layouts of the values inside the messages of Streams groups, and a decoder with a memory
//! budget.

use std::sync::Arc;

use tidelog_types::streams_messages::{
    CopartitionGroup, DescribedStreamsMember, EndpointPartitions, InternalTopic, PartitionsByTopic,
    StreamsMember, StreamsStatus, StreamsStatusCode, Subtopology, TaskAssignment, TaskId,
    TaskOffsets, Tasks, Topology, UserEndpoint, by_subtopology,
};

use crate::{
    error::Malformed,
    primitive_types::{Reader, Writer as _},
};

/// The byte that stands for an absent struct.
pub(super) const NULL_STRUCT: u8 = 0xff;
/// The memory of an entry in a set or map of tasks whose nodes are half full.
const TASK_BYTES: usize = 80;
/// The longest subtopology id in a list of tasks. Sorting compares it for each partition.
const SUBTOPOLOGY_ID_BYTES_MAX: usize = 255;

/// Returns the memory that decoding a message of this size may allocate.
pub(crate) fn memory_max(message_bytes: usize) -> usize {
    message_bytes.saturating_mul(32).min(64 << 20)
}

/// Reads values, and fails before they exceed [`memory_max`].
pub(super) struct Decoder<'a> {
    pub reader: Reader<'a>,
    memory_left: usize,
}

pub(super) trait Read: Sized {
    fn read(from: &mut Decoder<'_>) -> Result<Self, Malformed>;
}

pub(super) trait Write {
    fn write(&self, to: &mut Vec<u8>);
}

impl<'a> Decoder<'a> {
    pub fn new(bytes: &'a [u8]) -> Decoder<'a> {
        Decoder { reader: Reader::new(bytes), memory_left: memory_max(bytes.len()) }
    }

    pub fn read<T: Read>(&mut self) -> Result<T, Malformed> {
        T::read(self)
    }

    /// Reads a string or an array that may be null.
    pub fn nullable<T: Read>(&mut self) -> Result<Option<T>, Malformed> {
        match self.reader.clone().count(true)? {
            Some(_) => self.read().map(Some),
            None => self.reader.count(true).map(|_| None),
        }
    }

    pub fn nullable_struct<T>(
        &mut self,
        read: fn(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Option<T>, Malformed> {
        (self.reader.int8()? >= 0).then(|| read(self)).transpose()
    }

    /// Skips the tagged fields that follow `value`.
    pub fn end_struct<T>(&mut self, value: T) -> Result<T, Malformed> {
        self.reader.skip_tagged_fields().map(|_| value)
    }

    /// Reads a topology as it is written: with fewer fields than in a heartbeat.
    pub fn described_topology(&mut self) -> Result<Topology, Malformed> {
        let epoch = self.read()?;
        let count = self.reader.count_of(true, 1)?.unwrap_or(0);
        let subtopologies = self.items(count, |from| {
            let subtopology = Subtopology {
                id: from.read()?,
                source_topics: from.read()?,
                repartition_sinks: from.read()?,
                changelog_topics: from.read()?,
                repartition_sources: from.read()?,
                ..Subtopology::default()
            };
            from.end_struct(subtopology)
        })?;
        self.end_struct(Topology { epoch, subtopologies })
    }

    fn items<T>(
        &mut self,
        count: usize,
        read: fn(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        self.reserve(count.saturating_mul(size_of::<T>()))?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(read(self)?);
        }
        Ok(items)
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), Malformed> {
        let left = self.memory_left.checked_sub(bytes);
        self.memory_left = left.ok_or(self.reader.malformed("a message needs too much memory"))?;
        Ok(())
    }

    fn task(&mut self, subtopology: Arc<str>) -> Result<TaskId, Malformed> {
        if subtopology.len() > SUBTOPOLOGY_ID_BYTES_MAX {
            return Err(self.reader.malformed("a subtopology id is too long"));
        }
        self.reserve(TASK_BYTES)?;
        Ok(TaskId { subtopology, partition: self.read()? })
    }
}

pub(super) fn write_nullable_struct<T: Write>(value: Option<&T>, to: &mut Vec<u8>) {
    let Some(value) = value else { return to.push(NULL_STRUCT) };
    to.push(1);
    value.write(to);
}

/// Implements [`Read`] or [`Write`] for a struct with these fields, in wire order.
macro_rules! layout {
    (Read for $name:ident: $($field:ident),*) => {
        impl Read for $name {
            fn read(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
                let value = $name { $($field: from.read()?),* };
                from.end_struct(value)
            }
        }
    };
    (Write for $name:ident: $($field:ident),*) => {
        impl Write for $name {
            fn write(&self, to: &mut Vec<u8>) {
                $(self.$field.write(to);)*
                to.put_no_tagged_fields(true);
            }
        }
    };
    ($name:ident: $($field:ident),*) => {
        layout!(Read for $name: $($field),*);
        layout!(Write for $name: $($field),*);
    };
}

layout!(Topology: epoch, subtopologies);
layout!(Read for Subtopology: id, source_topics, source_patterns, changelog_topics,
    repartition_sinks, repartition_sources, copartition_groups);
layout!(Write for Subtopology: id, source_topics, repartition_sinks, changelog_topics,
    repartition_sources);
layout!(InternalTopic: name, partitions, replication_factor, configs);
layout!(Read for CopartitionGroup: source_topics, source_patterns, repartition_sources);
layout!(UserEndpoint: host, port);
layout!(Write for EndpointPartitions: endpoint, active, standby);
layout!(StreamsStatus: code, detail);

impl Read for DescribedStreamsMember {
    fn read(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let member = DescribedStreamsMember {
            member_id: from.read()?,
            member_epoch: from.read()?,
            metadata: StreamsMember {
                instance_id: from.nullable()?,
                rack_id: from.nullable()?,
                client_id: from.read()?,
                client_host: from.read()?,
                topology_epoch: from.read()?,
                process_id: from.read()?,
                endpoint: from.nullable_struct(Decoder::read)?,
                client_tags: from.read()?,
                ..StreamsMember::default()
            },
            task_offsets: from.read()?,
            task_end_offsets: from.read()?,
            assignment: from.read()?,
            target: from.read()?,
        };
        from.read::<bool>()?; // whether the member is classic
        from.end_struct(member)
    }
}

impl Write for DescribedStreamsMember {
    fn write(&self, to: &mut Vec<u8>) {
        let metadata = &self.metadata;
        self.member_id.write(to);
        self.member_epoch.write(to);
        metadata.instance_id.write(to);
        metadata.rack_id.write(to);
        metadata.client_id.write(to);
        metadata.client_host.write(to);
        metadata.topology_epoch.write(to);
        metadata.process_id.write(to);
        write_nullable_struct(metadata.endpoint.as_ref(), to);
        metadata.client_tags.write(to);
        self.task_offsets.write(to);
        self.task_end_offsets.write(to);
        self.assignment.write(to);
        self.target.write(to);
        to.push(0); // the member is not classic
        to.put_no_tagged_fields(true);
    }
}

impl Read for TaskAssignment {
    fn read(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let assignment = TaskAssignment { active: from.read()?, standby: from.read()? };
        from.read::<Tasks>()?; // warm-up tasks
        from.end_struct(assignment)
    }
}

impl Write for TaskAssignment {
    fn write(&self, to: &mut Vec<u8>) {
        for tasks in [&self.active, &self.standby, &Tasks::new()] {
            tasks.write(to);
        }
        to.put_no_tagged_fields(true);
    }
}

impl Read for Tasks {
    fn read(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let mut tasks = Tasks::new();
        for _ in 0..from.reader.required_count(true)? {
            let subtopology: Arc<str> = from.read()?;
            for _ in 0..from.reader.required_count(true)? {
                tasks.insert(from.task(Arc::clone(&subtopology))?);
            }
            from.reader.skip_tagged_fields()?;
        }
        Ok(tasks)
    }
}

impl Write for Tasks {
    fn write(&self, to: &mut Vec<u8>) {
        by_subtopology(self).write(to);
    }
}

impl Read for TaskOffsets {
    fn read(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let mut offsets = TaskOffsets::new();
        for _ in 0..from.reader.required_count(true)? {
            let subtopology = from.read()?;
            offsets.insert(from.task(subtopology)?, from.reader.int64()?);
            from.reader.skip_tagged_fields()?;
        }
        Ok(offsets)
    }
}

impl Write for TaskOffsets {
    fn write(&self, to: &mut Vec<u8>) {
        to.put_count(true, Some(self.len()));
        for (task, offset) in self {
            task.subtopology.write(to);
            to.put_int32(task.partition);
            to.put_int64(*offset);
            to.put_no_tagged_fields(true);
        }
    }
}

impl Write for PartitionsByTopic {
    fn write(&self, to: &mut Vec<u8>) {
        Vec::from_iter(self).write(to);
    }
}

impl Read for StreamsStatusCode {
    /// Reads one of the codes that keep a group from running.
    fn read(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        match from.reader.int8()? {
            1 => Ok(StreamsStatusCode::MissingSourceTopics),
            2 => Ok(StreamsStatusCode::IncorrectlyPartitionedTopics),
            3 => Ok(StreamsStatusCode::MissingInternalTopics),
            4 => Ok(StreamsStatusCode::ShutdownApplication),
            _ => Err(from.reader.malformed("a status code is unknown")),
        }
    }
}

impl Write for StreamsStatusCode {
    fn write(&self, to: &mut Vec<u8>) {
        to.push(*self as u8);
    }
}

macro_rules! integers {
    ($($integer:ty),*) => {$(
        impl Read for $integer {
            fn read(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
                from.reader.array().map(Self::from_be_bytes)
            }
        }

        impl Write for $integer {
            fn write(&self, to: &mut Vec<u8>) {
                to.raw(&self.to_be_bytes());
            }
        }
    )*};
}

integers!(i16, u16, i32);

macro_rules! strings {
    ($($string:ty),*) => {$(
        impl Read for $string {
            fn read(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
                let text = from.reader.owned_text()?;
                from.reserve(text.len()).map(|()| text.into())
            }
        }

        impl Write for $string {
            fn write(&self, to: &mut Vec<u8>) {
                to.put_string(true, Some(self));
            }
        }
    )*};
}

strings!(String, Arc<str>);

impl Read for bool {
    fn read(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        Ok(from.reader.int8()? != 0)
    }
}

impl<T: Read> Read for Vec<T> {
    fn read(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let count = from.reader.required_count(true)?;
        from.items(count, Decoder::read)
    }
}

impl<T: Write> Write for Vec<T> {
    fn write(&self, to: &mut Vec<u8>) {
        to.put_count(true, Some(self.len()));
        self.iter().for_each(|item| item.write(to));
    }
}

/// A struct of two fields.
impl<K: Read, V: Read> Read for (K, V) {
    fn read(from: &mut Decoder<'_>) -> Result<Self, Malformed> {
        let pair = (from.read()?, from.read()?);
        from.end_struct(pair)
    }
}

impl<K: Write, V: Write> Write for (K, V) {
    fn write(&self, to: &mut Vec<u8>) {
        self.0.write(to);
        self.1.write(to);
        to.put_no_tagged_fields(true);
    }
}

/// A string or an array that may be null.
impl<T: Write> Write for Option<T> {
    fn write(&self, to: &mut Vec<u8>) {
        match self {
            Some(value) => value.write(to),
            None => to.put_count(true, None),
        }
    }
}

impl<T: Write> Write for &T {
    fn write(&self, to: &mut Vec<u8>) {
        T::write(self, to);
    }
}
