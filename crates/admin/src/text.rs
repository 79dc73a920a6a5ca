//! Formats counts and sizes, escapes names for terminals and shells, and parses `KEY=VALUE`.

use serde::Serialize;

/// The placeholder for a cell without a value.
pub const NONE: &str = "-";

/// Formats JSON, with all control characters escaped.
#[must_use]
pub fn format_json(result: &(impl Serialize + ?Sized)) -> String {
    let json = serde_json::to_string_pretty(result).expect("a result's keys are strings");
    printable_json(&(json + "\n"))
}

/// Escapes the control characters that a JSON serializer leaves, which are those beyond ASCII's.
#[must_use]
pub fn printable_json(json: &str) -> String {
    let mut text = String::new();
    for letter in json.chars() {
        match is_control(letter) && letter != '\n' {
            true => text += &format!("\\u{:04x}", u32::from(letter)),
            false => text.push(letter),
        }
    }
    text
}

/// The most items that [`abbreviated_list`] shows.
pub const SHOWN_MAX: usize = 10;

/// Joins the first ten items with commas, and adds `...` if there are more.
pub fn abbreviated_list(all: &[impl ToString]) -> String {
    let shown: Vec<String> = all.iter().take(SHOWN_MAX).map(ToString::to_string).collect();
    let more = if all.len() > SHOWN_MAX { ", ..." } else { "" };
    shown.join(", ") + more
}

/// Formats a count with its noun: `1 record`, `2 records`.
pub fn count(number: impl Into<i128>, thing: &str) -> String {
    let number = number.into();
    format!("{number} {thing}{}", if number == 1 { "" } else { "s" })
}

/// Formats a size in binary units: `512 B`, `1.5 KiB`, `20.0 GiB`.
pub fn bytes(bytes: u64) -> String {
    let (mut size, mut unit) = (bytes as f64, "B");
    for larger in ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"] {
        // From here on, the size would be rounded to 1024.0.
        if size >= 1023.95 {
            (size, unit) = (size / 1024.0, larger);
        }
    }
    if unit == "B" { format!("{bytes} B") } else { format!("{size:.1} {unit}") }
}

/// Escapes the control characters in a name that a client chose, so that it stays on its line and
/// cannot control the terminal.
#[must_use]
pub fn printable(name: &str) -> String {
    let escape = |letter: char| match is_control(letter) {
        true => letter.escape_default().to_string(),
        false => letter.to_string(),
    };
    name.chars().map(escape).collect()
}

/// Formats a flag whose value is taken neither for shell syntax nor for another flag.
pub fn shell_flag(name: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("--{name}{separator}{}", shell_word(value))
}

/// Formats the last argument of a command, so that it is not taken for a flag.
pub fn shell_operand(name: &str) -> String {
    let separator = if name.starts_with('-') { "-- " } else { "" };
    format!("{separator}{}", shell_word(name))
}

/// Quotes a name so that a shell passes it on as one unchanged argument. No argument can hold a
/// NUL: it stays escaped, or the shell would end the argument there and name something else.
pub fn shell_word(name: &str) -> String {
    let name = name.replace('\0', &printable("\0"));
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/@".contains(&byte);
    if !name.is_empty() && name.bytes().all(is_plain) {
        return name;
    }
    if !name.contains(is_control) {
        return format!("'{}'", name.replace('\'', r"'\''"));
    }
    let escape = |byte: u8| match is_plain(byte) {
        true => char::from(byte).to_string(),
        false => format!("\\{byte:03o}"),
    };
    format!("$'{}'", name.bytes().map(escape).collect::<String>())
}

/// Returns whether a character can control a terminal, break a line or reorder the text around it.
pub fn is_control(letter: char) -> bool {
    // Unicode's property Bidi_Control.
    let is_bidirectional = matches!(
        letter,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    );
    letter.is_control() || is_bidirectional || matches!(letter, '\u{2028}' | '\u{2029}')
}

/// Parses `KEY=VALUE`. The value may contain further `=` signs.
pub fn parse_pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    let key = key.trim();
    if key.is_empty() {
        Err("the key is empty".to_owned())
    } else {
        Ok((key.to_owned(), value.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn a_size_has_the_largest_unit_that_fits() {
        let sizes = [0, 1023, 1536, (1 << 20) - 1, 20 << 30, u64::MAX].map(bytes);
        assert_eq!(sizes, ["0 B", "1023 B", "1.5 KiB", "1.0 MiB", "20.0 GiB", "16.0 EiB"]);
    }

    #[test]
    fn json_escapes_all_controls_and_keeps_its_value() {
        let value = Value::from("é\n\u{9b}\u{202e}");
        let text = format_json(&value);
        assert_eq!(text, "\"é\\n\\u009b\\u202e\"\n");
        assert_eq!(serde_json::from_str::<Value>(&text).expect("JSON"), value);
    }
}
