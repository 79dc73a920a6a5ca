//! Writes canonical JSON of a limited size, with readable decimals, times and floats.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use num_bigint::BigInt;
use serde::Serialize;

use super::time::TimeType;
use crate::{decimal::Decimal, job::FIELD_BYTES_MAX, json::DEPTH_MAX};

pub(super) type Written = Result<(), String>;

#[derive(Default)]
pub(super) struct JsonWriter {
    pub out: Vec<u8>,
    depth: usize,
}

impl JsonWriter {
    pub fn raw(&mut self, json: &str) -> Written {
        self.out.extend_from_slice(json.as_bytes());
        self.check_size()
    }

    /// Writes a string, an integer or a boolean.
    pub fn scalar(&mut self, value: &(impl Serialize + ?Sized)) -> Written {
        serde_json::to_writer(&mut self.out, value).expect("a scalar must be valid JSON");
        self.check_size()
    }

    /// Writes a float. JSON has no numbers for NaN and the infinities.
    pub fn float(&mut self, value: impl Serialize + Copy + Into<f64>) -> Written {
        match value.into() {
            f64::INFINITY => self.scalar("Infinity"),
            f64::NEG_INFINITY => self.scalar("-Infinity"),
            wide if wide.is_nan() => self.scalar("NaN"),
            _ => self.scalar(&value),
        }
    }

    pub fn bytes(&mut self, bytes: &[u8]) -> Written {
        self.scalar(&BASE64_STANDARD.encode(bytes))
    }

    /// Writes a decimal as a string, which no reader rounds. `unscaled` is in two's complement.
    pub fn decimal(&mut self, unscaled: &[u8], scale: i64) -> Written {
        let decimal = Decimal::new(BigInt::from_signed_bytes_be(unscaled), scale);
        self.scalar(&decimal.ok_or("a decimal has too many digits")?.to_string())
    }

    /// Writes a time as text, or the number if it is beyond the calendar.
    pub fn time(&mut self, time_type: TimeType, ticks: i64) -> Written {
        match time_type.format(ticks) {
            Some(text) => self.scalar(&text),
            None => self.scalar(&ticks),
        }
    }

    /// Writes an array. `write_items` calls [`JsonWriter::item`] for each item.
    pub fn array(&mut self, write_items: impl FnOnce(&mut Self) -> Written) -> Written {
        self.nested(*b"[]", write_items)
    }

    /// Writes an object. `write_members` calls [`JsonWriter::member`] for each member.
    pub fn object(&mut self, write_members: impl FnOnce(&mut Self) -> Written) -> Written {
        self.nested(*b"{}", write_members)
    }

    /// Begins an item, which the caller writes next.
    pub fn item(&mut self) -> &mut Self {
        if !matches!(self.out.last(), Some(b'[' | b'{')) {
            self.out.push(b',');
        }
        self
    }

    /// Begins a member, whose value the caller writes next.
    pub fn member(&mut self, name: &str) -> Result<&mut Self, String> {
        self.item().scalar(name)?;
        self.out.push(b':');
        Ok(self)
    }

    fn nested(&mut self, brackets: [u8; 2], write: impl FnOnce(&mut Self) -> Written) -> Written {
        if self.depth == DEPTH_MAX {
            return Err(format!("the data is nested deeper than {DEPTH_MAX} levels"));
        }
        self.depth += 1;
        self.out.push(brackets[0]);
        write(self)?;
        self.out.push(brackets[1]);
        self.depth -= 1;
        self.check_size()
    }

    fn check_size(&self) -> Written {
        match self.out.len() {
            0..=FIELD_BYTES_MAX => Ok(()),
            _ => Err(format!("the decoded JSON is larger than {} MiB", FIELD_BYTES_MAX >> 20)),
        }
    }
}
