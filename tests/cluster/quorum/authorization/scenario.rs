//! One row of the scenario table, and how it is run.

use std::{collections::BTreeSet, fmt::Debug, io, ops::RangeInclusive};

use kafka_protocol::{messages::ApiKey, protocol::Request};
use tidelog_tests::wire::Wire;

use super::{fixture::Fixture, response_summary::summarize, rights::User};

/// Sends a request in one version as a logged-in user, and returns the response's summary.
type Exchange = Box<dyn Fn(&mut Fixture, &mut Wire, i16) -> io::Result<String>>;

/// The nodes that get a scenario's requests.
#[derive(Debug, Clone, Copy)]
pub enum Target {
    /// The active controller, and a node that must forward to it.
    AnyNode,
    /// The node that leads the topics and coordinates the groups.
    Leader,
    TransactionCoordinator,
}

pub struct Scenario {
    pub api_key: i16,
    pub title: String,
    pub target: Target,
    rights: Vec<&'static str>,
    versions: RangeInclusive<i16>,
    exchange: Exchange,
    /// A part of Kafka's summaries, and what Tidelog's have instead.
    known_difference: Option<(&'static str, &'static str)>,
}

impl Scenario {
    /// Creates a scenario for all versions of a request. `rights` is a comma-separated list.
    pub fn new<R: Request<Response: Debug>>(
        rights: &'static str,
        request: impl Fn(&mut Fixture, i16) -> R + 'static,
    ) -> Scenario {
        Scenario::custom::<R>(rights, move |fixture, wire, version| {
            let response = wire.call(&request(fixture, version), version)?;
            Ok(summarize(&response, &fixture.topic_names))
        })
    }

    /// Creates a scenario that is more than one ordinary request and its response.
    pub fn custom<R: Request>(
        rights: &'static str,
        exchange: impl Fn(&mut Fixture, &mut Wire, i16) -> io::Result<String> + 'static,
    ) -> Scenario {
        Scenario {
            api_key: R::KEY,
            title: format!("{:?}", ApiKey::try_from(R::KEY).expect("a known API")),
            target: Target::AnyNode,
            rights: rights.split_terminator(", ").collect(),
            versions: R::VERSIONS.min..=R::VERSIONS.max,
            exchange: Box::new(exchange),
            known_difference: None,
        }
    }

    /// Distinguishes this scenario from others of its API.
    pub fn case(self, case: &str) -> Scenario {
        Scenario { title: format!("{}, {case}", self.title), ..self }
    }

    pub fn at(self, target: Target) -> Scenario {
        Scenario { target, ..self }
    }

    pub fn versions(self, versions: RangeInclusive<i16>) -> Scenario {
        Scenario { versions, ..self }
    }

    /// Declares that Tidelog's summaries have `tidelog` where Kafka's have `kafka`.
    pub fn differs(self, kafka: &'static str, tidelog: &'static str) -> Scenario {
        Scenario { known_difference: Some((kafka, tidelog)), ..self }
    }

    /// Turns Kafka's summaries into those that are expected of Tidelog.
    pub fn with_known_difference(&self, of_kafka: String) -> String {
        let Some((kafka, tidelog)) = self.known_difference else { return of_kafka };
        assert!(of_kafka.contains(kafka), "{}: the difference is outdated", self.title);
        of_kafka.replace(kafka, tidelog)
    }

    pub fn users(&self) -> BTreeSet<User> {
        let mut users = BTreeSet::from([User::With(Vec::new()), User::With(self.rights.clone())]);
        for right in &self.rights {
            let others = self.rights.iter().copied().filter(|other| other != right);
            users.extend([User::With(others.collect()), User::AllBut(right)]);
        }
        users
    }

    /// Returns a line for each user and each range of versions with the same summary.
    pub fn run(&self, fixture: &mut Fixture, node: usize) -> String {
        let mut lines = String::new();
        for user in self.users() {
            let summaries = self.versions.clone().map(|version| {
                let mut wire = fixture.log_in(node, &user);
                let summary = (self.exchange)(fixture, &mut wire, version);
                (version, summary.unwrap_or_else(|error| failure(&error)))
            });
            for same in summaries.collect::<Vec<_>>().chunk_by(|a, b| a.1 == b.1) {
                let ((first, summary), (last, _)) = (&same[0], &same[same.len() - 1]);
                let summary = if summary.is_empty() { "ok" } else { summary };
                lines += &format!("  {user}, v{first}-{last}: {summary}\n");
            }
        }
        lines
    }
}

fn failure(error: &io::Error) -> String {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    match error.kind() {
        BrokenPipe | ConnectionReset | UnexpectedEof => "closed".to_owned(),
        _ => error.to_string(),
    }
}
