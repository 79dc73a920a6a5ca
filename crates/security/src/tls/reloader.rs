//! The thread that applies changed keystores and truststores, and the metrics of certificates.

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        mpsc::{self, RecvTimeoutError, SyncSender},
    },
    thread,
    time::{Duration, UNIX_EPOCH},
};

use prometheus::{IntGaugeVec, Registry, core::Collector as _, proto::Metric};
use tidelog_base::{lock, metrics::gauges};
use tracing::{error, info, warn};

use super::{
    CertificateSummary, KeystoreBytes, Store, TlsError, certificate::format_time, kept_keystore,
};

/// A TLS configuration that can follow its files.
pub trait Reloadable: Send + Sync {
    /// Reads the files again, and returns whether they changed. Blocks. Open connections keep their
    /// sessions.
    ///
    /// # Errors
    /// If the files are unusable, or if only the old certificate names `host`. The previous
    /// configuration then stays in use.
    fn reload(&self, host: Option<&str>) -> Result<bool, TlsError>;

    /// Returns the keystore in use.
    fn keystore(&self) -> KeystoreBytes;

    /// Returns to an earlier keystore if only that names `host`, and says whether it did. Blocks.
    ///
    /// # Errors
    /// If that keystore is no longer usable.
    fn restore(&self, keystore: KeystoreBytes, host: &str) -> Result<bool, TlsError>;

    /// Returns the certificates in use, starting with this end's own.
    fn certificates(&self) -> Vec<CertificateSummary>;
}

/// A listener whose configuration follows its files.
pub struct ReloadedListener {
    /// The listener's name.
    pub name: String,
    /// The host that the node advertises for it.
    pub host: Option<String>,
    /// The directory for a copy of the keystore in use, while a renewal lacks that host.
    pub kept_dir: PathBuf,
    /// Its configuration.
    pub tls: Arc<dyn Reloadable>,
}

/// The error of each listener whose last reload failed, by its name.
type Failures = Arc<Mutex<BTreeMap<String, TlsError>>>;

/// Reloads TLS configurations periodically, until it is dropped.
#[derive(Debug)]
pub struct CertificateReloader {
    _stop: SyncSender<()>,
    names: Vec<String>,
    expiry: IntGaugeVec,
    failures: Failures,
}

impl CertificateReloader {
    /// How often a node reads its keystores and truststores.
    pub const INTERVAL: Duration = Duration::from_secs(10);

    /// Registers the metrics, and starts the thread unless `listeners` is empty.
    ///
    /// # Errors
    /// If the metrics are already registered or the thread can't be spawned.
    pub fn start(
        listeners: Vec<ReloadedListener>,
        interval: Duration,
        registry: &Registry,
    ) -> io::Result<CertificateReloader> {
        let metrics = CertificateMetrics::register(registry).map_err(io::Error::other)?;
        let names = listeners.iter().map(|listener| listener.name.clone()).collect();
        let expiry = metrics.expiry.clone();
        let failures = Failures::default();
        let reported = Arc::clone(&failures);
        let mut listeners: Vec<_> = listeners
            .into_iter()
            .map(|listener| Watched::new(listener, &metrics, &failures))
            .collect();
        let (stop, stopped) = mpsc::sync_channel(0);
        if !listeners.is_empty() {
            thread::Builder::new().name("certificates".to_owned()).spawn(move || {
                while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                    listeners.iter_mut().for_each(|listener| listener.reload(&metrics, &reported));
                }
            })?;
        }
        Ok(CertificateReloader { _stop: stop, names, expiry, failures })
    }

    /// Returns a check that names the listeners that present an expired certificate. It reads the
    /// metrics, so it agrees with the alert and never waits for a reload.
    pub fn expired_listeners(&self) -> impl Fn() -> Vec<String> + Send + Sync + use<> {
        let (names, expiry) = (self.names.clone(), self.expiry.clone());
        move || {
            let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
            let families = expiry.collect();
            let has = |series: &Metric, label: (&str, &str)| {
                series.get_label().iter().any(|it| (it.name(), it.value()) == label)
            };
            let is_expired = |name: &&String| {
                families.iter().flat_map(|family| family.get_metric()).any(|series| {
                    series.get_gauge().get_value() <= now
                        && has(series, ("store", "keystore"))
                        && has(series, ("listener", name))
                })
            };
            names.iter().filter(is_expired).cloned().collect()
        }
    }

    /// Returns a check that names the listeners whose changed files are unusable, with the errors.
    pub fn failing_listeners(
        &self,
    ) -> impl Fn() -> BTreeMap<String, TlsError> + Send + Sync + use<> {
        let failures = Arc::clone(&self.failures);
        move || lock(&failures).clone()
    }
}

/// One listener's configuration, and what has been reported about it.
struct Watched {
    name: String,
    host: Option<String>,
    kept_dir: PathBuf,
    tls: Arc<dyn Reloadable>,
    /// The certificates that have a time series, by their `store` and `subject` labels.
    exported: BTreeMap<(&'static str, String), CertificateSummary>,
    /// The error of the last reload, so that each error is logged once.
    failure: Option<TlsError>,
}

impl Watched {
    fn new(
        listener: ReloadedListener,
        metrics: &CertificateMetrics,
        failures: &Failures,
    ) -> Watched {
        let ReloadedListener { name, host, kept_dir, tls } = listener;
        metrics.reload_failing.with_label_values(&[&name]).set(0);
        let mut watched =
            Watched { name, host, kept_dir, tls, exported: BTreeMap::new(), failure: None };
        let is_restored = watched.restore();
        watched.report_certificates(metrics);
        if is_restored {
            watched.reload(metrics, failures); // reports the refused renewal
        }
        watched
    }

