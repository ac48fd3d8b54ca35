//! Middleware that records request metrics by route template.
//!
//! Invariant: the route label is a built-in path, an endpoint's path or `other`, so clients cannot create arbitrary
//! series.

use crate::metrics;
use axum::extract::{MatchedPath, Request};
use axum::http::Method;
use axum::middleware::Next;
use axum::response::Response;
use std::time::Instant;

/// The path template of the route that handled a request, with variable segments in braces.
#[derive(Clone)]
pub(super) struct Route(pub(super) String);

pub(super) async fn record_request_metrics(request: Request, next: Next) -> Response {
    let started = Instant::now();
    let method = method_label(request.method());
    let matched_path = request.extensions().get::<MatchedPath>().map(|path| path.as_str().to_owned());
    let response = next.run(request).await;
    let endpoint = || response.extensions().get::<Route>().map(|route| route.0.clone());
    let route = matched_path.or_else(endpoint).unwrap_or_else(|| "other".to_owned());
    metrics::record_http_request(method, route, response.status().as_u16(), started.elapsed());
    response
}

/// Returns the metric label for `method`. Unknown methods map to `other`, because clients can send arbitrary ones.
fn method_label(method: &Method) -> &'static str {
    const METHOD_LABELS: [(Method, &str); 7] = [
        (Method::GET, "GET"),
        (Method::POST, "POST"),
        (Method::PUT, "PUT"),
        (Method::PATCH, "PATCH"),
        (Method::DELETE, "DELETE"),
        (Method::HEAD, "HEAD"),
        (Method::OPTIONS, "OPTIONS"),
    ];
    METHOD_LABELS.iter().find(|(candidate, _)| candidate == method).map_or("other", |(_, name)| name)
}
