//! Parses a position in a topic: `start`, `end`, an offset, `-10`, `yesterday 12:00`.

use std::time::Duration;

use chrono::{
    DateTime, Days, FixedOffset, Local, MappedLocalTime, NaiveDate, NaiveDateTime, NaiveTime,
    TimeDelta, TimeZone, Utc,
};

/// The accepted forms of a position, for `--help` and for parse errors.
pub(crate) const FORMS: &str = "start, end, an offset, -N for N records before the end, or a time: \
                                -1h, yesterday, \"yesterday noon\", 2026-12-22T12:00, \
                                2026-12-22T12:00+01:00";
/// A Unix time after `@` is in milliseconds from this value up, and in seconds below it.
const UNIX_MS_MIN: i64 = 100_000_000_000;
/// The start of 2010. Kafka is younger, so a smaller number is not meant as a Unix time.
const UNIX_SECONDS_MIN: i64 = 1_262_304_000;

/// A position that resolves to an offset in each partition of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Position {
    /// The log start offset.
    Start,
    /// The offset after the last record.
    End,
    /// A record's offset.
    Offset(i64),
    /// This many records before the end.
    BeforeEnd(i64),
    /// The first record at or after a time. The time keeps the zone in which it was given.
    Time(DateTime<FixedOffset>),
}

/// Parses a position from the command line. Times without a zone are local.
pub fn parse(text: &str) -> Result<Position, String> {
    read(text, &Local::now())
}

/// Formats a time, always with its zone.
pub fn show_time<Z: TimeZone<Offset: std::fmt::Display>>(time: &DateTime<Z>) -> String {
    let format = match time.timestamp_subsec_millis() {
        0 => "%Y-%m-%d %H:%M:%S %:z",
        _ => "%Y-%m-%d %H:%M:%S%.3f %:z",
    };
    time.format(format).to_string()
}

/// Formats a record's timestamp in the local time zone.
#[must_use]
pub fn local_time(timestamp_ms: i64) -> String {
    let time = DateTime::from_timestamp_millis(timestamp_ms);
    time.map_or_else(|| timestamp_ms.to_string(), |time| show_time(&time.with_timezone(&Local)))
}

/// Returns how to write the time that a bare number may stand for: a Unix time in any unit, or a
/// date such as 20261222 or 202612221200. The time must lie between 2010 and next year.
pub(crate) fn as_time(number: i64, now: DateTime<Utc>) -> Option<String> {
    let plausible = UNIX_SECONDS_MIN..(now + TimeDelta::days(366)).timestamp();
    let digits = number.to_string();
    if matches!(digits.len(), 8 | 10 | 12 | 14 | 17)
        && let Ok(time) =
            NaiveDateTime::parse_from_str(&format!("{digits:0<17}"), "%Y%m%d%H%M%S%3f")
        && plausible.contains(&time.and_utc().timestamp())
    {
        return Some(time.format(if digits.len() == 8 { "%F" } else { "%FT%T%.f" }).to_string());
    }
    let mut units = [1, 1000, 1_000_000, 1_000_000_000].into_iter();
    let per_second = units.find(|per_second| plausible.contains(&(number / per_second)))?;
    Some(format!("@{}", number / (per_second / 1000).max(1)))
}

fn read<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Result<Position, String> {
    let text = text.trim();
    if !has_evident_minutes(text) {
        tidelog_base::reject_ambiguous_unit(text)?;
    }
    if text.starts_with('+') {
        return Err("no position counts forward: write the offset itself".to_owned());
    }
    if let Some(count @ 0..) = text.strip_prefix('-').and_then(|it| it.parse::<i64>().ok()) {
        return Ok(Position::BeforeEnd(count));
    }
    if let Ok(offset) = text.parse::<i64>() {
        return Ok(Position::Offset(offset));
    }
    match text.to_lowercase().as_str() {
        "start" | "beginning" | "earliest" => Ok(Position::Start),
        "end" | "latest" => Ok(Position::End),
        lower => {
            read_time(lower, now)?.map(Position::Time).ok_or_else(|| format!("expected {FORMS}"))
        }
    }
}

