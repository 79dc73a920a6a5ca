//! A pool of buffers for large reads and writes, aligned for direct I/O. They are reused, because
//! faulting in fresh memory costs more than the read.
//!
//! Most buffers use huge pages if the kernel has them. The disk sees a buffer as a list of
//! physically contiguous segments, and small pages give hundreds per megabyte. A virtual machine's
//! disk was 50% faster with few segments than with many.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use memmap2::{Advice, MmapMut};

use tidelog_base::lock;

/// Buffer capacities are rounded up to a multiple of this, so that a buffer fits later reads too.
const STEP_BYTES: usize = 512 << 10;
/// The step for buffers of less than half of `STEP_BYTES`, and the smallest buffer worth pooling.
pub const SMALL_STEP_BYTES: usize = 16 << 10;
/// The maximum total size of the idle buffers in the pool.
const IDLE_BYTES_MAX: usize = 16 << 20;
/// The size of a huge page, in bytes.
pub const HUGE_PAGE_BYTES: usize = 2 << 20;

/// A pool of idle buffers for disk I/O.
#[derive(Debug, Default)]
pub struct DiskBuffers {
    /// The idle buffers, with the most recently returned one last.
    idle: Mutex<Vec<Mapping>>,
}

impl DiskBuffers {
    /// Takes a buffer of `bytes` bytes from the pool. It may still contain data from an earlier
    /// read.
    pub fn take(self: &Arc<Self>, bytes: usize) -> DiskBuffer {
        let capacity = Mapping::bytes_for(bytes);
        let mut idle = lock(&self.idle);
        // Skip much larger buffers, which would hold more memory than the read is accounted for.
        let enough = capacity..=capacity + step_for(bytes);
        let fits = |mapping: &Mapping| enough.contains(&mapping.bytes);
        let found = idle.iter().rposition(fits).map(|at| idle.remove(at));
        drop(idle);
        let mapping = found.unwrap_or_else(|| Mapping::new(capacity));
        DiskBuffer { mapping: Some(mapping), bytes, pool: Arc::clone(self) }
    }

    /// Releases all idle buffers to the operating system.
    pub fn clear(&self) {
        lock(&self.idle).clear();
    }

    fn put(&self, mapping: Mapping) {
        if mapping.bytes > IDLE_BYTES_MAX {
            return;
        }
        let mut idle = lock(&self.idle);
        idle.push(mapping);
        let mut bytes: usize = idle.iter().map(|mapping| mapping.bytes).sum();
        // Evict the oldest buffers, whose sizes have not been requested recently.
        while bytes > IDLE_BYTES_MAX {
            bytes -= idle.remove(0).bytes;
        }
    }
}

fn step_for(bytes: usize) -> usize {
    if bytes < STEP_BYTES / 2 { SMALL_STEP_BYTES } else { STEP_BYTES }
}

/// An anonymous memory mapping that backs one buffer.
#[derive(Debug)]
struct Mapping {
    memory: MmapMut,
    /// The start of the buffer in the mapping, aligned to a huge page if it uses any.
    start: usize,
    bytes: usize,
}

impl Mapping {
    /// Returns the capacity of a buffer for `bytes`. A huge page is fully allocated at first touch,
    /// so the size is rounded up to one only if more than three quarters of it would be used.
    fn bytes_for(bytes: usize) -> usize {
        let bytes = bytes.next_multiple_of(step_for(bytes));
        bytes.max((bytes + HUGE_PAGE_BYTES / 4 - 1) / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES)
    }

    fn new(bytes: usize) -> Mapping {
        let huge_bytes = bytes / HUGE_PAGE_BYTES * HUGE_PAGE_BYTES;
        // The padding before the first huge page is never touched, so it uses no memory.
        let spare = if huge_bytes > 0 { HUGE_PAGE_BYTES } else { 0 };
        let memory =
            MmapMut::map_anon(bytes + spare).expect("cannot allocate memory for a read buffer");
        let start = if huge_bytes > 0 { memory.as_ptr().align_offset(HUGE_PAGE_BYTES) } else { 0 };
        assert!(
            start <= spare,
            "aligning a buffer to a huge page needs {start} bytes, but only {spare} are spare"
        );
        // Ignore failure, because small pages work too.
        let _ = memory.advise_range(Advice::HugePage, start, huge_bytes);
        Mapping { memory, start, bytes }
    }
}

/// An aligned buffer that returns to its pool when dropped.
#[derive(Debug)]
pub struct DiskBuffer {
    /// The buffer's memory; `None` only while it is being dropped.
    mapping: Option<Mapping>,
    bytes: usize,
    pool: Arc<DiskBuffers>,
}

impl DiskBuffer {
    /// Creates a buffer outside any shared pool, for a caller that keeps it.
    pub fn unpooled(bytes: usize) -> DiskBuffer {
        Arc::<DiskBuffers>::default().take(bytes)
    }

    /// Returns the buffer's bytes, to read into.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        let mapping =
            self.mapping.as_mut().expect("a pooled buffer must own its memory until it is dropped");
        &mut mapping.memory[mapping.start..][..self.bytes]
    }

    /// Converts the buffer into `Bytes`. It returns to the pool when the last slice is dropped.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for DiskBuffer {
    fn as_ref(&self) -> &[u8] {
        let mapping =
            self.mapping.as_ref().expect("a pooled buffer must own its memory until it is dropped");
        &mapping.memory[mapping.start..][..self.bytes]
    }
}

impl Drop for DiskBuffer {
    fn drop(&mut self) {
        self.pool.put(
            self.mapping.take().expect("a pooled buffer must own its memory until it is dropped"),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::DIRECT_ALIGN;

    fn idle(buffers: &DiskBuffers) -> Vec<usize> {
        lock(&buffers.idle).iter().map(|mapping| mapping.bytes).collect()
    }

    #[test]
    fn a_buffer_returns_to_the_pool_when_its_last_slice_is_dropped() {
        let buffers = Arc::new(DiskBuffers::default());
        let mut buffer = buffers.take(STEP_BYTES / 2);
        assert!(buffer.bytes_mut().as_ptr().addr().is_multiple_of(DIRECT_ALIGN));
        buffer.bytes_mut().fill(7);
        let slice = buffer.freeze().slice(10..20);
        assert_eq!((&slice[..], idle(&buffers)), (&[7; 10][..], vec![]));
        drop(slice);
        assert_eq!(idle(&buffers), [STEP_BYTES]);
        drop(buffers.take(STEP_BYTES));
        assert_eq!(idle(&buffers), [STEP_BYTES]);
        buffers.clear();
        assert_eq!(idle(&buffers), []);
    }

    #[test]
    fn a_small_read_does_not_keep_a_large_buffer() {
        let buffers = Arc::new(DiskBuffers::default());
        drop(buffers.take(STEP_BYTES * 4));
        drop(buffers.take(STEP_BYTES));
        drop(buffers.take(1000));
        assert_eq!(idle(&buffers), [STEP_BYTES * 4, STEP_BYTES, SMALL_STEP_BYTES]);
    }

    #[test]
    fn the_pool_is_bounded_and_evicts_its_oldest_buffers() {
        let buffers = Arc::new(DiskBuffers::default());
        let third = IDLE_BYTES_MAX / 3;
        let taken = [third, third, third, IDLE_BYTES_MAX / 2].map(|bytes| buffers.take(bytes));
        drop(taken);
        let waiting = idle(&buffers);
        assert_eq!(waiting.len(), 2);
        assert!(waiting[1] == IDLE_BYTES_MAX / 2, "the last to come back: {waiting:?}");
    }
}
