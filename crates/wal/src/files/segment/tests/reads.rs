//! Property tests that compare segment reads and timestamp searches with a plain list of the
//! batches.

use proptest::prelude::*;

use super::*;

/// The record count, size and timestamp of each batch in a generated log.
type Shapes = Vec<(i32, usize, i64)>;

fn shapes() -> impl Strategy<Value = Shapes> {
    let bytes = prop_oneof![4 => 0..200_usize, 1 => 500..2500_usize];
    prop::collection::vec((1..5_i32, bytes, 0..30_i64), 1..60)
}

/// Builds consecutive batches with these shapes.
fn log(shapes: &Shapes) -> Vec<Entry> {
    let mut base = 0;
    let build = |(count, size, timestamp): &(i32, usize, i64)| {
        let entry = batch(base, *count, *size, base as u8, *timestamp);
        base += i64::from(*count);
        entry
    };
    shapes.iter().map(build).collect()
}

fn end_of(entries: &[Entry]) -> i64 {
    entries.last().map_or(0, |entry| entry.batch_header().next_offset().0)
}

/// Returns the bytes that a read should return: the batches from the one containing `from`, while
/// they end at or below `upper`, fit `max_bytes`, and stay in one segment. `bases` lists the
/// segments' base offsets.
fn expected_read(
    entries: &[Entry],
    bases: &[i64],
    (from, upper, max_bytes, at_least_one): (i64, i64, usize, bool),
) -> Vec<u8> {
    let mut read = Vec::new();
    for entry in entries.iter().filter(|entry| entry.batch_header().next_offset().0 > from) {
        let is_first = read.is_empty();
        let begins_segment = bases.contains(&entry.batch_header().base_offset.0);
        let fits = read.len() + entry.len() <= max_bytes || is_first && at_least_one;
        if !fits || entry.batch_header().next_offset().0 > upper || begins_segment && !is_first {
            break;
        }
        read.extend(bytes_of(std::slice::from_ref(entry)));
    }
    read
}

fn bases(mem_fs: &MemFileSystem) -> Vec<i64> {
    mem_fs.files().iter().filter_map(|path| log_segment::base_of(path)).map(|base| base.0).collect()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 300,
        failure_persistence: None,
        ..Default::default()
    })]
    #[test]
    fn reads_match_a_list_of_batches(
        shapes in shapes(),
        reads in prop::collection::vec((0.0..1.1, 0.0..1.1, 0..4000_usize, any::<bool>()), 1..20),
        pass in 1..20_usize,
        reopen: bool,
    ) {
        let (mem_fs, entries) = (MemFileSystem::new(), log(&shapes));
        let (mut segments, _) = open_at(&mem_fs, 0, 0);
        for some in entries.chunks(pass) {
            segments.append(some).unwrap();
        }
        segments.sync().unwrap();
        let end = end_of(&entries);
        if reopen {
            segments = open_at(&mem_fs, 0, end).0;
        }
        let (reader, bases) = (segments.reader(), bases(&mem_fs));
        for (from, upper, max_bytes, at_least_one) in reads {
            let fraction = |fraction: f64| ((end as f64 * fraction) as i64).min(end);
            let wanted = (fraction(from), fraction(upper), max_bytes, at_least_one);
            let found = reader.read(Offset(wanted.0), Offset(wanted.1), max_bytes, at_least_one);
            let expected = expected_read(&entries, &bases, wanted);
            prop_assert_eq!(found.unwrap().concat(), expected, "{:?}", wanted);
        }
    }

    #[test]
    fn timestamp_searches_match_a_list_of_batches(
        shapes in shapes(),
        searches in prop::collection::vec((-1..32_i64, 0.0..1.1), 1..20),
        start in 0.0..0.5,
        reopen: bool,
    ) {
        let (mem_fs, entries) = (MemFileSystem::new(), log(&shapes));
        let mut segments = filled(&mem_fs, &entries);
        let end = end_of(&entries);
        let start = (end as f64 * start) as i64;
        segments.drop_below(Offset(start), std::time::Duration::ZERO).unwrap();
        if reopen {
            segments = open_at(&mem_fs, start, end).0;
        }
        let reader = segments.reader();
        for (timestamp, upper) in searches {
            let upper = ((end as f64 * upper) as i64).min(end);
            let lies_between = |entry: &&Entry| {
                let batch_header = entry.batch_header();
                batch_header.next_offset().0 > start && batch_header.next_offset().0 <= upper
            };
            let late = |entry: &&Entry| entry.batch_header().max_timestamp >= timestamp;
            let first = entries.iter().filter(lies_between).find(late).cloned();
            let found = only(reader.find_by_timestamp(timestamp, Offset(0), Offset(upper)));
            prop_assert_eq!(found, first, "timestamp {} below {}", timestamp, upper);
            let timestamps =
                entries.iter().filter(lies_between).map(|e| e.batch_header().max_timestamp);
            let greatest = timestamps.max();
            let is_it = |entry: &&Entry| Some(entry.batch_header().max_timestamp) == greatest;
            let first = entries.iter().filter(lies_between).find(is_it).cloned();
            let found = only(reader.find_max_timestamp(None, Offset(0), Offset(upper)));
            prop_assert_eq!(found, first, "greatest below {}", upper);
        }
    }
}
