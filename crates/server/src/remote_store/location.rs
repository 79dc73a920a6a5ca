//! Validates the `remote.storage.*` settings, and completes them from the `AWS_*` variables.
//!
//! Architecture invariant: no message quotes a URL or a key, because either may hold a secret.

use std::{ffi::OsString, path::PathBuf};

use hyper::Uri;
use object_store::{aws::AmazonS3ConfigKey as Key, path::Path as ObjectPath};
use tidelog_broker::config::BrokerSettings;
use tidelog_types::Secret;

/// The key of the store's URL.
pub const URL: &str = "remote.storage.url";
/// The start of the keys that apply only to S3.
pub const S3_PREFIX: &str = "remote.storage.s3.";
pub(super) const ENDPOINT: &str = "remote.storage.s3.endpoint";
pub(super) const REGION: &str = "remote.storage.s3.region";
pub(super) const KEY_ID: &str = "remote.storage.s3.access.key.id";
pub(super) const SECRET_KEY: &str = "remote.storage.s3.secret.access.key";
pub(super) const INSTANCE_CREDENTIALS: &str = "remote.storage.s3.instance.credentials";

/// A setting's key, and the message for its mistake.
pub type Problem = (&'static str, String);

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
    S3(Bucket),
}

/// A folder in an S3 bucket, and how to reach it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bucket {
    pub(super) name: String,
    pub(super) folder: ObjectPath,
    /// `None` for Amazon S3.
    pub(super) endpoint: Option<String>,
    /// Whether there is an access key. Otherwise the operator has enabled instance credentials.
    pub(super) has_access_key: bool,
    /// The region, the access key, and the client's other options from `AWS_*` variables.
    pub(super) options: Vec<(Key, Secret)>,
}

/// The client's options in the environment. A later one overrides an earlier one.
struct Options(Vec<(Key, Secret)>);

impl StoreLocation {
    /// Returns the configured store, or `None` without `remote.storage.url`.
    ///
    /// # Errors
    /// Every mistake in the store's settings.
    pub fn read(
        settings: &BrokerSettings,
        variables: &[(OsString, OsString)],
    ) -> Result<Option<StoreLocation>, Vec<Problem>> {
        let url = settings.remote_storage_url.trim();
        let mut problems = Vec::from_iter(half_key_pair(settings));
        let location = match url.split_once("://") {
            _ if url.is_empty() => None,
            Some(("file", path)) if path.starts_with('/') => {
                Some(StoreLocation::Directory { path: path.into(), is_default: false })
            }
            Some(("s3", rest)) => {
                Some(StoreLocation::S3(Bucket::read(rest, settings, variables, &mut problems)))
            }
            other => {
                let advice = match other {
                    Some(("file", _)) => "; the path must be absolute, so three slashes precede it",
                    Some(("http" | "https", _)) => &format!("; a server's URL goes in {ENDPOINT}"),
                    _ => "",
                };
                let text = format!("{URL}: expected s3://bucket/path or file:///path{advice}");
                problems.push((URL, text));
                None
            }
        };
        if problems.is_empty() { Ok(location) } else { Err(problems) }
    }
}

impl Bucket {
    /// Reads a bucket from the part of its URL after the scheme. It is valid only if `problems`
    /// stays empty.
    fn read(
        url: &str,
        settings: &BrokerSettings,
        variables: &[(OsString, OsString)],
        problems: &mut Vec<Problem>,
    ) -> Bucket {
        let (name, folder) = parse_bucket_url(url).unwrap_or_else(|what| {
            problems.push((URL, format!("{URL}: {what}")));
            Default::default()
        });
        let mut options = Options::of(settings, variables);
        let endpoint = options.take(Key::S3Endpoint).or(options.take(Key::Endpoint));
        problems.extend(endpoint.as_deref().and_then(endpoint_problem));
        problems.extend(options.text_problems());
        let has_access_key = options.get(Key::AccessKeyId).is_some();
        if half_key_pair(settings).is_none() {
            problems.extend(options.credentials_problem(settings));
        }
        Bucket { name, folder, endpoint, has_access_key, options: options.0 }
    }
}

impl Options {
    fn of(settings: &BrokerSettings, variables: &[(OsString, OsString)]) -> Options {
        let mut options = Options(Vec::new());
        for (name, value) in variables {
            let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else { continue };
            if name.starts_with("AWS_")
                && let Ok(key) = name.to_ascii_lowercase().parse()
            {
                options.set(key, value);
            }
        }
        if !settings.remote_storage_s3_access_key_id.trim().is_empty() {
            options.take(Key::Token); // it belongs to the environment's access key
        }
        options.set(Key::S3Endpoint, &settings.remote_storage_s3_endpoint);
        options.set(Key::Region, &settings.remote_storage_s3_region);
        options.set(Key::AccessKeyId, &settings.remote_storage_s3_access_key_id);
        options.set(Key::SecretAccessKey, settings.remote_storage_s3_secret_access_key.expose());
        options
    }

