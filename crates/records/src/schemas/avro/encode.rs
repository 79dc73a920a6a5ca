//! Encodes JSON as Avro. It reads what `decode` writes, and never rounds a decimal or a time.

use num_bigint::BigInt;
use prost_reflect::prost::encoding::encode_varint;
use uuid::Uuid;

use super::{AvroSchema, BytesType, DURATION_FIELDS, Definition, RecordField, Type};
use crate::{
    decimal::precision,
    job::FIELD_BYTES_MAX,
    json::DEPTH_MAX,
    schemas::{
        json_tree::{Json, Members, SchemaMismatch, TYPE_MEMBER, list},
        time::TimeType,
    },
};

#[derive(Clone, Copy)]
struct Encoder<'a> {
    schema: &'a AvroSchema,
    /// The number of fields' defaults that enclose the value. A default has Avro's own JSON.
    defaults: usize,
}

impl AvroSchema {
    pub fn encode(&self, text: &[u8]) -> Result<Vec<u8>, String> {
        let json = match (&self.root, Json::parse(text), str::from_utf8(text)) {
            (_, Ok(json @ Json::String(_)), _) => json,
            // A key is usually typed without quotes.
            (Type::String { .. }, _, Ok(text)) => Json::String(text.to_owned()),
            (_, parsed, _) => parsed?,
        };
        let (encoder, mut out) = (Encoder { schema: self, defaults: 0 }, Vec::new());
        match &self.root {
            // Confluent's serializers write these without their length.
            Type::Bytes(bytes_type) => out = encoder.bytes(*bytes_type, &json, None)?,
            root => encoder.write(root, &json, &mut out)?,
        }
        Ok(out)
    }
}

