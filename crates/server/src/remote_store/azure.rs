//! The settings of Azure Blob Storage, completed from the `AZURE_*` variables.

use object_store::azure::{AzureAccessKey, AzureConfigKey as Key};
use tidelog_broker::config::BrokerSettings;

use super::location::{Access, Cloud, CloudOptions, Options, Problem, URL, Variables};

pub const ACCOUNT: &str = "remote.storage.azure.account";
pub const ACCOUNT_KEY: &str = "remote.storage.azure.account.key";

pub const CLOUD: Cloud = Cloud {
    scheme: "az://",
    prefix: "remote.storage.azure.",
    service: "Azure Blob Storage",
    bucket: "container",
    endpoint: "remote.storage.azure.endpoint",
    keys: ACCOUNT_KEY,
    instance_credentials: "remote.storage.azure.instance.credentials",
    identity: "managed identity",
    read,
};

fn read(settings: &BrokerSettings, variables: &Variables, problems: &mut Vec<Problem>) -> Access {
    let mut options = Options::of(variables, key_of);
    options.set(Key::AccountName, &settings.remote_storage_azure_account);
    options.set(Key::AccessKey, settings.remote_storage_azure_account_key.expose());
    // Azure's Kubernetes ends it with a slash, and the client appends another.
    if let Some(authority) = options.take(Key::AuthorityHost) {
        options.set(Key::AuthorityHost, authority.trim_end_matches('/'));
    }

    let endpoint = CLOUD.read_endpoint(&settings.remote_storage_azure_endpoint, problems);
    // The name becomes part of a host name and of a header.
    let is_name = |text: &str| text.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
    if !options.get(Key::AccountName).is_some_and(is_name) {
        let what = "expected the storage account's name, which has lower-case letters and digits";
        let key = if settings.remote_storage_azure_account.is_empty() { URL } else { ACCOUNT };
        problems.push((key, format!("{ACCOUNT} (AZURE_STORAGE_ACCOUNT): {what}")));
    }
    match options.get(Key::AccessKey).map(AzureAccessKey::try_new) {
        Some(Ok(_)) => {}
        Some(Err(_)) => {
            let what = "expected an access key in Base64, not a connection string or a SAS token";
            problems.push((ACCOUNT_KEY, format!("{ACCOUNT_KEY} (AZURE_STORAGE_KEY): {what}")));
        }
        None if settings.remote_storage_azure_instance_credentials => {}
        None => problems.push(CLOUD.missing_credentials("AZURE_STORAGE_KEY")),
    }
    let has_key = options.get(Key::AccessKey).is_some();
    Access { endpoint, has_key, options: CloudOptions::Azure(options) }
}

/// The library knows more variables, but some would choose other credentials or another store.
fn key_of(variable: &str) -> Option<Key> {
    Some(match variable {
        "AZURE_STORAGE_ACCOUNT" | "AZURE_STORAGE_ACCOUNT_NAME" => Key::AccountName,
        "AZURE_STORAGE_KEY" | "AZURE_STORAGE_ACCOUNT_KEY" => Key::AccessKey,
        "AZURE_AUTHORITY_HOST" => Key::AuthorityHost,
        "AZURE_CLIENT_ID" => Key::ClientId,
        "AZURE_CLIENT_SECRET" => Key::ClientSecret,
        "AZURE_FEDERATED_TOKEN_FILE" => Key::FederatedTokenFile,
        "AZURE_TENANT_ID" => Key::AuthorityId,
        "IDENTITY_ENDPOINT" => Key::MsiEndpoint,
        _ => return None,
    })
}
