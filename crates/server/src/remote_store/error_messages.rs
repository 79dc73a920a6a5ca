//! Turns the errors of `object_store` into short messages that name the setting to check.
//!
//! Architecture invariant: of a response, a message quotes only the status and the error code. The
//! rest may repeat the request's credentials.

use std::{error::Error as StdError, io, iter};

use object_store::{Error, client::HttpError};
use tidelog_broker::remote_store::StoreError;
use tokio_rustls::rustls;

use super::{
    location::{
        Bucket, ENDPOINT, INSTANCE_CREDENTIALS, KEY_ID, REGION, SECRET_KEY, StoreLocation, URL,
    },
    responses::BadResponse,
};

/// The most characters of an error's text.
const CAUSE_CHARS_MAX: usize = 200;

/// Returns what a failed request means to the broker.
pub fn explain(location: &StoreLocation, error: &Error) -> StoreError {
    match (location, error) {
        (_, Error::InvalidPath { .. }) => StoreError::Failed("invalid object key".to_owned()),
        (StoreLocation::S3(bucket), _) => bucket.explain(error),
        (_, Error::NotFound { .. }) => StoreError::NotFound,
        (_, Error::AlreadyExists { .. }) => StoreError::AlreadyExists,
        (StoreLocation::Directory { path, .. }, _) => StoreError::Failed(format!(
            "{}; check the directory {} ({URL})",
            root_cause(error),
            path.display()
        )),
    }
}

/// Explains a failure to get instance credentials. `None` stands for a timeout.
pub fn explain_credentials(error: Option<&Error>) -> StoreError {
    let cause = error.map_or("no response".to_owned(), root_cause);
    StoreError::Failed(format!(
        "cannot get the credentials of a role ({INSTANCE_CREDENTIALS}): {cause}; give the machine \
         or pod a role, or set {KEY_ID} and {SECRET_KEY}"
    ))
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
    /// Returns the server's name in messages.
    pub(super) fn server(&self) -> &str {
        self.endpoint.as_deref().unwrap_or("Amazon S3")
    }

    fn explain(&self, error: &Error) -> StoreError {
        let (server, bucket, cause) = (self.server(), &self.name, root_cause(error));
        let (status, code) = match bad_response(error) {
            Some(BadResponse::Refused { status, code }) => (status, code),
            None if find_cause::<HttpError>(error).is_some() => {
                return StoreError::Failed(match find_cause(error) {
                    Some(rustls::Error::InvalidCertificate(_)) => format!(
                        "cannot verify {server}: {cause}; check {ENDPOINT}, or name the file of \
                         its CA in SSL_CERT_FILE"
                    ),
                    _ => format!(
                        "no response from {server}: {cause}; check the store and {ENDPOINT}"
                    ),
                });
            }
            Some(BadResponse::Incomplete) | None => {
                let what = BadResponse::Incomplete;
                return StoreError::Failed(format!(
                    "{server} sent {what}; check the store's health and {ENDPOINT}"
                ));
            }
        };
        let keys = match self.has_access_key {
            true => format!("{KEY_ID} and {SECRET_KEY}"),
            false => format!("the role ({INSTANCE_CREDENTIALS})"),
        };
        let advice = match (status, code.as_str()) {
            (404, "NoSuchKey") => return StoreError::NotFound,
            // A 409 says that concurrent writes conflicted, not that one has succeeded.
            (304 | 412, _) if matches!(error, Error::AlreadyExists { .. }) => {
                return StoreError::AlreadyExists;
            }
            (_, "NoSuchBucket" | "InvalidBucketName") => {
                format!("the bucket {bucket} doesn't exist; create it, or change {URL}")
            }
            (_, "InvalidAccessKeyId") => format!("the access key is unknown; check {keys}"),
            (_, "SignatureDoesNotMatch") => format!("the secret key is wrong; check {keys}"),
            (_, "ExpiredToken" | "InvalidToken") => "renew AWS_SESSION_TOKEN".to_owned(),
            (_, "RequestTimeTooSkewed") => "correct this node's clock".to_owned(),
            (_, "AuthorizationHeaderMalformed" | "InvalidRegion") => format!("check {REGION}"),
            (301 | 307, _) => format!("the bucket {bucket} is in another region; set {REGION}"),
            (401 | 403, _) | (_, "AccessDenied") => format!(
                "access is denied; {keys} must allow reading, writing, deleting and listing in the \
                 bucket {bucket}, and the use of its KMS key if it has one"
            ),
            (_, code) if code.starts_with("KMS") => "check the bucket's KMS key".to_owned(),
            (429, _) | (_, "SlowDown") => "the store throttles requests; lower \
                remote.log.manager.copy.max.bytes.per.second or \
                remote.log.manager.fetch.max.bytes.per.second"
                .to_owned(),
            (501, _) => "the store must support conditional writes and batch deletes".to_owned(),
            (500.., _) | (200 | 409, _) => "check the store's health".to_owned(),
            (_, "") => format!("this is not an S3 response; check {ENDPOINT}"),
            _ => format!("check {URL} and {ENDPOINT}"),
        };
        StoreError::Failed(format!("{server} responded {cause}: {advice}"))
    }
}
