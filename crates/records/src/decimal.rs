//! Exact decimal numbers, which compare by their value.

use std::{
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
};

use num_bigint::BigInt;

/// The limit on a decimal's bits, and on its scale. Parsing and formatting take quadratic time.
const SIZE_MAX: u64 = 4096;

/// The number `unscaled` / 10^`scale`.
#[derive(Debug, Clone)]
pub(crate) struct Decimal {
    pub unscaled: BigInt,
    pub scale: i32,
}

/// A number's text in its parts. Equality, order and hash are those of its value.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Digits<'a> {
    is_negative: bool,
    whole: &'a str,
    fraction: &'a str,
    exponent: i32,
}

impl<'a> Digits<'a> {
    /// Parses a number as JSON spells it. So `007` is none.
    pub fn parse(text: &'a str) -> Option<Digits<'a>> {
        let split_digits =
            |text: &'a str| text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
        let is_negative = text.starts_with('-');
        let (whole, rest) = split_digits(&text[usize::from(is_negative)..]);
        if whole.is_empty() || whole.len() > 1 && whole.starts_with('0') {
            return None;
        }
        let (fraction, rest) = match rest.strip_prefix('.').map(split_digits) {
            Some(("", _)) => return None,
            Some(parts) => parts,
            None => ("", rest),
        };
        let exponent = match rest {
            "" => 0,
            _ => rest.strip_prefix(['e', 'E'])?.parse().ok()?,
        };
        let digits = Digits { is_negative, whole, fraction, exponent };
        (digits.scale().unsigned_abs().max(text.len() as u64) <= SIZE_MAX).then_some(digits)
    }

    pub fn is_integer(self) -> bool {
        let (power, significant) = self.normalized();
        significant.count() as i64 <= power
    }

    fn scale(self) -> i64 {
        self.fraction.len() as i64 - i64::from(self.exponent)
    }

    fn all(self) -> impl DoubleEndedIterator<Item = u8> {
        self.whole.bytes().chain(self.fraction.bytes())
    }

    /// Returns the magnitude as 10^power * 0.DIGITS, where neither end of the digits is a zero.
    fn normalized(self) -> (i64, impl Iterator<Item = u8>) {
        let leading = self.all().take_while(|digit| *digit == b'0').count();
        let trailing = self.all().rev().take_while(|digit| *digit == b'0').count();
        let count = (self.whole.len() + self.fraction.len()).saturating_sub(leading + trailing);
        let power = self.whole.len() as i64 - leading as i64 + i64::from(self.exponent);
        (if count == 0 { 0 } else { power }, self.all().skip(leading).take(count))
    }

    /// Compares the number with zero.
    fn sign(self) -> Ordering {
        match self.is_negative {
            _ if self.all().all(|digit| digit == b'0') => Ordering::Equal,
            true => Ordering::Less,
            false => Ordering::Greater,
        }
    }
}

impl Ord for Digits<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let (power, digits) = self.normalized();
        let (other_power, other_digits) = other.normalized();
        let by_magnitude = power.cmp(&other_power).then_with(|| digits.cmp(other_digits));
        let within_sign = if self.is_negative { by_magnitude.reverse() } else { by_magnitude };
        self.sign().cmp(&other.sign()).then(within_sign)
    }
}

impl PartialOrd for Digits<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Digits<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Digits<'_> {}

impl Hash for Digits<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let (power, digits) = self.normalized();
        (self.sign(), power).hash(state);
        digits.for_each(|digit| state.write_u8(digit));
    }
}

impl Decimal {
    /// Returns `None` beyond the size limit.
    pub fn new(unscaled: BigInt, scale: i64) -> Option<Decimal> {
        let is_small = unscaled.bits().max(scale.unsigned_abs()) <= SIZE_MAX;
        is_small.then_some(Decimal { unscaled, scale: scale as i32 })
    }

    /// Parses a number as [`Digits::parse`] does.
    pub fn parse(text: &str) -> Option<Decimal> {
        let digits = Digits::parse(text)?;
        let sign = if digits.is_negative { "-" } else { "" };
        Decimal::new([sign, digits.whole, digits.fraction].concat().parse().ok()?, digits.scale())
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
        let scale = self.scale.max(other.scale);
        let [own, other] = [self, other]
            .map(|decimal| decimal.unscaled_at(scale).expect("a larger scale needs no rounding"));
        other != BigInt::ZERO && own % other == BigInt::ZERO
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
    use std::hash::{BuildHasher as _, RandomState};

    use super::*;

    #[test]
    fn numbers_compare_and_hash_by_their_value() {
        let ascending = "-1e2 -100.0|-99.5|-0.01 -1E-2|0 -0 0.00 0e9|0.099|0.1 10e-2|1 1.0 0.1e+1|\
            1.01|10 1e1|9007199254740992|9007199254740993";
        let mut ranked = Vec::new();
        for (rank, equal) in ascending.split('|').enumerate() {
            ranked.extend(equal.split(' ').map(|text| (rank, text, Digits::parse(text).unwrap())));
        }
        let hasher = RandomState::new();
        for (rank, text, number) in &ranked {
            let is_integer = Decimal::parse(text).unwrap().unscaled_at(0).is_some();
            assert_eq!(number.is_integer(), is_integer, "{text}");
            for (other_rank, other_text, other) in &ranked {
                let has_same_hash = hasher.hash_one(number) == hasher.hash_one(other);
                let expected = (rank.cmp(other_rank), rank == other_rank);
                assert_eq!((number.cmp(other), has_same_hash), expected, "{text} {other_text}");
            }
        }
    }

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
