//! Reads the numbers of partitions and replicas that a user has entered.

use std::num::IntErrorKind;

use tidelog_client::Cluster;

use crate::{
    command_error::{Exit, Failure},
    text::count,
};

/// Parses a number of partitions or replicas. `+2` is refused, because it may mean two more.
pub fn parse_count(text: &str) -> Result<i32, String> {
    match text.parse::<i32>() {
        Ok(_) if text.starts_with('+') => {
            Err(format!("expected the total without a sign, such as 6, not the increase {text}"))
        }
        Ok(number @ 1..) => Ok(number),
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => {
            Err(format!("{text} is far more than any cluster allows"))
        }
        Ok(_) | Err(_) => Err(format!("expected a whole number of at least 1, not {text}")),
    }
}

/// Converts a number of replicas to the protocol's type. The controller checks those that fit.
pub async fn replication_factor(
    cluster: &mut Cluster,
    replicas: Option<i32>,
) -> Result<Option<i16>, Failure> {
    let Some(replicas) = replicas else { return Ok(None) };
    if let Ok(factor) = i16::try_from(replicas) {
        return Ok(Some(factor));
    }
    cluster.refresh(Some(&[])).await?;
    let nodes = count(cluster.metadata.brokers.len() as u64, "running node");
    let why = format!(
        "{replicas} replicas are too many: each needs a node of its own, and the cluster has \
         {nodes}"
    );
    Err(Failure::new(Exit::Usage, why))
}
