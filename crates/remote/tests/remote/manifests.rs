//! Tests that manifests and pages list the chunks that were appended, or else return an error.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::{collection::vec, prelude::*};
use tidelog_remote::{
    Extent, FormatError, Manifest, ObjectKind,
    manifest::{decode_page, extents_from},
};
use tidelog_types::{LeaderEpoch, Offset};

use crate::examples::{chunk, damaged, id, resealed};

/// Returns a manifest with a page for offsets 0 to 19 and a chunk for 25 to 29, and the page.
fn manifest_and_page() -> (Manifest, Bytes) {
    let mut manifest = Manifest {
        extents: vec![chunk(0..10, 100, 8), chunk(10..20, 200, 6), chunk(25..30, 400, 7)],
        last_epoch: LeaderEpoch(4),
        snapshot: Bytes::from_static(b"state"),
    };
    let page = manifest.take_page(2, id(50)).expect("two chunks fill a page");
    (manifest, page)
}

/// Generates chunks in offset order, some with a gap before them.
fn any_chunks() -> impl Strategy<Value = Vec<Extent>> {
    vec((0..2_i64, 1..1000_i64, 1..1_u64 << 30, -1..i64::MAX), 1..20).prop_map(|shapes| {
        let mut end = 0;
        let next = |(gap, records, bytes, ms)| {
            end += gap + records;
            chunk(end - records..end, bytes, ms)
        };
        shapes.into_iter().map(next).collect()
    })
}

proptest! {
    #[test]
    fn a_manifest_and_its_pages_read_back_every_appended_chunk(
        chunks in any_chunks(),
        page_chunks in 1..6_usize,
        last_epoch in any::<i32>(),
        snapshot in vec(any::<u8>(), 0..40),
    ) {
        let (last_epoch, snapshot) = (LeaderEpoch(last_epoch), snapshot.into());
        let mut manifest = Manifest { extents: Vec::new(), last_epoch, snapshot };
        let mut pages = BTreeMap::new();
        for (number, chunk) in (1 << 40..).zip(&chunks) {
            manifest.append(chunk.clone());
            pages.extend(manifest.take_page(page_chunks, id(number)).map(|it| (id(number), it)));
            let decoded = Manifest::decode(id(0), &manifest.encode(id(0)));
            prop_assert_eq!((decoded.as_ref(), manifest.end()), (Ok(&manifest), chunk.end));
        }
        let listed = manifest.extents.iter().flat_map(|extent| match extent.kind {
            ObjectKind::Page => decode_page(extent, &pages[&extent.id]).expect("an intact page"),
            _ => vec![extent.clone()],
        });
        prop_assert_eq!(pages.len(), chunks.len() / page_chunks);
        prop_assert_eq!(Vec::from_iter(listed), chunks);
    }
}

#[test]
fn a_page_sums_up_its_chunks_and_is_taken_only_when_full() {
    let (mut manifest, page) = manifest_and_page();
    let index = 0..page.len() as u64;
    let summary = Extent { kind: ObjectKind::Page, id: id(50), index, ..chunk(0..20, 300, 8) };
    assert_eq!(manifest.take_page(2, id(51)), None);
    assert_eq!(manifest.extents, [summary, chunk(25..30, 400, 7)]);
}

#[test]
fn an_extent_stays_until_the_start_has_reached_its_end() {
    for (offset, expected) in
        [(0, &[0, 25][..]), (19, &[0, 25]), (20, &[25]), (29, &[25]), (30, &[])]
    {
        let starts = |extents: &[Extent]| Vec::from_iter(extents.iter().map(|it| it.start.0));
        let (mut manifest, _) = manifest_and_page();
        assert_eq!(starts(extents_from(&manifest.extents, Offset(offset))), expected, "{offset}");
        manifest.truncate_from_start(Offset(offset));
        assert_eq!(starts(&manifest.extents), expected, "{offset}");
    }
}

#[test]
#[should_panic(expected = "overlaps offset 30")]
fn a_chunk_that_overlaps_the_last_one_is_never_appended() {
    manifest_and_page().0.append(chunk(29..40, 1, 1));
}

#[test]
fn every_flipped_bit_and_every_other_length_of_a_manifest_or_a_page_is_damage() {
    let (manifest, page) = manifest_and_page();
    for bytes in damaged(&manifest.encode(id(9))) {
        let decoded = Manifest::decode(id(9), &bytes);
        assert!(matches!(decoded, Err(FormatError::Damaged(_))), "{bytes:?}: {decoded:?}");
    }
    for bytes in damaged(&page) {
        let decoded = decode_page(&manifest.extents[0], &bytes);
        assert!(matches!(decoded, Err(FormatError::Damaged(_))), "{bytes:?}: {decoded:?}");
    }
}

#[test]
fn an_intact_object_under_another_key_is_damage() {
    let (manifest, page) = manifest_and_page();
    let longer = Extent { end: Offset(21), ..manifest.extents[0].clone() };
    for (error, expected) in [
        (
            Manifest::decode(id(8), &manifest.encode(id(9))).err(),
            "it has the contents of another object",
        ),
        (Manifest::decode(id(50), &page).err(), "its type is wrong"),
        (decode_page(&longer, &page).err(), "it differs from the remote log's metadata"),
    ] {
        assert_eq!(error, Some(FormatError::Damaged(expected)));
    }
}

#[test]
fn a_manifest_with_impossible_extents_is_damage_despite_its_checksum() {
    let page = Extent { kind: ObjectKind::Page, ..chunk(10..20, 1, 1) };
    for (extents, expected) in [
        (
            vec![chunk(0..10, 1, 1), chunk(9..20, 1, 1)],
            "the offsets that it lists are out of order",
        ),
        (vec![chunk(0..10, 1, 1), page], "the offsets that it lists are out of order"),
        (vec![chunk(5..5, 1, 1)], "it lists an empty range"),
        (vec![chunk(-1..5, 1, 1)], "it has a negative offset"),
        (vec![chunk(0..5, 1 << 60, 1)], "it lists an impossible size"),
    ] {
        let bytes = Manifest { extents, ..Manifest::default() }.encode(id(9));
        assert_eq!(Manifest::decode(id(9), &bytes), Err(FormatError::Damaged(expected)));
    }
}

#[test]
fn a_manifest_of_a_later_release_is_not_called_damaged() {
    let bytes = resealed(&manifest_and_page().0.encode(id(9)), |bytes| bytes[5] = 2);
    assert_eq!(Manifest::decode(id(9), &bytes), Err(FormatError::NewerVersion(2)));
}
