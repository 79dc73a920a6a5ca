//! The settings of Google Cloud Storage, completed from the `GOOGLE_*` variables.

use std::{fs, path::Path};

use object_store::gcp::GoogleConfigKey as Key;
use serde_json::Value;
use tidelog_broker::config::BrokerSettings;

use super::location::{Access, Cloud, CloudOptions, Options, Problem, URL, Variables};

pub const KEY: &str = "remote.storage.gcs.service.account.key";
const KEY_VARIABLE: &str = "GOOGLE_SERVICE_ACCOUNT_KEY";
pub const FILE_VARIABLE: &str = "GOOGLE_APPLICATION_CREDENTIALS";
/// Where `gcloud` stores a person's login, below `HOME`.
pub const LOGIN_FILE: &str = ".config/gcloud/application_default_credentials.json";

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
    } else if !has_key {
        problems.extend(personal_login(variables));
    } else if options.get(Key::ServiceAccountKey).is_none() {
        problems.extend(options.get(Key::ApplicationCredentials).and_then(unsupported_file));
    }
    Access { endpoint, has_key, options: CloudOptions::Google(options) }
}

/// The client prefers a login of `gcloud` to the machine's, and has no option against that.
fn personal_login(variables: &Variables) -> Option<Problem> {
    let (_, home) = variables.iter().find(|(name, _)| name == "HOME")?;
    let path = Path::new(home).join(LOGIN_FILE);
    let key = CLOUD.instance_credentials;
    let text = format!(
        "{key}: the personal login in {} would replace the machine's service account; remove the \
         file, or give the node another HOME. To use that login, name it in {FILE_VARIABLE}",
        path.display()
    );
    path.exists().then_some((key, text))
}

/// A file that is unreadable or invalid may yet be replaced, so only requests fail for that.
fn unsupported_file(path: &str) -> Option<Problem> {
    let file: Value = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
    let unsupported =
        ["external_account", "external_account_authorized_user", "impersonated_service_account"];
    let kind = unsupported.into_iter().find(|kind| file["type"] == *kind)?;
    let text = format!(
        "{URL}: the file in {FILE_VARIABLE} has credentials of the type {kind}, but Tidelog can't \
         exchange tokens for a federated or impersonated identity; use a service account's key, \
         or in Google Cloud, unset the variable and set {}=true",
        CLOUD.instance_credentials
    );
    Some((URL, text))
}

fn is_key(text: &str) -> bool {
    let key: Value = serde_json::from_str(text).unwrap_or_default();
    ["client_email", "private_key", "private_key_id"].iter().all(|field| key[field].is_string())
}
