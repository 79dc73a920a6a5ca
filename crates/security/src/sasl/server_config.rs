//! Validates a listener's SASL settings and turns them into what logins need.

use std::{collections::BTreeMap, time::Duration};

use ring::digest;
use tidelog_types::{Secret, secret::redact};

use super::{
    Mechanism, SaslConfigError, SaslSettings, TokenGap,
    claims::GroupsClaim,
    endpoint::Endpoint,
    jaas::{self, LoginModule},
    jwks::{KeyLogin, KeyRefresher, KeyRules, TokenKeys},
    jwt::{Handler, Signatures, TokenValidator},
    settings::{JaasFile, MechanismSettings, list_items, prefixed},
    strimzi::StrimziOptions,
};
use crate::tls::TlsSettings;

const MECHANISMS_KEY: &str = "sasl.enabled.mechanisms";
const JAAS_KEY: &str = "sasl.jaas.config";
const JAAS_FILE_KEY: &str = "java.security.auth.login.config";
const HANDLER_KEY: &str = "sasl.server.callback.handler.class";
const JWKS_KEY: &str = "sasl.oauthbearer.jwks.endpoint.url";
const GROUPS_KEY: &str = "sasl.oauthbearer.groups.claim.name";
const ISSUER_KEY: &str = "sasl.oauthbearer.expected.issuer";
const VALIDATOR_KEY: &str = "sasl.oauthbearer.jwt.validator.class";

/// The package of the classes below.
const PACKAGE: &str = "org.apache.kafka.common.security.";
const PLAIN_HANDLER: &str = "plain.internals.PlainServerCallbackHandler";
const SCRAM_HANDLER: &str = "scram.internals.ScramServerCallbackHandler";
const UNSIGNED_HANDLER: &str =
    "oauthbearer.internals.unsecured.OAuthBearerUnsecuredValidatorCallbackHandler";
const TOKEN_HANDLERS: [&str; 3] = [
    "oauthbearer.OAuthBearerValidatorCallbackHandler",
    "oauthbearer.secured.OAuthBearerValidatorCallbackHandler",
    UNSIGNED_HANDLER,
];
const VALIDATORS: [&str; 2] = ["oauthbearer.DefaultJwtValidator", "oauthbearer.BrokerJwtValidator"];

/// What to know before one of those classes replaces a company's own.
const PLAIN_ADVICE: &str = ", which admits the users in the JAAS line, or else the SCRAM users. \
    Review those first";
const TOKEN_ADVICE: &str = ", and set sasl.oauthbearer.jwks.endpoint.url and the expected issuer \
    and audience. Replace any further check of your class with ACLs first";

/// How clients log in on one listener.
#[derive(Default)]
pub struct SaslServerConfig {
    /// The enabled mechanisms, each with its `connections.max.reauth.ms`.
    mechanisms: BTreeMap<Mechanism, u64>,
    /// The digest of each PLAIN user's password.
    pub(super) jaas_users: BTreeMap<String, Vec<u8>>,
    pub(super) tokens: Option<TokenValidator>,
    token_gaps: Vec<TokenGap>,
    warnings: Vec<String>,
}

impl SaslServerConfig {
    /// Validates the settings, without I/O.
    ///
    /// # Errors
    /// Returns the first problem of each enabled mechanism.
    pub fn new(settings: &SaslSettings) -> Result<SaslServerConfig, Vec<SaslConfigError>> {
        let (mut config, mut errors) = (SaslServerConfig::default(), Vec::new());
        if !settings.common.jaas.is_empty() {
            config.warnings.push(format!(
                "{JAAS_KEY} is ignored, as in Kafka: write \
                 listener.name.LISTENER.MECHANISM.{JAAS_KEY}"
            ));
        }
        for name in list_items(&settings.common.enabled_mechanisms) {
            let enabled = Mechanism::from_setting(name)
                .map_err(|problem| SaslConfigError::new(MECHANISMS_KEY, problem))
                .and_then(|mechanism| config.enable(mechanism, settings));
            errors.extend(enabled.err());
        }
        if errors.is_empty() && config.mechanisms.is_empty() {
            let problem = "the list is empty. Write a mechanism, such as SCRAM-SHA-256";
            errors.push(SaslConfigError::new(MECHANISMS_KEY, problem));
        }
        errors.dedup();
        if errors.is_empty() { Ok(config) } else { Err(errors) }
    }

    /// Returns the enabled mechanisms.
    pub fn mechanisms(&self) -> impl Iterator<Item = Mechanism> {
        self.mechanisms.keys().copied()
    }

