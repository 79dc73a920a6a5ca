//! Describes each change that an admin request asks for, and finds its result in the response.
//!
//! A description never has a credential, the value of an unknown or secret setting, or an error
//! message, which could quote such a value.

use std::collections::BTreeMap;

use bytes::Bytes;
use kafka_protocol::{
    messages::{self as codec, ResponseHeader, TopicName},
    protocol::{Decodable as _, HeaderVersion as _, Request, StrBytes},
};
use tidelog_protocol::{
    ApiKey, acl_messages, newest_responses,
    request::{self, CodecRequest},
    user_import,
};
use tidelog_types::{
    ErrorCode, Secret, TopicSettings, Uuid, scram_credential::ScramMechanism,
    setting_definition::Kind,
};

use crate::{
    api::config_resource::{BROKER, TOPIC},
    config::NodeSettings,
    security::audit_log::TRIM_OFFSET,
};

/// An encoded request body and, if there is one, its response with the header.
pub(super) struct Exchange {
    pub version: i16,
    pub request: Bytes,
    pub response: Option<Bytes>,
}

/// Each change's description and error code. The code is `None` without a response.
type Changes = Vec<(String, Option<i16>)>;

/// Lists the changes of one API's exchange.
pub(super) type Describe = fn(&Exchange) -> Changes;

/// Returns `None` for APIs that change nothing that belongs in the audit log.
pub(super) fn for_api(api_key: ApiKey) -> Option<Describe> {
    Some(match api_key {
        ApiKey::CreateTopics => |it| it.describe(create_topics),
        ApiKey::DeleteTopics => |it| it.describe(delete_topics),
        ApiKey::CreatePartitions => |it| it.describe(create_partitions),
        ApiKey::DeleteRecords => |it| it.describe(delete_records),
        ApiKey::AlterConfigs => |it| it.describe(alter_configs),
        ApiKey::IncrementalAlterConfigs => |it| it.describe(incremental_alter_configs),
        ApiKey::CreateAcls => |it| it.describe(create_acls),
        ApiKey::DeleteAcls => |it| it.describe(delete_acls),
        ApiKey::AlterUserScramCredentials => |it| it.describe(alter_credentials),
        ApiKey::AlterClientQuotas => |it| it.describe(alter_quotas),
        ApiKey::UpdateFeatures => |it| it.describe(update_features),
        ApiKey::AlterPartitionReassignments => |it| it.describe(alter_reassignments),
        ApiKey::ElectLeaders => |it| it.describe(elect_leaders),
        ApiKey::UnregisterBroker => |it| it.describe(unregister_broker),
        ApiKey::AddRaftVoter => |it| it.describe(add_voter),
        ApiKey::RemoveRaftVoter => |it| it.describe(remove_voter),
        ApiKey::DeleteGroups => |it| it.describe(delete_groups),
        ApiKey::OffsetDelete => |it| it.describe(delete_offsets),
        ApiKey::WriteTxnMarkers => |it| it.describe(write_markers),
        _ => return None,
    })
}

impl Exchange {
    fn describe<R: Request + CodecRequest>(
        &self,
        describe: fn(&R, Option<&R::Response>) -> Changes,
    ) -> Changes {
        let Ok(request) = request::decode(self.version, self.request.clone()) else {
            return Vec::new();
        };
        let response = self.response.clone().and_then(|mut bytes| {
            ResponseHeader::decode(&mut bytes, R::Response::header_version(self.version)).ok()?;
            newest_responses::decode_own(R::API, self.version, bytes)
        });
        describe(&request, response.as_ref())
    }
}

fn create_topics(
    request: &codec::CreateTopicsRequest,
    response: Option<&codec::CreateTopicsResponse>,
) -> Changes {
    let codes = codes(response, |it| it.topics.iter().map(|it| (&it.name, it.error_code)));
    let changes = request.topics.iter().filter(|_| !request.validate_only).map(|topic| {
        let layout = match topic.assignments.len() {
            0 => {
                format!("partitions={} replicas={}", topic.num_partitions, topic.replication_factor)
            }
            count => format!("partitions={count}"),
        };
        let configs = topic.configs.iter().map(|it| format!(" {}", setting(&it.name, &it.value)));
        let text = format!("create topic {}: {layout}{}", *topic.name, configs.collect::<String>());
        (text, codes.get(&topic.name).copied())
    });
    changes.collect()
}

