//! One HTTP request, for admin pages and for tools that are driven by HTTP.

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, TcpStream},
    time::Duration,
};

/// Status and body of `path` at a port of this machine.
///
/// # Errors
/// If nothing listens, or what answers does not speak HTTP.
pub fn get(port: u16, path: &str) -> io::Result<(u16, String)> {
    ask(port, &format!("GET {path}"), "")
}

/// Puts JSON at `path`; status and body of the answer.
///
/// # Errors
/// As [`get`].
pub fn put(port: u16, path: &str, json: &str) -> io::Result<(u16, String)> {
    ask(port, &format!("PUT {path}"), json)
}

fn ask(port: u16, what: &str, json: &str) -> io::Result<(u16, String)> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    write!(stream, "{what} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n")?;
    write!(
        stream,
        "Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{json}",
        json.len()
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let bad = || io::Error::new(io::ErrorKind::InvalidData, format!("not HTTP: {answer:?}"));
    let (head, body) = answer.split_once("\r\n\r\n").ok_or_else(bad)?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or_else(bad)?;
    Ok((status, body.to_owned()))
}
