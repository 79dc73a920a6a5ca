//! Checks that a successful response of a store is complete, and reports no error in its body.
//!
//! S3 may send status 200 before it knows the outcome. `object_store` would take an error for an
//! empty listing, and a listing that lacks its continuation token for a whole one.

use quick_xml::{Reader, events::Event};

/// The most characters of an error code.
const CODE_CHARS_MAX: usize = 64;
/// Azure's error code for a blob that it is still copying.
pub const PENDING_COPY: &str = "PendingCopyOperation";

/// What the body of a successful response must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    /// A whole XML document with this root.
    Document(&'static str),
    /// A multipart document with one HTTP response for each of this many deletes.
    Batch(usize),
    /// Anything but an error document.
    NoError,
}

/// The reason why a response doesn't count.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadResponse {
    /// The store has refused the request, or one key of a batch.
    #[error("{status}{}{code}", if code.is_empty() { "" } else { " " })]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The store's error code, or an empty text.
        code: String,
    },
    /// The body is cut short, or is another kind of document.
    #[error("an incomplete or invalid response")]
    Incomplete,
}

/// The parts of an XML document that the check needs.
#[derive(Default)]
struct Outline {
    root: String,
    is_closed: bool,
    has_error: bool,
    is_truncated: bool,
    has_continuation_token: bool,
}

/// Checks the body of a response with status 200 or 202.
pub fn check(expected: Expected, body: &[u8]) -> Result<(), BadResponse> {
    let is_xml = body.trim_ascii_start().starts_with(b"<");
    if expected == Expected::NoError && !is_xml {
        return Ok(());
    }
    let text = String::from_utf8_lossy(body);
    if let Expected::Batch(deletes) = expected {
        return check_batch(&text, deletes);
    }
    let outline = Outline::of(&text);
    if outline.has_error {
        let errors = text.split_inclusive("</Error>").map(|error| BadResponse::refused(200, error));
        return Err(most_urgent(errors).unwrap_or(BadResponse::Incomplete));
    }
    let Expected::Document(root) = expected else { return Ok(()) };
    let can_continue = !outline.is_truncated || outline.has_continuation_token;
    match outline.root == root && outline.is_closed && can_continue {
        true => Ok(()),
        false => Err(BadResponse::Incomplete),
    }
}

/// `object_store` would take a missing response of Azure for a success, and panic at a wrong id.
fn check_batch(text: &str, deletes: usize) -> Result<(), BadResponse> {
    let responses = Vec::from_iter(text.split("\nHTTP/1.1 ").skip(1));
    let mut refusals = Vec::new();
    for response in &responses {
        let status = response.get(..3).and_then(|digits| digits.parse().ok());
        let status = status.ok_or(BadResponse::Incomplete)?;
        let is_missing = status == 404 && !response.contains("ContainerNotFound");
        if !(200..300).contains(&status) && !is_missing {
            refusals.push(BadResponse::refused(status, response));
        }
    }
    most_urgent(refusals.into_iter()).map_or(Ok(()), Err)?;
    let headers = text.lines().filter_map(|line| line.split_once(':'));
    let ids = headers.filter(|(name, _)| name.eq_ignore_ascii_case("content-id"));
    let mut ids = ids.filter_map(|(_, id)| id.trim().parse::<usize>().ok());
    match responses.len() == deletes && ids.all(|id| id < deletes) {
        true => Ok(()),
        false => Err(BadResponse::Incomplete),
    }
}

/// Chooses among the refusals of a batch's keys. A locked key must not hide one that needs a retry.
fn most_urgent(refusals: impl Iterator<Item = BadResponse>) -> Option<BadResponse> {
    refusals.min_by_key(|refusal| !refusal.is_transient())
}

impl BadResponse {
    /// Refuses the bytes of a blob that Azure is still copying, or has failed to copy.
    pub fn unfinished_copy(is_pending: bool) -> BadResponse {
        let code = if is_pending { PENDING_COPY } else { "CopyFailed" };
        BadResponse::Refused { status: 409, code: code.to_owned() }
    }

    /// Takes the first error code from a body. The rest may repeat the request's credentials.
    pub fn refused(status: u16, body: &str) -> BadResponse {
        // Google's batches have JSON.
        let code = body.split_once("<Code>").or_else(|| body.split_once("\"reason\":"));
        let code = code.map_or("", |(_, rest)| rest.trim_start_matches([' ', '"'])).chars();
        let code = code.take_while(char::is_ascii_alphanumeric).take(CODE_CHARS_MAX).collect();
        BadResponse::Refused { status, code }
    }

    /// Returns whether an immediate retry may succeed.
    pub fn is_transient(&self) -> bool {
        let BadResponse::Refused { status, code } = self else { return true };
        matches!(status, 408 | 429 | 500 | 502..=504)
            || ["InternalError", "SlowDown", "ServiceUnavailable", "RequestTimeout"]
                .contains(&&**code)
    }
}

impl Outline {
    /// Reads up to the end of the root, or to the first mistake.
    fn of(text: &str) -> Outline {
        let (mut reader, mut outline) = (Reader::from_str(text), Outline::default());
        reader.config_mut().expand_empty_elements = true;
        let mut open: Vec<String> = Vec::new();
        while !outline.is_closed {
            let content = match reader.read_event() {
                Ok(Event::Start(element)) => {
                    open.push(element.local_name().as_ref().to_owned());
                    outline.root.clone_from(&open[0]);
                    outline.has_error |= open.iter().take(2).any(|name| name == "Error");
                    continue;
                }
                Ok(Event::End(_)) => {
                    open.pop();
                    outline.is_closed = open.is_empty();
                    continue;
                }
                Ok(Event::Text(content)) => content.into_inner(),
                Ok(Event::CData(content)) => content.into_inner(),
                Ok(Event::Eof) | Err(_) => break,
                Ok(_) => continue,
            };
            match (open.get(1).map(String::as_str), content.trim()) {
                (_, "") => {}
                (Some("IsTruncated"), value) => outline.is_truncated = value != "false",
                (Some("NextContinuationToken"), _) => outline.has_continuation_token = true,
                _ => {}
            }
        }
        outline
    }
}
