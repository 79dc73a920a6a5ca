//! Tests the client against listeners that a test scripts.

mod connection;
mod login;
mod tls;

use std::fs;

use bytes::Bytes;
use tidelog_client::{ClientConfig, ClientError, ClientSecurity, ConnectError, SecurityError};

/// A request or a response: its length, its correlation id and padding.
fn frame(correlation_id: i32, padding: usize) -> Bytes {
    let length = (4 + padding as u32).to_be_bytes();
    [&length[..], &correlation_id.to_be_bytes(), &vec![7; padding]].concat().into()
}

/// Returns the configuration that a `--command-config` file with this text yields.
fn config_from(properties: &str) -> ClientConfig {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    fs::write(&file, properties).expect("a writable file");
    let security = ClientSecurity::load(file.path()).expect("valid properties");
    ClientConfig { security, ..ClientConfig::default() }
}

fn security_error(error: ConnectError) -> SecurityError {
    match error {
        ConnectError::Handshake { source: ClientError::Security(error), .. } => *error,
        other => panic!("{other:?}"),
    }
}
