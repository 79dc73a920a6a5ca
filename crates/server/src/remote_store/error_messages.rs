//! Turns the errors of `object_store` into short messages that name the setting to check.
//!
//! Architecture invariant: of a response, a message quotes only the status and the error code. The
//! rest may repeat the request's credentials.

use std::{error::Error as StdError, io, iter};

use object_store::{Error, client::HttpError};
use tidelog_broker::remote_store::StoreError;
use tokio_rustls::rustls;

use super::{
    azure, google,
    location::{Bucket, Cloud, CloudOptions, StoreLocation, URL},
    responses::{BadResponse, PENDING_COPY},
    s3::REGION,
};
use crate::data_dir::owner::access_advice;

/// The most characters of an error's text.
const CAUSE_CHARS_MAX: usize = 200;
/// The error codes of Google and Azure for an object that a policy protects, in lower case.
const LOCKED_CODES: [&str; 4] = [
    "retentionpolicynotmet",
    "objectunderactivehold",
    "blobimmutableduetopolicy",
    "blobimmutableduetolegalhold",
];

/// Returns what a failed request means to the broker.
pub fn explain(location: &StoreLocation, error: &Error) -> StoreError {
    match (location, error) {
        (_, Error::InvalidPath { .. }) => StoreError::Failed("invalid object key".to_owned()),
        (StoreLocation::Bucket(bucket), _) => bucket.explain(error),
        (_, Error::NotFound { .. }) => StoreError::NotFound,
        (_, Error::AlreadyExists { .. }) => StoreError::AlreadyExists,
        (StoreLocation::Directory { path, .. }, _) => {
            let (cause, path) = (root_cause(error), path.display());
            let advice = access_advice(&cause);
            StoreError::Failed(format!("{cause}; check the directory {path} ({URL}){advice}"))
        }
    }
}

/// Like [`explain`], but tells a refused delete from a store that doesn't work.
pub fn explain_delete(location: &StoreLocation, error: &Error) -> StoreError {
    let is_refused = match bad_response(error) {
        Some(bad @ BadResponse::Refused { status: 200 | 403 | 409 | 412, .. }) => {
            !bad.is_transient()
        }
        Some(_) => false,
        None => find_cause::<io::Error>(error)
            .is_some_and(|it| it.kind() == io::ErrorKind::PermissionDenied),
    };
    match explain(location, error) {
        StoreError::Failed(text) if is_refused => StoreError::DeleteDenied(text),
        other => other,
    }
}

/// Returns whether a request failed because Azure is still copying the blob.
pub fn is_pending_copy(error: &Error) -> bool {
    matches!(bad_response(error), Some(BadResponse::Refused { code, .. }) if code == PENDING_COPY)
}

/// Returns whether a read failed because its range starts at or after the object's end.
pub fn is_past_the_end(error: &Error) -> bool {
    match bad_response(error) {
        Some(response) => matches!(response, BadResponse::Refused { status: 416, .. }),
        None => innermost_text(error).starts_with("Wanted range starting at"),
    }
}

/// Returns the innermost cause of an error, in a form that may be shown.
pub fn root_cause(error: &Error) -> String {
    match bad_response(error) {
        Some(response) => response.to_string(),
        None => {
            let text = innermost_text(error);
            text.chars().take_while(|c| !c.is_control()).take(CAUSE_CHARS_MAX).collect()
        }
    }
}

/// Returns the response that has caused an error, unless the library has only failed to decode it.
fn bad_response(error: &Error) -> Option<BadResponse> {
    find_cause(error).cloned().or_else(|| {
        // The library exports no type with the status or the body.
        let text = innermost_text(error);
        let rest = text.strip_prefix("Server returned non-2xx status code: ")?;
        Some(BadResponse::refused(rest.get(..3)?.parse().ok()?, rest))
    })
}

fn find_cause<T: StdError + 'static>(error: &Error) -> Option<&T> {
    causes(error).find_map(<dyn StdError>::downcast_ref)
}

fn innermost_text(error: &Error) -> String {
    causes(error).last().map(ToString::to_string).unwrap_or_default()
}

/// Returns an error and its causes. The `source` of an I/O error skips the error that it wraps.
fn causes(error: &Error) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    iter::successors(Some(error as &dyn StdError), |&cause| {
        match cause.downcast_ref::<io::Error>() {
            Some(wrapper) => wrapper.get_ref().map(|inner| inner as &dyn StdError),
            None => cause.source(),
        }
    })
}

impl Bucket {
    /// Explains why the client can't be created.
    pub(super) fn explain_setup(&self, error: &Error) -> StoreError {
        let what = match self.access.options {
            // The cause may quote the key.
            CloudOptions::Google(_) => format!(
                "check that {} or the file in {} has a service account's key",
                google::KEY,
                google::FILE_VARIABLE
            ),
            CloudOptions::Azure(_) => format!("{}; check the AZURE_* variables", root_cause(error)),
            CloudOptions::S3(_) => format!("{}; check the AWS_* variables", root_cause(error)),
        };
        StoreError::Failed(format!(
            "cannot create the client for {}: {what}, and that the system has CA certificates",
            self.server()
        ))
    }

