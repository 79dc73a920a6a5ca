//! Encodes JSON as Protobuf. It reads what `decode` writes, and the field names of Protobuf's JSON.

use std::{collections::HashMap, str::FromStr};

use prost_reflect::{
    Cardinality, DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor, Syntax,
    Value,
    prost::{Message as _, encoding::encode_varint},
};

use super::{ProtobufSchema, WellKnown};
use crate::{
    decimal::{Decimal, precision},
    schemas::{
        json_tree::{Json, Members, SchemaMismatch, TYPE_MEMBER, list},
        time::{NANOS, TimeType, parse_instant},
    },
};

const NULL_VALUE: &str = "google.protobuf.NullValue";

impl ProtobufSchema {
    /// Encodes the message that `@type` names, or else the schema's first, after its indexes.
    pub fn encode(&self, text: &[u8]) -> Result<Vec<u8>, String> {
        let json = Json::parse(text)?;
        let (indexes, first) = self.messages.first().ok_or("the schema has no message")?;
        let (indexes, message) = match json.get(TYPE_MEMBER) {
            Some(name) if WellKnown::of(first).is_none() => {
                let (indexes, descriptor) =
                    self.named(name).map_err(|it| it.within(TYPE_MEMBER))?;
                let mut members = json.members()?.clone();
                members.remove(TYPE_MEMBER);
                (indexes, fields(descriptor, &members)?)
            }
            None if self.messages.iter().filter(|it| it.0.len() == 1).count() > 1 => {
                let advise = |mismatch| {
                    let why = String::from(mismatch);
                    let name = first.full_name();
                    format!("{why}. Without \"{TYPE_MEMBER}\", the message type is {name}")
                };
                (indexes, message(first, &json).map_err(advise)?)
            }
            _ => (indexes, message(first, &json)?),
        };
        let mut out = Vec::new();
        let indexes = if indexes[..] == [0] { &[] } else { &indexes[..] };
        for number in [indexes.len()].iter().chain(indexes) {
            encode_varint(2 * *number as u64, &mut out);
        }
        out.extend(message.encode_to_vec());
        Ok(out)
    }