    /// Returns to the keystore that was in use before the restart, if its renewal is still wrong.
    fn restore(&self) -> bool {
        let Some(kept) = kept_keystore::read(&self.kept_dir) else { return false };
        match self.host.as_deref().map(|host| self.tls.restore(kept, host)) {
            Some(Ok(true)) => return true,
            Some(Ok(false)) | None => {}
            Some(Err(error)) => {
                let listener = &self.name;
                warn!(listener, %error, "the keystore from before a refused renewal is unusable");
            }
        }
        self.log_copy_error(kept_keystore::remove(&self.kept_dir));
        false
    }

    fn log_copy_error(&self, result: io::Result<()>) {
        if let Err(error) = result {
            let dir = self.kept_dir.display();
            warn!(%dir, %error, "cannot write or remove the copy of a listener's keystore");
        }
    }

    fn reload(&mut self, metrics: &CertificateMetrics, failures: &Failures) {
        let (listener, outcome) = (&self.name, self.tls.reload(self.host.as_deref()));
        match &outcome {
            Err(error @ TlsError::HostDropped { .. }) => {
                // Each reload repeats a copy that has failed, for example on a full disk.
                let copied = kept_keystore::write(&self.kept_dir, &self.tls.keystore());
                if self.failure.as_ref() != Some(error) {
                    self.log_copy_error(copied);
                }
            }
            Ok(is_changed) if *is_changed || self.failure.is_some() => {
                self.log_copy_error(kept_keystore::remove(&self.kept_dir));
            }
            Ok(_) | Err(_) => {}
        }
        match &outcome {
            Ok(true) => self.report_certificates(metrics),
            Ok(false) if self.failure.is_some() => {
                info!(
                    listener,
                    "reloading TLS works again: the keystore and truststore files match the \
                     certificates in use"
                );
            }
            Err(error) if self.failure.as_ref() != Some(error) => {
                error!(listener, %error, "cannot reload TLS; the old certificates stay in use");
            }
            Ok(false) | Err(_) => {}
        }
        self.failure = outcome.err();
        match &self.failure {
            Some(error) => lock(failures).insert(self.name.clone(), error.clone()),
            None => lock(failures).remove(&self.name),
        };
        metrics.reload_failing.with_label_values(&[&self.name]).set(self.failure.is_some().into());
    }

    fn report_certificates(&mut self, metrics: &CertificateMetrics) {
        let (listener, mut certificates) = (self.name.as_str(), self.tls.certificates());
        if let Some(own) = certificates.first() {
            let expires = format_time(own.not_after_seconds);
            info!(listener, subject = ?own.subject, expires, "loaded the TLS certificates");
        }
        // A renewed CA has its predecessor's subject, and replaces it in the map.
        certificates.sort_by_key(|certificate| certificate.not_after_seconds);
        let labelled = certificates.into_iter().map(|certificate| {
            let store = match certificate.store {
                Store::Keystore => "keystore",
                Store::Truststore => "truststore",
            };
            ((store, certificate.subject.clone()), certificate)
        });
        let previous = std::mem::replace(&mut self.exported, labelled.collect());
        for ((store, subject), certificate) in &self.exported {
            let (labels, end) = ([listener, store, subject], certificate.not_after_seconds);
            metrics.expiry.with_label_values(&labels).set(end);
            metrics.lifetime.with_label_values(&labels).set(end - certificate.not_before_seconds);
        }
        for (store, subject) in previous.keys().filter(|key| !self.exported.contains_key(key)) {
            for gauge in [&metrics.expiry, &metrics.lifetime] {
                let removed = gauge.remove_label_values(&[listener, store, subject]);
                assert!(removed.is_ok(), "cannot remove a certificate metric: {removed:?}");
            }
        }
    }
}

struct CertificateMetrics {
    expiry: IntGaugeVec,
    lifetime: IntGaugeVec,
    reload_failing: IntGaugeVec,
}

impl CertificateMetrics {
    fn register(registry: &Registry) -> Result<CertificateMetrics, prometheus::Error> {
        Ok(CertificateMetrics {
            expiry: gauges(
                registry,
                "tidelog_tls_certificate_expiry_timestamp_seconds",
                "When a certificate in a listener's keystore or truststore expires, in Unix time.",
                &["listener", "store", "subject"],
            )?,
            lifetime: gauges(
                registry,
                "tidelog_tls_certificate_lifetime_seconds",
                "The length of a certificate's validity period.",
                &["listener", "store", "subject"],
            )?,
            reload_failing: gauges(
                registry,
                "tidelog_tls_reload_failing",
                "1 if a listener's keystore or truststore can't be reloaded, so the old one stays \
                 in use.",
                &["listener"],
            )?,
        })
    }
}
