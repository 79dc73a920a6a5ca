//! Reads text files: UTF-8, or UTF-16 with a byte order mark.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use encoding_rs_io::DecodeReaderBytesBuilder;
use tidelog_types::properties::INVALID_TEXT;

/// The size limit of a configuration file. Anything larger is probably a device or the wrong file.
const BYTES_MAX: u64 = 4 << 20;

/// Returns the text of a file in which every character counts, such as a password's. Blocks.
///
/// # Errors
/// A message for the user, without the path.
pub fn read(path: &Path) -> Result<String, String> {
    let text = read_lossy(path)?;
    check_lines(text.lines())?;
    Ok(text)
}

/// Returns the text of a file that may have comments, with [`char::REPLACEMENT_CHARACTER`] for each
/// invalid byte. The caller's parser must reject that character outside comments. Blocks.
///
/// # Errors
/// A message for the user, without the path.
pub fn read_lossy(path: &Path) -> Result<String, String> {
    let explain = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => "no such file".to_owned(),
        io::ErrorKind::IsADirectory => "not a file".to_owned(),
        _ => error.to_string(),
    };
    let mut bytes = Vec::new();
    let file = as_utf8(File::open(path).map_err(explain)?);
    file.take(BYTES_MAX + 1).read_to_end(&mut bytes).map_err(explain)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(format!("longer than {BYTES_MAX} bytes, the limit for a configuration file"));
    }
    // With zeros between their letters, all keys would be unknown, and a client would ignore them.
    if bytes.contains(&0) {
        return Err(
            "it has zero bytes, as UTF-16 without a byte order mark does; save it as UTF-8"
                .to_owned(),
        );
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Checks that no invalid byte was replaced in these lines.
///
/// # Errors
/// Names the first such line, and never quotes it.
pub fn check_lines<'a>(mut lines: impl Iterator<Item = &'a str>) -> Result<(), String> {
    match lines.position(|line| line.contains(char::REPLACEMENT_CHARACTER)) {
        Some(index) => Err(format!("line {}: {INVALID_TEXT}", index + 1)),
        None => Ok(()),
    }
}

/// Drops a byte order mark, and converts the UTF-16 that it announces, which Windows' shell writes
/// on redirection. Any other input passes unchanged. The first read waits for three bytes.
pub fn as_utf8(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_gives_its_text_or_the_cause() {
        let marked = "\u{feff}a\nü\u{1f30a}";
        let [little, big] = [u16::to_le_bytes, u16::to_be_bytes]
            .map(|to_bytes| Vec::from_iter(marked.encode_utf16().flat_map(to_bytes)));
        let file = tempfile::NamedTempFile::new().unwrap();
        let save_and_read = |bytes: &[u8]| {
            std::fs::write(file.path(), bytes).unwrap();
            read(file.path())
        };
        for bytes in [&little[..], &big, marked.as_bytes(), &marked.as_bytes()[3..]] {
            assert_eq!(save_and_read(bytes).as_deref(), Ok(&marked[3..]), "{bytes:x?}");
        }
        for (bytes, cause) in [
            (&b"a\nZ\xfcrich"[..], "line 2: expected UTF-8"),
            (&little[..little.len() - 2], "line 2: expected UTF-8"),
            (&little[2..], "it has zero bytes"),
            (b"\xff\xfe\0\0a\0\0\0", "it has zero bytes"),
        ] {
            let error = save_and_read(bytes).unwrap_err();
            assert!(error.starts_with(cause), "{bytes:x?}: {error}");
        }
    }
}
