//! Crashes and recovers a history's node, and checks the guarantees of each recovery.

use super::*;

impl World {
    /// Recovers the node, sometimes crashing during recovery too. Returns `false` if the directory
    /// is rejected as corrupt, which is allowed only after a flipped bit.
    pub(super) fn recover(&mut self, is_last: bool) -> Result<bool, StopReason> {
        if matches!(self.fault_mode, FaultMode::None | FaultMode::DamageCheckpoint) {
            self.check_checkpoint()?;
        }
        let newest_file = self.newest_file();
        planted_bugs::strip_checkpoint(&self.mem, &self.config);
        for attempt in 0.. {
            let crash = !is_last && attempt < 4 && self.random.percent(30);
            if crash {
                let calls = self.mem.calls() + 1 + self.random.below(40);
                self.mem.crash_at(calls);
            }
            match planted_bugs::open(&self.faults, &self.config) {
                Ok(node) if !self.mem.is_off() => {
                    self.mem.crash_at(u64::MAX);
                    if self.is_disk_remote {
                        node.measure_remote_disk();
                    }
                    self.node = Some(node);
                    return self.after_recovery(newest_file).map(|()| true);
                }
                Err(DiskError::Corrupt { path, what }) if self.flipped == 0 => {
                    return violation(format!("{}: {what}", path.display()));
                }
                Err(DiskError::Corrupt { .. }) => return Ok(false),
                Err(DiskError::DiskFull { .. } | DiskError::TooManyOpenFiles { .. })
                    if !self.mem.is_off() =>
                {
                    // Startup failed for lack of resources. Free them and start again, as an
                    // operator would.
                    self.lift_limits();
                    self.mem.kill();
                }
                Err(error) if !self.mem.is_off() => {
                    return violation(format!("the node cannot start: {error}"));
                }
                Ok(_) | Err(_) => {
                    trace!(self, "recovery crashed");
                    self.power_or_kill(65);
                    if matches!(self.fault_mode, FaultMode::None | FaultMode::DamageCheckpoint) {
                        self.check_checkpoint()?;
                    }
                }
            }
        }
        unreachable!("the loop only returns")
    }

    /// Checks that all the data that either checkpoint copy relies on is on disk. This must hold at
    /// every crash.
    pub(super) fn check_checkpoint(&self) -> Result<(), StopReason> {
        let dir = self.config.dir.join("wal");
        let Ok(copies) = CheckpointCopies::read(&self.mem.fork(), &dir) else { return Ok(()) };
        copies.valid.iter().try_for_each(|checkpoint| self.check_copy(checkpoint))?;
        if copies.valid.is_empty() {
            return Ok(());
        }
        let fs: Arc<dyn FileSystem> = Arc::new(self.mem.fork());
        let found = crate::tools::inspect::verify(&fs, &self.config.dir);
        let found =
            found.map_err(|error| StopReason::Violation(format!("verify: {error}")))?.damage;
        match found.iter().find(|damage| damage.path.starts_with(self.config.dir.join("topics"))) {
            Some(damage) => violation(format!("a crash is taken for damage: {damage:?}")),
            None => Ok(()),
        }
    }

    fn check_copy(&self, checkpoint: &Checkpoint) -> Result<(), StopReason> {
        let fs: Arc<dyn FileSystem> = Arc::new(self.mem.fork());
        let files = FileCache::new(Arc::clone(&fs), 16);
        let config = SegmentsConfig::from(LogSettings::default());
        for (id, entry) in checkpoint.partitions.iter().filter(|(_, entry)| !entry.is_removed) {
            let dir = partition_dir(&self.config, *id);
            let start = entry.log_start.min(entry.recovery_point);
            let opened = Segments::open(&files, &dir, entry.recovery_point, start, config);
            let (_, report) = opened.map_err(|e| StopReason::Violation(format!("{id}: {e}")))?;
            if !report.damaged.is_empty() {
                return violation(format!("the checkpoint counts on {id} {:?}", report.damaged));
            }
            for name in &entry.snapshots {
                let is_there = match name.combined_file() {
                    None => matches!(producer_snapshot::read(&*fs, &dir, *name), Ok(Some(_))),
                    Some(file) => {
                        combined_snapshots::read(&*fs, &checkpoint_dir(&self.config.dir), file)
                            .is_ok_and(|entries| entries.contains_key(id))
                    }
                };
                if !is_there {
                    return violation(format!("the checkpoint counts on {id} {name:?}"));
                }
            }
        }
        Ok(())
    }

    /// Returns the number of the newest WAL file, even if a power loss destroyed its own header.
    fn newest_file(&self) -> u64 {
        let dir = wal_dir(&self.config);
        let found = FoundFiles::inspect(&self.mem.fork(), &dir, OWNER, 0).ok();
        let listed = found.and_then(|found| Some(found.chain.last()?.header.number));
        let own = self.wal_files().into_iter().map(|file| file.number);
        own.chain(listed).max().unwrap_or(0)
    }

