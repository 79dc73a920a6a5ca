//! The rustls configurations of listeners, nodes and clients.
//!
//! No configuration resumes sessions. Every connection presents its certificate again, so a new
//! truststore or an expiry applies to the very next one.

use std::{fmt, sync::Arc};

use arc_swap::ArcSwap;
use rustls::{
    ClientConfig, ServerConfig,
    client::{Resumption, danger::ServerCertVerifier as _},
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{NoClientAuth, NoServerSessionStorage, danger::ClientCertVerifier},
};
use tidelog_types::{Principal, Secret};

use super::{
    CertificateSummary, KeystoreBytes, Reloadable, Store, TlsError, TlsSettings,
    certificate::Certificate,
    keystore::{Identity, Role, Stores},
    principal_mapping::PrincipalMapping,
    provider, remedy,
    verifier::Verifier,
};

/// The TLS configuration of a listener for clients.
#[derive(Debug)]
pub struct ServerTls(Reloading<ListenerConfigs>);

struct ListenerConfigs {
    server: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl ServerTls {
    /// Reads the keystore, and the truststore if clients are asked for a certificate. Blocks.
    ///
    /// # Errors
    /// If a setting or a store is unusable, or the certificate has expired.
    pub fn load(settings: &TlsSettings) -> Result<ServerTls, TlsError> {
        let mut settings = settings.clone();
        if !settings.requests_client_certificate() {
            settings.truststore_location.clear();
            settings.truststore_certificates = Secret::default();
        }
        Reloading::load(settings, build_server).map(ServerTls)
    }

    /// Returns the configuration for a new connection.
    #[must_use]
    pub fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.current.load().configs.server)
    }

    /// Returns whether this listener would accept a client's chain. Another listener's handshake
    /// must have proved that the client has its key.
    #[must_use]
    pub fn trusts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else { return false };
        let verifier = &self.0.current.load().configs.verifier;
        verifier.offer_client_auth()
            && verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).is_ok()
            && self.principal(chain).is_ok()
    }

    /// Returns the principal of a client whose handshake has verified this chain.
    ///
    /// # Errors
    /// If the chain is empty or no mapping rule matches.
    pub fn principal(&self, chain: &[CertificateDer<'_>]) -> Result<Principal, TlsError> {
        self.0.principal(chain)
    }
}

/// The configuration for TLS 1.3 between nodes.
#[derive(Debug)]
pub struct NodeTls(Reloading<NodeConfigs>);

struct NodeConfigs {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    /// Whether a login identifies a node, so that its certificate may have any principal.
    has_login: bool,
}

impl NodeTls {
    /// Reads the keystore and the truststore for mutual TLS, which checks no host names. Blocks.
    ///
    /// # Errors
    /// If a setting or a store is unusable, or if a node with the same truststore would reject the
    /// certificate.
    pub fn load(settings: &TlsSettings) -> Result<NodeTls, TlsError> {
        let settings = TlsSettings {
            client_auth: "required".to_owned(),
            endpoint_identification_algorithm: String::new(),
            ..settings.clone()
        };
        Reloading::load(settings, |settings, stores| build_node(settings, stores, false))
            .map(NodeTls)
    }

    /// Reads the stores of a node that also logs in. The settings decide whether it requires client
    /// certificates and checks host names. Blocks.
    ///
    /// # Errors
    /// As [`NodeTls::load`].
    pub fn load_for_login(settings: &TlsSettings) -> Result<NodeTls, TlsError> {
        Reloading::load(settings.clone(), |settings, stores| build_node(settings, stores, true))
            .map(NodeTls)
    }

