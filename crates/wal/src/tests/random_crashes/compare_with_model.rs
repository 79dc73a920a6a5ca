//! Compares every partition with its model, byte for byte.

use super::*;

impl World {
    pub(super) fn check(&mut self) -> Result<(), StopReason> {
        for index in 0..PARTITIONS {
            if self.models[index].exists && !self.mem.is_off() {
                self.check_partition(index)?;
            }
        }
        Ok(())
    }

    pub(super) fn check_partition(&mut self, index: usize) -> Result<(), StopReason> {
        let Some((log, _)) = self.logs.get(&index).cloned() else { return Ok(()) };
        let expected = self.models[index].expected();
        let (start, end) = (log.log_start_offset(), log.log_end_offset());
        let is_suspect = matches!(log.read(start, end, 1, true), Err(ReadError::Suspect));
        if is_suspect {
            return Ok(());
        }
        if end != expected.end {
            return violation(format!("p{index} ends at {end}, not at {}", expected.end));
        }
        let acknowledged = *lock(&self.models[index].acknowledged_log_start);
        if start < acknowledged || start > end {
            return violation(format!(
                "p{index} starts at {start}, told {acknowledged}, ends at {end}"
            ));
        }
        self.check_contents(index, &log, &expected)
    }

    /// Only the index covers a batch's leader epoch. So damage to both can't be detected.
    fn is_same_batch(&self, read: &[u8], written: &[u8]) -> bool {
        let may_differ_in_epoch = self.has_flipped_index && self.flipped > 1;
        read == written
            || (may_differ_in_epoch && read[..12] == written[..12] && read[16..] == written[16..])
    }

    /// Checks that every batch from the log start offset on reads back byte for byte, or is
    /// reported as damaged.
    pub(super) fn check_contents(
        &mut self,
        index: usize,
        log: &Log,
        expected: &Expected,
    ) -> Result<(), StopReason> {
        let start = log.log_start_offset();
        let mut next = start;
        let batches =
            expected.batches.iter().filter(|batch| batch.batch_header().next_offset() > start);
        for batch in batches {
            let batch_header = batch.batch_header();
            if batch_header.next_offset() <= next {
                continue;
            }
            match self.read_one(log, next.max(batch_header.base_offset), expected.end) {
                Ok(Some(read)) if self.is_same_batch(&read, &batch_bytes(batch)) => {
                    next = batch_header.next_offset()
                }
                Ok(Some(_)) => return violation(format!("p{index} wrong bytes at {next}")),
                Ok(None) => return violation(format!("p{index} nothing to read at {next}")),
                Err(ReadError::Damaged { range }) if self.flipped > 0 => {
                    if !covers(&range, next.max(batch_header.base_offset)) {
                        return violation(format!("p{index} damage {range:?} is not at {next}"));
                    }
                    next = range.end;
                }
                Err(_) if self.mem.is_off() => return Ok(()),
                Err(ReadError::TooManyOpenFiles)
                    if self.fault_mode == FaultMode::FewDescriptors =>
                {
                    return Ok(());
                }
                Err(error) => return violation(format!("p{index} at {next}: {error}")),
            }
        }
        Ok(())
    }

    /// Reads the bytes of the batch that contains `from`.
    pub(super) fn read_one(
        &mut self,
        log: &Log,
        from: Offset,
        upper: Offset,
    ) -> Result<Option<Vec<u8>>, ReadError> {
        match log.read(from, upper, 1, true)? {
            ReadOutcome::Entries(entries) => Ok(entries.first().map(batch_bytes)),
            ReadOutcome::Cold(read) => {
                let response = Arc::new(Mutex::new(None));
                let done = Arc::clone(&response);
                log.read_cold(read, Box::new(move |read| *lock(&done) = Some(read)))?;
                let reader = &mut self.node().steppers.reader;
                while lock(&response).is_none() {
                    reader.step();
                }
                let read = lock(&response).take().expect("answered")?;
                let bytes: Vec<u8> = read.concat();
                let first = bytes.first_chunk().map(|header| {
                    tidelog_types::BatchHeader::decode(header).batch_bytes() as usize
                });
                Ok(first.map(|first| bytes[..first.min(bytes.len())].to_vec()))
            }
        }
    }
}

fn batch_bytes(entry: &Entry) -> Vec<u8> {
    [&entry.header[..], &entry.records].concat()
}

fn covers(range: &Range<Offset>, offset: Offset) -> bool {
    range.contains(&offset)
}
