//! Cross-origin resource sharing (CORS): lets web pages from the configured origins call an application's routes.
//!
//! Invariant: a listed origin can use endpoints (user-defined routes) and blobs, but never SQL, `/data` or the
//! administrative routes. On a server without passwords, a page's requests run as the superuser, so the set of allowed
//! routes is the only restriction on those requests.

use super::{idempotency, session_context};
use crate::origin::CorsOrigin;
use atoll_model::{Error, ErrorKind};
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, Method, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use std::sync::Arc;
use std::time::Duration;
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};

/// How long a browser may cache a preflight response.
const PREFLIGHT_TTL: Duration = Duration::from_secs(600);

/// The configured origins.
#[derive(Clone)]
struct AllowedOrigins(Arc<[CorsOrigin]>);

impl AllowedOrigins {
    fn contains(&self, origin: &HeaderValue) -> bool {
        self.0.iter().any(|allowed| allowed.0.as_bytes() == origin.as_bytes())
    }
}

/// The request extension that marks a request from an allowed origin.
#[derive(Clone, Copy)]
struct FromAllowedOrigin;

/// Opens all routes of `router` to `origins`. Without origins, the router is unchanged.
pub(super) fn allow(router: Router, origins: &[CorsOrigin]) -> Router {
    if origins.is_empty() {
        return router;
    }
    let origins = AllowedOrigins(Arc::from(origins));
    let router = router.layer(from_fn_with_state(origins.clone(), mark_allowed_origin));
    // Credentials mode stays off, so a page cannot read responses with a login that the browser has cached.
    let layer = CorsLayer::new()
        .allow_origin(AllowOrigin::predicate(move |origin, _| origins.contains(origin)))
        .allow_methods([Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::PATCH, Method::DELETE])
        // Client libraries add headers of their own, such as `traceparent`, which the server ignores.
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers([
            session_context::SESSION_HEADER,
            HeaderName::from_static(idempotency::REPLAYED_HEADER),
            header::ACCEPT_RANGES,
            header::ALLOW,
            header::CONTENT_RANGE,
            header::ETAG,
            header::LOCATION,
            header::WWW_AUTHENTICATE,
        ])
        .max_age(PREFLIGHT_TTL);
    router.layer(layer)
}

async fn mark_allowed_origin(State(origins): State<AllowedOrigins>, mut request: Request, next: Next) -> Response {
    if request.headers().get(header::ORIGIN).is_some_and(|origin| origins.contains(origin)) {
        request.extensions_mut().insert(FromAllowedOrigin);
    }
    next.run(request).await
}

/// True if the request comes from an allowed origin and its route is open to that origin.
pub(super) fn is_allowed(request: &Request) -> bool {
    request.extensions().get::<FromAllowedOrigin>().is_some()
}

/// Rejects a request from an allowed origin to a built-in route. The preflight check cannot do this, because an
/// endpoint may shadow the route's path, and only the catalog records whether one does.
///
/// # Errors
/// 42501 for a cross-origin request from an allowed origin.
pub(super) fn reject(request: &Request) -> Result<(), Error> {
    // The server's own origin may be listed too, so exempt same-origin requests. Only the browser can set
    // `Sec-Fetch-Site`, not the page.
    let is_same_origin = request.headers().get("sec-fetch-site").is_some_and(|site| site == "same-origin");
    if !is_allowed(request) || is_same_origin {
        return Ok(());
    }
    let message = format!("cross-origin requests to {} are not allowed", request.uri().path());
    Err(Error::new(ErrorKind::InsufficientPrivilege, message)
        .detail("The origins in cors_origins can use endpoints and blobs only.")
        .hint("Create an endpoint for this operation."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_normalized() {
        for (text, normalized) in [
            ("http://localhost:5173", "http://localhost:5173"),
            (" HTTPS://App.Example.com:443/ ", "https://app.example.com"),
            ("http://[0:0:0:0:0:0:0:1]:80", "http://[::1]"),
            ("https://bücher.example", "https://xn--bcher-kva.example"),
        ] {
            assert_eq!(text.parse::<CorsOrigin>().expect("a valid origin").0, normalized);
        }
    }

    #[test]
    fn invalid_origins_are_rejected_with_the_reason() {
        for (text, reason) in [
            ("*", "wildcards"),
            ("https://*.example.com", "wildcards"),
            ("", "expected"),
            ("null", "expected"),
            ("localhost:3000", "expected"),
            ("file:///index.html", "expected"),
            ("http://localhost:99999", "expected"),
            ("http://a.example,b.example", "expected"),
            ("https://example.com/app/", "path"),
            ("https://example.com?a=1", "query"),
            ("https://ann@example.com", "user name"),
        ] {
            let error = text.parse::<CorsOrigin>().expect_err(text).to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
