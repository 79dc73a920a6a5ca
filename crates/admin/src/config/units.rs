//! Reads and shows the values of settings with units, such as `7d` and `10GiB`.

use crate::text::{self, count, parse_pair};

/// The word for a limit that never applies.
pub const UNLIMITED: &str = "unlimited";
/// The settings of topics for which -1 means no limit. Brokers have them after `log.`.
const RETENTION_LIMITS: [&str; 6] = [
    "retention.ms",
    "retention.minutes",
    "retention.hours",
    "retention.bytes",
    "local.retention.ms",
    "local.retention.bytes",
];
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

/// Parses `KEY=VALUE`, and converts a time, a size or the words of [`readable`] to the number that
/// brokers expect.
pub fn parse_setting(text: &str) -> Result<(String, String), String> {
    let (key, value) = parse_pair(text)?;
    let number = to_number(&key, value.trim()).map_err(|why| format!("{key}: {why}"))?;
    Ok((key, number.map_or(value, |number| number.to_string())))
}

/// Returns `None` for a value that needs no conversion. The broker checks it.
fn to_number(key: &str, value: &str) -> Result<Option<i128>, String> {
    let is_retention = RETENTION_LIMITS.contains(&key.trim_start_matches("log."));
    let quantity = quantity_of(key);
    if value.eq_ignore_ascii_case(UNLIMITED) && (quantity.is_some() || key.ends_with(".messages")) {
        return Ok(Some(if is_retention { -1 } else { i64::MAX.into() }));
    }
    if is_retention && readable(key, "-2").as_deref() == Some(value) {
        return Ok(Some(-2));
    }
    // Apache Kafka's config providers replace `${..}`.
    let is_final = value.is_empty() || value.parse::<i128>().is_ok() || value.starts_with("${");
    let Some(quantity) = quantity.filter(|_| !is_final) else { return Ok(None) };
    let no_limit = if is_retention { ", or -1 or unlimited for no limit" } else { "" };
    let has_unit = value.starts_with(char::is_numeric) && value.ends_with(char::is_alphabetic);
    match quantity {
        Quantity::Bytes => match parse_bytes(value) {
            Ok(bytes) if has_unit => Ok(Some(bytes as i128)),
            _ => Err(format!("expected bytes, such as 500000, 1.5MB or 10 GiB{no_limit}")),
        },
        Quantity::Time((unit, milliseconds)) => {
            tidelog_base::reject_ambiguous_unit(value)?;
            let short = value.replace("milliseconds", "ms").replace("millisecond", "ms");
            let time = tidelog_base::parse_duration(&short).ok().filter(|_| has_unit);
            let Some(time) = time else {
                return Err(format!(
                    "expected a number of {unit}s, or a time such as 12h, 2d or 2 days{no_limit}"
                ));
            };
            match u128::from(milliseconds) * 1_000_000 {
                step if time.as_nanos().is_multiple_of(step) => {
                    Ok(Some((time.as_nanos() / step).cast_signed()))
                }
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
        (i64::MAX, _) | (-1, Some(_)) => return Some(UNLIMITED.to_owned()),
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

/// Returns the words of [`readable`] if they mean exactly this value, and else the value.
pub fn exact_words(key: &str, value: &str) -> String {
    let is_exact = |words: &String| {
        to_number(key, words).is_ok_and(|number| number == value.trim().parse().ok())
    };
    readable(key, value).filter(is_exact).unwrap_or_else(|| value.to_owned())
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
            ("retention.ms=Unlimited", Ok("-1")),
            ("retention.ms=${env:AGE}", Ok("${env:AGE}")),
            ("retention.ms=two days", Err("retention.ms: expected a number of milliseconds, or")),
            ("retention.bytes=1.5", Err("retention.bytes: expected bytes")),
            ("broker.rack=1d", Ok("1d")),
            (
                "log.retention.hours=90m",
                Err("log.retention.hours: expected a whole number of hours"),
            ),
            ("retention.ms=1M", Err("retention.ms: the time unit M is ambiguous")),
            ("retention.ms=1GiB", Err("retention.ms: expected a number of milliseconds")),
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
    fn the_words_for_a_value_are_accepted_in_its_place() {
        for (key, value, words) in [
            ("retention.ms", "172800000", "2 days"),
            ("retention.ms", "1", "1 millisecond"),
            ("retention.ms", "1500", "1500 milliseconds"),
            ("segment.ms", "90000", "90 seconds"),
            ("log.retention.hours", "1", "1 hour"),
            ("log.retention.minutes", "-1", "unlimited"),
            ("flush.messages", "9223372036854775807", "unlimited"),
            ("max.compaction.lag.ms", "9223372036854775807", "unlimited"),
            ("local.retention.bytes", "-2", "as retention.bytes"),
            ("segment.bytes", "1073741824", "1 GiB"),
            ("max.message.bytes", "1048588", "1048588"),
        ] {
            assert_eq!(exact_words(key, value), words);
            assert_eq!(parse_setting(&format!("{key}={words}")), Ok((key.into(), value.into())));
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
