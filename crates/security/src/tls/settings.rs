//! Kafka's `ssl.*` settings, for both ends of a connection.

use tidelog_types::{Secret, setting_definition::Kind, settings};

settings! {
    /// The TLS settings of one listener or client.
    pub struct TlsSettings {
        /// A PEM file with the certificate chain, as an alternative to a keystore. Needs
        /// `ssl.key.location`.
        certificate_location: String = "ssl.certificate.location", Kind::Text, "";
        /// The allowed cipher suites, by their Java names. Empty allows all that are supported,
        /// which are those with ECDHE and either AES-GCM or ChaCha20.
        cipher_suites: String = "ssl.cipher.suites", Kind::List(&[]), "";
        /// Whether a client must present a certificate that the truststore accepts. With
        /// `requested`, a client without a certificate is anonymous.
        client_auth: String =
            "ssl.client.auth", Kind::Choice(&["required", "requested", "none"]), "none";
        /// The allowed TLS versions. Those before `TLSv1.2` are never used.
        enabled_protocols: String = "ssl.enabled.protocols", Kind::List(&[]), "TLSv1.2,TLSv1.3";
        /// With `https`, a client checks that the server's certificate names the host. Empty turns
        /// the check off. Nodes check each other's host names only if they log in.
        endpoint_identification_algorithm: String =
            "ssl.endpoint.identification.algorithm", Kind::Text, "https";
        /// A PEM file with the private key for `ssl.certificate.location`.
        key_location: String = "ssl.key.location", Kind::Text, "";
        /// The password of the private key, if it differs from the keystore's.
        key_password: Secret = "ssl.key.password", Kind::Secret, "";
        /// The certificate chain as PEM text, as an alternative to a keystore. Needs
        /// `ssl.keystore.key`.
        keystore_certificate_chain: Secret = "ssl.keystore.certificate.chain", Kind::Secret, "";
        /// The private key for `ssl.keystore.certificate.chain`, as PEM text.
        keystore_key: Secret = "ssl.keystore.key", Kind::Secret, "";
        /// A PEM, PKCS12 or JKS file with the private key and its certificate chain. A node applies
        /// changes to the file without a restart.
        keystore_location: String = "ssl.keystore.location", Kind::Text, "";
        /// The password of the keystore.
        keystore_password: Secret = "ssl.keystore.password", Kind::Secret, "";
        /// `JKS`, `PKCS12` or `PEM`. The file's content decides which of them is read.
        keystore_type: String = "ssl.keystore.type", Kind::Text, "JKS";
        /// Rules that turn a certificate's subject into a user name: `DEFAULT`, which keeps the
        /// subject, or `RULE:pattern/replacement/` with an optional `L` or `U` for the case. The
        /// first rule that matches applies.
        principal_mapping_rules: String = "ssl.principal.mapping.rules", Kind::Text, "DEFAULT";
        /// The newest TLS version that a client offers.
        protocol: String = "ssl.protocol", Kind::Text, "TLSv1.3";
        /// The trusted certificates as PEM text, as an alternative to a truststore.
        truststore_certificates: Secret = "ssl.truststore.certificates", Kind::Secret, "";
        /// A PEM, PKCS12 or JKS file with the trusted certificates. A node applies changes to the
        /// file without a restart.
        truststore_location: String = "ssl.truststore.location", Kind::Text, "";
        /// The password of the truststore.
        truststore_password: Secret = "ssl.truststore.password", Kind::Secret, "";
        /// `JKS`, `PKCS12` or `PEM`. The file's content decides which of them is read.
        truststore_type: String = "ssl.truststore.type", Kind::Text, "JKS";
    }
}

impl TlsSettings {
    /// Returns whether a server asks its clients for a certificate.
    #[must_use]
    pub fn requests_client_certificate(&self) -> bool {
        self.client_auth != "none"
    }
}
