//! Turns a `FileDescriptorProto` into the text that Java's serializer sends for it, so that both
//! get one id.

use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MapKey, ReflectMessage as _, Value};

use super::{
    parse::unescape,
    to_descriptor::{GROUP, descriptor_type, option_pool},
    tree::{
        ENUM_RANGES, Enum, EnumValue, Extensions, FIELD_RANGES, Field, FieldBlock, File, Import,
        LABELS, Message, Method, MethodType, OptionValue, Options, RangeFormat, Reserved, Service,
        TYPE_NAMES,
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
    let message = DynamicMessage::decode(of_files, bytes).ok()?;
    if message.fields().count() == 0 {
        return None;
    }
    let syntax = Descriptor { message: &message, is_proto3: false }.text("syntax");
    if syntax.as_deref() == Some("editions") {
        return Some(Err("Protobuf editions are not supported; use proto2 or proto3".to_owned()));
    }
    let file = Descriptor { message: &message, is_proto3: syntax.as_deref() == Some("proto3") };

    Some(Ok(File {
        syntax,
        package: file.text("package").unwrap_or_default(),
        imports: file.imports(),
        top: file.definitions("message_type"),
        services: file.list("service").map(Descriptor::service).collect(),
    }))
}

impl<'a> Descriptor<'a> {
    fn imports(self) -> Vec<Import> {
        let paths = self.values("dependency").filter_map(Value::as_str);
        let mut imports = Vec::new();
        for (index, path) in (0..).zip(paths) {
            let is_public =
                self.values("public_dependency").any(|public| public.as_i32() == Some(index));
            imports.push(Import { is_public, path: path.to_owned() });
        }
        imports
    }

    /// Reads what both files and messages have. `key` is the field that has their messages.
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
        for oneof in self.list("oneof_decl") {
            message.oneofs.push(FieldBlock {
                name: oneof.name(),
                options: oneof.options(),
                fields: Vec::new(),
            });
        }
        for descriptor in self.list("field") {
            let field = descriptor.field(&mut message.messages);
            match descriptor.oneof_index().and_then(|index| message.oneofs.get_mut(index)) {
                Some(oneof) => oneof.fields.push(Field { label: None, ..field }),
                None => message.fields.push(field),
            }
        }
        message.oneofs.retain(|oneof| !oneof.fields.is_empty());
        message.reserved = self.reserved(FIELD_RANGES);
        for range in self.ranges("extension_range", FIELD_RANGES) {
            message.extensions.push(Extensions { ranges: vec![range], options: Vec::new() });
        }
        message
    }

    fn oneof_index(self) -> Option<usize> {
        // An optional field of proto3 has a synthetic oneof, which the text doesn't show.
        if self.is_on("proto3_optional") {
            return None;
        }
        usize::try_from(self.number("oneof_index")?).ok()
    }

    /// A group takes its message out of `siblings`.
    fn field(self, siblings: &mut Vec<Message>) -> Field {
        let type_index = self.table_index("type");
        let scalar = type_index.and_then(|index| TYPE_NAMES.get(index)).map(ToString::to_string);
        let type_name = self.text("type_name").or(scalar).unwrap_or_default();
        let is_own_type = |message: &Message| type_name.rsplit('.').next() == Some(&message.name);
        let mut name = self.name();
        let mut group = None;
        if type_index == Some(GROUP - 1)
            && let Some(index) = siblings.iter().position(is_own_type)
        {
            let message = siblings.remove(index);
            // The descriptor has the field's name in lower case.
            name.clone_from(&message.name);
            group = Some(message);
        }
        Field {
            label: self.label(),
            name,
            number: self.number("number").unwrap_or_default(),
            key_type: None,
            options: self.field_options(&type_name),
            type_name,
            group,
        }
    }

    /// Returns the label that a field has in the text.
    fn label(self) -> Option<&'static str> {
        let label = *LABELS.get(self.table_index("label").unwrap_or(0))?;
        let is_implicit = self.is_proto3 && !self.is_on("proto3_optional") && label != "repeated";
        if is_implicit { None } else { Some(label) }
    }

    /// In the text, a field's default and its JSON name are options too.
    fn field_options(self, type_name: &str) -> Options {
        let mut options = self.options();
        if let Some(text) = self.text("default_value") {
            let value = match type_name {
                "string" => OptionValue::Text(text.into()),
                "bytes" => OptionValue::Text(unescape(&text)),
                _ => OptionValue::Word(text),
            };
            options.push(("default".to_owned(), value));
        }
        if let Some(name) = self.text("json_name") {
            options.push(("json_name".to_owned(), OptionValue::Text(name.into())));
        }
        options
    }

    /// Turns the number of a type or a label into its index in [`TYPE_NAMES`] or [`LABELS`].
    fn table_index(self, key: &str) -> Option<usize> {
        let number = usize::try_from(self.number(key)?).ok()?;
        number.checked_sub(1)
    }

    fn enumeration(self) -> Enum {
        let values = self.list("value").map(|value| EnumValue {
            name: value.name(),
            number: value.number("number").unwrap_or(0),
            options: value.options(),
        });
        Enum {
            name: self.name(),
            reserved: self.reserved(ENUM_RANGES),
            options: self.options(),
            values: values.collect(),
        }
    }

    fn service(self) -> Service {
        let methods = self.list("method").map(Descriptor::method).collect();
        Service { name: self.name(), options: self.options(), methods }
    }

    fn method(self) -> Method {
        let request = MethodType {
            is_stream: self.is_on("client_streaming"),
            name: self.text("input_type").unwrap_or_default(),
        };
        let response = MethodType {
            is_stream: self.is_on("server_streaming"),
            name: self.text("output_type").unwrap_or_default(),
        };
        Method { name: self.name(), request, response, options: self.options() }
    }

    /// Returns one statement for each range and each name.
    fn reserved(self, format: RangeFormat) -> Vec<Vec<Reserved>> {
        let names = self.values("reserved_name").filter_map(Value::as_str);
        let names = names.map(|name| Reserved::Name(name.to_owned()));
        self.ranges("reserved_range", format).chain(names).map(|reserved| vec![reserved]).collect()
    }

    fn ranges(self, key: &str, format: RangeFormat) -> impl Iterator<Item = Reserved> {
        self.list(key).map(move |range| {
            let first = range.number("start").unwrap_or(0);
            let last = range.number("end").map(|end| end.saturating_sub(format.beyond_last));
            Reserved::Range(first, last.filter(|last| *last < format.max))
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
        let value = self.values(key).next()?;
        value.as_i32().or(value.as_enum_number())
    }

    fn is_on(self, key: &str) -> bool {
        self.values(key).any(|value| value.as_bool() == Some(true))
    }

    fn list(self, key: &str) -> impl Iterator<Item = Descriptor<'a>> {
        self.values(key)
            .filter_map(Value::as_message)
            .map(move |message| Descriptor { message, ..self })
    }

    /// Returns the items of a repeated field, or the value of another if it is set.
    fn values(self, key: &str) -> std::slice::Iter<'a, Value> {
        match self.message.fields().find(|(field, _)| field.name() == key) {
            Some((_, Value::List(items))) => items.iter(),
            Some((_, value)) => std::slice::from_ref(value).iter(),
            None => [].iter(),
        }
    }
}

/// Returns the fields in the order of their declaration, and then the extensions, whose names are
/// between `open` and `close`.
pub(super) fn members(message: &DynamicMessage, [open, close]: [&str; 2]) -> Options {
    let descriptor = message.descriptor();
    let declared = &descriptor.descriptor_proto().field;
    let order =
        |field: &FieldDescriptor| declared.iter().position(|other| other.name() == field.name());
    let mut fields = Vec::from_iter(message.fields());
    fields.sort_by_key(|(field, _)| order(field));
    let mut members = Options::new();
    for (field, value) in fields {
        members.push((field.name().to_owned(), option_value(&field.kind(), value)));
    }
    for (extension, value) in message.extensions() {
        let name = format!("{open}{}{close}", extension.full_name());
        members.push((name, option_value(&extension.kind(), value)));
    }
    members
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
                OptionValue::Message(vec![
                    ("key".to_owned(), option_value(&kind, &key.clone().into())),
                    ("value".to_owned(), option_value(&kind, value)),
                ])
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