fn delete_topics(
    request: &codec::DeleteTopicsRequest,
    response: Option<&codec::DeleteTopicsResponse>,
) -> Changes {
    let text = |name: Option<&TopicName>, id: [u8; 16]| match name {
        Some(name) => format!("delete topic {}", name.as_str()),
        None => format!("delete topic with id {}", Uuid(id)),
    };
    // Only the response has the name of a topic that is deleted by id.
    if let Some(response) = response {
        let results = response.responses.iter();
        return results
            .map(|it| (text(it.name.as_ref(), it.topic_id.into_bytes()), Some(it.error_code)))
            .collect();
    }
    let named = request.topic_names.iter().map(|name| text(Some(name), [0; 16]));
    let others = request.topics.iter().map(|it| text(it.name.as_ref(), it.topic_id.into_bytes()));
    named.chain(others).map(|text| (text, None)).collect()
}

fn create_partitions(
    request: &codec::CreatePartitionsRequest,
    response: Option<&codec::CreatePartitionsResponse>,
) -> Changes {
    let codes = codes(response, |it| it.results.iter().map(|it| (&it.name, it.error_code)));
    let changes = request.topics.iter().filter(|_| !request.validate_only).map(|topic| {
        let text = format!("grow topic {} to {} partitions", *topic.name, topic.count);
        (text, codes.get(&topic.name).copied())
    });
    changes.collect()
}

fn delete_records(
    request: &codec::DeleteRecordsRequest,
    response: Option<&codec::DeleteRecordsResponse>,
) -> Changes {
    let codes = codes(response, |it| {
        it.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|it| ((&topic.name, it.partition_index), it.error_code))
        })
    });
    let mut changes = Vec::new();
    for topic in &request.topics {
        changes.extend(topic.partitions.iter().map(|it| {
            let partition = partition(&topic.name, it.partition_index);
            let text = format!("delete records of {partition}{TRIM_OFFSET}{}", it.offset);
            (text, codes.get(&(&topic.name, it.partition_index)).copied())
        }));
    }
    changes
}

fn alter_configs(
    request: &codec::AlterConfigsRequest,
    response: Option<&codec::AlterConfigsResponse>,
) -> Changes {
    let codes = codes(response, |it| {
        it.responses.iter().map(|it| ((it.resource_type, &it.resource_name), it.error_code))
    });
    let changes = request.resources.iter().filter(|_| !request.validate_only).map(|it| {
        let configs = join(it.configs.iter().map(|it| setting(&it.name, &it.value)));
        let resource = config_resource(it.resource_type, &it.resource_name);
        let code = codes.get(&(it.resource_type, &it.resource_name)).copied();
        (format!("replace all settings of {resource}: {configs}"), code)
    });
    changes.collect()
}

fn incremental_alter_configs(
    request: &codec::IncrementalAlterConfigsRequest,
    response: Option<&codec::IncrementalAlterConfigsResponse>,
) -> Changes {
    let codes = codes(response, |it| {
        it.responses.iter().map(|it| ((it.resource_type, &it.resource_name), it.error_code))
    });
    let mut changes = Vec::new();
    for it in request.resources.iter().filter(|_| !request.validate_only) {
        let resource = config_resource(it.resource_type, &it.resource_name);
        let code = codes.get(&(it.resource_type, &it.resource_name)).copied();
        // A line for each setting, so that a long value cannot push another out of the log.
        changes.extend(it.configs.iter().map(|config| {
            let change = match config.config_operation {
                0 => format!("set {}", setting(&config.name, &config.value)),
                1 => format!("delete {}", config.name),
                2 => format!("append {}", setting(&config.name, &config.value)),
                _ => format!("subtract {}", setting(&config.name, &config.value)),
            };
            (format!("{resource}: {change}"), code)
        }));
    }
    changes
}

fn create_acls(
    request: &codec::CreateAclsRequest,
    response: Option<&codec::CreateAclsResponse>,
) -> Changes {
    let changes = request.creations.iter().enumerate().map(|(index, creation)| {
        let text = match acl_messages::from_creation(creation) {
            Ok(acl) => format!("create ACL: {acl}"),
            Err(_) => "create an invalid ACL".to_owned(),
        };
        (text, response.and_then(|it| it.results.get(index)).map(|it| it.error_code))
    });
    changes.collect()
}

fn delete_acls(
    request: &codec::DeleteAclsRequest,
    response: Option<&codec::DeleteAclsResponse>,
) -> Changes {
    let mut changes = Vec::new();
    for (index, filter) in request.filters.iter().enumerate() {
        match response.and_then(|it| it.filter_results.get(index)) {
            Some(result) if result.error_code == 0 => {
                let deleted = result.matching_acls.iter().flat_map(acl_messages::from_matching_acl);
                changes.extend(deleted.map(|acl| (format!("delete ACL: {acl}"), Some(0))));
            }
            failed => {
                let text = match acl_messages::from_delete_filter(filter) {
                    Ok(filter) => format!("delete ACLs: {filter:?}"),
                    Err(_) => "delete ACLs by an invalid filter".to_owned(),
                };
                changes.push((text, failed.map(|it| it.error_code)));
            }
        }
    }
    changes
}

