//! Reads the SCRAM users that Apache Kafka has stored, and carries them in a tagged field of
//! AlterUserScramCredentials. No error quotes its input, which has keys.

mod metadata_log;
#[cfg(test)]
mod tests;
mod zookeeper;

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest,
    alter_user_scram_credentials_request::ScramCredentialUpsertion,
};
use tidelog_types::scram_credential::{
    ImportedUser, ScramCredential, ScramMechanism, UserCredentials,
};

pub use self::{
    metadata_log::{LogError, MetadataLog},
    zookeeper::parse_zookeeper_users,
};
use crate::{
    Malformed,
    primitive_types::{Reader, Writer as _},
};

const TAG: i32 = 10_000;

/// A cluster's users by name. Each has at least one credential.
pub type Users = BTreeMap<String, UserCredentials>;

/// Builds a request with one upsertion for each user. Their ordinary mechanism and iteration count
/// are 0, so a server that skips the tag rejects them.
#[must_use]
pub fn to_request(users: &[ImportedUser]) -> AlterUserScramCredentialsRequest {
    let upsertions = users.iter().map(|user| {
        let mut out = vec![u8::from(user.may_replace)];
        out.put_count(true, Some(user.credentials.len()));
        user.credentials
            .iter()
            .for_each(|(mechanism, it)| put_credential(&mut out, *mechanism, it));
        ScramCredentialUpsertion::default()
            .with_name(user.name.clone().into())
            .with_unknown_tagged_field(TAG, out.into())
    });
    AlterUserScramCredentialsRequest::default().with_upsertions(upsertions.collect())
}

/// Returns a request's users if it has only well-formed imports. Any other is an ordinary request.
#[must_use]
pub fn from_request(request: &AlterUserScramCredentialsRequest) -> Option<Vec<ImportedUser>> {
    let users = request.upsertions.iter().map(|upsertion| {
        let reader = &mut Reader::new(upsertion.unknown_tagged_fields.get(&TAG)?);
        let may_replace = reader.int8().ok()? == 1;
        let count =
            reader.required_count(true).ok().filter(|it| *it <= ScramMechanism::ALL.len())?;
        let credentials = (0..count).map(|_| {
            let mechanism = read_mechanism(reader).ok()?;
            Some((mechanism, read_credential(reader).ok()?))
        });
        let credentials = credentials.collect::<Option<_>>()?;
        Some(ImportedUser { name: upsertion.name.to_string(), credentials, may_replace })
    });
    if request.deletions.is_empty() { users.collect() } else { None }
}

/// Writes the fields as Kafka's `UserScramCredentialRecord` has them.
fn put_credential(out: &mut Vec<u8>, mechanism: ScramMechanism, credential: &ScramCredential) {
    out.push(mechanism.code().cast_unsigned());
    for bytes in [&credential.salt, &credential.stored_key, &credential.server_key] {
        out.put_count(true, Some(bytes.len()));
        out.raw(bytes);
    }
    out.put_int32(credential.iterations.cast_signed());
}

fn read_mechanism(reader: &mut Reader<'_>) -> Result<ScramMechanism, Malformed> {
    let code = reader.int8()?;
    ScramMechanism::from_code(code).ok_or_else(|| reader.malformed("unknown SCRAM mechanism"))
}

fn read_credential(reader: &mut Reader<'_>) -> Result<ScramCredential, Malformed> {
    let mut bytes = || {
        let length = reader.required_count(true)?;
        reader.take(length).map(<[u8]>::to_vec)
    };
    let (salt, stored_key, server_key) = (bytes()?, bytes()?, bytes()?);
    Ok(ScramCredential {
        salt,
        stored_key,
        server_key,
        iterations: reader.int32()?.cast_unsigned(),
    })
}
