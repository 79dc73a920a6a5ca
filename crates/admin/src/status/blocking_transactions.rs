//! Finds the transactions that have kept `read_committed` consumers waiting.

use std::time::Duration;

use serde::Serialize;
use tidelog_client::Cluster;
use tidelog_protocol::extensions::problem_kinds::ProblemKind;
use tokio::time::timeout;

use super::diagnosis::{Finding, StatusFacts};
use crate::{
    advice::{ConnectionFlags, SuggestedCommand, suggest},
    command_error::{Exit, Failure},
    offset_lookup::{Partition, blocked_partitions, by_leader},
    text::printable,
    transaction::{
        abort_command,
        open_in_partitions::{self, OpenTransaction},
        queries::{STATE_TOPIC, Transaction, named_partitions},
        show_age, show_partitions,
    },
};

/// The age from which a transaction is reported. Every transaction blocks readers while it is open.
const AGE_MIN: Duration = Duration::from_secs(5);
/// The timeout if a blocked partition has too few in-sync replicas. Its leader describes the
/// producers only once their writes are committed, which they may never be.
const UNDER_MIN_ISR_TIMEOUT: Duration = Duration::from_secs(3);

/// A transaction behind which the last stable offset of some partitions waits.
#[derive(Debug)]
pub enum BlockingTransaction {
    /// Its coordinator knows it. It has only the partitions in which it has records.
    Known(Transaction),
    Hanging(OpenTransaction),
}

/// A blocking transaction in the report, with the command that ends it.
#[derive(Debug, Serialize)]
pub struct BlockingTransactionRow {
    #[serde(flatten)]
    transaction: Described,
    command: Option<SuggestedCommand>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Described {
    Known(Transaction),
    Hanging {
        /// Always null, because only a coordinator knows the transactional id.
        id: (),
        producer_id: i64,
        producer_epoch: i16,
        #[serde(serialize_with = "named_partitions")]
        partitions: Vec<Partition>,
    },
}

/// Returns the blocking transactions, hanging ones first and then from oldest to newest. Needs the
/// metadata of all topics. Unless a partition is blocked, it sends two requests to each broker.
pub(super) async fn find(
    cluster: &mut Cluster,
    facts: &StatusFacts,
) -> Result<Vec<BlockingTransaction>, Failure> {
    if cluster.topic(STATE_TOPIC).is_none() {
        return Ok(Vec::new());
    }
    let mut partitions: Vec<Partition> = Vec::new();
    for topic in &cluster.metadata.topics {
        let name = topic.name.as_ref().map_or(String::new(), |name| name.to_string());
        partitions.extend(topic.partitions.iter().map(|of| (name.clone(), of.partition_index)));
    }
    let blocked = blocked_partitions(cluster, &partitions).await;
    let may_wait = facts.cluster.partitions.iter().any(|it| {
        it.isr.len() < it.min_isr(&facts.configs)
            && blocked.binary_search(&(it.topic.clone(), it.index)).is_ok()
    });
    let limit = if may_wait { UNDER_MIN_ISR_TIMEOUT } else { Duration::MAX };
    let Ok(open) = timeout(limit, open_in_partitions::find(cluster, &blocked)).await else {
        // Later requests would wait behind the abandoned one.
        by_leader(cluster, &blocked).into_keys().flatten().for_each(|id| cluster.disconnect(id));
        let why = "a partition with too few in-sync replicas has uncommitted writes";
        return Err(Failure::new(Exit::Unavailable, why));
    };
    let open = open?;
    let known = open.known.into_iter().filter(|known| known.age >= Some(AGE_MIN));
    let hanging = open.hanging.into_iter().map(BlockingTransaction::Hanging);
    Ok(hanging.chain(known.map(BlockingTransaction::Known)).collect())
}

impl BlockingTransaction {
    /// Returns whether the transaction should have ended by now. Within its timeout, an application
    /// may keep it open on purpose.
    fn is_problem(&self) -> bool {
        match self {
            BlockingTransaction::Known(known) => known.age > Some(known.timeout),
            BlockingTransaction::Hanging(_) => true,
        }
    }

