//! Checks a change of a group's Streams settings against the broker's limits.
//!
//! Kafka's tests match the first sentence of each error.

use tidelog_metadata::{Alteration, ConfigOperation};
use tidelog_types::{group_config::GroupConfig, streams_messages::STICKY_ASSIGNOR};

use super::{BrokerSettings, group_config::group_defaults};

const HEARTBEAT: &str = "streams.heartbeat.interval.ms";
const SESSION: &str = "streams.session.timeout.ms";

/// Checks only what the alteration names, so that a changed limit blocks no other setting. The
/// controller rejects unknown keys and malformed values.
pub(crate) fn check(
    settings: &BrokerSettings,
    current: GroupConfig,
    alteration: &Alteration,
) -> Result<(), String> {
    let defaults = group_defaults(settings);
    let (mut altered, changes) = match alteration {
        Alteration::Incremental(changes) => (current, changes.clone()),
        Alteration::ReplaceAll(values) => {
            let values = values.iter().cloned();
            (defaults.clone(), values.map(|(key, it)| (key, ConfigOperation::Set(it))).collect())
        }
    };
    for (key, operation) in &changes {
        if let ConfigOperation::Set(value) = operation {
            check_value(settings, key, value.trim())?;
            let _ = altered.set(key, value.trim());
        } else if let Some(default) = defaults.get(key) {
            let _ = altered.set(key, &default);
        }
    }
    let session = altered.streams_session_timeout_ms;
    let heartbeat = altered.streams_heartbeat_interval_ms;
    if session <= heartbeat && changes.iter().any(|(key, _)| key == SESSION || key == HEARTBEAT) {
        return Err(format!(
            "{SESSION} must be greater than {HEARTBEAT}. They would be {session} and {heartbeat}."
        ));
    }
    Ok(())
}

fn check_value(settings: &BrokerSettings, key: &str, value: &str) -> Result<(), String> {
    let (min, max) = match key {
        HEARTBEAT => (
            settings.group_streams_min_heartbeat_interval_ms,
            settings.group_streams_max_heartbeat_interval_ms,
        ),
        SESSION => (
            settings.group_streams_min_session_timeout_ms,
            settings.group_streams_max_session_timeout_ms,
        ),
        "streams.num.standby.replicas" => (0, settings.group_streams_max_standby_replicas),
        "streams.num.warmup.replicas" => (0, settings.group_streams_max_warmup_replicas),
        "streams.task.offset.interval.ms" => {
            (settings.group_streams_min_task_offset_interval_ms, u32::MAX)
        }
        "streams.assignor.name" if value != STICKY_ASSIGNOR => {
            return Err(format!(
                "{key}: '{value:.100}' is not a registered task assignor. Use {STICKY_ASSIGNOR}."
            ));
        }
        _ => return Ok(()),
    };
    if value.parse().ok().is_none_or(|number: u32| (min..=max).contains(&number)) {
        return Ok(());
    }
    let range = match (min, max) {
        (0, _) => format!("less than or equal to {max}"),
        (_, u32::MAX) => format!("greater than or equal to {min}"),
        _ => format!("in the range {min} to {max} inclusive"),
    };
    Err(format!(
        "{key} must be {range}. The controller's group.streams.min.* and group.streams.max.* \
         settings are the limits."
    ))
}