    /// Ignores an empty value, and the line break that ends a secret's file.
    fn set(&mut self, key: Key, value: &str) {
        if !value.trim().is_empty() {
            self.take(key);
            self.0.push((key, Secret::new(value.trim())));
        }
    }

    fn get(&self, key: Key) -> Option<&str> {
        self.0.iter().find(|(known, _)| *known == key).map(|(_, value)| value.expose())
    }

    fn take(&mut self, key: Key) -> Option<String> {
        let value = self.get(key).map(str::to_owned);
        self.0.retain(|(known, _)| *known != key);
        value
    }

    /// Checks the values that become part of a host name or a header.
    fn text_problems(&self) -> impl Iterator<Item = Problem> {
        let is_region = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        let is_word = |text: &str| text.chars().all(|c| c.is_ascii_graphic());
        let region = self.get(Key::Region).or(self.get(Key::DefaultRegion));
        let word = "expected one word of ASCII characters";
        [
            region.filter(|it| !is_region(it)).map(|_| {
                (REGION, format!("{REGION} (AWS_REGION): expected a name such as eu-west-1"))
            }),
            (self.get(Key::AccessKeyId).filter(|it| !is_word(it)))
                .map(|_| (KEY_ID, format!("{KEY_ID} (AWS_ACCESS_KEY_ID): {word}"))),
            (self.get(Key::Token).filter(|it| !is_word(it)))
                .map(|_| (URL, format!("AWS_SESSION_TOKEN: {word}"))),
        ]
        .into_iter()
        .flatten()
    }

    /// Without this check, the client would ask the instance metadata service by itself.
    fn credentials_problem(&self, settings: &BrokerSettings) -> Option<Problem> {
        let text = match (self.get(Key::AccessKeyId), self.get(Key::SecretAccessKey)) {
            (Some(_), Some(_)) => return None,
            (None, None) if settings.remote_storage_s3_instance_credentials => return None,
            (None, None) => format!(
                "{URL}: there are no credentials for the bucket; set {KEY_ID} and {SECRET_KEY} \
                 (AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY), or {INSTANCE_CREDENTIALS}=true"
            ),
            _ => format!(
                "{URL}: only one of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY is set; set both, \
                 or {KEY_ID} and {SECRET_KEY}"
            ),
        };
        Some((URL, text))
    }
}

fn half_key_pair(settings: &BrokerSettings) -> Option<Problem> {
    let id = settings.remote_storage_s3_access_key_id.trim();
    let secret = settings.remote_storage_s3_secret_access_key.expose().trim();
    let (set, unset) = match (id.is_empty(), secret.is_empty()) {
        (false, true) => (KEY_ID, SECRET_KEY),
        (true, false) => (SECRET_KEY, KEY_ID),
        _ => return None,
    };
    Some((set, format!("{set} is set without {unset}; set both or neither")))
}

/// Splits `bucket/path`.
fn parse_bucket_url(url: &str) -> Result<(String, ObjectPath), String> {
    if url.contains('@') {
        return Err(format!("the URL must not have credentials; set {KEY_ID} and {SECRET_KEY}"));
    }
    if url.contains(['?', '#']) {
        return Err(format!("the URL must not have options; use the {S3_PREFIX}* settings"));
    }
    let (name, folder) = url.split_once('/').unwrap_or((url, ""));
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if !name.starts_with(|c: char| c.is_ascii_alphanumeric()) || !name.chars().all(is_allowed) {
        return Err(format!(
            "expected a bucket's name after s3://; a server's address goes in {ENDPOINT}"
        ));
    }
    let folder = ObjectPath::parse(folder);
    let folder = folder.map_err(|_| "the path must not have a part that is empty, . or ..")?;
    Ok((name.to_owned(), folder))
}

fn endpoint_problem(endpoint: &str) -> Option<Problem> {
    let is_url = endpoint.parse::<Uri>().is_ok_and(|uri| {
        let (host, address) = (uri.host().unwrap_or_default(), uri.authority());
        let has_valid_port = uri.port().is_some() || address.is_some_and(|it| it == host);
        matches!(uri.scheme_str(), Some("http" | "https")) && !host.is_empty() && has_valid_port
    });
    let what = match endpoint {
        _ if endpoint.contains('@') => {
            format!("the URL must not have credentials; set {KEY_ID} and {SECRET_KEY}")
        }
        _ if is_url && !endpoint.contains(['?', '#']) => return None,
        _ => "expected a URL such as https://s3.example.com:9000".to_owned(),
    };
    Some((ENDPOINT, format!("{ENDPOINT} (AWS_ENDPOINT_URL): {what}")))
}