fn alter_credentials(
    request: &codec::AlterUserScramCredentialsRequest,
    response: Option<&codec::AlterUserScramCredentialsResponse>,
) -> Changes {
    let codes = codes(response, |it| it.results.iter().map(|it| (&it.user, it.error_code)));
    if let Some(users) = user_import::from_request(request) {
        let changes = users.iter().zip(&request.upsertions).map(|(user, upsertion)| {
            let verb = if user.may_replace { "import and replace" } else { "import" };
            (format!("{verb} user {}", user.name), codes.get(&upsertion.name).copied())
        });
        return changes.collect();
    }
    let deletions = request.deletions.iter().map(|it| ("delete", &it.name, it.mechanism));
    let upsertions = request.upsertions.iter().map(|it| ("set", &it.name, it.mechanism));
    let changes = deletions.chain(upsertions).map(|(verb, user, mechanism)| {
        let mechanism = ScramMechanism::from_code(mechanism).map_or("unknown", |it| it.name());
        (format!("{verb} the {mechanism} credential of user {user}"), codes.get(user).copied())
    });
    changes.collect()
}

fn alter_quotas(
    request: &codec::AlterClientQuotasRequest,
    response: Option<&codec::AlterClientQuotasResponse>,
) -> Changes {
    let entries = request.entries.iter().enumerate().filter(|_| !request.validate_only);
    let changes = entries.map(|(index, entry)| {
        let quotas = join(entry.ops.iter().map(|it| match it.remove {
            true => format!("delete {}", it.key),
            false => format!("set {}={}", it.key, it.value),
        }));
        let entity = join(entry.entity.iter().map(|it| match &it.entity_name {
            Some(name) => format!("{} {name}", it.entity_type),
            None => format!("default {}", it.entity_type),
        }));
        let code = response.and_then(|it| it.entries.get(index)).map(|it| it.error_code);
        (format!("{quotas} for {entity}"), code)
    });
    changes.collect()
}

fn update_features(
    request: &codec::UpdateFeaturesRequest,
    response: Option<&codec::UpdateFeaturesResponse>,
) -> Changes {
    let changes = request.feature_updates.iter().filter(|_| !request.validate_only).map(|it| {
        let text = format!("set feature {} to level {}", it.feature, it.max_version_level);
        (text, response.map(|it| it.error_code))
    });
    changes.collect()
}

fn alter_reassignments(
    request: &codec::AlterPartitionReassignmentsRequest,
    response: Option<&codec::AlterPartitionReassignmentsResponse>,
) -> Changes {
    if request.unknown_tagged_fields.contains_key(&request::VALIDATE_MOVES_TAG) {
        return Vec::new();
    }
    let codes = codes(response, |it| {
        it.responses.iter().flat_map(|topic| {
            topic.partitions.iter().map(|it| ((&topic.name, it.partition_index), it.error_code))
        })
    });
    let overall = response.map(|it| it.error_code).filter(|code| *code != 0);
    let mut changes = Vec::new();
    for topic in &request.topics {
        changes.extend(topic.partitions.iter().map(|it| {
            let partition = partition(&topic.name, it.partition_index);
            let text = match &it.replicas {
                Some(ids) => {
                    format!("reassign {partition} to {}", join(ids.iter().map(|id| id.to_string())))
                }
                None => format!("cancel the reassignment of {partition}"),
            };
            (text, overall.or(codes.get(&(&topic.name, it.partition_index)).copied()))
        }));
    }
    changes
}

fn elect_leaders(
    request: &codec::ElectLeadersRequest,
    response: Option<&codec::ElectLeadersResponse>,
) -> Changes {
    let kind = if request.election_type == 0 { "preferred" } else { "unclean" };
    // Only the response lists the partitions if the request is for all of them.
    let Some(response) = response.filter(|it| it.error_code == 0) else {
        return vec![(format!("{kind} leader elections"), response.map(|it| it.error_code))];
    };
    let mut changes = Vec::new();
    for topic in &response.replica_election_results {
        let results = topic.partition_result.iter();
        let needed = results.filter(|it| it.error_code != ErrorCode::ElectionNotNeeded.code());
        changes.extend(needed.map(|it| {
            let partition = partition(&topic.topic, it.partition_id);
            (format!("{kind} leader election for {partition}"), Some(it.error_code))
        }));
    }
    changes
}

fn unregister_broker(
    request: &codec::UnregisterBrokerRequest,
    response: Option<&codec::UnregisterBrokerResponse>,
) -> Changes {
    vec![(format!("unregister broker {}", request.broker_id.0), response.map(|it| it.error_code))]
}

