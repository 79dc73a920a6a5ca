//! Turns a `FileDescriptorProto` into the text that Java's serializer sends for it, so that both
//! get one id.

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, ReflectMessage as _, Value};

use super::{
    parse::unescape,
    to_descriptor::{GROUP, descriptor_type, option_pool},
    tree::{
        Enum, FIELD_NUMBER_MAX, Field, FieldBlock, File, LABELS, Message, Method, OptionValue,
        Options, Reserved, Service, TYPE_NAMES,
    },
};

/// A message of `descriptor.proto`. Generated types would drop its custom options.
#[derive(Clone, Copy)]
struct Descriptor<'a> {
    message: &'a DynamicMessage,
    is_proto3: bool,
}

/// Returns `None` if the bytes are no descriptor.
pub(super) fn decode(bytes: &[u8], references: &[(String, File)]) -> Option<Result<File, String>> {
    let of_files = descriptor_type(&option_pool(references), "FileDescriptorProto");
    let message =
        DynamicMessage::decode(of_files, bytes).ok().filter(|it| it.fields().count() > 0)?;
    let syntax = Descriptor { message: &message, is_proto3: false }.text("syntax");
    if syntax.as_deref() == Some("editions") {
        return Some(Err("Protobuf editions are not supported; use proto2 or proto3".to_owned()));
    }
    let file = Descriptor { message: &message, is_proto3: syntax.as_deref() == Some("proto3") };
    let is_public = |index| file.values("public_dependency").any(|it| it.as_i32() == Some(index));
    let imports = (0..).zip(file.values("dependency").filter_map(Value::as_str));
    Some(Ok(File {
        syntax,
        package: file.text("package").unwrap_or_default(),
        imports: imports.map(|(index, path)| (is_public(index), path.to_owned())).collect(),
        top: file.definitions("message_type"),
        services: file.list("service").map(Descriptor::service).collect(),
    }))
}

impl<'a> Descriptor<'a> {
    /// Reads what both files and messages have.
    fn definitions(self, key: &str) -> Message {
        let mut messages = Vec::from_iter(self.list(key).map(Descriptor::message));
        let mut extends: Vec<FieldBlock> = Vec::new();
        for extension in self.list("extension") {
            let name = extension.text("extendee").unwrap_or_default();
            let field = extension.field(&mut messages);
            match extends.iter_mut().find(|extend| extend.name == name) {
                Some(extend) => extend.fields.push(field),
                None => extends.push(FieldBlock { name, options: Vec::new(), fields: vec![field] }),
            }
        }
        let enums = self.list("enum_type").map(Descriptor::enumeration).collect();
        Message { options: self.options(), messages, enums, extends, ..Message::default() }
    }

