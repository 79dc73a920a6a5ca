//! Encodes JSON as Protobuf. It reads what `decode` writes, and the field names of Protobuf's JSON.

use std::{
    collections::{BTreeMap, HashMap},
    str::FromStr,
};

use prost_reflect::{
    Cardinality, DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, Syntax,
    Value,
    prost::{Message as _, encoding::encode_varint},
};

use super::{IndexedMessage, ProtobufSchema, WellKnown};
use crate::{
    decimal::{Decimal, precision},
    schemas::{
        json_values::{Json, Members, SchemaMismatch, TYPE_MEMBER, list},
        time::{NANOS, TimeType, parse_instant},
    },
};

const NULL_VALUE: &str = "google.protobuf.NullValue";

/// The values of a message's fields, each after its field number.
type NumberedValues = Vec<(u32, Value)>;

impl ProtobufSchema {
    /// Encodes the message that `@type` names, or else the schema's first, after its indexes.
    pub fn encode(&self, text: &[u8]) -> Result<Vec<u8>, String> {
        let json = Json::parse(text)?;
        let first = self.messages.first().ok_or("the schema has no message")?;
        let (chosen, encoded) = match json.get(TYPE_MEMBER) {
            // In a well-known type such as `Any`, the member is a part of the value.
            Some(name) if WellKnown::of(&first.descriptor).is_none() => {
                let named = self.named(name).map_err(|mismatch| mismatch.within(TYPE_MEMBER))?;
                let mut members = json.members()?.clone();
                members.shift_remove(TYPE_MEMBER);
                (named, fields(&named.descriptor, &members)?)
            }
            None if self.messages.last().is_some_and(|last| last.indexes[0] > 0) => {
                let advise = |mismatch| {
                    let why = String::from(mismatch);
                    let name = first.descriptor.full_name();
                    format!("{why}. Without \"{TYPE_MEMBER}\", the message type is {name}")
                };
                (first, message(&first.descriptor, &json).map_err(advise)?)
            }
            _ => (first, message(&first.descriptor, &json)?),
        };
        let mut out = Vec::with_capacity(text.len());
        put_indexes(&chosen.indexes, &mut out);
        // `encode` would first go through the message to compute its length.
        encoded.encode_raw(&mut out);
        Ok(out)
    }

    /// Finds a message by its full name, or by a last part that only it has.
    fn named(&self, json: &Json) -> Result<&IndexedMessage, SchemaMismatch> {
        let name = json.text()?;
        let all = || self.messages.iter().filter(|message| !message.descriptor.is_map_entry());
        if let Some(found) = all().find(|message| message.descriptor.full_name() == name) {
            return Ok(found);
        }
        let by_last_part =
            Vec::from_iter(all().filter(|message| message.descriptor.name() == name));
        if let [only] = by_last_part[..] {
            return Ok(only);
        }
        let names = list(all().map(|message| message.descriptor.full_name()));
        Err(json.expected(format!("one of {names}")))
    }
}

/// Writes the number of the message indexes and each of them, as zigzag varints.
fn put_indexes(indexes: &[usize], out: &mut Vec<u8>) {
    // The first message has the empty list as its short form.
    let indexes = if indexes == [0] { &[] } else { indexes };
    encode_varint(2 * indexes.len() as u64, out);
    for index in indexes {
        encode_varint(2 * *index as u64, out);
    }
}

fn message(descriptor: &MessageDescriptor, json: &Json) -> Result<DynamicMessage, SchemaMismatch> {
    let Some(values) = well_known(descriptor, json)? else {
        return fields(descriptor, json.members()?);
    };
    let mut message = DynamicMessage::new(descriptor.clone());
    for (number, value) in values {
        message.try_set_field_by_number(number, value).map_err(|_| redefined(descriptor))?;
    }
    Ok(message)
}

fn fields(
    descriptor: &MessageDescriptor,
    members: &Members,
) -> Result<DynamicMessage, SchemaMismatch> {
    let mut message = DynamicMessage::new(descriptor.clone());
    // The member that has set each field or oneof, by the number of its first field.
    let mut given = BTreeMap::new();
    for (name, json) in members {
        let field = descriptor.get_field_by_name(name);
        let Some(field) = field.or_else(|| descriptor.get_field_by_json_name(name)) else {
            set_extension(&mut message, descriptor, name, json)?;
            continue;
        };
        if matches!(json, Json::Null) && !takes_null(&field) {
            continue;
        }
        // A second value would replace the first.
        let first_of_oneof = field.containing_oneof().and_then(|oneof| oneof.fields().next());
        let slot = first_of_oneof.as_ref().unwrap_or(&field).number();
        if let Some(other) = given.insert(slot, name) {
            let why = format!("it can't be set together with {other}");
            return Err(SchemaMismatch::new(why).within(name));
        }
        let value = field_value(&field, json).map_err(|mismatch| mismatch.within(name))?;
        // It is equal to the default, which a field without presence omits.
        if is_negative_zero(&value) && !field.supports_presence() {
            return Err(SchemaMismatch::new("-0 would be written as 0").within(name));
        }
        message.set_field(&field, value);
    }
    // Only proto2 has required fields.
    if descriptor.parent_file().syntax() == Syntax::Proto3 {
        return Ok(message);
    }
    for field in descriptor.fields() {
        if field.cardinality() == Cardinality::Required && !message.has_field(&field) {
            return Err(SchemaMismatch::missing(field.name()));
        }
    }
    Ok(message)
}

