//! The random operations that a history applies to the WAL, as a broker would.

use super::*;

impl World {
    /// Runs up to `steps` random operations, and returns whether the process is still alive.
    pub(super) fn run_operations(&mut self, steps: u64) -> Result<bool, StopReason> {
        let count = 1 + self.random.below(steps);
        self.failing_sync = None;
        if self.random.percent(35) {
            let sync = self.mem.syncs() + 1 + self.random.below(30);
            let seed = self.random.next();
            self.mem.fail_sync_at(sync, seed);
            self.failing_sync = Some(sync);
        }
        let crash_at = match self.random.percent(70) {
            true => self.random.below(count),
            false => u64::MAX,
        };
        for step in 0..count {
            if step == crash_at {
                let call = self.mem.calls() + 1 + self.random.below(25);
                self.mem.crash_at(call);
            }
            match self.step() {
                Ok(()) => {}
                Err(StopReason::Died(fatal)) => {
                    return self.check_fatal_error(&fatal).map(|()| false);
                }
                Err(violation) => return Err(violation),
            }
            if step % 8 == 7 && !self.mem.is_off() {
                self.check()?;
            }
        }
        Ok(true)
    }

    pub(super) fn step(&mut self) -> Result<(), StopReason> {
        let index = self.random.below(PARTITIONS as u64) as usize;
        self.toggle_resource_limit();
        if self.has_erasures && self.random.percent(10) {
            self.node().wal.run_erasure();
        }
        if self.config.early_bytes_min < u64::MAX && self.random.percent(30) {
            let _ = self.node().steppers.preallocator.step()?;
        }
        match self.random.below(100) {
            0..=29 => self.append(index),
            30..=53 => self.step_writer()?,
            54..=74 => {
                // A spill pass has eleven steps, and other operations may run between any two of
                // them.
                for _ in 0..1 + self.random.below(5) {
                    self.node().steppers.spill.step()?;
                }
                let _ = self.node().steppers.remover.step()?;
            }
            75..=79 => {
                let _ = self.node().steppers.preallocator.step()?;
            }
            80 => self.retain(index),
            81..=85 => self.truncate(index),
            86..=87 => self.reset(index),
            88..=90 => self.raise_high_watermark(index),
            91..=93 => self.advance_log_start(index),
            94 => self.remove(index),
            95..=96 => self.add_again(index),
            97 => self.node().wal.shared().spill.request_spill_of_all(),
            _ => {
                for _ in 0..3 {
                    self.step_writer()?;
                }
            }
        }
        Ok(())
    }

    /// Randomly makes the disk full or descriptors scarce, or lifts that limit.
    pub(super) fn toggle_resource_limit(&mut self) {
        if !matches!(self.fault_mode, FaultMode::DiskFull | FaultMode::FewDescriptors)
            || !self.random.percent(8)
        {
            return;
        }
        if self.random.percent(50) {
            return self.lift_limits();
        }
        trace!(self, "out of room");
        let spare = self.random.below(20_000);
        match self.fault_mode {
            FaultMode::DiskFull => {
                let files = self.mem.files();
                let sizes = files.iter().filter_map(|path| self.mem.contents(path).ok());
                let used: usize = sizes.map(|bytes| bytes.len()).sum();
                self.mem.set_capacity(used as u64 + spare);
            }
            _ => self.mem.set_open_files_max(self.mem.open_files() + spare as usize % 3),
        }
    }

    pub(super) fn lift_limits(&mut self) {
        self.mem.set_capacity(u64::MAX);
        self.mem.set_open_files_max(usize::MAX);
    }

    /// Checks that appends resume automatically once the disk has space again.
    pub(super) fn check_appends_resume(&mut self) -> Result<(), StopReason> {
        self.lift_limits();
        for _ in 0..20 {
            self.step_writer()?;
            self.node().steppers.spill.step()?;
            self.node().steppers.preallocator.step()?;
        }
        match self.node().wal.try_reserve(1) {
            Ok(Some(_)) => Ok(()),
            other => violation(format!("room was made and nobody may append: {other:?}")),
        }
    }

    pub(super) fn node(&mut self) -> &mut Node {
        self.node.as_mut().expect("the node lives")
    }

    fn inner(&mut self, index: usize) -> Arc<LogInner> {
        Arc::clone(&self.node().wal.shared().logs.lock()[&id(index as i32)])
    }

