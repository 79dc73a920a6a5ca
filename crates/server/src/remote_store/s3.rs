//! The settings of Amazon S3 and of compatible stores, completed from the `AWS_*` variables.

use object_store::aws::AmazonS3ConfigKey as Key;
use tidelog_broker::config::BrokerSettings;

use super::location::{Access, Cloud, CloudOptions, Options, Problem, URL, Variables};

pub const ENDPOINT: &str = "remote.storage.s3.endpoint";
pub const REGION: &str = "remote.storage.s3.region";
pub const KEY_ID: &str = "remote.storage.s3.access.key.id";
pub const SECRET_KEY: &str = "remote.storage.s3.secret.access.key";

pub const CLOUD: Cloud = Cloud {
    scheme: "s3://",
    prefix: "remote.storage.s3.",
    service: "Amazon S3",
    bucket: "bucket",
    endpoint: ENDPOINT,
    keys: "remote.storage.s3.access.key.id and remote.storage.s3.secret.access.key",
    instance_credentials: "remote.storage.s3.instance.credentials",
    identity: "role",
    read,
};

fn read(settings: &BrokerSettings, variables: &Variables, problems: &mut Vec<Problem>) -> Access {
    let key_of = |name: &str| name.strip_prefix("AWS_").and(name.to_ascii_lowercase().parse().ok());
    let mut options = Options::of(variables, key_of);
    if !settings.remote_storage_s3_access_key_id.trim().is_empty() {
        options.take(Key::Token); // it belongs to the environment's access key
    }
    options.set(Key::S3Endpoint, &settings.remote_storage_s3_endpoint);
    options.set(Key::Region, &settings.remote_storage_s3_region);
    options.set(Key::AccessKeyId, &settings.remote_storage_s3_access_key_id);
    options.set(Key::SecretAccessKey, settings.remote_storage_s3_secret_access_key.expose());

    let endpoint = options.take(Key::S3Endpoint).or(options.take(Key::Endpoint));
    let wrong = endpoint.as_deref().and_then(|it| CLOUD.endpoint_problem(it));
    problems.extend(wrong.map(|what| (ENDPOINT, format!("{ENDPOINT} (AWS_ENDPOINT_URL): {what}"))));
    problems.extend(text_problems(&options));
    if half_key_pair(settings).is_none() {
        problems.extend(credentials_problem(&options, settings));
    }
    let has_key = options.get(Key::AccessKeyId).is_some();
    Access { endpoint, has_key, options: CloudOptions::S3(options) }
}

pub fn half_key_pair(settings: &BrokerSettings) -> Option<Problem> {
    let id = settings.remote_storage_s3_access_key_id.trim();
    let secret = settings.remote_storage_s3_secret_access_key.expose().trim();
    let (set, unset) = match (id.is_empty(), secret.is_empty()) {
        (false, true) => (KEY_ID, SECRET_KEY),
        (true, false) => (SECRET_KEY, KEY_ID),
        _ => return None,
    };
    Some((set, format!("{set} is set without {unset}; set both or neither")))
}

/// Checks the values that become part of a host name or a header.
fn text_problems(options: &Options<Key>) -> impl Iterator<Item = Problem> + use<> {
    let is_region = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    let is_word = |text: &str| text.chars().all(|c| c.is_ascii_graphic());
    let region = options.get(Key::Region).or(options.get(Key::DefaultRegion));
    let word = "expected one word of ASCII characters";
    [
        region
            .filter(|it| !is_region(it))
            .map(|_| (REGION, format!("{REGION} (AWS_REGION): expected a name such as eu-west-1"))),
        (options.get(Key::AccessKeyId).filter(|it| !is_word(it)))
            .map(|_| (KEY_ID, format!("{KEY_ID} (AWS_ACCESS_KEY_ID): {word}"))),
        (options.get(Key::Token).filter(|it| !is_word(it)))
            .map(|_| (URL, format!("AWS_SESSION_TOKEN: {word}"))),
    ]
    .into_iter()
    .flatten()
}

fn credentials_problem(options: &Options<Key>, settings: &BrokerSettings) -> Option<Problem> {
    const VARIABLES: &str = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
    match (options.get(Key::AccessKeyId), options.get(Key::SecretAccessKey)) {
        (Some(_), Some(_)) => None,
        (None, None) if settings.remote_storage_s3_instance_credentials => None,
        (None, None) => Some(CLOUD.missing_credentials(VARIABLES)),
        _ => Some((
            URL,
            format!("{URL}: only one of {VARIABLES} is set; set both, or {}", CLOUD.keys),
        )),
    }
}
