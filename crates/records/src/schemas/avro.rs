//! Decodes Avro to JSON. A union is its value alone, and logical types are readable.

use std::collections::BTreeMap;

use apache_avro::{
    AvroResult, Schema,
    reader::datum::GenericDatumReader,
    schema::{NamesRef, ResolvedSchema},
    types::Value,
    util::{max_allocation_bytes, max_decode_recursion_depth},
    validator::{
        self, EnumSymbolNameValidator, RecordFieldNameValidator, SchemaNameValidator,
        SchemaNamespaceValidator,
    },
};
use ouroboros::self_referencing;

use super::json_writer::{JsonWriter, Written};
use crate::{json::DEPTH_MAX, registry::References};

/// What the library may allocate for one record. Its default is 512 MiB.
const ALLOCATED_BYTES_MAX: usize = 32 << 20;
/// The ticks in a second.
const MILLIS: i64 = 1_000;
const MICROS: i64 = 1_000_000;
const NANOS: i64 = 1_000_000_000;

#[self_referencing]
pub(super) struct AvroSchema {
    /// The referenced schemas, and then the record's own.
    schemas: Vec<Schema>,
    #[borrows(schemas)]
    #[not_covariant]
    resolved: ResolvedAvro<'this>,
}

struct ResolvedAvro<'a> {
    root: &'a Schema,
    names: NamesRef<'a>,
    reader: GenericDatumReader<'a>,
}

impl AvroSchema {
    pub fn compile(text: &str, references: &References) -> Result<AvroSchema, String> {
        max_allocation_bytes(ALLOCATED_BYTES_MAX);
        max_decode_recursion_depth(DEPTH_MAX);
        AnyName::install();
        let references = references.iter().map(|(_, text)| for_decoding(text));
        let references = references.collect::<Result<Vec<_>, _>>()?;
        let parsed = Schema::parse_str_with_list(&for_decoding(text)?, references);
        let (root, mut schemas) = parsed.map_err(|error| error.to_string())?;
        schemas.push(root);
        let compiled = AvroSchema::try_new(schemas, |schemas| {
            let root = schemas.last().expect("the record's schema was added");
            let resolved = ResolvedSchema::new_with_schemata(schemas.iter().collect())?;
            let names = resolved.get_names().clone();
            let reader = GenericDatumReader::builder(root).resolved_writer_schemata(resolved);
            Ok(ResolvedAvro { root, names, reader: reader.build()? })
        });
        compiled.map_err(|error: apache_avro::Error| error.to_string())
    }

    pub fn decode(&self, mut bytes: &[u8], out: &mut JsonWriter<'_>) -> Written {
        self.with_resolved(|avro| {
            // Confluent's serializers write these without their length.
            if matches!(avro.root, Schema::Bytes) {
                return out.bytes(bytes);
            }
            let value = avro.reader.read_value(&mut bytes).map_err(|error| error.to_string())?;
            if !bytes.is_empty() {
                return Err(format!("{} bytes follow its end", bytes.len()));
            }
            avro.write(&value, avro.root, out)
        })
    }
}

/// Accepts every name. The library's own validators allow only ASCII, and Java's allow any letter.
struct AnyName;

impl AnyName {
    fn install() {
        // These fail after the first call, which has set them for the whole process.
        let _ = validator::set_schema_name_validator(Box::new(AnyName));
        let _ = validator::set_schema_namespace_validator(Box::new(AnyName));
        let _ = validator::set_enum_symbol_name_validator(Box::new(AnyName));
        let _ = validator::set_record_field_name_validator(Box::new(AnyName));
    }
}

impl SchemaNameValidator for AnyName {
    /// Returns where the name begins, after its namespace.
    fn validate(&self, full_name: &str) -> AvroResult<usize> {
        Ok(full_name.rfind('.').map_or(0, |dot| dot + 1))
    }
}

impl SchemaNamespaceValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

impl EnumSymbolNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

impl RecordFieldNameValidator for AnyName {
    fn validate(&self, _: &str) -> AvroResult<()> {
        Ok(())
    }
}

