//! A minimal HTTP client, for the admin endpoints and for tools with a REST API.

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, TcpStream},
    time::Duration,
};

/// Sends a GET request to a local port. Returns the status and body.
///
/// # Errors
/// If the connection fails or the response is not HTTP.
pub fn get(port: u16, path: &str) -> io::Result<(u16, String)> {
    request(port, &format!("GET {path}"), "")
}

/// Sends a PUT request with a JSON body. Returns the status and body.
///
/// # Errors
/// As [`get`].
pub fn put(port: u16, path: &str, json: &str) -> io::Result<(u16, String)> {
    request(port, &format!("PUT {path}"), json)
}

fn request(port: u16, method_and_path: &str, json: &str) -> io::Result<(u16, String)> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    write!(stream, "{method_and_path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n")?;
    write!(
        stream,
        "Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{json}",
        json.len()
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let bad = || io::Error::new(io::ErrorKind::InvalidData, format!("not HTTP: {response:?}"));
    let (head, body) = response.split_once("\r\n\r\n").ok_or_else(bad)?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or_else(bad)?;
    Ok((status, body.to_owned()))
}