    /// Returns whether clients may log in with `mechanism`.
    #[must_use]
    pub fn is_enabled(&self, mechanism: Mechanism) -> bool {
        self.mechanisms.contains_key(&mechanism)
    }

    /// Returns whether logins with `mechanism` are verified against the SCRAM credentials.
    #[must_use]
    pub fn uses_credential_store(&self, mechanism: Mechanism) -> bool {
        match mechanism {
            Mechanism::Scram(_) => true,
            Mechanism::Plain => self.jaas_users.is_empty(),
            Mechanism::OAuthBearer => false,
        }
    }

    /// Returns the users whose passwords are in the JAAS line or file.
    pub fn jaas_users(&self) -> impl Iterator<Item = &str> {
        self.jaas_users.keys().map(String::as_str)
    }

    /// Returns how long a login lasts at most, or `None` for no limit.
    #[must_use]
    pub fn session_lifetime_max(&self, mechanism: Mechanism) -> Option<Duration> {
        self.mechanisms.get(&mechanism).filter(|ms| **ms > 0).map(|ms| Duration::from_millis(*ms))
    }

    /// Returns what the operator should know about settings that are valid but unsafe or ignored.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns what is not verified of tokens.
    #[must_use]
    pub fn token_gaps(&self) -> &[TokenGap] {
        &self.token_gaps
    }

    /// Returns whether a token's claim becomes the user's name without a prefix.
    #[must_use]
    pub fn lets_tokens_name_any_user(&self) -> bool {
        self.tokens.as_ref().is_some_and(|tokens| match &tokens.handler {
            Handler::Kafka { .. } => true,
            Handler::Strimzi { user_claims, .. } => {
                user_claims.iter().any(|it| it.prefix.is_empty())
            }
        })
    }

    /// Reads the files that [`SaslServerConfig::start_key_refresh`] needs, and contacts no server.
    ///
    /// # Errors
    /// Fails if a file with keys or trusted certificates can't be used.
    pub fn check_key_files(&self) -> Result<(), SaslConfigError> {
        let Some(Signatures::Verified(keys)) = self.tokens.as_ref().map(|t| &t.signatures) else {
            return Ok(());
        };
        keys.read_files().map_err(|problem| self.key_file_error(problem))
    }

    /// Starts the thread that reads the token keys, if OAUTHBEARER needs any. A file is read before
    /// this returns. A server may be down for now, so it is only queried by the thread.
    ///
    /// # Errors
    /// Fails if a file with keys or trusted certificates can't be used.
    pub fn start_key_refresh(&self) -> Result<Option<KeyRefresher>, SaslConfigError> {
        let Some(Signatures::Verified(keys)) = self.tokens.as_ref().map(|t| &t.signatures) else {
            return Ok(None);
        };
        keys.start_refresh().map(Some).map_err(|problem| self.key_file_error(problem))
    }

    fn key_file_error(&self, problem: String) -> SaslConfigError {
        match self.tokens.as_ref().is_some_and(TokenValidator::is_strimzi) {
            true => SaslConfigError::new(prefixed(Mechanism::OAuthBearer, JAAS_KEY), problem),
            false => SaslConfigError::new(JWKS_KEY, problem),
        }
    }

    fn enable(&mut self, mechanism: Mechanism, all: &SaslSettings) -> Result<(), SaslConfigError> {
        let settings = all.for_mechanism(mechanism);
        let options = jaas_options(mechanism, &settings.jaas, all.jaas_file.as_ref())?;
        let (handlers, advice): (&[&str], _) = match mechanism {
            Mechanism::Scram(_) => (&[SCRAM_HANDLER], ""),
            Mechanism::Plain => (&[PLAIN_HANDLER], PLAIN_ADVICE),
            Mechanism::OAuthBearer => (&TOKEN_HANDLERS, TOKEN_ADVICE),
        };
        if mechanism != Mechanism::OAuthBearer || !all.uses_strimzi() {
            check_class(
                &prefixed(mechanism, HANDLER_KEY),
                &settings.callback_handler,
                handlers,
                advice,
            )?;
        }
        match mechanism {
            Mechanism::Scram(_) => {}
            Mechanism::Plain => {
                self.jaas_users.extend(options.iter().filter_map(|(key, password)| {
                    Some((key.strip_prefix("user_")?.to_owned(), password_digest(password)))
                }));
            }
            Mechanism::OAuthBearer => {
                let truststore = &all.default_truststore;
                let mut tokens = match all.uses_strimzi() {
                    true => self
                        .strimzi_validator(&settings, &options, truststore)
                        .map_err(|it| SaslConfigError::new(prefixed(mechanism, JAAS_KEY), it))?,
                    false => self.validator(&settings, &options, truststore)?,
                };
                let groups_claim = GroupsClaim::from_setting(&settings.groups_claim)
                    .map_err(|problem| SaslConfigError::new(GROUPS_KEY, problem))?;
                let is_optional = settings.is_groups_claim_optional;
                tokens.groups_claim = tokens
                    .groups_claim
                    .or(groups_claim)
                    .map(|it| GroupsClaim { is_optional, ..it });
                self.tokens = Some(tokens);
            }
        }
        self.mechanisms.insert(mechanism, settings.reauth_ms_max);
        Ok(())
    }

