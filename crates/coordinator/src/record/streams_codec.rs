//! Encodes and decodes the records of Streams groups. Keys and values are Kafka's, in version 0.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tidelog_types::streams_messages::{
    CopartitionGroup, InternalTopic, StreamsMember, Subtopology, TaskAssignment, TaskId, Tasks,
    Topology, UserEndpoint, by_subtopology,
};

use super::modern_codec::{Value, decode_value, encode_value};
use super::streams::{CurrentTasks, HeldTasks, StreamsRecord};
use super::{GroupRecord, RecordError, reader::Reader, writer::Writer};
use crate::modern_request::GroupKind;

/// The numbers with which the keys begin.
const EPOCH: i16 = 17;
const MEMBER: i16 = 19;
const TARGET_EPOCH: i16 = 20;
const TARGET: i16 = 21;
const ASSIGNMENT: i16 = 22;
const TOPOLOGY: i16 = 23;

/// Kafka's member states, which differ from those of consumer groups.
const STABLE: i8 = 1;
const UNREVOKED_TASKS: i8 = 2;
const UNRELEASED_TASKS: i8 = 3;

/// The kind of group whose two epoch records have the same layout.
const LAYOUT: GroupKind = GroupKind::Share;

pub(crate) fn encode(group_id: &str, record: &StreamsRecord) -> (Bytes, Option<Bytes>) {
    use StreamsRecord as R;
    let (number, member_id, value) = match record {
        R::Epoch(value) => (EPOCH, None, encode_value(LAYOUT, value)),
        R::Topology(value) => (TOPOLOGY, None, encode_value(LAYOUT, value)),
        R::Member(id, value) => (MEMBER, Some(id), encode_value(LAYOUT, value)),
        R::TargetEpoch(value) => (TARGET_EPOCH, None, encode_value(LAYOUT, value)),
        R::Target(id, value) => (TARGET, Some(id), encode_value(LAYOUT, value)),
        R::Assignment(id, value) => (ASSIGNMENT, Some(id), encode_value(LAYOUT, value)),
    };
    let mut key = BytesMut::from(&number.to_be_bytes()[..]);
    let mut out = Writer::non_flexible(&mut key);
    out.string(group_id);
    member_id.inspect(|id| out.string(id));
    (key.freeze(), value)
}

pub(super) fn is_key(number: i16) -> bool {
    matches!(number, EPOCH | MEMBER..=TOPOLOGY)
}

/// Decodes the rest of a key whose number passes [`is_key`].
pub(super) fn decode(
    number: i16,
    key: &mut Reader,
    value: Option<&Bytes>,
) -> Result<GroupRecord, RecordError> {
    use StreamsRecord as R;
    let group_id = key.string("a group id")?.into();
    let mut member_id = || key.string("a member id").map(Arc::from);
    let record = match number {
        EPOCH => R::Epoch(decode_value(LAYOUT, value)?),
        TOPOLOGY => R::Topology(decode_value(LAYOUT, value)?),
        MEMBER => R::Member(member_id()?, decode_value(LAYOUT, value)?),
        TARGET_EPOCH => R::TargetEpoch(decode_value(LAYOUT, value)?),
        TARGET => R::Target(member_id()?, decode_value(LAYOUT, value)?),
        ASSIGNMENT => R::Assignment(member_id()?, decode_value(LAYOUT, value)?),
        _ => unreachable!("key {number} doesn't belong to a Streams group"),
    };
    Ok(GroupRecord::Streams { group_id, record })
}

impl Value for Topology {
    fn write(&self, _: GroupKind, out: &mut Writer<'_>) {
        out.i32(self.epoch);
        write_structs(&self.subtopologies, out, write_subtopology);
        out.no_tags();
    }

    fn read(_: GroupKind, from: &mut Reader) -> Result<Self, RecordError> {
        let epoch = from.i32("an epoch")?;
        let subtopologies = read_structs(from, "the subtopologies", read_subtopology)?;
        Ok(Topology { epoch, subtopologies })
    }
}

