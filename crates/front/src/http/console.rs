//! Serves the web console from the files in `console/`, without a build step.
//!
//! The files are ES modules on Preact and htm. When a screen needs new data, add a system view, so that SQL clients can
//! read it too. A node without a majority cannot tell which nodes have failed, so a screen that gives advice first
//! checks `isCutOff`.
//!
//! Invariant: the files contain no data and need no authentication. The page fetches all data through `POST /query`.
//! Its content security policy forbids loading from other origins, inserting text as markup, and embedding in frames.

use axum::extract::Request;
use axum::http::{Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};

use super::error::{HttpError, not_found};

macro_rules! files {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("../../console/", $name)))),*] };
}

const FILES: &[(&str, &str)] = files![
    "index.html",
    "console.css",
    "icon.svg",
    "vendor/preact.js",
    "vendor/codemirror.js",
    "vendor/codemirror.LICENSE",
    "main.js",
    "catalog.js",
    "cluster.js",
    "contents.js",
    "copies.js",
    "dialog.js",
    "editor.js",
    "history.js",
    "layout.js",
    "leaderless.js",
    "server.js",
    "parts.js",
    "plot.js",
    "plan.js",
    "findings.js",
    "standby.js",
    "screens/overview.js",
    "screens/tables.js",
    "screens/replication.js",
    "screens/backups.js",
    "screens/placement.js",
    "screens/query.js",
    "screens/sessions.js",
    "screens/progress.js",
    "screens/load.js",
    "screens/indexes.js",
    "screens/statements.js",
    "screens/streams.js",
    "screens/api.js",
    "screens/nodes.js",
    "screens/regions.js",
];

const CONSOLE_CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' blob:; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Serves a console file.
pub(super) async fn file(uri: Uri) -> Result<Response, HttpError> {
    let name = uri.path().strip_prefix("/console/").filter(|name| !name.is_empty()).unwrap_or("index.html");
    let Some((_, text)) = FILES.iter().find(|(file_name, _)| *file_name == name) else {
        return Err(not_found(uri).await);
    };
    let media_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("js") => "text/javascript; charset=utf-8",
        _ => "text/plain; charset=utf-8",
    };
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CONTENT_SECURITY_POLICY, CONSOLE_CSP),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    Ok((headers, *text).into_response())
}

/// Redirects browsers from `/` to the console, unless a user-defined endpoint serves that path.
pub(super) async fn redirect_browsers(request: Request, next: Next) -> Response {
    let accepted = request.headers().get(header::ACCEPT).and_then(|accepted| accepted.to_str().ok());
    let is_browser = request.method() == Method::GET && accepted.is_some_and(|accepted| accepted.contains("text/html"));
    let response = next.run(request).await;
    if is_browser && response.status() == StatusCode::NOT_FOUND {
        Redirect::temporary("/console").into_response()
    } else {
        response
    }
}