    /// Explains a failure to get instance credentials. `None` stands for a timeout.
    pub(super) fn explain_credentials(&self, error: Option<&Error>) -> StoreError {
        let Cloud { identity, instance_credentials, keys, .. } = self.cloud();
        let cause = error.map_or("no response".to_owned(), root_cause);
        StoreError::Failed(format!(
            "cannot get the credentials of a {identity} ({instance_credentials}): {cause}; give \
             the machine or pod a {identity}, or set {keys}"
        ))
    }

    fn explain(&self, error: &Error) -> StoreError {
        let (server, endpoint, cause) = (self.server(), self.cloud().endpoint, root_cause(error));
        let exists = matches!(error, Error::AlreadyExists { .. });
        StoreError::Failed(match bad_response(error) {
            Some(BadResponse::Refused { status, code }) => match (status, code.as_str()) {
                (404, "NoSuchKey" | "BlobNotFound") => return StoreError::NotFound,
                // Any other 409 says that concurrent writes conflicted, not that one has succeeded.
                (304 | 412, _) | (409, "BlobAlreadyExists") if exists => {
                    return StoreError::AlreadyExists;
                }
                _ if LOCKED_CODES.contains(&&*code.to_ascii_lowercase()) => {
                    return StoreError::Locked(format!(
                        "{server} responded {cause}: a retention policy or a legal hold locks the \
                         object; set backup.retention.ms to at least the policy's period"
                    ));
                }
                _ => format!("{server} responded {cause}: {}", self.advice(status, &code)),
            },
            None if find_cause::<HttpError>(error).is_some() => match find_cause(error) {
                Some(rustls::Error::InvalidCertificate(_)) => format!(
                    "cannot verify {server}: {cause}; check {endpoint}, or name the file of its \
                     CA in SSL_CERT_FILE"
                ),
                _ => format!("no response from {server}: {cause}; check the store and {endpoint}"),
            },
            // One key of a batch, whose response has passed the check.
            None if matches!(error, Error::NotFound { .. }) => return StoreError::NotFound,
            Some(BadResponse::Incomplete) | None => {
                let what = BadResponse::Incomplete;
                format!("{server} sent {what}; check the store's health and {endpoint}")
            }
        })
    }

    /// Returns what to do about a refusal. The clouds' error codes don't conflict.
    fn advice(&self, status: u16, code: &str) -> String {
        let Cloud { bucket, endpoint, identity, instance_credentials, keys, .. } = self.cloud();
        let (name, is_s3) = (&self.name, matches!(self.access.options, CloudOptions::S3(_)));
        let keys = match self.access.has_key {
            true => keys,
            false => &*format!("the {identity} ({instance_credentials})"),
        };
        match (status, code) {
            (_, "NoSuchBucket" | "InvalidBucketName" | "ContainerNotFound") => {
                format!("the {bucket} {name} doesn't exist; create it, or change {URL}")
            }
            (_, "InvalidAccessKeyId") => format!("the access key is unknown; check {keys}"),
            (_, "SignatureDoesNotMatch") => format!("the secret key is wrong; check {keys}"),
            (_, "AuthenticationFailed") if !is_s3 => {
                format!("the login failed; check {keys}, {} and this node's clock", azure::ACCOUNT)
            }
            (_, "AuthenticationRequired") => {
                format!("the login failed; check {keys} and this node's clock")
            }
            (_, "ExpiredToken" | "InvalidToken") if is_s3 => "renew AWS_SESSION_TOKEN".to_owned(),
            (_, "RequestTimeTooSkewed") => "correct this node's clock".to_owned(),
            (_, "AuthorizationHeaderMalformed" | "InvalidRegion") => format!("check {REGION}"),
            (301 | 307, _) if is_s3 => {
                format!("the bucket {name} is in another region; set {REGION}")
            }
            (401 | 403, _) | (_, "AccessDenied") => format!(
                "access is denied; {keys} must be valid, and allow reading, writing, deleting and \
                 listing in the {bucket} {name}{}",
                if is_s3 { ", and the use of its KMS key if it has one" } else { "" }
            ),
            (_, code) if code.starts_with("KMS") => "check the bucket's KMS key".to_owned(),
            (429, _) | (_, "SlowDown" | "ServerBusy") => "the store throttles requests; lower \
                remote.log.manager.copy.max.bytes.per.second or \
                remote.log.manager.fetch.max.bytes.per.second"
                .to_owned(),
            (501, _) => "the store must support conditional writes and batch deletes".to_owned(),
            (500.., _) | (200 | 409, _) => "check the store's health".to_owned(),
            (_, "") if is_s3 => format!("this is not an S3 response; check {endpoint}"),
            _ => format!("check {URL} and {endpoint}"),
        }
    }
}
