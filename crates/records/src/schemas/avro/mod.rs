//! Parses Avro schemas as leniently as Java does, with the logical types of Avro and of Debezium.

mod decode;
mod encode;
mod union;

use std::collections::BTreeMap;

use self::union::Union;
use super::{
    json_values::Json,
    time::{MICROS, MILLIS, NANOS, TimeType},
};
use crate::registry::References;

/// The name of Debezium's record for a decimal whose scale differs between values.
const VARIABLE_DECIMAL: &str = "io.debezium.data.VariableScaleDecimal";
const DURATION_FIELDS: [&str; 3] = ["months", "days", "millis"];

pub(super) struct AvroSchema {
    root: Type,
    named: Vec<Named>,
}

enum Type {
    Null,
    Boolean,
    Int(Option<TimeType>),
    Long(Option<TimeType>),
    Float,
    Double,
    String {
        is_uuid: bool,
    },
    Bytes(BytesType),
    Array(Box<Type>),
    Map(Box<Type>),
    Union(Union),
    /// An index in [`AvroSchema::named`].
    Named(usize),
}

/// What `bytes` or a `fixed` stand for.
#[derive(Clone, Copy)]
enum BytesType {
    Plain,
    Decimal { precision: usize, scale: u16 },
    BigDecimal,
    Uuid,
    Duration,
}

struct Named {
    full_name: String,
    definition: Definition,
}

enum Definition {
    /// The type was used, and its definition has not ended yet.
    Pending,
    Record(Vec<RecordField>),
    VariableDecimal,
    Enum {
        symbols: Vec<String>,
        /// The index of each symbol.
        indexes: BTreeMap<String, usize>,
    },
    Fixed(usize, BytesType),
}

struct RecordField {
    name: String,
    field_type: Type,
    default: Option<Json>,
}

#[derive(Default)]
struct Parser {
    named: Vec<Named>,
    /// The index of each name's latest definition. References may each have their own.
    indexes: BTreeMap<String, usize>,
}

impl AvroSchema {
    pub fn compile(text: &str, references: &References) -> Result<AvroSchema, String> {
        let mut parser = Parser::default();
        for (name, text) in references {
            let parsed = Json::parse_schema(text).and_then(|json| parser.parse(&json, ""));
            parsed.map_err(|why| format!("its reference {name}: {why}"))?;
        }
        let root = parser.parse(&Json::parse_schema(text)?, "")?;
        match parser.named.iter().find(|named| matches!(named.definition, Definition::Pending)) {
            Some(Named { full_name, .. }) => Err(format!("the type {full_name} is not defined")),
            None => Ok(AvroSchema { root, named: parser.named }),
        }
    }

    /// Returns the name and the fields of a record type.
    fn record(&self, avro_type: &Type) -> Option<(&str, &[RecordField])> {
        let Type::Named(index) = avro_type else { return None };
        let Named { full_name, definition } = &self.named[*index];
        if let Definition::Record(fields) = definition { Some((full_name, fields)) } else { None }
    }
}

impl Parser {
    fn parse(&mut self, json: &Json, namespace: &str) -> Result<Type, String> {
        let name = match (json, json.get("type")) {
            (Json::Array(branches), _) => {
                let branches = branches.iter().map(|branch| self.parse(branch, namespace));
                return Ok(Type::Union(Union::new(branches.collect::<Result<_, _>>()?)));
            }
            (Json::String(name), _) | (_, Some(Json::String(name))) => name.as_str(),
            (_, Some(inner)) => return self.parse(inner, namespace),
            (_, None) => return Err(json.expected("a type").into()),
        };
        let mut inner = |key| self.parse(attribute(json, key)?, namespace).map(Box::new);
        Ok(match name {
            "null" => Type::Null,
            "boolean" => Type::Boolean,
            "int" => Type::Int(time_type(name, json)),
            "long" => Type::Long(time_type(name, json)),
            "float" => Type::Float,
            "double" => Type::Double,
            "string" => Type::String { is_uuid: json.text_of("logicalType") == Some("uuid") },
            "bytes" => Type::Bytes(bytes_type(json, None)),
            "array" if json.get("items").is_some() => Type::Array(inner("items")?),
            "map" if json.get("values").is_some() => Type::Map(inner("values")?),
            "record" | "error" | "enum" | "fixed" if json.get("name").is_some() => {
                Type::Named(self.define(name, json, namespace)?)
            }
            _ => {
                let full_name = qualify(name, namespace);
                let known = self.indexes.get(&full_name).or(self.indexes.get(name)).copied();
                Type::Named(known.unwrap_or_else(|| self.declare(full_name)))
            }
        })
    }

