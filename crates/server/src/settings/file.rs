//! Reads a configuration file: TOML, or Kafka's `server.properties`.
//!
//! The extension selects the format. Without a known extension, the content does.

use std::path::Path;

use tidelog_security::text_file;
use tidelog_types::properties::{self, Entry, INVALID_TEXT, SyntaxError};

use super::toml;

/// The syntax of a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// TOML, Tidelog's native format.
    Toml,
    /// Java properties, as Kafka uses.
    Properties,
}

/// A parsed configuration file.
#[derive(Debug)]
pub struct SettingsFile {
    /// The format that the file was parsed as.
    pub format: Format,
    /// Whether the file lacks even a comment, as after a failed copy.
    pub is_empty: bool,
    /// The entries, in line order.
    pub entries: Vec<Entry>,
    /// The syntax errors, in line order.
    pub errors: Vec<SyntaxError>,
}

/// Reads and parses a configuration file.
///
/// # Errors
/// A message for the user, if the file cannot be read at all.
pub fn read(path: &Path) -> Result<SettingsFile, String> {
    let text = text_file::read_lossy(path)?;
    let by_ending = format_by_extension(path);
    let format = by_ending.unwrap_or_else(|| format_by_content(&text));
    let (entries, mut errors) = match format {
        Format::Toml => toml::read(&text),
        Format::Properties => properties::read(&text),
    };
    if let Some(first) = errors.first_mut().filter(|first| first.what != INVALID_TEXT) {
        let assumed = match format {
            Format::Toml => "read as TOML; name the file *.properties for Kafka's format",
            Format::Properties => "read as Kafka's properties; name the file *.toml for TOML",
        };
        // Mention the assumed format only if the extension is unknown or disagrees with the
        // content.
        if by_ending.is_none() || format != format_by_content(&text) {
            first.what = format!("{} ({assumed})", first.what);
        }
    }
    Ok(SettingsFile { format, is_empty: text.trim().is_empty(), entries, errors })
}

/// Reads a small text file that a setting names.
///
/// # Errors
/// A message for the user that names the file.
pub fn read_text(path: &Path) -> Result<String, String> {
    text_file::read(path).map_err(|problem| format!("{}: {problem}", path.display()))
}

fn format_by_extension(path: &Path) -> Option<Format> {
    let ending = path.extension()?.to_str()?.to_ascii_lowercase();
    match ending.as_str() {
        "toml" => Some(Format::Toml),
        "properties" => Some(Format::Properties),
        _ => None,
    }
}

/// Guesses the format: TOML if the text parses as TOML or has quotes or tables, otherwise
/// properties.
fn format_by_content(text: &str) -> Format {
    const SIGNS: [char; 3] = ['[', '"', '\''];
    let mut lines = text.split(['\r', '\n']).map(str::trim_start);
    let is_meant_as_toml = |line: &str| {
        let value = line.split_once('=').map_or("", |(_, value)| value.trim_start());
        line.starts_with(SIGNS) || value.starts_with(SIGNS)
    };
    if toml::read(text).1.is_empty() || lines.any(is_meant_as_toml) {
        Format::Toml
    } else {
        Format::Properties
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn save_and_read(name: &str, bytes: &[u8]) -> SettingsFile {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).expect("a file");
        read(&path).expect("a file of settings")
    }

    #[test]
    fn the_format_follows_the_extension_or_else_the_content() {
        let (toml, properties) = ("\"broker.rack\" = \"a\"", "broker.rack=a\nbroker.rack=b");
        for (name, text, expected) in [
            ("node.toml", toml, Format::Toml),
            ("node.TOML", properties, Format::Toml),
            ("server.properties", toml, Format::Properties),
            ("node.conf", toml, Format::Toml),
            ("node", properties, Format::Properties),
            ("node", "num.partitions=3", Format::Toml),
            ("node", "[wal]\nqueue = = 1", Format::Toml),
            ("node", "# a\r\"b\" = 1\r", Format::Toml),
            ("node", "", Format::Toml),
        ] {
            assert_eq!(save_and_read(name, text.as_bytes()).format, expected, "{name}: {text}");
        }
    }

    #[test]
    fn a_syntax_error_names_the_assumed_format_if_it_is_ambiguous() {
        for (name, text, assumed) in [
            ("node.toml", "a = = 1\n\"b\" = 2", None),
            ("node.toml", "listeners=PLAINTEXT://:9092", Some("read as TOML; ")),
            ("node", "\"a\" = = 1", Some("read as TOML; ")),
            ("server.properties", "a=\\u1", None),
            ("node", "a=\\u1", Some("read as Kafka's properties; ")),
        ] {
            let found = save_and_read(name, text.as_bytes());
            let what = &found.errors.first().expect(text).what;
            assert_eq!(what.contains("(read as"), assumed.is_some(), "{what}");
            assert!(what.contains(assumed.unwrap_or_default()), "{what}");
        }
    }

    #[test]
    fn text_is_read_in_every_encoding_that_people_save_it_in() {
        let text = "broker.rack=Zürich";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| {
            let units = "\u{feff}".encode_utf16().chain(text.encode_utf16());
            units.flat_map(bytes).collect::<Vec<u8>>()
        };
        let latin1_comment = [text.as_bytes(), b"\n# Z\xfcrich"].concat();
        let marked = format!("\u{feff}{text}").into_bytes();
        let encoded =
            [text.into(), latin1_comment, marked, utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)];
        for bytes in encoded {
            let found = save_and_read("server.properties", &bytes);
            let (key, value) = ("broker.rack".to_owned(), "Zürich".to_owned());
            assert_eq!(found.entries, [Entry { line: 1, key, value }], "{bytes:x?}");
        }
    }

    #[test]
    fn an_invalid_byte_is_harmless_in_a_comment_and_an_error_in_a_value() {
        let expected = [SyntaxError { line: 2, what: INVALID_TEXT.to_owned() }];
        for (name, bytes) in [
            ("server.properties", &b"# \xfc\na=\xfc\nb=c"[..]),
            ("node.toml", b"# \xfc\na = '\xfc'\nb = 'c' # \xfc"),
            ("node", b"# \xfc\na = '\xfc'\nb = 'c'"),
        ] {
            let found = save_and_read(name, bytes);
            assert_eq!((found.entries.len(), &found.errors[..]), (1, &expected[..]), "{name}");
        }
    }

    #[test]
    fn an_unreadable_path_gets_a_clear_error() {
        let refused = |path: &str| read(Path::new(path)).expect_err(path);
        assert_eq!(refused("/nowhere/node.toml"), "no such file");
        assert_eq!(refused("/"), "not a file");
        assert_eq!(
            refused("/dev/zero"),
            "longer than 4194304 bytes, the limit for a configuration file"
        );
    }
}
