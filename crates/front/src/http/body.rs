//! Reads JSON request bodies.
//!
//! Invariant: a web page cannot make a browser send a cross-origin request that modifies data. Browsers send a
//! preflight request before a cross-origin JSON request, and the server rejects the preflight. A POST with an `Origin`
//! header must have a JSON body even where the body is otherwise optional. Origins that [`cors`] allows for the route
//! are exempt.

use super::cors;
use super::error::HttpError;
use atoll_model::{Error, ErrorKind};
use axum::Json;
use axum::extract::{FromRequest, Request};
use axum::http::{Method, StatusCode, header};
use hyper::body::Body as _;
use serde::de::DeserializeOwned;

/// The maximum size of a JSON body in bytes. Attached to each request as an extension.
#[derive(Clone, Copy)]
pub(super) struct MaxBytes(pub(super) usize);

/// Returns the request's `Content-Length`, or 0 if it has none. Check it before reading the body, because the first
/// read sends `100 Continue` to a client that is waiting for it.
pub(super) fn content_length(request: &Request) -> u64 {
    request.body().size_hint().lower()
}

/// Reads and deserializes the JSON body.
pub(super) async fn required<T: DeserializeOwned>(request: Request) -> Result<T, HttpError> {
    // Reject early only if the client sent `Expect`. Any other client is already sending its body, and might miss a
    // response that arrives before the body has been read.
    if request.headers().contains_key(header::EXPECT)
        && let Some(&MaxBytes(limit)) = request.extensions().get::<MaxBytes>()
        && content_length(&request) > limit as u64
    {
        let error =
            Error::new(ErrorKind::ProtocolViolation, format!("request body exceeds the limit of {limit} bytes"));
        return Err(HttpError::with_status(StatusCode::PAYLOAD_TOO_LARGE, error));
    }
    let read = Json::from_request(request, &()).await;
    read.map(|Json(body)| body).map_err(|rejection| {
        HttpError::with_status(rejection.status(), Error::new(ErrorKind::ProtocolViolation, rejection.body_text()))
    })
}

/// Reads the JSON body, or returns the default if it is empty. A POST from a web page must have a body, because
/// browsers send a preflight request for the other write methods but not for an empty POST.
pub(super) async fn optional<T: DeserializeOwned + Default>(request: Request) -> Result<T, HttpError> {
    let may_skip_preflight = request.method() == Method::POST
        && request.headers().contains_key(header::ORIGIN)
        && !cors::is_allowed(&request);
    if request.body().is_end_stream() && !may_skip_preflight {
        return Ok(T::default());
    }
    required(request).await
}

/// Checks that the body is absent or an empty object. Web pages must send the empty object with a POST.
pub(super) async fn expect_empty(request: Request) -> Result<(), HttpError> {
    #[derive(Default, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Empty {}
    optional(request).await.map(|Empty {}| ())
}