    fn declare(&mut self, full_name: String) -> usize {
        self.indexes.insert(full_name.clone(), self.named.len());
        self.named.push(Named { full_name, definition: Definition::Pending });
        self.named.len() - 1
    }

    fn define(&mut self, kind: &str, json: &Json, namespace: &str) -> Result<usize, String> {
        let namespace = json.text_of("namespace").unwrap_or(namespace);
        let full_name = qualify(attribute(json, "name")?.text()?, namespace);
        let index = match self.indexes.get(&full_name) {
            // An earlier use of the name means this definition.
            Some(&index) if matches!(self.named[index].definition, Definition::Pending) => index,
            _ => self.declare(full_name.clone()),
        };
        self.named[index].definition = match kind {
            "enum" => {
                let mut symbols = Vec::new();
                for symbol in attribute(json, "symbols")?.items()? {
                    symbols.push(symbol.text()?.to_owned());
                }
                // The first of repeated symbols counts.
                let numbered = symbols.iter().cloned().enumerate().rev();
                let indexes = numbered.map(|(index, symbol)| (symbol, index)).collect();
                Definition::Enum { symbols, indexes }
            }
            "fixed" => {
                let size = attribute(json, "size")?.integer::<u32>()? as usize;
                Definition::Fixed(size, bytes_type(json, Some(size)))
            }
            _ => self.parse_record(json, &full_name)?,
        };
        Ok(index)
    }

    fn parse_record(&mut self, json: &Json, full_name: &str) -> Result<Definition, String> {
        let namespace = full_name.rsplit_once('.').map_or("", |(namespace, _)| namespace);
        let mut fields = Vec::new();
        for field in attribute(json, "fields")?.items()? {
            fields.push(RecordField {
                name: attribute(field, "name")?.text()?.to_owned(),
                field_type: self.parse(attribute(field, "type")?, namespace)?,
                default: field.get("default").cloned(),
            });
        }
        let types = Vec::from_iter(fields.iter().map(|field| &field.field_type));
        Ok(match (full_name, &types[..]) {
            (VARIABLE_DECIMAL, [Type::Int(_), Type::Bytes(_)]) => Definition::VariableDecimal,
            _ => Definition::Record(fields),
        })
    }
}

fn attribute<'a>(json: &'a Json, key: &str) -> Result<&'a Json, String> {
    let owner = || json.text_of("name").unwrap_or("a definition");
    json.get(key).ok_or_else(|| format!("{} lacks \"{key}\"", owner()))
}

fn qualify(name: &str, namespace: &str) -> String {
    match name.contains('.') || namespace.is_empty() {
        true => name.trim_start_matches('.').to_owned(),
        false => format!("{namespace}.{name}"),
    }
}

/// A logical type that doesn't suit its primitive type is ignored, as the specification demands.
fn time_type(primitive: &str, json: &Json) -> Option<TimeType> {
    let of_debezium = || json.text_of("connect.name")?.strip_prefix("io.debezium.time.");
    Some(match (primitive, json.text_of("logicalType").or_else(of_debezium)?) {
        ("int", "date" | "Date") => TimeType::Date,
        ("int", "time-millis" | "Time") => TimeType::TimeOfDay(MILLIS),
        ("long", "time-micros" | "MicroTime") => TimeType::TimeOfDay(MICROS),
        ("long", "NanoTime") => TimeType::TimeOfDay(NANOS),
        ("long", "timestamp-millis") => TimeType::Timestamp(MILLIS),
        ("long", "timestamp-micros") => TimeType::Timestamp(MICROS),
        ("long", "timestamp-nanos") => TimeType::Timestamp(NANOS),
        ("long", "local-timestamp-millis" | "Timestamp") => TimeType::LocalTimestamp(MILLIS),
        ("long", "local-timestamp-micros" | "MicroTimestamp") => TimeType::LocalTimestamp(MICROS),
        ("long", "local-timestamp-nanos" | "NanoTimestamp") => TimeType::LocalTimestamp(NANOS),
        _ => return None,
    })
}

fn bytes_type(json: &Json, fixed_size: Option<usize>) -> BytesType {
    match (json.text_of("logicalType"), fixed_size) {
        (Some("decimal"), _) => {
            let precision = json.get("precision").map_or(Ok(usize::MAX), Json::integer);
            match (precision, json.get("scale").map_or(Ok(0), Json::integer)) {
                (Ok(precision), Ok(scale)) => BytesType::Decimal { precision, scale },
                _ => BytesType::Plain,
            }
        }
        (Some("big-decimal"), None) => BytesType::BigDecimal,
        (Some("uuid"), Some(16)) => BytesType::Uuid,
        (Some("duration"), Some(12)) => BytesType::Duration,
        _ => BytesType::Plain,
    }
}
