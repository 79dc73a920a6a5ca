//! Tests where recovery ends a small log, for each kind of damage to its frames.

use std::sync::Arc;

use super::*;
use crate::{
    chain::{BLOCK_BYTES, ChainFile, FileHeader},
    checksum::crc32c,
    env::{Caching, FileSystem as _, OpenMode, mem::MemFileSystem, write_all_at},
};

const EPOCH: u64 = 0xfeed_beef;

/// A minimal frame format for tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TinyFrame {
    sequence: u64,
    durable_through: u64,
}

impl TinyFrame {
    fn encode(self, epoch: u64) -> Vec<u8> {
        let payload = self.sequence.to_le_bytes();
        let mut bytes = [&TinyFrame::MAGIC[..], &crc32c(&[&payload]).to_le_bytes()].concat();
        for field in [epoch, self.sequence, self.durable_through] {
            bytes.extend_from_slice(&field.to_le_bytes());
        }
        bytes.extend_from_slice(&crc32c(&[&bytes]).to_le_bytes());
        bytes.extend_from_slice(&payload);
        bytes.resize(FRAME_ALIGN, 0);
        bytes
    }
}

impl Frame for TinyFrame {
    const HEADER_BYTES: usize = 36;
    const MAGIC: [u8; 4] = *b"TINY";
    const EPOCH_AT: usize = 8;
    const SEQUENCE_AT: usize = 16;

    fn read(header: &[u8]) -> Option<TinyFrame> {
        let (fields, crc) = header.split_at(32);
        let field = |at: usize| u64::from_le_bytes(fields[at..at + 8].try_into().unwrap());
        (crc == crc32c(&[fields]).to_le_bytes())
            .then(|| TinyFrame { sequence: field(16), durable_through: field(24) })
    }

    fn is_intact(header: &[u8], payload: &[u8]) -> bool {
        header[4..8] == crc32c(&[payload]).to_le_bytes()
    }

    fn sequence(&self) -> u64 {
        self.sequence
    }

    fn durable_through(&self) -> u64 {
        self.durable_through
    }

    fn payload_bytes(&self) -> usize {
        8
    }
}

/// A kind of damage to the frame with the given sequence.
#[derive(Debug, Clone, Copy)]
enum Damage {
    Payload(u64),
    Header(u64),
    Zeros(u64),
}

/// Returns frames 1 to 6 in groups of two. Each frame records that the earlier groups were synced.
fn frames() -> Vec<TinyFrame> {
    (1..=6)
        .map(|sequence| TinyFrame { sequence, durable_through: (sequence - 1) / 2 * 2 })
        .collect()
}

fn position(sequence: u64) -> u64 {
    BLOCK_BYTES * ((sequence - 1) / 2 + 1) + (sequence - 1) % 2 * FRAME_ALIGN as u64
}

/// Builds a file of 8 blocks with these frames, and then damages it.
fn file(frames: &[TinyFrame], damage: &[Damage]) -> Arc<ChainFile> {
    let fs = MemFileSystem::new();
    let file = fs.open("log".as_ref(), OpenMode::CreateNew, Caching::Buffered).unwrap();
    file.set_len(8 * BLOCK_BYTES).unwrap();
    let write = |bytes: &[u8], position| {
        write_all_at(&*file, &mut [std::io::IoSlice::new(bytes)], position).unwrap();
    };
    let first_sequence = frames.first().map_or(1, |frame| frame.sequence);
    for frame in frames {
        write(&frame.encode(EPOCH), position(frame.sequence + 1 - first_sequence));
    }
    for damage in damage {
        match *damage {
            Damage::Payload(sequence) => write(&[0xff], position(sequence) + 40),
            Damage::Header(sequence) => write(&[0xff], position(sequence) + 31),
            Damage::Zeros(sequence) => write(&[0; FRAME_ALIGN], position(sequence)),
        }
    }
    let header = FileHeader { number: 1, epoch: EPOCH, first_sequence, predecessor: 0 };
    let (path, bytes) = ("log".into(), 8 * BLOCK_BYTES);
    let has_lost_blocks = false.into();
    Arc::new(ChainFile {
        header,
        is_own_header_lost: false,
        is_header_missing: false,
        path,
        bytes,
        file,
        has_lost_blocks,
    })
}

