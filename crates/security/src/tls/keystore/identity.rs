//! Pairs a private key with its certificate, and orders the certificate's chain.

use std::sync::Arc;

use rustls::{
    pki_types::{PrivateKeyDer, UnixTime},
    sign::{CertifiedKey, SigningKey, SingleCertAndKey},
};

use crate::tls::{
    certificate::{Certificate, Usage},
    crypto_provider,
    der::{self, BIT_STRING, EXPLICIT_1, INTEGER, OCTET_STRING, SEQUENCE},
};

/// A private key and the certificates that this end presents.
pub struct Identity {
    key: Arc<dyn SigningKey>,
    /// The key's certificate, followed by its issuers.
    pub chain: Vec<Certificate>,
}

/// The end of a connection for which a key is selected.
#[derive(Clone, Copy)]
pub enum Role {
    Server,
    Client,
    /// A node presents one certificate at both ends.
    Node,
}

impl Role {
    fn is_allowed_by(self, usage: Usage) -> bool {
        match self {
            Role::Server => usage.allows_server,
            Role::Client => usage.allows_client,
            Role::Node => usage.allows_server && usage.allows_client,
        }
    }
}

impl Identity {
    /// Selects a key and its certificate by the public key, so neither order nor aliases matter.
    /// An error is a message for the operator.
    pub fn select(
        keys: &[PrivateKeyDer<'static>],
        certificates: &[Certificate],
        role: Role,
        now: UnixTime,
    ) -> Result<Identity, String> {
        if keys.is_empty() {
            return Err("there is no private key; a truststore can't serve as a keystore".into());
        }
        let pairs = keys.iter().flat_map(|key| pairs_of(key, certificates));
        // A keystore may also hold the CA's key, the other role's key, or a replaced certificate.
        let best = pairs.max_by_key(|(_, leaf)| {
            let (is_allowed, is_valid) = (role.is_allowed_by(leaf.usage), leaf.is_valid_at(now));
            let names_hosts = matches!(role, Role::Server) && leaf.usage.has_alternative_names;
            (!leaf.is_authority, is_allowed, is_valid, names_hosts, leaf.not_after_seconds)
        });
        let (key, leaf) = best.ok_or(
            "no certificate matches the private key, or the key is of an unsupported kind; add \
             the key's certificate, and use RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519",
        )?;
        leaf.check_validity(now)?;
        Ok(Identity { key, chain: chain_of(leaf, certificates) })
    }

    /// Returns the pair in rustls's form. Unlike rustls's own constructors, this accepts version 1.
    pub fn resolver(&self) -> Arc<SingleCertAndKey> {
        let chain = self.chain.iter().map(|certificate| certificate.der.clone()).collect();
        Arc::new(CertifiedKey::new(chain, Arc::clone(&self.key)).into())
    }
}

/// Returns the key together with each certificate that has its public key.
fn pairs_of<'a>(
    key: &PrivateKeyDer<'static>,
    certificates: &'a [Certificate],
) -> Vec<(Arc<dyn SigningKey>, &'a Certificate)> {
    let load = |key| crypto_provider().key_provider.load_private_key(key).ok();
    let complete = load(key.clone_key());
    let pair = |certificate: &'a Certificate| {
        let key = complete.clone().or_else(|| load(with_public_point(key, certificate)?))?;
        let is_match = key.public_key()?.as_ref() == certificate.public_key_der;
        is_match.then_some((key, certificate))
    };
    certificates.iter().filter_map(pair).collect()
}

/// Adds a certificate's public point to an elliptic-curve key. Java omits the point, but the
/// provider needs it, and checks that it belongs to the key.
fn with_public_point(
    key: &PrivateKeyDer<'_>,
    certificate: &Certificate,
) -> Option<PrivateKeyDer<'static>> {
    let sec1 = match key {
        PrivateKeyDer::Pkcs8(key) => der::fields::<3>(key.secret_pkcs8_der())?[2],
        _ => key.secret_der(),
    };
    let [_version, scalar] = der::fields(sec1)?;
    let [_algorithm, point] = der::fields(&certificate.public_key_der)?;
    // The point has two bytes of prefix and two coordinates, each as long as a padded scalar.
    let padding = vec![0; (point.len().checked_sub(2)? / 2).checked_sub(scalar.len())?];
    let version = der::encode(INTEGER, &[&[1]]);
    let scalar = der::encode(OCTET_STRING, &[&padding, scalar]);
    let point = der::encode(EXPLICIT_1, &[&der::encode(BIT_STRING, &[point])]);
    Some(PrivateKeyDer::Sec1(der::encode(SEQUENCE, &[&version, &scalar, &point]).into()))
}

/// Returns the leaf and then its issuers, level by level. Issuers with the same name all stay,
/// because a renewed or cross-signed CA gives different peers different paths.
fn chain_of(leaf: &Certificate, certificates: &[Certificate]) -> Vec<Certificate> {
    let mut chain = vec![leaf];
    let mut position = 0;
    while let Some(&issued) = chain.get(position) {
        position += 1;
        for issuer in certificates {
            let is_issuer = issuer.is_authority && issuer.subject_der == issued.issuer_der;
            if is_issuer && !chain.contains(&issuer) {
                chain.push(issuer);
            }
        }
    }
    chain.into_iter().cloned().collect()
}