    pub(super) fn next_sequence(&mut self) -> u64 {
        self.node().wal.shared().queue.lock().next_sequence
    }

    pub(super) fn append(&mut self, index: usize) {
        let Some((log, _)) = self.logs.get(&index).cloned() else { return };
        let records = 1 + self.random.below(3) as i32;
        let bytes = match self.random.percent(20) {
            true => 2000 + self.random.below(3000),
            false => 10 + self.random.below(500),
        };
        let entry = batch(log.log_end_offset(), records, bytes as usize, self.next_tag);
        self.next_tag += 1;
        let sequence = self.next_sequence();
        let reserved = self.node().wal.try_reserve(entry.len() as u64);
        let Ok(Some(mut reservation)) = reserved else { return };
        match log.append(EPOCH, vec![entry.clone()], &mut reservation) {
            Ok(()) => {
                trace!(
                    self,
                    "append p{index} {}..{} seq {sequence}",
                    entry.batch_header().base_offset,
                    entry.batch_header().next_offset()
                );
                self.models[index].operations.push(Operation::Append { sequence, entry });
            }
            Err(StorageError::Suspect | StorageError::Closed) => {}
            Err(error) => panic!("an append was refused: {error}"),
        }
        self.update_observer(index);
    }

    pub(super) fn step_writer(&mut self) -> Result<(), StopReason> {
        let stepped = self.node().steppers.writer.step();
        // Everything acknowledged to an observer, and everything that the WAL reports as durable,
        // must survive from now on.
        let durable = self.node().wal.shared().queue.durable_sequence();
        let mut floor = durable;
        let acks_are_durable = self.fault_mode != FaultMode::PageCache;
        for (index, (_, observer)) in self.logs.iter().filter(|_| acks_are_durable) {
            let acknowledged = *lock(&observer.durable_end);
            for operation in &self.models[*index].operations {
                if let Operation::Append { sequence, entry } = operation
                    && entry.batch_header().next_offset() <= acknowledged
                    && self.is_live(*index, entry)
                {
                    floor = floor.max(*sequence);
                }
            }
        }
        trace!(self, "writer: durable {durable} told {floor}");
        self.acknowledged_through = self.acknowledged_through.max(floor);
        stepped?;
        Ok(())
    }

    pub(super) fn is_live(&self, index: usize, entry: &Entry) -> bool {
        self.models[index].expected().batches.iter().any(|batch| batch.header == entry.header)
    }

    pub(super) fn truncate(&mut self, index: usize) {
        let Some((log, observer)) = self.logs.get(&index).cloned() else { return };
        let (start, end) = (log.log_start_offset(), log.log_end_offset());
        if start >= end {
            return;
        }
        let to = start.plus(self.random.below((end.0 - start.0) as u64) as i64);
        let expected = self.models[index].expected();
        let holder = expected.batches.iter().map(Entry::batch_header);
        let mut holders = holder.filter(|batch_header| {
            batch_header.base_offset <= to && to < batch_header.next_offset()
        });
        let Some(holder) = holders.next().filter(|batch_header| batch_header.base_offset >= start)
        else {
            return;
        };
        // As [`LogObserver`](crate::LogObserver) requires, lower the high watermark before
        // truncating.
        let lowered = (*lock(&observer.high_watermark)).min(holder.base_offset);
        *lock(&observer.high_watermark) = lowered;
        let sequence = self.next_sequence();
        let inner = self.inner(index);
        match planted_bugs::truncate(&log, &inner, to) {
            Ok(at) => {
                trace!(self, "truncate p{index} to {at} seq {sequence}");
                assert_eq!(at, holder.base_offset, "a truncation goes to a batch boundary");
                self.models[index].operations.push(Operation::Truncate { sequence, to: at });
                let acknowledged = *lock(&observer.durable_end);
                *lock(&observer.durable_end) = acknowledged.min(at);
            }
            Err(StorageError::Suspect | StorageError::Closed) => {}
            Err(StorageError::Busy) if self.fault_mode == FaultMode::FewDescriptors => {}
            Err(error) => assert!(self.flipped > 0 || self.mem.is_off(), "refused: {error}"),
        }
        self.update_observer(index);
    }

