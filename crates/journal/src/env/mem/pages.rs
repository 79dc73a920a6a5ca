//! A file's bytes in memory, as sparse copy-on-write pages of 4 KiB.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

/// Bytes of a page.
pub(in crate::env) const PAGE: usize = 4096;

/// A sparse byte array. Pages that were never written read as zeros and use no memory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::env) struct Pages {
    len: u64,
    pages: BTreeMap<u64, Arc<[u8; PAGE]>>,
}

impl Pages {
    /// Length in bytes.
    pub(in crate::env) fn len(&self) -> u64 {
        self.len
    }

    /// Numbers of the pages that hold anything.
    pub(in crate::env) fn numbers(&self) -> impl Iterator<Item = u64> {
        self.pages.keys().copied()
    }

    /// Reads up to the end of the data, and returns the number of bytes read.
    pub(in crate::env) fn read(&self, position: u64, buffer: &mut [u8]) -> usize {
        let available = self.len.saturating_sub(position).min(buffer.len() as u64) as usize;
        for (page, within, part) in parts(position, available) {
            match self.pages.get(&page) {
                Some(bytes) => buffer[part].copy_from_slice(&bytes[within]),
                None => buffer[part].fill(0),
            }
        }
        available
    }

    /// Writes bytes, and extends the length if necessary.
    pub(in crate::env) fn write(&mut self, position: u64, bytes: &[u8]) {
        for (page, within, part) in parts(position, bytes.len()) {
            let bytes = &bytes[part];
            if !self.pages.contains_key(&page) && [0; PAGE].starts_with(bytes) {
                continue;
            }
            let page = self.pages.entry(page).or_insert_with(|| Arc::new([0; PAGE]));
            Arc::make_mut(page)[within].copy_from_slice(bytes);
        }
        self.len = self.len.max(position + bytes.len() as u64);
    }

    /// Truncates the data, or extends it with zeros.
    pub(in crate::env) fn set_len(&mut self, len: u64) {
        if len <= self.len {
            self.pages.split_off(&len.div_ceil(PAGE as u64));
            let within = (len % PAGE as u64) as usize;
            if let Some(page) = self.pages.get_mut(&(len / PAGE as u64)) {
                Arc::make_mut(page)[within..].fill(0);
            }
        }
        self.len = len;
    }

    /// Replaces one page with a shared reference to that page of `other`. The length does not
    /// change.
    pub(in crate::env) fn share_page(&mut self, number: u64, other: &Pages) {
        match other.pages.get(&number) {
            Some(page) => self.pages.insert(number, Arc::clone(page)),
            None => self.pages.remove(&number),
        };
    }
}

/// Splits a byte range at page boundaries. Yields the page number, the range within the page, and
/// the range within the whole.
pub(in crate::env) fn parts(
    position: u64,
    len: usize,
) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = position + done as u64;
        let within = (at % PAGE as u64) as usize;
        let some = (PAGE - within).min(len - done);
        let part = (at / PAGE as u64, within..within + some, done..done + some);
        done += some;
        (some > 0).then_some(part)
    })
}