/// Returns whether a neighbouring unit shows that the first `M` is minutes, as in `1H30M`.
fn has_evident_minutes(text: &str) -> bool {
    let units = text.split(|letter: char| !letter.is_alphabetic()).filter(|unit| !unit.is_empty());
    let units = Vec::from_iter(units);
    let Some(index) = units.iter().position(|unit| *unit == "M") else { return false };
    units[..index].last().is_some_and(|unit| unit.starts_with(['d', 'D', 'h', 'H']))
        || units.get(index + 1).is_some_and(|unit| unit.starts_with(['s', 'S']))
}

/// Parses a time from lower-case text. Returns `None` if the text is not a time.
fn read_time<Z: TimeZone>(
    text: &str,
    now: &DateTime<Z>,
) -> Result<Option<DateTime<FixedOffset>>, String> {
    if let Some(number) = text.strip_prefix('@').and_then(|number| number.parse::<i64>().ok()) {
        if number >= UNIX_MS_MIN * 1000 {
            return Err("expected seconds or milliseconds since 1970 after @".to_owned());
        }
        let milliseconds = if number < UNIX_MS_MIN { number.saturating_mul(1000) } else { number };
        return Ok(DateTime::from_timestamp_millis(milliseconds).map(|time| time.fixed_offset()));
    }
    let ago = text.strip_prefix('-').or_else(|| text.strip_suffix("ago")).map(str::trim);
    if let Some(ago) = ago.and_then(parse_age) {
        return Ok(before(now, ago).map(|time| time.fixed_offset()));
    }
    // ISO 8601 requires upper case and a `T`, but users type a space.
    let iso = text.replacen(' ', "t", 1).replace(' ', "").to_uppercase();
    for format in ["%Y-%m-%dT%H:%M%#z", "%Y-%m-%dT%H:%M:%S%.f%#z"] {
        if let Ok(time) = DateTime::parse_from_str(&iso.replace('Z', "+00:00"), format) {
            return Ok(Some(time));
        }
    }
    let Some(local) = read_local(text, &iso, now) else { return Ok(None) };
    resolve_local_time(local, now.timezone().from_local_datetime(&local)).map(Some)
}

/// Requires a unit, because a bare number counts records.
fn parse_age(text: &str) -> Option<Duration> {
    tidelog_base::parse_duration(text).ok().filter(|_| text.ends_with(char::is_alphabetic))
}

fn before<Z: TimeZone>(now: &DateTime<Z>, ago: Duration) -> Option<DateTime<Z>> {
    now.clone().checked_sub_signed(TimeDelta::from_std(ago).ok()?)
}

/// Parses a date, a time of day or both, without a time zone.
fn read_local<Z: TimeZone>(text: &str, iso: &str, now: &DateTime<Z>) -> Option<NaiveDateTime> {
    for format in ["%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:%S%.f"] {
        if let Ok(time) = NaiveDateTime::parse_from_str(iso, format) {
            return Some(time);
        }
    }
    let today = now.date_naive();
    if text == "now" {
        return Some(now.naive_local());
    }
    if let Some(time) = read_time_of_day(text) {
        return Some(today.and_time(time));
    }
    let (day, time) = text.split_once(' ').unwrap_or((text, "midnight"));
    let day = match day {
        "today" => today,
        "yesterday" => today.checked_sub_days(Days::new(1))?,
        day => NaiveDate::parse_from_str(day, "%Y-%m-%d").ok()?,
    };
    Some(day.and_time(read_time_of_day(time.trim())?))
}

fn read_time_of_day(text: &str) -> Option<NaiveTime> {
    match text {
        "midnight" => Some(NaiveTime::MIN),
        "noon" => NaiveTime::from_hms_opt(12, 0, 0),
        _ => ["%H:%M", "%H:%M:%S%.f"]
            .iter()
            .find_map(|format| NaiveTime::parse_from_str(text, format).ok()),
    }
}

