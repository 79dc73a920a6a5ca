//! Checks the settings that a running Kafka broker describes, as `config check` does for a file.
//!
//! Architecture invariant: the values come from another machine, so no check here opens a file or
//! resolves a reference. None needs a secret, because Kafka hides those.

use tidelog_broker::{NodeSettings, config::listeners::Listeners};

use super::{Diagnostic, Layer, LoadedSettings, NoEffectKey, Origin, RawSetting, listener_keys};

/// Kafka's default is Kerberos, so this key counts even if no operator has set it.
const MECHANISMS: &str = "sasl.enabled.mechanisms";
/// Stands for a hidden value where it only matters that the key is set.
const HIDDEN: &str = "[hidden]";
/// The ends of the keys whose errors a hidden JAAS line may resolve.
const JAAS_DEPENDENT: [&str; 2] = ["sasl.jaas.config", "jwks.endpoint.url"];

/// A setting as a Kafka broker describes it.
#[derive(Debug, Clone)]
pub struct DescribedSetting {
    /// The key, which may be unknown.
    pub key: String,
    /// `None` if Kafka hides it, as it does for passwords and for the keys of plug-ins.
    pub value: Option<String>,
    /// Whether an operator has set it, in a file or at run time.
    pub is_chosen: bool,
    /// Whether its value equals Kafka's default.
    pub is_default: bool,
}

/// What a node would make of a Kafka broker's settings.
#[derive(Debug)]
pub struct CarriedOver {
    /// The errors that would stop its start.
    pub problems: Vec<Diagnostic>,
    /// Its other warnings.
    pub warnings: Vec<Diagnostic>,
    /// The warnings about a slower failover.
    pub slow_failover: Vec<Diagnostic>,
    /// The keys without effect whose values an operator has changed.
    pub no_effect: Vec<NoEffectKey>,
}

/// Checks the settings that the operator has chosen.
pub fn carry_over(described: &[DescribedSetting]) -> CarriedOver {
    let mut layers = vec![Layer { given: to_raw_settings(described), is_kafka_source: true }];
    listener_keys::normalize(&mut layers);
    let mut loaded = LoadedSettings::default();
    loaded.merge_layers(layers);
    loaded.advertise_controller_host();
    loaded.check_dir_and_addresses();
    if let Ok(listeners) = Listeners::read(&loaded.settings.broker) {
        let is_certain = |key: &str| !JAAS_DEPENDENT.iter().any(|end| key.ends_with(end));
        loaded.check_sasl(&listeners, None, is_certain);
    }
    loaded.report_security_problems();
    loaded.redact_messages();

    // Every broker with ZooKeeper has those keys, so they say nothing about this one.
    let is_changed = |key: &str| {
        !key.starts_with("zookeeper.") && !described.iter().any(|it| it.key == key && it.is_default)
    };
    loaded.no_effect.retain(|idle| is_changed(&idle.key));
    let slow_failover = loaded.slow_failover_warnings();
    let LoadedSettings { problems, warnings, no_effect, .. } = loaded;
    CarriedOver { problems, warnings, slow_failover, no_effect }
}

fn to_raw_settings(described: &[DescribedSetting]) -> Vec<RawSetting> {
    let mut given = Vec::new();
    for DescribedSetting { key, value, is_chosen, .. } in described {
        if !is_chosen && key != MECHANISMS {
            continue;
        }
        let value = match value {
            Some(value) => value.clone(),
            None if NodeSettings::property(key).is_some() => continue,
            None => HIDDEN.to_owned(),
        };
        // Redaction tells settings apart by their origins.
        let origin = Origin::File { path: "Kafka".into(), line: given.len() + 1 };
        given.push(RawSetting { key: key.clone(), value, origin });
    }
    given
}
