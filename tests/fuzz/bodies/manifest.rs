//! Fuzzes the readers of manifests and pages. What they accept must be in order, encode again, and
//! be safe for paging and retention.

use tidelog_remote::{
    Extent, Manifest, ObjectKind,
    manifest::{decode_page, extents_from},
    retention::Retention,
};
use tidelog_types::Offset;

use super::{
    envelope::{ID, extent, number_at, seal},
    input::Input,
};

/// Where a page's body has its first start offset, and how far from its end its last end offset.
const PAGE_RANGE_POSITIONS: (usize, usize) = (17, 48);

/// Runs one input: a byte that selects a manifest or a page, a byte for the limits of retention,
/// and the object's body. Returns the number of extents that were decoded.
pub fn run(data: &[u8]) -> usize {
    let mut input = Input(data);
    let (is_page, limit) = (input.byte() % 2 == 1, input.byte());
    let body = input.rest();
    let _unsealed = Manifest::decode(ID, data);
    let extents = if is_page { page(body) } else { manifest(body) };
    let Some(extents) = extents else { return 0 };
    assert!(extents.iter().all(|it| Offset(0) <= it.start && it.start < it.end));
    assert!(extents.is_sorted_by(|a, b| a.end <= b.start));
    for (number, extent) in extents.iter().enumerate() {
        assert_eq!(extents_from(&extents, extent.start), &extents[number..]);
    }
    let limit = i64::from(limit) - 1;
    let retention =
        Retention { retention_ms: limit, retention_bytes: limit, now_ms: 1000, hold: None };
    let start = retention.new_start(&extents, 100);
    let (first_end, last_end) = (extents[0].end, extents[extents.len() - 1].end);
    assert!(start.is_none_or(|start| (first_end..=last_end).contains(&start)));
    extents.len()
}

fn page(body: &[u8]) -> Option<Vec<Extent>> {
    let (first, last) = PAGE_RANGE_POSITIONS;
    let (start, end) = (number_at(body, first), number_at(body, body.len().saturating_sub(last)));
    let chunks =
        decode_page(&extent(ObjectKind::Page, start, end, 0), &seal(b"TLpg", body)).ok()?;
    assert!(chunks.iter().all(|it| it.kind == ObjectKind::Chunk), "a page lists a page");
    Some(chunks)
}

fn manifest(body: &[u8]) -> Option<Vec<Extent>> {
    let manifest = Manifest::decode(ID, &seal(b"TLmf", body)).ok()?;
    assert_eq!(Manifest::decode(ID, &manifest.encode(ID)).as_ref(), Ok(&manifest));
    let mut paged = manifest.clone();
    if let Some(object) = paged.take_page(2, ID) {
        let number = manifest.extents.partition_point(|it| it.kind == ObjectKind::Page);
        let chunks = decode_page(&paged.extents[number], &object);
        assert_eq!(chunks.as_deref(), Ok(&manifest.extents[number..number + 2]));
    }
    Some(manifest.extents)
}
