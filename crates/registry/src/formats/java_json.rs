//! Parses a schema's JSON, and spells its numbers as Java does.

use serde::de::IgnoredAny;
use tidelog_records::json_tree::{Dialect, TreeError};
pub(super) use tidelog_records::json_tree::{Json, Members};

/// Parses a text, and keeps the order of members. The last of repeated members counts.
pub(super) fn parse_json(text: &str, spell_number: fn(&str) -> String) -> Result<Json, String> {
    serde_json::from_str::<IgnoredAny>(text).map_err(|why| format!("invalid JSON: {why}"))?;
    let dialect = Dialect { spell_number, allows_repeats: true, sorts_members: false };
    Json::from_valid(text, dialect).map_err(|TreeError { position, why }| {
        format!("{}: {why}", line_and_column(text, position))
    })
}

/// Names the place of the byte at `position`.
pub(super) fn line_and_column(text: &str, position: usize) -> String {
    let lines = text[..text.floor_char_boundary(position)].split('\n');
    let column = lines.clone().next_back().map_or(0, |line| line.chars().count());
    format!("line {}, column {}", lines.count(), column + 1)
}

/// Spells a number as Java's `Double.toString` does.
pub(super) fn as_double(number: &str) -> String {
    let value = match number.parse::<f64>() {
        Ok(value) if value.is_finite() => value,
        _ => return number.to_owned(),
    };
    if value == 0.0 || (1e-3..1e7).contains(&value.abs()) {
        return format!("{value:?}");
    }
    let scientific = format!("{value:E}");
    if scientific.contains('.') { scientific } else { scientific.replace('E', ".0E") }
}

/// Spells a number as Java's `BigDecimal.toString` does.
pub(super) fn as_decimal(number: &str) -> String {
    let (sign, unsigned) = number.split_at(usize::from(number.starts_with('-')));
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let Ok(exponent) = exponent.parse::<i32>() else { return number.to_owned() };
    let digits = [whole, fraction].concat();
    // Zero keeps one digit.
    let first_significant = digits.find(|digit| digit != '0').unwrap_or(digits.len() - 1);
    let digits = &digits[first_significant..];
    // The number is `digits` / 10^`scale`, and its first digit counts 10^`magnitude`.
    let scale = fraction.len() as i64 - i64::from(exponent);
    let magnitude = digits.len() as i64 - 1 - scale;
    let with_point = |digits: &str, point: usize| match digits.split_at(point) {
        (whole, "") => format!("{sign}{whole}"),
        (whole, fraction) => format!("{sign}{whole}.{fraction}"),
    };
    if scale < 0 || magnitude < -6 {
        return format!("{}E{magnitude:+}", with_point(digits, 1));
    }
    let leading_zeros = magnitude.min(0).unsigned_abs() as usize;
    let padded = "0".repeat(leading_zeros) + digits;
    with_point(&padded, padded.len() - scale as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_spelled_as_in_java() {
        for (number, double, decimal) in [
            ("1.0", "1.0", "1.0"),
            ("-1.50", "-1.5", "-1.50"),
            ("0.0", "0.0", "0.0"),
            ("1e3", "1000.0", "1E+3"),
            ("1.25e1", "12.5", "12.5"),
            ("12345678.9", "1.23456789E7", "12345678.9"),
            ("0.0001", "1.0E-4", "0.0001"),
            ("0.00000012", "1.2E-7", "1.2E-7"),
            ("1e999", "1e999", "1E+999"),
        ] {
            assert_eq!([as_double(number), as_decimal(number)], [double, decimal]);
        }
    }
}
