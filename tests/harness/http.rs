//! Sends HTTP requests to the admin endpoints and to tools with a REST API.

use std::{io, time::Duration};

use ureq::{Agent, config::AutoHeaderValue, http::Request};

/// The header of a request with a JSON body.
pub const JSON: &[(&str, &str)] = &[("Content-Type", "application/json")];
/// The schema registry may take 30 s for a request.
const TIMEOUT: Duration = Duration::from_secs(35);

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

/// Sends any request, on a connection of its own.
///
/// # Errors
/// As [`get`].
pub fn request(
    port: u16,
    method_and_path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> io::Result<(u16, String)> {
    let (method, path) = method_and_path.split_once(' ').expect("a method and a path");
    let mut request =
        Request::builder().method(method).uri(format!("http://127.0.0.1:{port}{path}"));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    // The registry recognises some clients by their headers, so the agent adds none.
    let config = Agent::config_builder()
        .user_agent(AutoHeaderValue::None)
        .accept(AutoHeaderValue::None)
        .proxy(None)
        .max_redirects(0)
        .http_status_as_error(false)
        .timeout_global(Some(TIMEOUT));
    let request = request.body(body).map_err(io::Error::other)?;
    let response = Agent::from(config.build()).run(request).map_err(ureq::Error::into_io)?;
    let status = response.status().as_u16();
    Ok((status, io::read_to_string(response.into_body().into_reader())?))
}
