//! Logs clients that speak the wrong protocol for a listener, and builds the HTTP error response.

use std::time::Instant;

use tidelog_base::ClientLog;
use tidelog_protocol::{Outgoing, wrong_protocol_detection::ForeignProtocol};
use tracing::info;

use crate::{connection_info::ConnectionInfo, listener::ListenerSecurity};

/// Logs the protocol mismatch, once per client. [`ForeignProtocol::Kafka`] stands for any plaintext
/// on a TLS listener.
pub(crate) fn log_mismatch(
    client_log: &ClientLog<ForeignProtocol>,
    client: &ConnectionInfo,
    security: &ListenerSecurity,
    stranger: ForeignProtocol,
    now: Instant,
) {
    let ConnectionInfo { peer, listener, .. } = client;
    let Some(suppressed) = client_log.should_log(peer.ip(), stranger, now) else { return };
    let mismatch = match stranger {
        ForeignProtocol::Http => {
            return info!(
                %peer, %listener, suppressed,
                "an HTTP request arrived on a Kafka listener: metrics and health pages are at \
                 admin.listener"
            );
        }
        ForeignProtocol::Tls => "a client encrypts with TLS, and this listener does not",
        ForeignProtocol::Kafka => "a client sends plaintext, and this listener expects TLS",
    };
    let protocol = security.protocol();
    let hint = security.wrong_protocol_hint.as_ref();
    let other_port = hint.map(|other| format!(", or connect it to {other}")).unwrap_or_default();
    info!(
        %peer, %listener, suppressed,
        "{mismatch}: set the client's security.protocol to {protocol}{other_port}"
    );
}

/// Builds the 400 response to an HTTP request, which points the client to `http_address`.
pub(crate) fn http_error_response(http_address: Option<&str>) -> Outgoing {
    let pages = match http_address {
        Some(address) => format!("Metrics and health pages are at {address} (admin.listener)."),
        None => "Metrics and health pages are off: admin.listener is empty.".to_owned(),
    };
    let text = format!("This port speaks Kafka's protocol, not HTTP.\n{pages}\n");
    let answer = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain; charset=utf-8\r\n\
         content-length: {}\r\nconnection: close\r\n\r\n{text}",
        text.len()
    );
    Outgoing::foreign(answer.into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_browser_learns_where_the_pages_are() {
        for (address, expected) in
            [(Some("127.0.0.1:9644"), "are at 127.0.0.1:9644"), (None, "admin.listener is empty")]
        {
            let answer =
                String::from_utf8(http_error_response(address).to_bytes().into()).expect("text");
            let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
            assert!(head.starts_with("HTTP/1.1 400 "), "{head}");
            assert!(head.contains(&format!("content-length: {}\r\n", body.len())), "{head}");
            assert!(body.contains("Kafka") && body.contains(expected), "{body}");
        }
    }
}
