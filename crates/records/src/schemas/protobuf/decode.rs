//! Decodes Protobuf to JSON, with the schema's own field names and readable well-known types.

use std::collections::BTreeMap;

use chrono::DateTime;
use prost_reflect::{
    DynamicMessage, Kind, MapKey, MessageDescriptor, ReflectMessage as _, Value,
    prost::encoding::decode_varint,
};

use super::{IndexedMessage, ProtobufSchema, WellKnown};
use crate::schemas::{
    json_values::TYPE_MEMBER,
    json_writer::{JsonWriter, Written},
    time::{NANOS, TimeType, format_instant},
};

impl ProtobufSchema {
    /// Returns the name of the record's message.
    pub fn decode(&self, mut bytes: &[u8], out: &mut JsonWriter) -> Result<String, String> {
        let indexes = read_indexes(&mut bytes);
        let find = |indexes| self.messages.binary_search_by_key(&&indexes, |it| &it.indexes).ok();
        let found = indexes
            .and_then(find)
            .ok_or("the Protobuf message indexes match no message of the schema")?;
        let IndexedMessage { indexes, descriptor } = &self.messages[found];
        let name = descriptor.full_name();
        let message = parse(descriptor.clone(), bytes)?;
        // Any message but the first needs its name to be encoded again.
        match indexes[..] {
            [0] => write_message(&message, out)?,
            _ => write_fields(&message, Some(name), out)?,
        }
        Ok(name.to_owned())
    }
}

/// Reads the message indexes: their number, and each as a zigzag varint. None stands for `[0]`.
fn read_indexes(bytes: &mut &[u8]) -> Option<Vec<usize>> {
    let mut next = || {
        let zigzag = decode_varint(bytes).ok().filter(|zigzag| zigzag.is_multiple_of(2))?;
        usize::try_from(zigzag / 2).ok()
    };
    match next()? {
        0 => Some(vec![0]),
        count => (0..count).map(|_| next()).collect(),
    }
}

fn parse(descriptor: MessageDescriptor, bytes: &[u8]) -> Result<DynamicMessage, String> {
    DynamicMessage::decode(descriptor.clone(), bytes).map_err(|error| {
        match error.to_string().contains("recursion limit") {
            true => "the message is nested deeper than 100 levels".to_owned(),
            false => format!("the bytes are not a valid {} message", descriptor.full_name()),
        }
    })
}

fn write_message(message: &DynamicMessage, out: &mut JsonWriter) -> Written {
    match write_well_known(message, out) {
        Some(written) => written,
        None => write_fields(message, None, out),
    }
}

fn write_fields(
    message: &DynamicMessage,
    shown_type: Option<&str>,
    out: &mut JsonWriter,
) -> Written {
    out.object(|out| {
        if let Some(name) = shown_type {
            out.member(TYPE_MEMBER)?.scalar(name)?;
        }
        for field in message.descriptor().fields() {
            // A field without presence has a value even if the record omits it.
            if !field.supports_presence() || message.has_field(&field) {
                write_value(&message.get_field(&field), &field.kind(), out.member(field.name())?)?;
            }
        }
        message.extensions().try_for_each(|(extension, value)| {
            write_value(value, &extension.kind(), out.member(extension.json_name())?)
        })
    })
}

/// Returns `None` for other types, and for a value that the readable form can't express.
fn write_well_known(message: &DynamicMessage, out: &mut JsonWriter) -> Option<Written> {
    let field = |number| message.get_field_by_number(number);
    let int = |number| {
        let value = field(number)?;
        value.as_i64().or(value.as_i32().map(i64::from))
    };
    Some(match WellKnown::of(&message.descriptor())? {
        WellKnown::Timestamp => out.scalar(&timestamp_text(int(1)?, int(2)?)?),
        WellKnown::Duration => out.scalar(&duration_text(int(1)?, int(2)?)?),
        WellKnown::Any => write_any(message, out)?,
        WellKnown::Value => {
            let (field, value) = message.fields().next()?;
            write_value(value, &field.kind(), out)
        }
        WellKnown::Wrapper => {
            write_value(&*field(1)?, &message.descriptor().get_field(1)?.kind(), out)
        }
        WellKnown::Decimal => out.decimal(field(1)?.as_bytes()?, int(3)?),
        WellKnown::VariableDecimal => out.decimal(field(2)?.as_bytes()?, int(1)?),
        WellKnown::Date => out.scalar(&format!("{:04}-{:02}-{:02}", int(1)?, int(2)?, int(3)?)),
        WellKnown::TimeOfDay => {
            let minutes = int(1)? * 60 + int(2)?;
            let seconds = minutes * 60 + int(3)?;
            let ticks = seconds.checked_mul(NANOS)?.checked_add(int(4)?)?;
            out.scalar(&TimeType::TimeOfDay(NANOS).format(ticks)?)
        }
    })
}

