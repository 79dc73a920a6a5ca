//! Parses the output of `kafka-configs --zookeeper HOST --describe --entity-type users`.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tidelog_types::scram_credential::{ScramCredential, ScramMechanism, UserCredentials};

use super::Users;

/// Returns the users who have credentials. Quotas and the tool's warnings are skipped.
///
/// # Errors
/// Names the first line with a credential that can't be read.
pub fn parse_zookeeper_users(text: &str) -> Result<Users, String> {
    let mut users = Users::new();
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        add_line(&mut users, line).map_err(|problem| format!("line {number} {problem}"))?;
    }
    Ok(users)
}

fn add_line(users: &mut Users, line: &str) -> Result<(), &'static str> {
    let line = line.strip_suffix('\n').ok_or("has no line break, so the text may be truncated")?;
    let (entity, configs) = line.trim_end().rsplit_once("' are").unwrap_or(("", line));
    if !configs.contains("SCRAM-") {
        return Ok(());
    }
    if !configs.contains("salt=") {
        return Err("has no keys, which kafka-configs prints only with --zookeeper");
    }
    let name = entity.strip_prefix("Configs for user-principal '");
    let name = name.ok_or("doesn't begin with \"Configs for user-principal\"")?;
    let credentials = parse_configs(configs.trim()).ok_or("has a malformed credential")?;
    match users.insert(name.to_owned(), credentials) {
        None => Ok(()),
        Some(_) => Err("repeats a user"),
    }
}

/// Commas separate both the user's configs and the four fields of a credential.
fn parse_configs(configs: &str) -> Option<UserCredentials> {
    let (mut credentials, mut fields) = (UserCredentials::new(), configs.split(','));
    let decode = |field: &str, key: &str| STANDARD.decode(field.strip_prefix(key)?).ok();
    while let Some(field) = fields.find(|field| field.contains("SCRAM-")) {
        let (name, salt) = field.split_once('=')?;
        let mechanism = ScramMechanism::ALL.into_iter().find(|it| it.name() == name)?;
        let credential = ScramCredential {
            salt: decode(salt, "salt=")?,
            stored_key: decode(fields.next()?, "stored_key=")?,
            server_key: decode(fields.next()?, "server_key=")?,
            iterations: fields.next()?.strip_prefix("iterations=")?.parse().ok()?,
        };
        credentials.insert(mechanism, credential);
    }
    Some(credentials)
}