    pub(super) fn reset(&mut self, index: usize) {
        let Some((log, observer)) = self.logs.get(&index).cloned() else { return };
        let start = log.log_end_offset().plus(1 + self.random.below(3) as i64);
        let sequence = self.next_sequence();
        *lock(&observer.high_watermark) = start;
        let inner = self.inner(index);
        if planted_bugs::reset(&log, &inner, start).is_ok() {
            trace!(self, "reset p{index} to {start} seq {sequence}");
            self.models[index].operations.push(Operation::Reset { sequence, start });
        }
        self.update_observer(index);
    }

    pub(super) fn raise_high_watermark(&mut self, index: usize) {
        let Some((log, observer)) = self.logs.get(&index).cloned() else { return };
        let mut high_watermark = lock(&observer.high_watermark);
        let gap = log.durable_end_offset().0 - high_watermark.0;
        if gap > 0 {
            *high_watermark = high_watermark.plus(1 + self.random.below(gap as u64) as i64);
            trace!(self, "high watermark p{index} {high_watermark}");
            let raised = Operation::HighWatermark(*high_watermark);
            self.models[index].operations.push(raised);
        }
    }

    pub(super) fn advance_log_start(&mut self, index: usize) {
        let Some((log, observer)) = self.logs.get(&index).cloned() else { return };
        let high_watermark = *lock(&observer.high_watermark);
        let gap = high_watermark.min(log.durable_end_offset()).0 - log.log_start_offset().0;
        if gap <= 0 {
            return;
        }
        let to = log.log_start_offset().plus(1 + self.random.below(gap as u64) as i64);
        let acknowledged = Arc::clone(&self.models[index].acknowledged_log_start);
        trace!(self, "log start p{index} {to}");
        log.advance_log_start(
            to,
            Box::new(move || {
                let mut acknowledged = lock(&acknowledged);
                *acknowledged = (*acknowledged).max(to);
            }),
        );
    }

    /// Sets random retention limits and runs retention. Test batches have timestamps from 0 to 255
    /// ms, taken from their first byte.
    pub(super) fn retain(&mut self, index: usize) {
        let Some((log, _)) = self.logs.get(&index) else { return };
        let limits = [(-1, 4096), (100, -1), (50, 20_000), (-1, -1)];
        let (retention_ms, retention_bytes) = limits[self.random.below(4) as usize];
        let file_delete_delay = Duration::from_secs(60 * self.random.below(2));
        let settings = LogSettings {
            segment_bytes: 2048,
            segment_ms: 50,
            retention_ms,
            retention_bytes,
            file_delete_delay,
            ..LogSettings::default()
        };
        trace!(self, "retain p{index} {retention_ms} ms, {retention_bytes} bytes");
        let (id, now_ms) = (log.id(), 100 + self.random.below(300) as i64);
        self.node().wal.update_settings(id, settings);
        self.node().wal.run_retention(now_ms);
    }

    pub(super) fn remove(&mut self, index: usize) {
        if self.logs.remove(&index).is_some() {
            trace!(self, "remove p{index}");
            self.node().wal.remove_log(id(index as i32)).expect("it was open");
            self.models[index] = Model::default();
        }
    }

    pub(super) fn add_again(&mut self, index: usize) {
        if self.models[index].exists {
            return;
        }
        let observer = Arc::new(TestObserver::default());
        let settings = LogSettings { segment_bytes: 2048, ..LogSettings::default() };
        match self.node().wal.open_log(id(index as i32), settings, observer.clone()) {
            Ok(log) => {
                trace!(self, "add p{index} again");
                self.models[index].exists = true;
                self.logs.insert(index, (log, observer));
            }
            Err(WalError::Removing { .. }) => {}
            Err(error) => panic!("cannot add a partition: {error}"),
        }
    }

    /// Updates the observer's snapshot and high watermark from the model, as the real partition
    /// would.
    pub(super) fn update_observer(&mut self, index: usize) {
        let Some((log, observer)) = self.logs.get(&index) else { return };
        let expected = self.models[index].expected();
        let end_offset = log.log_end_offset();
        let bytes = state_of(&expected.batches, end_offset);
        *lock(&observer.snapshot) = Some(Snapshot { end_offset, bytes });
        let mut high_watermark = lock(&observer.high_watermark);
        *high_watermark =
            (*high_watermark).max(expected.high_watermark.min(log.durable_end_offset()));
    }
}
