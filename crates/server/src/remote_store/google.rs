//! The settings of Google Cloud Storage, completed from the `GOOGLE_*` variables.

use object_store::gcp::GoogleConfigKey as Key;
use serde_json::Value;
use tidelog_broker::config::BrokerSettings;

use super::location::{Access, Cloud, CloudOptions, Options, Problem, Variables};

pub const KEY: &str = "remote.storage.gcs.service.account.key";
const KEY_VARIABLE: &str = "GOOGLE_SERVICE_ACCOUNT_KEY";
pub const FILE_VARIABLE: &str = "GOOGLE_APPLICATION_CREDENTIALS";

pub const CLOUD: Cloud = Cloud {
    scheme: "gs://",
    prefix: "remote.storage.gcs.",
    service: "Google Cloud Storage",
    bucket: "bucket",
    endpoint: "remote.storage.gcs.endpoint",
    keys: KEY,
    instance_credentials: "remote.storage.gcs.instance.credentials",
    identity: "service account",
    read,
};

fn read(settings: &BrokerSettings, variables: &Variables, problems: &mut Vec<Problem>) -> Access {
    let mut options = Options::of(variables, |name| match name {
        KEY_VARIABLE => Some(Key::ServiceAccountKey),
        FILE_VARIABLE => Some(Key::ApplicationCredentials),
        _ => None,
    });
    options.set(Key::ServiceAccountKey, settings.remote_storage_gcs_service_account_key.expose());

    let endpoint = CLOUD.read_endpoint(&settings.remote_storage_gcs_endpoint, problems);
    if options.get(Key::ServiceAccountKey).is_some_and(|text| !is_key(text)) {
        let what = "expected the JSON text of a service account's key";
        let text = format!("{KEY} ({KEY_VARIABLE}): {what}; a file's path goes in {FILE_VARIABLE}");
        problems.push((KEY, text));
    }
    let has_key = !options.0.is_empty();
    if !has_key && !settings.remote_storage_gcs_instance_credentials {
        problems.push(CLOUD.missing_credentials(&format!("{KEY_VARIABLE} or {FILE_VARIABLE}")));
    }
    Access { endpoint, has_key, options: CloudOptions::Google(options) }
}

fn is_key(text: &str) -> bool {
    let key: Value = serde_json::from_str(text).unwrap_or_default();
    ["client_email", "private_key", "private_key_id"].iter().all(|field| key[field].is_string())
}
