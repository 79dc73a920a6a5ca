//! Parses the settings that name a node's directories and the address of its admin pages.

use std::path::PathBuf;

use super::{BrokerSettings, ConfigError};

/// A host and a port. In a bind address, an empty host means all interfaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The host name or IP address. IPv6 addresses have no brackets.
    pub host: String,
    /// The TCP port. In a bind address, 0 lets the operating system choose.
    pub port: u16,
}

impl BrokerSettings {
    /// Returns the data directory.
    ///
    /// # Errors
    /// Fails if `log.dirs` is empty or lists several directories.
    pub fn data_dir(&self) -> Result<PathBuf, ConfigError> {
        let expected = match self.log_dirs.as_str() {
            dir if dir.trim().is_empty() => "a directory",
            dir if dir.contains(',') => "one directory: several are not supported",
            dir => return Ok(PathBuf::from(dir)),
        };
        Err(ConfigError::InvalidLocation {
            key: "log.dirs",
            value: self.log_dirs.clone(),
            expected,
        })
    }

    /// Returns the directory of the WAL files, or `None` if they are in the data directory.
    #[must_use]
    pub fn wal_dir(&self) -> Option<PathBuf> {
        (!self.wal_dir.trim().is_empty()).then(|| PathBuf::from(&self.wal_dir))
    }

    /// Returns the address of the metrics and health pages, or `None` if they are disabled.
    ///
    /// # Errors
    /// Fails unless `admin.listener` is empty or `host:port`, with an optional scheme.
    pub fn admin(&self) -> Result<Option<Endpoint>, ConfigError> {
        if self.admin_listener.is_empty() {
            return Ok(None);
        }
        let value = self.admin_listener.clone();
        let expected = "host:port or https://host:port, such as 127.0.0.1:9644";
        let error = ConfigError::InvalidLocation { key: "admin.listener", value, expected };
        let address = match self.admin_listener.split_once("://") {
            Some(("http" | "https", address)) => address,
            _ => &self.admin_listener,
        };
        host_and_port(address).map(Some).ok_or(error)
    }

    /// Returns whether the admin pages are served over HTTPS.
    #[must_use]
    pub fn admin_has_tls(&self) -> bool {
        self.admin_listener.starts_with("https://")
    }
}

pub(super) fn host_and_port(text: &str) -> Option<Endpoint> {
    let (host, port) = text.rsplit_once(':')?;
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let plain = host.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    if bracketed.is_none() && !plain {
        return None;
    }
    let host = bracketed.unwrap_or(host).to_owned();
    Some(Endpoint { host, port: port.parse().ok()? })
}
