//! Compares two Protobuf schemas by Confluent's rules: messages by name, and fields by number.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    ProtobufSchema, Symbol,
    tree::{Field, File, Message, full_name},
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
/// A message's fields by their numbers, each with the name of its oneof.
type Fields<'a> = BTreeMap<i32, (&'a Field, Option<&'a str>)>;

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
    let [package, written_package] = [reader, writer].map(|it| &it.file.package);
    if package != written_package {
        let text = format!("{reads} has {package:?}, but {writes} has {written_package:?}");
        return vec![Problem::new("PACKAGE_CHANGED", text)];
    }
    let [own_files, other_files] = [reader, writer].map(normalized_files);
    let (own, other) = (messages(&own_files), messages(&other_files));
    // A message of a reference counts only if a field has it.
    let mut queue = Vec::from_iter(messages(&other_files[..1]).into_keys().rev());
    let mut queued = BTreeSet::from_iter(queue.iter().cloned());
    let (comparison, mut problems) = (Comparison { reader, writer, sides }, Vec::new());
    while let Some(name) = queue.pop() {
        let written = fields_of(other[&name]);
        let Some(fields) = own.get(&name).map(|message| fields_of(message)) else {
            let text = format!("{writes} has the message, but {reads} lacks it");
            problems.push(Problem::new("MESSAGE_MISSING", text).within(&name[1..]));
            continue;
        };
        problems.extend(comparison.fields(&fields, &written).map(|it| it.within(&name[1..])));
        let kept = written.iter().filter(|(number, _)| fields.contains_key(number));
        let types = kept.map(|(_, (field, _))| field.type_name.clone());
        let types = types.filter(|it| own.contains_key(it) && other.contains_key(it));
        queue.extend(types.filter(|name| queued.insert(name.clone())));
    }
    problems
}

/// Returns the schema's own file, and then those of its references.
fn normalized_files(schema: &ProtobufSchema) -> Vec<File> {
    let files = [&schema.file].into_iter().chain(schema.references.iter().map(|it| &it.1));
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
    files.iter().for_each(|file| add(&full_name("", &file.package), &file.top, &mut found));
    found
}

fn fields_of(message: &Message) -> Fields<'_> {
    message.all_fields().map(|it| (it.0.number, it)).collect()
}

impl Comparison<'_> {
    fn fields(&self, own: &Fields<'_>, other: &Fields<'_>) -> impl Iterator<Item = Problem> {
        let Sides { reader, writer } = self.sides;
        let [oneofs, written_oneofs] =
            [own, other].map(|it| BTreeSet::from_iter(it.values().filter_map(|it| it.1)));
        let (mut problems, mut entered) = (Vec::new(), BTreeSet::new());
        let mut add = |field: &Field, rule, text: String| {
            problems.push(Problem::new(rule, text).within(&field.name));
        };
        let is_required = |field: &Field| field.label == Some("required");
        for (number, (field, oneof)) in own {
            let written = other.get(number);
            // Confluent lets a new schema make a required field optional.
            let is_written =
                written.is_some_and(|it| is_required(it.0) || self.sides.is_writer_new());
            if is_required(field) && !is_written {
                add(field, "FIELD_REQUIRED", format!("{reader} requires it, but {writer} doesn't"));
            } else if let Some((rule, text)) = written.and_then(|it| self.field(field, it.0)) {
                add(field, rule, text);
            }
            if let (Some(oneof), Some((_, None))) = (oneof, written)
                && (written_oneofs.contains(oneof) || !entered.insert(oneof))
            {
                let text = format!(
                    "{writer} may set it beside another field, but {reader} has both in the oneof \
                     {oneof}"
                );
                add(field, "FIELD_MOVED_INTO_ONEOF", text);
            }
        }
        for (number, (field, oneof)) in other {
            let kept = own.get(number);
            if is_required(field) && kept.is_none() {
                let text = format!("{writer} requires the field, but {reader} lacks it");
                add(field, "REQUIRED_FIELD_MISSING", text);
            }
            if let Some(name) = oneof.filter(|it| oneofs.contains(it))
                && kept.is_none_or(|it| it.1 != *oneof)
            {
                let text = format!("{writer} has it in the oneof {name}, but {reader} doesn't");
                add(field, "ONEOF_FIELD_MISSING", text);
            }
        }
        problems.into_iter()
    }

    fn field(&self, own: &Field, other: &Field) -> Option<(&'static str, String)> {
        let Sides { reader, writer } = self.sides;
        let (encoding, written) = (self.reader.encoding(own), self.writer.encoding(other));
        if encoding != written {
            let (number, own, other) = (own.number, type_label(own), type_label(other));
            let text = format!("{reader} has {own} as field {number}, but {writer} has {other}");
            return Some(("TYPE_CHANGED", text));
        }
        // Repeated numbers are packed.
        let is_number =
            encoding.0.is_none() && encoding.1 != "string" && !encoding.1.starts_with('.');
        let (label, other) = own.label.zip(other.label).filter(|it| is_number && it.0 != it.1)?;
        Some(("LABEL_CHANGED", format!("it is {label} in {reader}, but {other} in {writer}")))
    }
}

impl ProtobufSchema {
    /// Returns what must be equal in two normalized fields: the encodings of a map's key and of the
    /// value, and whether it is a group.
    fn encoding<'a>(&self, field: &'a Field) -> (Option<&'a str>, &'a str, bool) {
        let of = |name: &'a str| match self.names.find("", name) {
            Some((_, Symbol::Enum)) if name.starts_with('.') => "int32",
            _ => INTERCHANGEABLE.iter().find(|it| it.contains(&name)).map_or(name, |it| it[0]),
        };
        (field.key_type.as_deref().map(of), of(&field.type_name), field.group.is_some())
    }
}

fn type_label(field: &Field) -> String {
    let name = field.type_name.trim_start_matches('.');
    field.key_type.as_ref().map_or_else(|| name.to_owned(), |key| format!("map<{key}, {name}>"))
}
