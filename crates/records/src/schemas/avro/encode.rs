//! Encodes JSON as Avro. It reads what `decode` writes.

use std::cmp::Reverse;

use num_bigint::BigInt;
use prost_reflect::prost::encoding::encode_varint;
use smallvec::{SmallVec, smallvec};
use uuid::Uuid;

use super::{AvroSchema, BytesType, DURATION_FIELDS, Definition, RecordField, Type, Union};
use crate::{
    decimal::precision,
    job::FIELD_BYTES_MAX,
    json::DEPTH_MAX,
    schemas::json_values::{Json, Members, SchemaMismatch, TYPE_MEMBER, list},
};

#[derive(Clone, Copy)]
struct Encoder<'a> {
    schema: &'a AvroSchema,
    /// The number of fields' defaults that enclose the value. A default has Avro's own JSON.
    defaults: usize,
}

/// How well a union's branch suits a value, best first. The first branch that fits is written, and
/// if none does, the first one's mismatch is reported.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A record that `@type` names.
    NamedRecord {
        known_members: Reverse<usize>,
    },
    /// A null, integer, array or map. `decode` writes `@type` for every record beside a map.
    Direct,
    Record {
        known_members: Reverse<usize>,
    },
    Symbol,
    DoubleOrString,
    Float,
    Other,
    Null,
}

impl AvroSchema {
    pub fn encode(&self, text: &[u8]) -> Result<Vec<u8>, String> {
        let parsed = Json::parse(text);
        let is_quoted = matches!(parsed, Ok(Json::String(_)));
        let json = match (&self.root, str::from_utf8(text)) {
            // A key is usually typed without quotes.
            (Type::String { .. }, Ok(text)) if !is_quoted => Json::String(text.to_owned()),
            _ => parsed?,
        };
        let encoder = Encoder { schema: self, defaults: 0 };
        // Confluent's serializers write these without their length.
        if let Type::Bytes(bytes_type) = &self.root {
            return Ok(encoder.bytes(*bytes_type, &json, None)?);
        }
        let mut out = Vec::with_capacity(text.len());
        encoder.write(&self.root, &json, &mut out)?;
        Ok(out)
    }
}