/// Runs recovery. Returns one letter per kept frame (`w` intact, `d` damaged, `-` lost), the
/// truncated sequences, and the next sequence.
fn recovered(files: &[Arc<ChainFile>], proven_durable_through: u64) -> (String, Vec<u64>, u64) {
    let scan = scan::<TinyFrame, _>(files, ScanRange::ALL, |frame, payload| {
        assert_eq!(payload, frame.sequence.to_le_bytes());
    });
    let judged = split_torn_tail(scan.unwrap(), proven_durable_through);
    let letters = |(item, _): &(ScanItem<TinyFrame, ()>, FrameLocation)| match item {
        ScanItem::Intact(..) => "w".to_owned(),
        ScanItem::Damaged(_) => "d".to_owned(),
        ScanItem::Lost { from, to } => "-".repeat((to - from + 1) as usize),
    };
    let sequences = |item: &ScanItem<TinyFrame, ()>| item.first_sequence()..=item.last_sequence();
    let cut = judged.truncated.iter().flat_map(|(item, _)| sequences(item)).collect();
    (judged.kept.iter().map(letters).collect(), cut, judged.next_sequence)
}

#[test]
fn only_a_frame_not_known_to_be_synced_can_be_torn() {
    use Damage::{Header, Payload, Zeros};
    // Frame 5 is the first that no later frame proves to be synced.
    let cases: [(&[Damage], u64, &str, &[u64]); 14] = [
        (&[], 0, "wwwwww", &[]),
        (&[Payload(4)], 0, "wwwdww", &[]),
        (&[Header(4)], 0, "www-ww", &[]),
        (&[Zeros(3), Zeros(4)], 0, "ww--ww", &[]),
        (&[Payload(6)], 0, "wwwww", &[6]),
        (&[Header(6)], 0, "wwwww", &[6]),
        (&[Payload(5)], 0, "wwww", &[5, 6]),
        (&[Header(5)], 0, "wwww", &[5, 6]),
        (&[Zeros(6)], 0, "wwwww", &[]),
        (&[Payload(6)], 6, "wwwwwd", &[]),
        (&[Zeros(6)], 6, "wwwww-", &[]),
        (&[Header(5), Header(6)], 5, "wwww-", &[]),
        (&[Zeros(4), Zeros(5)], 4, "www-", &[5, 6]),
        (&[], 8, "wwwwww--", &[]),
    ];
    for (damage, vouched_through, kept, cut) in cases {
        let next_sequence = cut.first().copied().unwrap_or(kept.len() as u64 + 1);
        let expected = (kept.to_owned(), cut.to_vec(), next_sequence);
        let found = recovered(&[file(&frames(), damage)], vouched_through);
        assert_eq!(found, expected, "{damage:?}, vouched through {vouched_through}");
    }
}

#[test]
fn a_file_ends_where_the_next_one_begins() {
    let (first, second) = (frames()[..4].to_vec(), frames()[2..].to_vec());
    let files = |damage: &[Damage]| [file(&first, damage), file(&second, &[])];
    assert_eq!(recovered(&files(&[]), 0), ("wwwwww".to_owned(), vec![], 7));
    assert_eq!(recovered(&files(&[Damage::Zeros(2)]), 0), ("w-wwww".to_owned(), vec![], 7));
    let [_, alone] = files(&[]);
    assert_eq!(recovered(&[alone], 0), ("wwww".to_owned(), vec![], 7));
}

#[test]
fn old_frames_in_a_recycled_file_are_not_part_of_the_log() {
    let file = file(&frames()[..4], &[]);
    let old = TinyFrame { sequence: 5, durable_through: 4 }.encode(EPOCH + 1);
    let mut slices = [std::io::IoSlice::new(&old)];
    write_all_at(&*file.file, &mut slices, position(5)).unwrap();
    let (kept, _, _) = recovered(&[file], 0);
    assert_eq!(kept, "wwww");
}