    /// Finds a message by its full name, or by a last part that only it has.
    fn named(&self, json: &Json) -> Result<&(Vec<usize>, MessageDescriptor), SchemaMismatch> {
        let (name, all) = (json.text()?, || self.messages.iter().filter(|it| !it.1.is_map_entry()));
        let short = Vec::from_iter(all().filter(|it| it.1.name() == name));
        match (all().find(|it| it.1.full_name() == name), &short[..]) {
            (Some(found), _) | (None, &[found]) => Ok(found),
            _ => Err(json.expected(format!("one of {}", list(all().map(|it| it.1.full_name()))))),
        }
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
    let (mut message, mut given) = (DynamicMessage::new(descriptor.clone()), HashMap::new());
    for (name, json) in members {
        let field = descriptor.get_field_by_name(name);
        let Some(field) = field.or_else(|| descriptor.get_field_by_json_name(name)) else {
            let known = || descriptor.fields().map(|it| it.name().to_owned());
            let extension = descriptor.get_extension_by_json_name(name);
            let extension = extension.ok_or_else(|| SchemaMismatch::unknown(name, known()))?;
            if !matches!(json, Json::Null) {
                let value = repeated(extension.is_list(), &extension.kind(), json);
                message.set_extension(&extension, value.map_err(|it| it.within(name))?);
            }
            continue;
        };
        if matches!(json, Json::Null) && !takes_null(&field) {
            continue;
        }
        // A second value would replace the first.
        let slot = field.containing_oneof().map_or(field.name().to_owned(), |it| it.name().into());
        if let Some(other) = given.insert(slot, name) {
            return Err(
                SchemaMismatch::new(format!("it can't be set together with {other}")).within(name)
            );
        }
        let value = field_value(&field, json).map_err(|it| it.within(name))?;
        let number = value.as_f64().or(value.as_f32().map(f64::from));
        if !field.supports_presence() && number.is_some_and(|it| it == 0.0 && it.is_sign_negative())
        {
            return Err(SchemaMismatch::new("-0 would be written as 0").within(name));
        }
        message.set_field(&field, value);
    }
    let is_required = |it: &FieldDescriptor| it.cardinality() == Cardinality::Required;
    match descriptor.fields().find(|it| is_required(it) && !message.has_field(it)) {
        Some(field) => Err(SchemaMismatch::missing(field.name())),
        None => Ok(message),
    }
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
    let kind = field.kind();
    let Some(entry) = kind.as_message().filter(|_| field.is_map()) else {
        return repeated(field.is_list(), &kind, json);
    };
    let (key_kind, value_kind) =
        (entry.map_entry_key_field().kind(), entry.map_entry_value_field().kind());
    let read = |text: &str, json| {
        let key = match (&key_kind, text.parse()) {
            (Kind::Bool, Ok(flag)) => Value::Bool(flag),
            _ => single(&key_kind, &Json::String(text.to_owned()))?,
        };
        Ok((key.into_map_key().ok_or_else(|| redefined(entry))?, single(&value_kind, json)?))
    };
    let entries = json
        .members()?
        .iter()
        .map(|(key, it)| read(key, it).map_err(|it: SchemaMismatch| it.within(key)));
    match entries.collect::<Result<HashMap<_, _>, SchemaMismatch>>()? {
        entries if entries.len() == json.members()?.len() => Ok(Value::Map(entries)),
        _ => Err(SchemaMismatch::new("two of its keys are the same number")),
    }
}

fn repeated(is_list: bool, kind: &Kind, json: &Json) -> Result<Value, SchemaMismatch> {
    if !is_list {
        return single(kind, json);
    }
    let items = json.items()?.iter().enumerate();
    let items = items.map(|(index, item)| single(kind, item).map_err(|it| it.within(index)));
    items.collect::<Result<_, SchemaMismatch>>().map(Value::List)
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
    json.text().ok().and_then(|text| text.parse().ok()).map_or_else(|| json.integer(), Ok)
}

fn symbol(symbols: &EnumDescriptor, json: &Json) -> Result<i32, SchemaMismatch> {
    let is_open = symbols.parent_file().syntax() == Syntax::Proto3;
    let number = match json {
        Json::Null if symbols.full_name() == NULL_VALUE => Some(0),
        Json::String(name) => symbols.get_value_by_name(name).map(|it| it.number()),
        _ => json.integer().ok().filter(|it| is_open || symbols.get_value(*it).is_some()),
    };
    let names = || list(symbols.values().map(|it| it.name().to_owned()));
    number.ok_or_else(|| json.expected(format_args!("one of {}", names())))
}

/// Returns the numbers and values of a well-known type's fields, if the JSON has its readable form.
fn well_known(
    descriptor: &MessageDescriptor,
    json: &Json,
) -> Result<Option<Vec<(u32, Value)>>, SchemaMismatch> {
    let as_field = |number| {
        let field = descriptor.get_field(number).ok_or_else(|| redefined(descriptor))?;
        Ok(vec![(number, field_value(&field, json)?)])
    };
    let numbered =
        |values: &[i64]| (1..).zip(values.iter().map(|it| Value::I32(*it as i32))).collect();
    let unscaled = |it: &Decimal| Value::Bytes(it.unscaled.to_signed_bytes_be().into());
    let Some(well_known) = WellKnown::of(descriptor) else { return Ok(None) };
    Ok(Some(match (well_known, json) {
        (WellKnown::Wrapper, _) | (WellKnown::Value, Json::Null) => as_field(1)?,
        (WellKnown::Value, Json::Number(text)) if text.parse().is_ok_and(is_rounded) => {
            return Err(json.expected("a number that a double holds exactly, or a string"));
        }
        (WellKnown::Value, Json::Number(_)) => as_field(2)?,
        (WellKnown::Value, Json::String(_)) => as_field(3)?,
        (WellKnown::Value, Json::Bool(_)) => as_field(4)?,
        (WellKnown::Value, Json::Object(_)) => as_field(5)?,
        (WellKnown::Value, Json::Array(_)) => as_field(6)?,
        (WellKnown::Any, _) => {
            return json.get(TYPE_MEMBER).map(|it| any(descriptor, it, json)).transpose();
        }
        (_, Json::Object(_)) => return Ok(None),
        (WellKnown::Timestamp, _) => {
            let time = parse_instant(json)?;
            let nanos = time.timestamp_subsec_nanos().cast_signed();
            vec![(1, Value::I64(time.timestamp())), (2, Value::I32(nanos))]
        }
        (WellKnown::Duration, _) => json.parsed("a duration such as 1.5s", |text| {
            let nanos = Decimal::parse(text.strip_suffix('s')?)?.unscaled_at(9)?;
            let (seconds, nanos) = ((&nanos / NANOS).try_into(), (&nanos % NANOS).try_into());
            Some(vec![(1, Value::I64(seconds.ok()?)), (2, Value::I32(nanos.ok()?))])
        })?,
        (WellKnown::Decimal, _) => {
            let it = json.decimal()?;
            let digits = Value::U32(precision(&it.unscaled) as u32);
            vec![(1, unscaled(&it)), (2, digits), (3, Value::I32(it.scale))]
        }
        (WellKnown::VariableDecimal, _) => {
            let it = json.decimal()?;
            vec![(1, Value::I32(it.scale)), (2, unscaled(&it))]
        }
        // A part may be 0, as in a birthday without a year.
        (WellKnown::Date, _) => json.parsed("a date such as 2026-12-22", |text| {
            let parts: Vec<i64> =
                text.split('-').map(|it| it.parse().ok()).collect::<Option<_>>()?;
            matches!(parts[..], [0..=9999, 0..=12, 0..=31]).then(|| numbered(&parts))
        })?,
        (WellKnown::TimeOfDay, _) => {
            let ticks = TimeType::TimeOfDay(NANOS).parse(json)?;
            let seconds = ticks / NANOS;
            numbered(&[seconds / 3600, seconds / 60 % 60, seconds % 60, ticks % NANOS])
        }
    }))
}

fn is_rounded(integer: i128) -> bool {
    integer as f64 as i128 != integer
}

fn any(
    descriptor: &MessageDescriptor,
    url: &Json,
    json: &Json,
) -> Result<Vec<(u32, Value)>, SchemaMismatch> {
    let pool = descriptor.parent_pool();
    let find = |url: &str| pool.get_message_by_name(url.rsplit('/').next()?);
    let inner = url.parsed("a type of the schema or its imports", find);
    let inner = inner.map_err(|it| it.within(TYPE_MEMBER))?;
    if let Some(name) =
        json.members()?.keys().find(|it| !matches!(it.as_str(), TYPE_MEMBER | "value"))
    {
        return Err(SchemaMismatch::unknown(name, [TYPE_MEMBER, "value"]));
    }
    let value = json.get("value").ok_or_else(|| SchemaMismatch::missing("value"))?;
    let bytes = message(&inner, value).map_err(|it| it.within("value"))?.encode_to_vec();
    Ok(vec![(1, Value::String(url.text()?.to_owned())), (2, Value::Bytes(bytes.into()))])
}

fn redefined(descriptor: &MessageDescriptor) -> SchemaMismatch {
    SchemaMismatch::new(format!(
        "the schema defines {} with unusual fields",
        descriptor.full_name()
    ))
}