/// Sets a member that is not a field. Fails unless it is an extension.
fn set_extension(
    message: &mut DynamicMessage,
    descriptor: &MessageDescriptor,
    name: &str,
    json: &Json,
) -> Result<(), SchemaMismatch> {
    let Some(extension) = descriptor.get_extension_by_json_name(name) else {
        let known = descriptor.fields().map(|field| field.name().to_owned());
        return Err(SchemaMismatch::unknown(name, known));
    };
    if !matches!(json, Json::Null) {
        let value = repeated(extension.is_list(), &extension.kind(), json);
        message.set_extension(&extension, value.map_err(|mismatch| mismatch.within(name))?);
    }
    Ok(())
}

fn is_negative_zero(value: &Value) -> bool {
    let number = value.as_f64().or(value.as_f32().map(f64::from));
    number.is_some_and(|number| number == 0.0 && number.is_sign_negative())
}

/// Returns whether null is a value of the field. Otherwise it leaves the field unset.
fn takes_null(field: &FieldDescriptor) -> bool {
    match field.kind() {
        _ if field.is_list() => false,
        Kind::Message(message) => WellKnown::of(&message) == Some(WellKnown::Value),
        Kind::Enum(symbols) => symbols.full_name() == NULL_VALUE,
        _ => false,
    }
}

fn field_value(field: &FieldDescriptor, json: &Json) -> Result<Value, SchemaMismatch> {
    match field.kind() {
        Kind::Message(entry) if field.is_map() => map(&entry, json.members()?),
        kind => repeated(field.is_list(), &kind, json),
    }
}

fn map(entry: &MessageDescriptor, members: &Members) -> Result<Value, SchemaMismatch> {
    let key_kind = entry.map_entry_key_field().kind();
    let value_kind = entry.map_entry_value_field().kind();
    let mut entries = HashMap::new();
    for (name, json) in members {
        let in_entry = |mismatch: SchemaMismatch| mismatch.within(name);
        let key = match (&key_kind, name.parse()) {
            (Kind::Bool, Ok(flag)) => Value::Bool(flag),
            _ => single(&key_kind, &Json::String(name.clone())).map_err(in_entry)?,
        };
        let key = key.into_map_key().ok_or_else(|| in_entry(redefined(entry)))?;
        entries.insert(key, single(&value_kind, json).map_err(in_entry)?);
    }
    if entries.len() < members.len() {
        return Err(SchemaMismatch::new("two of its keys are the same number"));
    }
    Ok(Value::Map(entries))
}

fn repeated(is_list: bool, kind: &Kind, json: &Json) -> Result<Value, SchemaMismatch> {
    if !is_list {
        return single(kind, json);
    }
    let mut values = Vec::new();
    for (index, item) in json.items()?.iter().enumerate() {
        values.push(single(kind, item).map_err(|mismatch| mismatch.within(index))?);
    }
    Ok(Value::List(values))
}

fn single(kind: &Kind, json: &Json) -> Result<Value, SchemaMismatch> {
    Ok(match kind {
        Kind::Bool => Value::Bool(json.boolean()?),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(integer(json)?),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(integer(json)?),
        Kind::Uint32 | Kind::Fixed32 => Value::U32(integer(json)?),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(integer(json)?),
        Kind::Float => Value::F32(json.float()?),
        Kind::Double => Value::F64(json.float()?),
        Kind::String => Value::String(json.text()?.to_owned()),
        Kind::Bytes => Value::Bytes(json.bytes()?.into()),
        Kind::Enum(symbols) => Value::EnumNumber(symbol(symbols, json)?),
        Kind::Message(descriptor) => Value::Message(message(descriptor, json)?),
    })
}

/// Protobuf's JSON has map keys and 64-bit integers in quotes.
fn integer<T: FromStr>(json: &Json) -> Result<T, SchemaMismatch> {
    if let Json::String(text) = json
        && let Ok(number) = text.parse()
    {
        return Ok(number);
    }
    json.integer()
}

fn symbol(symbols: &EnumDescriptor, json: &Json) -> Result<i32, SchemaMismatch> {
    let is_open = symbols.parent_file().syntax() == Syntax::Proto3;
    let number = match json {
        Json::Null if symbols.full_name() == NULL_VALUE => Some(0),
        Json::String(name) => symbols.get_value_by_name(name).map(|symbol| symbol.number()),
        // An enum of proto3 also takes numbers that have no symbol.
        _ => json.integer().ok().filter(|number| is_open || symbols.get_value(*number).is_some()),
    };
    let names = || list(symbols.values().map(|symbol| symbol.name().to_owned()));
    number.ok_or_else(|| json.expected(format_args!("one of {}", names())))
}

