//! The effective settings of a group: its own overrides over this broker's defaults.

use tidelog_metadata::{MetadataImage, record::ConfigResource};
use tidelog_types::group_config::GroupConfig;

use super::BrokerSettings;

/// Returns the settings of a group without overrides. A broker's key is the group's, after `group.`
pub(crate) fn group_defaults(settings: &BrokerSettings) -> GroupConfig {
    GroupConfig {
        consumer_assignment_interval_ms: settings.group_consumer_assignment_interval_ms,
        consumer_heartbeat_interval_ms: settings.group_consumer_heartbeat_interval_ms,
        consumer_read_from_start: settings.group_consumer_read_from_start,
        consumer_session_timeout_ms: settings.group_consumer_session_timeout_ms,
        share_assignment_interval_ms: settings.group_share_assignment_interval_ms,
        share_delivery_count_limit: settings.group_share_delivery_count_limit,
        share_heartbeat_interval_ms: settings.group_share_heartbeat_interval_ms,
        share_partition_max_record_locks: settings.group_share_partition_max_record_locks,
        share_record_lock_duration_ms: settings.group_share_record_lock_duration_ms,
        share_session_timeout_ms: settings.group_share_session_timeout_ms,
        streams_assignment_interval_ms: settings.group_streams_assignment_interval_ms,
        streams_heartbeat_interval_ms: settings.group_streams_heartbeat_interval_ms,
        streams_initial_rebalance_delay_ms: settings.group_streams_initial_rebalance_delay_ms,
        streams_num_standby_replicas: settings.group_streams_num_standby_replicas,
        streams_session_timeout_ms: settings.group_streams_session_timeout_ms,
        streams_task_offset_interval_ms: settings.group_streams_task_offset_interval_ms,
        ..GroupConfig::default()
    }
}

pub(crate) fn group_config(defaults: &GroupConfig, image: &MetadataImage, id: &str) -> GroupConfig {
    let mut config = defaults.clone();
    let overrides = image.configs().get(&ConfigResource::Group(id.to_owned()));
    for (key, value) in overrides.into_iter().flat_map(|overrides| overrides.iter()) {
        // The controller has validated it. Only a later release can store what this one rejects.
        let _ = config.set(key, value);
    }
    config
}
