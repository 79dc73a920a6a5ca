//! Parses the durations that users type, in flags and in the console.

use std::time::Duration;

/// About a century. Longer durations are shortened to it, so that no deadline overflows.
const DURATION_MAX: Duration = Duration::from_hours(100 * 365 * 24);

/// Parses a duration such as `500ms`, `1.5h`, `1m30s` or `2 days`. A bare number means seconds.
///
/// # Errors
/// If the text is not a duration, or is 2^64 seconds or more.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    reject_ambiguous_unit(text)?;
    let duration = sum_of_terms(text).or_else(|| scaled_number(text));
    let expected = || "expected a duration such as 500ms, 30s or 1h30m".to_owned();
    Ok(duration.ok_or_else(expected)?.min(DURATION_MAX))
}

/// Parses a request timeout, which must fit the protocol's 32-bit milliseconds.
///
/// # Errors
/// If the text is not a duration from 1 ms to 24 hours.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text)?;
    let allowed = Duration::from_millis(1)..=Duration::from_hours(24);
    allowed.contains(&timeout).then_some(timeout).ok_or_else(|| "expected 1ms to 24h".to_owned())
}

/// Rejects the unit `M`, which some tools read as minutes and others as months.
///
/// # Errors
/// If the text has that unit.
pub fn reject_ambiguous_unit(text: &str) -> Result<(), String> {
    match text.split(|letter: char| !letter.is_alphabetic()).any(|unit| unit == "M") {
        true => Err("the time unit M is ambiguous: write min or months".to_owned()),
        false => Ok(()),
    }
}

/// `humantime` panics if its sum reaches 2^64 seconds, so it gets one number and unit at a time.
fn sum_of_terms(mut text: &str) -> Option<Duration> {
    let mut sum = Duration::ZERO;
    loop {
        let rest = text[text.find(char::is_alphabetic)?..].trim_start_matches(char::is_alphabetic);
        sum = sum.checked_add(humantime::parse_duration(text.strip_suffix(rest)?).ok()?)?;
        if rest.trim().is_empty() {
            return Some(sum);
        }
        text = rest;
    }
}

/// Parses the forms that `humantime` lacks, such as `5`, `.5s` and `1e3ms`.
fn scaled_number(text: &str) -> Option<Duration> {
    let units = [("ms", 0.001), ("s", 1.0), ("m", 60.0), ("h", 3600.0), ("", 1.0)];
    let (number, seconds) =
        units.into_iter().find_map(|(unit, seconds)| Some((text.strip_suffix(unit)?, seconds)))?;
    Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_released_form_is_accepted() {
        for (text, milliseconds) in [
            ("0", 0),
            ("5", 5_000),
            ("0.25", 250),
            (".5s", 500),
            ("+2m", 120_000),
            ("1e3ms", 1_000),
            ("0.001h", 3_600),
            ("1.5h", 5_400_000),
            ("1m30s", 90_000),
            (" 1 min 30 seconds ", 90_000),
            ("2000µs", 2),
            ("2days", 172_800_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(milliseconds)), "{text}");
        }
    }

    #[test]
    fn malformed_and_overflowing_durations_are_errors() {
        let malformed = ["", " ", "s", "-1s", "1m30", "1m 0", "5 parsecs", "1é", "nan", "inf"];
        let overflowing = [
            "1e30",
            "18446744073709551615s 1000000000ns",
            "18446744073709551615.5s500ms",
            "18446744073709551615years",
        ];
        for text in malformed.into_iter().chain(overflowing) {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn very_long_durations_are_shortened_to_a_century() {
        for text in ["18446744073709551615.999999999s", "1e19", "9999years"] {
            assert_eq!(parse_duration(text), Ok(DURATION_MAX), "{text}");
        }
    }

    #[test]
    fn a_timeout_is_between_a_millisecond_and_a_day() {
        let accepted = ["0", "999us", "1ms", "24h", "24h1ms"].map(|it| parse_timeout(it).is_ok());
        assert_eq!(accepted, [false, false, true, true, false]);
    }
}