/// Returns the fields of a well-known type, if the JSON has its readable form.
fn well_known(
    descriptor: &MessageDescriptor,
    json: &Json,
) -> Result<Option<NumberedValues>, SchemaMismatch> {
    let as_field = |number| {
        let field = descriptor.get_field(number).ok_or_else(|| redefined(descriptor))?;
        Ok(vec![(number, field_value(&field, json)?)])
    };
    let unscaled = |decimal: &Decimal| Value::Bytes(decimal.unscaled.to_signed_bytes_be().into());
    let Some(well_known) = WellKnown::of(descriptor) else { return Ok(None) };
    Ok(Some(match (well_known, json) {
        (WellKnown::Wrapper, _) => as_field(1)?,
        (WellKnown::Value, _) => as_field(value_field_number(json))?,
        (WellKnown::Any, _) => match json.get(TYPE_MEMBER) {
            Some(url) => any(descriptor, url, json)?,
            None => return Ok(None),
        },
        // The other types may also be given field by field.
        (_, Json::Object(_)) => return Ok(None),
        (WellKnown::Timestamp, _) => {
            let time = parse_instant(json)?;
            let nanos = time.timestamp_subsec_nanos().cast_signed();
            vec![(1, Value::I64(time.timestamp())), (2, Value::I32(nanos))]
        }
        (WellKnown::Duration, _) => json.parsed("a duration such as 1.5s", duration)?,
        (WellKnown::Decimal, _) => {
            let decimal = json.decimal()?;
            let digits = Value::U32(precision(&decimal.unscaled) as u32);
            vec![(1, unscaled(&decimal)), (2, digits), (3, Value::I32(decimal.scale))]
        }
        (WellKnown::VariableDecimal, _) => {
            let decimal = json.decimal()?;
            vec![(1, Value::I32(decimal.scale)), (2, unscaled(&decimal))]
        }
        (WellKnown::Date, _) => json.parsed("a date such as 2026-12-22", date)?,
        (WellKnown::TimeOfDay, _) => {
            let ticks = TimeType::TimeOfDay(NANOS).parse(json)?;
            let seconds = ticks / NANOS;
            int32_fields(&[seconds / 3600, seconds / 60 % 60, seconds % 60, ticks % NANOS])
        }
    }))
}

/// Returns the field of `google.protobuf.Value` that holds this kind of JSON.
fn value_field_number(json: &Json) -> u32 {
    match json {
        Json::Null => 1,
        Json::Number(_) => 2,
        Json::String(_) => 3,
        Json::Bool(_) => 4,
        Json::Object(_) => 5,
        Json::Array(_) => 6,
    }
}

fn duration(text: &str) -> Option<NumberedValues> {
    let total_nanos = Decimal::parse(text.strip_suffix('s')?)?.unscaled_at(9)?;
    let seconds = (&total_nanos / NANOS).try_into().ok()?;
    let nanos = (&total_nanos % NANOS).try_into().ok()?;
    Some(vec![(1, Value::I64(seconds)), (2, Value::I32(nanos))])
}

fn date(text: &str) -> Option<NumberedValues> {
    let parts: Vec<i64> = text.split('-').map(|part| part.parse().ok()).collect::<Option<_>>()?;
    // A part may be 0, as in a birthday without a year.
    matches!(parts[..], [0..=9999, 0..=12, 0..=31]).then(|| int32_fields(&parts))
}

/// Numbers the values from 1.
fn int32_fields(values: &[i64]) -> NumberedValues {
    (1..).zip(values.iter().map(|value| Value::I32(*value as i32))).collect()
}

fn any(
    descriptor: &MessageDescriptor,
    url: &Json,
    json: &Json,
) -> Result<NumberedValues, SchemaMismatch> {
    let pool = descriptor.parent_pool();
    let find = |url: &str| pool.get_message_by_name(url.rsplit('/').next()?);
    let inner = url.parsed("a type of the schema or its imports", find);
    let inner = inner.map_err(|mismatch| mismatch.within(TYPE_MEMBER))?;
    let mut names = json.members()?.keys();
    if let Some(name) = names.find(|name| !matches!(name.as_str(), TYPE_MEMBER | "value")) {
        return Err(SchemaMismatch::unknown(name, [TYPE_MEMBER, "value"]));
    }
    let value = json.get("value").ok_or_else(|| SchemaMismatch::missing("value"))?;
    let bytes =
        message(&inner, value).map_err(|mismatch| mismatch.within("value"))?.encode_to_vec();
    Ok(vec![(1, Value::String(url.text()?.to_owned())), (2, Value::Bytes(bytes.into()))])
}

fn redefined(descriptor: &MessageDescriptor) -> SchemaMismatch {
    SchemaMismatch::new(format!(
        "the schema defines {} with unusual fields",
        descriptor.full_name()
    ))
}
