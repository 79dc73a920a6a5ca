//! Encodes a `.proto` file as a `FileDescriptorProto`, for `format=serialized`.
//!
//! As with Confluent, types keep their spelling, and the client resolves them. The descriptor is
//! built in Protobuf's text format, in which a custom option needs no generated code.

use std::fmt::Display;

use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, prost::Message as _};

use super::{
    BUILT_IN, candidates,
    tree::{
        ENUM_RANGES, Enum, EnumValue, FIELD_RANGES, Field, File, LABELS, Message, MessageField,
        Method, OptionValue, Options, RangeFormat, Reserved, Service, TYPE_NAMES, map_entry_option,
    },
};
use crate::formats::DEPTH_MAX;

/// The number of `TYPE_GROUP`.
pub(super) const GROUP: usize = 10;

pub(super) struct Encoder<'a> {
    /// Defines the options. Those that it lacks are left out.
    pool: &'a DescriptorPool,
    scope: String,
    is_proto3: bool,
}

pub(super) fn encode(file: &File, references: &[(String, File)]) -> Result<Vec<u8>, String> {
    encode_with(&option_pool(references), "default", file)
}

/// Returns a pool that has the options which the built-in files and these references define.
pub(super) fn option_pool(references: &[(String, File)]) -> DescriptorPool {
    let mut pool = DescriptorPool::global();
    // A file that defines options may import any of the others, so all are needed or none.
    let defines_options = references.iter().any(|(_, file)| !file.top.extends.is_empty());
    let needed = if defines_options { references } else { &[] };
    for (name, file) in BUILT_IN.iter().chain(needed) {
        // A file that the library rejects defines no option.
        if let Ok(descriptor) = encode_with(&pool, name, file) {
            let _ = pool.decode_file_descriptor_proto(descriptor.as_slice());
        }
    }
    pool
}

pub(super) fn descriptor_type(pool: &DescriptorPool, name: &str) -> MessageDescriptor {
    let found = pool.get_message_by_name(&format!("google.protobuf.{name}"));
    found.expect("every pool must have descriptor.proto")
}

fn encode_with(pool: &DescriptorPool, name: &str, file: &File) -> Result<Vec<u8>, String> {
    let encoder = Encoder::new(pool, file);
    let mut text = string("name", name);
    if !file.package.is_empty() {
        text += &string("package", &file.package);
    }
    for (index, import) in file.imports.iter().enumerate() {
        text += &string("dependency", &import.path);
        if import.is_public {
            text += &scalar("public_dependency", index);
        }
    }
    text += &encoder.definitions("message_type", &file.top);
    for service in &file.services {
        text += &nested("service", encoder.service(service));
    }
    text += &encoder.options("FileOptions", &file.top.options);
    if let Some(syntax) = &file.syntax {
        text += &string("syntax", syntax);
    }
    match DynamicMessage::parse_text_format(descriptor_type(pool, "FileDescriptorProto"), &text) {
        Ok(descriptor) => Ok(descriptor.encode_to_vec()),
        Err(why) => Err(format!("it has no descriptor: {why}")),
    }
}

