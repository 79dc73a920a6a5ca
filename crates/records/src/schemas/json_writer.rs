//! Writes canonical JSON of a limited size, with readable decimals, times and floats.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use chrono::{DateTime, NaiveTime, SecondsFormat, Utc};
use num_bigint::BigInt;
use serde::Serialize;

use crate::{child::FIELD_BYTES_MAX, json::DEPTH_MAX};

/// The limit on a decimal's bits, and on its scale. Formatting takes quadratic time.
const DECIMAL_SIZE_MAX: u64 = 4096;

pub(super) type Written = Result<(), String>;

pub(super) struct JsonWriter<'a> {
    out: &'a mut Vec<u8>,
    depth: usize,
}

impl<'a> JsonWriter<'a> {
    pub fn new(out: &'a mut Vec<u8>) -> JsonWriter<'a> {
        JsonWriter { out, depth: 0 }
    }

    pub fn raw(&mut self, json: &str) -> Written {
        self.out.extend_from_slice(json.as_bytes());
        self.check_size()
    }

    /// Writes a string, an integer or a boolean.
    pub fn scalar(&mut self, value: &(impl Serialize + ?Sized)) -> Written {
        serde_json::to_writer(&mut *self.out, value).map_err(|error| error.to_string())?;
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

    /// Writes a decimal as a string, which no reader rounds.
    pub fn decimal(&mut self, unscaled: &BigInt, scale: i64) -> Written {
        if unscaled.bits().max(scale.unsigned_abs()) > DECIMAL_SIZE_MAX {
            return Err("a decimal has too many digits".to_owned());
        }
        let sign = if *unscaled < BigInt::ZERO { "-" } else { "" };
        let (digits, places) = (unscaled.magnitude().to_string(), scale.unsigned_abs() as usize);
        if scale <= 0 {
            return self.scalar(&format!("{sign}{digits}{}", "0".repeat(places)));
        }
        let digits = format!("{digits:0>width$}", width = places + 1);
        let (whole, fraction) = digits.split_at(digits.len() - places);
        self.scalar(&format!("{sign}{whole}.{fraction}"))
    }

    /// Writes a time since 1970 in RFC 3339, or the number if it is beyond the calendar.
    pub fn timestamp(&mut self, ticks: i64, per_second: i64, is_utc: bool) -> Written {
        match instant(ticks, per_second) {
            Some(time) => self.instant(time, is_utc),
            None => self.scalar(&ticks),
        }
    }

    pub fn instant(&mut self, time: DateTime<Utc>, is_utc: bool) -> Written {
        let text = time.to_rfc3339_opts(SecondsFormat::AutoSi, true);
        self.scalar(if is_utc { text.as_str() } else { text.trim_end_matches('Z') })
    }

    pub fn date(&mut self, days: i32) -> Written {
        match instant(i64::from(days) * 86_400, 1) {
            Some(time) => self.scalar(&time.date_naive().to_string()),
            None => self.scalar(&days),
        }
    }

    pub fn time_of_day(&mut self, ticks: i64, per_second: i64) -> Written {
        let time = instant(ticks, per_second).filter(|it| (0..86_400).contains(&it.timestamp()));
        match time.map(|it| NaiveTime::to_string(&it.time())) {
            Some(text) => self.scalar(&text),
            None => self.scalar(&ticks),
        }
    }

    pub fn array<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        write: impl FnMut(&mut Self, T) -> Written,
    ) -> Written {
        self.nested(*b"[]", items, write)
    }

    pub fn object<K: AsRef<str>, T>(
        &mut self,
        entries: impl IntoIterator<Item = (K, T)>,
        mut write: impl FnMut(&mut Self, T) -> Written,
    ) -> Written {
        self.nested(*b"{}", entries, |out, (key, value)| {
            out.scalar(key.as_ref())?;
            out.out.push(b':');
            write(out, value)
        })
    }

    fn nested<T>(
        &mut self,
        [open, close]: [u8; 2],
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut Self, T) -> Written,
    ) -> Written {
        if self.depth == DEPTH_MAX {
            return Err(format!("it is nested deeper than {DEPTH_MAX} levels"));
        }
        self.depth += 1;
        self.out.push(open);
        for (index, item) in items.into_iter().enumerate() {
            self.out.extend((index > 0).then_some(b','));
            write(self, item)?;
        }
        self.out.push(close);
        self.depth -= 1;
        self.check_size()
    }

    fn check_size(&self) -> Written {
        match self.out.len() {
            0..=FIELD_BYTES_MAX => Ok(()),
            _ => Err(format!("its JSON is larger than {} MiB", FIELD_BYTES_MAX >> 20)),
        }
    }
}

fn instant(ticks: i64, per_second: i64) -> Option<DateTime<Utc>> {
    let nanoseconds = ticks.rem_euclid(per_second) * (1_000_000_000 / per_second);
    DateTime::from_timestamp(ticks.div_euclid(per_second), nanoseconds as u32)
}
