//! Hands each thread the shared parts that it needs, and no others.

use std::sync::Arc;

use crate::{
    interface::wal_shared::WalShared,
    shared::abort_reader::AbortReader,
    threads::{
        cleaner::CleanerParts,
        preallocator::{PreallocatorParts, SpareFiles},
        readers::ReaderParts,
        remover::RemoverParts,
        scrubber::ScrubberParts,
        spill::SpillParts,
        summary_loader::SummaryLoaderParts,
        writer::WriterParts,
    },
};

impl WalShared {
    pub(crate) fn writer_parts(&self) -> WriterParts {
        WriterParts {
            config: Arc::clone(&self.config),
            metrics: Arc::clone(&self.metrics),
            pool: Arc::clone(&self.pool),
            early_files: self.early_files.clone(),
            budget: Arc::clone(&self.budget),
            queue: Arc::clone(&self.queue),
            disk_space: Arc::clone(&self.disk_space),
            disk_load: Arc::clone(&self.disk_load),
            spill_status: Arc::clone(&self.spill_status),
            shutdown: Arc::clone(&self.shutdown),
            mailbox: self.writer.clone(),
            spill: self.spill.sender(),
            preallocator: self.preallocator.sender(),
        }
    }

    pub(crate) fn spill_parts(&self) -> SpillParts {
        SpillParts {
            config: Arc::clone(&self.config),
            fs: Arc::clone(&self.fs),
            metrics: Arc::clone(&self.metrics),
            files: Arc::clone(&self.files),
            pool: Arc::clone(&self.pool),
            early_files: self.early_files.clone(),
            staging: Arc::clone(&self.staging),
            budget: Arc::clone(&self.budget),
            queue: Arc::clone(&self.queue),
            logs: Arc::clone(&self.logs),
            disk_space: Arc::clone(&self.disk_space),
            disk_load: Arc::clone(&self.disk_load),
            spill_status: Arc::clone(&self.spill_status),
            shutdown: Arc::clone(&self.shutdown),
            reports: Arc::clone(&self.reports),
            mailbox: self.spill.clone(),
            writer: self.writer.sender(),
            preallocator: self.preallocator.sender(),
            remover: self.remover.sender(),
            cleaner: self.cleaner.sender(),
        }
    }

    pub(crate) fn preallocator_parts(self: &Arc<Self>) -> PreallocatorParts {
        PreallocatorParts {
            config: Arc::clone(&self.config),
            fs: Arc::clone(&self.fs),
            pool: Arc::clone(&self.pool),
            early_files: self.early_files.clone(),
            queue: Arc::clone(&self.queue),
            disk_space: Arc::clone(&self.disk_space),
            disk_load: Arc::clone(&self.disk_load),
            shutdown: Arc::clone(&self.shutdown),
            spare_files: Arc::clone(self) as _,
            writer: self.writer.sender(),
        }
    }

    pub(crate) fn remover_parts(&self) -> RemoverParts {
        RemoverParts {
            config: Arc::clone(&self.config),
            fs: Arc::clone(&self.fs),
            metrics: Arc::clone(&self.metrics),
            files: Arc::clone(&self.files),
            early_files: self.early_files.clone(),
            disk_space: Arc::clone(&self.disk_space),
            shutdown: Arc::clone(&self.shutdown),
            mailbox: self.remover.clone(),
            cleaner: self.cleaner.sender(),
            spill: self.spill.sender(),
        }
    }

    pub(crate) fn cleaner_parts(&self) -> CleanerParts {
        CleanerParts {
            config: Arc::clone(&self.config),
            fs: Arc::clone(&self.fs),
            metrics: Arc::clone(&self.metrics),
            files: Arc::clone(&self.files),
            queue: Arc::clone(&self.queue),
            logs: Arc::clone(&self.logs),
            disk_space: Arc::clone(&self.disk_space),
            disk_load: Arc::clone(&self.disk_load),
            damage: Arc::clone(&self.damage),
            aborts: self.abort_reader(),
            shutdown: Arc::clone(&self.shutdown),
            reports: Arc::clone(&self.reports),
            mailbox: self.cleaner.clone(),
            remover: self.remover.sender(),
            spill: self.spill.sender(),
        }
    }

    pub(crate) fn reader_parts(&self) -> ReaderParts {
        ReaderParts {
            config: Arc::clone(&self.config),
            metrics: Arc::clone(&self.metrics),
            files: Arc::clone(&self.files),
            logs: Arc::clone(&self.logs),
            disk_load: Arc::clone(&self.disk_load),
            damage: Arc::clone(&self.damage),
            aborts: self.abort_reader(),
            read_jobs: Arc::clone(&self.read_jobs),
            spill: self.spill.sender(),
        }
    }

    pub(crate) fn scrubber_parts(&self) -> ScrubberParts {
        ScrubberParts {
            config: Arc::clone(&self.config),
            fs: Arc::clone(&self.fs),
            metrics: Arc::clone(&self.metrics),
            logs: Arc::clone(&self.logs),
            damage: Arc::clone(&self.damage),
            shutdown: Arc::clone(&self.shutdown),
        }
    }

    pub(crate) fn summary_loader_parts(&self) -> SummaryLoaderParts {
        SummaryLoaderParts {
            fs: Arc::clone(&self.fs),
            logs: Arc::clone(&self.logs),
            shutdown: Arc::clone(&self.shutdown),
        }
    }

    fn abort_reader(&self) -> AbortReader {
        AbortReader {
            config: Arc::clone(&self.config),
            fs: Arc::clone(&self.fs),
            spill: self.spill.sender(),
        }
    }
}

impl SpareFiles for WalShared {
    fn delete_if_space_is_low(&self) {
        self.free_truncated();
    }
}
