//! Exact decimal numbers, which compare by their value.

use std::{cmp::Ordering, fmt};

use num_bigint::BigInt;

/// The limit on a decimal's bits, and on its scale. Parsing and formatting take quadratic time.
const SIZE_MAX: u64 = 4096;

/// The number `unscaled` / 10^`scale`.
#[derive(Debug, Clone)]
pub(crate) struct Decimal {
    pub unscaled: BigInt,
    pub scale: i32,
}

impl Decimal {
    /// Returns `None` beyond the size limit.
    pub fn new(unscaled: BigInt, scale: i64) -> Option<Decimal> {
        let is_small = unscaled.bits().max(scale.unsigned_abs()) <= SIZE_MAX;
        is_small.then_some(Decimal { unscaled, scale: scale as i32 })
    }

    /// Parses a number as JSON spells it. So `007` is none.
    pub fn parse(text: &str) -> Option<Decimal> {
        if text.len() as u64 > SIZE_MAX {
            return None;
        }
        let is_digits =
            |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (whole, fraction) = match number.split_once('.') {
            Some((whole, fraction)) if is_digits(fraction) => (whole, fraction),
            Some(_) => return None,
            None => (number, ""),
        };
        let magnitude = whole.strip_prefix('-').unwrap_or(whole);
        let has_leading_zero = magnitude.starts_with('0') && magnitude != "0";
        if !is_digits(magnitude) || has_leading_zero {
            return None;
        }
        let exponent = exponent.parse::<i32>().ok()?;
        let unscaled = [whole, fraction].concat().parse().ok()?;
        Decimal::new(unscaled, fraction.len() as i64 - i64::from(exponent))
    }

    /// Returns the unscaled value for another scale, unless that needs rounding.
    pub fn unscaled_at(&self, scale: i32) -> Option<BigInt> {
        let factor = BigInt::from(10).pow(scale.abs_diff(self.scale));
        if scale >= self.scale {
            return Some(&self.unscaled * factor);
        }
        (&self.unscaled % &factor == BigInt::ZERO).then(|| &self.unscaled / factor)
    }

    pub fn is_multiple_of(&self, other: &Decimal) -> bool {
        let [own, other] = self.aligned_with(other);
        other != BigInt::ZERO && own % other == BigInt::ZERO
    }

    pub fn compare(&self, other: &Decimal) -> Ordering {
        let [own, other] = self.aligned_with(other);
        own.cmp(&other)
    }

    fn aligned_with(&self, other: &Decimal) -> [BigInt; 2] {
        let scale = self.scale.max(other.scale);
        [self, other]
            .map(|decimal| decimal.unscaled_at(scale).expect("a larger scale needs no rounding"))
    }
}

/// Returns the number of decimal digits, without the sign.
pub(crate) fn precision(unscaled: &BigInt) -> usize {
    unscaled.magnitude().to_string().len()
}

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.unscaled < BigInt::ZERO { "-" } else { "" };
        let digits = self.unscaled.magnitude().to_string();
        let places = self.scale.unsigned_abs() as usize;
        if self.scale <= 0 {
            let zeros = if digits == "0" { 0 } else { places };
            return write!(f, "{sign}{digits}{}", "0".repeat(zeros));
        }
        let digits = format!("{digits:0>width$}", width = places + 1);
        let (whole, fraction) = digits.split_at(digits.len() - places);
        write!(f, "{sign}{whole}.{fraction}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_numbers_of_json_are_parsed_and_they_keep_their_digits() {
        for (text, expected) in [("-0.050", "-0.050"), ("12e2", "1200"), ("1.5E-3", "0.0015")] {
            assert_eq!(Decimal::parse(text).unwrap().to_string(), expected);
        }
        for text in ["", "-", "007", "1.", ".5", "+1", "1_0", "1e", "1e99999", "1.2.3"] {
            assert!(Decimal::parse(text).is_none(), "{text}");
        }
    }
}