    /// Returns the configuration for a connection from another node.
    #[must_use]
    pub fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.current.load().configs.server)
    }

    /// Returns the configuration for a connection to another node.
    #[must_use]
    pub fn client_config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0.current.load().configs.client)
    }

    /// Returns the principal of a node whose handshake has verified this chain.
    ///
    /// # Errors
    /// If the chain is empty or no mapping rule matches.
    pub fn principal(&self, chain: &[CertificateDer<'_>]) -> Result<Principal, TlsError> {
        self.0.principal(chain)
    }

    /// Returns the principal of this node's current certificate.
    ///
    /// # Errors
    /// If no mapping rule matches.
    pub fn own_principal(&self) -> Result<Principal, TlsError> {
        self.0.mapping.principal(&self.0.current.load().certificates[0].subject)
    }
}

/// Returns the configuration of a Kafka or HTTPS client. Without a truststore, the client trusts
/// the system's CAs. Blocks.
///
/// # Errors
/// If a setting or a store is unusable, or the client's certificate has expired.
pub fn client_config(settings: &TlsSettings) -> Result<Arc<ClientConfig>, TlsError> {
    let checks_host_name = checks_host_name(settings)?;
    let stores = Stores::read(settings)?;
    let identity = stores.identity(settings, Role::Client, UnixTime::now())?;
    let mut verifier = Verifier::new(stores.trusted(settings)?.map_or_else(system_roots, Ok)?);
    verifier.checks_host_name = checks_host_name;
    Ok(client(provider::for_client(settings)?, identity.as_ref(), Arc::new(verifier)))
}

fn checks_host_name(settings: &TlsSettings) -> Result<bool, TlsError> {
    match &*settings.endpoint_identification_algorithm.to_lowercase() {
        "https" => Ok(true),
        "" | "none" => Ok(false),
        _ => {
            let problem = "expected https, or the empty string to check no host names";
            Err(TlsError::invalid("ssl.endpoint.identification.algorithm", problem))
        }
    }
}

fn system_roots() -> Result<Vec<Certificate>, TlsError> {
    let found = rustls_native_certs::load_native_certs().certs;
    let roots: Vec<_> = found.iter().filter_map(|der| Certificate::parse(der)).collect();
    if roots.is_empty() {
        let problem = "no truststore is set and the system has no CA certificates; set the path \
            of the CA's file";
        return Err(TlsError::invalid("ssl.truststore.location", problem));
    }
    Ok(roots)
}

impl Reloadable for ServerTls {
    fn reload(&self, host: Option<&str>) -> Result<bool, TlsError> {
        self.0.reload(host, |_| Ok(()))
    }

    fn keystore(&self) -> KeystoreBytes {
        self.0.current.load().stores.keystore_bytes()
    }

    fn restore(&self, keystore: KeystoreBytes, host: &str) -> Result<bool, TlsError> {
        self.0.restore(keystore, host)
    }

    fn certificates(&self) -> Vec<CertificateSummary> {
        self.0.current.load().certificates.clone()
    }
}

impl Reloadable for NodeTls {
    /// Rejects a certificate with another principal, which the other nodes might not admit.
    fn reload(&self, host: Option<&str>) -> Result<bool, TlsError> {
        let is_host_checked = checks_host_name(&self.0.settings)?;
        self.0.reload(host.filter(|_| is_host_checked), |loaded| {
            if loaded.configs.has_login {
                return Ok(());
            }
            let old = self.own_principal()?;
            let new = self.0.mapping.principal(&loaded.certificates[0].subject)?;
            if new == old {
                return Ok(());
            }
            let problem = format!(
                "the new certificate is for {}, but this node runs as {}; keep the subject, or add \
                 the new principal to cluster.node.principals and restart the nodes",
                new.as_str().escape_debug(),
                old.as_str().escape_debug()
            );
            Err(TlsError::invalid(loaded.stores.keystore_origin(), problem))
        })
    }

    fn keystore(&self) -> KeystoreBytes {
        self.0.current.load().stores.keystore_bytes()
    }

    fn restore(&self, keystore: KeystoreBytes, host: &str) -> Result<bool, TlsError> {
        Ok(checks_host_name(&self.0.settings)? && self.0.restore(keystore, host)?)
    }

