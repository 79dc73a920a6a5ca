//! Writes the `tidelog bench` command that imitates a load.
//!
//! Architecture invariant: pure.

use tidelog_types::BATCH_HEADER_LEN;

use super::load::Load;

/// About what a record takes besides its value.
const RECORD_OVERHEAD_BYTES: f64 = 9.0;
/// Safely below the default of `max.message.bytes`, which the command's topic has.
const BATCH_BYTES_MAX: f64 = 900_000.0;
/// With five requests in flight, a client keeps this rate up to a latency of 20 ms.
const REQUESTS_PER_CLIENT: f64 = 250.0;
const REQUESTS_PER_THREAD: f64 = 20_000.0;

/// Returns a command that sends as many batches and bytes to as many partitions.
///
/// It doesn't compress, because its records would shrink by another factor than the real ones. It
/// names its cluster by a variable: without `-b`, the environment might direct the load at Kafka.
pub(super) fn imitate(load: &Load) -> Option<String> {
    let batches = load.batches.as_ref()?;
    let partitions = load.written_partitions?;
    let batch_bytes = load.written_bytes_per_second? / batches.per_second;

    // A batch that is too large becomes several.
    let parts = (batch_bytes / BATCH_BYTES_MAX).ceil().max(1.0);
    let rate = (batches.per_second * parts).round().max(1.0);
    let records = (batches.records_per_batch / parts).round().max(1.0);
    let record_bytes = (batch_bytes / parts - BATCH_HEADER_LEN as f64) / records;
    let value_bytes = (record_bytes - RECORD_OVERHEAD_BYTES).round().max(1.0);
    let clients = (rate / REQUESTS_PER_CLIENT).ceil();

    let mut command = format!(
        "tidelog bench -b \"$NEW\" --partitions {partitions} --rate {rate} --batch-records \
         {records} --message-size {value_bytes} --concurrency {clients}"
    );
    if rate > REQUESTS_PER_THREAD {
        command += &format!(" --threads {}", (rate / REQUESTS_PER_THREAD).ceil());
    }
    if batches.idempotent >= 0.5 {
        command += " --idempotent";
    }
    if load.running_groups > Some(0) {
        command += " --mode produce-consume";
    }
    Some(command)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mirror_check::load::Batches;

    #[test]
    fn the_command_has_the_batches_and_the_bytes_of_the_load() {
        for (per_second, records_per_batch, batch_bytes, groups, expected) in [
            (100.0, 10.0, 1151.0, 0, "100 --batch-records 10 --message-size 100 --concurrency 1"),
            (0.1, 1.0, 61.0, 0, "1 --batch-records 1 --message-size 1 --concurrency 1"),
            (1.0, 1.0, 1.6e6, 0, "2 --batch-records 1 --message-size 799930 --concurrency 1"),
            (
                30e3,
                1.0,
                170.0,
                1,
                "30000 --batch-records 1 --message-size 100 --concurrency 120 --threads 2 \
                 --idempotent --mode produce-consume",
            ),
        ] {
            let batches = Batches {
                per_second,
                records_per_batch,
                compressed: 1.0,
                idempotent: groups as f64,
                transactional: 0.0,
            };
            let load = Load {
                written_partitions: Some(6),
                written_bytes_per_second: Some(per_second * batch_bytes),
                running_groups: Some(groups),
                batches: Some(batches),
                ..Load::default()
            };
            let expected = format!("tidelog bench -b \"$NEW\" --partitions 6 --rate {expected}");
            assert_eq!(imitate(&load), Some(expected));
            assert_eq!(imitate(&Load { written_bytes_per_second: None, ..load }), None);
        }
    }
}