/// Removes what only writers need. Registries accept defaults that the library rejects, and a
/// string that is declared a UUID may hold anything.
fn for_decoding(text: &str) -> Result<String, String> {
    fn strip(schema: &mut serde_json::Value) {
        if let Some(attributes) = schema.as_object_mut() {
            attributes.remove("default");
            let is = |key, value: &str| attributes.get(key).is_some_and(|it| it == value);
            if is("logicalType", "uuid") && is("type", "string") {
                attributes.remove("logicalType");
            }
            attributes.values_mut().for_each(strip);
        }
        schema.as_array_mut().into_iter().flatten().for_each(strip);
    }
    let mut schema = serde_json::from_str(text).map_err(|error| error.to_string())?;
    strip(&mut schema);
    Ok(schema.to_string())
}

impl ResolvedAvro<'_> {
    /// Only the schema has a decimal's scale, so this goes through both.
    fn write(&self, value: &Value, schema: &Schema, out: &mut JsonWriter<'_>) -> Written {
        match (value, schema) {
            (_, Schema::Ref { name }) => match self.names.get(name) {
                Some(schema) => self.write(value, schema, out),
                None => Err(format!("the type {name} is unknown")),
            },
            (Value::Record(values), Schema::Record(record)) => {
                let fields = values.iter().zip(&record.fields);
                let fields = fields.map(|((name, value), field)| (name, (value, &field.schema)));
                out.object(fields, |out, (value, schema)| self.write(value, schema, out))
            }
            (Value::Union(index, value), Schema::Union(union)) => {
                self.write(value, &union.variants()[*index as usize], out)
            }
            (Value::Array(items), Schema::Array(array)) => {
                out.array(items, |out, item| self.write(item, &array.items, out))
            }
            (Value::Map(entries), Schema::Map(map)) => {
                out.object(BTreeMap::from_iter(entries), |out, it| self.write(it, &map.types, out))
            }
            (Value::Decimal(unscaled), Schema::Decimal(decimal)) => {
                out.decimal(&unscaled.clone().into(), decimal.scale.try_into().unwrap_or(i64::MAX))
            }
            _ => write_scalar(value, out),
        }
    }
}

fn write_scalar(value: &Value, out: &mut JsonWriter<'_>) -> Written {
    match value {
        Value::Null => out.raw("null"),
        Value::Boolean(value) => out.scalar(value),
        Value::Int(number) => out.scalar(number),
        Value::Long(number) => out.scalar(number),
        Value::Float(number) => out.float(*number),
        Value::Double(number) => out.float(*number),
        Value::Bytes(bytes) | Value::Fixed(_, bytes) => out.bytes(bytes),
        Value::String(text) | Value::Enum(_, text) => out.scalar(text),
        Value::Uuid(uuid) => out.scalar(&uuid.to_string()),
        Value::BigDecimal(decimal) => {
            let (unscaled, scale) = decimal.as_bigint_and_exponent();
            out.decimal(&unscaled, scale)
        }
        Value::Date(days) => out.date(*days),
        Value::TimeMillis(ticks) => out.time_of_day((*ticks).into(), MILLIS),
        Value::TimeMicros(ticks) => out.time_of_day(*ticks, MICROS),
        Value::TimestampMillis(ticks) => out.timestamp(*ticks, MILLIS, true),
        Value::TimestampMicros(ticks) => out.timestamp(*ticks, MICROS, true),
        Value::TimestampNanos(ticks) => out.timestamp(*ticks, NANOS, true),
        Value::LocalTimestampMillis(ticks) => out.timestamp(*ticks, MILLIS, false),
        Value::LocalTimestampMicros(ticks) => out.timestamp(*ticks, MICROS, false),
        Value::LocalTimestampNanos(ticks) => out.timestamp(*ticks, NANOS, false),
        Value::Duration(it) => {
            let parts: [u32; 3] = [it.months().into(), it.days().into(), it.millis().into()];
            out.object(["months", "days", "millis"].iter().zip(parts), |out, it| out.scalar(&it))
        }
        Value::Record(_)
        | Value::Union(..)
        | Value::Array(_)
        | Value::Map(_)
        | Value::Decimal(_) => Err("a value doesn't have its schema's type".to_owned()),
    }
}
