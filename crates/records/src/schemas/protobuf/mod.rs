//! Compiles Protobuf schemas as leniently as Confluent's registry does, and numbers their messages.

mod decode;
mod encode;
mod imports;

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use prost_reflect::{
    FileDescriptor, Kind, MessageDescriptor,
    prost::Message as _,
    prost_types::{
        DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
    },
};
use protox::{
    Compiler, Error,
    file::{File, FileResolver, GoogleFileResolver},
};

pub use self::imports::built_in_protobuf_files;
use super::json_values::list;
use crate::registry::References;

/// The name of the record's own file, which a registry doesn't store.
const ROOT: &str = "registered-schema.proto";

pub(super) struct ProtobufSchema {
    /// The messages that a record may be, sorted by their indexes. The first is the default.
    messages: Vec<IndexedMessage>,
}

struct IndexedMessage {
    /// The message indexes, by which a record names it: one for each level of nesting.
    indexes: Vec<usize>,
    descriptor: MessageDescriptor,
}

/// Resolves imports among the references and the built-in files. It never reads the disk.
struct Sources(BTreeMap<String, FileDescriptorProto>);

/// The messages whose JSON is not an object of their fields.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WellKnown {
    Timestamp,
    Duration,
    Any,
    Value,
    /// The wrappers, the list and the struct, which stand for their only field.
    Wrapper,
    Decimal,
    /// Debezium's decimal whose scale differs between values.
    VariableDecimal,
    Date,
    TimeOfDay,
}

impl ProtobufSchema {
    pub fn compile(text: String, references: References) -> Result<ProtobufSchema, String> {
        let mut files = BTreeMap::new();
        let mut implicit = BTreeSet::new();
        for (name, text) in references.into_iter().chain([(ROOT.to_owned(), text)]) {
            let mut file = parse(&name, &text, &mut implicit)?;
            simplify_file(&mut file);
            files.insert(name, file);
        }
        let imported = files.values().flat_map(|file| &file.dependency);
        let missing =
            imported.filter(|name| !files.contains_key(*name) && built_in(name).is_none());
        let missing = BTreeSet::from_iter(missing.cloned());
        let mut compiler = Compiler::with_file_resolver(Sources(files));
        let compiled = compiler.open_file(ROOT).map_err(|error| explain(&error, &missing))?;
        let root =
            compiled.descriptor_pool().get_file_by_name(ROOT).expect("the file was compiled");
        let mut messages = Vec::new();
        number(&mut file_with_messages(root).messages(), &[], &implicit, &mut messages);
        Ok(ProtobufSchema { messages })
    }
}

/// Parses a file. Adds to `implicit` the entries of its `map` fields, which only the parser has
/// declared, so that message indexes don't count them.
fn parse(
    name: &str,
    text: &str,
    implicit: &mut BTreeSet<String>,
) -> Result<FileDescriptorProto, String> {
    // Some clients register a descriptor in Base64, and not every registry converts it to text.
    if let Ok(bytes) = BASE64_STANDARD.decode(text)
        && let Ok(file) = FileDescriptorProto::decode(bytes.as_slice())
    {
        // The compiler would panic.
        if let Some(syntax) = file.syntax.as_deref()
            && !matches!(syntax, "proto2" | "proto3")
        {
            return Err(format!("the descriptor's syntax {syntax:?} is not proto2 or proto3"));
        }
        return Ok(FileDescriptorProto { name: Some(name.to_owned()), ..file });
    }
    let file = File::from_source(name, text).map_err(|error| explain_syntax(&error, name))?;
    let file = FileDescriptorProto::from(file);
    add_map_entries(file.package(), &file.message_type, implicit);
    Ok(file)
}

fn add_map_entries(scope: &str, messages: &[DescriptorProto], found: &mut BTreeSet<String>) {
    for message in messages {
        let full_name = format!("{scope}.{}", message.name());
        add_map_entries(&full_name, &message.nested_type, found);
        // An option in the text is still uninterpreted.
        if message.options.as_ref().is_some_and(|options| options.map_entry()) {
            found.insert(full_name.trim_start_matches('.').to_owned());
        }
    }
}

fn explain_syntax(error: &Error, name: &str) -> String {
    let mut place = match line_of(error, name) {
        Some(line) => format!("line {line}"),
        None => "the text".to_owned(),
    };
    if name != ROOT {
        place += &format!(" of its reference {name}");
    }
    match error.to_string().contains("recursion") {
        true => format!("{place} is nested too deeply"),
        false => format!("{place} is not valid proto2 or proto3"),
    }
}

fn line_of(error: &Error, name: &str) -> Option<u32> {
    // Only this form has the position: NAME:LINE:COLUMN.
    let located = format!("{error:?}");
    let line = located.strip_prefix(name)?.split(':').nth(1)?;
    line.parse().ok()
}

