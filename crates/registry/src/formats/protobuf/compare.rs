//! Compares two Protobuf schemas by Confluent's rules: messages by name, and fields by number.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    ProtobufSchema, Symbol,
    tree::{Field, File, Message, MessageField, full_name},
};
use crate::{formats::Problem, job::Sides};

/// The scalar types that have the same encoding. An enum counts as `int32`.
const INTERCHANGEABLE: [&[&str]; 5] = [
    &["int32", "uint32", "int64", "uint64", "bool"],
    &["sint32", "sint64"],
    &["fixed32", "sfixed32"],
    &["fixed64", "sfixed64"],
    &["string", "bytes"],
];

/// The normalized messages of a schema and its references, by their full names.
type Messages<'a> = BTreeMap<String, &'a Message>;
/// A message's fields by their numbers.
type Fields<'a> = BTreeMap<i32, MessageField<'a>>;

/// What must be equal in two normalized fields.
#[derive(PartialEq, Eq)]
struct Encoding<'a> {
    map_key: Option<&'a str>,
    /// The first of the interchangeable scalar types, or the full name of a message.
    value: &'a str,
    is_group: bool,
}

struct Comparison<'a> {
    reader: &'a ProtobufSchema,
    writer: &'a ProtobufSchema,
    sides: &'a Sides,
}

pub(super) fn problems(
    reader: &ProtobufSchema,
    writer: &ProtobufSchema,
    sides: &Sides,
) -> Vec<Problem> {
    let Sides { reader: reads, writer: writes } = sides;
    let package = &reader.file.package;
    let written_package = &writer.file.package;
    if package != written_package {
        let text = format!("{reads} has {package:?}, but {writes} has {written_package:?}");
        return vec![Problem::new("PACKAGE_CHANGED", text)];
    }
    let own_files = normalized_files(reader);
    let other_files = normalized_files(writer);
    let own = messages(&own_files);
    let other = messages(&other_files);
    // A message of a reference counts only if a field has it.
    let mut queue = Vec::from_iter(messages(&other_files[..1]).into_keys().rev());
    let mut queued = BTreeSet::from_iter(queue.iter().cloned());
    let comparison = Comparison { reader, writer, sides };
    let mut problems = Vec::new();
    while let Some(name) = queue.pop() {
        let without_dot = &name[1..];
        let Some(message) = own.get(&name) else {
            let text = format!("{writes} has the message, but {reads} lacks it");
            problems.push(Problem::new("MESSAGE_MISSING", text).within(without_dot));
            continue;
        };
        let fields = fields_of(message);
        let written = fields_of(other[&name]);
        let mut found = comparison.reader_fields(&fields, &written);
        found.extend(comparison.writer_fields(&fields, &written));
        problems.extend(found.into_iter().map(|problem| problem.within(without_dot)));
        for (number, MessageField { field, .. }) in &written {
            let type_name = &field.type_name;
            let both_define = own.contains_key(type_name) && other.contains_key(type_name);
            if fields.contains_key(number) && both_define && queued.insert(type_name.clone()) {
                queue.push(type_name.clone());
            }
        }
    }
    problems
}

/// Returns the schema's own file, and then those of its references.
fn normalized_files(schema: &ProtobufSchema) -> Vec<File> {
    let references = schema.references.iter().map(|(_, file)| file);
    let files = [&schema.file].into_iter().chain(references);
    files.map(|file| schema.normalize(file)).collect()
}

fn messages(files: &[File]) -> Messages<'_> {
    fn add<'a>(scope: &str, parent: &'a Message, found: &mut Messages<'a>) {
        for message in parent.children() {
            let name = full_name(scope, &message.name);
            add(&name, message, found);
            found.entry(name).or_insert(message);
        }
    }
    let mut found = Messages::new();
    for file in files {
        add(&file.scope(), &file.top, &mut found);
    }
    found
}

fn fields_of(message: &Message) -> Fields<'_> {
    message.all_fields().map(|member| (member.field.number, member)).collect()
}

fn oneofs_of<'a>(fields: &Fields<'a>) -> BTreeSet<&'a str> {
    fields.values().filter_map(|member| member.oneof).collect()
}