fn write_subtopology(it: &Subtopology, out: &mut Writer<'_>) {
    out.string(&it.id);
    out.list(it.source_topics.iter(), |out, name| out.string(name));
    out.list(it.source_patterns.iter(), |out, pattern| out.string(pattern));
    write_structs(&it.changelog_topics, out, write_topic);
    out.list(it.repartition_sinks.iter(), |out, name| out.string(name));
    write_structs(&it.repartition_sources, out, write_topic);
    write_structs(&it.copartition_groups, out, |group, out| {
        for indexes in [&group.source_topics, &group.source_patterns, &group.repartition_sources] {
            out.list(indexes.iter(), |out, index| out.raw(&index.to_be_bytes()));
        }
    });
}

fn read_subtopology(from: &mut Reader) -> Result<Subtopology, RecordError> {
    let names = |from: &mut Reader| from.list("the topics", |from| from.string("a topic"));
    let indexes = |from: &mut Reader| from.list("the indexes", |from| from.i16("an index"));
    Ok(Subtopology {
        id: from.string("a subtopology id")?.into(),
        source_topics: names(from)?,
        source_patterns: names(from)?,
        changelog_topics: read_structs(from, "the changelogs", read_topic)?,
        repartition_sinks: names(from)?,
        repartition_sources: read_structs(from, "the repartition topics", read_topic)?,
        copartition_groups: read_structs(from, "the copartition groups", |from| {
            Ok(CopartitionGroup {
                source_topics: indexes(from)?,
                source_patterns: indexes(from)?,
                repartition_sources: indexes(from)?,
            })
        })?,
    })
}

fn write_topic(topic: &InternalTopic, out: &mut Writer<'_>) {
    out.string(&topic.name);
    out.i32(topic.partitions);
    out.raw(&topic.replication_factor.to_be_bytes());
    write_structs(&topic.configs, out, write_pair);
}

fn read_topic(from: &mut Reader) -> Result<InternalTopic, RecordError> {
    Ok(InternalTopic {
        name: from.string("a topic")?,
        partitions: from.i32("a partition count")?,
        replication_factor: from.i16("a replication factor")?,
        configs: read_structs(from, "a topic's settings", read_pair)?,
    })
}

impl Value for StreamsMember {
    fn write(&self, _: GroupKind, out: &mut Writer<'_>) {
        out.nullable_string(self.instance_id.as_deref());
        out.nullable_string(self.rack_id.as_deref());
        out.string(&self.client_id);
        out.string(&self.client_host);
        out.i32(self.rebalance_timeout_ms);
        out.i32(self.topology_epoch);
        out.string(&self.process_id);
        out.raw(&i8::to_be_bytes(if self.endpoint.is_some() { 1 } else { -1 }));
        if let Some(endpoint) = &self.endpoint {
            out.string(&endpoint.host);
            out.raw(&endpoint.port.to_be_bytes());
            out.no_tags();
        }
        write_structs(&self.client_tags, out, write_pair);
        out.no_tags();
    }

    fn read(_: GroupKind, from: &mut Reader) -> Result<Self, RecordError> {
        Ok(StreamsMember {
            instance_id: from.nullable_string("an instance id")?.map(Arc::from),
            rack_id: from.nullable_string("a rack")?.map(Arc::from),
            client_id: from.string("a client id")?.into(),
            client_host: from.string("a client's address")?.into(),
            rebalance_timeout_ms: from.i32("a rebalance timeout")?,
            topology_epoch: from.i32("an epoch")?,
            process_id: from.string("a process id")?.into(),
            endpoint: (from.i8("an endpoint")? >= 0).then(|| read_endpoint(from)).transpose()?,
            client_tags: read_structs(from, "the client tags", read_pair)?,
        })
    }
}

fn read_endpoint(from: &mut Reader) -> Result<UserEndpoint, RecordError> {
    let host = from.string("a host")?;
    let port = from.i16("a port")?.cast_unsigned();
    from.tagged_fields(|_, _| ()).map(|()| UserEndpoint { host, port })
}

impl Value for TaskAssignment {
    fn write(&self, _: GroupKind, out: &mut Writer<'_>) {
        let warmup = Tasks::new();
        [&self.active, &self.standby, &warmup].into_iter().for_each(|it| write_tasks(it, out));
        out.no_tags();
    }