fn add_voter(
    request: &codec::AddRaftVoterRequest,
    response: Option<&codec::AddRaftVoterResponse>,
) -> Changes {
    vec![(format!("add voter {}", request.voter_id), response.map(|it| it.error_code))]
}

fn remove_voter(
    request: &codec::RemoveRaftVoterRequest,
    response: Option<&codec::RemoveRaftVoterResponse>,
) -> Changes {
    vec![(format!("remove voter {}", request.voter_id), response.map(|it| it.error_code))]
}

fn delete_groups(
    request: &codec::DeleteGroupsRequest,
    response: Option<&codec::DeleteGroupsResponse>,
) -> Changes {
    let codes = codes(response, |it| it.results.iter().map(|it| (&it.group_id, it.error_code)));
    let groups = request.groups_names.iter();
    groups.map(|id| (format!("delete group {}", id.as_str()), codes.get(id).copied())).collect()
}

fn delete_offsets(
    request: &codec::OffsetDeleteRequest,
    response: Option<&codec::OffsetDeleteResponse>,
) -> Changes {
    let codes = codes(response, |it| {
        it.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|it| ((&topic.name, it.partition_index), it.error_code))
        })
    });
    let overall = response.map(|it| it.error_code).filter(|code| *code != 0);
    let (group, mut changes) = (repeated(&request.group_id), Vec::new());
    for topic in &request.topics {
        changes.extend(topic.partitions.iter().map(|it| {
            let partition = partition(&topic.name, it.partition_index);
            let code = overall.or(codes.get(&(&topic.name, it.partition_index)).copied());
            (format!("delete the offset for {partition} of group {group}"), code)
        }));
    }
    changes
}

fn write_markers(
    request: &codec::WriteTxnMarkersRequest,
    response: Option<&codec::WriteTxnMarkersResponse>,
) -> Changes {
    let codes = codes(response, |it| {
        it.markers.iter().flat_map(|marker| {
            marker.topics.iter().flat_map(move |topic| {
                let key = move |index| (marker.producer_id.0, &topic.name, index);
                topic.partitions.iter().map(move |it| (key(it.partition_index), it.error_code))
            })
        })
    });
    let mut changes = Vec::new();
    for marker in &request.markers {
        let id = marker.producer_id.0;
        for topic in &marker.topics {
            changes.extend(topic.partition_indexes.iter().map(|index| {
                let partition = partition(&topic.name, *index);
                let code = codes.get(&(id, &topic.name, *index)).copied();
                (format!("end the transaction of producer {id} in {partition}"), code)
            }));
        }
    }
    changes
}

/// Returns a response's error codes by the keys of their items. If a request repeats a key, a
/// success wins, so that a repetition can't hide a change.
fn codes<R, K: Ord, I: Iterator<Item = (K, i16)>>(
    response: Option<R>,
    items: impl FnOnce(R) -> I,
) -> BTreeMap<K, i16> {
    let mut codes = BTreeMap::new();
    for (key, code) in response.map(items).into_iter().flatten() {
        let known = codes.entry(key).or_insert(code);
        if code == 0 {
            *known = 0;
        }
    }
    codes
}

/// Formats `key=value`, and hides the value unless the setting is known not to be a secret.
fn setting(key: &str, value: &Option<StrBytes>) -> String {
    let property = TopicSettings::property(key).or_else(|| NodeSettings::property(key));
    let is_public = property.is_some_and(|property| property.kind != Kind::Secret);
    let value = if is_public { value.as_deref().unwrap_or_default() } else { Secret::HIDDEN };
    format!("{key}={value}")
}

fn config_resource(kind: i8, name: &str) -> String {
    match (kind, repeated(name)) {
        (TOPIC, name) => format!("topic {name}"),
        (BROKER, "") => "all brokers".to_owned(),
        (BROKER, name) => format!("broker {name}"),
        (_, name) => format!("resource {name} of type {kind}"),
    }
}

fn partition(topic: &str, index: i32) -> String {
    format!("{}-{index}", repeated(topic))
}

/// Truncates a name that a request has once and its descriptions have many times. A valid topic
/// name is shorter.
fn repeated(name: &str) -> &str {
    &name[..name.floor_char_boundary(256)]
}

fn join(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::api_versions::{Route, TABLE};

    use super::*;

    #[test]
    fn every_api_of_the_controller_is_audited_unless_it_only_reads() {
        let forwarded = TABLE.iter().filter(|api| api.route == Route::Forward);
        let unaudited = forwarded.filter(|api| for_api(api.key).is_none()).map(|api| api.name);
        assert_eq!(unaudited.collect::<Vec<_>>(), ["DescribeQuorum"]);
    }
}
