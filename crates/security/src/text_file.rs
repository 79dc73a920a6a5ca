//! Reads small files of settings or secrets, in the encodings in which editors save them.

use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
};

/// The size limit of a configuration file. Anything larger is probably a device or the wrong file.
const BYTES_MAX: u64 = 4 << 20;

/// Returns a file's text without its byte order mark. Blocks.
///
/// # Errors
/// A message for the user, without the path.
pub fn read(path: &Path) -> Result<String, String> {
    decode(&read_bytes(path)?)
}

fn read_bytes(path: &Path) -> Result<Vec<u8>, String> {
    let explain = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => "no such file".to_owned(),
        io::ErrorKind::IsADirectory => "not a file".to_owned(),
        _ => error.to_string(),
    };
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(explain)?;
    file.take(BYTES_MAX + 1).read_to_end(&mut bytes).map_err(explain)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(format!("longer than {BYTES_MAX} bytes, the limit for a configuration file"));
    }
    Ok(bytes)
}

/// Decodes UTF-8, UTF-16 (which Windows' shell writes on redirection) or Latin-1 (which Java
/// writes).
fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let units: Vec<u16> = pairs.iter().map(|pair| unit(*pair)).collect();
        let text = String::from_utf16(&units).ok().filter(|_| rest.is_empty());
        text.ok_or_else(|| "invalid UTF-16: save the file as UTF-8".to_owned())
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, text @ ..] | text => Ok(match std::str::from_utf8(text) {
            Ok(text) => text.to_owned(),
            Err(_) => text.iter().map(|byte| char::from(*byte)).collect(),
        }),
    }
}
