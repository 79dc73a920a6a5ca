//! Reads the source of a mirror with a Kafka client.
//!
//! Architecture invariants:
//! * No request changes the source. `connection` lists all that can be sent. FindCoordinator is not
//!   among them, because it may create the offsets topic.
//! * No response can end the node or hold a call beyond its timeout, and no error has a secret.

mod access;
mod brokers;
mod configs;
mod connection;
mod group_details;
mod groups;
mod partitions;
mod session;
mod topics;

use std::{path::PathBuf, sync::Arc, time::Duration};

use tidelog_broker::{
    config::BrokerSettings,
    mirror::{
        KnownGroups, Source, SourceAccess, SourceConfigs, SourceError, SourceFetch,
        SourceFetchResult, SourceFuture, SourceGroup, SourceListing, SourceOffsetKind,
        SourcePartition, Sources,
    },
};
use tidelog_client::{ClientConfig, ResponseMemory};
use tidelog_types::{BrokerId, Offset, mirror::MIRROR_CLIENT_ID};
use tokio::time::timeout;

pub use self::session::Session;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for all requests of one call, with the delays that the source's quotas impose.
const CALL_TIMEOUT: Duration = Duration::from_mins(2);
/// The largest batch that Kafka accepts by default (`socket.request.max.bytes`). It must arrive
/// even if it can't be stored, so that it stops only its own partition.
const BATCH_BYTES_MAX: usize = 100 << 20;
/// What a fetch response may have besides its largest batch.
const RESPONSE_SLACK_BYTES: usize = 16 << 20;
/// Enough for the metadata of 200,000 partitions.
const RESPONSE_FIELDS_MAX: usize = 1 << 20;

type Result<T> = std::result::Result<T, SourceError>;

/// The sources that the files in `mirror.sources.dir` describe.
#[derive(Clone)]
pub struct FileSources {
    dir: PathBuf,
    node_id: BrokerId,
    /// The settings of all sources, which lack the credentials.
    config: ClientConfig,
}

impl FileSources {
    /// Reads no file yet.
    pub fn new(settings: &BrokerSettings, node_id: BrokerId) -> FileSources {
        let batch_bytes = usize::try_from(settings.wal_file_bytes).unwrap_or(0);
        let config = ClientConfig {
            client_id: MIRROR_CLIENT_ID.to_owned(),
            connect_timeout: CONNECT_TIMEOUT,
            response_bytes_max: batch_bytes.max(BATCH_BYTES_MAX) + RESPONSE_SLACK_BYTES,
            response_fields_max: RESPONSE_FIELDS_MAX,
            // The other half is for `verify`.
            response_memory: Some(ResponseMemory::new(
                settings.mirror_memory_max_bytes.unsigned_abs() / 2,
            )),
            ..ClientConfig::default()
        };
        FileSources { dir: PathBuf::from(&settings.mirror_sources_dir), node_id, config }
    }
}

impl Sources for FileSources {
    fn open(&self, mirror: &str) -> Box<dyn Source> {
        Box::new(Session::new(self.clone(), mirror))
    }
}

impl Source for Session {
    fn topics(&mut self, names: Option<Vec<Arc<str>>>) -> SourceFuture<'_, SourceListing> {
        in_time(topics::list(self.begin_call(), names))
    }

    fn configs(&mut self, topics: Vec<Arc<str>>) -> SourceFuture<'_, Vec<Result<SourceConfigs>>> {
        in_time(configs::read(self.begin_call(), topics))
    }

    fn offsets(
        &mut self,
        kind: SourceOffsetKind,
        partitions: Vec<SourcePartition>,
    ) -> SourceFuture<'_, Vec<Result<Offset>>> {
        in_time(partitions::offsets(self.begin_call(), kind, partitions))
    }

    fn fetch(&mut self, request: SourceFetch) -> SourceFuture<'_, Vec<SourceFetchResult>> {
        // Over a slow link, one response may take any time. The client notices when it stalls.
        Box::pin(partitions::fetch(self.begin_call(), request))
    }

    fn groups(&mut self, known: KnownGroups) -> SourceFuture<'_, Vec<SourceGroup>> {
        in_time(groups::read(self.begin_call(), known))
    }

    fn access(&mut self) -> SourceFuture<'_, SourceAccess> {
        in_time(access::read(self.begin_call(), true))
    }
}

impl Session {
    /// Like [`Source::access`], but a source without an authorizer has its quotas and users too.
    pub fn any_access(&mut self) -> SourceFuture<'_, SourceAccess> {
        in_time(access::read(self.begin_call(), false))
    }
}

fn in_time<'a, T>(call: impl Future<Output = Result<T>> + Send + 'a) -> SourceFuture<'a, T> {
    let call = Box::pin(call);
    Box::pin(async move {
        timeout(CALL_TIMEOUT, call).await.unwrap_or_else(|_| {
            Err(SourceError(format!(
                "the source has not finished its responses in {CALL_TIMEOUT:?}; check its load, \
                 and the quotas of the mirror's user"
            )))
        })
    })
}
