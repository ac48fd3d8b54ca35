//! The HTTP client that `object_store` uses: a connection pool with Atoll's timeouts and size limits.
//!
//! Invariants: a request goes only to the host that the site's options name, never to a proxy from the environment or
//! to the target of a redirect. All response bodies except object data are buffered here, up to a size limit. Every
//! error response becomes a [`S3Failure`], even if its status is 200.

use super::failure::S3Failure;
use crate::http::tls_config;
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::TryStreamExt as _;
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderValue, RANGE};
use hyper::{Method, StatusCode};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use object_store::path::Path;
use percent_encoding::percent_decode_str;
use std::time::Duration;
use tokio::time::timeout;

/// The largest response that is read into memory.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// The factor by which the timeout is extended for uploads, whose response arrives only after the whole body has been
/// sent.
const UPLOAD_TIMEOUT_FACTOR: u32 = 4;

const MAX_IDLE_CONNECTIONS: usize = 32;

/// Amazon S3 closes idle connections after about 20 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Sends the requests of one site. Clones share the connections.
#[derive(Clone, Debug)]
pub(super) struct Transport {
    client: HttpClient,
    timeout: Duration,
}

impl Transport {
    /// Creates the connection pool. `root_certificates` names a PEM file that replaces the public certificate
    /// authorities.
    pub(super) fn new(root_certificates: Option<&str>, timeout: Duration) -> Result<Transport, String> {
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls_config(root_certificates)?)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build()
            .map_err(|e| e.to_string())?;
        Ok(Transport { client: HttpClient::new(client), timeout })
    }

    async fn read_text(&self, body: HttpResponseBody) -> Result<String, HttpError> {
        let mut chunks = body.bytes_stream();
        let mut bytes = BytesMut::new();
        while let Some(chunk) = timeout(self.timeout, chunks.try_next()).await.map_err(|_| timed_out())?? {
            if bytes.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(invalid_response("the response is too large"));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

impl HttpConnector for Transport {
    /// Ignores the library's options. Their timeout covers a whole request, which would break long downloads.
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let range = request.headers().get(RANGE).cloned();
        let is_listing = request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "list-type=2"));
        let mut limit = self.timeout;
        if [Method::PUT, Method::POST].contains(request.method()) {
            limit *= UPLOAD_TIMEOUT_FACTOR;
            // Required even for an empty body. This header is not signed.
            let length = HeaderValue::from(request.body().content_length());
            request.headers_mut().insert(CONTENT_LENGTH, length);
        }
        let response = timeout(limit, self.client.execute(request)).await.map_err(|_| timed_out())??;
        let status = response.status();
        if let Some(range) = range.filter(|_| status.is_success()) {
            return ensure_partial_content(response, &range);
        }
        let (head, body) = response.into_parts();
        let mut text = self.read_text(body).await?;
        if !status.is_success() || text.contains("<Error>") {
            let failure = S3Failure::response(status, &text);
            // The library retries after an error of kind `Request`, but never after `Unknown`.
            let kind = if failure.is_transient() { HttpErrorKind::Request } else { HttpErrorKind::Unknown };
            return Err(HttpError::new(kind, failure));
        }
        if is_listing {
            // The library would accept any XML document as an empty listing.
            if !text.contains("ListBucketResult") {
                return Err(invalid_response("the URL does not name a bucket"));
            }
            text = escape_keys(&text);
        }
        Ok(HttpResponse::from_parts(head, Bytes::from(text).into()))
    }
}

/// Ensures that a successful response to a range request has status 206, which the library requires. HTTP lets a server
/// send the whole object with status 200 instead. Such a response is accepted only if the range covers the whole
/// object.
fn ensure_partial_content(mut response: HttpResponse, range: &HeaderValue) -> Result<HttpResponse, HttpError> {
    if response.status() == StatusCode::PARTIAL_CONTENT {
        return Ok(response);
    }
    let length = response.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    let last_byte =
        length.and_then(|length| length.checked_sub(1)).filter(|last_byte| *range == format!("bytes=0-{last_byte}"));
    let content_range =
        last_byte.and_then(|last_byte| HeaderValue::from_str(&format!("bytes 0-{last_byte}/{}", last_byte + 1)).ok());
    let content_range = content_range.ok_or_else(|| invalid_response("the response is not the requested range"))?;
    response.headers_mut().insert(CONTENT_RANGE, content_range);
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    Ok(response)
}

/// Escapes the slashes in the keys of a listing. The library parses each key as a [`Path`], which drops a leading
/// slash and fails the whole listing at a key with an empty segment. [`listed_key`] reverses this.
fn escape_keys(listing: &str) -> String {
    let mut pieces = listing.split("<Key>");
    let mut escaped = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (key, rest) = piece.split_at(piece.find("</Key>").unwrap_or(0));
        escaped.push_str("<Key>");
        escaped.push_str(&key.replace('%', "%25").replace('/', "%2F"));
        escaped.push_str(rest);
    }
    escaped
}

/// Returns the key of a listed object.
pub(super) fn listed_key(location: &Path) -> String {
    percent_decode_str(location.as_ref()).decode_utf8_lossy().into_owned()
}

fn timed_out() -> HttpError {
    HttpError::new(HttpErrorKind::Timeout, S3Failure::timeout())
}

fn invalid_response(reason: &str) -> HttpError {
    HttpError::new(HttpErrorKind::Decode, S3Failure::Transport(reason.to_owned()))
}
