//! Reads the defaults for topics that the other brokers were started with.
//!
//! They can't change while a broker runs, so each process is queried once. The request is Kafka's
//! DescribeConfigs, relayed like a console's.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bytes::BytesMut;
use kafka_protocol::{
    messages::{
        DescribeConfigsRequest, DescribeConfigsResponse, RequestHeader, ResponseHeader,
        describe_configs_request::DescribeConfigsResource,
    },
    protocol::{Decodable as _, Encodable as _, HeaderVersion as _, StrBytes},
};
use tidelog_base::lock;
use tidelog_metadata::image::BrokerRegistration;
use tidelog_peers::{ClientRequest, Peers, Request, Response};
use tidelog_protocol::ApiKey;
use tidelog_types::{BrokerId, Identity, Principal, Uuid};

use crate::config::{NodeSettings, topic_defaults::broker_keys};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const VERSION: i16 = 4;
/// Kafka's resource type of a broker, and its source of a value from a broker's file.
const BROKER: i8 = 4;
const STATIC_BROKER_CONFIG: i8 = 4;

/// The last response of each broker, with its incarnation id.
#[derive(Default)]
pub(crate) struct StaticDefaults(Mutex<BTreeMap<BrokerId, (Uuid, Arc<NodeSettings>)>>);

impl StaticDefaults {
    /// Returns settings that have only a broker's defaults for topics, or `None` if its registered
    /// process has not responded yet.
    pub async fn of(
        &self,
        peers: &Peers,
        broker: &BrokerRegistration,
    ) -> Option<Arc<NodeSettings>> {
        let id = broker.broker_id;
        let incarnation_id = broker.incarnation_id;
        let known = lock(&self.0).get(&id).filter(|it| it.0 == incarnation_id).cloned();
        if known.is_some() || broker.fenced {
            return known.map(|(_, settings)| settings);
        }
        let settings = Arc::new(query(peers, id).await?);
        lock(&self.0).insert(id, (incarnation_id, Arc::clone(&settings)));
        Some(settings)
    }
}

async fn query(peers: &Peers, broker: BrokerId) -> Option<NodeSettings> {
    let identity = Identity::without_groups(Principal::operator());
    let request = Request::Console { identity, request: encode(broker)? };
    let response = peers.send(broker, request, Instant::now() + RESPONSE_TIMEOUT).await;
    let Ok(Response::Forwarded { mut frame, .. }) = response else { return None };
    ResponseHeader::decode(&mut frame, DescribeConfigsResponse::header_version(VERSION)).ok()?;
    let result = DescribeConfigsResponse::decode(&mut frame, VERSION).ok()?.results.pop();
    let configs = result.filter(|it| it.error_code == 0)?.configs;
    let mut settings = NodeSettings::default();
    for it in configs.iter().flat_map(|config| &config.synonyms) {
        if it.source == STATIC_BROKER_CONFIG {
            settings.set(&it.name, it.value.as_deref()?).ok()?;
        }
    }
    Some(settings)
}

fn encode(broker: BrokerId) -> Option<ClientRequest> {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(BROKER)
        .with_resource_name(StrBytes::from_string(broker.0.to_string()))
        .with_configuration_keys(Some(broker_keys().map(StrBytes::from_static_str).collect()));
    let body = DescribeConfigsRequest::default()
        .with_resources(vec![resource])
        .with_include_synonyms(true);
    let header = RequestHeader::default()
        .with_request_api_key(ApiKey::DescribeConfigs.code())
        .with_request_api_version(VERSION);
    let mut frame = BytesMut::new();
    header.encode(&mut frame, DescribeConfigsRequest::header_version(VERSION)).ok()?;
    body.encode(&mut frame, VERSION).ok()?;
    let client = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    Some(ClientRequest { frame: frame.freeze(), listener: String::new(), client })
}
