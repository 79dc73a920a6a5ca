//! Detects a client that speaks the wrong protocol for a port, from the connection's first bytes.

use std::fmt;

/// The first four bytes of each HTTP method, and of the HTTP/2 preface.
const METHODS: [&[u8; 4]; 10] =
    [b"GET ", b"HEAD", b"POST", b"PUT ", b"DELE", b"OPTI", b"PATC", b"CONN", b"TRAC", b"PRI "];

/// A protocol that a client speaks to a port that serves a different protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ForeignProtocol {
    /// HTTP, for example from a browser or a metrics scraper.
    Http,
    /// TLS, from a client that is configured for encryption.
    Tls,
    /// Kafka's protocol, sent to an HTTP port or unencrypted to a TLS port.
    Kafka,
}

impl ForeignProtocol {
    /// Detects HTTP or TLS on a Kafka listener.
    ///
    /// None of the detected prefixes parses as the length and API key of a served request.
    #[must_use]
    pub fn at_kafka_port(start: &[u8]) -> Option<ForeignProtocol> {
        let first = start.first_chunk()?;
        if METHODS.contains(&first) {
            return Some(ForeignProtocol::Http);
        }
        ForeignProtocol::speaks_tls(start).then_some(ForeignProtocol::Tls)
    }

    /// Detects TLS or Kafka's protocol on an HTTP listener.
    #[must_use]
    pub fn at_http_port(start: &[u8]) -> Option<ForeignProtocol> {
        match start {
            _ if ForeignProtocol::speaks_tls(start) => Some(ForeignProtocol::Tls),
            // A Kafka client's first request is small, and no API key or version exceeds 127.
            [0, 0, _, _, 0, 0..128, 0, 0..128, ..] => Some(ForeignProtocol::Kafka),
            _ => None,
        }
    }

    /// Returns whether the bytes start a TLS handshake record, in any version from SSL 3.0 to TLS
    /// 1.3.
    fn speaks_tls(start: &[u8]) -> bool {
        matches!(start, [0x16, 0x03, 0..=4, ..])
    }
}

impl fmt::Display for ForeignProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ForeignProtocol::Http => "HTTP",
            ForeignProtocol::Tls => "TLS",
            ForeignProtocol::Kafka => "Kafka's protocol",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A length of 35, then ApiVersions in version 3 and a correlation id.
    const API_VERSIONS: &[u8] = &[0, 0, 0, 35, 0, 18, 0, 3, 0, 0, 0, 1];
    const CLIENT_HELLO: &[u8] = &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];

    #[test]
    fn each_protocol_is_detected_by_its_first_bytes() {
        let (http, tls, kafka) =
            (Some(ForeignProtocol::Http), Some(ForeignProtocol::Tls), Some(ForeignProtocol::Kafka));
        let cases: [(&[u8], Option<ForeignProtocol>, Option<ForeignProtocol>); 12] = [
            (b"GET / HTTP/1.1\r\n", http, None),
            (b"POST /topics HTTP/1.1\r\n", http, None),
            (b"PRI * HTTP/2.0\r\n", http, None),
            (CLIENT_HELLO, tls, tls),
            (API_VERSIONS, None, kafka),
            (&[0, 0, 0, 35, 0, 1, 0, 0, 0, 0], None, kafka),
            (&[0, 0, 0, 35, 0, 52, 0, 0, 0, 0], None, kafka),
            (&[0, 0, 0, 35, 0x77, 0x77, 0, 0, 0, 0], None, None),
            (b"SSH-2.0-OpenSSH_9.2\r\n", None, None),
            (b"GE", None, None),
            (&[0x16], None, None),
            (&[], None, None),
        ];
        for (start, at_kafka_port, at_http_port) in cases {
            assert_eq!(ForeignProtocol::at_kafka_port(start), at_kafka_port, "{start:?}");
            assert_eq!(ForeignProtocol::at_http_port(start), at_http_port, "{start:?}");
        }
    }
}
