//! Sorts the reads of a client's request by shard, and their results back into the request's order.

use std::collections::HashSet;

use tidelog_coordinator::partition_for;
use tidelog_types::ErrorCode;

/// The most reads in one request to a shard, whose limits count only its requests.
pub(super) const READS_MAX: usize = 64;

/// The parts of a client's request that only read. Each shard gets its parts together, because
/// passing a request to a shard takes longer than a read.
pub(crate) struct ReadBatches<Read> {
    /// Each shard's partition and reads.
    pub(crate) batches: Vec<(i32, Vec<Read>)>,
    /// For each part, the index of its batch or its error.
    pub(crate) parts: Vec<Result<usize, ErrorCode>>,
}

impl<Read> ReadBatches<Read> {
    /// Collects each part's id and read, or its error. It rejects a repeated id, because each
    /// result may be as large as a whole group or transaction.
    pub(crate) fn of<'a>(
        shard_count: Option<i32>,
        reads: impl ExactSizeIterator<Item = Result<(&'a str, Read), ErrorCode>>,
    ) -> Self {
        let shards = shard_count.map_or(1, |count| count as usize);
        let batch_len = READS_MAX.min(1 + 3 * reads.len() / (2 * shards));
        let mut seen = HashSet::with_capacity(reads.len());
        let mut batches: Vec<(i32, Vec<Read>)> = Vec::new();
        let mut latest_batches: Vec<Option<usize>> = vec![None; shards];
        let parts = reads.map(|read| {
            let (id, request) = read?;
            if !seen.insert(id) {
                return Err(ErrorCode::InvalidRequest);
            }
            // Without the topic, the client sends FindCoordinator, which creates it.
            let shard = partition_for(id, shard_count.ok_or(ErrorCode::NotCoordinator)?);
            let latest = &mut latest_batches[shard as usize];
            let index = match *latest {
                Some(index) if batches[index].1.len() < READS_MAX => index,
                _ => {
                    batches.push((shard, Vec::with_capacity(batch_len)));
                    *latest.insert(batches.len() - 1)
                }
            };
            batches[index].1.push(request);
            Ok(index)
        });
        let parts = parts.collect();
        ReadBatches { batches, parts }
    }
}

/// Returns each part's result, given the results of the batches.
pub(crate) fn results_of_parts<Response>(
    parts: Vec<Result<usize, ErrorCode>>,
    batches: impl Iterator<Item = Result<Vec<Response>, ErrorCode>>,
) -> impl ExactSizeIterator<Item = Result<Response, ErrorCode>> {
    let mut batches = Vec::from_iter(batches.map(|batch| batch.map(Vec::into_iter)));
    parts.into_iter().map(move |part| match &mut batches[part?] {
        Ok(responses) => Ok(responses.next().expect("each read must have a response")),
        Err(code) => Err(*code),
    })
}
