//! Decodes Avro to JSON. A union is its value alone, and logical types are readable.

use prost_reflect::prost::encoding::decode_varint;
use uuid::Uuid;

use super::{AvroSchema, BytesType, DURATION_FIELDS, Definition, Named, RecordField, Type};
use crate::schemas::{
    json_values::TYPE_MEMBER,
    json_writer::{JsonWriter, Written},
    time::TimeType,
};

const ENDS_EARLY: &str = "the Avro data ends too early";

/// The bytes that are not read yet.
struct Input<'a>(&'a [u8]);

impl AvroSchema {
    /// Returns the name of the record's type, or nothing if the type has none.
    pub fn decode(&self, bytes: &[u8], out: &mut JsonWriter) -> Result<String, String> {
        // Confluent's serializers write these without their length.
        if let Type::Bytes(bytes_type) = &self.root {
            write_bytes(*bytes_type, bytes, out)?;
            return Ok(String::new());
        }
        let mut input = Input(bytes);
        self.write(&self.root, &mut input, out)?;
        if !input.0.is_empty() {
            return Err(format!("{} bytes follow the end of the Avro data", input.0.len()));
        }
        // The type of a union's record is the branch whose index comes first in the bytes.
        let written_type = match &self.root {
            Type::Union(union) => Input(bytes).choose(&union.branches)?,
            root => root,
        };
        Ok(self.record(written_type).map_or("", |(name, _)| name).to_owned())
    }

    fn write(&self, avro_type: &Type, input: &mut Input<'_>, out: &mut JsonWriter) -> Written {
        match avro_type {
            Type::Null => out.raw("null"),
            Type::Boolean => out.scalar(&input.boolean()?),
            Type::Int(time_type) => write_integer(*time_type, input.int()?.into(), out),
            Type::Long(time_type) => write_integer(*time_type, input.long()?, out),
            Type::Float => out.float(f32::from_le_bytes(input.array()?)),
            Type::Double => out.float(f64::from_le_bytes(input.array()?)),
            Type::String { .. } => out.scalar(input.string()?),
            Type::Bytes(bytes_type) => write_bytes(*bytes_type, input.bytes()?, out),
            Type::Array(items) => {
                out.array(|out| input.blocks(|input| self.write(items, input, out.item())))
            }
            Type::Map(values) => out.object(|out| {
                input.blocks(|input| {
                    let out = out.member(input.string()?)?;
                    self.write(values, input, out)
                })
            }),
            Type::Union(union) => {
                let branch = input.choose(&union.branches)?;
                match self.record(branch) {
                    // Only its name tells the record from the union's other objects.
                    Some((name, fields)) if union.has_several_objects(self) => {
                        self.write_record(Some(name), fields, input, out)
                    }
                    _ => self.write(branch, input, out),
                }
            }
            Type::Named(index) => self.write_named(&self.named[*index], input, out),
        }
    }

    fn write_named(&self, named: &Named, input: &mut Input<'_>, out: &mut JsonWriter) -> Written {
        match &named.definition {
            Definition::Record(fields) => self.write_record(None, fields, input, out),
            Definition::VariableDecimal => {
                let scale = input.int()?;
                out.decimal(input.bytes()?, scale.into())
            }
            Definition::Enum { symbols, .. } => out.scalar(input.choose(symbols)?),
            Definition::Fixed(size, bytes_type) => {
                write_bytes(*bytes_type, input.take(*size)?, out)
            }
            Definition::Pending => unreachable!("a compiled schema defines all its types"),
        }
    }

    fn write_record(
        &self,
        shown_type: Option<&str>,
        fields: &[RecordField],
        input: &mut Input<'_>,
        out: &mut JsonWriter,
    ) -> Written {
        out.object(|out| {
            if let Some(name) = shown_type {
                out.member(TYPE_MEMBER)?.scalar(name)?;
            }
            for field in fields {
                self.write(&field.field_type, input, out.member(&field.name)?)?;
            }
            Ok(())
        })
    }
}

fn write_integer(time_type: Option<TimeType>, number: i64, out: &mut JsonWriter) -> Written {
    match time_type {
        Some(time_type) => out.time(time_type, number),
        None => out.scalar(&number),
    }
}

fn write_bytes(bytes_type: BytesType, bytes: &[u8], out: &mut JsonWriter) -> Written {
    let mut input = Input(bytes);
    match bytes_type {
        BytesType::Plain => out.bytes(bytes),
        BytesType::Decimal { scale, .. } => out.decimal(bytes, scale.into()),
        BytesType::BigDecimal => out.decimal(input.bytes()?, input.int()?.into()),
        BytesType::Uuid => out.scalar(&Uuid::from_bytes(input.array()?)),
        BytesType::Duration => out.object(|out| {
            for name in DURATION_FIELDS {
                out.member(name)?.scalar(&u32::from_le_bytes(input.array()?))?;
            }
            Ok(())
        }),
    }
}

impl<'a> Input<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8], &'static str> {
        self.0.split_off(..length).ok_or(ENDS_EARLY)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], &'static str> {
        self.take(N).map(|bytes| bytes.try_into().expect("N bytes were taken"))
    }

    fn boolean(&mut self) -> Result<bool, &'static str> {
        match self.array()? {
            [byte @ (0 | 1)] => Ok(byte == 1),
            _ => Err("a boolean is neither 0 nor 1"),
        }
    }

    fn long(&mut self) -> Result<i64, &'static str> {
        // A varint of 64 bits has at most ten bytes.
        let why = if self.0.len() < 10 { ENDS_EARLY } else { "a number has over 64 bits" };
        let zigzag = decode_varint(&mut self.0).map_err(|_| why)?;
        Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }

    fn int(&mut self) -> Result<i32, &'static str> {
        self.long()?.try_into().map_err(|_| "an int has over 32 bits")
    }

    fn bytes(&mut self) -> Result<&'a [u8], &'static str> {
        let length = self.long()?.try_into().map_err(|_| "a length is negative")?;
        self.take(length)
    }

    fn string(&mut self) -> Result<&'a str, &'static str> {
        str::from_utf8(self.bytes()?).map_err(|_| "a string is not UTF-8")
    }

    /// Reads the index of an enum's symbol or of a union's branch.
    fn choose<'b, T>(&mut self, options: &'b [T]) -> Result<&'b T, &'static str> {
        let chosen = usize::try_from(self.long()?).ok().and_then(|index| options.get(index));
        chosen.ok_or("the data has an enum symbol or a union branch that the schema doesn't have")
    }

    /// Reads the items of an array or a map. Each adds to the JSON, whose size limit ends the loop.
    fn blocks(&mut self, mut read_item: impl FnMut(&mut Self) -> Written) -> Written {
        loop {
            let count = self.long()?;
            match count {
                0 => return Ok(()),
                // The block's size follows a negative count.
                ..0 => drop(self.long()?),
                1.. => {}
            }
            (0..count.unsigned_abs()).try_for_each(|_| read_item(self))?;
        }
    }
}
