//! A minimal HTTP client, for the admin endpoints and for tools with a REST API.

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, TcpStream},
    time::Duration,
};

/// The header of a request with a JSON body.
pub const JSON: &str = "Content-Type: application/json\r\n";

/// Sends a GET request to a local port. Returns the status and body.
///
/// # Errors
/// If the connection fails or the response is not HTTP.
pub fn get(port: u16, path: &str) -> io::Result<(u16, String)> {
    request(port, &format!("GET {path}"), JSON, "")
}

/// Sends a PUT request with a JSON body. Returns the status and body.
///
/// # Errors
/// As [`get`].
pub fn put(port: u16, path: &str, json: &str) -> io::Result<(u16, String)> {
    request(port, &format!("PUT {path}"), JSON, json)
}

/// Sends any request. Each of its `headers` ends with CRLF.
///
/// # Errors
/// As [`get`].
pub fn request(
    port: u16,
    method_and_path: &str,
    headers: &str,
    body: &str,
) -> io::Result<(u16, String)> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    // The schema registry may take 30 s for a request.
    stream.set_read_timeout(Some(Duration::from_secs(35)))?;
    let head = format!("{method_and_path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
    let length = body.len();
    stream
        .write_all(format!("{head}{headers}Content-Length: {length}\r\n\r\n{body}").as_bytes())?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    let bad = || {
        let shown = format!("not HTTP: {:?}", String::from_utf8_lossy(&response));
        io::Error::new(io::ErrorKind::InvalidData, shown)
    };
    let (head, body) = split_text(&response, b"\r\n\r\n").ok_or_else(bad)?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or_else(bad)?;
    let is_chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
    let body = if is_chunked { join_chunks(body).ok_or_else(bad)? } else { body.to_vec() };
    Ok((status, String::from_utf8(body).map_err(|_| bad())?))
}

/// Decodes a body with `Transfer-Encoding: chunked`.
fn join_chunks(mut chunks: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let (size, rest) = split_text(chunks, b"\r\n")?;
        let (chunk, rest) = rest.split_at_checked(usize::from_str_radix(size, 16).ok()?)?;
        if chunk.is_empty() {
            return Some(body);
        }
        body.extend(chunk);
        chunks = rest.strip_prefix(b"\r\n")?;
    }
}

/// Returns the text before the first `separator`, and the bytes after it.
fn split_text<'a>(bytes: &'a [u8], separator: &[u8]) -> Option<(&'a str, &'a [u8])> {
    let end = bytes.windows(separator.len()).position(|window| window == separator)?;
    Some((str::from_utf8(&bytes[..end]).ok()?, &bytes[end + separator.len()..]))
}
