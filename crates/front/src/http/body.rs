//! Bodies of requests, which are JSON.
//!
//! Invariant: no web page has its visitor's browser change anything here. Before browsers send a page's JSON they ask the server, which does not agree;
//! and what can do without a body is not taken without one from a page, which browsers give away by its `Origin`.
//! The exception is a page whose origin [`cors`] allows for the route.

use super::{Failure, cors};
use atoll_model::{Error, ErrorKind};
use axum::Json;
use axum::extract::{FromRequest, Request};
use axum::http::{Method, StatusCode, header};
use hyper::body::Body as _;
use serde::de::DeserializeOwned;

/// The largest JSON body in bytes, as an extension of each request.
#[derive(Clone, Copy)]
pub(super) struct MaxBytes(pub(super) usize);

/// The request's `Content-Length`, or 0 if it has none. Check it before reading the body: the first read sends
/// `100 Continue` to a client that waits for it.
pub(super) fn announced_length(request: &Request) -> u64 {
    request.body().size_hint().lower()
}

/// Reads it.
pub(super) async fn required<T: DeserializeOwned>(request: Request) -> Result<T, Failure> {
    // A client without `Expect` is already sending, and might miss a response that comes before its body is read.
    if request.headers().contains_key(header::EXPECT)
        && let Some(&MaxBytes(limit)) = request.extensions().get::<MaxBytes>()
        && announced_length(&request) > limit as u64
    {
        let error =
            Error::new(ErrorKind::ProtocolViolation, format!("request body exceeds the limit of {limit} bytes"));
        return Err(Failure::with_status(StatusCode::PAYLOAD_TOO_LARGE, error));
    }
    let read = Json::from_request(request, &()).await;
    read.map(|Json(body)| body).map_err(|rejection| {
        Failure::with_status(rejection.status(), Error::new(ErrorKind::ProtocolViolation, rejection.body_text()))
    })
}

/// Reads it if there is one. Before other methods than POST, browsers ask the server as well.
pub(super) async fn optional<T: DeserializeOwned + Default>(request: Request) -> Result<T, Failure> {
    let may_be_unasked = request.method() == Method::POST
        && request.headers().contains_key(header::ORIGIN)
        && !cors::is_allowed(&request);
    if request.body().is_end_stream() && !may_be_unasked {
        return Ok(T::default());
    }
    required(request).await
}

/// Makes sure that there is none, or an empty object: pages have to send one.
pub(super) async fn none(request: Request) -> Result<(), Failure> {
    #[derive(Default, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Empty {}
    optional(request).await.map(|Empty {}| ())
}