    fn strimzi_validator(
        &mut self,
        settings: &MechanismSettings,
        options: &BTreeMap<String, Secret>,
        default_truststore: &TlsSettings,
    ) -> Result<TokenValidator, String> {
        let options = StrimziOptions::new(options)?;
        let endpoint = options.endpoint(default_truststore)?;
        self.warn_without_tls(&endpoint, "oauth.jwks.endpoint.uri");
        if !settings.expected_issuer.is_empty() || !settings.expected_audience.is_empty() {
            self.warnings.push(
                "Strimzi's handler ignores sasl.oauthbearer.expected.*: only \
                 oauth.valid.issuer.uri and oauth.check.audience apply"
                    .to_owned(),
            );
        }
        let tokens = options.validator(endpoint, settings)?;
        if tokens.issuer.is_none() && !settings.allows_any_issuer {
            self.token_gaps.push(TokenGap::StrimziIssuer);
        }
        if tokens.audiences.is_none() && !settings.allows_any_audience {
            self.token_gaps.push(TokenGap::StrimziAudience);
        }
        Ok(tokens)
    }

    fn validator(
        &mut self,
        settings: &MechanismSettings,
        options: &BTreeMap<String, Secret>,
        default_truststore: &TlsSettings,
    ) -> Result<TokenValidator, SaslConfigError> {
        check_class(VALIDATOR_KEY, &settings.jwt_validator, &VALIDATORS, TOKEN_ADVICE)?;
        let names_unsigned_handler = settings.callback_handler.ends_with(UNSIGNED_HANDLER);
        // Kafka accepts unsigned tokens whenever no handler is set. Here the operator must ask.
        let has_unsigned_options = settings.callback_handler.is_empty()
            && options.keys().any(|key| key.starts_with("unsecured"));
        let refuse = |problem: &str| Err(SaslConfigError::new(JWKS_KEY, problem));
        match (settings.jwks_url.is_empty(), names_unsigned_handler) {
            (false, false) => {}
            (false, true) => {
                return refuse(
                    "the callback handler accepts unsigned tokens, which conflicts with this \
                     setting. Remove the handler, and keep the URL",
                );
            }
            (true, _) if names_unsigned_handler || has_unsigned_options => {
                self.token_gaps.push(TokenGap::Signature);
                self.warnings.push(TokenGap::Signature.to_string());
                return unsigned_validator(options);
            }
            (true, _) => {
                return refuse("OAUTHBEARER needs the keys that sign tokens. Set the JWKS URL");
            }
        }
        self.check_issuer(settings)?;
        let endpoint = Endpoint::parse(&settings.jwks_url, options)
            .map_err(|problem| SaslConfigError::new(JWKS_KEY, problem))?
            .or_trusting(default_truststore);
        self.warn_without_tls(&endpoint, JWKS_KEY);
        let audiences = Vec::from_iter(list_items(&settings.expected_audience).map(str::to_owned));
        if audiences.is_empty() && !settings.allows_any_audience {
            self.token_gaps.push(TokenGap::Audience);
        }
        Ok(TokenValidator {
            signatures: Signatures::Verified(TokenKeys::new(
                endpoint,
                KeyLogin::Anonymous,
                KeyRules::of(settings),
            )),
            issuer: Some(settings.expected_issuer.clone()).filter(|issuer| !issuer.is_empty()),
            audiences: Some(audiences).filter(|it| !it.is_empty() || !settings.allows_any_audience),
            handler: Handler::Kafka { subject_claim: settings.subject_claim.clone() },
            groups_claim: None,
            clock_skew_ms: i64::from(settings.clock_skew_seconds) * 1000,
        })
    }

    /// The tenants of a provider may share its keys, and each of them can name its own groups.
    fn check_issuer(&mut self, settings: &MechanismSettings) -> Result<(), SaslConfigError> {
        if !settings.expected_issuer.is_empty() || settings.allows_any_issuer {
            return Ok(());
        }
        if !settings.groups_claim.is_empty() {
            let problem =
                format!("any issuer with the same keys could name groups. Set {ISSUER_KEY}");
            return Err(SaslConfigError::new(GROUPS_KEY, problem));
        }
        self.token_gaps.push(TokenGap::Issuer);
        Ok(())
    }

