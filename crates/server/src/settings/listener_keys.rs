//! Gives each `listener.name.*` key one spelling, so that sources can override each other.
//!
//! In a variable, `_` stands for a dot, but users also write it for the `_` of `SASL_SSL` and for
//! the `-` of `SCRAM-SHA-256`. Kafka ignores those variables, and keys in upper case.

use tidelog_broker::config::listener_settings::{LISTENER_PREFIX, ListenerKey};
use tidelog_security::sasl::Mechanism;
use tidelog_types::setting_definition::{self, Property};

use super::{Layer, last_value};

/// Rewrites the keys that name a listener as Kafka spells them.
pub(super) fn normalize(layers: &mut [Layer]) {
    let lists = ["listeners", "controller.listener.names"].map(|key| last_value(layers, key));
    let entries = lists.into_iter().flatten().flat_map(|list| list.split(','));
    let names = entries.map(|entry| entry.split_once("://").map_or(entry, |(name, _)| name));
    let names: Vec<String> = names.map(|name| name.trim().to_ascii_lowercase()).collect();
    for given in layers.iter_mut().flat_map(|layer| &mut layer.given) {
        if let Some(rest) = given.key.strip_prefix(LISTENER_PREFIX) {
            given.key = normalized(&rest.to_ascii_lowercase(), &names);
        }
    }
}

/// Returns the listener's key that a misspelled one probably means.
pub(super) fn nearest(key: &str) -> Option<String> {
    let properties: Vec<Property> = ListenerKey::properties().copied().collect();
    let dots = key.strip_prefix(LISTENER_PREFIX)?.match_indices('.');
    dots.map(|(dot, _)| key.split_at(LISTENER_PREFIX.len() + dot + 1)).find_map(|(start, rest)| {
        Some(format!("{start}{}", setting_definition::nearest(rest, &properties)?))
    })
}

fn normalized(rest: &str, listeners: &[String]) -> String {
    let candidates = listeners.iter().filter_map(|listener| {
        let setting = strip_name(rest, listener)?;
        let of_mechanism = Mechanism::ALL.into_iter().find_map(|mechanism| {
            let name = mechanism.name().to_ascii_lowercase();
            Some(format!("{name}.{}", strip_name(setting, &name)?))
        });
        let key =
            format!("{LISTENER_PREFIX}{listener}.{}", of_mechanism.as_deref().unwrap_or(setting));
        // `sasl.ssl.key.password` belongs to SASL even if there is a listener SASL_SSL.
        let is_setting = ListenerKey::parse(&key).is_some_and(|key| key.listener == listener);
        Some((is_setting, listener.len(), rest.starts_with(listener), key))
    });
    candidates.max().map_or_else(|| format!("{LISTENER_PREFIX}{rest}"), |(.., key)| key)
}

/// Removes `name` and a dot from the start of `key`. All separators in the name count as equal.
fn strip_name<'a>(key: &'a str, name: &str) -> Option<&'a str> {
    let (start, rest) = key.split_at_checked(name.len())?;
    let dotted = |text: &str| text.replace(['_', '-'], ".");
    rest.strip_prefix('.').filter(|_| dotted(start) == dotted(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_gets_the_spelling_of_its_listener_and_mechanism() {
        let listeners = ["sasl", "sasl_ssl", "sasl_plain", "a-b", "a_b"].map(str::to_owned);
        for (written, expected) in [
            ("sasl.ssl.ssl.key.password", "sasl_ssl.ssl.key.password"),
            ("sasl.ssl.key.password", "sasl.ssl.key.password"),
            ("sasl.plain.sasl.enabled.mechanisms", "sasl_plain.sasl.enabled.mechanisms"),
            ("sasl.scram.sha.256.sasl.jaas.config", "sasl.scram-sha-256.sasl.jaas.config"),
            ("a-b.ssl.client.auth", "a-b.ssl.client.auth"),
            ("a_b.ssl.client.auth", "a_b.ssl.client.auth"),
            ("other.one.ssl.client.auth", "other.one.ssl.client.auth"),
        ] {
            assert_eq!(normalized(written, &listeners), format!("{LISTENER_PREFIX}{expected}"));
        }
    }
}
