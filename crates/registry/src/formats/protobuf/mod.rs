//! Resolves the names of a Protobuf schema, checks it and normalizes it.

mod compare;
mod from_descriptor;
mod options;
mod parse;
mod print;
mod to_descriptor;
mod tree;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use prost_reflect::DescriptorPool;

use self::tree::{FIELD_NUMBER_MAX, Field, File, Message, Reserved, TYPE_NAMES, full_name};
use super::{Format, Problem};
use crate::job::{Document, Sides, Text};

/// The options with which Confluent's converters and serializers annotate a schema.
const META: &str = r#"syntax = "proto3"; package confluent;
    import "google/protobuf/descriptor.proto";
    message Meta { string doc = 1; map<string, string> params = 2; repeated string tags = 3; }
    extend google.protobuf.FileOptions { Meta file_meta = 1088; }
    extend google.protobuf.MessageOptions { Meta message_meta = 1088; }
    extend google.protobuf.FieldOptions { Meta field_meta = 1088; }
    extend google.protobuf.EnumOptions { Meta enum_meta = 1088; }
    extend google.protobuf.EnumValueOptions { Meta enum_value_meta = 1088; }"#;

/// The files that a schema may use without a reference, apart from those of `google/protobuf/`.
static BUILT_IN: LazyLock<Vec<(String, File)>> = LazyLock::new(|| {
    let meta = ("confluent/meta.proto".to_owned(), META.to_owned());
    let sources = tidelog_records::built_in_protobuf_files().chain([meta]);
    sources.map(|it| (it.0, parse::file(&it.1).expect("a built-in file must be valid"))).collect()
});
static BUILT_IN_NAMES: LazyLock<Names> = LazyLock::new(|| {
    let (pool, mut names) = (DescriptorPool::global(), Names::default());
    names.0.extend(pool.all_messages().map(|it| (full_name("", it.full_name()), Symbol::Message)));
    names.0.extend(pool.all_enums().map(|it| (full_name("", it.full_name()), Symbol::Enum)));
    BUILT_IN.iter().for_each(|(_, file)| names.add(&full_name("", &file.package), &file.top));
    names
});

pub(super) struct ProtobufSchema {
    text: Text,
    file: File,
    /// Each comes after those that it imports.
    references: Vec<(String, File)>,
    names: Names,
}

/// The types of a schema and its references, by their full names.
#[derive(Default)]
struct Names(BTreeMap<String, Symbol>);

#[derive(Clone)]
enum Symbol {
    Message,
    Enum,
    /// A message that spells out the entry of a map, with the types of the key and the value.
    MapEntry([String; 2]),
}

impl Format for ProtobufSchema {
    fn parse(document: &Document) -> Result<ProtobufSchema, String> {
        let mut references = Vec::new();
        for (name, text) in &document.references {
            let file = read(text, &references);
            references
                .push((name.clone(), file.map_err(|why| format!("its reference {name}: {why}"))?));
        }
        let (file, mut names) = (read(&document.text, &references)?, Names::default());
        for file in references.iter().map(|it| &it.1).chain([&file]) {
            names.add(&full_name("", &file.package), &file.top);
        }
        Ok(ProtobufSchema { text: document.text.clone(), file, references, names })
    }

    fn validation_error(&self) -> Option<String> {
        self.check(&full_name("", &self.file.package), &self.file.top).err()
    }

    fn canonical(&self) -> String {
        print::file(&self.file)
    }

    fn normalized(&self) -> String {
        print_without_proto2(self.normalize(&self.file))
    }

    fn identity(&self) -> String {
        print_without_proto2(self.file.clone())
    }

    fn loose_identity(&self, normalize: bool) -> Option<String> {
        let mut file = self.file.clone();
        let mut definitions = self.references.clone();
        if !file.top.extends.is_empty() {
            // Only a second reading of a descriptor knows the options that it defines itself.
            definitions.push(("default".to_owned(), file));
            file = read(&self.text, &definitions).ok()?;
        }
        let file = if normalize { self.normalize(&file) } else { file };
        Some(print_without_proto2(options::respelled(&file, &definitions)))
    }

    fn rendered(&self) -> Result<String, String> {
        Ok(BASE64_STANDARD.encode(to_descriptor::encode(&self.file, &self.references)?))
    }

    fn problems(&self, writer: &ProtobufSchema, sides: &Sides) -> Vec<Problem> {
        compare::problems(self, writer, sides)
    }
}

/// A descriptor of proto2 doesn't say whether its text named the syntax.
fn print_without_proto2(mut file: File) -> String {
    file.syntax.take_if(|syntax| syntax == "proto2");
    print::file(&file)
}

/// Reads text, or a descriptor in Base64, which Python's serializer sends.
fn read(text: &str, references: &[(String, File)]) -> Result<File, String> {
    let encoded = BASE64_STANDARD.decode(text).ok();
    match encoded.and_then(|bytes| from_descriptor::decode(&bytes, references)) {
        // A descriptor's names may be anything, so only its text counts.
        Some(file) => parse::file(&print::file(&file?)),
        None => parse::file(text),
    }
}

