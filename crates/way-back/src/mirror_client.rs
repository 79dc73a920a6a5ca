//! Sends a mirror's requests to this cluster's active controller.

use std::cell::Cell;

use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    mirror::send,
};
use tidelog_client::{Cluster, RetryPolicy};
use tidelog_protocol::extensions::mirror::{
    MirrorReport, MirrorRequest, MirrorResponse, WayBackReport, WayBackTopics,
};

use crate::brokers::{Brokers, Result, Trouble};

pub(crate) struct MirrorClient {
    name: String,
    brokers: Brokers,
    cluster: Cell<Option<Cluster>>,
    is_deleted: Cell<bool>,
}

impl MirrorClient {
    pub fn new(name: &str, brokers: &Brokers) -> MirrorClient {
        MirrorClient {
            name: name.to_owned(),
            brokers: brokers.separate(),
            cluster: Cell::default(),
            is_deleted: Cell::default(),
        }
    }

    /// Returns whether the last response said that the mirror doesn't exist.
    pub fn is_deleted(&self) -> bool {
        self.is_deleted.get()
    }

    pub async fn topics(&self, pattern: Option<&str>) -> Result<WayBackTopics> {
        let topics = pattern.map(str::to_owned);
        let request = MirrorRequest::ListWayBack { name: self.name.clone(), topics };
        self.call(&request).await?.way_back_topics.ok_or_else(incomplete)
    }

    pub async fn report(&self, report: WayBackReport) -> Result<()> {
        self.call(&MirrorRequest::ReportWayBack { name: self.name.clone(), report }).await.map(drop)
    }

    pub async fn describe(&self, with_partitions: bool) -> Result<MirrorReport> {
        let name = Some(self.name.clone());
        let mut response = self.call(&MirrorRequest::Describe { name, with_partitions }).await?;
        response.mirrors.pop().ok_or_else(incomplete)
    }

    pub async fn end(&self, pattern: Option<&str>) -> Result<()> {
        let topics = pattern.map(str::to_owned);
        self.call(&MirrorRequest::EndWayBack { name: self.name.clone(), topics }).await.map(drop)
    }

    /// Returns whether the cluster responds as only Tidelog does.
    pub async fn is_tidelog(&self) -> bool {
        let request = MirrorRequest::Describe { name: None, with_partitions: false };
        matches!(self.call_once(&request).await, Ok(Some(_)))
    }

    async fn call(&self, request: &MirrorRequest) -> Result<MirrorResponse> {
        let result = self.call_once(request).await;
        self.is_deleted.set(matches!(result, Err(Failure::Message { exit: Exit::NotFound, .. })));
        match result {
            Ok(Some(response)) => Ok(response),
            Ok(None) => Err(Trouble::lasting(
                "the cluster of -b has no mirrors",
                "-b must name Tidelog, and --source-config Kafka",
            )),
            Err(Failure::Message {
                exit: Exit::Unavailable | Exit::Retriable, message, ..
            }) => Err(Trouble::passing(format!("Tidelog: {message}"))),
            Err(Failure::Message { exit: Exit::Refused, message, .. }) => {
                Err(Trouble::lasting(message, self.brokers.side.grant("Alter on the cluster")))
            }
            Err(Failure::Message { message, .. }) => {
                let remedy = advice![suggest("mirror describe"), " lists the mirrors"];
                Err(Trouble::lasting(message, remedy.to_string()))
            }
            Err(Failure::BrokenPipe | Failure::Silent(_)) => Err(incomplete()),
        }
    }

    /// Keeps the connection only if the request succeeds.
    async fn call_once(
        &self,
        request: &MirrorRequest,
    ) -> std::result::Result<Option<MirrorResponse>, Failure> {
        let cluster = match self.cluster.take().filter(|cluster| !cluster.bootstrap.is_closed()) {
            Some(cluster) => cluster,
            None => {
                let config = self.brokers.endpoint.config.clone();
                Cluster::connect(self.brokers.servers(), config, RetryPolicy::NEVER).await?
            }
        };
        let response = send(&cluster, request).await?;
        self.cluster.set(Some(cluster));
        Ok(response)
    }
}

fn incomplete() -> Trouble {
    Trouble::passing("Tidelog's response is incomplete")
}
