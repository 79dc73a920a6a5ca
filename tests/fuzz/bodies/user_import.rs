//! Fuzzes the readers of Kafka's users. Each user that one accepts must survive a request.

use bytes::Bytes;
use tidelog_protocol::{
    batch::validation::{crc, split},
    user_import::{MetadataLog, Users, from_request, parse_zookeeper_users, to_request},
};
use tidelog_types::{BatchHeader, Offset, scram_credential::ImportedUser};

/// Runs one input as a snapshot, a segment, the output for ZooKeeper, and the tagged field.
pub fn run(data: &[u8]) {
    let of_zookeeper = parse_zookeeper_users(&String::from_utf8_lossy(data)).ok();
    let found = [replay(data), replay(&with_correct_headers(data)), of_zookeeper];
    let user = |(name, credentials)| ImportedUser { name, credentials, may_replace: false };
    let mut users = Vec::from_iter(found.into_iter().flatten().flatten().map(user));
    assert!(users.iter().all(|user| !user.credentials.is_empty()));

    let mut request = to_request(&[user(Default::default())]);
    let fields = request.upsertions[0].unknown_tagged_fields.values_mut();
    fields.for_each(|field| *field = Bytes::copy_from_slice(data));
    users.extend(from_request(&request).unwrap_or_default());
    assert_eq!(from_request(&to_request(&users)), Some(users));
}

fn replay(file: &[u8]) -> Option<Users> {
    let mut log = MetadataLog::from_snapshot(1, file).unwrap_or_default();
    log.replay_segment(0, file).ok()?;
    log.finish().ok()
}

/// Corrects offsets and checksums, so that changed records reach their parser.
fn with_correct_headers(data: &[u8]) -> Vec<u8> {
    let (mut file, mut base_offset) = (Vec::new(), Offset(0));
    for entry in split(Bytes::copy_from_slice(data)) {
        let crc = crc(&entry.header, &entry.records);
        let header = BatchHeader { base_offset, crc, ..entry.batch_header() };
        base_offset = base_offset.plus(header.records_count.into());
        file.extend_from_slice(&header.encode());
        file.extend_from_slice(&entry.records);
    }
    file
}