/// Removes what doesn't affect the encoding. The compiler would reject options and services whose
/// definitions are missing, and registries accept them. Readers accept a list packed or not.
fn simplify_file(file: &mut FileDescriptorProto) {
    file.options = None;
    file.source_code_info = None;
    file.service.clear();
    simplify_scope(&mut file.message_type, &mut file.enum_type, &mut file.extension);
}

fn simplify_scope(
    messages: &mut [DescriptorProto],
    enums: &mut [EnumDescriptorProto],
    extensions: &mut Vec<FieldDescriptorProto>,
) {
    // An extension of these messages defines an option.
    extensions
        .retain(|field| !field.extendee().trim_start_matches('.').starts_with("google.protobuf."));
    extensions.iter_mut().for_each(|field| field.options = None);
    for definition in enums {
        let options = definition.options.get_or_insert_default();
        options.allow_alias = Some(true);
        options.uninterpreted_option = Vec::new();
        definition.value.iter_mut().for_each(|value| value.options = None);
    }
    for message in messages {
        if let Some(options) = &mut message.options {
            let kept = &mut options.uninterpreted_option;
            kept.retain(|option| option.name.iter().map(|part| &part.name_part).eq(["map_entry"]));
        }
        message.field.iter_mut().for_each(|field| field.options = None);
        message.oneof_decl.iter_mut().for_each(|oneof| oneof.options = None);
        message.extension_range.iter_mut().for_each(|range| range.options = None);
        simplify_scope(&mut message.nested_type, &mut message.enum_type, &mut message.extension);
    }
}

impl FileResolver for Sources {
    /// A missing file is empty. That is an error only if a field needs one of its types.
    fn open_file(&self, name: &str) -> Result<File, Error> {
        let empty = || FileDescriptorProto { name: Some(name.to_owned()), ..Default::default() };
        let registered = self.0.get(name).cloned().map(File::from);
        Ok(registered.or_else(|| built_in(name)).unwrap_or_else(|| empty().into()))
    }
}

fn built_in(name: &str) -> Option<File> {
    match imports::source(name) {
        Some(text) => File::from_source(name, &text).ok(),
        None => GoogleFileResolver::new().open_file(name).ok(),
    }
}

/// Words the compiler's error, which has no fields. Its text quotes the name that it is about.
fn explain(error: &Error, missing_imports: &BTreeSet<String>) -> String {
    let text = error.to_string();
    let name = text.split('\'').nth(1).unwrap_or("a name or number");
    match (text.contains("is not defined"), missing_imports.is_empty()) {
        _ if text.contains("cycle") => "its imports form a cycle".to_owned(),
        (true, true) => format!("the type {name} is not defined"),
        (true, false) => format!(
            "the type {name} is not defined; register the schema with a reference for {}",
            list(missing_imports)
        ),
        (false, _) => format!("{text}; compile it with `protoc` for details"),
    }
}

/// A schema that has only an `import public` stands for the imported file.
fn file_with_messages(file: FileDescriptor) -> FileDescriptor {
    let imported = file.public_dependencies().next();
    match imported {
        Some(imported) if file.messages().len() == 0 => file_with_messages(imported),
        _ => file,
    }
}

/// Adds messages and those nested in them, each with its message indexes.
fn number(
    siblings: &mut dyn Iterator<Item = MessageDescriptor>,
    parent: &[usize],
    implicit: &BTreeSet<String>,
    found: &mut Vec<IndexedMessage>,
) {
    let declared = siblings.filter(|message| !implicit.contains(message.full_name()));
    for (index, message) in declared.enumerate() {
        let indexes = [parent, &[index]].concat();
        found.push(IndexedMessage { indexes: indexes.clone(), descriptor: message.clone() });
        number(&mut message.child_messages(), &indexes, implicit, found);
    }
}

impl WellKnown {
    fn of(message: &MessageDescriptor) -> Option<WellKnown> {
        let has = |number, name, kind| {
            message.get_field(number).is_some_and(|field| {
                field.name() == name && field.kind() == kind && !field.is_list()
            })
        };
        Some(match (message.package_name(), message.name()) {
            ("google.protobuf", "Timestamp") => WellKnown::Timestamp,
            ("google.protobuf", "Duration") => WellKnown::Duration,
            ("google.protobuf", "Any") => WellKnown::Any,
            ("google.protobuf", "Value") => WellKnown::Value,
            ("google.protobuf", name)
                if (name.ends_with("Value") && name != "EnumValue") || name == "Struct" =>
            {
                WellKnown::Wrapper
            }
            ("confluent.type", "Decimal") => WellKnown::Decimal,
            ("google.type", "Date") => WellKnown::Date,
            ("google.type", "TimeOfDay") => WellKnown::TimeOfDay,
            // Connect's converter declares it inside each table's message.
            (_, "VariableScaleDecimal")
                if message.fields().len() == 2
                    && has(1, "scale", Kind::Int32)
                    && has(2, "value", Kind::Bytes) =>
            {
                WellKnown::VariableDecimal
            }
            _ => return None,
        })
    }
}