impl<'a> Encoder<'a> {
    pub fn new(pool: &'a DescriptorPool, file: &File) -> Encoder<'a> {
        let is_proto3 = file.syntax.as_deref() == Some("proto3");
        Encoder { pool, scope: file.scope(), is_proto3 }
    }

    /// Returns the options that the pool defines as one message of this type, and the others.
    pub fn interpret(&self, type_name: &str, options: &Options) -> (DynamicMessage, Options) {
        let descriptor = descriptor_type(self.pool, type_name);
        let mut known = DynamicMessage::new(descriptor.clone());
        let mut unknown = Options::new();
        let parse =
            |text: String| DynamicMessage::parse_text_format(descriptor.clone(), &text).ok();
        for (name, value) in options {
            let is_known = match self.option(name, value).and_then(parse) {
                // Merging joins the options that set parts of one message.
                Some(option) => known.merge(option.encode_to_vec().as_slice()).is_ok(),
                None => false,
            };
            if !is_known {
                unknown.push((name.clone(), value.clone()));
            }
        }
        (known, unknown)
    }

    /// Encodes what both files and messages have. `key` is the field that has their messages.
    fn definitions(&self, key: &str, parent: &Message) -> String {
        let mut text = String::new();
        // The entries of maps come last, so that they change no message's index.
        let entries =
            Vec::from_iter(parent.all_fields().filter_map(|member| map_entry(member.field)));
        for message in parent.children().chain(&entries) {
            text += &nested(key, self.message(message));
        }
        for definition in &parent.enums {
            text += &nested("enum_type", self.enumeration(definition));
        }
        for extend in &parent.extends {
            for field in &extend.fields {
                text += &nested("extension", self.field(field) + &string("extendee", &extend.name));
            }
        }
        text
    }

    fn message(&self, message: &Message) -> String {
        let mut text = string("name", &message.name);
        let declaration =
            |name: &str, options: String| nested("oneof_decl", string("name", name) + &options);
        let mut oneofs = Vec::new();
        for oneof in &message.oneofs {
            oneofs.push(declaration(&oneof.name, self.options("OneofOptions", &oneof.options)));
        }
        for MessageField { field, oneof } in message.all_fields() {
            let mut members = self.field(field);
            let index = message.oneofs.iter().position(|block| Some(block.name.as_str()) == oneof);
            if let Some(index) = index {
                members += &scalar("oneof_index", index);
            } else if self.is_proto3 && field.label == Some("optional") {
                // An optional field of proto3 gets a synthetic oneof, after the declared ones.
                members += &scalar("oneof_index", oneofs.len());
                members += &scalar("proto3_optional", true);
                oneofs.push(declaration(&format!("_{}", field.name), nested("options", "")));
            }
            text += &nested("field", members);
        }
        text.extend(oneofs);
        let extensions = message.extensions.iter().flat_map(|statement| &statement.ranges);
        text += &ranges("extension_range", extensions, FIELD_RANGES);
        text += &ranges("reserved_range", message.reserved.iter().flatten(), FIELD_RANGES);
        text += &self.definitions("nested_type", message);
        text + &self.options("MessageOptions", &message.options)
    }

    fn field(&self, field: &Field) -> String {
        let entry = map_entry(field);
        let (label, type_name) = match &entry {
            Some(entry) => (Some("repeated"), &entry.name),
            None => (field.label, &field.type_name),
        };
        let name =
            if field.group.is_some() { field.name.to_lowercase() } else { field.name.clone() };
        let mut text = string("name", &name) + &scalar("number", field.number);
        if let Some(index) = LABELS.iter().position(|known| Some(*known) == label) {
            text += &scalar("label", index + 1);
        }
        text += &match TYPE_NAMES.iter().position(|known| known == type_name) {
            Some(index) => scalar("type", index + 1),
            None if field.group.is_some() => {
                scalar("type", GROUP) + &string("type_name", type_name)
            }
            None => string("type_name", type_name),
        };
        // These two are options only in the text.
        let option = |wanted: &str| field.options.iter().find(|(name, _)| name == wanted);
        if let Some((_, value)) = option("default") {
            let default = match value {
                OptionValue::Text(bytes) if type_name == "bytes" => {
                    bytes.iter().map(|byte| format!("\\{byte:03o}")).collect()
                }
                _ => unquoted(value),
            };
            text += &string("default_value", &default);
        }
        if let Some((_, value)) = option("json_name") {
            text += &string("json_name", &unquoted(value));
        }
        text + &self.options("FieldOptions", &field.options)
    }

    fn enumeration(&self, definition: &Enum) -> String {
        let mut text = string("name", &definition.name);
        for EnumValue { name, number, options } in &definition.values {
            let options = self.options("EnumValueOptions", options);
            text += &nested("value", string("name", name) + &scalar("number", number) + &options);
        }
        text += &ranges("reserved_range", definition.reserved.iter().flatten(), ENUM_RANGES);
        text + &self.options("EnumOptions", &definition.options)
    }

    fn service(&self, service: &Service) -> String {
        let mut text = string("name", &service.name);
        for method in &service.methods {
            text += &nested("method", self.method(method));
        }
        text + &self.options("ServiceOptions", &service.options)
    }

    fn method(&self, method: &Method) -> String {
        let mut text = string("name", &method.name);
        text += &string("input_type", &method.request.name);
        if method.request.is_stream {
            text += &scalar("client_streaming", true);
        }
        text += &string("output_type", &method.response.name);
        if method.response.is_stream {
            text += &scalar("server_streaming", true);
        }
        text + &self.options("MethodOptions", &method.options)
    }

    fn options(&self, type_name: &str, options: &Options) -> String {
        let (known, _unknown) = self.interpret(type_name, options);
        let text = known.to_text_format();
        if text.is_empty() { text } else { nested("options", text) }
    }

    /// Turns `(a).b = 1` into `[package.a] { b: 1 }`.
    fn option(&self, name: &str, value: &OptionValue) -> Option<String> {
        let is_known = |name: &String| self.pool.get_extension_by_name(&name[1..]).is_some();
        let mut path = Vec::new();
        // Every second piece was in parentheses.
        for (index, piece) in name.split(['(', ')']).enumerate() {
            if index % 2 == 1 {
                let extension = candidates(&self.scope, piece).find(is_known)?;
                path.push(format!("[{}]", &extension[1..]));
            } else {
                path.extend(piece.split('.').filter(|name| !name.is_empty()).map(str::to_owned));
            }
        }
        if path.len() > DEPTH_MAX {
            return None;
        }
        let (last, outer) = path.split_last()?;
        Some(outer.iter().rfold(scalar(last, value), |inner, part| nested(part, inner)))
    }
}

/// Returns the message that a `map` field stands for.
fn map_entry(field: &Field) -> Option<Message> {
    let key_type = field.key_type.as_ref()?;
    let part = |name: &str, number, type_name: &String| Field {
        name: name.to_owned(),
        number,
        type_name: type_name.clone(),
        ..Field::default()
    };
    let fields = vec![part("key", 1, key_type), part("value", 2, &field.type_name)];
    let words = field.name.split('_').filter(|word| !word.is_empty());
    let camel_case = String::from_iter(words.map(|word| word[..1].to_uppercase() + &word[1..]));
    // Unlike protoc, Confluent's registry keeps the case of a single word.
    let name = format!("{}Entry", if field.name.contains('_') { &camel_case } else { &field.name });
    Some(Message { name, fields, options: vec![map_entry_option()], ..Message::default() })
}

fn ranges<'a>(key: &str, all: impl Iterator<Item = &'a Reserved>, format: RangeFormat) -> String {
    let range = |range: &Reserved| match range {
        Reserved::Name(name) => string("reserved_name", name),
        Reserved::Range(first, last) => {
            let end = last.unwrap_or(format.max).saturating_add(format.beyond_last);
            nested(key, scalar("start", first) + &scalar("end", end))
        }
    };
    all.map(range).collect()
}

fn unquoted(value: &OptionValue) -> String {
    match value {
        OptionValue::Text(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        other => other.to_string(),
    }
}

fn string(key: &str, value: &str) -> String {
    scalar(key, OptionValue::Text(value.into()))
}

fn scalar(key: &str, value: impl Display) -> String {
    format!("{key}: {value}\n")
}

fn nested(key: &str, members: impl Display) -> String {
    format!("{key} {{\n{members}}}\n")
}