    fn certificates(&self) -> Vec<CertificateSummary> {
        self.0.current.load().certificates.clone()
    }
}

/// Configurations of type `T` that are rebuilt when their stores change.
struct Reloading<T> {
    settings: TlsSettings,
    mapping: PrincipalMapping,
    build: Build<T>,
    current: ArcSwap<Loaded<T>>,
}

type Build<T> = fn(&TlsSettings, Stores) -> Result<Loaded<T>, TlsError>;

/// One version of the stores, and what was built from it.
struct Loaded<T> {
    stores: Stores,
    configs: T,
    /// This end's own certificate.
    leaf: Certificate,
    /// Starts with this end's own certificate.
    certificates: Vec<CertificateSummary>,
}

impl<T> Reloading<T> {
    fn load(settings: TlsSettings, build: Build<T>) -> Result<Reloading<T>, TlsError> {
        let mapping = PrincipalMapping::parse(&settings.principal_mapping_rules)?;
        let current = ArcSwap::from_pointee(build(&settings, Stores::read(&settings)?)?);
        Ok(Reloading { settings, mapping, build, current })
    }

    /// Replaces the configurations if the stores have changed, the certificate still names `host`,
    /// and `check` accepts the result.
    fn reload(
        &self,
        host: Option<&str>,
        check: impl FnOnce(&Loaded<T>) -> Result<(), TlsError>,
    ) -> Result<bool, TlsError> {
        let stores = Stores::read(&self.settings)?;
        if stores == self.current.load().stores {
            return Ok(false);
        }
        let loaded = (self.build)(&self.settings, stores)?;
        if let Some(host) = host
            && loaded.leaf.match_host(host) < self.current.load().leaf.match_host(host)
        {
            let origin = loaded.stores.keystore_origin();
            return Err(TlsError::HostDropped { origin, host: host.to_owned() });
        }
        check(&loaded)?;
        self.current.store(Arc::new(loaded));
        Ok(true)
    }

    fn restore(&self, keystore: KeystoreBytes, host: &str) -> Result<bool, TlsError> {
        let stores = Stores::read(&self.settings)?.with_keystore(keystore);
        let earlier = (self.build)(&self.settings, stores)?;
        let is_better = earlier.leaf.match_host(host) > self.current.load().leaf.match_host(host);
        if is_better {
            self.current.store(Arc::new(earlier));
        }
        Ok(is_better)
    }

    fn principal(&self, chain: &[CertificateDer<'_>]) -> Result<Principal, TlsError> {
        let leaf = chain.first().and_then(|leaf| Certificate::parse(leaf));
        let unreadable = || {
            TlsError::invalid("the peer's certificate", "the certificate has no readable subject")
        };
        self.mapping.principal(&leaf.ok_or_else(unreadable)?.subject)
    }
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.current.load().certificates.fmt(f)
    }
}

fn build_server(
    settings: &TlsSettings,
    stores: Stores,
) -> Result<Loaded<ListenerConfigs>, TlsError> {
    let identity = required_identity(settings, &stores, Role::Server, UnixTime::now())?;
    let mut certificates = summaries(&identity.chain, Store::Keystore);
    let verifier: Arc<dyn ClientCertVerifier> = if settings.requests_client_certificate() {
        let trusted = required_truststore(settings, &stores)?;
        certificates.extend(summaries(&trusted, Store::Truststore));
        let mut verifier = Verifier::new(trusted);
        verifier.requires_certificate = settings.client_auth != "requested";
        Arc::new(verifier)
    } else {
        Arc::new(NoClientAuth)
    };
    let server = server(provider::for_server(settings)?, &identity, Arc::clone(&verifier));
    let leaf = identity.chain[0].clone();
    Ok(Loaded { stores, leaf, configs: ListenerConfigs { server, verifier }, certificates })
}