    fn message(self) -> Message {
        let mut message = Message { name: self.name(), ..self.definitions("nested_type") };
        let oneof = |it: Descriptor<'_>| FieldBlock {
            name: it.name(),
            options: it.options(),
            fields: Vec::new(),
        };
        message.oneofs.extend(self.list("oneof_decl").map(oneof));
        for descriptor in self.list("field") {
            let field = descriptor.field(&mut message.messages);
            let index =
                descriptor.number("oneof_index").filter(|_| !descriptor.is_on("proto3_optional"));
            match index.and_then(|index| message.oneofs.get_mut(usize::try_from(index).ok()?)) {
                Some(oneof) => oneof.fields.push(Field { label: None, ..field }),
                None => message.fields.push(field),
            }
        }
        message.oneofs.retain(|oneof| !oneof.fields.is_empty());
        message.reserved = self.reserved(FIELD_NUMBER_MAX, 1);
        let extensions = self.ranges("extension_range", FIELD_NUMBER_MAX, 1);
        message.extensions.extend(extensions.map(|range| (vec![range], Vec::new())));
        message
    }

    /// A group takes its message out of `siblings`.
    fn field(self, siblings: &mut Vec<Message>) -> Field {
        let index = |key| usize::try_from(self.number(key)?).ok()?.checked_sub(1);
        let scalar = index("type").and_then(|it| TYPE_NAMES.get(it)).map(ToString::to_string);
        let type_name = self.text("type_name").or(scalar).unwrap_or_default();
        let label = LABELS.get(index("label").unwrap_or(0)).copied();
        let is_implicit = self.is_proto3 && !self.is_on("proto3_optional");
        let mut options = self.options();
        options.extend(self.text("default_value").map(|text| {
            let value = match &*type_name {
                "string" => OptionValue::Text(text.into()),
                "bytes" => OptionValue::Text(unescape(&text)),
                _ => OptionValue::Word(text),
            };
            ("default".to_owned(), value)
        }));
        let json_name = self.text("json_name").map(|name| OptionValue::Text(name.into()));
        options.extend(json_name.map(|name| ("json_name".to_owned(), name)));
        let is_own = |it: &Message| type_name.rsplit('.').next() == Some(&it.name);
        let group = (index("type") == Some(GROUP - 1)).then(|| siblings.iter().position(is_own));
        let group = group.flatten().map(|index| siblings.remove(index));
        Field {
            label: label.filter(|label| !is_implicit || *label == "repeated"),
            name: group.as_ref().map_or_else(|| self.name(), |group| group.name.clone()),
            number: self.number("number").unwrap_or_default(),
            key_type: None,
            type_name,
            options,
            group,
        }
    }

    fn enumeration(self) -> Enum {
        let value =
            |it: Descriptor<'_>| (it.name(), it.number("number").unwrap_or(0), it.options());
        let (values, reserved) =
            (self.list("value").map(value).collect(), self.reserved(i32::MAX, 0));
        Enum { name: self.name(), reserved, options: self.options(), values }
    }

    fn service(self) -> Service {
        let method = |it: Descriptor<'_>| {
            let keys = [("client_streaming", "input_type"), ("server_streaming", "output_type")];
            let types = keys.map(|key| (it.is_on(key.0), it.text(key.1).unwrap_or_default()));
            Method { name: it.name(), types, options: it.options() }
        };
        let methods = self.list("method").map(method).collect();
        Service { name: self.name(), options: self.options(), methods }
    }

    fn reserved(self, max: i32, beyond: i32) -> Vec<Vec<Reserved>> {
        let names = self.values("reserved_name").filter_map(Value::as_str);
        let names = names.map(|name| Reserved::Name(name.to_owned()));
        self.ranges("reserved_range", max, beyond).chain(names).map(|it| vec![it]).collect()
    }

    /// `beyond` is 1 where a descriptor's range excludes its end.
    fn ranges(self, key: &str, max: i32, beyond: i32) -> impl Iterator<Item = Reserved> {
        self.list(key).map(move |range| {
            let last = range.number("end").map(|end| end.saturating_sub(beyond));
            Reserved::Range(range.number("start").unwrap_or(0), last.filter(|last| *last < max))
        })
    }

    fn options(self) -> Options {
        self.list("options").flat_map(|options| members(options.message, ["(", ")"])).collect()
    }

    fn name(self) -> String {
        self.text("name").unwrap_or_default()
    }

    fn text(self, key: &str) -> Option<String> {
        self.values(key).next()?.as_str().map(str::to_owned)
    }

    fn number(self, key: &str) -> Option<i32> {
        self.values(key).next().and_then(|it| it.as_i32().or(it.as_enum_number()))
    }

    fn is_on(self, key: &str) -> bool {
        self.values(key).any(|value| value.as_bool() == Some(true))
    }

    fn list(self, key: &str) -> impl Iterator<Item = Descriptor<'a>> {
        self.values(key)
            .filter_map(move |it| Some(Descriptor { message: it.as_message()?, ..self }))
    }

    /// Returns the items of a repeated field, or the value of another if it is set.
    fn values(self, key: &str) -> std::slice::Iter<'a, Value> {
        let value = self.message.fields().find(|it| it.0.name() == key).map(|it| it.1);
        value.map_or(&[][..], |it| it.as_list().unwrap_or(std::slice::from_ref(it))).iter()
    }
}

/// Returns the fields in the order of their declaration, and then the extensions.
pub(super) fn members(message: &DynamicMessage, [open, close]: [&str; 2]) -> Options {
    let descriptor = message.descriptor();
    let declared = &descriptor.descriptor_proto().field;
    let order = |field: &FieldDescriptor| declared.iter().position(|it| it.name() == field.name());
    let mut fields = Vec::from_iter(message.fields());
    fields.sort_by_key(|(field, _)| order(field));
    let fields = fields.iter().map(|it| (it.0.name().to_owned(), option_value(&it.0.kind(), it.1)));
    let extensions = message.extensions().map(|(extension, value)| {
        (format!("{open}{}{close}", extension.full_name()), option_value(&extension.kind(), value))
    });
    fields.chain(extensions).collect()
}

fn option_value(kind: &Kind, value: &Value) -> OptionValue {
    match (value, kind) {
        (Value::String(text), _) => OptionValue::Text(text.clone().into()),
        (Value::Bytes(bytes), _) => OptionValue::Text(bytes.to_vec()),
        (Value::Message(message), _) => OptionValue::Message(members(message, ["[", "]"])),
        (Value::List(items), _) => {
            OptionValue::List(items.iter().map(|item| option_value(kind, item)).collect())
        }
        (Value::Map(map), Kind::Message(entry)) => {
            let mut entries: Vec<(&MapKey, &Value)> = map.iter().collect();
            entries.sort_by_key(|(key, _)| *key);
            let kind = entry.map_entry_value_field().kind();
            let entry = |(key, value): (&MapKey, &Value)| {
                let parts = [("key", &key.clone().into()), ("value", value)];
                OptionValue::Message(
                    parts.map(|it| (it.0.to_owned(), option_value(&kind, it.1))).into(),
                )
            };
            OptionValue::List(entries.into_iter().map(entry).collect())
        }
        (Value::EnumNumber(number), Kind::Enum(of)) => {
            let name = of.get_value(*number).map(|value| value.name().to_owned());
            OptionValue::Word(name.unwrap_or_else(|| number.to_string()))
        }
        _ => OptionValue::Word(value.to_string()),
    }
}
