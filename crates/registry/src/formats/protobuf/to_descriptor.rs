//! Encodes a `.proto` file as a `FileDescriptorProto`, for `format=serialized`.
//!
//! As with Confluent, types keep their spelling, and the client resolves them. The descriptor is
//! built in Protobuf's text format, in which a custom option needs no generated code.

use std::fmt::Display;

use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, prost::Message as _};

use super::{
    BUILT_IN, candidates,
    tree::{
        Enum, FIELD_NUMBER_MAX, Field, File, LABELS, Message, OptionValue, Options, Reserved,
        Service, TYPE_NAMES, full_name, map_entry_option,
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
    let defines_options = |file: &File| !file.top.extends.is_empty();
    let references =
        references.iter().filter(|_| references.iter().any(|it| defines_options(&it.1)));
    for (name, file) in BUILT_IN.iter().chain(references) {
        // A file that the library rejects defines no option.
        let _ = encode_with(&pool, name, file).map(|it| pool.decode_file_descriptor_proto(&*it));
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
    text.extend((!file.package.is_empty()).then(|| string("package", &file.package)));
    for (index, (is_public, path)) in file.imports.iter().enumerate() {
        text += &string("dependency", path);
        text.extend(is_public.then(|| scalar("public_dependency", index)));
    }
    text += &encoder.definitions("message_type", &file.top);
    text.extend(file.services.iter().map(|service| nested("service", encoder.service(service))));
    text += &encoder.options("FileOptions", &file.top.options);
    text.extend(file.syntax.iter().map(|syntax| string("syntax", syntax)));
    let parsed =
        DynamicMessage::parse_text_format(descriptor_type(pool, "FileDescriptorProto"), &text);
    parsed.map(|it| it.encode_to_vec()).map_err(|why| format!("it has no descriptor: {why}"))
}

impl<'a> Encoder<'a> {
    pub fn new(pool: &'a DescriptorPool, file: &File) -> Encoder<'a> {
        let is_proto3 = file.syntax.as_deref() == Some("proto3");
        Encoder { pool, scope: full_name("", &file.package), is_proto3 }
    }

    /// Returns the options that the pool defines as one message of this type, and the others.
    pub fn interpret(&self, type_name: &str, options: &Options) -> (DynamicMessage, Options) {
        let descriptor = descriptor_type(self.pool, type_name);
        let mut known = DynamicMessage::new(descriptor.clone());
        let mut unknown = Options::new();
        let parse =
            |text: String| DynamicMessage::parse_text_format(descriptor.clone(), &text).ok();
        for (name, value) in options {
            let parsed = self.option(name, value).and_then(parse);
            // Merging joins the options that set parts of one message.
            if parsed.is_none_or(|option| known.merge(&*option.encode_to_vec()).is_err()) {
                unknown.push((name.clone(), value.clone()));
            }
        }
        (known, unknown)
    }

    fn definitions(&self, key: &str, parent: &Message) -> String {
        // The entries of maps come last, so that they change no message's index.
        let entries = Vec::from_iter(parent.all_fields().filter_map(|it| map_entry(it.0)));
        let messages = parent.children().chain(&entries).map(|it| nested(key, self.message(it)));
        let enums = parent.enums.iter().map(|it| nested("enum_type", self.enumeration(it)));
        let extensions = parent.extends.iter().flat_map(|extend| {
            let extendee = string("extendee", &extend.name);
            extend.fields.iter().map(move |it| nested("extension", self.field(it) + &extendee))
        });
        messages.chain(enums).chain(extensions).collect()
    }

    fn message(&self, message: &Message) -> String {
        let mut text = string("name", &message.name);
        let oneof =
            |name: &str, options: String| nested("oneof_decl", string("name", name) + &options);
        let mut oneofs = Vec::from_iter(
            message
                .oneofs
                .iter()
                .map(|it| oneof(&it.name, self.options("OneofOptions", &it.options))),
        );
        for (field, name) in message.all_fields() {
            let mut rest = String::new();
            if let Some(index) = message.oneofs.iter().position(|it| Some(&*it.name) == name) {
                rest = scalar("oneof_index", index);
            } else if self.is_proto3 && field.label == Some("optional") {
                rest = scalar("oneof_index", oneofs.len()) + &scalar("proto3_optional", true);
                oneofs.push(oneof(&format!("_{}", field.name), nested("options", "")));
            }
            text += &nested("field", self.field(field) + &rest);
        }
        text.extend(oneofs);
        let extensions = message.extensions.iter().flat_map(|it| &it.0);
        text += &ranges("extension_range", extensions, FIELD_NUMBER_MAX, 1);
        text += &ranges("reserved_range", message.reserved.iter().flatten(), FIELD_NUMBER_MAX, 1);
        text + &self.definitions("nested_type", message)
            + &self.options("MessageOptions", &message.options)
    }

    fn field(&self, field: &Field) -> String {
        let entry = map_entry(field);
        let label = if entry.is_some() { Some("repeated") } else { field.label };
        let type_name = entry.as_ref().map_or(&field.type_name, |entry| &entry.name);
        let name =
            if field.group.is_some() { field.name.to_lowercase() } else { field.name.clone() };
        let mut text = string("name", &name) + &scalar("number", field.number);
        let label = LABELS.iter().position(|it| Some(*it) == label);
        text.extend(label.map(|index| scalar("label", index + 1)));
        text += &match TYPE_NAMES.iter().position(|it| it == type_name) {
            Some(index) => scalar("type", index + 1),
            None if field.group.is_some() => {
                scalar("type", GROUP) + &string("type_name", type_name)
            }
            None => string("type_name", type_name),
        };
        for (option, key) in [("default", "default_value"), ("json_name", "json_name")] {
            text.extend(field.options.iter().find(|it| it.0 == option).map(
                |(_, value)| match value {
                    OptionValue::Text(bytes) if option == "default" && type_name == "bytes" => {
                        string(
                            key,
                            &String::from_iter(bytes.iter().map(|it| format!("\\{it:03o}"))),
                        )
                    }
                    OptionValue::Text(bytes) => string(key, &String::from_utf8_lossy(bytes)),
                    other => string(key, &other.to_string()),
                },
            ));
        }
        text + &self.options("FieldOptions", &field.options)
    }

    fn enumeration(&self, of: &Enum) -> String {
        let values = of.values.iter().map(|(name, number, options)| {
            let options = self.options("EnumValueOptions", options);
            nested("value", string("name", name) + &scalar("number", number) + &options)
        });
        string("name", &of.name)
            + &String::from_iter(values)
            + &ranges("reserved_range", of.reserved.iter().flatten(), i32::MAX, 0)
            + &self.options("EnumOptions", &of.options)
    }

    fn service(&self, service: &Service) -> String {
        let methods = service.methods.iter().map(|method| {
            let mut text = string("name", &method.name);
            let keys = [("input_type", "client_streaming"), ("output_type", "server_streaming")];
            for ((type_key, stream_key), (is_stream, name)) in keys.iter().zip(&method.types) {
                text += &string(type_key, name);
                text.extend(is_stream.then(|| scalar(stream_key, true)));
            }
            nested("method", text + &self.options("MethodOptions", &method.options))
        });
        string("name", &service.name)
            + &String::from_iter(methods)
            + &self.options("ServiceOptions", &service.options)
    }

    fn options(&self, type_name: &str, options: &Options) -> String {
        match self.interpret(type_name, options).0.to_text_format() {
            none if none.is_empty() => none,
            text => nested("options", text),
        }
    }

    /// Turns `(a).b = 1` into `[package.a] { b: 1 }`.
    fn option(&self, name: &str, value: &OptionValue) -> Option<String> {
        let is_known = |name: &String| self.pool.get_extension_by_name(&name[1..]).is_some();
        let mut path = Vec::new();
        // Every second piece was in parentheses.
        for (index, piece) in name.split(['(', ')']).enumerate() {
            if index % 2 == 1 {
                path.push(format!("[{}]", &candidates(&self.scope, piece).find(is_known)?[1..]));
            } else {
                path.extend(piece.split('.').filter(|it| !it.is_empty()).map(str::to_owned));
            }
        }
        let (last, outer) = path.split_last().filter(|_| path.len() <= DEPTH_MAX)?;
        Some(outer.iter().rfold(scalar(last, value), |inner, part| nested(part, inner)))
    }
}

/// Returns the message that a `map` field stands for.
fn map_entry(field: &Field) -> Option<Message> {
    let part = |name: &str, number, type_name: &String| Field {
        name: name.to_owned(),
        number,
        type_name: type_name.clone(),
        ..Field::default()
    };
    let fields = vec![part("key", 1, field.key_type.as_ref()?), part("value", 2, &field.type_name)];
    let words = field.name.split('_').filter(|word| !word.is_empty());
    let camel_case = String::from_iter(words.map(|word| word[..1].to_uppercase() + &word[1..]));
    // Unlike protoc, Confluent's registry keeps the case of a single word.
    let name = format!("{}Entry", if field.name.contains('_') { &camel_case } else { &field.name });
    Some(Message { name, fields, options: vec![map_entry_option()], ..Message::default() })
}

/// `beyond` is 1 where a descriptor's range excludes its end.
fn ranges<'a>(key: &str, all: impl Iterator<Item = &'a Reserved>, max: i32, beyond: i32) -> String {
    let range = |range: &Reserved| match range {
        Reserved::Name(name) => string("reserved_name", name),
        Reserved::Range(first, last) => {
            let end = last.unwrap_or(max).saturating_add(beyond);
            nested(key, scalar("start", first) + &scalar("end", end))
        }
    };
    all.map(range).collect()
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