/// Resolves a local time to an instant. When clocks are set back, a time occurs twice; the earlier
/// instant is used, so that no record is skipped.
fn resolve_local_time<Z: TimeZone>(
    local: NaiveDateTime,
    mapped: MappedLocalTime<DateTime<Z>>,
) -> Result<DateTime<FixedOffset>, String> {
    let mapped = mapped.earliest().map(|time| time.fixed_offset());
    mapped.ok_or_else(|| {
        format!("the local time {local} doesn't exist: a daylight saving change skipped it")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> DateTime<FixedOffset> {
        DateTime::parse_from_rfc3339("2026-12-23T15:30:20+01:00").expect("a time")
    }

    #[test]
    fn all_position_forms_are_parsed() {
        let time = |text| Position::Time(DateTime::parse_from_rfc3339(text).expect("a time"));
        for (text, expected) in [
            ("start", Position::Start),
            ("Earliest", Position::Start),
            ("end", Position::End),
            ("0", Position::Offset(0)),
            ("1234", Position::Offset(1234)),
            ("-10", Position::BeforeEnd(10)),
            ("-1h", time("2026-12-23T14:30:20+01:00")),
            ("-1d 2h", time("2026-12-22T13:30:20+01:00")),
            ("90s ago", time("2026-12-23T15:28:50+01:00")),
            ("-9999999999y", time("1927-01-17T15:30:20+01:00")),
            ("now", time("2026-12-23T15:30:20+01:00")),
            ("today", time("2026-12-23T00:00:00+01:00")),
            ("yesterday", time("2026-12-22T00:00:00+01:00")),
            ("yesterday 12:00", time("2026-12-22T12:00:00+01:00")),
            ("Yesterday noon", time("2026-12-22T12:00:00+01:00")),
            ("12:00", time("2026-12-23T12:00:00+01:00")),
            ("9:05:30", time("2026-12-23T09:05:30+01:00")),
            ("2026-12-22", time("2026-12-22T00:00:00+01:00")),
            ("2026-12-22T12:00", time("2026-12-22T12:00:00+01:00")),
            ("2026-12-22 12:00:30.5", time("2026-12-22T12:00:30.5+01:00")),
            ("2026-12-22T12:00Z", time("2026-12-22T12:00:00+00:00")),
            ("2026-12-22 12:00 -05:00", time("2026-12-22T12:00:00-05:00")),
            ("2026-12-22T12:00:00.250+0530", time("2026-12-22T12:00:00.250+05:30")),
            ("@1766404800", time("2025-12-22T12:00:00+00:00")),
            ("@1766404800123", time("2025-12-22T12:00:00.123+00:00")),
        ] {
            assert_eq!(read(text, &now()), Ok(expected), "{text}");
        }
    }

    #[test]
    fn only_a_number_near_the_present_may_be_a_time() {
        for (number, expected) in [
            (1_766_404_800, Some("@1766404800")),
            (1_766_404_800_123, Some("@1766404800123")),
            (1_766_404_800_123_456_789, Some("@1766404800123")),
            (20_261_222, Some("2026-12-22")),
            (202_611, None),
            (1_000_000_000, None),
            (9_999_999_999_999, None),
            (i32::MAX.into(), None),
            (i64::MAX, None),
        ] {
            assert_eq!(as_time(number, now().to_utc()).as_deref(), expected, "{number}");
        }
    }

    #[test]
    fn a_duration_that_overflows_is_an_error() {
        for text in
            ["-18446744073709551615s 1000ms", "-1844674407 3709551615s 1000ms", "-999999999999y"]
        {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_invalid_position_lists_the_valid_forms() {
        let overflow = "@-9223372036854775807";
        for text in [
            "",
            "-",
            "--yes",
            "--10",
            "tomorrow",
            "1.5",
            "-1.5",
            "5 ago",
            "2026-13-01",
            "25:00",
            "yesterday 25:00",
            overflow,
        ] {
            assert_eq!(read(text, &now()), Err(format!("expected {FORMS}")), "{text}");
        }
    }

    #[test]
    fn daylight_saving_gaps_fail_and_repeated_hours_take_the_first() {
        let local = now().naive_local();
        let twice = MappedLocalTime::Ambiguous(now(), now() + TimeDelta::hours(1));
        assert_eq!(resolve_local_time(local, twice), Ok(now()));
        let never = resolve_local_time(local, MappedLocalTime::<DateTime<FixedOffset>>::None);
        assert!(never.is_err_and(|why| why.contains("2026-12-23 15:30:20")));
    }

    #[test]
    fn a_time_is_shown_with_its_zone() {
        assert_eq!(show_time(&now()), "2026-12-23 15:30:20 +01:00");
        let precise = now() + TimeDelta::milliseconds(7);
        assert_eq!(show_time(&precise), "2026-12-23 15:30:20.007 +01:00");
    }
}