    fn warn_without_tls(&mut self, endpoint: &Endpoint, key: &str) {
        if endpoint.is_unprotected() {
            self.warnings.push(format!(
                "{key} has no TLS, so anyone on the network path can supply keys and log in as \
                 any user: use https://"
            ));
        }
    }
}

/// Digests have one length, so comparing them doesn't reveal the length of a password.
pub(super) fn password_digest(password: &Secret) -> Vec<u8> {
    digest::digest(&digest::SHA256, password.expose().as_bytes()).as_ref().to_vec()
}

fn unsigned_validator(
    options: &BTreeMap<String, Secret>,
) -> Result<TokenValidator, SaslConfigError> {
    let key = prefixed(Mechanism::OAuthBearer, JAAS_KEY);
    let option = |name| options.get(name).map(Secret::expose).filter(|value| !value.is_empty());
    if option("unsecuredValidatorRequiredScope").is_some() {
        let problem = format!(
            "unsecuredValidatorRequiredScope is not supported. Set {JWKS_KEY}, and limit the \
             users with ACLs"
        );
        return Err(SaslConfigError::new(key, problem));
    }
    let skew = option("unsecuredValidatorAllowableClockSkewMs").map_or(Ok(0), str::parse::<u32>);
    let problem = "write a number as unsecuredValidatorAllowableClockSkewMs";
    let subject_claim = option("unsecuredValidatorPrincipalClaimName").unwrap_or("sub").to_owned();
    Ok(TokenValidator {
        signatures: Signatures::Absent,
        issuer: None,
        audiences: None,
        handler: Handler::Kafka { subject_claim },
        groups_claim: None,
        clock_skew_ms: skew.map_err(|_| SaslConfigError::new(key, problem))?.into(),
    })
}

/// Returns the options of the mechanism's login module, from its JAAS line or else from the file.
pub(super) fn jaas_options(
    mechanism: Mechanism,
    line: &Secret,
    file: Option<&JaasFile>,
) -> Result<BTreeMap<String, Secret>, SaslConfigError> {
    let (key, modules) = match file {
        _ if !line.is_empty() => {
            let module = jaas::parse_line(line.expose()).map_err(|error| error.to_string());
            (prefixed(mechanism, JAAS_KEY), module.map(|module| vec![module]))
        }
        Some(file) => (JAAS_FILE_KEY.to_owned(), server_section(file)),
        None => return Ok(BTreeMap::new()),
    };
    let mut options = BTreeMap::new();
    // In reverse, because the first module that has an option decides.
    for module in modules.map_err(|problem| SaslConfigError::new(&key, problem))?.into_iter().rev()
    {
        module.check_class(mechanism).map_err(|problem| SaslConfigError::new(&key, problem))?;
        if module.class == jaas::module_class(mechanism) {
            options.extend(module.options);
        }
    }
    Ok(options)
}

fn server_section(file: &JaasFile) -> Result<Vec<LoginModule>, String> {
    let mut sections = jaas::parse_file(file.text.expose()).map_err(|error| error.to_string())?;
    let modules = (sections.remove(&file.listener_section))
        .or_else(|| sections.remove("KafkaServer"))
        .ok_or_else(|| {
            format!(
                "the JAAS file has no section for this listener; add a section KafkaServer or {}",
                file.listener_section
            )
        })?;
    // Java would replace the reference. Taking it literally would make it the password.
    let has_reference = |value: &Secret| {
        value.expose().split_once("${").is_some_and(|(_, rest)| rest.contains('}'))
    };
    match modules.iter().flat_map(|module| &module.options).find(|(_, v)| has_reference(v)) {
        Some((key, _)) => Err(format!(
            "{key} refers to a Java system property, which Tidelog can't expand. Write its value"
        )),
        None => Ok(modules),
    }
}

/// Accepts an unset class, and those of Kafka's classes whose behaviour is built in.
/// The error never advises to remove the setting, which can turn unsigned tokens on.
pub(super) fn check_class(
    key: &str,
    class: &str,
    known: &[&str],
    advice: &str,
) -> Result<(), SaslConfigError> {
    if class.is_empty() || class.strip_prefix(PACKAGE).is_some_and(|name| known.contains(&name)) {
        return Ok(());
    }
    let class = redact(class);
    let problem = format!(
        "the class {class:?} is refused, because Tidelog can't load Java classes. Write \
         {PACKAGE}{}{advice}",
        known[0]
    );
    Err(SaslConfigError::new(key, problem))
}