impl Encoder<'_> {
    fn write(self, avro_type: &Type, json: &Json, out: &mut Vec<u8>) -> Result<(), SchemaMismatch> {
        match avro_type {
            Type::Null if matches!(json, Json::Null) => {}
            Type::Null => return Err(json.expected("null")),
            Type::Boolean => out.push(json.boolean()?.into()),
            Type::Int(time_type) => {
                let number =
                    time(*time_type, json).unwrap_or_else(|| json.integer::<i32>().map(i64::from));
                put_long(number?, out);
            }
            Type::Long(time_type) => {
                put_long(time(*time_type, json).unwrap_or_else(|| json.integer())?, out);
            }
            Type::Float => out.extend(json.float::<f32>()?.to_le_bytes()),
            Type::Double => out.extend(json.float::<f64>()?.to_le_bytes()),
            Type::String { is_uuid } => {
                if *is_uuid && self.defaults == 0 {
                    uuid(json)?;
                }
                put_bytes(json.text()?.as_bytes(), out);
            }
            Type::Bytes(bytes_type) => put_bytes(&self.bytes(*bytes_type, json, None)?, out),
            Type::Array(item_type) => {
                put_block(json.items()?.iter().enumerate(), out, |(index, item), out| {
                    self.write(item_type, item, out).map_err(|it| it.within(index))
                })?
            }
            Type::Map(value_type) => {
                put_block(json.members()?.iter(), out, |(key, value), out| {
                    put_bytes(key.as_bytes(), out);
                    self.write(value_type, value, out).map_err(|it| it.within(key))
                })?
            }
            Type::Union(branches) => self.write_union(branches, json, out)?,
            Type::Named(index) => self.write_named(*index, json, out)?,
        }
        Ok(())
    }

    fn write_named(
        self,
        index: usize,
        json: &Json,
        out: &mut Vec<u8>,
    ) -> Result<(), SchemaMismatch> {
        let named = &self.schema.named[index];
        match &named.definition {
            Definition::Record(fields) => {
                if let Some(name) =
                    json.get(TYPE_MEMBER).filter(|it| !is_name(it, &named.full_name))
                {
                    return Err(name.expected(&named.full_name).within(TYPE_MEMBER));
                }
                self.write_record(fields, json.members()?, out)?;
            }
            Definition::VariableDecimal => match (json.get("scale"), json.get("value")) {
                (Some(scale), Some(value)) => {
                    put_long(scale.integer::<i32>()?.into(), out);
                    put_bytes(&self.bytes(BytesType::Plain, value, None)?, out);
                }
                _ => {
                    let decimal = json.decimal()?;
                    put_long(decimal.scale.into(), out);
                    put_bytes(&decimal.unscaled.to_signed_bytes_be(), out);
                }
            },
            Definition::Enum(symbols) => {
                let position =
                    symbols.iter().position(|it| json.text().is_ok_and(|text| text == it));
                let unknown = || json.expected(format_args!("one of {}", list(symbols)));
                put_long(position.ok_or_else(unknown)? as i64, out);
            }
            Definition::Fixed(size, bytes_type) => {
                match self.bytes(*bytes_type, json, Some(*size))? {
                    bytes if bytes.len() == *size => out.extend(bytes),
                    bytes => {
                        return Err(SchemaMismatch::new(format!(
                            "expected {size} bytes, not {}",
                            bytes.len()
                        )));
                    }
                }
            }
            Definition::Pending => unreachable!("a compiled schema defines all its types"),
        }
        Ok(())
    }

    fn write_record(
        self,
        fields: &[RecordField],
        members: &Members,
        out: &mut Vec<u8>,
    ) -> Result<(), SchemaMismatch> {
        let is_known = |name: &str| name == TYPE_MEMBER || fields.iter().any(|it| it.name == name);
        if let Some(name) = members.keys().find(|name| !is_known(name)) {
            return Err(SchemaMismatch::unknown(name, fields.iter().map(|it| &it.name)));
        }
        for RecordField { name, field_type, default } in fields {
            let written = match (members.get(name), default) {
                (Some(value), _) => self.write(field_type, value, out),
                // A record's default may contain itself.
                (None, Some(default)) if self.defaults < DEPTH_MAX => {
                    let encoder = Encoder { defaults: self.defaults + 1, ..self };
                    let invalid =
                        |_| SchemaMismatch::new("it is missing, and its default is invalid");
                    encoder.write(field_type, default, out).map_err(invalid)
                }
                (None, _) => return Err(SchemaMismatch::missing(name)),
            };
            written.map_err(|it| it.within(name))?;
        }
        Ok(())
    }

    /// Writes the branch that `@type` names, or else the best one that the value fits.
    fn write_union(
        self,
        branches: &[Type],
        json: &Json,
        out: &mut Vec<u8>,
    ) -> Result<(), SchemaMismatch> {
        let record_name = |branch| self.schema.record(branch).map(|(name, _)| name);
        let mut candidates = Vec::from_iter(branches.iter().enumerate());
        if let Some((name, value)) = json.text_of(TYPE_MEMBER).zip(json.get("value"))
            && let Some(index) = branches.iter().position(|it| self.scalar_name(it) == Some(name))
        {
            put_long(index as i64, out);
            return self.write(&branches[index], value, out);
        }
        self.require_one_reading(branches, json)?;
        if self.defaults == 0 {
            candidates.sort_by_key(|(_, branch)| self.rank(branch, json));
        }
        let mut records = Vec::new();
        let mut mismatches = Vec::new();
        for (index, branch) in candidates {
            let mut encoded = Vec::new();
            put_long(index as i64, &mut encoded);
            match (self.write(branch, json, &mut encoded), record_name(branch)) {
                (Ok(()), Some(name)) if self.defaults == 0 => records.push((name, encoded)),
                (Ok(()), _) if records.is_empty() => {
                    out.extend(encoded);
                    return Ok(());
                }
                (Ok(()), _) => {}
                (Err(mismatch), _) => mismatches.push(mismatch),
            }
        }
        let names = || list(branches.iter().filter_map(record_name));
        let names_none =
            |name: &&Json| !branches.iter().filter_map(record_name).any(|it| is_name(name, it));
        match (&records[..], json.get(TYPE_MEMBER).filter(names_none)) {
            ([(_, encoded)], _) => out.extend(encoded),
            ([], Some(name)) => {
                return Err(name.expected(format_args!("one of {}", names())).within(TYPE_MEMBER));
            }
            ([], None) => {
                let first = mismatches.into_iter().next();
                return Err(first.unwrap_or_else(|| SchemaMismatch::new("the union has no branch")));
            }
            _ => {
                let names = list(records.iter().map(|(name, _)| name));
                let why = format!(
                    "the value matches the union branches {names}; add \"{TYPE_MEMBER}\" with one \
                     of these names"
                );
                return Err(SchemaMismatch::new(why));
            }
        }
        Ok(())
    }

    /// Rejects text that is both a string, and the JSON of bytes, a decimal or a time.
    fn require_one_reading(self, branches: &[Type], json: &Json) -> Result<(), SchemaMismatch> {
        if self.defaults > 0 || json.text().is_err() {
            return Ok(());
        }
        // An enum's symbol and a float's NaN mean the same as the string.
        let fits =
            |it: &&Type| self.rank(it, json).0 > 2 && self.write(it, json, &mut vec![]).is_ok();
        let names = branches.iter().filter(fits).filter_map(|it| self.scalar_name(it));
        let names = Vec::from_iter(names.filter(|it| !matches!(*it, "float" | "double")));
        match names[..] {
            [first, _, ..] => Err(SchemaMismatch::new(format!(
                "the value matches the union branches {}; choose one, as in \
                 {{\"{TYPE_MEMBER}\":\"{first}\",\"value\":{json}}}",
                list(&names)
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the name by which `@type` chooses a union's branch that has no fields or items.
    fn scalar_name(&self, branch: &Type) -> Option<&str> {
        Some(match branch {
            Type::Int(_) => "int",
            Type::Long(_) => "long",
            Type::Float => "float",
            Type::Double => "double",
            Type::String { .. } => "string",
            Type::Bytes(_) => "bytes",
            Type::Named(index) if self.schema.record(branch).is_none() => {
                &self.schema.named[*index].full_name
            }
            _ => return None,
        })
    }

    /// Orders a union's branches. The first that fits is written, and if none does, the first one's
    /// mismatch is reported.
    fn rank(self, branch: &Type, json: &Json) -> (u8, usize) {
        if let (Some((name, fields)), Ok(members)) = (self.schema.record(branch), json.members()) {
            let is_named = json.get(TYPE_MEMBER).is_some_and(|it| is_name(it, name));
            let known = fields.iter().filter(|it| members.contains_key(&it.name)).count();
            return (if is_named { 0 } else { 2 }, usize::MAX - known);
        }
        let rank = match (branch, json) {
            // `decode` writes `@type` for every record beside a map.
            (Type::Map(_), Json::Object(_))
            | (Type::Array(_), Json::Array(_))
            | (Type::Int(None) | Type::Long(None), Json::Number(_)) => 1,
            (Type::Double, Json::Number(_)) | (Type::String { .. }, Json::String(_)) => 3,
            (Type::Float, Json::Number(_)) => 4,
            (Type::Named(index), Json::String(_))
                if matches!(self.schema.named[*index].definition, Definition::Enum(_)) =>
            {
                2
            }
            (Type::Null, _) => 6,
            _ => 5,
        };
        (rank, 0)
    }

    /// Returns the content of `bytes`, or of a `fixed` of this size.
    fn bytes(
        self,
        bytes_type: BytesType,
        json: &Json,
        size: Option<usize>,
    ) -> Result<Vec<u8>, SchemaMismatch> {
        if self.defaults > 0 {
            let by_code_point = |it: &str| it.chars().map(|it| u8::try_from(it).ok()).collect();
            return json.parsed("bytes", by_code_point);
        }
        let mut out = Vec::new();
        match bytes_type {
            BytesType::Plain => out = json.bytes()?,
            BytesType::Decimal { precision: digits, scale } => {
                let too_fine = || json.expected(format_args!("at most {scale} decimal places"));
                let unscaled = json.decimal()?.unscaled_at(scale.into()).ok_or_else(too_fine)?;
                if precision(&unscaled) > digits {
                    let what = format!("at most {digits} digits, with {scale} decimal places");
                    return Err(json.expected(what));
                }
                let bytes = unscaled.to_signed_bytes_be();
                let padding = size.unwrap_or(0).min(FIELD_BYTES_MAX).saturating_sub(bytes.len());
                out.resize(padding, if unscaled < BigInt::ZERO { 0xff } else { 0 });
                out.extend(bytes);
            }
            BytesType::BigDecimal => {
                let decimal = json.decimal()?;
                put_bytes(&decimal.unscaled.to_signed_bytes_be(), &mut out);
                put_long(decimal.scale.into(), &mut out);
            }
            BytesType::Uuid => out.extend(uuid(json)?.as_bytes()),
            BytesType::Duration => {
                let members = json.members()?;
                if let Some(name) =
                    members.keys().find(|it| !DURATION_FIELDS.contains(&it.as_str()))
                {
                    return Err(SchemaMismatch::unknown(name, DURATION_FIELDS));
                }
                for name in DURATION_FIELDS {
                    let number = members.get(name).map_or(Ok(0), Json::integer::<u32>);
                    out.extend(number.map_err(|it| it.within(name))?.to_le_bytes());
                }
            }
        }
        Ok(out)
    }
}

/// Returns whether `@type` has this full name, or its last part.
fn is_name(json: &Json, full_name: &str) -> bool {
    json.text().is_ok_and(|it| it == full_name || Some(it) == full_name.rsplit('.').next())
}

/// Reads a time, unless the value is a number or the type is a plain integer.
fn time(time_type: Option<TimeType>, json: &Json) -> Option<Result<i64, SchemaMismatch>> {
    time_type.filter(|_| !matches!(json, Json::Number(_))).map(|it| it.parse(json))
}

fn uuid(json: &Json) -> Result<Uuid, SchemaMismatch> {
    // Java reads only the form with hyphens.
    json.parsed("a UUID", |text| Uuid::try_parse(text).ok().filter(|_| text.len() == 36))
}

fn put_long(number: i64, out: &mut Vec<u8>) {
    encode_varint(((number << 1) ^ (number >> 63)).cast_unsigned(), out);
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put_long(bytes.len() as i64, out);
    out.extend(bytes);
}

fn put_block<T>(
    mut items: impl ExactSizeIterator<Item = T>,
    out: &mut Vec<u8>,
    mut put: impl FnMut(T, &mut Vec<u8>) -> Result<(), SchemaMismatch>,
) -> Result<(), SchemaMismatch> {
    if items.len() > 0 {
        put_long(items.len() as i64, out);
    }
    items.try_for_each(|item| put(item, out))?;
    put_long(0, out);
    Ok(())
}
