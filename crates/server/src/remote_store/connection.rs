//! Builds the `object_store` client of a bucket.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt as _, future::BoxFuture};
use object_store::{
    BackoffConfig, ClientConfigKey, ClientOptions, CredentialProvider, Error,
    ObjectStore as Backend, RetryConfig,
    aws::{AmazonS3Builder, Checksum},
    azure::MicrosoftAzureBuilder,
    gcp::GoogleCloudStorageBuilder,
    prefix::PrefixStore,
};
use tidelog_security::tls::crypto_provider;

use super::{
    http::CheckedConnector,
    location::{Access, Bucket, CloudOptions},
};

/// The most requests in flight to a bucket. Each has its own connection.
pub const BUCKET_REQUESTS_MAX: usize = 64;
/// Callers retry for as long as they need to, so the client only bridges short failures.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(100),
        max_backoff: Duration::from_millis(500),
        base: 2.0,
    },
    max_retries: 3,
    retry_timeout: Duration::from_secs(8),
};

/// The client of a bucket's folder.
pub struct Connection {
    pub store: Arc<dyn Backend>,
    /// Gets the credentials, which the client then caches.
    pub log_in: Box<dyn Fn() -> BoxFuture<'static, Result<(), Error>> + Send + Sync>,
}

impl Connection {
    /// Creates a client. It sends no request.
    pub fn open(bucket: &Bucket) -> Result<Connection, Error> {
        // The HTTP client takes the process's provider. An error means that it has one already.
        let _ = crypto_provider().install_default();
        let (Bucket { name, access, .. }, client) = (bucket, client_options(&bucket.access));
        match &access.options {
            CloudOptions::S3(options) => {
                let builder = AmazonS3Builder::new().with_client_options(client);
                // Object Lock requires a checksum. The request's signature needs this one anyway.
                let mut builder = builder.with_checksum_algorithm(Checksum::SHA256);
                for (key, value) in &options.0 {
                    builder = builder.with_config(*key, value.expose());
                }
                if let Some(endpoint) = &access.endpoint {
                    builder = builder.with_endpoint(endpoint).with_allow_http(is_plain(access));
                }
                let builder = builder.with_retry(RETRIES).with_http_connector(CheckedConnector);
                let store = builder.with_bucket_name(name).build()?;
                Ok(Connection::of(Arc::clone(store.credentials()), store, bucket))
            }
            CloudOptions::Azure(options) => {
                let mut builder = MicrosoftAzureBuilder::new().with_client_options(client);
                for (key, value) in &options.0 {
                    builder = builder.with_config(*key, value.expose());
                }
                if let Some(endpoint) = &access.endpoint {
                    builder = builder.with_endpoint(endpoint.clone());
                }
                let builder = builder.with_retry(RETRIES).with_http_connector(CheckedConnector);
                let store = builder.with_container_name(name).build()?;
                Ok(Connection::of(Arc::clone(store.credentials()), store, bucket))
            }
            CloudOptions::Google(options) => {
                let mut builder = GoogleCloudStorageBuilder::new().with_client_options(client);
                for (key, value) in &options.0 {
                    builder = builder.with_config(*key, value.expose());
                }
                if let Some(endpoint) = &access.endpoint {
                    builder = builder.with_base_url(endpoint);
                }
                let builder = builder.with_retry(RETRIES).with_http_connector(CheckedConnector);
                let store = builder.with_bucket_name(name).build()?;
                Ok(Connection::of(Arc::clone(store.credentials()), store, bucket))
            }
        }
    }

    fn of<T: Send + Sync + 'static>(
        credentials: Arc<dyn CredentialProvider<Credential = T>>,
        store: impl Backend,
        bucket: &Bucket,
    ) -> Connection {
        let log_in = Box::new(move || {
            let credentials = Arc::clone(&credentials);
            async move { credentials.get_credential().await.map(drop) }.boxed()
        });
        Connection { store: Arc::new(PrefixStore::new(store, bucket.folder.clone())), log_in }
    }
}

fn client_options(access: &Access) -> ClientOptions {
    let options = ClientOptions::new().with_timeout_disabled().with_allow_http(is_plain(access));
    let options = options.with_pool_max_idle_per_host(BUCKET_REQUESTS_MAX);
    // The client would refuse to start on a machine without CA certificates.
    let needs_no_tls = is_plain(access) && access.has_key;
    options.with_config(ClientConfigKey::NoSystemCertificates, needs_no_tls.to_string())
}

fn is_plain(access: &Access) -> bool {
    let scheme = access.endpoint.as_ref().and_then(|endpoint| endpoint.get(..5));
    scheme.is_some_and(|it| it.eq_ignore_ascii_case("http:"))
}
