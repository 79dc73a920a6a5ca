//! Decodes Protobuf to JSON, with the schema's own field names and readable well-known types.

use std::collections::BTreeMap;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use chrono::DateTime;
use num_bigint::BigInt;
use prost_reflect::{
    DynamicMessage, FieldDescriptor, FileDescriptor, Kind, MapKey, MessageDescriptor,
    ReflectMessage as _, Value,
    prost::{Message as _, encoding::decode_varint},
    prost_types::FileDescriptorProto,
};
use protox::{
    Compiler, Error,
    file::{File, FileResolver, GoogleFileResolver},
};

use super::{
    json_writer::{JsonWriter, Written},
    protobuf_imports,
};
use crate::registry::References;

/// The name of the record's own file, which a registry doesn't store.
const ROOT: &str = "registered-schema.proto";

pub(super) struct ProtobufSchema {
    file: FileDescriptor,
    /// Whether the registered schema declares the entries of maps, so that indexes count them.
    lists_map_entries: bool,
}

/// Resolves imports among the references and the built-in files. It never reads the disk.
struct Sources(BTreeMap<String, String>);

impl ProtobufSchema {
    pub fn compile(text: String, references: References) -> Result<ProtobufSchema, String> {
        let lists_map_entries = text.contains("map_entry") || descriptor(&text).is_some();
        let sources = Sources(references.into_iter().chain([(ROOT.to_owned(), text)]).collect());
        let mut compiler = Compiler::with_file_resolver(sources);
        let pool = compiler.open_file(ROOT).map_err(|error| error.to_string())?.descriptor_pool();
        let file = pool.get_file_by_name(ROOT).expect("the file was compiled");
        Ok(ProtobufSchema { file, lists_map_entries })
    }

    pub fn decode(&self, mut bytes: &[u8], out: &mut JsonWriter<'_>) -> Written {
        let unknown = "its message indexes name no message of the schema";
        let descriptor = self.message_at(&mut bytes).ok_or(unknown)?;
        write_encoded(descriptor, bytes, out)
    }

    /// Reads the message indexes: their number, and each as a zigzag varint. None stands for `[0]`.
    fn message_at(&self, bytes: &mut &[u8]) -> Option<MessageDescriptor> {
        let mut next = || {
            let zigzag = decode_varint(bytes).ok().filter(|it| it.is_multiple_of(2))?;
            usize::try_from(zigzag / 2).ok()
        };
        let count = next()?;
        let mut message = self.file.messages().nth(if count == 0 { 0 } else { next()? })?;
        for _ in 1..count {
            let counts = |it: &MessageDescriptor| self.lists_map_entries || !it.is_map_entry();
            let child = message.child_messages().filter(counts).nth(next()?)?;
            message = child;
        }
        Some(message)
    }
}

impl FileResolver for Sources {
    fn open_file(&self, name: &str) -> Result<File, Error> {
        match (self.0.get(name), protobuf_imports::source(name)) {
            (Some(text), _) => match descriptor(text) {
                Some(file) => {
                    let name = Some(name.to_owned());
                    Ok(File::from_file_descriptor_proto(FileDescriptorProto { name, ..file }))
                }
                None => File::from_source(name, text),
            },
            (None, Some(text)) => File::from_source(name, &text),
            (None, None) => GoogleFileResolver::new().open_file(name),
        }
    }
}

/// Some clients register a descriptor in Base64, and not every registry converts it to text.
fn descriptor(text: &str) -> Option<FileDescriptorProto> {
    FileDescriptorProto::decode(&BASE64_STANDARD.decode(text).ok()?[..]).ok()
}

fn write_encoded(descriptor: MessageDescriptor, bytes: &[u8], out: &mut JsonWriter<'_>) -> Written {
    let message = DynamicMessage::decode(descriptor, bytes).map_err(|error| {
        // The cause follows the path of fields, which may be long.
        let text = error.to_string();
        text.rsplit(": ").next().unwrap_or_default().to_owned()
    })?;
    write_message(&message, out)
}

fn write_message(message: &DynamicMessage, out: &mut JsonWriter<'_>) -> Written {
    let descriptor = message.descriptor();
    if let Some(written) = write_well_known(descriptor.full_name(), message, out) {
        return written;
    }
    // A field without presence has a value even if the record omits it.
    let fields = descriptor.fields().filter(|it| !it.supports_presence() || message.has_field(it));
    let fields = fields.map(|field| (FieldName(field.clone()), field));
    out.object(fields, |out, field| write_value(&message.get_field(&field), &field.kind(), out))
}

