//! Validates `remote.storage.url`, and has what the settings of all clouds' stores share.
//!
//! Architecture invariant: no message quotes a URL or a key, because either may hold a secret.

use std::{ffi::OsString, path::PathBuf};

use hyper::Uri;
use object_store::{
    aws::AmazonS3ConfigKey, azure::AzureConfigKey, gcp::GoogleConfigKey, path::Path as ObjectPath,
};
use tidelog_broker::config::BrokerSettings;
use tidelog_types::Secret;

use super::{azure, google, s3};

/// The key of the store's URL.
pub const URL: &str = "remote.storage.url";
/// The kinds of bucket.
pub const CLOUDS: [&Cloud; 3] = [&s3::CLOUD, &azure::CLOUD, &google::CLOUD];

/// A setting's key, and the message for its mistake.
pub type Problem = (&'static str, String);
/// The environment of the process.
pub type Variables = [(OsString, OsString)];

/// Where a node stores the records of tiered topics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreLocation {
    /// A directory.
    Directory {
        /// The store's root.
        path: PathBuf,
        /// Whether the node creates it. Any other missing directory may be an unmounted volume.
        is_default: bool,
    },
    /// A folder in a bucket.
    Bucket(Bucket),
}

/// A folder in a bucket or in one of Azure's containers, and how to reach it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bucket {
    pub(super) name: String,
    pub(super) folder: ObjectPath,
    pub(super) access: Access,
}

/// How a node reaches a cloud's store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Access {
    /// `None` for the cloud's own service.
    pub endpoint: Option<String>,
    /// Whether there is a key. Otherwise the operator has enabled instance credentials.
    pub has_key: bool,
    pub options: CloudOptions,
}

/// The options of a cloud's client, from the settings and the environment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CloudOptions {
    S3(Options<AmazonS3ConfigKey>),
    Azure(Options<AzureConfigKey>),
    Google(Options<GoogleConfigKey>),
}

/// A client's options. A later one overrides an earlier one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Options<K>(pub Vec<(K, Secret)>);

/// The names that a cloud's store has in settings and messages.
#[derive(Debug)]
pub struct Cloud {
    /// The start of its URLs.
    pub scheme: &'static str,
    /// The start of the keys that apply only to it.
    pub prefix: &'static str,
    pub(super) service: &'static str,
    pub(super) bucket: &'static str,
    pub(super) endpoint: &'static str,
    pub(super) keys: &'static str,
    pub(super) instance_credentials: &'static str,
    /// What a machine or a pod has in place of a key.
    pub(super) identity: &'static str,
    pub(super) read: fn(&BrokerSettings, &Variables, &mut Vec<Problem>) -> Access,
}

impl StoreLocation {
    /// Returns the configured store, or `None` without `remote.storage.url`.
    ///
    /// # Errors
    /// Every mistake in the store's settings.
    pub fn read(
        settings: &BrokerSettings,
        variables: &Variables,
    ) -> Result<Option<StoreLocation>, Vec<Problem>> {
        let url = settings.remote_storage_url.trim();
        let mut problems = Vec::from_iter(s3::half_key_pair(settings));
        let location = match (url.split_once("://"), Cloud::of(url)) {
            _ if url.is_empty() => None,
            (Some(("file", path)), _) if path.starts_with('/') => {
                Some(StoreLocation::Directory { path: path.into(), is_default: false })
            }
            (Some((_, rest)), Some(cloud)) => {
                let (name, folder) = cloud.parse_url(rest).unwrap_or_else(|what| {
                    problems.push((URL, format!("{URL}: {what}")));
                    Default::default()
                });
                let access = (cloud.read)(settings, variables, &mut problems);
                Some(StoreLocation::Bucket(Bucket { name, folder, access }))
            }
            (other, _) => {
                let advice = match other {
                    Some(("file", _)) => "; the path must be absolute, so three slashes precede it",
                    Some(("http" | "https", _)) => {
                        &format!("; a server's URL goes in a setting such as {}", s3::ENDPOINT)
                    }
                    _ => "",
                };
                let forms =
                    "s3://bucket/path, az://container/path, gs://bucket/path or file:///path";
                problems.push((URL, format!("{URL}: expected {forms}{advice}")));
                None
            }
        };
        if problems.is_empty() { Ok(location) } else { Err(problems) }
    }
}

