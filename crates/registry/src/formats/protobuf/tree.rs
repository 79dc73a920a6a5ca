//! The syntax tree of a `.proto` file. Unlike a descriptor, it has all that Confluent's text keeps:
//! the order of options, the spelling of types, and the grouping of reserved numbers.

/// The highest number of a field, which `max` stands for in a message.
pub(super) const FIELD_NUMBER_MAX: i32 = (1 << 29) - 1;
/// The scalar types. Each index is one below the type's number in a descriptor.
pub(super) const TYPE_NAMES: [&str; 18] = [
    "double", "float", "int64", "uint64", "int32", "fixed64", "fixed32", "bool", "string", "", "",
    "bytes", "uint32", "", "sfixed32", "sfixed64", "sint32", "sint64",
];
/// The labels. Each index is one below the label's number in a descriptor.
pub(super) const LABELS: [&str; 3] = ["optional", "required", "repeated"];

#[derive(Clone, Default)]
pub(super) struct File {
    pub syntax: Option<String>,
    pub package: String,
    pub imports: Vec<Import>,
    /// The options and definitions. It has no name and no fields.
    pub top: Message,
    pub services: Vec<Service>,
}

/// Public imports sort last.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Import {
    pub is_public: bool,
    pub path: String,
}

#[derive(Clone, Default)]
pub(super) struct Message {
    pub name: String,
    /// One list for each statement.
    pub reserved: Vec<Vec<Reserved>>,
    pub options: Options,
    pub fields: Vec<Field>,
    pub oneofs: Vec<FieldBlock>,
    pub extensions: Vec<Extensions>,
    pub messages: Vec<Message>,
    pub enums: Vec<Enum>,
    pub extends: Vec<FieldBlock>,
}

/// An `extensions` statement.
#[derive(Clone)]
pub(super) struct Extensions {
    pub ranges: Vec<Reserved>,
    pub options: Options,
}

/// A `oneof` or an `extend`.
#[derive(Clone, Default)]
pub(super) struct FieldBlock {
    pub name: String,
    pub options: Options,
    pub fields: Vec<Field>,
}

#[derive(Clone, Default)]
pub(super) struct Field {
    pub label: Option<&'static str>,
    /// The type of a map's keys. `type_name` is then that of its values.
    pub key_type: Option<String>,
    pub type_name: String,
    pub name: String,
    pub number: i32,
    pub options: Options,
    pub group: Option<Message>,
}

/// A field of a message, with the name of its oneof if it is in one.
#[derive(Clone, Copy)]
pub(super) struct MessageField<'a> {
    pub field: &'a Field,
    pub oneof: Option<&'a str>,
}

/// The types in a message that spells out the entry of a map.
#[derive(Clone)]
pub(super) struct MapEntry {
    pub key_type: String,
    pub value_type: String,
}

#[derive(Clone, Default)]
pub(super) struct Enum {
    pub name: String,
    pub reserved: Vec<Vec<Reserved>>,
    pub options: Options,
    pub values: Vec<EnumValue>,
}

#[derive(Clone)]
pub(super) struct EnumValue {
    pub name: String,
    pub number: i32,
    pub options: Options,
}

#[derive(Clone, Default)]
pub(super) struct Service {
    pub name: String,
    pub options: Options,
    pub methods: Vec<Method>,
}

#[derive(Clone)]
pub(super) struct Method {
    pub name: String,
    pub request: MethodType,
    pub response: MethodType,
    pub options: Options,
}

/// The request or the response of a method.
#[derive(Clone)]
pub(super) struct MethodType {
    pub is_stream: bool,
    pub name: String,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reserved {
    /// The first and the last number. `None` is `max`.
    Range(i32, Option<i32>),
    Name(String),
}

/// How a descriptor stores a range of numbers.
#[derive(Clone, Copy)]
pub(super) struct RangeFormat {
    /// The number that `max` stands for.
    pub max: i32,
    /// How far the stored end is beyond the last number.
    pub beyond_last: i32,
}

pub(super) const FIELD_RANGES: RangeFormat = RangeFormat { max: FIELD_NUMBER_MAX, beyond_last: 1 };
pub(super) const ENUM_RANGES: RangeFormat = RangeFormat { max: i32::MAX, beyond_last: 0 };

/// The name of a custom option has its parentheses.
pub(super) type Options = Vec<(String, OptionValue)>;

#[derive(Clone, PartialEq, Eq)]
pub(super) enum OptionValue {
    /// A number or an identifier.
    Word(String),
    Text(Vec<u8>),
    Message(Options),
    List(Vec<OptionValue>),
}

impl File {
    /// Returns the scope of the top-level definitions.
    pub fn scope(&self) -> String {
        full_name("", &self.package)
    }
}

impl Field {
    pub fn is_required(&self) -> bool {
        self.label == Some("required")
    }
}

impl Message {
    /// Returns the fields, and then those of oneofs.
    pub fn all_fields(&self) -> impl Iterator<Item = MessageField<'_>> {
        let plain = self.fields.iter().map(|field| MessageField { field, oneof: None });
        let in_oneofs = self.oneofs.iter().flat_map(|oneof| {
            oneof.fields.iter().map(|field| MessageField { field, oneof: Some(&oneof.name) })
        });
        plain.chain(in_oneofs)
    }

    /// Returns the nested messages and groups.
    pub fn children(&self) -> impl Iterator<Item = &Message> {
        let fields = self.all_fields().map(|member| member.field);
        let fields = fields.chain(self.extends.iter().flat_map(|extend| &extend.fields));
        self.messages.iter().chain(fields.filter_map(|field| field.group.as_ref()))
    }

    /// Returns the types of the key and the value, if this spells out the entry of a map.
    pub fn map_entry(&self) -> Option<MapEntry> {
        if !self.options.contains(&map_entry_option()) {
            return None;
        }
        let key = self.fields.iter().find(|field| field.number == 1)?;
        let value = self.fields.iter().find(|field| field.number == 2)?;
        Some(MapEntry { key_type: key.type_name.clone(), value_type: value.type_name.clone() })
    }
}

pub(super) fn map_entry_option() -> (String, OptionValue) {
    ("map_entry".to_owned(), OptionValue::Word("true".to_owned()))
}

/// Returns the full name of a definition. It begins with a dot.
pub(super) fn full_name(scope: &str, name: &str) -> String {
    if name.is_empty() { scope.to_owned() } else { format!("{scope}.{name}") }
}