    fn read(_: GroupKind, from: &mut Reader) -> Result<Self, RecordError> {
        Ok(read_held(from, 0)?.without_epochs())
    }
}

impl Value for CurrentTasks {
    fn write(&self, _: GroupKind, out: &mut Writer<'_>) {
        let state = match self.awaits_release {
            _ if !self.revoking.is_empty() => UNREVOKED_TASKS,
            true => UNRELEASED_TASKS,
            false => STABLE,
        };
        out.i32(self.epoch);
        out.i32(self.previous_epoch);
        out.raw(&state.to_be_bytes());
        write_held(&self.assigned, out);
        write_held(&self.revoking, out);
        out.no_tags();
    }

    fn read(_: GroupKind, from: &mut Reader) -> Result<Self, RecordError> {
        let epoch = from.i32("an epoch")?;
        Ok(CurrentTasks {
            epoch,
            previous_epoch: from.i32("an epoch")?,
            awaits_release: from.i8("a member's state")? == UNRELEASED_TASKS,
            assigned: read_held(from, epoch)?,
            revoking: read_held(from, epoch)?,
        })
    }
}

fn write_held(held: &HeldTasks, out: &mut Writer<'_>) {
    let mut epochs = held.active.values().copied();
    out.list(by_subtopology(held.active.keys()).into_iter(), |out, (id, partitions)| {
        out.string(id);
        out.list(partitions.iter().copied(), Writer::i32);
        out.first_tag(|out| out.list(epochs.by_ref().take(partitions.len()), Writer::i32));
    });
    write_tasks(&held.standby, out);
    write_tasks(&Tasks::new(), out); // the warm-up tasks
}

fn read_held(from: &mut Reader, default_epoch: i32) -> Result<HeldTasks, RecordError> {
    let active = read_tasks(from, default_epoch)?;
    let standby = read_tasks(from, default_epoch)?.into_keys().collect();
    read_tasks(from, default_epoch)?; // the warm-up tasks
    Ok(HeldTasks { active, standby })
}

fn write_tasks(tasks: &Tasks, out: &mut Writer<'_>) {
    write_structs(&by_subtopology(tasks), out, |(id, partitions), out| {
        out.string(id);
        out.list(partitions.iter().copied(), Writer::i32);
    });
}

fn read_tasks(from: &mut Reader, default_epoch: i32) -> Result<BTreeMap<TaskId, i32>, RecordError> {
    let numbers = |from: &mut Reader| from.list::<_, Vec<_>>("the tasks", |it| it.i32("a task"));
    let mut tasks = BTreeMap::new();
    for _ in 0..from.count("the subtopologies", 1)? {
        let id: Arc<str> = from.string("a subtopology id")?.into();
        let partitions = numbers(from)?;
        let mut epochs = from.first_tag(numbers)?.into_iter().flatten();
        for partition in partitions {
            let task = TaskId { subtopology: id.clone(), partition };
            tasks.insert(task, epochs.next().unwrap_or(default_epoch));
        }
    }
    Ok(tasks)
}

fn write_pair((key, value): &(String, String), out: &mut Writer<'_>) {
    out.string(key);
    out.string(value);
}

fn read_pair(from: &mut Reader) -> Result<(String, String), RecordError> {
    Ok((from.string("a key")?, from.string("a value")?))
}

/// Writes an array of structs without tagged fields.
fn write_structs<T>(items: &[T], out: &mut Writer<'_>, write: impl Fn(&T, &mut Writer<'_>)) {
    out.list(items.iter(), |out, item| {
        write(item, out);
        out.no_tags();
    });
}

/// Reads an array of structs, and skips their tagged fields.
fn read_structs<T>(
    from: &mut Reader,
    field: &'static str,
    read: impl Fn(&mut Reader) -> Result<T, RecordError>,
) -> Result<Vec<T>, RecordError> {
    from.list(field, |from| {
        let item = read(from)?;
        from.tagged_fields(|_, _| ()).map(|()| item)
    })
}
