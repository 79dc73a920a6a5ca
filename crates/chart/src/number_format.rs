//! Formats numbers for display, with significant digits and thousands separators.

/// Formats a rounded integer with thousands separators: `98,700`.
pub fn whole(value: f64) -> String {
    let digits = format!("{:.0}", value.abs());
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    if value < 0.0 && digits != "0" { format!("-{text}") } else { text }
}

/// Formats with three significant digits, keeping all digits before the point: `0.218`, `5.36`,
/// `17.2`, `1,204`.
pub fn measured(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        size if size < 0.9995 => format!("{value:.3}"),
        size if size < 9.995 => format!("{value:.2}"),
        size if size < 99.95 => format!("{value:.1}"),
        _ => whole(value),
    }
}

/// Formats compactly for an axis tick: `0.5`, `20`, `150k`, `2.5M`.
pub fn short(value: f64) -> String {
    let (value, unit) = match value.abs() {
        size if size >= 1e9 => (value / 1e9, "G"),
        size if size >= 1e6 => (value / 1e6, "M"),
        size if size >= 1e4 => (value / 1e3, "k"),
        _ => (value, ""),
    };
    // Ticks are round numbers, so drop the floating-point noise from the division.
    format!("{}{unit}", (value * 1e6).round() / 1e6)
}

/// Formats a concurrency as a client count: `1 client`, `8 clients`.
pub fn clients(concurrency: u32) -> String {
    let clients = if concurrency == 1 { "client" } else { "clients" };
    format!("{concurrency} {clients}")
}

/// Formats a relative change as a signed percentage: `+4.2%`.
pub fn change(ratio: f64) -> String {
    format!("{:+.1}%", ratio * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_the_digits_that_matter() {
        let cases = [
            (0.0, "0", "0", "0"),
            (0.2184, "0", "0.218", "0.2184"),
            (0.9996, "1", "1.00", "0.9996"),
            (5.357, "5", "5.36", "5.357"),
            (17.24, "17", "17.2", "17.24"),
            (999.6, "1,000", "1,000", "999.6"),
            (-1_204.0, "-1,204", "-1,204", "-1204"),
            (150_000.0, "150,000", "150,000", "150k"),
            (2_500_000.0, "2,500,000", "2,500,000", "2.5M"),
        ];
        for (value, as_whole, as_measured, as_short) in cases {
            let texts = (whole(value), measured(value), short(value));
            let expected = (as_whole.to_owned(), as_measured.to_owned(), as_short.to_owned());
            assert_eq!(texts, expected, "{value}");
        }
        assert_eq!([change(0.0421), change(-0.5)], ["+4.2%", "-50.0%"]);
    }
}
