//! Kafka's file, directory and environment config providers (KIP-421), which replace references
//! such as `${env:PASSWORD}` in settings.
//!
//! Never resolve a value from a request: its sender could read the node's files.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
};

use regex::bytes::RegexBuilder;
use tidelog_types::properties;

use crate::text_file;

/// The key that lists the providers' names, and the start of their other keys.
pub const PROVIDERS_KEY: &str = "config.providers";
const PACKAGE: &str = "org.apache.kafka.common.config.provider.";

/// The providers that a configuration declares.
#[derive(Default)]
pub struct ConfigProviders {
    settings: BTreeMap<String, String>,
    variables: BTreeMap<OsString, OsString>,
}

/// The reason why a reference has no value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReferenceError {
    /// No provider has the name. The reference is not quoted, because it may be part of a password.
    #[error(
        "the value refers to a config provider that is not declared; list its name in \
         config.providers and set config.providers.NAME.class, or write the value itself. Only \
         settings from configuration files and environment variables can use providers"
    )]
    Undeclared,
    /// The provider is misconfigured, or doesn't have the value.
    #[error("cannot resolve ${{{reference}}}: {problem}")]
    Unresolved {
        /// The text between the braces.
        reference: String,
        /// What is wrong.
        problem: String,
    },
}

impl ConfigProviders {
    /// Takes all settings, of which later ones override earlier ones, and the environment.
    pub fn new<'a>(
        settings: impl Iterator<Item = (&'a str, &'a str)>,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> ConfigProviders {
        let settings = settings.filter(|(key, _)| key.starts_with(PROVIDERS_KEY));
        ConfigProviders {
            settings: settings.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            variables: variables.into_iter().collect(),
        }
    }

    /// Replaces each `${PROVIDER:[PATH:]KEY}`, and trims the result. Returns `None` if the value
    /// has no reference. What a provider returns is not searched for further references. Blocks.
    ///
    /// # Errors
    /// At the first reference without a value. Kafka would use the reference itself.
    pub fn resolve(&self, value: &str) -> Result<Option<String>, ReferenceError> {
        let (mut resolved, mut rest) = (String::new(), value);
        while let Some([before, name, argument, after]) = split_at_reference(rest) {
            let names = self.settings.get(PROVIDERS_KEY).map_or("", String::as_str);
            if !names.split(',').any(|declared| declared.trim() == name) {
                return Err(ReferenceError::Undeclared);
            }
            let provided = self.look_up(name, argument).map_err(|problem| {
                ReferenceError::Unresolved { reference: format!("{name}:{argument}"), problem }
            })?;
            resolved.extend([before, &provided]);
            rest = after;
        }
        Ok((rest.len() < value.len()).then(|| (resolved + rest).trim().to_owned()))
    }

    fn look_up(&self, name: &str, argument: &str) -> Result<String, String> {
        let (path, key) = argument.split_once(':').unwrap_or(("", argument));
        let expected = |form| Err(format!("expected ${{{name}:{form}}}"));
        let class_key = format!("{PROVIDERS_KEY}.{name}.class");
        match self.settings.get(&class_key).and_then(|class| class.strip_prefix(PACKAGE)) {
            Some("EnvVarConfigProvider") if !path.is_empty() => expected("VARIABLE"),
            Some("EnvVarConfigProvider") => self.variable(name, key),
            Some("FileConfigProvider") if path.is_empty() => expected("FILE:KEY"),
            Some("FileConfigProvider") => read_property(&self.allowed_path(name, path)?, key),
            Some("DirectoryConfigProvider") if path.is_empty() || key.contains('/') => {
                expected("DIRECTORY:FILE")
            }
            Some("DirectoryConfigProvider") => {
                let text = text_file::read(&self.allowed_path(name, path)?.join(key))?;
                Ok(text.trim_end_matches(['\r', '\n']).to_owned())
            }
            _ => Err(format!(
                "set {class_key} to {PACKAGE}FileConfigProvider, DirectoryConfigProvider or \
                 EnvVarConfigProvider; other Java classes cannot be loaded"
            )),
        }
    }

    fn variable(&self, name: &str, variable: &str) -> Result<String, String> {
        if let Some((key, pattern)) = self.allow_list(name, "allowlist.pattern")? {
            let regex = RegexBuilder::new(&format!("^(?:{pattern})$")).unicode(false).build();
            let regex = regex.map_err(|_| {
                format!("{key}: expected a regular expression without lookaround or backreferences")
            })?;
            if !regex.is_match(variable.as_bytes()) {
                return Err(format!("{key} doesn't match the variable's name"));
            }
        }
        let value = self.variables.get(OsStr::new(variable)).ok_or("the variable is not set")?;
        Ok(value.to_str().ok_or("the variable is not valid UTF-8")?.to_owned())
    }

    /// Returns the path to read. Links and `..` can't lead it out of the allowed paths.
    fn allowed_path(&self, name: &str, path: &str) -> Result<PathBuf, String> {
        let list = self.allow_list(name, "allowed.paths")?.filter(|(_, list)| !list.is_empty());
        let Some((key, list)) = list else { return Ok(path.into()) };
        let path = Path::new(path).canonicalize().map_err(|error| error.to_string())?;
        let allowed = list.split(',').map(|entry| Path::new(entry.trim()));
        let mut allowed = allowed.filter(|it| it.is_absolute()).flat_map(Path::canonicalize);
        match allowed.any(|allowed| path.starts_with(allowed)) {
            true => Ok(path),
            false => Err(format!("{} is not under any absolute path in {key}", path.display())),
        }
    }

    /// Returns the key and value of a provider's parameter. A misspelled one is an error, because
    /// the provider would allow everything.
    fn allow_list(&self, name: &str, parameter: &str) -> Result<Option<(String, &str)>, String> {
        let prefix = format!("{PROVIDERS_KEY}.{name}.");
        let (class, key) = (format!("{prefix}class"), format!("{prefix}param.{parameter}"));
        let mut keys = self.settings.keys().filter(|other| other.starts_with(&prefix));
        match keys.find(|other| ![&class, &key].contains(other)) {
            Some(other) => Err(format!("unknown setting {other:?}; the only parameter is {key}")),
            None => Ok(self.settings.get(&key).map(|list| (key, list.as_str()))),
        }
    }
}

/// Returns the text before the first reference, its provider, its argument, and the text after it.
fn split_at_reference(text: &str) -> Option<[&str; 4]> {
    text.match_indices("${").find_map(|(start, _)| {
        let (reference, after) = text[start + 2..].split_once('}')?;
        let (name, argument) = reference.split_once(':')?;
        let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
        (is_name && !name.is_empty()).then_some([&text[..start], name, argument, after])
    })
}

fn read_property(path: &Path, key: &str) -> Result<String, String> {
    let (entries, errors) = properties::read(&text_file::read_lossy(path)?);
    if let Some(error) = errors.first() {
        return Err(format!("line {}: {}", error.line, error.what));
    }
    let entry = entries.into_iter().rfind(|entry| entry.key == key);
    Ok(entry.ok_or("the file has no such key")?.value)
}