impl ProtobufSchema {
    /// Checks what decoding depends on.
    fn check(&self, scope: &str, message: &Message) -> Result<(), String> {
        let (mut numbers, mut names) = (BTreeSet::new(), BTreeSet::new());
        for (Field { label, name, number, type_name, .. }, _) in message.all_fields() {
            let is_reserved = |range: &Reserved| match range {
                Reserved::Range(first, last) => {
                    (*first..=last.unwrap_or(i32::MAX)).contains(number)
                }
                Reserved::Name(_) => false,
            };
            let why = if !(1..=FIELD_NUMBER_MAX).contains(number) {
                format!("its number must be from 1 to {FIELD_NUMBER_MAX}")
            } else if !numbers.insert(number) || message.reserved.iter().flatten().any(is_reserved)
            {
                format!("its number {number} is reserved, or that of another field")
            } else if !names.insert(name) {
                "another field has this name".to_owned()
            } else if *label == Some("required") && self.file.syntax.as_deref() == Some("proto3") {
                "proto3 has no required fields".to_owned()
            } else if !TYPE_NAMES.contains(&&**type_name)
                && self.names.find(scope, type_name).is_none()
            {
                format!(
                    "the type {type_name} is not defined. An imported file needs a reference of \
                     its name; the registry fetches nothing"
                )
            } else {
                continue;
            };
            return Err(format!("field {}: {why}", &full_name(scope, name)[1..]));
        }
        let mut types =
            message.children().map(|it| &it.name).chain(message.enums.iter().map(|it| &it.name));
        let mut names = BTreeSet::new();
        if let Some(repeated) = types.find(|name| !names.insert(*name)) {
            return Err(format!("{} is defined twice", &full_name(scope, repeated)[1..]));
        }
        message.children().try_for_each(|it| self.check(&full_name(scope, &it.name), it))
    }

    /// Qualifies types and sorts all but the messages, which records name by their index.
    fn normalize(&self, file: &File) -> File {
        let (mut file, scope) = (file.clone(), full_name("", &file.package));
        file.imports.sort();
        file.imports.dedup();
        self.normalize_message(&scope, &mut file.top);
        for method in file.services.iter_mut().flat_map(|service| &mut service.methods) {
            method.types.iter_mut().for_each(|it| self.qualify(&scope, &mut it.1));
        }
        options::sort(&mut file);
        file
    }

    fn normalize_message(&self, scope: &str, message: &mut Message) {
        message.messages.retain(|nested| nested.map_entry().is_none());
        for nested in &mut message.messages {
            self.normalize_message(&full_name(scope, &nested.name), nested);
        }
        sort_reserved(&mut message.reserved);
        message.extensions.sort_by(|a, b| a.0.cmp(&b.0));
        self.normalize_fields(scope, &mut message.fields);
        for block in message.oneofs.iter_mut().chain(&mut message.extends) {
            self.normalize_fields(scope, &mut block.fields);
        }
        message.oneofs.sort_by_key(|oneof| oneof.fields.first().map(|field| field.number));
        message.extends.iter_mut().for_each(|extend| self.qualify(scope, &mut extend.name));
        for definition in &mut message.enums {
            sort_reserved(&mut definition.reserved);
            definition.values.sort_by(|a, b| (a.1, &a.0).cmp(&(b.1, &b.0)));
        }
    }

    fn normalize_fields(&self, scope: &str, fields: &mut [Field]) {
        fields.sort_by_key(|field| field.number);
        for field in fields {
            self.qualify(scope, &mut field.type_name);
            if let Some(Symbol::MapEntry([key, value])) = self.names.0.get(&field.type_name) {
                let entry = std::mem::replace(&mut field.type_name, value.clone());
                self.qualify(&entry, &mut field.type_name);
                field.label = None;
                field.key_type = Some(key.clone());
            }
            if let Some(group) = &mut field.group {
                self.normalize_message(&full_name(scope, &group.name), group);
            }
        }
    }

    fn qualify(&self, scope: &str, name: &mut String) {
        if let Some((full, _)) =
            self.names.find(scope, name).filter(|_| !TYPE_NAMES.contains(&&**name))
        {
            *name = full;
        }
    }
}

impl Names {
    fn add(&mut self, scope: &str, parent: &Message) {
        self.0.extend(parent.enums.iter().map(|it| (full_name(scope, &it.name), Symbol::Enum)));
        for message in parent.children() {
            let (name, entry) = (full_name(scope, &message.name), message.map_entry());
            self.add(&name, message);
            let entry = entry.map(|types| Symbol::MapEntry(types.map(str::to_owned)));
            self.0.insert(name, entry.unwrap_or(Symbol::Message));
        }
    }

    /// Searches from the innermost scope outwards. A built-in type needs no import.
    fn find(&self, scope: &str, name: &str) -> Option<(String, &Symbol)> {
        candidates(scope, name).find_map(|full| {
            let symbol = self.0.get(&full).or_else(|| BUILT_IN_NAMES.0.get(&full))?;
            Some((full, symbol))
        })
    }
}

/// Returns the full names that a name may stand for in a scope, innermost first.
fn candidates<'a>(scope: &'a str, name: &'a str) -> impl Iterator<Item = String> + 'a {
    let (scope, name) = name.strip_prefix('.').map_or((scope, name), |name| ("", name));
    let scopes = std::iter::successors(Some(scope), |scope| Some(scope.rsplit_once('.')?.0));
    scopes.map(move |scope| full_name(scope, name))
}

fn sort_reserved(statements: &mut Vec<Vec<Reserved>>) {
    let sorted = BTreeSet::from_iter(statements.drain(..).flatten());
    statements.extend(sorted.into_iter().map(|range| vec![range]));
}
