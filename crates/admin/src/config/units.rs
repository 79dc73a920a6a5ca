//! Reads and shows the values of settings with units, such as `7d` and `10GiB`.

use crate::text::{self, count, parse_pair};

/// The units of sizes.
pub const SIZE_UNITS: [(&str, u64); 8] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1000),
];
const TIME_UNITS: [(&str, u64); 5] = [
    ("day", 86_400_000),
    ("hour", 3_600_000),
    ("minute", 60_000),
    ("second", 1000),
    ("millisecond", 1),
];

/// What a setting's number counts.
#[derive(Clone, Copy)]
enum Quantity {
    /// Holds the name of the unit, and its milliseconds.
    Time((&'static str, u64)),
    Bytes,
}

fn quantity_of(key: &str) -> Option<Quantity> {
    let [_, hour, minute, second, millisecond] = TIME_UNITS;
    match key.rsplit('.').next()? {
        "ms" => Some(Quantity::Time(millisecond)),
        "seconds" => Some(Quantity::Time(second)),
        "minutes" => Some(Quantity::Time(minute)),
        "hours" => Some(Quantity::Time(hour)),
        "bytes" => Some(Quantity::Bytes),
        _ => [".bytes.per.second", ".throttled.rate", ".buffer.size"]
            .iter()
            .any(|end| key.ends_with(end))
            .then_some(Quantity::Bytes),
    }
}

/// Parses `KEY=VALUE`, and converts a time or a size to the number that brokers expect.
pub fn parse_setting(text: &str) -> Result<(String, String), String> {
    let (key, value) = parse_pair(text)?;
    let number = to_number(&key, value.trim()).map_err(|why| format!("{key}: {why}"))?;
    Ok((key, number.map_or(value, |number| number.to_string())))
}

/// Returns `None` unless the value is a number with a unit. The broker checks all others.
fn to_number(key: &str, value: &str) -> Result<Option<u128>, String> {
    let has_unit = value.starts_with(char::is_numeric) && value.ends_with(char::is_alphabetic);
    match quantity_of(key).filter(|_| has_unit) {
        None => Ok(None),
        Some(Quantity::Bytes) => Ok(Some(parse_bytes(value)? as u128)),
        Some(Quantity::Time((unit, milliseconds))) => {
            tidelog_base::reject_ambiguous_unit(value)?;
            let expected = |_| "expected a number, or a time such as 500ms, 12h or 7d";
            let time = tidelog_base::parse_duration(value).map_err(expected)?.as_nanos();
            match u128::from(milliseconds) * 1_000_000 {
                step if time.is_multiple_of(step) => Ok(Some(time / step)),
                _ => Err(format!("expected a whole number of {unit}s")),
            }
        }
    }
}

/// Parses a positive number of bytes, with an optional unit.
pub fn parse_bytes(text: &str) -> Result<f64, String> {
    let text = text.trim_end_matches("/s");
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let mut units = SIZE_UNITS.into_iter().chain([("B", 1), ("", 1)]);
    let size = units.find(|(name, _)| name.eq_ignore_ascii_case(unit)).map(|(_, size)| size);
    let bytes =
        number.trim().parse::<f64>().ok().zip(size).map(|(n, size)| (n * size as f64).round());
    bytes
        .filter(|bytes| *bytes >= 1.0)
        .ok_or("expected bytes, such as 500000, 1.5MB or 10MiB".into())
}

/// Returns a time or a size in words, such as `7 days` or `1 GiB`.
pub fn readable(key: &str, value: &str) -> Option<String> {
    let number = value.trim().parse::<i64>().ok()?;
    match (number, key.split_once("retention.")) {
        (i64::MAX, _) | (-1, Some(_)) => return Some("unlimited".to_owned()),
        (-2, Some((_, unit))) => return Some(format!("as retention.{unit}")),
        _ => {}
    }
    let number = u64::try_from(number).ok().filter(|number| *number > 0)?;
    match quantity_of(key)? {
        Quantity::Time((_, milliseconds)) => {
            let time = number.checked_mul(milliseconds)?;
            let (unit, size) = TIME_UNITS.into_iter().find(|it| time.is_multiple_of(it.1))?;
            Some(count(time / size, unit))
        }
        Quantity::Bytes => {
            let exact = SIZE_UNITS.into_iter().filter(|it| number.is_multiple_of(it.1));
            Some(match exact.max_by_key(|it| it.1).filter(|it| number / it.1 < 1024) {
                Some((unit, size)) => format!("{} {unit}", number / size),
                None => text::bytes(number),
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_or_a_size_becomes_the_number_in_its_keys_unit() {
        for (text, expected) in [
            ("retention.ms=7d", Ok("604800000")),
            ("retention.ms= 1h 30m ", Ok("5400000")),
            ("log.retention.hours=2days", Ok("48")),
            ("retention.bytes=10GiB", Ok("10737418240")),
            ("leader.replication.throttled.rate=1.5MB/s", Ok("1500000")),
            ("retention.ms=5", Ok("5")),
            ("retention.ms=-1", Ok("-1")),
            ("retention.ms=soon", Ok("soon")),
            ("broker.rack=1d", Ok("1d")),
            (
                "log.retention.hours=90m",
                Err("log.retention.hours: expected a whole number of hours"),
            ),
            ("retention.ms=1M", Err("retention.ms: the time unit M is ambiguous")),
            ("retention.ms=1GiB", Err("retention.ms: expected a number, or a time")),
            ("retention.bytes=10G", Err("retention.bytes: expected bytes")),
        ] {
            match (parse_setting(text), expected) {
                (Ok((_, value)), Ok(expected)) => assert_eq!(value, expected),
                (Err(why), Err(expected)) => assert!(why.starts_with(expected), "{why}"),
                (found, _) => panic!("{text}: {found:?}"),
            }
        }
    }

    #[test]
    fn times_and_sizes_are_shown_in_words() {
        for (key, value, expected) in [
            ("retention.ms", "604800000", Some("7 days")),
            ("log.retention.hours", "1", Some("1 hour")),
            ("segment.bytes", "1073741824", Some("1 GiB")),
            ("max.message.bytes", "1048588", Some("1.0 MiB")),
            ("retention.bytes", "-1", Some("unlimited")),
            ("local.retention.ms", "-2", Some("as retention.ms")),
            ("socket.send.buffer.bytes", "-1", None),
            ("num.partitions", "3", None),
        ] {
            assert_eq!(readable(key, value).as_deref(), expected, "{key}");
        }
    }
}
