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

use self::tree::{
    FIELD_NUMBER_MAX, Field, File, MapEntry, Message, MessageField, Reserved, TYPE_NAMES, full_name,
};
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
    sources
        .map(|(name, text)| (name, parse::file(&text).expect("a built-in file must be valid")))
        .collect()
});
static BUILT_IN_NAMES: LazyLock<Names> = LazyLock::new(|| {
    let pool = DescriptorPool::global();
    let mut names = Names::default();
    for message in pool.all_messages() {
        names.0.insert(full_name("", message.full_name()), Symbol::Message);
    }
    for definition in pool.all_enums() {
        names.0.insert(full_name("", definition.full_name()), Symbol::Enum);
    }
    for (_, file) in BUILT_IN.iter() {
        names.add(&file.scope(), &file.top);
    }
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
    MapEntry(MapEntry),
}

impl Format for ProtobufSchema {
    fn parse(document: &Document) -> Result<ProtobufSchema, String> {
        let mut references = Vec::new();
        let mut names = Names::default();
        for (name, text) in &document.references {
            let file =
                read(text, &references).map_err(|why| format!("its reference {name}: {why}"))?;
            names.add(&file.scope(), &file.top);
            references.push((name.clone(), file));
        }
        let file = read(&document.text, &references)?;
        names.add(&file.scope(), &file.top);
        Ok(ProtobufSchema { text: document.text.clone(), file, references, names })
    }

    fn validation_error(&self) -> Option<String> {
        self.check(&self.file.scope(), &self.file.top).err()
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
        self.check_fields(scope, message)?;
        let messages = message.children().map(|child| &child.name);
        let enums = message.enums.iter().map(|definition| &definition.name);
        let mut names = BTreeSet::new();
        for name in messages.chain(enums) {
            if !names.insert(name) {
                return Err(format!("{} is defined twice", &full_name(scope, name)[1..]));
            }
        }
        message.children().try_for_each(|child| self.check(&full_name(scope, &child.name), child))
    }

    fn check_fields(&self, scope: &str, message: &Message) -> Result<(), String> {
        let is_proto3 = self.file.syntax.as_deref() == Some("proto3");
        let mut numbers = BTreeSet::new();
        let mut names = BTreeSet::new();
        for MessageField { field, .. } in message.all_fields() {
            let Field { name, number, type_name, .. } = field;
            let is_scalar = TYPE_NAMES.contains(&type_name.as_str());
            let why = if !(1..=FIELD_NUMBER_MAX).contains(number) {
                format!("its number must be from 1 to {FIELD_NUMBER_MAX}")
            } else if !numbers.insert(number) || is_reserved(message, *number) {
                format!("its number {number} is reserved, or that of another field")
            } else if !names.insert(name) {
                "another field has this name".to_owned()
            } else if field.is_required() && is_proto3 {
                "proto3 has no required fields".to_owned()
            } else if !is_scalar && self.names.find(scope, type_name).is_none() {
                format!(
                    "the type {type_name} is not defined. An imported file needs a reference of \
                     its name; the registry fetches nothing"
                )
            } else {
                continue;
            };
            return Err(format!("field {}: {why}", &full_name(scope, name)[1..]));
        }
        Ok(())
    }

    /// Qualifies types and sorts all but the messages, which records name by their index.
    fn normalize(&self, file: &File) -> File {
        let scope = file.scope();
        let mut file = file.clone();
        file.imports.sort();
        file.imports.dedup();
        self.normalize_message(&scope, &mut file.top);
        for method in file.services.iter_mut().flat_map(|service| &mut service.methods) {
            self.qualify(&scope, &mut method.request.name);
            self.qualify(&scope, &mut method.response.name);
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
        message.extensions.sort_by(|a, b| a.ranges.cmp(&b.ranges));
        self.normalize_fields(scope, &mut message.fields);
        for block in message.oneofs.iter_mut().chain(&mut message.extends) {
            self.normalize_fields(scope, &mut block.fields);
        }
        message.oneofs.sort_by_key(|oneof| oneof.fields.first().map(|field| field.number));
        message.extends.iter_mut().for_each(|extend| self.qualify(scope, &mut extend.name));
        for definition in &mut message.enums {
            sort_reserved(&mut definition.reserved);
            definition.values.sort_by(|a, b| (a.number, &a.name).cmp(&(b.number, &b.name)));
        }
    }

    fn normalize_fields(&self, scope: &str, fields: &mut [Field]) {
        fields.sort_by_key(|field| field.number);
        for field in fields {
            self.qualify(scope, &mut field.type_name);
            // A field whose type spells out an entry becomes a `map` field.
            if let Some(Symbol::MapEntry(entry)) = self.names.0.get(&field.type_name) {
                let entry_scope = std::mem::replace(&mut field.type_name, entry.value_type.clone());
                self.qualify(&entry_scope, &mut field.type_name);
                field.label = None;
                field.key_type = Some(entry.key_type.clone());
            }
            if let Some(group) = &mut field.group {
                self.normalize_message(&full_name(scope, &group.name), group);
            }
        }
    }

    /// Replaces a type's name with its full name, unless it is scalar or undefined.
    fn qualify(&self, scope: &str, name: &mut String) {
        if TYPE_NAMES.contains(&name.as_str()) {
            return;
        }
        if let Some((full, _)) = self.names.find(scope, name) {
            *name = full;
        }
    }
}

impl Names {
    fn add(&mut self, scope: &str, parent: &Message) {
        for definition in &parent.enums {
            self.0.insert(full_name(scope, &definition.name), Symbol::Enum);
        }
        for message in parent.children() {
            let name = full_name(scope, &message.name);
            self.add(&name, message);
            self.0.insert(name, message.map_entry().map_or(Symbol::Message, Symbol::MapEntry));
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
    let (scope, name) = match name.strip_prefix('.') {
        Some(absolute) => ("", absolute),
        None => (scope, name),
    };
    let scopes =
        std::iter::successors(Some(scope), |scope| scope.rsplit_once('.').map(|(outer, _)| outer));
    scopes.map(move |scope| full_name(scope, name))
}

fn is_reserved(message: &Message, number: i32) -> bool {
    message.reserved.iter().flatten().any(|reserved| match reserved {
        Reserved::Range(first, last) => (*first..=last.unwrap_or(i32::MAX)).contains(&number),
        Reserved::Name(_) => false,
    })
}

fn sort_reserved(statements: &mut Vec<Vec<Reserved>>) {
    let sorted = BTreeSet::from_iter(statements.drain(..).flatten());
    statements.extend(sorted.into_iter().map(|range| vec![range]));
}