    pub fn to_finding(&self) -> Finding {
        let what = match self {
            BlockingTransaction::Known(known) => format!(
                "transaction {}, open for {} (timeout {}), blocks read_committed consumers of {}",
                printable(&known.id),
                show_age(known.age.unwrap_or_default()),
                humantime::format_duration(known.timeout),
                show_partitions(&known.partitions),
            ),
            BlockingTransaction::Hanging(open) => format!(
                "a transaction of producer {} that no coordinator knows blocks read_committed \
                 consumers of {} from offset {}",
                open.producer_id,
                show_partitions(std::slice::from_ref(&open.partition)),
                open.first_offset,
            ),
        };
        let command = self.abort_command();
        let remedy = match command {
            Some(_) => "if its producer is gone, abort the transaction",
            None => "wait for the partition leaders to write the transaction's markers",
        };
        let finding =
            Finding::new(ProblemKind::TransactionBlocks, what, remedy).with_command(command);
        finding.warning_if(!self.is_problem())
    }

    pub(super) fn to_row(&self, flags: &ConnectionFlags) -> BlockingTransactionRow {
        let transaction = match self {
            BlockingTransaction::Known(known) => Described::Known(known.clone()),
            BlockingTransaction::Hanging(open) => Described::Hanging {
                id: (),
                producer_id: open.producer_id,
                producer_epoch: open.producer_epoch,
                partitions: vec![open.partition.clone()],
            },
        };
        let command = self.abort_command().map(|command| command.with_flags(flags));
        BlockingTransactionRow { transaction, command }
    }

    /// Returns the command that aborts the transaction, or `None` if its outcome is decided.
    fn abort_command(&self) -> Option<SuggestedCommand> {
        match self {
            BlockingTransaction::Known(known) => {
                known.is_ongoing().then(|| abort_command(&known.id))
            }
            BlockingTransaction::Hanging(OpenTransaction { partition: (topic, index), .. }) => {
                let flags = format!("--topic={topic} --partition={index}");
                Some(suggest("transaction abort").words(flags))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocking_transaction_is_named_with_the_command_that_ends_it() {
        let known = |id: &str, state: &str, age_ms| {
            BlockingTransaction::Known(Transaction {
                id: id.to_owned(),
                state: state.to_owned(),
                producer_id: 7,
                producer_epoch: 0,
                timeout: Duration::from_secs(60),
                start_ms: Some(0),
                age: Some(Duration::from_millis(age_ms)),
                partitions: vec![("t".to_owned(), 0), ("t".to_owned(), 2)],
            })
        };
        let hanging = BlockingTransaction::Hanging(OpenTransaction {
            partition: ("t".to_owned(), 1),
            first_offset: 40,
            producer_id: 7,
            producer_epoch: 0,
            coordinator_epoch: -1,
        });
        for (transaction, is_problem, text, command) in [
            (
                known("-a b", "Ongoing", 9_500),
                false,
                "transaction -a b, open for 9s (timeout 1m), blocks read_committed consumers of \
                 t-0, t-2",
                Some("tidelog transaction abort -- '-a b'"),
            ),
            (
                known("a", "PrepareCommit", 61_000),
                true,
                "transaction a, open for 1m 1s (timeout 1m), blocks read_committed consumers of \
                 t-0, t-2",
                None,
            ),
            (
                hanging,
                true,
                "a transaction of producer 7 that no coordinator knows blocks read_committed \
                 consumers of t-1 from offset 40",
                Some("tidelog transaction abort --topic=t --partition=1"),
            ),
        ] {
            let finding = transaction.to_finding();
            let suggested = finding.command.as_ref().map(ToString::to_string);
            assert_eq!(
                (transaction.is_problem(), finding.text.as_str(), suggested.as_deref()),
                (is_problem, text, command)
            );
        }
    }
}