struct FieldName(FieldDescriptor);

impl AsRef<str> for FieldName {
    fn as_ref(&self) -> &str {
        self.0.name()
    }
}

/// Returns `None` for other types, and for a value that the readable form can't express.
fn write_well_known(
    name: &str,
    message: &DynamicMessage,
    out: &mut JsonWriter<'_>,
) -> Option<Written> {
    let field = |number| message.get_field_by_number(number);
    let int = |number| field(number).and_then(|it| it.as_i64().or(it.as_i32().map(i64::from)));
    Some(match name.strip_prefix("google.protobuf.").ok_or(name) {
        Ok("Timestamp") => {
            out.instant(DateTime::from_timestamp(int(1)?, int(2)?.try_into().ok()?)?, true)
        }
        Ok("Duration") => {
            let (seconds, nanos) = (int(1)?, int(2)?);
            let sign = if seconds < 0 || nanos < 0 { "-" } else { "" };
            let text = format!("{sign}{}.{:09}", seconds.unsigned_abs(), nanos.unsigned_abs());
            out.scalar(&format!("{}s", text.trim_end_matches('0').trim_end_matches('.')))
        }
        Ok("Any") => {
            let (url, bytes) = (field(1)?, field(2)?);
            let (url, bytes) = (url.as_str()?, bytes.as_bytes()?);
            let inner =
                message.descriptor().parent_pool().get_message_by_name(url.rsplit('/').next()?)?;
            out.object([("@type", None), ("value", Some(inner))], |out, inner| match inner {
                Some(inner) => write_encoded(inner, bytes, out),
                None => out.scalar(url),
            })
        }
        Ok("Value") => {
            let (field, value) = message.fields().next()?;
            write_value(value, &field.kind(), out)
        }
        // The wrappers and the list have a single field, and so does the struct.
        Ok(short) if short.ends_with("Value") && short != "EnumValue" || short == "Struct" => {
            write_value(&*field(1)?, &message.descriptor().get_field(1)?.kind(), out)
        }
        Err("confluent.type.Decimal") => {
            out.decimal(&BigInt::from_signed_bytes_be(field(1)?.as_bytes()?), int(3)?)
        }
        Err("google.type.Date") => {
            out.scalar(&format!("{:04}-{:02}-{:02}", int(1)?, int(2)?, int(3)?))
        }
        Err("google.type.TimeOfDay") => {
            let seconds = (int(1)? * 60 + int(2)?) * 60 + int(3)?;
            out.time_of_day(
                seconds.checked_mul(1_000_000_000)?.checked_add(int(4)?)?,
                1_000_000_000,
            )
        }
        _ => return None,
    })
}

fn write_value(value: &Value, kind: &Kind, out: &mut JsonWriter<'_>) -> Written {
    match value {
        Value::Bool(value) => out.scalar(value),
        Value::I32(number) => out.scalar(number),
        Value::I64(number) => out.scalar(number),
        Value::U32(number) => out.scalar(number),
        Value::U64(number) => out.scalar(number),
        Value::F32(number) => out.float(*number),
        Value::F64(number) => out.float(*number),
        Value::String(text) => out.scalar(text),
        Value::Bytes(bytes) => out.bytes(bytes),
        Value::EnumNumber(number) => match kind.as_enum().and_then(|it| it.get_value(*number)) {
            Some(symbol) if symbol.full_name() == "google.protobuf.NULL_VALUE" => out.raw("null"),
            Some(symbol) => out.scalar(symbol.name()),
            None => out.scalar(number),
        },
        Value::Message(message) => write_message(message, out),
        Value::List(items) => out.array(items, |out, item| write_value(item, kind, out)),
        Value::Map(entries) => {
            let entry = kind.as_message().ok_or("a map has no entry type")?;
            let kind = entry.map_entry_value_field().kind();
            let sorted = BTreeMap::from_iter(entries).into_iter();
            out.object(sorted.map(|(key, it)| (key_text(key), it)), |out, it| {
                write_value(it, &kind, out)
            })
        }
    }
}

fn key_text(key: &MapKey) -> String {
    match key {
        MapKey::Bool(value) => value.to_string(),
        MapKey::I32(number) => number.to_string(),
        MapKey::I64(number) => number.to_string(),
        MapKey::U32(number) => number.to_string(),
        MapKey::U64(number) => number.to_string(),
        MapKey::String(text) => text.clone(),
    }
}