impl Bucket {
    pub(super) fn cloud(&self) -> &'static Cloud {
        match self.access.options {
            CloudOptions::S3(_) => &s3::CLOUD,
            CloudOptions::Azure(_) => &azure::CLOUD,
            CloudOptions::Google(_) => &google::CLOUD,
        }
    }

    /// Returns the server's name in messages.
    pub(super) fn server(&self) -> &str {
        self.access.endpoint.as_deref().unwrap_or(self.cloud().service)
    }
}

impl Cloud {
    /// Returns the cloud of a store's URL, or `None` if it names no bucket.
    pub fn of(url: &str) -> Option<&'static Cloud> {
        CLOUDS.into_iter().find(|cloud| url.trim().starts_with(cloud.scheme))
    }

    /// Splits `bucket/path`.
    fn parse_url(&self, url: &str) -> Result<(String, ObjectPath), String> {
        let Cloud { scheme, prefix, bucket, endpoint, keys, .. } = self;
        if url.contains('@') {
            return Err(format!("the URL must not have credentials or a host; set {keys}"));
        }
        if url.contains(['?', '#']) {
            return Err(format!("the URL must not have options; use the {prefix}* settings"));
        }
        let (name, folder) = url.split_once('/').unwrap_or((url, ""));
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if !name.starts_with(|c: char| c.is_ascii_alphanumeric()) || !name.chars().all(is_allowed) {
            return Err(format!(
                "expected a {bucket}'s name after {scheme}; a server's address goes in {endpoint}"
            ));
        }
        let folder = ObjectPath::parse(folder);
        let folder = folder.map_err(|_| "the path must not have a part that is empty, . or ..")?;
        Ok((name.to_owned(), folder))
    }

    /// Reads the endpoint's setting, for a client that appends its own slash.
    pub(super) fn read_endpoint(&self, url: &str, problems: &mut Vec<Problem>) -> Option<String> {
        let url = Some(url.trim()).filter(|it| !it.is_empty())?;
        let key = self.endpoint;
        problems.extend(self.endpoint_problem(url).map(|what| (key, format!("{key}: {what}"))));
        Some(url.trim_end_matches('/').to_owned())
    }

    pub(super) fn endpoint_problem(&self, endpoint: &str) -> Option<String> {
        let is_url = endpoint.parse::<Uri>().is_ok_and(|uri| {
            let (host, address) = (uri.host().unwrap_or_default(), uri.authority());
            let has_valid_port = uri.port().is_some() || address.is_some_and(|it| it == host);
            matches!(uri.scheme_str(), Some("http" | "https")) && !host.is_empty() && has_valid_port
        });
        // The clients parse it again, by stricter rules, and may panic.
        let is_url = is_url && reqwest::Url::parse(endpoint).is_ok();
        match endpoint {
            _ if endpoint.contains('@') => {
                Some(format!("the URL must not have credentials; set {}", self.keys))
            }
            _ if is_url && !endpoint.contains(['?', '#']) => None,
            _ => Some("expected a URL such as https://store.example.com:9000".to_owned()),
        }
    }

    /// Without this problem, the client would ask the instance metadata service by itself.
    pub(super) fn missing_credentials(&self, variables: &str) -> Problem {
        let Cloud { bucket, keys, instance_credentials, .. } = self;
        let text = format!(
            "{URL}: there are no credentials for the {bucket}; set {keys} ({variables}), or \
             {instance_credentials}=true"
        );
        (URL, text)
    }
}

impl<K: Copy + PartialEq> Options<K> {
    /// Takes the variables to which `key_of` gives a key.
    pub fn of(variables: &Variables, key_of: impl Fn(&str) -> Option<K>) -> Options<K> {
        let mut options = Options(Vec::new());
        for (name, value) in variables {
            if let Some((key, value)) = name.to_str().and_then(&key_of).zip(value.to_str()) {
                options.set(key, value);
            }
        }
        options
    }

    /// Ignores an empty value, and the line break that ends a secret's file.
    pub fn set(&mut self, key: K, value: &str) {
        if !value.trim().is_empty() {
            self.take(key);
            self.0.push((key, Secret::new(value.trim())));
        }
    }

    pub fn get(&self, key: K) -> Option<&str> {
        self.0.iter().find(|(known, _)| *known == key).map(|(_, value)| value.expose())
    }

    pub fn take(&mut self, key: K) -> Option<String> {
        let value = self.get(key).map(str::to_owned);
        self.0.retain(|(known, _)| *known != key);
        value
    }
}