fn build_node(
    settings: &TlsSettings,
    stores: Stores,
    has_login: bool,
) -> Result<Loaded<NodeConfigs>, TlsError> {
    let now = UnixTime::now();
    let is_mutual = settings.client_auth == "required";
    let role = if is_mutual { Role::Node } else { Role::Server };
    let identity = required_identity(settings, &stores, role, now)?;
    let trusted = match is_mutual {
        true => Some(required_truststore(settings, &stores)?),
        false => stores.trusted(settings)?,
    };
    let mut certificates = summaries(&identity.chain, Store::Keystore);
    certificates.extend(summaries(trusted.as_deref().unwrap_or_default(), Store::Truststore));
    let mut verifier = Verifier::new(trusted.map_or_else(system_roots, Ok)?);
    verifier.checks_host_name = false;
    // A certificate that the other nodes reject would take this node out of its cluster.
    verify_own(&verifier, &identity, is_mutual, now).map_err(|error| {
        let advice = remedy(&error).map(|remedy| format!("; {remedy}")).unwrap_or_default();
        let problem =
            format!("nodes with this truststore reject the certificate ({error}){advice}");
        TlsError::invalid(stores.keystore_origin(), problem)
    })?;
    verifier.checks_host_name = checks_host_name(settings)?;
    let (provider, verifier) = (provider::for_nodes(settings), Arc::new(verifier));
    let of_clients: Arc<dyn ClientCertVerifier> =
        if is_mutual { Arc::clone(&verifier) as _ } else { Arc::new(NoClientAuth) };
    let server = server(Arc::clone(&provider), &identity, of_clients);
    let client = client(provider, Some(&identity), verifier);
    let leaf = identity.chain[0].clone();
    Ok(Loaded { stores, leaf, configs: NodeConfigs { server, client, has_login }, certificates })
}

fn verify_own(
    verifier: &Verifier,
    identity: &Identity,
    is_mutual: bool,
    now: UnixTime,
) -> Result<(), rustls::Error> {
    let chain: Vec<_> = identity.chain.iter().map(|certificate| certificate.der.clone()).collect();
    let any_host = ServerName::try_from("node").expect("the placeholder host name must be valid");
    verifier.verify_server_cert(&chain[0], &chain[1..], &any_host, &[], now)?;
    if is_mutual {
        verifier.verify_client_cert(&chain[0], &chain[1..], now)?;
    }
    Ok(())
}

fn required_identity(
    settings: &TlsSettings,
    stores: &Stores,
    role: Role,
    now: UnixTime,
) -> Result<Identity, TlsError> {
    let problem = "TLS needs a private key and a certificate; name a PEM, PKCS12 or JKS file";
    stores.identity(settings, role, now)?.ok_or(TlsError::invalid("ssl.keystore.location", problem))
}

/// Java would fall back to the system's CAs, which would admit every holder of a public
/// certificate.
fn required_truststore(
    settings: &TlsSettings,
    stores: &Stores,
) -> Result<Vec<Certificate>, TlsError> {
    let problem = "checking the certificates of clients or nodes needs a truststore; name a PEM, \
                   PKCS12 or JKS file with their CA";
    stores.trusted(settings)?.ok_or(TlsError::invalid("ssl.truststore.location", problem))
}

fn summaries(certificates: &[Certificate], store: Store) -> Vec<CertificateSummary> {
    certificates.iter().map(|certificate| certificate.summary(store)).collect()
}

fn server(
    provider: Arc<CryptoProvider>,
    identity: &Identity,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Arc<ServerConfig> {
    let versions = provider::versions(&provider);
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions)
        .expect("the TLS provider must support the enabled versions")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(identity.resolver());
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

fn client(
    provider: Arc<CryptoProvider>,
    identity: Option<&Identity>,
    verifier: Arc<Verifier>,
) -> Arc<ClientConfig> {
    let versions = provider::versions(&provider);
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions)
        .expect("the TLS provider must support the enabled versions")
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(identity.resolver()),
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    Arc::new(config)
}