    pub(super) fn wal_files(&self) -> Vec<FileHeader> {
        let files = self.mem.files().into_iter();
        let wal = files.filter(|path| path.extension().is_some_and(|e| e == "wal"));
        let header = |path: std::path::PathBuf| {
            let bytes = self.mem.contents(path).ok()?;
            FileHeader::decode_block(bytes.first_chunk()?, OWNER).ok()?
        };
        wal.filter_map(header).collect()
    }

    pub(super) fn power_or_kill(&mut self, power_percent: u64) {
        let seed = self.random.next();
        if self.random.percent(power_percent) {
            trace!(self, "*** power loss");
            self.mem.crash(seed);
        } else {
            trace!(self, "*** kill");
            self.mem.kill();
            if self.random.percent(50) {
                self.mem.evict(seed);
            }
        }
    }

    /// Checks that a fatal error is justified by an injected sync failure or a power loss.
    pub(super) fn check_fatal_error(&self, fatal: &str) -> Result<(), StopReason> {
        let has_failed = self.failing_sync.is_some_and(|sync| sync <= self.mem.syncs());
        if has_failed || self.mem.is_off() {
            return Ok(());
        }
        violation(format!("the log gave up without a reason: {fatal}"))
    }

    pub(super) fn crash_node(&mut self) {
        self.logs.clear();
        self.node = None;
        self.power_or_kill(65);
        if self.flipped < 2 && self.random.percent(60) {
            match self.fault_mode {
                FaultMode::None
                | FaultMode::DiskFull
                | FaultMode::FewDescriptors
                | FaultMode::PageCache => {}
                FaultMode::FlipWal => self.flip_frame(),
                FaultMode::FlipSegments => self.flip_segment(),
                FaultMode::DamageCheckpoint => self.damage_checkpoint_copy(),
            }
        }
    }

    /// Checks that recovery kept every acknowledged frame, and rolls the model back to what it
    /// kept.
    ///
    /// Recoveries that crashed after creating a WAL file have also truncated the WAL, and their
    /// idle frames used up sequences. A new file may replace earlier files that held only idle
    /// frames; it then starts at their first sequence.
    pub(super) fn after_recovery(&mut self, newest_file: u64) -> Result<(), StopReason> {
        let begun = self.wal_files().into_iter().filter(|file| file.number > newest_file);
        let seal = begun.map(|file| file.first_sequence).min();
        let node = self.node.as_ref().expect("just opened");
        // The last sequence is recovery's own idle frame.
        let last = node.wal.shared().queue.durable_sequence();
        let kept = seal.map_or(last, |seal| seal.min(last)) - 1;
        trace!(self, "recovered, kept through {kept}: {:?}", node.recovered);
        if self.models.iter().any(|model| model.has_frame_between(kept, self.acknowledged_through))
        {
            return violation(format!("told of {} and kept {kept}", self.acknowledged_through));
        }
        self.acknowledged_through = kept;
        for model in &mut self.models {
            model.forget_above(kept);
        }
        for partition in node.recovered.partitions.clone() {
            let Some(model) = self.models.get(partition.id.partition as usize) else { continue };
            if !model.exists {
                let _ = node.wal.remove_log(partition.id);
                continue;
            }
            if partition.log_start_offset > partition.log_end_offset
                || partition.high_watermark > partition.log_end_offset
            {
                return violation(format!("{partition:?} is not in order"));
            }
            if partition.suspect || !partition.damaged.is_empty() {
                self.check_damage_is_explained(&partition)?;
            }
            let expected = model.expected();
            if partition.high_watermark > expected.high_watermark && !partition.suspect {
                return violation(format!("{partition:?} was never committed that far"));
            }
            if let Some(snapshot) = partition.snapshot.filter(|_| !partition.suspect) {
                let ends =
                    |batch: &Entry| batch.batch_header().next_offset() <= snapshot.end_offset;
                let straddles = expected.batches.iter().any(|batch| {
                    batch.batch_header().base_offset < snapshot.end_offset && !ends(batch)
                });
                if straddles || snapshot.bytes != state_of(&expected.batches, snapshot.end_offset) {
                    return violation(format!("{} has a stale snapshot", partition.id));
                }
            }
        }
        self.open_logs();
        Ok(())
    }

    /// Checks that an injected fault explains why a partition is damaged or suspect.
    pub(super) fn check_damage_is_explained(
        &self,
        partition: &crate::RecoveredPartition,
    ) -> Result<(), StopReason> {
        if self.flipped == 0 {
            return violation(format!("not whole without a reason: {partition:?}"));
        }
        let model = &self.models[partition.id.partition as usize];
        let is_cleared = |lost: &LostHeader| {
            lost.id != partition.id
                && model.has_frame_between(lost.sequence, self.acknowledged_through)
        };
        if partition.suspect && self.lost_headers.iter().all(is_cleared) {
            return violation(format!("suspect without a reason: {partition:?}"));
        }
        Ok(())
    }

    pub(super) fn open_logs(&mut self) {
        let node = self.node.as_ref().expect("open");
        for index in 0..PARTITIONS {
            if self.models[index].exists {
                self.logs.insert(index, node.log(index as i32));
            }
        }
        node.wal.all_known_opened();
        for index in 0..PARTITIONS {
            self.update_observer(index);
        }
    }
}
