//! Resources that have settings, as requests name them.

use std::{collections::BTreeMap, sync::Arc};

use kafka_protocol::protocol::{Encodable, StrBytes};
use tidelog_metadata::{AlterConfigs, Alteration, ControllerError, record::ConfigResource};
use tidelog_net::service::Handled;
use tidelog_types::{BrokerId, ErrorCode};

use super::{
    broker::Broker,
    pending_reply::{PATIENCE, park},
    request_context::{RequestContext, message},
};

/// A topic's settings.
pub(crate) const TOPIC: i8 = 2;
/// A broker's settings; with no name, what holds for every broker.
pub(crate) const BROKER: i8 = 4;
/// How much each part of a broker logs. Refused: one setting of the broker holds for all parts.
pub(crate) const BROKER_LOGGER: i8 = 8;
/// Which metrics clients are asked for (KIP-714).
pub(crate) const CLIENT_METRICS: i8 = 16;
/// A group's settings (KIP-848). Those of classic groups are their members' own.
pub(crate) const GROUP: i8 = 32;

/// Why a request about a resource is refused: the code, and in which words.
pub(crate) type Refusal = (ErrorCode, String);

/// A resource as a request names it, and what the request wants of it.
pub(crate) struct Named<T> {
    pub kind: i8,
    pub name: StrBytes,
    pub wanted: Result<T, Refusal>,
}

/// The resource of this type and name, if this broker knows its settings. Of brokers it knows only
/// its own: others may have been started with anything.
pub(crate) fn known_here(me: BrokerId, kind: i8, name: &str) -> Result<ConfigResource, Refusal> {
    match resource(kind, name)? {
        ConfigResource::Broker(Some(other)) if other != me => {
            let text = format!("Unexpected broker id, expected {me}, but received {name}");
            Err((ErrorCode::InvalidRequest, text))
        }
        found => Ok(found),
    }
}

/// The resource of this type and name.
fn resource(kind: i8, name: &str) -> Result<ConfigResource, Refusal> {
    let refuse = |text: String| Err((ErrorCode::InvalidRequest, text));
    match kind {
        TOPIC => Ok(ConfigResource::Topic(name.to_owned())),
        BROKER if name.is_empty() => Ok(ConfigResource::Broker(None)),
        // One spelling: two resources of one request must not turn out to be the same.
        BROKER => match name.parse::<i32>() {
            Ok(id) if id.to_string() == name => Ok(ConfigResource::Broker(Some(BrokerId(id)))),
            _ => refuse(format!("Node id must be an integer, but it is: {name}")),
        },
        BROKER_LOGGER => refuse(
            "loggers have no levels of their own: set logging.level of the broker".to_owned(),
        ),
        CLIENT_METRICS => refuse("client metrics are not collected yet".to_owned()),
        GROUP => refuse("groups have no settings of their own yet".to_owned()),
        other => refuse(format!("Unknown resource type {other}")),
    }
}

/// What becomes of one resource that a request wants altered.
pub(crate) struct AlterOutcome {
    pub kind: i8,
    pub name: StrBytes,
    pub error_code: i16,
    pub error_message: Option<StrBytes>,
}

/// Has the controller alter what can be altered, and answers for each resource in the order of the
/// request.
pub(crate) fn alter<R: Encodable + 'static>(
    broker: &Arc<Broker>,
    context: RequestContext,
    asked: Vec<Named<Alteration>>,
    validate_only: bool,
    respond: fn(Vec<AlterOutcome>) -> R,
) -> Handled {
    let (alterations, mut outcomes) = split(asked);
    let receiver = broker.controller_for(&context).alter_configs(alterations, validate_only);
    let broker = Arc::clone(broker);
    park(receiver, Some(PATIENCE), move |altered| {
        settle(&mut outcomes, altered.settled());
        let tell = |outcome: Named<()>| {
            let refused = outcome.wanted.err();
            let code = refused.as_ref().map_or(ErrorCode::None, |(code, _)| *code);
            AlterOutcome {
                kind: outcome.kind,
                name: outcome.name,
                error_code: context.error(&broker.metrics, code),
                error_message: refused.map(|(_, text)| message(text)),
            }
        };
        let response = respond(outcomes.into_iter().map(tell).collect());
        context.encode(&broker.metrics, &response)
    })
}

/// What the controller is asked, and what is known without it: why the others are refused.
///
/// Clients ask a broker to alter its own settings. It forwards that, so here may be any broker's.
fn split(asked: Vec<Named<Alteration>>) -> (Vec<AlterConfigs>, Vec<Named<()>>) {
    let mut times: BTreeMap<(i8, StrBytes), usize> = BTreeMap::new();
    asked.iter().for_each(|named| *times.entry((named.kind, named.name.clone())).or_insert(0) += 1);
    let mut alterations = Vec::new();
    let outcome = |Named { kind, name, wanted }: Named<Alteration>| {
        let is_named_once = times.get(&(kind, name.clone())) == Some(&1);
        let checked = match is_named_once {
            true => wanted.and_then(|wanted| Ok((resource(kind, &name)?, wanted))),
            false => {
                let text = "Each resource must appear at most once.".to_owned();
                Err((ErrorCode::InvalidRequest, text))
            }
        };
        let wanted = checked.map(|(resource, alteration)| {
            alterations.push(AlterConfigs { resource, alteration });
        });
        Named { kind, name, wanted }
    };
    let outcomes = asked.into_iter().map(outcome).collect();
    (alterations, outcomes)
}

/// Adds what the controller said of those that it was asked about, in their order.
fn settle(
    outcomes: &mut [Named<()>],
    altered: Result<Vec<Result<(), ControllerError>>, ErrorCode>,
) {
    let asked = outcomes.iter_mut().filter(|outcome| outcome.wanted.is_ok());
    match altered {
        Ok(altered) => {
            for (outcome, altered) in asked.zip(altered) {
                outcome.wanted = altered.map_err(|error| (error.error_code(), error.to_string()));
            }
        }
        Err(code) => {
            asked.for_each(|outcome| outcome.wanted = Err((code, code.text().to_owned())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_and_brokers_have_settings_and_a_broker_knows_its_own() {
        let topic = || Some(ConfigResource::Topic("t".to_owned()));
        let broker = |id| Some(ConfigResource::Broker(id));
        let (one, other) = (Some(BrokerId(1)), Some(BrokerId(2)));
        for (kind, name, expected, is_known) in [
            (TOPIC, "t", topic(), true),
            (BROKER, "", broker(None), true),
            (BROKER, "1", broker(one), true),
            (BROKER, "2", broker(other), false),
            (BROKER, "01", None, false),
            (BROKER, "+1", None, false),
            (BROKER, "one", None, false),
            (BROKER_LOGGER, "1", None, false),
            (CLIENT_METRICS, "m", None, false),
            (GROUP, "g", None, false),
            (0, "", None, false),
            (-1, "t", None, false),
        ] {
            let known = known_here(BrokerId(1), kind, name).ok();
            assert_eq!(known, expected.clone().filter(|_| is_known), "{kind} {name:?}");
            assert_eq!(resource(kind, name).ok(), expected, "{kind} {name:?}");
        }
    }
}