fn timestamp_text(seconds: i64, nanos: i64) -> Option<String> {
    if !(0..NANOS).contains(&nanos) {
        return None;
    }
    DateTime::from_timestamp(seconds, nanos as u32).map(format_instant)
}

fn duration_text(seconds: i64, nanos: i64) -> Option<String> {
    let has_mixed_signs = nanos.signum() * seconds.signum() < 0;
    if nanos.abs() >= NANOS || has_mixed_signs {
        return None;
    }
    let sign = if seconds < 0 || nanos < 0 { "-" } else { "" };
    let text = format!("{sign}{}.{:09}", seconds.unsigned_abs(), nanos.unsigned_abs());
    Some(format!("{}s", text.trim_end_matches('0').trim_end_matches('.')))
}

/// Returns `None` if the schema and its imports lack the type of the packed message.
fn write_any(message: &DynamicMessage, out: &mut JsonWriter) -> Option<Written> {
    let url_field = message.get_field_by_number(1)?;
    let value_field = message.get_field_by_number(2)?;
    let url = url_field.as_str()?;
    let bytes = value_field.as_bytes()?;
    let type_name = url.rsplit('/').next()?;
    let packed_type = message.descriptor().parent_pool().get_message_by_name(type_name)?;
    Some(out.object(|out| {
        out.member(TYPE_MEMBER)?.scalar(url)?;
        write_message(&parse(packed_type, bytes)?, out.member("value")?)
    }))
}

fn write_value(value: &Value, kind: &Kind, out: &mut JsonWriter) -> Written {
    match value {
        Value::Bool(value) => out.scalar(value),
        Value::I32(number) => out.scalar(number),
        Value::I64(number) => out.scalar(number),
        Value::U32(number) => out.scalar(number),
        Value::U64(number) => out.scalar(number),
        Value::F32(number) => out.float(*number),
        Value::F64(number) => out.float(*number),
        Value::String(text) => out.scalar(text),
        Value::Bytes(bytes) => out.bytes(bytes),
        Value::EnumNumber(number) => match kind
            .as_enum()
            .and_then(|symbols| symbols.get_value(*number))
        {
            Some(symbol) if symbol.full_name() == "google.protobuf.NULL_VALUE" => out.raw("null"),
            Some(symbol) => out.scalar(symbol.name()),
            None => out.scalar(number),
        },
        Value::Message(message) => write_message(message, out),
        Value::List(items) => {
            out.array(|out| items.iter().try_for_each(|item| write_value(item, kind, out.item())))
        }
        Value::Map(entries) => {
            let entry = kind.as_message().ok_or("a map has no entry type")?;
            let kind = entry.map_entry_value_field().kind();
            let sorted = BTreeMap::from_iter(entries);
            out.object(|out| {
                for (key, value) in sorted {
                    write_value(value, &kind, out.member(&key_text(key))?)?;
                }
                Ok(())
            })
        }
    }
}

fn key_text(key: &MapKey) -> String {
    match key {
        MapKey::Bool(value) => value.to_string(),
        MapKey::I32(number) => number.to_string(),
        MapKey::I64(number) => number.to_string(),
        MapKey::U32(number) => number.to_string(),
        MapKey::U64(number) => number.to_string(),
        MapKey::String(text) => text.clone(),
    }
}
