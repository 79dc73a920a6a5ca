//! The HTTP client below `object_store`, which reports progress and checks whole responses.

use std::{future::poll_fn, pin::Pin};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt as _;
use hyper::{
    Method, StatusCode,
    body::Body as _,
    header::{CONTENT_TYPE, HeaderValue},
};
use object_store::{
    ClientOptions, PutPayload,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
        HttpResponse, HttpResponseBody, HttpService, ReqwestConnector,
    },
};

use super::{
    responses::{self, BadResponse, Expected},
    stalls::{Progress, Wait},
};

/// The most bytes that a socket takes without sending them: the default of `net.ipv4.tcp_wmem`.
const SOCKET_BUFFER_BYTES_MAX: u64 = 4 << 20;
/// The most memory that is allocated for a response's stated length alone.
const PREALLOCATED_BYTES_MAX: u64 = 32 << 20;

/// Creates the HTTP clients for the store and for its credentials.
#[derive(Debug)]
pub struct CheckedConnector;

#[derive(Debug)]
struct CheckedClient(HttpClient);

/// The last piece of a request's body. The HTTP client drops it once the socket has taken it.
struct LastPiece {
    bytes: Bytes,
    body_bytes: u64,
    progress: Progress,
}

impl HttpConnector for CheckedConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(CheckedClient(ReqwestConnector::default().connect(options)?)))
    }
}

#[async_trait]
impl HttpService for CheckedClient {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (progress, expected) = (Progress::current(), expected_body(&request));
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        watch_upload(request.body_mut(), &progress).await?;
        let (head, body) = self.0.execute(request).await?.into_parts();
        let body = download(body, &progress).await?;
        let copy_status = head.headers.get("x-ms-copy-status").filter(|_| is_read);
        let checked = match head.status {
            _ if copy_status.is_some_and(|it| it != "success") => {
                Err(BadResponse::unfinished_copy(copy_status.is_some_and(|it| it == "pending")))
            }
            StatusCode::OK | StatusCode::ACCEPTED => responses::check(expected, &body),
            // The HTTP client has followed every redirect that names a location.
            StatusCode::MOVED_PERMANENTLY | StatusCode::TEMPORARY_REDIRECT => {
                Err(BadResponse::refused(head.status.as_u16(), &String::from_utf8_lossy(&body)))
            }
            _ => Ok(()),
        };
        match checked {
            Ok(()) => Ok(HttpResponse::from_parts(head, body.into())),
            // The kind decides whether `object_store` retries.
            Err(bad) if bad.is_transient() => Err(HttpError::new(HttpErrorKind::Request, bad)),
            Err(bad) => Err(HttpError::new(HttpErrorKind::Decode, bad)),
        }
    }
}

fn expected_body(request: &HttpRequest) -> Expected {
    let query = request.uri().query().unwrap_or_default();
    let has_parameter = |wanted| query.split('&').any(|parameter| parameter == wanted);
    let has_header = |name| request.headers().contains_key(name);
    let content_type = request.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    if has_parameter("list-type=2") {
        Expected::Document("ListBucketResult")
    } else if has_parameter("comp=list") {
        Expected::Document("EnumerationResults")
    } else if request.method() == Method::POST && query == "delete" {
        Expected::Document("DeleteResult")
    } else if content_type.is_some_and(|it| it.starts_with(b"multipart/mixed")) {
        let body = request.body().as_bytes().map_or(&[][..], |it| it);
        let lines = body.split(|byte| *byte == b'\n');
        Expected::Batch(lines.filter(|line| line.starts_with(b"DELETE ")).count())
    } else if has_header("x-amz-copy-source") || has_header("x-goog-copy-source") {
        Expected::Document("CopyObjectResult")
    } else {
        Expected::NoError
    }
}

/// Makes an object's body report when the socket has taken all of it.
async fn watch_upload(body: &mut HttpRequestBody, progress: &Progress) -> Result<(), HttpError> {
    let (body_bytes, mut pieces) = (body.content_length() as u64, Vec::new());
    // Only objects consist of pieces. Other bodies are small.
    if body.as_bytes().is_some() || body_bytes == 0 {
        progress.advance(Wait::Unseen(body_bytes));
        return Ok(());
    }
    while let Some(frame) = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await {
        pieces.extend(frame?.into_data().ok().filter(|piece| !piece.is_empty()));
    }
    let bytes = pieces.pop().expect("a body with bytes must have a piece");
    pieces.push(Bytes::from_owner(LastPiece { bytes, body_bytes, progress: progress.clone() }));
    *body = PutPayload::from_iter(pieces).into();
    progress.advance(Wait::Socket);
    Ok(())
}

/// Reads a body into memory of exactly its size, because the block cache counts only the length.
async fn download(body: HttpResponseBody, progress: &Progress) -> Result<Bytes, HttpError> {
    let stated_bytes = body.size_hint().lower().min(PREALLOCATED_BYTES_MAX);
    let (mut bytes, mut pieces) = (Vec::with_capacity(stated_bytes as usize), body.bytes_stream());
    loop {
        progress.advance(Wait::Response);
        match pieces.next().await {
            Some(Ok(piece)) => bytes.extend_from_slice(&piece),
            Some(Err(error)) => return Err(HttpError::new(HttpErrorKind::Interrupted, error)),
            None => return Ok(bytes.into_boxed_slice().into()),
        }
    }
}

impl AsRef<[u8]> for LastPiece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for LastPiece {
    fn drop(&mut self) {
        self.progress.advance(Wait::Unseen(self.body_bytes.min(SOCKET_BUFFER_BYTES_MAX)));
    }
}
