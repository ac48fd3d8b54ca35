//! Bodies of requests, which are JSON.
//!
//! Invariant: no web page has its visitor's browser change anything here. Before browsers send a page's JSON they ask the server, which does not agree;
//! and what can do without a body is not taken without one from a page, which browsers give away by its `Origin`.

use super::Failure;
use atoll_model::{Error, ErrorKind};
use axum::Json;
use axum::extract::{FromRequest, Request};
use axum::http::{Method, header};
use hyper::body::Body as _;
use serde::de::DeserializeOwned;

/// Reads it.
pub(super) async fn required<T: DeserializeOwned>(request: Request) -> Result<T, Failure> {
    let read = Json::from_request(request, &()).await;
    read.map(|Json(body)| body).map_err(|rejection| {
        Failure::with_status(rejection.status(), Error::new(ErrorKind::ProtocolViolation, rejection.body_text()))
    })
}

/// Reads it if there is one. Before other methods than POST, browsers ask the server as well.
pub(super) async fn optional<T: DeserializeOwned + Default>(request: Request) -> Result<T, Failure> {
    let may_be_unasked = request.method() == Method::POST && request.headers().contains_key(header::ORIGIN);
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
