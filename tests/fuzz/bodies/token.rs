//! Fuzzes the paths of claims, the groups in tokens, and the JAAS options of Strimzi's handler.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use tidelog_security::sasl::{SaslServerConfig, SaslSettings};
use tidelog_types::{Groups, Secret, identity::GROUPS_MAX};

const MODULE: &str = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required";
const STRIMZI: &str = "io.strimzi.kafka.oauth.server.JaasServerOauthValidatorCallbackHandler";

/// Runs one input: a line with a claim's path or JAAS options, and then a token's further claims.
pub fn run(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (line, claims) = text.split_once('\n').unwrap_or((&text, "}"));
    let claims = format!(r#"{{"sub":"a","exp":9,"typ":"Bearer"{claims}"#);
    let parts = [r#"{"alg":"none"}"#, &claims].map(|it| BASE64_URL_SAFE_NO_PAD.encode(it) + ".");
    let token = Secret::new(parts.concat());
    if let Some(strimzi) = listener(line, "sasl.server.callback.handler.class", STRIMZI) {
        assert!(strimzi.verify_token(&token, 0).is_err(), "an option admits unsigned tokens");
    }
    let unsigned = listener("unsecured=x", "sasl.oauthbearer.groups.claim.name", line);
    let Some(Ok(login)) = unsigned.map(|it| it.verify_token(&token, 0)) else { return };
    let Some(names) = login.groups.names() else { return };
    assert!(names.len() <= GROUPS_MAX && names.is_sorted_by(|a, b| a < b));
    assert_eq!(Groups::named(names), Ok(login.groups));
}

fn listener(options: &str, key: &str, value: &str) -> Option<SaslServerConfig> {
    let mut settings = SaslSettings::default();
    settings.set("sasl.enabled.mechanisms", "OAUTHBEARER").expect("a mechanism");
    settings.set("oauthbearer.sasl.jaas.config", &format!("{MODULE} {options};")).ok()?;
    settings.set(key, value).ok()?;
    SaslServerConfig::new(&settings).ok()
}