impl Comparison<'_> {
    /// Returns the problems of the fields that the reader's message has.
    fn reader_fields(&self, own: &Fields<'_>, other: &Fields<'_>) -> Vec<Problem> {
        let Sides { reader, writer } = self.sides;
        let written_oneofs = oneofs_of(other);
        let mut entered_oneofs = BTreeSet::new();
        let mut problems = Vec::new();
        for (number, MessageField { field, oneof }) in own {
            let written = other.get(number);
            // Confluent lets a new schema make a required field optional.
            let is_written = written
                .is_some_and(|written| written.field.is_required() || self.sides.is_writer_new());
            if field.is_required() && !is_written {
                let text = format!("{reader} requires it, but {writer} doesn't");
                problems.push(Problem::new("FIELD_REQUIRED", text).within(&field.name));
            } else if let Some(written) = written
                && let Some(problem) = self.field(field, written.field)
            {
                problems.push(problem.within(&field.name));
            }
            // A field may move into a oneof only if the oneof is new, and no other field moves.
            if let Some(oneof) = oneof
                && written.is_some_and(|written| written.oneof.is_none())
                && (written_oneofs.contains(oneof) || !entered_oneofs.insert(oneof))
            {
                let text = format!(
                    "{writer} may set it beside another field, but {reader} has both in the oneof \
                     {oneof}"
                );
                problems.push(Problem::new("FIELD_MOVED_INTO_ONEOF", text).within(&field.name));
            }
        }
        problems
    }

    /// Returns the problems of the writer's fields that the reader lacks, or has in another place.
    fn writer_fields(&self, own: &Fields<'_>, other: &Fields<'_>) -> Vec<Problem> {
        let Sides { reader, writer } = self.sides;
        let oneofs = oneofs_of(own);
        let mut problems = Vec::new();
        for (number, MessageField { field, oneof }) in other {
            let kept = own.get(number);
            if field.is_required() && kept.is_none() {
                let text = format!("{writer} requires the field, but {reader} lacks it");
                problems.push(Problem::new("REQUIRED_FIELD_MISSING", text).within(&field.name));
            }
            if let Some(name) = oneof
                && oneofs.contains(name)
                && kept.is_none_or(|kept| kept.oneof != *oneof)
            {
                let text = format!("{writer} has it in the oneof {name}, but {reader} doesn't");
                problems.push(Problem::new("ONEOF_FIELD_MISSING", text).within(&field.name));
            }
        }
        problems
    }

    /// Compares the types and the labels of two fields that have the same number.
    fn field(&self, own: &Field, other: &Field) -> Option<Problem> {
        let Sides { reader, writer } = self.sides;
        let encoding = self.reader.encoding(own);
        if encoding != self.writer.encoding(other) {
            let text = format!(
                "{reader} has {} as field {}, but {writer} has {}",
                type_label(own),
                own.number,
                type_label(other)
            );
            return Some(Problem::new("TYPE_CHANGED", text));
        }
        // Repeated numbers are packed.
        if let (Some(label), Some(written)) = (own.label, other.label)
            && label != written
            && encoding.is_number()
        {
            let text = format!("it is {label} in {reader}, but {written} in {writer}");
            return Some(Problem::new("LABEL_CHANGED", text));
        }
        None
    }
}

impl ProtobufSchema {
    fn encoding<'a>(&self, field: &'a Field) -> Encoding<'a> {
        Encoding {
            map_key: field.key_type.as_deref().map(|name| self.encoded_as(name)),
            value: self.encoded_as(&field.type_name),
            is_group: field.group.is_some(),
        }
    }

    /// Returns one name for all the types that have this type's encoding.
    fn encoded_as<'a>(&self, name: &'a str) -> &'a str {
        if name.starts_with('.') && matches!(self.names.find("", name), Some((_, Symbol::Enum))) {
            return "int32";
        }
        match INTERCHANGEABLE.iter().find(|types| types.contains(&name)) {
            Some(types) => types[0],
            None => name,
        }
    }
}

impl Encoding<'_> {
    fn is_number(&self) -> bool {
        let is_message = self.value.starts_with('.');
        self.map_key.is_none() && self.value != "string" && !is_message
    }
}

fn type_label(field: &Field) -> String {
    let name = field.type_name.trim_start_matches('.');
    match &field.key_type {
        Some(key) => format!("map<{key}, {name}>"),
        None => name.to_owned(),
    }
}