impl Encoder<'_> {
    fn write(self, avro_type: &Type, json: &Json, out: &mut Vec<u8>) -> Result<(), SchemaMismatch> {
        match avro_type {
            Type::Null if matches!(json, Json::Null) => {}
            Type::Null => return Err(json.expected("null")),
            Type::Boolean => out.push(json.boolean()?.into()),
            // A time may also be given as its number.
            Type::Int(Some(time_type)) | Type::Long(Some(time_type))
                if !matches!(json, Json::Number(_)) =>
            {
                put_long(time_type.parse(json)?, out)
            }
            Type::Int(_) => put_long(json.integer::<i32>()?.into(), out),
            Type::Long(_) => put_long(json.integer()?, out),
            // The user can't change how a schema spells its default.
            Type::Float if self.defaults > 0 => {
                out.extend(json.nearest_float::<f32>()?.to_le_bytes())
            }
            Type::Double if self.defaults > 0 => {
                out.extend(json.nearest_float::<f64>()?.to_le_bytes())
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
                    self.write(item_type, item, out).map_err(|mismatch| mismatch.within(index))
                })?
            }
            Type::Map(value_type) => {
                put_block(json.members()?.iter(), out, |(key, value), out| {
                    put_bytes(key.as_bytes(), out);
                    self.write(value_type, value, out).map_err(|mismatch| mismatch.within(key))
                })?
            }
            Type::Union(union) => self.write_union(union, json, out)?,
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
                if let Some(name) = json.get(TYPE_MEMBER)
                    && !is_name(name, &named.full_name)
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
            Definition::Enum { symbols, indexes } => {
                let position = json.as_str().and_then(|symbol| indexes.get(symbol).copied());
                let unknown = || json.expected(format_args!("one of {}", list(symbols)));
                put_long(position.ok_or_else(unknown)? as i64, out);
            }
            Definition::Fixed(size, bytes_type) => {
                let bytes = self.bytes(*bytes_type, json, Some(*size))?;
                if bytes.len() != *size {
                    let why = format!("expected {size} bytes, not {}", bytes.len());
                    return Err(SchemaMismatch::new(why));
                }
                out.extend(bytes);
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
        let mut is_known: SmallVec<[bool; 32]> = smallvec![false; members.len()];
        let mut values = SmallVec::<[Option<&Json>; 32]>::with_capacity(fields.len());
        for field in fields {
            let index = members.get_index_of(&field.name);
            if let Some(index) = index {
                is_known[index] = true;
            }
            values.push(index.map(|index| &members[index]));
        }
        let mut names = members.keys().zip(is_known);
        if let Some((name, _)) = names.find(|(name, is_known)| !is_known && *name != TYPE_MEMBER) {
            return Err(SchemaMismatch::unknown(name, fields.iter().map(|field| &field.name)));
        }
        for (RecordField { name, field_type, default }, value) in fields.iter().zip(values) {
            let written = match (value, default) {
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
            written.map_err(|mismatch| mismatch.within(name))?;
        }
        Ok(())
    }

    /// Writes the branch that `@type` names, or else the best one that the value fits.
    fn write_union(
        self,
        union: &Union,
        json: &Json,
        out: &mut Vec<u8>,
    ) -> Result<(), SchemaMismatch> {
        if let Some(name) = json.text_of(TYPE_MEMBER)
            && let Some(value) = json.get("value")
            && let Some((index, branch)) =
                union.others(self.schema).find(|(_, branch)| self.scalar_name(branch) == Some(name))
        {
            put_long(index as i64, out);
            return self.write(branch, value, out);
        }
        self.require_one_reading(union, json)?;
        // A default takes the first branch that it fits, in the schema's order.
        let is_default = self.defaults > 0;
        let mut candidates = SmallVec::<[_; 4]>::new();
        for (index, branch) in union.others(self.schema).chain(union.records_for(self.schema, json))
        {
            let rank = if is_default { Rank::Other } else { self.rank(branch, json) };
            candidates.push(((rank, index), branch));
        }
        candidates.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        // The names of the records that fit. A record is written only if no other one fits.
        let mut records = SmallVec::<[&str; 1]>::new();
        let mut first_mismatch = None;
        for ((_, index), branch) in candidates {
            let record = self.schema.record(branch).filter(|_| !is_default);
            if record.is_none() && !records.is_empty() {
                continue;
            }
            let start = out.len();
            put_long(index as i64, out);
            match (self.write(branch, json, out), record) {
                (Ok(()), Some((name, _))) => records.push(name),
                (Ok(()), None) => return Ok(()),
                (Err(mismatch), _) => {
                    out.truncate(start);
                    first_mismatch.get_or_insert(mismatch);
                }
            }
        }
        match &records[..] {
            [] => Err(self.union_mismatch(&union.branches, json, first_mismatch)),
            [_] => Ok(()),
            several => Err(SchemaMismatch::new(format!(
                "the value matches the union branches {}; add \"{TYPE_MEMBER}\" with one of these \
                 names",
                list(several)
            ))),
        }
    }

    /// Says why a value fits no branch. A wrong `@type` comes before the best branch's mismatch.
    fn union_mismatch(
        self,
        branches: &[Type],
        json: &Json,
        first_mismatch: Option<SchemaMismatch>,
    ) -> SchemaMismatch {
        let records = branches.iter().filter_map(|branch| self.schema.record(branch));
        let names = records.map(|(name, _)| name);
        if let Some(given) = json.get(TYPE_MEMBER)
            && !names.clone().any(|name| is_name(given, name))
        {
            return given.expected(format_args!("one of {}", list(names))).within(TYPE_MEMBER);
        }
        first_mismatch.unwrap_or_else(|| SchemaMismatch::new("the union has no branch"))
    }

    /// Rejects text that is both a string, and the JSON of bytes, a decimal or a time.
    fn require_one_reading(self, union: &Union, json: &Json) -> Result<(), SchemaMismatch> {
        let branches = || union.others(self.schema).map(|(_, branch)| branch);
        let has_one_scalar = || branches().filter_map(|it| self.scalar_name(it)).nth(1).is_none();
        if self.defaults > 0 || json.as_str().is_none() || has_one_scalar() {
            return Ok(());
        }
        let mut names = Vec::new();
        for branch in branches() {
            let Some(name) = self.scalar_name(branch) else { continue };
            // An enum's symbol and a float's NaN mean the same as the string.
            let means_the_string =
                self.rank(branch, json) == Rank::Symbol || matches!(name, "float" | "double");
            if !means_the_string && self.write(branch, json, &mut Vec::new()).is_ok() {
                names.push(name);
            }
        }
        match names[..] {
            [first, _, ..] => Err(SchemaMismatch::new(format!(
                "the value matches the union branches {}; choose one, as in \
                 {{\"{TYPE_MEMBER}\":\"{first}\",\"value\":{}}}",
                list(&names),
                json.describe()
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

    fn rank(self, branch: &Type, json: &Json) -> Rank {
        if let (Some((name, fields)), Json::Object(members)) = (self.schema.record(branch), json) {
            let known = fields.iter().filter(|field| members.contains_key(&field.name));
            let known_members = Reverse(known.count());
            return match json.get(TYPE_MEMBER) {
                Some(given) if is_name(given, name) => Rank::NamedRecord { known_members },
                _ => Rank::Record { known_members },
            };
        }
        match (branch, json) {
            (Type::Null, Json::Null)
            | (Type::Map(_), Json::Object(_))
            | (Type::Array(_), Json::Array(_))
            | (Type::Int(None) | Type::Long(None), Json::Number(_)) => Rank::Direct,
            (Type::Named(index), Json::String(_))
                if matches!(self.schema.named[*index].definition, Definition::Enum { .. }) =>
            {
                Rank::Symbol
            }
            (Type::Double, Json::Number(_)) | (Type::String { .. }, Json::String(_)) => {
                Rank::DoubleOrString
            }
            (Type::Float, Json::Number(_)) => Rank::Float,
            (Type::Null, _) => Rank::Null,
            _ => Rank::Other,
        }
    }

    /// Returns the content of `bytes`, or of a `fixed` of this size.
    fn bytes(
        self,
        bytes_type: BytesType,
        json: &Json,
        size: Option<usize>,
    ) -> Result<Vec<u8>, SchemaMismatch> {
        if self.defaults > 0 {
            // In Avro's own JSON, each character is one byte.
            let by_code_point =
                |text: &str| text.chars().map(|letter| u8::try_from(letter).ok()).collect();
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
                // A `fixed` is filled by sign extension.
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
            BytesType::Duration => put_duration(json.members()?, &mut out)?,
        }
        Ok(out)
    }
}

/// Returns whether `@type` has this full name, or its last part.
fn is_name(json: &Json, full_name: &str) -> bool {
    json.as_str()
        .is_some_and(|name| name == full_name || Some(name) == full_name.rsplit('.').next())
}

fn uuid(json: &Json) -> Result<Uuid, SchemaMismatch> {
    // Java reads only the form with hyphens.
    json.parsed("a UUID", |text| Uuid::try_parse(text).ok().filter(|_| text.len() == 36))
}

fn put_duration(members: &Members, out: &mut Vec<u8>) -> Result<(), SchemaMismatch> {
    if let Some(name) = members.keys().find(|name| !DURATION_FIELDS.contains(&name.as_str())) {
        return Err(SchemaMismatch::unknown(name, DURATION_FIELDS));
    }
    for name in DURATION_FIELDS {
        let number: u32 = match members.get(name) {
            Some(value) => value.integer().map_err(|mismatch| mismatch.within(name))?,
            None => 0,
        };
        out.extend(number.to_le_bytes());
    }
    Ok(())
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
