//! Converts dates, times of day and timestamps between their numbers and their text.

use std::str::FromStr;

use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, SecondsFormat, Utc};

use super::json_values::{Json, SchemaMismatch};

/// The ticks in a second.
pub(super) const MILLIS: i64 = 1_000;
pub(super) const MICROS: i64 = 1_000_000;
pub(super) const NANOS: i64 = 1_000_000_000;
const DAY_SECONDS: i64 = 86_400;

/// What an integer counts. A variant holds its ticks in a second.
#[derive(Debug, Clone, Copy)]
pub(super) enum TimeType {
    /// Days since 1970.
    Date,
    /// Ticks since midnight.
    TimeOfDay(i64),
    /// Ticks since 1970 in UTC.
    Timestamp(i64),
    /// Ticks since 1970 in an unknown time zone.
    LocalTimestamp(i64),
}

impl TimeType {
    /// Returns the text of RFC 3339, unless the number is beyond the calendar.
    pub fn format(self, ticks: i64) -> Option<String> {
        Some(match self {
            TimeType::Date => instant(ticks.checked_mul(DAY_SECONDS)?, 1)?.date_naive().to_string(),
            TimeType::TimeOfDay(per_second) => {
                let is_today = |time: &DateTime<Utc>| (0..DAY_SECONDS).contains(&time.timestamp());
                instant(ticks, per_second).filter(is_today)?.time().to_string()
            }
            TimeType::Timestamp(per_second) => format_instant(instant(ticks, per_second)?),
            TimeType::LocalTimestamp(per_second) => {
                format_instant(instant(ticks, per_second)?).trim_end_matches('Z').to_owned()
            }
        })
    }

    /// Reads the text of [`TimeType::format`]. It never rounds.
    pub fn parse(self, json: &Json) -> Result<i64, SchemaMismatch> {
        let (time, per_second) = match self {
            TimeType::Date => {
                let date: NaiveDate =
                    json.parsed("a date such as 2026-12-22", |text| text.parse().ok())?;
                return Ok(date.and_time(NaiveTime::MIN).and_utc().timestamp() / DAY_SECONDS);
            }
            TimeType::TimeOfDay(per_second) => {
                let time = json.parsed("a time such as 23:59:01", exactly)?;
                (DateTime::UNIX_EPOCH.date_naive().and_time(time).and_utc(), per_second)
            }
            TimeType::Timestamp(per_second) => (parse_instant(json)?, per_second),
            TimeType::LocalTimestamp(per_second) => {
                let what = "a timestamp without a time zone, such as 2026-12-22T12:00:00";
                (json.parsed(what, exactly::<NaiveDateTime>)?.and_utc(), per_second)
            }
        };
        if is_leap_second(&time) {
            return Err(json.expected("fewer than 60 seconds"));
        }
        let nanoseconds = i128::from(time.timestamp()) * i128::from(NANOS)
            + i128::from(time.timestamp_subsec_nanos());
        let tick = i128::from(NANOS / per_second);
        if nanoseconds % tick != 0 {
            let places = per_second.ilog10();
            return Err(json.expected(format_args!("seconds with at most {places} decimal places")));
        }
        i64::try_from(nanoseconds / tick)
            .map_err(|_| SchemaMismatch::new("the time is out of range"))
    }
}

pub(super) fn format_instant(time: DateTime<Utc>) -> String {
    time.to_rfc3339_opts(SecondsFormat::AutoSi, true)
}

pub(super) fn parse_instant(json: &Json) -> Result<DateTime<Utc>, SchemaMismatch> {
    let parse = |text: &str| exactly(text).filter(|time| !is_leap_second(time));
    json.parsed("a timestamp such as 2026-12-22T12:00:00Z", parse)
}

/// Parses a time, unless it is finer than a nanosecond.
fn exactly<T: FromStr>(text: &str) -> Option<T> {
    let fraction = text.split_once('.').map_or("", |(_, fraction)| fraction);
    let mut finer_digits = fraction.bytes().take_while(u8::is_ascii_digit).skip(9);
    if finer_digits.any(|digit| digit != b'0') {
        return None;
    }
    text.parse().ok()
}

/// Neither Avro nor Protobuf can store one.
fn is_leap_second(time: &DateTime<Utc>) -> bool {
    i64::from(time.timestamp_subsec_nanos()) >= NANOS
}

fn instant(ticks: i64, per_second: i64) -> Option<DateTime<Utc>> {
    let nanoseconds = ticks.rem_euclid(per_second) * (NANOS / per_second);
    DateTime::from_timestamp(ticks.div_euclid(per_second), nanoseconds as u32)
}
