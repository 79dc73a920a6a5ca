//! Parses SCRAM users in the syntax of `kafka-storage format --add-scram`.

use std::collections::BTreeMap;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use tidelog_types::{
    Secret,
    scram_credential::{ITERATIONS, ScramCredential, ScramMechanism},
};

use super::scram;

const KEYS: [&str; 5] = ["name", "password", "saltedpassword", "salt", "iterations"];

/// A credential with which a cluster starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialUser {
    /// The user's name.
    pub name: String,
    /// The mechanism with which the user logs in.
    pub mechanism: ScramMechanism,
    /// The keys that were derived from the password.
    pub credential: ScramCredential,
}

/// Parses entries such as `SCRAM-SHA-256=[name=admin,password=secret]`, which are separated by
/// white space, commas or semicolons. Runs PBKDF2 for each.
///
/// # Errors
/// Says which entry is wrong and why, without quoting it.
pub fn parse_initial_users(text: &Secret) -> Result<Vec<InitialUser>, String> {
    let mut users: Vec<InitialUser> = Vec::new();
    let mut rest = skip_separators(text.expose());
    while !rest.is_empty() {
        // A password may contain `]`, so an entry ends only where the next one begins.
        let mut ends = rest.match_indices(']').map(|(position, _)| position + 1);
        let end = ends.find(|end| {
            let next = skip_separators(&rest[*end..]);
            next.is_empty() || next.starts_with("SCRAM-")
        });
        let (entry, after) = rest.split_at(end.unwrap_or(rest.len()));
        let in_entry = |problem| format!("entry {}: {problem}", users.len() + 1);
        let user = parse_entry(entry).map_err(in_entry)?;
        if users.iter().any(|other| other.name == user.name && other.mechanism == user.mechanism) {
            return Err(in_entry("an earlier entry has the same name and mechanism"));
        }
        users.push(user);
        rest = skip_separators(after);
    }
    Ok(users)
}

fn skip_separators(text: &str) -> &str {
    text.trim_start_matches(|c: char| c.is_whitespace() || c == ',' || c == ';')
}

fn parse_entry(entry: &str) -> Result<InitialUser, &'static str> {
    let (mechanism, list) = ScramMechanism::ALL
        .into_iter()
        .find_map(|mechanism| {
            let list = entry.strip_prefix(mechanism.name())?.strip_prefix("=[")?;
            Some((mechanism, list.strip_suffix(']')?))
        })
        .ok_or(
            "write SCRAM-SHA-256=[name=NAME,password=PASSWORD], or the same with SCRAM-SHA-512",
        )?;
    let mut values = BTreeMap::new();
    for pair in list.split(',') {
        let (key, value) = pair.split_once('=').filter(|(key, _)| KEYS.contains(key)).ok_or(
            "the keys are name, password, iterations, salt and saltedpassword, and a value can't \
             contain a comma",
        )?;
        let unquoted = value.strip_prefix('"').and_then(|value| value.strip_suffix('"'));
        if values.insert(key, unquoted.unwrap_or(value)).is_some() {
            return Err("a key is repeated");
        }
    }
    values.retain(|_, value| !value.is_empty());
    let name = values.get("name").ok_or("add name=NAME")?;
    let iterations = values.get("iterations").map_or(Ok(*ITERATIONS.start()), |text| text.parse());
    let iterations = iterations
        .ok()
        .filter(|count| ITERATIONS.contains(count))
        .ok_or("iterations must be from 4096 to 16384")?;
    let decode =
        |text| BASE64_STANDARD.decode(text).map_err(|_| "write salt and saltedpassword in Base64");
    let salt = values.get("salt").map_or_else(|| Ok(scram::generate_salt()), decode)?;
    let salted_password = match (values.get("password"), values.get("saltedpassword")) {
        (Some(password), _) => {
            scram::salt_password(mechanism, &Secret::new(*password), &salt, iterations)
        }
        (None, Some(salted)) if values.contains_key("salt") => decode(salted)?,
        (None, _) => return Err("add password=PASSWORD, or both salt and saltedpassword"),
    };
    if salted_password.len() != scram::key_bytes(mechanism) {
        return Err("saltedpassword has the wrong length for this mechanism");
    }
    let credential = scram::derive_credential(mechanism, &salted_password, salt, iterations);
    Ok(InitialUser { name: (*name).to_owned(), mechanism, credential })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_have_the_syntax_of_kafka_storage() {
        let salted = scram::salt_password(ScramMechanism::Sha256, &Secret::new("c"), b"salt", 4096);
        let text = format!(
            "SCRAM-SHA-256=[name=alice,password=a]=b c], \
             SCRAM-SHA-512=[name=\"alice\",iterations=8192,password=\"b\"]\n\
             SCRAM-SHA-256=[name=bob,salt=\"c2FsdA==\",saltedpassword={}]\n",
            BASE64_STANDARD.encode(salted)
        );
        let users = parse_initial_users(&Secret::new(text)).unwrap();
        let expected = [("alice", "a]=b c", 4096), ("alice", "b", 8192), ("bob", "c", 4096)];
        assert_eq!(users.len(), expected.len());
        for (user, (name, password, iterations)) in users.iter().zip(expected) {
            assert_eq!((user.name.as_str(), user.credential.iterations), (name, iterations));
            let password = Secret::new(password);
            assert!(scram::verify_password(user.mechanism, &user.credential, &password));
        }
    }

    #[test]
    fn an_error_names_the_entry_and_not_the_password() {
        let cases = [
            ("SCRAM-SHA-1=[name=b,password=hunter2]", "write SCRAM-SHA-256=["),
            ("SCRAM-SHA-256=[name=b,password=hunter2", "write SCRAM-SHA-256=["),
            ("SCRAM-SHA-256=[name=b,password=x,hunter2]", "the keys are"),
            ("SCRAM-SHA-256=[password=hunter2]", "add name"),
            ("SCRAM-SHA-256=[name=b,password=]", "add password"),
            ("SCRAM-SHA-256=[name=b,password=hunter2,iterations=1]", "iterations must"),
            ("SCRAM-SHA-256=[name=b,salt=AAAA,saltedpassword=hunter2A]", "saltedpassword has"),
            ("SCRAM-SHA-256=[name=a,password=hunter2]", "an earlier entry"),
        ];
        for (entry, problem) in cases {
            let text = Secret::new(format!("SCRAM-SHA-256=[name=a,password=b] {entry}"));
            let error = parse_initial_users(&text).unwrap_err();
            assert!(error.starts_with(&format!("entry 2: {problem}")), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
